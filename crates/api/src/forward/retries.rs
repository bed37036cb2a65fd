//! Decides whether a read is sent again after its connection broke.

use std::time::Duration;

use tokio::time::Instant;

/// Longest time for which connections may break in a row. With the wait for a leader that may follow,
/// it stays below the default lock-delay of 15 s.
const MAX_FAILING: Duration = Duration::from_secs(5);
/// A call that lasts longer was blocking at a healthy server: one without a leader fails it after 7 s,
/// and a silent one after 2 s.
const HEALTHY_AFTER: Duration = Duration::from_secs(10);

/// The broken connections of one read, since it last had a healthy server.
#[derive(Debug, Default)]
pub(super) struct Retries {
    count: usize,
    first_at: Option<Instant>,
}

impl Retries {
    /// Counts a call that was `sent` and broke `now`. Returns whether to try another one of `servers`.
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

    /// Gives the verdicts on calls that follow each other and last so many seconds.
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
