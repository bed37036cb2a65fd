//! The operations on keys, their stored form, and the reasons to refuse one.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use herald_types::Index;

use crate::stored::{Decoder, Encoder, Stored, StoredError, numbered, record};

/// The action of an operation, with its name in the API.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::EnumString, strum::IntoStaticStr)]
#[cfg_attr(test, derive(strum::VariantArray))]
#[strum(serialize_all = "kebab-case")]
pub enum Verb {
    /// Writes value and flags. A holder keeps the lock.
    Set,
    /// Sets if the key has the operation's index; 0 demands a missing key.
    Cas,
    /// Sets and takes the lock, unless another session holds it.
    Lock,
    /// Sets and releases the lock, if the session holds it.
    Unlock,
    /// Removes the key with its lock.
    Delete,
    /// Deletes unless the key exists with another index.
    DeleteCas,
    /// Deletes all keys with a prefix.
    DeleteTree,
    /// Reads a key that must exist.
    Get,
    /// Reads a key that may be missing.
    GetOrEmpty,
    /// Reads all keys with a prefix.
    GetTree,
    /// Demands that the key has the operation's index.
    CheckIndex,
    /// Demands that the session holds the lock, or that the key is free if it names none.
    CheckSession,
    /// Demands a missing key.
    CheckNotExists,
}

impl Verb {
    /// Whether it writes a value.
    pub fn sets(self) -> bool {
        matches!(self, Self::Set | Self::Cas | Self::Lock | Self::Unlock)
    }

    /// Whether it can be refused for the state of its key.
    pub fn has_condition(self) -> bool {
        !matches!(self, Self::Set | Self::Delete | Self::DeleteTree)
    }

    /// Whether it may change the state.
    pub fn writes(self) -> bool {
        self.sets() || matches!(self, Self::Delete | Self::DeleteCas | Self::DeleteTree)
    }
}

/// One operation on a key. A verb ignores the fields that it has no use for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    /// The action.
    pub verb: Verb,
    /// The key, or a prefix.
    pub key: Arc<str>,
    /// The value to write.
    pub value: Arc<[u8]>,
    /// The flags to write.
    pub flags: u64,
    /// The index that the key must have.
    pub index: Index,
    /// The session as the caller wrote it; empty for none.
    pub session: Box<str>,
}

/// The reason why an operation on a key did not happen. Clients know the texts from Consul.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// The session does not exist.
    #[error("invalid session {0:?}")]
    InvalidSession(Box<str>),
    /// A `cas` has lost.
    #[error("failed to set key {0:?}, index is stale")]
    StaleSet(Arc<str>),
    /// A `delete-cas` has lost.
    #[error("failed to delete key {0:?}, index is stale")]
    StaleDelete(Arc<str>),
    /// Another session holds the lock.
    #[error("failed to lock key {0:?}, lock is already held")]
    Held(Arc<str>),
    /// The lock-delay of the last holder is in force.
    #[error("failed to lock key {0:?} due to lock delay")]
    Delayed(Arc<str>),
    /// The session does not hold the lock.
    #[error("failed to unlock key {0:?}, lock isn't held, or is held by another session")]
    NotHeld(Arc<str>),
    /// A `get` or a `check-…` does not find what it demands.
    #[error("{0}")]
    Unexpected(String),
}

numbered!(
    Verb, "verb of an operation":
    0 = Set, 1 = Cas, 2 = Lock, 3 = Unlock, 4 = Delete, 5 = DeleteCas, 6 = DeleteTree, 7 = Get,
    8 = GetOrEmpty, 9 = GetTree, 10 = CheckIndex, 11 = CheckSession, 12 = CheckNotExists
);

record!(Operation, "octets after the last field of an operation on a key" {
    verb: required,
    key: required,
    value: field,
    flags: field,
    index: field,
    session: field,
});
