//! KV operations, their stored encoding, and the errors with which they are rejected.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use herald_types::Index;

use crate::stored::{Decoder, Encoder, Stored, StoredError, numbered, record};

/// The action of an operation. Its name in the API is the variant's name in kebab case.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::EnumString, strum::IntoStaticStr)]
#[cfg_attr(test, derive(strum::VariantArray))]
#[strum(serialize_all = "kebab-case")]
pub enum Verb {
    /// Writes value and flags. An existing lock is retained.
    Set,
    /// Like `Set`, but only if the key's modify index equals the operation's index. Index 0
    /// requires that the key does not exist.
    Cas,
    /// Like `Set`, and also acquires the lock. Fails if another session holds it.
    Lock,
    /// Like `Set`, and also releases the lock. Fails unless the session holds it.
    Unlock,
    /// Removes the key with its lock.
    Delete,
    /// Like `Delete`, but fails if the key exists and its modify index differs from the operation's
    /// index.
    DeleteCas,
    /// Deletes all keys with a prefix.
    DeleteTree,
    /// Reads a key that must exist.
    Get,
    /// Reads a key that may be missing.
    GetOrEmpty,
    /// Reads all keys with a prefix.
    GetTree,
    /// Requires that the key's modify index equals the operation's index.
    CheckIndex,
    /// Requires that the session holds the lock or, with no session, that the key is unlocked.
    CheckSession,
    /// Requires that the key does not exist.
    CheckNotExists,
}

impl Verb {
    /// Returns whether the verb writes a value.
    pub fn sets_value(self) -> bool {
        matches!(self, Self::Set | Self::Cas | Self::Lock | Self::Unlock)
    }

    /// Returns whether the verb can fail because of the key's current state.
    pub fn has_condition(self) -> bool {
        !matches!(self, Self::Set | Self::Delete | Self::DeleteTree)
    }

    /// Returns whether the verb may change the state.
    pub fn is_write(self) -> bool {
        self.sets_value() || matches!(self, Self::Delete | Self::DeleteCas | Self::DeleteTree)
    }
}

/// An operation on a key. Each verb ignores the fields that it does not need.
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
    /// The modify index that the key must have, for the verbs that compare it.
    pub index: Index,
    /// The session ID as the caller sent it; empty for none.
    pub session: Box<str>,
}

impl Operation {
    /// Checks that a `lock` or an `unlock` names a session.
    ///
    /// # Errors
    /// [`KvError::MissingSession`].
    pub fn require_session(&self) -> Result<(), KvError> {
        if matches!(self.verb, Verb::Lock | Verb::Unlock) && self.session.is_empty() {
            return Err(KvError::MissingSession);
        }
        Ok(())
    }
}

/// Why a KV operation was rejected. The messages match Consul's.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum KvError {
    /// The session does not exist.
    #[error("invalid session {0:?}")]
    InvalidSession(Box<str>),
    /// A `cas` had a stale index.
    #[error("failed to set key {0:?}, index is stale")]
    StaleSet(Arc<str>),
    /// A `delete-cas` had a stale index.
    #[error("failed to delete key {0:?}, index is stale")]
    StaleDelete(Arc<str>),
    /// Another session holds the lock.
    #[error("failed to lock key {0:?}, lock is already held")]
    Held(Arc<str>),
    /// The previous holder's lock-delay has not expired.
    #[error("failed to lock key {0:?} due to lock delay")]
    Delayed(Arc<str>),
    /// The session does not hold the lock.
    #[error("failed to unlock key {0:?}, lock isn't held, or is held by another session")]
    NotHeld(Arc<str>),
    /// The condition of a `get` or `check-…` verb does not hold.
    #[error("{0}")]
    Unexpected(String),
    /// A `lock` or an `unlock` names no session.
    #[error("missing session")]
    MissingSession,
}

// These macros define the stored encoding: `numbered!` gives each variant its number, and `record!`
// lists the fields in order. A `required` field is always written, and a `field` may be omitted if
// it has its default value. If decoding finds an unknown variant number or extra fields, the error
// is `needs a later release of herald: <string>`.
numbered!(
    Verb, "verb of an operation":
    0 = Set, 1 = Cas, 2 = Lock, 3 = Unlock, 4 = Delete, 5 = DeleteCas, 6 = DeleteTree, 7 = Get,
    8 = GetOrEmpty, 9 = GetTree, 10 = CheckIndex, 11 = CheckSession, 12 = CheckNotExists
);

record!(Operation, "bytes after the last field of an operation on a key" {
    verb: required,
    key: required,
    value: field,
    flags: field,
    index: field,
    session: field,
});
