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
    leaderless_since: Option<Instant>,
    applied: Index,
    stalled_since: Option<Instant>,
}

impl LossDetector {
    pub(super) fn new(timers: Timers) -> Self {
        Self {
            // A follower notices that its leader is gone only after `max_silence` without a
            // heartbeat, when an election has already started. This grace period allows for two
            // more election rounds.
            grace: timers.max_silence + timers.heartbeat,
            had_leader: false,
            leaderless_since: None,
            applied: Index::ZERO,
            stalled_since: None,
        }
    }

    /// Records the status at `now`, and returns whether the leader is lost.
    pub(super) fn update(&mut self, status: &Status, now: Instant) -> bool {
        // A server that has not had a leader yet cannot have lost one. Its reads wait for the first
        // leader.
        self.had_leader |= status.leader.is_some();
        let is_leaderless = self.had_leader && status.leader.is_none();
        // Heartbeats may arrive while entries do not, or cannot be applied.
        let has_advanced = std::mem::replace(&mut self.applied, status.applied) != status.applied;
        let is_stalled = !status.is_leader() && status.applied < status.committed && !has_advanced;
        // Returns whether `condition` has held continuously for `limit`. `since` tracks when it
        // began.
        let persists = |since: &mut Option<Instant>, condition: bool, limit| {
            *since = condition.then(|| since.unwrap_or(now));
            since.is_some_and(|since| now >= since + limit)
        };
        // Evaluate both conditions on every update, so that each timer resets when its condition
        // ends.
        let is_cut_off = persists(&mut self.leaderless_since, is_leaderless, self.grace);
        let is_stuck = persists(&mut self.stalled_since, is_stalled, STALL_TIMEOUT);
        is_cut_off || is_stuck || status.role == Role::Stopped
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
        let (mut detector, start) = (LossDetector::new(Timers::new(1)), clock::now());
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
        let steps = [
            (0, true, 1, 9),
            (6_000, true, 2, 9),
            (6_100, true, 2, 9),
            (11_100, true, 2, 9),
            (11_200, true, 3, 9),
        ];
        assert_eq!(verdicts(steps), [false, false, false, true, false]);
    }
}
