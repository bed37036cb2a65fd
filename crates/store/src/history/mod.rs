//! The newest changes of status, registration, membership and leadership, each with its time.
//!
//! The leader puts the time into a command ([`stamp`](super::stored::stamp)), once all servers can read
//! it. A command without a time leaves no entry.
//!
//! **Invariant**: there are at most [`ENTRIES_MAX`] entries, and each has a bounded size.
//! **Invariant**: entries are in the order of the log. Their times are not, if the clocks of leaders differ.

mod entry;

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use imbl::Vector;

pub use self::entry::{Entry, Kind, word};
use super::catalog::Transition;
use super::change::{At, Names};
use super::stored::{Decoder, StoredError};
use super::table::{AnyTable, EntrySink};
use herald_types::{Index, NodeName, Timestamp};

/// Kind of the operation that gives a command its time, and number of the table.
pub(super) const KIND_TIME: u16 = 22;
/// Kind of the operation by which a leader names itself. A server that knows it keeps the history.
pub const KIND_LEAD: u16 = 23;

/// Most entries; each further one replaces the oldest.
pub const ENTRIES_MAX: usize = 10_000;

/// The entries, oldest first.
#[derive(Clone, Debug, Default)]
pub struct History {
    entries: Vector<Arc<Entry>>,
    /// The last leader with its term. Its entry may have gone.
    leader: Option<(NodeName, u64)>,
}

impl History {
    /// Names all entries, for a long poll.
    pub fn scope() -> Names {
        Names {
            table: KIND_TIME,
            text: Bytes::new(),
            is_prefix: false,
        }
    }

    /// Lists the entries, newest first.
    pub fn newest_first(&self) -> impl Iterator<Item = &Entry> {
        self.entries.iter().rev().map(AsRef::as_ref)
    }

    /// Counts the entries. Once there is one, all servers of the cluster keep the history.
    pub fn count(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn react(&mut self, transition: &Transition, time: Timestamp, at: &mut At<'_>) {
        Entry::describe(transition, |entry| self.add(entry, time, at));
    }

    /// Notes a leadership once, however often its leader has to propose that.
    pub(super) fn lead(&mut self, leader: (NodeName, u64), time: Timestamp, at: &mut At<'_>) {
        if self.leader.as_ref() == Some(&leader) {
            return;
        }
        let before = self.leader.replace(leader.clone()).map(|(name, _)| name);
        self.add(Entry::of_leader(before.as_ref(), leader), time, at);
    }

    fn add(&mut self, mut entry: Entry, time: Timestamp, at: &mut At<'_>) {
        entry.id = self.entries.back().map_or(1, |last| last.id + 1);
        (entry.index, entry.time) = (at.index, time);
        self.entries.push_back(Arc::new(entry));
        if self.entries.len() > ENTRIES_MAX {
            self.entries.pop_front();
        }
        at.changed.push(Self::scope());
    }
}

/// In a snapshot, the leader stands behind the newest entry.
impl AnyTable for History {
    fn number(&self) -> u16 {
        KIND_TIME
    }

    fn index_of(&self, names: &Names) -> Index {
        let last = self.entries.back().filter(|_| names.table == KIND_TIME);
        last.map_or(Index::ZERO, |entry| entry.index)
    }

    fn save(&self, out: &mut EntrySink<'_>) -> io::Result<()> {
        (1..).zip(&self.entries).try_for_each(|(place, entry)| {
            out(&|fields| {
                fields.required(&**entry);
                if place == self.entries.len() {
                    fields.field(&self.leader);
                }
            })
        })
    }

    fn load(&mut self, entry: &mut Decoder<'_>) -> Result<(), StoredError> {
        entry.record("octets after the last field of the history", |fields| {
            self.entries.push_back(Arc::new(fields.required()?));
            self.leader = fields.field()?;
            Ok(())
        })
    }
}

#[cfg(test)]
mod tests;
