//! Repeats a join until it succeeds or the attempts are used up.

use std::time::Duration;

use rand::RngExt;

use herald_runtime::clock;

use super::Pool;
use super::error::JoinFailure;
use super::join::{JoinTarget, format_join_failures};

/// Minimum delay before the next attempt to join an agent that closed the stream because it was
/// busy.
const BUSY_RETRY_DELAY: Duration = Duration::from_millis(750);

/// No agent was reached within the allowed number of attempts.
#[derive(Debug, thiserror::Error)]
#[error("no agent joined in {attempts} attempts, the last one: {}", format_join_failures(.failed))]
pub struct RetryError {
    /// Attempts that were made.
    pub attempts: u32,
    /// The targets that the last attempt did not reach, each with its reason.
    pub failed: Vec<(JoinTarget, JoinFailure)>,
}

/// Retries joining the agents that `find_targets` returns, until at least one is reached, and
/// returns the number of agents joined. `find_targets` is called at most once per `interval`,
/// because it may send requests to a cloud's API.
///
/// `interval` is the delay between attempts. It is capped at about a second if a target was too
/// busy to respond, as when many agents start together. A `max_attempts` of 0 retries forever. Each
/// failed attempt is logged; reporting the final result is up to the caller.
///
/// # Errors
/// No target was reached in `max_attempts` attempts.
pub async fn retry_join<F: Future<Output = Vec<JoinTarget>>>(
    pool: &Pool,
    find_targets: impl Fn() -> F,
    interval: Duration,
    max_attempts: u32,
) -> Result<usize, RetryError> {
    let scope = pool.shared.scope.as_str();
    // Skip the user events from before the join, so that they are not delivered as new events.
    let ignore_old = true;
    let mut attempts: u32 = 0;
    let mut targets = find_targets().await;
    let mut found_at = clock::now();
    loop {
        let outcome = pool.join(&targets, ignore_old).await;
        if outcome.reached > 0 {
            return Ok(outcome.reached);
        }

        let failed = outcome.failed;
        attempts = attempts.saturating_add(1);
        if max_attempts != 0 && attempts >= max_attempts {
            return Err(RetryError { attempts, failed });
        }

        let pause = retry_delay(interval, &failed);
        let reasons = format_join_failures(&failed);
        tracing::warn!(pool = scope, "no agent joined, next attempt in {pause:?}: {reasons}");
        tokio::time::sleep(pause).await;

        if clock::now().duration_since(found_at) >= interval {
            targets = find_targets().await;
            found_at = clock::now();
        }
    }
}

/// Returns the delay before the next attempt. It is shorter than `interval` if a target closed the
/// stream, as a busy agent does. Jitter spreads out the agents that such a target rejected at the
/// same time.
fn retry_delay(interval: Duration, failed: &[(JoinTarget, JoinFailure)]) -> Duration {
    let is_any_busy = failed.iter().any(|(_, failure)| matches!(failure, JoinFailure::Closed(..)));
    if !is_any_busy {
        return interval;
    }
    // The jitter is 0 to 510 ms.
    let jitter_ms = u64::from(rand::rng().random::<u8>()) * 2;
    interval.min(BUSY_RETRY_DELAY + Duration::from_millis(jitter_ms))
}
