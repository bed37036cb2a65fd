//! The in-memory state of the log: its first and last index, its metadata, and its most recent
//! entries. It does no I/O; older entries are on disk.
//!
//! **Invariant**: an entry leaves the window only once it is durable, and the window reflects every
//! accepted change.

use std::collections::VecDeque;
use std::ops::Range;

use herald_runtime::simulation::rare_branch;

use crate::types::{Entry, LogId};

use super::metadata::LogMetadata;
use super::record::approximate_size;

/// An entry's index does not follow the last one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected index {next}, found {index}")]
pub(super) struct IndexGap {
    index: u64,
    next: u64,
}

/// Where the entries in a range of log indexes are stored.
#[derive(Debug)]
pub(super) struct RangeLookup {
    /// The indexes that are only on disk, possibly none.
    pub(super) on_disk: Range<u64>,
    /// The entries after those, from memory.
    pub(super) recent: Vec<Entry>,
}

/// The log as accepted, whether or not it is durable yet.
#[derive(Debug)]
pub(super) struct Window {
    /// The values stored alongside the entries.
    pub(super) metadata: LogMetadata,
    /// Index of the first entry, or of the next one if the log is empty. Earlier entries have been
    /// purged, and the writer removes them from disk.
    pub(super) first: u64,
    /// Index of the next entry.
    next: u64,
    /// The last entry, or the last purged one if the log is empty.
    pub(super) last: Option<LogId>,
    /// The most recent entries, limited by size.
    recent: VecDeque<Entry>,
    recent_bytes: usize,
    /// `None` for an in-memory log, which retains everything.
    max_recent_bytes: Option<usize>,
    /// Entries before this index are durable.
    durable: u64,
}

impl Window {
    /// Creates a log with no entries.
    pub(super) fn new(metadata: LogMetadata, max_recent_bytes: Option<usize>) -> Self {
        let first = metadata.purged.map_or(0, |purged| purged.index + 1);
        Self {
            first,
            next: first,
            last: metadata.purged,
            metadata,
            recent: VecDeque::new(),
            recent_bytes: 0,
            max_recent_bytes,
            durable: first,
        }
    }

    /// Returns the id of the last committed entry, limited to the local log.
    ///
    /// An interrupted snapshot install can leave the log shorter than the stored commit index. The
    /// log then counts as committed only if the same leader wrote its last entry and the committed
    /// entry. Entries from another leader may be about to be overwritten.
    pub(super) fn committed(&self) -> Option<LogId> {
        let committed = self.metadata.committed?;
        let last = self.last?;
        // Log ids compare by term first, so the index is checked separately.
        if committed.index <= last.index && committed <= last {
            Some(committed)
        } else if committed.leader_id == last.leader_id {
            Some(last)
        } else {
            // Only committed entries are ever purged, so this much is certain.
            self.metadata.purged
        }
    }

    /// Appends an entry. The very first entry may have any index.
    ///
    /// # Errors
    /// The entry's index does not follow the last one.
    pub(super) fn append(&mut self, entry: Entry) -> Result<(), IndexGap> {
        let index = entry.log_id.index;
        if self.is_empty() && self.metadata.purged.is_none() {
            self.first = index;
            self.next = index;
            self.durable = index;
        }
        if index != self.next {
            let next = self.next;
            return Err(IndexGap { index, next });
        }

        self.next += 1;
        self.last = Some(entry.log_id);
        self.recent_bytes += approximate_size(&entry);
        self.recent.push_back(entry);
        Ok(())
    }

    /// Removes the entries after `last_kept`, or all of them if it is `None`. Returns the first
    /// removed index, or the index of the next entry if nothing was removed.
    pub(super) fn truncate(&mut self, last_kept: Option<LogId>) -> u64 {
        let requested = last_kept.map_or(self.first, |last_kept| last_kept.index + 1);
        let from = requested.clamp(self.first, self.next);
        if from == self.next {
            return from;
        }

        // If no entry remains, the log ends at the last purged one.
        self.last = if from > self.first { last_kept } else { self.metadata.purged };
        while self.next > from {
            self.next -= 1;
            // The removed range may extend past the cached entries.
            if let Some(entry) = self.recent.pop_back() {
                self.recent_bytes -= approximate_size(&entry);
            }
        }
        // The replacement entries must not be evicted before they are written.
        self.durable = self.durable.min(from);
        from
    }

    /// Removes the entries up to and including `last_purged`. Returns `false` if they were already
    /// purged.
    pub(super) fn purge(&mut self, last_purged: LogId) -> bool {
        if self.metadata.purged.is_some_and(|purged| purged.index >= last_purged.index) {
            return false;
        }

        self.metadata.purged = Some(last_purged);
        self.first = last_purged.index + 1;
        while self.recent_first() < self.first
            && let Some(entry) = self.recent.pop_front()
        {
            self.recent_bytes -= approximate_size(&entry);
        }
        // Purging past the end, as after installing a snapshot, moves the end of the log too.
        if self.next <= self.first {
            self.next = self.first;
            self.last = Some(last_purged);
        }
        self.durable = self.durable.max(self.first);
        true
    }

    /// Records that all entries before `index` are durable; `u64::MAX` stands for the whole log.
    /// Evicts the oldest durable entries from memory while the window is over its size limit.
    pub(super) fn set_durable(&mut self, index: u64) {
        self.durable = index.min(self.next);
        let Some(mut max_recent_bytes) = self.max_recent_bytes else {
            return;
        };
        if rare_branch("log entries are evicted from memory") {
            max_recent_bytes = 0;
        }
        // An entry that is not durable exists only here, so it stays even over the limit.
        while self.recent_bytes > max_recent_bytes
            && self.recent_first() < self.durable
            && let Some(entry) = self.recent.pop_front()
        {
            self.recent_bytes -= approximate_size(&entry);
        }
    }

    /// Locates the available entries in `range`.
    ///
    /// Entries from memory are returned up to `max_bytes`, but at least one, however large. If the
    /// range starts with entries that are only on disk, entries from memory are returned only if
    /// `max_bytes` is `usize::MAX`.
    pub(super) fn find(&self, range: &Range<u64>, max_bytes: usize) -> RangeLookup {
        // Limit the range to the entries that the log has.
        let end = range.end.min(self.next);
        let start = range.start.clamp(self.first, end.max(self.first));

        let on_disk_end = end.min(self.recent_first()).max(start);
        let on_disk = start..on_disk_end;
        // A disk read with a size limit may stop early, which would leave a gap before the cached
        // entries.
        let recent = if on_disk.is_empty() || max_bytes == usize::MAX {
            self.recent_entries(start..end, max_bytes)
        } else {
            Vec::new()
        };
        RangeLookup { on_disk, recent }
    }

    /// Returns the entries of `range` that are in memory, up to `max_bytes` but at least one.
    fn recent_entries(&self, range: Range<u64>, max_bytes: usize) -> Vec<Entry> {
        let start = range.start.max(self.recent_first());
        let skipped = usize::try_from(start - self.recent_first()).unwrap_or(usize::MAX);
        let count = usize::try_from(range.end.saturating_sub(start)).unwrap_or(usize::MAX);

        let mut entries = Vec::new();
        let mut bytes = 0_usize;
        for entry in self.recent.iter().skip(skipped).take(count) {
            bytes = bytes.saturating_add(approximate_size(entry));
            if bytes > max_bytes && !entries.is_empty() {
                break;
            }
            entries.push(entry.clone());
        }
        entries
    }

    fn is_empty(&self) -> bool {
        self.first == self.next
    }

    /// Returns the index of the first entry in memory.
    fn recent_first(&self) -> u64 {
        self.next - self.recent.len() as u64
    }
}
