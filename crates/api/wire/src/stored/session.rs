//! Sessions on the wire, and their validation.

use std::time::Duration;

use itertools::Itertools as _;

use herald_store::Row;
use herald_store::session::{Behavior, Session, SessionId};
use herald_types::duration::{self, DurationError, SignedDuration};
use herald_types::{CheckId, NameError};

use crate::{QueryMeta, QueryOptions, Text, nanoseconds, non_empty, record};

/// Maximum TTL of a session. The same limit applies to its lock-delay.
pub const MAX_SESSION_TTL: Duration = Duration::from_secs(24 * 3_600);

/// Maximum combined size of a session's name and TTL, so that one node's sessions cannot exhaust
/// memory. It is generous because `consul lock` puts its whole command into the name.
const MAX_TEXT_BYTES: usize = 8_192;

// In `record!`, each field starts with its name on the wire. `[rpc_omit_zero]` leaves a field out
// of the msgpack (agent RPC) encoding if it is zero or empty. `=> duration` writes nanoseconds like
// `1m30s` in JSON, `=> omit_zero` leaves a field out of the JSON if it is zero or empty, and
// `flatten` embeds the fields of another record, as a Go struct does.
record! {
    /// A session; `LockDelay` is in nanoseconds.
    SessionRecord<'a> {
        "ID" id: Text<'a>,
        "Name" name: Text<'a>,
        "Node" node: Text<'a>,
        "LockDelay" lock_delay: i64,
        "Behavior" behavior: Text<'a>,
        "TTL" ttl: Text<'a>,
        "Checks" checks: Option<Vec<Text<'a>>> => omit_zero,
        "NodeChecks" node_checks: Option<Vec<Text<'a>>>,
        "ServiceChecks" service_checks: Option<Vec<ServiceCheck<'a>>>,
        "CreateIndex" create_index: u64,
        "ModifyIndex" modify_index: u64,
        // The agent that serves the HTTP request fills this in from the leader's timers.
        "ExpiresIn" expires_in: i64 [rpc_omit_zero] => duration,
    }

    /// Identifies a service check.
    ServiceCheck<'a> {
        "ID" id: Text<'a>,
        "Namespace" namespace: Text<'a>,
    }

    /// Creates or destroys a session.
    ApplyRequest<'a> {
        "Op" verb: Text<'a>,
        "Session" session: SessionRecord<'a>,
    }

    /// Identifies one session. Agents send the ID under both keys; either is accepted.
    SessionRequest<'a> {
        "Session" session: Text<'a>,
        "SessionID" id: Text<'a>,
        flatten { options: QueryOptions<'a> }
    }

    /// The renewed session, or none if it has been invalidated.
    RenewReply<'a> {
        "Sessions" sessions: Option<Vec<SessionRecord<'a>>>,
        flatten { meta: QueryMeta<'a> }
    }
}

/// Why a session cannot be created from a record.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidSession {
    /// The record names no node.
    #[error("Must provide Node")]
    MissingNode,
    /// This behavior is unknown.
    #[error("Invalid Behavior setting '{0}'")]
    Behavior(String),
    /// The name and the TTL are too long together.
    #[error("Invalid session: Name and TTL may have at most {MAX_TEXT_BYTES} bytes")]
    TooLarge,
    /// The lock-delay is negative or too long.
    #[error("Invalid LockDelay: it must be from 0s to {}", duration::format(MAX_SESSION_TTL))]
    LockDelay,
    /// This TTL is negative.
    #[error("Session TTL '{0}' invalid: it is negative")]
    NegativeTtl(String),
    /// This TTL is not a duration.
    #[error("Session TTL '{0}' invalid: {1}")]
    MalformedTtl(String, DurationError),
    /// The name of the node or the ID of a check is invalid.
    #[error(transparent)]
    Name(#[from] NameError),
}

impl<'a> SessionRequest<'a> {
    /// Creates a request for the session `id`.
    pub fn new(id: &'a str) -> Self {
        Self { session: id.into(), id: id.into(), ..Self::default() }
    }

    /// Returns the ID, or `None` if it is not a UUID and so names no session.
    pub fn id(&self) -> Option<SessionId> {
        self.id.parse().or_else(|_| self.session.parse()).ok()
    }
}

impl<'a> SessionRecord<'a> {
    /// Creates the record for a stored session.
    pub fn new(row: &'a Row<Session>) -> Self {
        let session = &row.value;
        let texts = |ids: &'a [CheckId]| ids.iter().map(|id| Text::from(id.as_str()));
        let service_checks =
            texts(&session.service_checks).map(|id| ServiceCheck { id, ..ServiceCheck::default() });
        Self {
            id: session.id.to_string().into(),
            name: (*session.name).into(),
            node: session.node.as_str().into(),
            lock_delay: nanoseconds(Some(session.lock_delay)),
            behavior: <&str>::from(session.behavior).into(),
            // The TTL as the client wrote it.
            ttl: (*session.ttl.1).into(),
            checks: non_empty(texts(&session.checks).collect()),
            node_checks: list_or_nil(
                texts(&session.node_checks).collect(),
                session.has_empty_node_checks,
            ),
            service_checks: list_or_nil(service_checks.collect(), session.has_empty_service_checks),
            // A session never changes, so its create index equals its modify index.
            create_index: row.modify_index.0,
            modify_index: row.modify_index.0,
            expires_in: 0,
        }
    }

    /// Validates the record and returns the session to create, with a new ID.
    ///
    /// # Errors
    /// A field is missing or out of range.
    pub fn validate(&self) -> Result<Session, InvalidSession> {
        if self.node.is_empty() {
            return Err(InvalidSession::MissingNode);
        }
        let behavior = match &*self.behavior {
            "" => Behavior::default(),
            text => text.parse().map_err(|_| InvalidSession::Behavior(text.to_owned()))?,
        };
        if self.name.len() + self.ttl.len() > MAX_TEXT_BYTES {
            return Err(InvalidSession::TooLarge);
        }
        let lock_delay = parse_lock_delay(self.lock_delay)?;

        let services = self.service_checks.iter().flatten();
        Ok(Session {
            id: SessionId::random(),
            node: self.node.parse()?,
            name: (*self.name).into(),
            lock_delay,
            behavior,
            // Retain the TTL as written too, because clients read it back.
            ttl: (parse_ttl(&self.ttl)?, (*self.ttl).into()),
            checks: parse_check_ids(self.checks.iter().flatten())?,
            node_checks: parse_check_ids(self.node_checks.iter().flatten())?,
            service_checks: parse_check_ids(services.map(|check| &check.id))?,
            has_empty_node_checks: self.node_checks.as_ref().is_some_and(Vec::is_empty),
            has_empty_service_checks: self.service_checks.as_ref().is_some_and(Vec::is_empty),
        })
    }
}

/// Turns an empty list into nil, unless the client sent it as an empty list.
fn list_or_nil<T>(list: Vec<T>, was_sent_empty: bool) -> Option<Vec<T>> {
    if was_sent_empty {
        return Some(list);
    }
    non_empty(list)
}

/// Converts a lock-delay from nanoseconds. No request can end a lock-delay early, so its duration
/// is limited. Otherwise a typo could block a key for years.
fn parse_lock_delay(nanoseconds: i64) -> Result<Duration, InvalidSession> {
    if let Ok(delay) = u64::try_from(nanoseconds).map(Duration::from_nanos)
        && delay <= MAX_SESSION_TTL
    {
        return Ok(delay);
    }
    Err(InvalidSession::LockDelay)
}

/// Parses a TTL. An empty one is zero, which means that the session never expires.
fn parse_ttl(text: &str) -> Result<Duration, InvalidSession> {
    if text.is_empty() {
        return Ok(Duration::ZERO);
    }
    match duration::parse(text) {
        Ok(SignedDuration::NonNegative(ttl)) => Ok(ttl),
        Ok(SignedDuration::Negative(_)) => Err(InvalidSession::NegativeTtl(text.to_owned())),
        Err(error) => Err(InvalidSession::MalformedTtl(text.to_owned(), error)),
    }
}

fn parse_check_ids<'a>(
    texts: impl Iterator<Item = &'a Text<'a>>,
) -> Result<Vec<CheckId>, NameError> {
    texts.unique().map(|text| text.parse::<CheckId>()).collect()
}
