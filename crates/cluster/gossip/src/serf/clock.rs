//! Lamport clocks, which order messages without synchronized time.

use super::LamportTime;

/// Maximum amount by which a received time may be ahead of the local clock. No node misses that
/// many messages, and accepting a larger jump would only bring the clock closer to overflow.
const MAX_AHEAD: u64 = 1 << 32;

/// Maximum time that a joining node adopts from the gossip pool. This is far above `MAX_AHEAD`,
/// because a joining node must accept the pool's time, no matter how high that time has become. A
/// node whose clock stayed behind would reject the members' messages, and the members would ignore
/// the node's messages as too old.
const MAX_JOIN_TIME: u64 = 1 << 62;

/// One time for each of serf's three Lamport clocks.
#[derive(Clone, Copy, Debug)]
pub(super) struct ClockTimes {
    /// The time of the clock that orders joins and leaves.
    pub(super) member: LamportTime,
    pub(super) event: LamportTime,
    pub(super) query: LamportTime,
}

/// A Lamport clock. Starts at 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LamportClock(LamportTime);

impl LamportClock {
    pub(super) fn new() -> Self {
        Self(1)
    }

    /// Returns the time that the next local message will carry.
    pub(super) fn time(self) -> LamportTime {
        self.0
    }

    /// Returns the current time for a local message and advances the clock.
    pub(super) fn increment(&mut self) -> LamportTime {
        let time = self.0;
        self.0 = self.0.saturating_add(1);
        time
    }

    /// Advances past a time seen from another node. Returns `false` and changes nothing if that
    /// time is implausibly far ahead.
    pub(super) fn witness(&mut self, time: LamportTime) -> bool {
        if time > self.0.saturating_add(MAX_AHEAD) {
            return false;
        }
        if time >= self.0 {
            self.0 = time.saturating_add(1);
        }
        true
    }

    /// Advances past the time of the pool that this node is joining. Unlike `witness`, this accepts
    /// any time up to [`MAX_JOIN_TIME`].
    pub(super) fn join(&mut self, time: LamportTime) {
        if time <= MAX_JOIN_TIME {
            self.resume(time);
        }
    }

    /// Advances past a time that this node persisted, however far ahead that time is.
    pub(super) fn resume(&mut self, time: LamportTime) {
        self.0 = self.0.max(time.saturating_add(1));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn witness_advances_the_clock_monotonically() {
        let mut clock = LamportClock::new();
        assert_eq!(clock.increment(), 1);
        assert!(clock.witness(10));
        assert_eq!(clock.time(), 11);
        assert!(clock.witness(3));
        assert_eq!(clock.time(), 11);
        assert!(clock.witness(11));
        assert_eq!(clock.increment(), 12);
    }

    #[test]
    fn time_too_far_ahead_is_rejected() {
        let mut clock = LamportClock::new();
        assert!(!clock.witness(u64::MAX));
        // The clock is at 1, so the highest plausible time is `MAX_AHEAD + 1`.
        assert!(!clock.witness(MAX_AHEAD + 2));
        assert_eq!(clock.time(), 1);
        assert!(clock.witness(MAX_AHEAD + 1));
        assert_eq!(clock.time(), MAX_AHEAD + 2);
    }

    #[test]
    fn join_adopts_the_pool_time_even_if_far_ahead() {
        let mut clock = LamportClock::new();
        clock.join(MAX_JOIN_TIME + 1);
        assert_eq!(clock.time(), 1);
        clock.join(5 * MAX_AHEAD);
        assert_eq!(clock.time(), 5 * MAX_AHEAD + 1);
        clock.join(7);
        assert_eq!(clock.time(), 5 * MAX_AHEAD + 1);
    }
}
