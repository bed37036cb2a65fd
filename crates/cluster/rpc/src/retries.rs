//! Decides whether to retry a read after its connection broke.

use std::time::Duration;

use tokio::time::Instant;

/// How long a read is retried, counted from its first broken connection. A lock holder's read must
/// fail before another client can take the lock. So this time, plus a subsequent wait for a leader,
/// stays below the default lock-delay: the 15 s for which a lost lock cannot be taken.
const MAX_RETRY_WINDOW: Duration = Duration::from_secs(5);
/// A call that lasts longer than this was blocking on a healthy server. A call to a server without
/// a leader fails after 7 s, and a call to an unresponsive server after 2 s.
const HEALTHY_AFTER: Duration = Duration::from_secs(10);

/// Counts the broken connections of one read since it last reached a healthy server.
#[derive(Debug, Default)]
pub struct RetryBudget {
    count: usize,
    first_failure: Option<Instant>,
}

impl RetryBudget {
    /// Records a call that was sent at `sent_at` and has failed at `now`. Returns whether to retry
    /// on another server.
    pub fn should_retry(&mut self, server_count: usize, sent_at: Instant, now: Instant) -> bool {
        // This call was waiting on a healthy server, so the earlier failures belong to a past
        // outage. Start counting again.
        if now > sent_at + HEALTHY_AFTER {
            *self = Self::default();
        }
        self.count += 1;
        if self.count > server_count {
            return false;
        }
        let first_failure = *self.first_failure.get_or_insert(now);
        now < first_failure + MAX_RETRY_WINDOW
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the retry decisions for consecutive calls that last the given numbers of seconds.
    fn decisions<const N: usize>(servers: usize, calls: [u64; N]) -> [bool; N] {
        let mut retries = RetryBudget::default();
        let mut now = herald_runtime::clock::now();
        calls.map(|seconds| {
            let sent_at = now;
            now += Duration::from_secs(seconds);
            retries.should_retry(servers, sent_at, now)
        })
    }

    #[test]
    fn only_consecutive_failures_count() {
        // With one server, a read may be retried once. Each 60 s call restarts the count, so only
        // the immediate failure at the end exceeds it.
        assert_eq!(decisions(1, [60, 60, 60, 0]), [true, true, true, false]);
    }

    #[test]
    fn retries_end_within_the_lock_delay() {
        // Seven servers would allow more retries, but the last call fails 6 s after the first
        // failure, which is beyond `MAX_RETRY_WINDOW`.
        assert_eq!(decisions(7, [60, 2, 2, 2]), [true, true, true, false]);
    }
}
