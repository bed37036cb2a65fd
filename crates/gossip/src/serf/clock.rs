//! Lamport clocks, which order messages without synchronized time.

use super::LamportTime;

/// Maximum amount by which a received time may be ahead. No node misses that many messages, and
/// accepting a larger jump would only exhaust the clock.
const AHEAD_MAX: u64 = 1 << 32;

/// Maximum time that a joining node adopts from the pool. The members already have that time,
/// however it arose, and a node left behind could neither hear them nor be heard.
const JOIN_MAX: u64 = 1 << 62;

/// A Lamport clock. Starts at 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Clock(LamportTime);

impl Clock {
    pub(super) fn new() -> Self {
        Self(1)
    }

    /// Returns the time of the next local message.
    pub(super) fn time(self) -> LamportTime {
        self.0
    }

    /// Returns the current time for a local message and advances the clock.
    pub(super) fn take(&mut self) -> LamportTime {
        let time = self.0;
        self.0 = self.0.saturating_add(1);
        time
    }

    /// Advances past a time seen from another node. Returns `false` and changes nothing if it is
    /// implausibly far ahead.
    pub(super) fn witness(&mut self, time: LamportTime) -> bool {
        if time > self.0.saturating_add(AHEAD_MAX) {
            return false;
        }
        if time >= self.0 {
            self.0 = time.saturating_add(1);
        }
        true
    }

    /// Adopts the time of the pool that this node is joining.
    pub(super) fn join(&mut self, time: LamportTime) {
        if time <= JOIN_MAX {
            self.resume(time);
        }
    }

    /// Resumes from a time that this node persisted.
    pub(super) fn resume(&mut self, time: LamportTime) {
        self.0 = self.0.max(time.saturating_add(1));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_moves_past_what_it_hears_and_never_back() {
        let mut clock = Clock::new();
        assert_eq!(clock.take(), 1);
        assert!(clock.witness(10));
        assert_eq!(clock.time(), 11);
        assert!(clock.witness(3));
        assert_eq!(clock.time(), 11);
        assert!(clock.witness(11));
        assert_eq!(clock.take(), 12);
    }

    #[test]
    fn time_too_far_ahead_is_not_believed() {
        let mut clock = Clock::new();
        assert!(!clock.witness(u64::MAX));
        assert!(!clock.witness(AHEAD_MAX + 2));
        assert_eq!(clock.time(), 1);
        assert!(clock.witness(AHEAD_MAX + 1));
        assert_eq!(clock.time(), AHEAD_MAX + 2);
    }

    #[test]
    fn whoever_joins_takes_the_time_of_the_pool_however_late_it_is() {
        let mut clock = Clock::new();
        clock.join(JOIN_MAX + 1);
        assert_eq!(clock.time(), 1);
        clock.join(5 * AHEAD_MAX);
        assert_eq!(clock.time(), 5 * AHEAD_MAX + 1);
        clock.join(7);
        assert_eq!(clock.time(), 5 * AHEAD_MAX + 1);
    }
}
