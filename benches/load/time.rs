//! Durations on the command line, timeouts, and polling.

use std::sync::LazyLock;
use std::time::Duration;

use anyhow::{Context, Result};

use herald_runtime::clock::monotonic;

/// The timeout for servers to converge, before scaling.
pub(crate) const CONVERGENCE: Duration = Duration::from_secs(120);

/// The factor applied to timeouts, to allow for debug builds and busy machines.
static SCALE: LazyLock<f64> = LazyLock::new(|| match std::env::var("HERALD_TIME_SCALE") {
    Ok(text) => text.parse().expect("HERALD_TIME_SCALE must be a number"),
    Err(_) => 1.0,
});

/// Parses a flag given in seconds, which may have a fraction.
pub(crate) fn seconds(text: &str) -> Result<Duration> {
    Ok(Duration::try_from_secs_f64(text.parse()?)?)
}

/// Multiplies a timeout or another time limit by `HERALD_TIME_SCALE`.
pub(crate) fn scaled(limit: Duration) -> Duration {
    limit.mul_f64(*SCALE)
}

/// Returns whether `HERALD_TIME_SCALE` lengthens the timeouts.
pub(crate) fn is_scaled() -> bool {
    *SCALE > 1.0
}

/// Retries `attempt` every 50 ms until it succeeds, for at most [`CONVERGENCE`].
pub(crate) async fn eventually<T>(attempt: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    retry(CONVERGENCE, Duration::from_millis(50), attempt).await
}

/// Retries `attempt` until it succeeds. Returns the last error once `timeout`, multiplied by
/// `HERALD_TIME_SCALE`, has elapsed.
pub(crate) async fn retry<T>(
    timeout: Duration,
    interval: Duration,
    mut attempt: impl AsyncFnMut() -> Result<T>,
) -> Result<T> {
    let start = monotonic();
    let timeout = scaled(timeout);
    loop {
        let result = attempt().await;
        if result.is_ok() || start.elapsed() > timeout {
            // The context is added only to an error.
            return result.with_context(|| format!("timeout after {timeout:?}"));
        }
        // tokio would round a sleep of zero up to a millisecond.
        if !interval.is_zero() {
            tokio::time::sleep(interval).await;
        }
    }
}
