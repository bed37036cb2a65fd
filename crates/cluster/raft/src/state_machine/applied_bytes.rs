//! Tracks how many bytes of commands have been applied, and at which log indexes. Snapshots and log
//! retention depend on bytes as well as on the number of entries, since one entry can be several
//! megabytes.

use std::collections::VecDeque;

use herald_types::Index;

/// Bytes of commands that trigger the next snapshot. The log also retains about this many bytes
/// after a snapshot.
const COMPACTION_BYTES: u64 = 64 << 20;
/// The number of [`Mark`]s that are recorded per `AppliedBytes::threshold` bytes applied.
const MARKS_PER_THRESHOLD: u64 = 8;
/// The log counts as large once it has grown by `threshold / LARGE_LOG_DIVISOR` bytes (16 MiB).
const LARGE_LOG_DIVISOR: u64 = 4;
/// The log counts as idle if it grows by at most `threshold / IDLE_LOG_DIVISOR` bytes (64 KiB)
/// while the compaction task watches it.
const IDLE_LOG_DIVISOR: u64 = 1_024;

/// The bytes applied since this server started.
#[derive(Debug)]
pub(crate) struct AppliedBytes {
    /// The number of bytes that triggers a snapshot, and that the log retains.
    threshold: u64,
    /// The minimum number of applied bytes between two consecutive marks.
    step: u64,
    /// The bytes of all commands applied so far.
    total: u64,
    /// The total when the last snapshot was taken.
    at_snapshot: u64,
    /// The total when the whole log was last purged.
    at_full_purge: u64,
    /// The last applied index.
    last: Index,
    /// One mark per `step` bytes, oldest first. They translate a number of bytes to a log index.
    marks: VecDeque<Mark>,
}

/// A log index, and the total bytes applied up to it.
#[derive(Debug)]
struct Mark {
    index: Index,
    total: u64,
}

impl Default for AppliedBytes {
    fn default() -> Self {
        Self::new(COMPACTION_BYTES)
    }
}

impl AppliedBytes {
    fn new(threshold: u64) -> Self {
        Self {
            threshold,
            step: threshold / MARKS_PER_THRESHOLD,
            total: 0,
            at_snapshot: 0,
            at_full_purge: 0,
            last: Index::ZERO,
            marks: VecDeque::new(),
        }
    }

    /// Records bytes applied up to `index`. Returns whether it is time to check for compaction.
    pub(super) fn add(&mut self, index: Index, bytes: u64) -> bool {
        self.total += bytes;
        self.last = index;

        let total_at_last_mark = self.marks.back().map_or(0, |mark| mark.total);
        // Add a mark only once per `step` bytes, which bounds both the number of marks and the
        // number of compaction checks.
        if self.total < total_at_last_mark + self.step {
            return false;
        }

        self.marks.push_back(Mark { index, total: self.total });
        // Drop old marks, but keep the newest mark that is followed by at least `threshold` bytes.
        while let Some(second) = self.marks.get(1)
            && self.total - second.total >= self.threshold
        {
            self.marks.pop_front();
        }
        true
    }

    /// Records that a snapshot covers everything applied so far.
    pub(super) fn begin_snapshot(&mut self) {
        self.at_snapshot = self.total;
    }

    /// Returns whether enough has been applied for another snapshot.
    pub(crate) fn is_snapshot_due(&self) -> bool {
        self.total - self.at_snapshot >= self.threshold
    }

    /// Returns the total bytes applied, if the log has grown enough to be worth emptying once it is
    /// idle. To find out whether it is idle, wait and pass the total to [`Self::take_idle_index`].
    pub(crate) fn total_if_large(&self) -> Option<u64> {
        let growth = self.total - self.at_full_purge;
        (growth >= self.threshold / LARGE_LOG_DIVISOR).then_some(self.total)
    }

    /// Returns the last applied index if the log is idle, that is, if hardly anything has been
    /// applied since the total was `earlier`. The caller is then expected to purge the log up to
    /// that index, so the log no longer counts as large.
    pub(crate) fn take_idle_index(&mut self, earlier: u64) -> Option<Index> {
        let growth = self.total - earlier;
        if growth > self.threshold / IDLE_LOG_DIVISOR {
            return None;
        }
        self.at_full_purge = self.total;
        Some(self.last)
    }

    /// Returns the index up to which the log can be purged, or `None` if the log is still too
    /// small. At least `threshold` bytes of entries remain after that index, so that a server that
    /// was briefly offline can catch up without a snapshot.
    pub(crate) fn purge_index(&self) -> Option<Index> {
        let oldest = self.marks.front()?;
        (self.total - oldest.total >= self.threshold).then_some(oldest.index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_log_is_purged_once_and_only_when_idle() {
        // With this threshold, the log is large from 1,024 bytes on, and idle if it has grown by at
        // most 4 bytes.
        let mut applied = AppliedBytes::new(4_096);
        applied.add(Index(1), 1_000);
        assert_eq!(applied.total_if_large(), None);
        applied.add(Index(2), 100);
        assert_eq!(applied.total_if_large(), Some(1_100));
        assert_eq!(applied.take_idle_index(1_000), None);
        assert_eq!(applied.take_idle_index(1_098), Some(Index(2)));
        assert_eq!(applied.total_if_large(), None);
    }

    #[test]
    fn snapshot_is_due_from_the_threshold_until_it_is_taken() {
        // With a threshold of 800, `add` sets a mark and returns `true` once per 100 bytes.
        let mut applied = AppliedBytes::new(800);
        for index in 1..=7 {
            assert!(applied.add(Index(index), 100));
            assert!(!applied.is_snapshot_due());
        }

        assert!(!applied.add(Index(8), 99));
        assert!(applied.add(Index(9), 1));
        assert!(applied.is_snapshot_due());
        assert!(applied.add(Index(10), 100));
        assert!(applied.is_snapshot_due());

        applied.begin_snapshot();
        assert!(!applied.is_snapshot_due());
        assert!(applied.add(Index(11), 800));
        assert!(applied.is_snapshot_due());
    }

    #[test]
    fn retention_is_bounded_by_bytes() {
        let mut applied = AppliedBytes::new(800);
        for index in 1..=8 {
            applied.add(Index(index), 100);
            assert_eq!(applied.purge_index(), None);
        }

        // Each entry gets a mark, and the last 8 entries make up the 800 bytes that are retained.
        for index in 9..=1_000 {
            applied.add(Index(index), 100);
            assert_eq!(applied.purge_index(), Some(Index(index - 8)));
            assert!(applied.marks.len() <= 9);
        }

        // This entry is larger than the whole threshold.
        applied.add(Index(1_001), 5_000);
        assert_eq!(applied.purge_index(), Some(Index(1_000)));
    }

    #[test]
    fn many_small_entries_share_a_mark() {
        let mut applied = AppliedBytes::new(800);
        let mut checks = 0;
        for index in 1..=1_000 {
            if applied.add(Index(index), 1) {
                checks += 1;
            }
        }

        // There is one mark per 100 entries. The newest one with 800 bytes after it is at 200.
        assert_eq!(checks, 10);
        assert_eq!(applied.purge_index(), Some(Index(200)));
    }
}
