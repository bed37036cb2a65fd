//! Keys with their values, their locks, and the lock-delays that are in force.
//!
//! A lock is advisory: it keeps other sessions from locking, and nobody from writing. A lock-delay is a
//! row here, so that snapshots keep it; the leader ends it by a command when its time has run out.
//!
//! **Invariant**: `locks` has a row for a key exactly while the entry names a session, which exists.

mod operation;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

pub use self::operation::{Operation, Refusal, Verb};
use super::change::{At, Names};
use super::session::{Behavior, Session, SessionId, Sessions};
use super::stored::{Decoder, Encoder, Stored, StoredError, record};
use super::table::{AnyTable, Row, Table, Value, row_octets};
use herald_types::Index;

/// Kind of an [`Operation`].
pub(super) const KIND: u16 = 16;
/// Kind of the operation that ends lock-delays.
pub(super) const KIND_END_DELAYS: u16 = 17;

/// Entries by key. Tombstones keep a deletion from moving the index of other keys and prefixes.
pub type Entries = Table<16, Entry, 2_048>;
/// Finds the keys of a session: a name is the session's id, followed by the key.
type Locks = Table<17, ()>;
/// The lock-delays that are in force, by key, each with its whole length.
pub type LockDelays = Table<18, Duration>;

/// The key/value store.
#[derive(Clone, Debug, Default)]
pub struct Keys {
    /// The keys.
    pub entries: Entries,
    locks: Locks,
    /// The keys that nobody can lock yet.
    pub delays: LockDelays,
}

/// The content of a key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Entry {
    /// Index that created the key.
    pub create_index: Index,
    /// The value.
    pub value: Arc<[u8]>,
    /// A number that only clients give a meaning.
    pub flags: u64,
    /// Counts the acquisitions since the last write without the lock.
    pub lock_index: u64,
    /// The holder of the lock.
    pub session: Option<SessionId>,
}

impl Value for Entry {
    fn heap_octets(&self) -> usize {
        self.value.len()
    }
}

impl Keys {
    /// Estimates the memory of keys, locks and lock-delays, in octets.
    pub fn octets(&self) -> u64 {
        self.entries.octets() + self.locks.octets() + self.delays.octets()
    }

    /// Counts the locked keys.
    pub fn lock_count(&self) -> usize {
        self.locks.count()
    }

    /// Lists the locked keys, each behind the id of its session.
    pub fn locks(&self) -> impl Iterator<Item = (&str, &str)> {
        let names = self.locks.list("");
        names.filter_map(|(name, _)| name.split_at_checked(uuid::fmt::Hyphenated::LENGTH))
    }

    /// Names all locks, for a long poll.
    pub fn scope_of_locks() -> Names {
        Locks::below("")
    }

    /// Estimates by how many octets `operation` would make the entries grow.
    pub fn growth(&self, operation: &Operation) -> u64 {
        let octets = operation.value.len();
        match self.entries.get(&operation.key) {
            _ if !operation.verb.sets() => 0,
            Some(row) => octets.saturating_sub(row.value.value.len()) as u64,
            None => row_octets(operation.key.len() + octets),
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
        at: &mut At<'_>,
    ) -> Result<(), Refusal> {
        let (key, session) = (&operation.key, operation.session.parse().ok());
        let old = self.entries.get(key);
        let index = old.map_or(Index::ZERO, |row| row.modify_index);
        let holder = old.and_then(|row| row.value.session);
        let lock_index = old.map_or(0, |row| row.value.lock_index);
        let (session, lock_index) = match operation.verb {
            Verb::Cas if index != operation.index => return Err(Refusal::StaleSet(key.clone())),
            // As in Consul, a write without the lock makes the count of acquisitions begin again.
            Verb::Set | Verb::Cas => (holder, 0),
            Verb::Lock if session.and_then(|id| sessions.find(id)).is_none() => {
                return Err(Refusal::InvalidSession(operation.session));
            }
            Verb::Lock | Verb::Unlock if holder.is_some() && holder == session => {
                (holder.filter(|_| operation.verb == Verb::Lock), lock_index)
            }
            Verb::Lock if holder.is_some() => return Err(Refusal::Held(key.clone())),
            Verb::Lock if self.delays.get(key).is_some() => {
                return Err(Refusal::Delayed(key.clone()));
            }
            Verb::Lock => (session, lock_index + 1),
            Verb::Unlock => return Err(Refusal::NotHeld(key.clone())),
            Verb::DeleteCas if old.is_some() && index != operation.index => {
                return Err(Refusal::StaleDelete(key.clone()));
            }
            Verb::Delete | Verb::DeleteCas => {
                self.replace(key, None, at);
                return Ok(());
            }
            Verb::DeleteTree => {
                // The clone shares the rows, and stays as it is while they are removed.
                for (key, _) in self.entries.clone().list(key) {
                    self.replace(key, None, at);
                }
                return Ok(());
            }
            _ => return expect(&operation, old).map_err(Refusal::Unexpected),
        };
        let entry = Entry {
            create_index: old.map_or(at.index, |row| row.value.create_index),
            value: operation.value,
            flags: operation.flags,
            lock_index,
            session,
        };
        self.replace(key, Some(entry), at);
        Ok(())
    }

    /// Releases or deletes the keys of a session that has ended, and begins their lock-delay.
    pub(super) fn free(&mut self, session: &Session, at: &mut At<'_>) {
        let id = session.id.to_string();
        for (name, _) in self.locks.clone().list(&id) {
            let key = &name[id.len()..];
            let kept = self.entries.get(key);
            let kept = kept.filter(|_| session.behavior == Behavior::Release);
            let released = kept.map(|row| Entry {
                session: None,
                ..row.value.clone()
            });
            self.replace(key, released, at);
            if !session.lock_delay.is_zero() {
                self.delays.put(key, session.lock_delay, at);
            }
        }
    }

    /// Ends lock-delays. A repeated command does not end a later delay of the same key.
    pub(super) fn end_delays(&mut self, delays: &[(Arc<str>, Index)], at: &mut At<'_>) {
        for (key, begun) in delays {
            if self.delays.get(key).map(|row| row.modify_index) == Some(*begun) {
                self.delays.remove(key, at);
            }
        }
    }

    /// Writes or removes an entry, and keeps `locks` in line. An equal entry keeps its index.
    fn replace(&mut self, key: &str, new: Option<Entry>, at: &mut At<'_>) {
        let old = self.entries.get(key).map(|row| &row.value);
        if old == new.as_ref() {
            return;
        }
        let [before, after] = [old, new.as_ref()].map(|entry| entry?.session);
        if let Some(id) = before.filter(|_| before != after) {
            self.locks.remove(&format!("{id}{key}"), at);
        }
        if let Some(id) = after.filter(|_| before != after) {
            self.locks.put(&format!("{id}{key}"), (), at);
        }
        match new {
            Some(entry) => self.entries.put(key, entry, at),
            None => self.entries.remove(key, at),
        }
    }
}

/// Compares a key with the demand of a verb that only reads.
fn expect(operation: &Operation, found: Option<&Row<Entry>>) -> Result<(), String> {
    let Operation { key, index, .. } = operation;
    let holder = found.and_then(|row| row.value.session);
    let holder = holder.map(|id| id.to_string()).unwrap_or_default();
    Err(match (operation.verb, found) {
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
    })
}

record!(Entry, "octets after the last field of a key" {
    create_index: required,
    value: field,
    flags: field,
    lock_index: field,
    session: field,
});
