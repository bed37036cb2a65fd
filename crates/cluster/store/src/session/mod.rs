//! Sessions, which hold locks. A session is invalidated when its node is removed or any of its
//! checks fails.
//!
//! TTLs are not tracked here: the leader does that, and invalidates an expired session with a
//! command.
//!
//! **Invariant**: a session's node and checks exist, and none of the checks is critical. The
//! exception is a check of the type `session`. Such a check is critical until a matching session
//! exists, so it must not prevent that session: see `checks`.

mod checks;

use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use herald_types::{Check, CheckId, CheckType, NodeIdError, NodeName, Status};

use super::catalog::{Catalog, NodeEvent};
use super::change::{ApplyContext, NameScope};
use super::stored::{Decoder, Encoder, Stored, StoredError, numbered, record, stored_as};
use super::table::{AnyTable, Row, Table, Value, row_bytes};

/// The kind of an [`Operation`], that is, the number that identifies it in the log.
pub(super) const KIND: u16 = 18;

/// Sessions by ID, in table number 19. The table remembers up to 1,024 removed sessions
/// (tombstones), so that a removal does not advance the Raft index reported for other sessions.
type ById = Table<19, Session, 1_024>;
/// A lookup table of the sessions that depend on a node or a check; see [`dependency_prefix`].
type Dependents = Table<23, (), 1_024>;

/// All sessions.
#[derive(Clone, Debug, Default)]
pub struct Sessions {
    by_id: ById,
    dependents: Dependents,
}

/// The id of a session: a UUID, written in lower case.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, derive_more::Display)]
pub struct SessionId(Uuid);

/// A session. Immutable once created.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Session {
    /// Its id.
    pub id: SessionId,
    /// Its node, as the caller spelled it.
    pub node: NodeName,
    /// A human-readable name.
    pub name: Box<str>,
    /// How long the session's keys cannot be locked after it is invalidated.
    pub lock_delay: Duration,
    /// What happens to those keys on invalidation.
    pub behavior: Behavior,
    /// The TTL, both parsed and as the caller wrote it. Zero means that the session never expires.
    pub ttl: (Duration, Box<str>),
    /// The API's `Checks` list. It has the same effect as `node_checks` and `service_checks`.
    pub checks: Vec<CheckId>,
    /// The API's `NodeChecks` list.
    pub node_checks: Vec<CheckId>,
    /// The API's `ServiceChecks` list.
    pub service_checks: Vec<CheckId>,
    /// Whether `NodeChecks` was an empty list rather than nil. Clients tell the two apart.
    pub has_empty_node_checks: bool,
    /// Likewise for `ServiceChecks`.
    pub has_empty_service_checks: bool,
}

/// What happens to a session's keys when it is invalidated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, strum::EnumString, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum Behavior {
    /// The keys are unlocked.
    #[default]
    Release,
    /// The keys are deleted.
    Delete,
}

/// A change to the sessions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Adds a session.
    Create(Box<Session>),
    /// Invalidates a session. A missing session is not an error.
    Invalidate(SessionId),
}

/// Why a session was not created. The messages match Consul's.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum SessionError {
    /// The node is not in the catalog.
    #[error("Missing node registration")]
    MissingNode,
    /// The node does not have this check.
    #[error("Missing check '{0}' registration")]
    MissingCheck(String),
    /// This check is critical, which would invalidate the session immediately.
    #[error("Check '{0}' is in critical state")]
    CriticalCheck(String),
}

impl SessionId {
    /// Generates a random ID.
    pub fn random() -> Self {
        Self(Uuid::new_v4())
    }
}

impl FromStr for SessionId {
    type Err = NodeIdError;

    fn from_str(text: &str) -> Result<Self, NodeIdError> {
        // Session IDs have the same syntax as node IDs.
        let id: herald_types::NodeId = text.parse()?;
        Ok(Self(Uuid::from_u128(id.as_u128())))
    }
}

impl Session {
    /// Estimates the memory that the session takes, in bytes.
    pub fn bytes(&self) -> u64 {
        let dependency_bytes = self.dependencies().map(|name| row_bytes(name.len()));
        row_bytes(self.heap_bytes()) + dependency_bytes.sum::<u64>()
    }

    fn all_checks(&self) -> impl Iterator<Item = &CheckId> {
        let lists = [&self.checks, &self.node_checks, &self.service_checks];
        lists.into_iter().flatten()
    }

    /// Returns the session's row names in [`Dependents`].
    fn dependencies(&self) -> impl Iterator<Item = String> {
        // An empty check ID stands for the node itself.
        let checks = self.all_checks().map(CheckId::as_str).chain([""]);
        checks.map(|check| format!("{}{}", dependency_prefix(&self.node, check), self.id))
    }
}

impl Value for Session {
    fn heap_bytes(&self) -> usize {
        let check_bytes = |id: &CheckId| size_of::<u128>() + id.as_str().len();
        let checks = self.all_checks().map(check_bytes);
        let (_, ttl_text) = &self.ttl;
        self.name.len() + ttl_text.len() + checks.sum::<usize>()
    }
}

impl Sessions {
    /// Returns what a blocking query must watch to see changes of one session, or of all sessions
    /// if `id` is `None`.
    pub fn scope_of(id: Option<SessionId>) -> NameScope {
        match id {
            Some(id) => ById::name_scope(&id.to_string()),
            None => ById::prefix_scope(""),
        }
    }

    /// Returns what a blocking query must watch to see changes of a node's sessions.
    pub fn node_scope(node: &NodeName) -> NameScope {
        Dependents::prefix_scope(&dependency_prefix(node, ""))
    }

    /// Finds a session.
    pub fn find(&self, id: SessionId) -> Option<&Row<Session>> {
        // Format on the stack: this runs for every lock operation.
        let mut buffer = Uuid::encode_buffer();
        self.by_id.get(id.0.hyphenated().encode_lower(&mut buffer))
    }

    /// Iterates over all sessions in ID order.
    pub fn all(&self) -> impl Iterator<Item = &Row<Session>> {
        self.by_id.list("").map(|(_, row)| row)
    }

    /// Returns the IDs of a node's sessions, in order.
    pub fn ids_for_node(&self, node: &NodeName) -> Vec<SessionId> {
        self.depending_on(node, "")
    }

    /// Returns the number of sessions.
    pub fn count(&self) -> usize {
        self.by_id.count()
    }

    /// Estimates the memory of all sessions, in bytes.
    pub fn bytes(&self) -> u64 {
        self.by_id.bytes() + self.dependents.bytes()
    }

    pub(super) fn tables(&self) -> [&dyn AnyTable; 2] {
        [&self.by_id, &self.dependents]
    }

    pub(super) fn tables_mut(&mut self) -> [&mut dyn AnyTable; 2] {
        [&mut self.by_id, &mut self.dependents]
    }

    pub(super) fn create(
        &mut self,
        session: Session,
        catalog: &Catalog,
        ctx: &mut ApplyContext<'_>,
    ) -> Result<(), SessionError> {
        let node = catalog.node(&session.node).ok_or(SessionError::MissingNode)?;
        for id in session.all_checks() {
            let Some(entry) = node.check(id) else {
                return Err(SessionError::MissingCheck(id.to_string()));
            };
            if entry.check.status == Status::Critical && !is_session_check(&entry.check) {
                return Err(SessionError::CriticalCheck(id.to_string()));
            }
        }

        for name in session.dependencies() {
            self.dependents.put(&name, (), ctx);
        }
        self.by_id.put(&session.id.to_string(), session, ctx);
        Ok(())
    }

    pub(super) fn remove(&mut self, id: SessionId, ctx: &mut ApplyContext<'_>) -> Option<Session> {
        let session = self.find(id)?.value.clone();
        for name in session.dependencies() {
            self.dependents.remove(&name, ctx);
        }
        self.by_id.remove(&id.to_string(), ctx);
        Some(session)
    }

    /// Returns the sessions that a catalog event invalidates.
    pub(super) fn invalidated_by(&self, event: &NodeEvent) -> Vec<SessionId> {
        // Fast path: skip building a prefix for each event when there are no sessions.
        if self.count() == 0 {
            return Vec::new();
        }
        match event {
            // Names compare case-insensitively, so this rename only changed the letter case.
            NodeEvent::Renamed { from, to } if from == to => Vec::new(),
            NodeEvent::Removed(node) | NodeEvent::Renamed { from: node, .. } => {
                self.ids_for_node(node)
            }
            NodeEvent::CheckLost(node, check) => self.depending_on(node, check.as_str()),
        }
    }

    /// Returns the sessions that depend on a check of `node`, or on the node itself if `check` is
    /// empty.
    fn depending_on(&self, node: &NodeName, check: &str) -> Vec<SessionId> {
        let prefix = dependency_prefix(node, check);
        let rows = self.dependents.list(&prefix);
        rows.filter_map(|(name, _)| name[prefix.len()..].parse().ok()).collect()
    }
}

/// Returns the prefix of the row names in [`Dependents`] for the sessions that depend on a check.
/// An empty `check` stands for the node itself.
fn dependency_prefix(node: &NodeName, check: &str) -> String {
    // Including the lengths ensures that no pair of names is a prefix of another pair.
    let node_len = node.as_str().len();
    let check_len = check.len();
    format!("{node_len}:{check_len}:{node}{check}").to_ascii_lowercase()
}

// These macros define the stored encoding: `stored_as!` stores a type as another one, `numbered!`
// gives each variant its number, and `record!` lists the fields in order. A `required` field is
// always written, and a `field` may be omitted if it has its default value. Each string is the
// error text for data from a later release.
stored_as!(SessionId, u128, |id| id.0.as_u128(), |bits| Self(Uuid::from_u128(bits)));
numbered!(Behavior, "behavior of a session": 0 = Release, 1 = Delete);

record!(Session, "bytes after the last field of a session" {
    id: required,
    node: required,
    name: field,
    lock_delay: field,
    behavior: field,
    ttl: field,
    checks: field,
    node_checks: field,
    service_checks: field,
    has_empty_node_checks: field,
    has_empty_service_checks: field,
});

numbered!(Operation, "operation on a session": 0 = Create(session), 1 = Invalidate(id));

/// Returns whether `check` has the type `session`.
fn is_session_check(check: &Check) -> bool {
    check.check_type == CheckType::Session
}
