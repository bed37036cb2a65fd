//! Retries: how long to wait after a failure, and which failures to log.
//!
//! A loop that sleeps after each failure uses [`Retry`]. Code with a schedule of its own uses the two
//! halves of that type, [`Backoff`] and [`FailureLog`], which neither sleep nor read the clock.
//!
//! The caller passes each log statement as a closure. The macros of `tracing` take their target from
//! the module in which they are written, so a line that was logged here would name the wrong
//! component.
//!
//! ```
//! # use std::time::Duration;
//! # use herald_runtime::retry::{Backoff, Retry};
//! # async fn read_next_change() -> std::io::Result<()> { Ok(()) }
//! # async fn follow() {
//! let mut retry = Retry::new(Backoff::new(Duration::from_secs(1), Duration::from_secs(30)));
//! loop {
//!     match read_next_change().await {
//!         Ok(()) => retry.succeeded(|| tracing::info!("reading changes again")),
//!         Err(error) => retry.failed(|| tracing::warn!("cannot read changes: {error}")).await,
//!     }
//! }
//! # }
//! ```

use std::fmt::Display;
use std::time::Duration;

use backon::{BackoffBuilder as _, ExponentialBuilder};
use tokio::time::{Sleep, sleep};

/// After this many doublings, even a nanosecond has reached [`Duration::MAX`].
const MAX_DOUBLINGS: u32 = 94;

/// Backs off after each failure of an operation, and logs the first failure and the recovery.
#[derive(Debug)]
pub struct Retry {
    backoff: Backoff,
    log: FailureLog,
}

impl Retry {
    /// Creates the state of an operation that has not failed yet.
    pub fn new(backoff: Backoff) -> Self {
        Self { backoff, log: FailureLog::default() }
    }

    /// Records a failure, and returns the sleep before the next attempt. Calls `log` if this is the
    /// first failure since the last success.
    pub fn failed(&mut self, log: impl FnOnce()) -> Sleep {
        self.log.failed(log);
        sleep(self.backoff.next_delay())
    }

    /// Like [`Self::failed`], but also calls `log` if `cause` differs from that of the last failure.
    pub fn failed_with(&mut self, cause: &impl Display, log: impl FnOnce()) -> Sleep {
        self.log.failed_with(cause, log);
        sleep(self.backoff.next_delay())
    }

    /// Records a success, which resets the backoff. Calls `log` if the last attempt has failed.
    pub fn succeeded(&mut self, log: impl FnOnce()) {
        self.log.succeeded(log);
        self.backoff.reset();
    }

    /// Records a success that needs no log line of its own.
    pub fn reset(&mut self) {
        self.log.reset();
        self.backoff.reset();
    }
}

/// The delays between attempts, which double up to a maximum. They have no jitter.
#[derive(Clone, Debug)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    /// Number of consecutive failures.
    failures: u32,
}

impl Backoff {
    /// Creates a backoff that starts at `first`. No delay exceeds `max`, not even the first.
    pub const fn new(first: Duration, max: Duration) -> Self {
        Self { first, max, failures: 0 }
    }

    /// Creates a backoff that does not grow.
    pub const fn constant(delay: Duration) -> Self {
        Self::new(delay, delay)
    }

    /// Records a failure, and returns the delay before the next attempt.
    pub fn next_delay(&mut self) -> Duration {
        self.failures = self.failures.saturating_add(1);
        self.delay_after(self.failures)
    }

    /// Starts again at the first delay.
    pub fn reset(&mut self) {
        self.failures = 0;
    }

    /// Returns the delay after this many consecutive `failures`, for a caller that counts them
    /// itself.
    pub fn delay_after(&self, failures: u32) -> Duration {
        let mut delays = ExponentialBuilder::new()
            .with_min_delay(self.first)
            .with_max_delay(self.max)
            .without_max_times()
            .build();
        let doublings = failures.saturating_sub(1).min(MAX_DOUBLINGS);
        let delay = delays.nth(doublings as usize).unwrap_or(self.max);
        // backon multiplies in `f32`, where twice 100 ms is 200.000003 ms. A log line would show
        // that, and a timer would round it up to 201 ms. Rounding can take a delay of less than a
        // millisecond out of its bounds, so they are applied again.
        round_to_millis(delay).max(self.first).min(self.max)
    }
}

/// Logs the first of consecutive failures of an operation, and its recovery.
#[derive(Debug, Default)]
pub struct FailureLog {
    /// The cause of the last failure, which is empty if none was given. `None` after a success.
    last_cause: Option<String>,
}

impl FailureLog {
    /// Records a failure. Calls `log` if it is the first since the last success.
    pub fn failed(&mut self, log: impl FnOnce()) {
        if !self.is_failing() {
            self.last_cause = Some(String::new());
            log();
        }
    }

    /// Like [`Self::failed`], but also calls `log` if `cause` differs from that of the last failure.
    pub fn failed_with(&mut self, cause: &impl Display, log: impl FnOnce()) {
        let cause = Some(cause.to_string());
        if self.last_cause != cause {
            self.last_cause = cause;
            log();
        }
    }

    /// Records a success. Calls `log` if the last attempt has failed.
    pub fn succeeded(&mut self, log: impl FnOnce()) {
        if self.is_failing() {
            self.reset();
            log();
        }
    }

    /// Records a success that needs no log line of its own.
    pub fn reset(&mut self) {
        self.last_cause = None;
    }

    /// Returns whether the last attempt has failed.
    pub fn is_failing(&self) -> bool {
        self.last_cause.is_some()
    }
}

fn round_to_millis(duration: Duration) -> Duration {
    let millis = duration.saturating_add(Duration::from_micros(500)).as_millis();
    u64::try_from(millis).map_or(Duration::MAX, Duration::from_millis)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock;

    const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(1));

    #[test]
    fn delay_doubles_exactly_up_to_the_maximum() {
        let mut backoff = BACKOFF;
        for millis in [100, 200, 400, 800, 1_000, 1_000] {
            assert_eq!(backoff.next_delay(), Duration::from_millis(millis));
        }

        backoff.reset();
        assert_eq!(backoff.next_delay(), Duration::from_millis(100));
    }

    #[test]
    fn delay_stays_within_its_bounds() {
        let short = Duration::from_micros(10);
        let long = Duration::from_secs(1);
        for (backoff, failures, expected) in [
            (Backoff::new(short, long), 0, short),
            (Backoff::new(short, long), 1, short),
            (Backoff::new(short, long), u32::MAX, long),
            (Backoff::new(long, short), 1, short),
            (Backoff::new(long, Duration::MAX), u32::MAX, Duration::MAX),
            (Backoff::constant(long), 5, long),
        ] {
            assert_eq!(backoff.delay_after(failures), expected, "{backoff:?} after {failures}");
        }
    }

    #[test]
    fn only_the_first_failure_and_the_recovery_are_logged() {
        let mut log = FailureLog::default();
        let mut lines = Vec::new();

        log.succeeded(|| lines.push("success without a failure"));
        log.failed(|| lines.push("first failure"));
        log.failed(|| lines.push("second failure"));
        assert!(log.is_failing());
        log.succeeded(|| lines.push("recovery"));
        log.succeeded(|| lines.push("second success"));
        assert!(!log.is_failing());
        log.failed(|| lines.push("next outage"));

        assert_eq!(lines, ["first failure", "recovery", "next outage"]);
    }

    #[test]
    fn failure_is_logged_again_if_its_cause_changes() {
        let mut log = FailureLog::default();
        let mut lines = Vec::new();

        for cause in ["no servers", "no servers", "no path", "no path"] {
            log.failed_with(&cause, || lines.push(cause));
        }
        log.succeeded(|| lines.push("recovery"));
        log.succeeded(|| lines.push("second success"));
        log.failed_with(&"no path", || lines.push("no path"));

        assert_eq!(lines, ["no servers", "no path", "recovery", "no path"]);
    }

    #[tokio::test(start_paused = true)]
    async fn retry_sleeps_longer_until_a_success() {
        let mut retry = Retry::new(BACKOFF);
        let mut lines = Vec::new();
        let start = clock::now();

        retry.failed(|| lines.push("first failure")).await;
        retry.failed(|| lines.push("second failure")).await;
        assert_eq!(start.elapsed(), Duration::from_millis(300));

        retry.succeeded(|| lines.push("recovery"));
        retry.failed_with(&"refused", || lines.push("refused")).await;
        retry.failed_with(&"timeout", || lines.push("timeout")).await;
        // The success has reset the backoff, so the delays were 100 and 200 ms again.
        assert_eq!(start.elapsed(), Duration::from_millis(600));

        retry.reset();
        retry.failed(|| lines.push("after a reset")).await;
        assert_eq!(start.elapsed(), Duration::from_millis(700));
        assert_eq!(lines, ["first failure", "recovery", "refused", "timeout", "after a reset"]);
    }
}
