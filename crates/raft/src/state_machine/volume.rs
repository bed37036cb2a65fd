//! Tracks the bytes applied, and at which log indexes. Snapshots and log retention go by bytes as
//! well as by entries, since one entry can be several megabytes.

use std::collections::VecDeque;

use herald_types::Index;

/// Bytes of commands that trigger the next snapshot, which is also the most that the log retains
/// after one.
const OCTETS: u64 = 64 << 20;

/// The bytes applied since this server started.
#[derive(Debug)]
pub(crate) struct Volume {
    /// The snapshot and retention threshold in bytes. `step` is the distance between two marks.
    kept: u64,
    step: u64,
    total: u64,
    /// The total when the last snapshot was taken.
    at_snapshot: u64,
    /// One mark per step, oldest first: a log index and the total bytes up to it.
    marks: VecDeque<(Index, u64)>,
}

impl Default for Volume {
    fn default() -> Self {
        Self::new(OCTETS)
    }
}

impl Volume {
    fn new(kept: u64) -> Self {
        Self {
            kept,
            step: kept / 8,
            total: 0,
            at_snapshot: 0,
            marks: VecDeque::new(),
        }
    }

    /// Records bytes applied up to `index`. Returns whether it is time to check for compaction.
    pub(super) fn add(&mut self, index: Index, octets: u64) -> bool {
        self.total += octets;
        let marked = self.marks.back().map_or(0, |(_, total)| *total);
        if self.total < marked + self.step {
            return false;
        }
        self.marks.push_back((index, self.total));
        // Keep the newest mark that has at least the threshold after it.
        while let Some((_, second)) = self.marks.get(1)
            && self.total - second >= self.kept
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
    pub(crate) fn wants_snapshot(&self) -> bool {
        self.total - self.at_snapshot >= self.kept
    }

    /// Returns the index up to which the log can be purged while retaining enough for briefly
    /// absent servers.
    pub(crate) fn beyond(&self) -> Option<Index> {
        let (index, total) = self.marks.front()?;
        (self.total - total >= self.kept).then_some(*index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_is_due_after_so_many_octets_and_again_until_it_is_made() {
        let mut volume = Volume::new(800);
        for index in 1..=7 {
            assert!(volume.add(Index(index), 100));
            assert!(!volume.wants_snapshot());
        }
        assert!(!volume.add(Index(8), 99));
        assert!(volume.add(Index(9), 1) && volume.wants_snapshot());
        assert!(volume.add(Index(10), 100) && volume.wants_snapshot());
        volume.begin_snapshot();
        assert!(!volume.wants_snapshot());
        assert!(volume.add(Index(11), 800) && volume.wants_snapshot());
    }

    #[test]
    fn what_is_kept_is_bounded_by_octets() {
        let mut volume = Volume::new(800);
        for index in 1..=8 {
            volume.add(Index(index), 100);
            assert_eq!(volume.beyond(), None);
        }
        for index in 9..=1_000 {
            volume.add(Index(index), 100);
            assert_eq!(volume.beyond(), Some(Index(index - 8)));
            assert!(volume.marks.len() <= 9);
        }
        // One entry larger than the whole threshold.
        volume.add(Index(1_001), 5_000);
        assert_eq!(volume.beyond(), Some(Index(1_000)));
    }

    #[test]
    fn many_small_entries_share_a_mark() {
        let mut volume = Volume::new(800);
        let looks = (1..=1_000).filter(|index| volume.add(Index(*index), 1));
        assert_eq!(looks.count(), 10);
        assert_eq!(volume.beyond(), Some(Index(200)));
    }
}
