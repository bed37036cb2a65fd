//! Recent changes of status, registration, membership and leadership, with their timestamps.
//!
//! The leader adds a timestamp to a command ([`stamp`](super::stored::stamp)) once all servers can
//! read it. A command without a timestamp leaves no entry.
//!
//! **Invariant**: there are at most [`MAX_ENTRIES`] entries, each of bounded size.
//!
//! **Invariant**: entries are in log order. Their timestamps may not be, if the clocks of leaders
//! differ.

mod entry;

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use imbl::Vector;

pub use self::entry::{Entry, Kind, states};
use super::catalog::Transition;
use super::change::{ApplyContext, NameScope};
use super::stored::{Decoder, StoredError};
use super::table::{AnyTable, EntrySink};
use herald_types::{Index, NodeName, Timestamp};

/// The number that identifies, in the Raft log, the operation that timestamps a command. Such a
/// number is called a kind. The same number identifies the history among the tables.
pub(super) const KIND_TIME: u16 = 22;
/// The kind of the operation that records a new leader. Any server that supports this kind
/// maintains the history.
pub const KIND_LEAD: u16 = 23;
/// The kind of the operation that names the author of a command.
pub(super) const KIND_AUTHOR: u16 = 33;
/// The kind of the operation that records a restore.
pub(super) const KIND_RESTORE: u16 = 45;

/// Maximum number of entries. A new entry evicts the oldest.
pub const MAX_ENTRIES: usize = 10_000;

/// The entries, oldest first.
#[derive(Clone, Debug, Default)]
pub struct History {
    entries: Vector<Arc<Entry>>,
    /// The last leader and its term, retained even after its entry is evicted.
    leader: Option<(NodeName, u64)>,
}

impl History {
    /// Returns what a blocking query must watch to see any change of the history.
    pub fn scope() -> NameScope {
        NameScope { table: KIND_TIME, name: Bytes::new(), is_prefix: false }
    }

    /// Iterates over the entries, newest first.
    pub fn newest_first(&self) -> impl Iterator<Item = &Entry> {
        self.entries.iter().rev().map(AsRef::as_ref)
    }

    /// Returns the number of entries. A count above zero implies that all servers of the cluster
    /// are recent enough to maintain the history.
    pub fn count(&self) -> usize {
        self.entries.len()
    }

    /// Adds the entries for a change of the catalog, which the token `author` made at `time`.
    pub(super) fn react(
        &mut self,
        transition: &Transition,
        time: Timestamp,
        author: &Arc<str>,
        ctx: &mut ApplyContext<'_>,
    ) {
        Entry::describe(transition, |mut entry| {
            entry.author = Arc::clone(author);
            self.add(entry, time, ctx);
        });
    }

    /// Records that a server became the leader for a term. If the same leader and term are proposed
    /// again, nothing is recorded.
    pub(super) fn record_leader(
        &mut self,
        leader: &NodeName,
        term: u64,
        time: Timestamp,
        ctx: &mut ApplyContext<'_>,
    ) {
        if let Some((last_leader, last_term)) = &self.leader
            && last_leader == leader
            && *last_term == term
        {
            return;
        }
        let previous = self.leader.as_ref().map(|(name, _)| name);
        let entry = Entry::for_leader(previous, leader, term);
        self.leader = Some((leader.clone(), term));
        self.add(entry, time, ctx);
    }

    /// Records that the snapshot with this ID was restored, unless the history has not begun.
    pub(super) fn record_restore(
        &mut self,
        snapshot: &str,
        time: Timestamp,
        author: &Arc<str>,
        ctx: &mut ApplyContext<'_>,
    ) {
        if let Some((leader, _)) = &self.leader {
            let entry =
                Entry { author: Arc::clone(author), ..Entry::for_restore(leader, snapshot) };
            self.add(entry, time, ctx);
        }
    }

    fn add(&mut self, mut entry: Entry, time: Timestamp, ctx: &mut ApplyContext<'_>) {
        // IDs continue from the newest entry, so they stay unique after evictions.
        entry.id = self.entries.back().map_or(1, |last| last.id + 1);
        entry.index = ctx.index;
        entry.time = time;

        self.entries.push_back(Arc::new(entry));
        if self.entries.len() > MAX_ENTRIES {
            self.entries.pop_front();
        }
        ctx.changed.push(Self::scope());
    }
}

/// In a snapshot, the `leader` field is stored at the end of the newest entry.
impl AnyTable for History {
    fn number(&self) -> u16 {
        KIND_TIME
    }

    fn index_of(&self, names: &NameScope) -> Index {
        if names.table != KIND_TIME {
            return Index::ZERO;
        }
        self.entries.back().map_or(Index::ZERO, |entry| entry.index)
    }

    fn save(&self, out: &mut EntrySink<'_>) -> io::Result<()> {
        for (position, entry) in self.entries.iter().enumerate() {
            let is_newest = position + 1 == self.entries.len();
            out(&|fields| {
                fields.required(&**entry);
                if is_newest {
                    fields.field(&self.leader);
                }
            })?;
        }
        Ok(())
    }

    fn load(&mut self, entry: &mut Decoder<'_>) -> Result<(), StoredError> {
        entry.record("bytes after the last field of the history", |fields| {
            self.entries.push_back(Arc::new(fields.required()?));
            // Only the newest entry has this field. Earlier entries yield `None`, which the newest
            // one overwrites.
            self.leader = fields.field()?;
            Ok(())
        })
    }
}

#[cfg(test)]
mod tests;
