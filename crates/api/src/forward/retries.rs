//! Decides whether to retry a read after its connection broke.

use std::time::Duration;

use tokio::time::Instant;

/// Maximum duration of a run of broken connections. Together with a subsequent wait for a leader,
/// it stays below the default lock-delay of 15 s.
const MAX_FAILING: Duration = Duration::from_secs(5);
/// A call that lasts longer than this was blocking on a healthy server: a leaderless server fails a
/// call after 7 s, and an unresponsive one after 2 s.
const HEALTHY_AFTER: Duration = Duration::from_secs(10);

/// Counts the broken connections of one read since it last reached a healthy server.
#[derive(Debug, Default)]
pub(super) struct Retries {
    count: usize,
    first_at: Option<Instant>,
}

impl Retries {
    /// Records a call that was `sent` and failed `now`. Returns whether to try another of the
    /// `servers`.
    pub(super) fn allow(&mut self, servers: usize, sent: Instant, now: Instant) -> bool {
        if now > sent + HEALTHY_AFTER {
            *self = Self::default();
        }
        self.count += 1;
        self.count <= servers && now < *self.first_at.get_or_insert(now) + MAX_FAILING
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the retry decisions for consecutive calls that last the given numbers of seconds.
    fn verdicts<const N: usize>(servers: usize, calls: [u64; N]) -> [bool; N] {
        let (mut retries, mut now) = (Retries::default(), herald_base::clock::now());
        calls.map(|seconds| {
            let sent = now;
            now += Duration::from_secs(seconds);
            retries.allow(servers, sent, now)
        })
    }

    #[test]
    fn only_failures_in_a_row_add_up() {
        assert_eq!(verdicts(1, [60, 60, 60, 0]), [true, true, true, false]);
    }

    #[test]
    fn silent_servers_are_not_tried_for_longer_than_a_lock_delay() {
        assert_eq!(verdicts(7, [60, 2, 2, 2]), [true, true, true, false]);
    }
}
