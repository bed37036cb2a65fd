//! Detects when this server has lost the leader, and so may be missing committed writes. The result
//! is published as [`Status::leader_lost`].

use std::time::Duration;

use tokio::time::Instant;

use herald_types::Index;

use crate::core::timers::Timers;
use crate::status::{Role, Status};

/// How long a follower may go without applying an entry while committed entries are waiting. It
/// allows for installing a large snapshot, which takes seconds.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Distinguishes a short election, during which reads wait, from a server that no longer receives
/// the cluster's writes.
#[derive(Debug)]
pub(super) struct LossDetector {
    /// How long the absence of a leader still counts as an election.
    grace: Duration,
    /// Whether this server has had a leader since it started.
    had_leader: bool,
    /// The applied index at the previous update.
    applied: Index,
    /// How long this server has been without a leader, after it has had one.
    leaderless: ConditionTimer,
    /// How long this follower has applied nothing, although committed entries are waiting.
    stalled: ConditionTimer,
}

impl LossDetector {
    pub(super) fn new(timers: Timers) -> Self {
        Self {
            // A follower notices that its leader is gone only after `max_silence` without a
            // heartbeat, when an election has already started. This grace period allows for two
            // more election rounds.
            grace: timers.max_silence + timers.heartbeat,
            had_leader: false,
            applied: Index::ZERO,
            leaderless: ConditionTimer::default(),
            stalled: ConditionTimer::default(),
        }
    }

    /// Records the status at `now`, and returns whether the leader is lost.
    pub(super) fn update(&mut self, status: &Status, now: Instant) -> bool {
        // A server that has not had a leader yet cannot have lost one. Its reads wait for the first
        // leader.
        self.had_leader |= status.leader.is_some();
        self.leaderless.record(self.had_leader && status.leader.is_none(), now);

        // Heartbeats may arrive while entries do not, or cannot be applied.
        let has_advanced = status.applied != self.applied;
        self.applied = status.applied;
        let is_behind = !status.is_leader() && status.applied < status.committed;
        self.stalled.record(is_behind && !has_advanced, now);

        self.leaderless.has_lasted(self.grace, now)
            || self.stalled.has_lasted(STALL_TIMEOUT, now)
            || status.role == Role::Stopped
    }
}

/// Measures how long a condition has held without interruption.
#[derive(Debug, Default)]
struct ConditionTimer {
    /// `None` while the condition does not hold.
    since: Option<Instant>,
}

impl ConditionTimer {
    fn record(&mut self, holds: bool, now: Instant) {
        if !holds {
            self.since = None;
        } else if self.since.is_none() {
            self.since = Some(now);
        }
    }

    fn has_lasted(&self, duration: Duration, now: Instant) -> bool {
        self.since.is_some_and(|since| now >= since + duration)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ServerId;
    use herald_runtime::clock;

    /// Feeds a detector `(milliseconds, has a leader, applied, committed)` steps, and returns for
    /// each step whether the leader counts as lost.
    fn verdicts<const N: usize>(steps: [(u64, bool, u64, u64); N]) -> [bool; N] {
        let mut detector = LossDetector::new(Timers::new(1));
        let start = clock::now();
        steps.map(|(millis, has_leader, applied, committed)| {
            let status = Status {
                leader: has_leader.then_some(ServerId(1)),
                applied: Index(applied),
                committed: Index(committed),
                ..Status::default()
            };
            detector.update(&status, start + Duration::from_millis(millis))
        })
    }

    #[test]
    fn leader_is_not_lost_during_startup_or_an_election() {
        // Columns: milliseconds, has a leader, applied, committed.
        let steps = [
            (0, false, 0, 0),
            (9_000, false, 0, 0),
            (9_100, true, 1, 1),
            // The process was paused. The grace period starts only when it notices that there is no
            // leader.
            (20_000, false, 1, 1),
            (20_800, false, 1, 1),
            (20_850, true, 1, 1),
            (21_000, false, 1, 1),
        ];
        assert_eq!(verdicts(steps), [false; 7]);
    }

    #[test]
    fn leader_is_lost_after_900_ms_without_one_and_until_a_new_one_is_known() {
        // Columns: milliseconds, has a leader, applied, committed.
        let steps = [
            (0, true, 1, 1),
            (100, false, 1, 1),
            (1_000, false, 1, 1),
            (60_000, false, 1, 1),
            (60_100, true, 1, 1),
        ];
        assert_eq!(verdicts(steps), [false, false, true, true, false]);
    }

    #[test]
    fn stalled_follower_loses_the_leader_despite_heartbeats() {
        // Columns: milliseconds, has a leader, applied, committed.
        let steps = [
            (0, true, 1, 9),
            (6_000, true, 2, 9),
            (6_100, true, 2, 9),
            (11_100, true, 2, 9),
            (11_200, true, 3, 9),
        ];
        // Entry 2 is applied, and from 6,100 ms nothing more is. The leader is lost `STALL_TIMEOUT`
        // later, until entry 3 is applied.
        assert_eq!(verdicts(steps), [false, false, false, true, false]);
    }
}
