//! The key/value store, with its locks and active lock-delays.
//!
//! Locks are advisory: they stop other sessions from locking a key, but not from writing it. A
//! lock-delay is stored as a table row, so that snapshots include it. Once the delay has expired,
//! the leader removes the row with a Raft command.
//!
//! **Invariant**: `locks` has a row for a key if and only if the key's entry names a session, and
//! that session exists.

mod operation;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

pub use self::operation::{KvError, Operation, Verb};
use super::change::{ApplyContext, NameScope};
use super::session::{Behavior, Session, SessionId, Sessions};
use super::stored::{Decoder, Encoder, Stored, StoredError, record};
use super::table::{AnyTable, Row, Table, Value, row_bytes};
use herald_types::Index;

/// The kind of an [`Operation`], that is, the number that identifies it in the log.
pub(super) const KIND: u16 = 16;
/// The kind of the operation that expires lock-delays.
pub(super) const KIND_EXPIRE_DELAYS: u16 = 17;

/// Entries by key, in table number 16. The table remembers up to 2,048 deleted keys (tombstones),
/// so that a deletion does not advance the Raft index reported for other keys and prefixes.
pub type Entries = Table<16, Entry, 2_048>;
/// A lookup table of the keys that each session holds. A row's name is the session ID followed by
/// the key.
type Locks = Table<17, ()>;
/// Active lock-delays by key, each with its full duration.
pub type LockDelays = Table<18, Duration>;

/// The key/value store.
#[derive(Clone, Debug, Default)]
pub struct KvStore {
    /// The entries by key.
    pub entries: Entries,
    locks: Locks,
    /// The keys that cannot be locked yet.
    pub delays: LockDelays,
}

/// The value and metadata of a key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Entry {
    /// The Raft index at which the key was created.
    pub create_index: Index,
    /// The value.
    pub value: Arc<[u8]>,
    /// A number that is opaque to the server.
    pub flags: u64,
    /// The number of lock acquisitions since the last write that neither locked nor unlocked the
    /// key.
    pub lock_index: u64,
    /// The holder of the lock.
    pub session: Option<SessionId>,
}

impl Value for Entry {
    fn heap_bytes(&self) -> usize {
        self.value.len()
    }
}

impl KvStore {
    /// Estimates the memory of keys, locks and lock-delays, in bytes.
    pub fn bytes(&self) -> u64 {
        self.entries.bytes() + self.locks.bytes() + self.delays.bytes()
    }

    /// Returns the number of locked keys.
    pub fn lock_count(&self) -> usize {
        self.locks.count()
    }

    /// Iterates over the locks as pairs of session ID and key.
    pub fn locks(&self) -> impl Iterator<Item = (&str, &str)> {
        let names = self.locks.list("");
        // A row's name is a session ID, which has a fixed length, followed by the key.
        names.filter_map(|(name, _)| name.split_at_checked(uuid::fmt::Hyphenated::LENGTH))
    }

    /// Returns what a blocking query must watch to see a change of any lock.
    pub fn locks_scope() -> NameScope {
        Locks::prefix_scope("")
    }

    /// Estimates how many bytes `operation` would add to the entries.
    pub fn growth(&self, operation: &Operation) -> u64 {
        if !operation.verb.sets_value() {
            return 0;
        }
        let value_len = operation.value.len();
        match self.entries.get(&operation.key) {
            Some(row) => value_len.saturating_sub(row.value.value.len()) as u64,
            None => row_bytes(operation.key.len() + value_len),
        }
    }

    pub(super) fn tables(&self) -> [&dyn AnyTable; 3] {
        [&self.entries, &self.locks, &self.delays]
    }

    pub(super) fn tables_mut(&mut self) -> [&mut dyn AnyTable; 3] {
        [&mut self.entries, &mut self.locks, &mut self.delays]
    }

    pub(super) fn apply(
        &mut self,
        operation: Operation,
        sessions: &Sessions,
        ctx: &mut ApplyContext<'_>,
    ) -> Result<(), KvError> {
        let key = &operation.key;
        // A malformed session ID is treated like an unknown session.
        let session: Option<SessionId> = operation.session.parse().ok();
        let old = self.entries.get(key);
        // A missing key has modify index 0, so `cas=0` creates a key only if it does not exist.
        let current_index = old.map_or(Index::ZERO, |row| row.modify_index);
        let holder = old.and_then(|row| row.value.session);
        let lock_index = old.map_or(0, |row| row.value.lock_index);
        let is_holder = holder.is_some() && holder == session;

        let (new_holder, new_lock_index) = match operation.verb {
            Verb::Cas if current_index != operation.index => {
                return Err(KvError::StaleSet(key.clone()));
            }
            // As in Consul, a plain write resets the acquisition count.
            Verb::Set | Verb::Cas => (holder, 0),
            Verb::Lock if session.and_then(|id| sessions.find(id)).is_none() => {
                return Err(KvError::InvalidSession(operation.session));
            }
            // The holder locks again or unlocks. Neither counts as a new acquisition.
            Verb::Lock if is_holder => (holder, lock_index),
            Verb::Unlock if is_holder => (None, lock_index),
            Verb::Lock if holder.is_some() => return Err(KvError::Held(key.clone())),
            Verb::Lock if self.delays.get(key).is_some() => {
                return Err(KvError::Delayed(key.clone()));
            }
            Verb::Lock => (session, lock_index + 1),
            Verb::Unlock => return Err(KvError::NotHeld(key.clone())),
            // Deleting a missing key succeeds, whatever the index.
            Verb::DeleteCas if old.is_some() && current_index != operation.index => {
                return Err(KvError::StaleDelete(key.clone()));
            }
            Verb::Delete | Verb::DeleteCas => {
                self.replace(key, None, ctx);
                return Ok(());
            }
            Verb::DeleteTree => {
                // Iterate over a cheap clone, which is unaffected by the removals.
                for (key, _) in self.entries.clone().list(key) {
                    self.replace(key, None, ctx);
                }
                return Ok(());
            }
            // The remaining verbs only read.
            _ => return check_condition(&operation, old),
        };

        let entry = Entry {
            create_index: old.map_or(ctx.index, |row| row.value.create_index),
            value: operation.value,
            flags: operation.flags,
            lock_index: new_lock_index,
            session: new_holder,
        };
        self.replace(key, Some(entry), ctx);
        Ok(())
    }

    /// Releases or deletes the keys of an invalidated session, and starts their lock-delays.
    pub(super) fn release_session(&mut self, session: &Session, ctx: &mut ApplyContext<'_>) {
        let id = session.id.to_string();
        // Iterate over a cheap clone, because `replace` removes rows from `locks`.
        for (name, _) in self.locks.clone().list(&id) {
            let key = &name[id.len()..];
            // `None` deletes the key.
            let released = match session.behavior {
                Behavior::Release => {
                    self.entries.get(key).map(|row| Entry { session: None, ..row.value.clone() })
                }
                Behavior::Delete => None,
            };
            self.replace(key, released, ctx);
            // The delay gives the former holder time to notice that it has lost the lock. It
            // applies to deleted keys too.
            if !session.lock_delay.is_zero() {
                self.delays.put(key, session.lock_delay, ctx);
            }
        }
    }

    /// Expires lock-delays, each identified by its key and the Raft index at which it started.
    /// Comparing the index stops a retried command from expiring a later delay of the same key.
    pub(super) fn expire_delays(
        &mut self,
        delays: &[(Arc<str>, Index)],
        ctx: &mut ApplyContext<'_>,
    ) {
        for (key, start_index) in delays {
            if self.delays.get(key).map(|row| row.modify_index) == Some(*start_index) {
                self.delays.remove(key, ctx);
            }
        }
    }

    /// Writes or removes an entry and updates `locks` to match. An unchanged entry keeps its modify
    /// index.
    pub(super) fn replace(&mut self, key: &str, new: Option<Entry>, ctx: &mut ApplyContext<'_>) {
        let old = self.entries.get(key).map(|row| &row.value);
        if old == new.as_ref() {
            return;
        }

        let old_holder = old.and_then(|entry| entry.session);
        let new_holder = new.as_ref().and_then(|entry| entry.session);
        if old_holder != new_holder {
            if let Some(id) = old_holder {
                self.locks.remove(&format!("{id}{key}"), ctx);
            }
            if let Some(id) = new_holder {
                self.locks.put(&format!("{id}{key}"), (), ctx);
            }
        }

        match new {
            Some(entry) => self.entries.put(key, entry, ctx),
            None => self.entries.remove(key, ctx),
        }
    }
}

/// Checks the condition of a read-only verb against the key's current entry.
fn check_condition(operation: &Operation, current_row: Option<&Row<Entry>>) -> Result<(), KvError> {
    let Operation { key, index, .. } = operation;
    let holder = match current_row.and_then(|row| row.value.session) {
        Some(id) => id.to_string(),
        None => String::new(),
    };
    let reason = match (operation.verb, current_row) {
        (Verb::Get, None) => format!("key {key:?} doesn't exist"),
        (Verb::CheckIndex, None) => format!("failed to check index, key {key:?} doesn't exist"),
        (Verb::CheckSession, None) => format!("failed to check session, key {key:?} doesn't exist"),
        (Verb::CheckNotExists, Some(_)) => format!("key {key:?} exists"),
        (Verb::CheckIndex, Some(row)) if row.modify_index != *index => format!(
            "failed index check for key {key:?}, current modify index {} != {index}",
            row.modify_index
        ),
        (Verb::CheckSession, Some(_)) if !holder.eq_ignore_ascii_case(&operation.session) => {
            let session = &operation.session;
            format!(
                "failed session check for key {key:?}, current session {holder:?} != {session:?}"
            )
        }
        _ => return Ok(()),
    };
    Err(KvError::Unexpected(reason))
}

// This list defines the stored encoding. A `required` field is always written, and a `field` may be
// omitted if it has its default value. The string is the error text for data from a later release.
record!(Entry, "bytes after the last field of a key" {
    create_index: required,
    value: field,
    flags: field,
    lock_index: field,
    session: field,
});
