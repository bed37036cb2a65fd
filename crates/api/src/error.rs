//! Errors of methods, and the one place that reads the error texts of servers.

use std::fmt::Display;

use herald_raft::{FreshError, ProposeError};
use herald_rpc::{CallError, CallerError, Fault};
use herald_store::{Refusal, UnknownKind, catalog};

use super::authorize::Denial;
use super::capacity::FullError;
use super::turns::TurnError;
use super::wire::DecodeError;

/// Prefix that each hop puts before the error of the next one.
pub(super) const HOP: &str = "rpc error making call: ";

/// Beginning of the error of a server that could not reach the one to which it passes a call on.
pub(super) const UNREACHED: &str = "rpc error getting client: ";

/// Failure of a method. Nothing changed, unless a variant says so. Clients know the texts from Consul.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MethodError {
    /// The datacenter is unknown.
    #[error("No path to datacenter")]
    NoPathToDatacenter,
    /// This client agent knows no server; a retry may succeed.
    #[error("No known Consul servers")]
    NoServers,
    /// The caller's token does not allow the call.
    #[error(transparent)]
    Denied(#[from] Denial),
    /// The request is wrong, and fails again.
    #[error("{0}")]
    Invalid(String),
    /// The request is wrong, and clients know that by this text with Consul's status 500.
    #[error("{0}")]
    Matched(String),
    /// The request is larger than a limit allows, and fails again.
    #[error("{0}")]
    TooLarge(String),
    /// The caller has as many entries as a limit allows; a retry succeeds once some have gone.
    #[error("{0}")]
    TooMany(String),
    /// The server cannot be as fresh as the read demands; a retry may succeed.
    #[error(transparent)]
    Fresh(#[from] FreshError),
    /// A large answer got no turn; a retry may succeed.
    #[error(transparent)]
    Turn(#[from] TurnError),
    /// A table refused the write.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// A table has no room for a new entry.
    #[error(transparent)]
    Full(#[from] FullError),
    /// Not all servers know this kind of write.
    #[error(transparent)]
    UnknownKind(#[from] UnknownKind),
    /// The write was not committed in time; the cause says whether the state may have changed.
    #[error(transparent)]
    Propose(#[from] ProposeError),
    /// The name or id leads to no prepared query.
    #[error(transparent)]
    Query(#[from] QueryMiss),
    /// A forwarded call failed; the cause says whether the state may have changed.
    #[error(transparent)]
    Remote(#[from] RemoteError),
}

/// The reason why a name or id leads to no prepared query. Agents of Consul match the texts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum QueryMiss {
    /// No query has it.
    #[error("Query not found")]
    NotFound,
    /// It is the id of a template, which needs a name to fill in.
    #[error("prepared query templates can only be resolved up by name, not by ID")]
    TemplateById,
}

/// A server did not give what it was asked for. The texts are those that clients of the
/// reference know.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RemoteError {
    /// Access control does not allow it. Nothing changed; the same is refused until the rules
    /// change.
    #[error("{0}")]
    Denied(String),
    /// What was asked for is wrong. Nothing changed; the same is refused again.
    #[error("{0}")]
    Refused(String),
    /// A table has no room for a new entry. Nothing changed.
    #[error("{0}")]
    Full(String),
    /// The node belongs to another agent that is alive. Nothing changed.
    #[error("{0}")]
    NameTaken(String),
    /// No leader was there to carry it out, or no server could be reached. Nothing changed; a retry
    /// may succeed.
    #[error("{0}")]
    Unavailable(String),
    /// Anything else. A write may have been carried out.
    #[error("{0}")]
    Failed(String),
}

impl MethodError {
    /// Refuses a request for this reason.
    pub(super) fn invalid(reason: impl Display) -> Self {
        Self::Invalid(reason.to_string())
    }

    /// Classifies the error text of a server.
    pub(super) fn from_server(text: &str) -> Self {
        let inner = innermost(text);
        if inner == Self::NoPathToDatacenter.to_string() {
            return Self::NoPathToDatacenter;
        }
        let mut misses = [QueryMiss::NotFound, QueryMiss::TemplateById].into_iter();
        if let Some(miss) = misses.find(|miss| inner == miss.to_string()) {
            return miss.into();
        }
        let has = |words| inner.contains(words);
        // Refusals come first: they quote names, which may hold any words.
        let kind = match is_refusal(inner) {
            true if has("_octets_max)") => RemoteError::Full,
            true if has("is reserved by node") => RemoteError::NameTaken,
            true => RemoteError::Refused,
            false if has("Permission denied") || has("ACL not found") => RemoteError::Denied,
            false if has("No cluster leader") => RemoteError::Unavailable,
            false => RemoteError::Failed,
        };
        kind(format!("{HOP}{text}")).into()
    }

    /// Whether this write would be refused again at once, while other writes may succeed.
    pub fn is_refusal(&self) -> bool {
        matches!(
            self,
            Self::Refused(_) | Self::Remote(RemoteError::Refused(_))
        ) || self.is_full()
            || self.is_name_taken()
            || self.is_denied()
    }

    /// Whether the caller's token does not allow the call.
    pub fn is_denied(&self) -> bool {
        matches!(self, Self::Denied(_) | Self::Remote(RemoteError::Denied(_)))
    }

    /// Whether the server that was called has no such method.
    pub(super) fn is_unknown_method(&self) -> bool {
        matches!(self, Self::Remote(RemoteError::Failed(text)) if innermost(text).starts_with("rpc: can't find "))
    }

    /// Whether a table has no room for a new entry.
    pub fn is_full(&self) -> bool {
        matches!(self, Self::Full(_) | Self::Remote(RemoteError::Full(_)))
    }

    /// Whether the node belongs to another agent that is alive.
    pub fn is_name_taken(&self) -> bool {
        matches!(
            self,
            Self::Refused(Refusal::Catalog(catalog::Refusal::NodeNameTaken { .. }))
                | Self::Remote(RemoteError::NameTaken(_))
        )
    }
}

/// A server's answer cannot be decoded.
impl From<DecodeError> for MethodError {
    fn from(error: DecodeError) -> Self {
        RemoteError::Failed(format!("{HOP}{error}")).into()
    }
}

impl From<MethodError> for Fault {
    fn from(error: MethodError) -> Self {
        Self::Answer(error.to_string())
    }
}

/// The innermost text, without what the hops have put before it.
fn innermost(mut text: &str) -> &str {
    while let Some(rest) = text.strip_prefix(HOP) {
        text = rest;
    }
    text
}

/// Whether a server says that it could not pass a call on, as one of Consul does whose leader is dead.
pub(super) fn is_lost_hop(text: &str) -> bool {
    let inner = innermost(text);
    inner.starts_with(UNREACHED) || (inner != text && inner == "EOF")
}

/// Whether a server says that what it was asked for is wrong.
fn is_refusal(text: &str) -> bool {
    const BEGINNINGS: [&str; 8] = [
        "failed inserting ",
        "Must provide ",
        "Bad node ID",
        "check node ",
        "Invalid ",
        "Node name ",
        "node name ",
        "service name ",
    ];
    BEGINNINGS.iter().any(|known| text.starts_with(known))
}

impl From<CallerError> for MethodError {
    fn from(error: CallerError) -> Self {
        match error {
            CallerError::NoServers => Self::NoServers,
            CallerError::Call(CallError::Remote(text)) => Self::from_server(&text),
            CallerError::Call(error @ CallError::Connect { .. }) => {
                RemoteError::Unavailable(error.to_string()).into()
            }
            CallerError::Call(error @ (CallError::Broken(_) | CallError::Deadline(_))) => {
                RemoteError::Failed(error.to_string()).into()
            }
        }
    }
}
