//! Sessions: the holders of locks. A session ends with its node and with each of its checks.
//!
//! The time to live is not counted here: the leader does that, and ends a session by a command.
//!
//! **Invariant**: the node of a session exists, and so do its checks, none of which is critical.

use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use herald_types::{CheckId, NodeIdError, NodeName, Status};

use super::catalog::{Catalog, NodeEvent};
use super::change::{At, Names};
use super::stored::{Decoder, Encoder, Stored, StoredError, numbered, record, stored_as};
use super::table::{AnyTable, Row, Table, Value, row_octets};

/// Kind of an [`Operation`].
pub(super) const KIND: u16 = 18;

type ById = Table<19, Session, 1_024>;
/// Finds the sessions that depend on a node or a check; see [`dependency`].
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

/// A session. It never changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Session {
    /// Its id.
    pub id: SessionId,
    /// Its node, as the caller spelled it.
    pub node: NodeName,
    /// Free text for people.
    pub name: Box<str>,
    /// Time after its end in which nobody can lock the keys that it held.
    pub lock_delay: Duration,
    /// The fate of those keys.
    pub behavior: Behavior,
    /// Its time to live, and the text in which the caller gave it; zero never expires.
    pub ttl: (Duration, Box<str>),
    /// The checks of the API's three lists, which mean the same: `Checks` …
    pub checks: Vec<CheckId>,
    /// … `NodeChecks` …
    pub node_checks: Vec<CheckId>,
    /// … and `ServiceChecks`.
    pub service_checks: Vec<CheckId>,
}

/// The fate of a session's keys when it ends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, strum::EnumString, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum Behavior {
    /// They stay, without a holder.
    #[default]
    Release,
    /// They are deleted.
    Delete,
}

/// One change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Adds a session.
    Create(Box<Session>),
    /// Ends a session; a missing one is no error.
    End(SessionId),
}

/// The reason why a session is not created. Clients know the texts from Consul.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// The catalog lacks its node.
    #[error("Missing node registration")]
    MissingNode,
    /// Its node lacks this check.
    #[error("Missing check '{0}' registration")]
    MissingCheck(String),
    /// This check would end it at once.
    #[error("Check '{0}' is in critical state")]
    CriticalCheck(String),
}

impl SessionId {
    /// Makes a new id.
    pub fn random() -> Self {
        Self(Uuid::new_v4())
    }
}

impl FromStr for SessionId {
    type Err = NodeIdError;

    fn from_str(text: &str) -> Result<Self, NodeIdError> {
        let id: herald_types::NodeId = text.parse()?;
        Ok(Self(Uuid::from_u128(id.as_u128())))
    }
}

impl Session {
    /// Estimates the memory that the session takes, in octets.
    pub fn octets(&self) -> u64 {
        let names = self.dependencies().map(|name| row_octets(name.len()));
        row_octets(self.heap_octets()) + names.sum::<u64>()
    }

    fn all_checks(&self) -> impl Iterator<Item = &CheckId> {
        let lists = [&self.checks, &self.node_checks, &self.service_checks];
        lists.into_iter().flatten()
    }

    /// Lists its names in [`Dependents`].
    fn dependencies(&self) -> impl Iterator<Item = String> {
        let checks = self.all_checks().map(CheckId::as_str).chain([""]);
        checks.map(|check| format!("{}{}", dependency(&self.node, check), self.id))
    }
}

impl Value for Session {
    fn heap_octets(&self) -> usize {
        let checks = self
            .all_checks()
            .map(|id| size_of::<u128>() + id.as_str().len());
        self.name.len() + self.ttl.1.len() + checks.sum::<usize>()
    }
}

impl Sessions {
    /// Names one session, or all, for a long poll.
    pub fn scope_of(id: Option<SessionId>) -> Names {
        id.map_or_else(|| ById::below(""), |id| ById::one(&id.to_string()))
    }

    /// Names the sessions of a node, for a long poll.
    pub fn scope_of_node(node: &NodeName) -> Names {
        Dependents::below(&dependency(node, ""))
    }

    /// Finds a session.
    pub fn find(&self, id: SessionId) -> Option<&Row<Session>> {
        let mut buffer = Uuid::encode_buffer();
        self.by_id.get(id.0.hyphenated().encode_lower(&mut buffer))
    }

    /// Lists all sessions by id.
    pub fn all(&self) -> impl Iterator<Item = &Row<Session>> {
        self.by_id.list("").map(|(_, row)| row)
    }

    /// Lists the ids of a node's sessions, in order.
    pub fn of_node(&self, node: &NodeName) -> Vec<SessionId> {
        self.depending_on(node, "")
    }

    /// Counts the sessions.
    pub fn count(&self) -> usize {
        self.by_id.count()
    }

    /// Estimates the memory of all sessions, in octets.
    pub fn octets(&self) -> u64 {
        self.by_id.octets() + self.dependents.octets()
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
        at: &mut At<'_>,
    ) -> Result<(), Refusal> {
        let node = catalog.node(&session.node).ok_or(Refusal::MissingNode)?;
        for id in session.all_checks() {
            match node.check(id).map(|entry| entry.check.status) {
                None => return Err(Refusal::MissingCheck(id.to_string())),
                Some(Status::Critical) => return Err(Refusal::CriticalCheck(id.to_string())),
                Some(Status::Passing | Status::Warning) => {}
            }
        }
        for name in session.dependencies() {
            self.dependents.put(&name, (), at);
        }
        self.by_id.put(&session.id.to_string(), session, at);
        Ok(())
    }

    pub(super) fn remove(&mut self, id: SessionId, at: &mut At<'_>) -> Option<Session> {
        let session = self.find(id)?.value.clone();
        for name in session.dependencies() {
            self.dependents.remove(&name, at);
        }
        self.by_id.remove(&id.to_string(), at);
        Some(session)
    }

    /// Lists the sessions that a change of the catalog ends.
    pub(super) fn ended_by(&self, event: &NodeEvent) -> Vec<SessionId> {
        match event {
            _ if self.count() == 0 => Vec::new(),
            NodeEvent::Renamed { from, to } if from == to => Vec::new(),
            NodeEvent::Removed(node) | NodeEvent::Renamed { from: node, .. } => self.of_node(node),
            NodeEvent::CheckLost(node, check) => self.depending_on(node, check.as_str()),
        }
    }

    fn depending_on(&self, node: &NodeName, check: &str) -> Vec<SessionId> {
        let prefix = dependency(node, check);
        let names = self.dependents.list(&prefix);
        names
            .filter_map(|(name, _)| name[prefix.len()..].parse().ok())
            .collect()
    }
}

/// Gives the text before the ids of the sessions that depend on a check; the empty check is the node.
fn dependency(node: &NodeName, check: &str) -> String {
    // With the lengths, no pair of names is a prefix of another pair.
    let lengths = (node.as_str().len(), check.len());
    format!("{}:{}:{node}{check}", lengths.0, lengths.1).to_ascii_lowercase()
}

stored_as!(SessionId, u128, |id| id.0.as_u128(), |bits| Self(
    Uuid::from_u128(bits)
));
numbered!(Behavior, "behavior of a session": 0 = Release, 1 = Delete);

record!(Session, "octets after the last field of a session" {
    id: required,
    node: required,
    name: field,
    lock_delay: field,
    behavior: field,
    ttl: field,
    checks: field,
    node_checks: field,
    service_checks: field,
});

impl Stored for Operation {
    fn put(&self, out: &mut Encoder) {
        match self {
            Self::Create(session) => (0_u16, session.clone()).put(out),
            Self::End(id) => (1_u16, *id).put(out),
        }
    }

    fn take(from: &mut Decoder<'_>) -> Result<Self, StoredError> {
        match u16::take(from)? {
            0 => from.required().map(Self::Create),
            1 => from.required().map(Self::End),
            number => Err(StoredError::newer("operation on a session", number)),
        }
    }
}
