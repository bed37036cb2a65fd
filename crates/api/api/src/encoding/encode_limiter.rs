//! Limits how many large responses are encoded at once, so that they do not delay other requests.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;

use herald_runtime::conn_limit::quota::{Quota, Reservation};
use herald_runtime::task::spawn_blocking;

/// Maximum wait for a permit.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of rows encoded inline, without a permit: about a millisecond of work.
const MAX_INLINE_ROWS: usize = 200;
/// Maximum total size of the forwarded responses that are waiting for a permit.
const MAX_BACKLOG_BYTES: usize = 256 * 1024 * 1024;
/// Typical size of a row in the agent RPC, in bytes.
pub const TYPICAL_ROW_BYTES: usize = 1_000;

/// A response was not encoded. No state changed; a retry may succeed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EncodeLimitError {
    /// Too many other large responses are being encoded.
    #[error("too many large responses are waiting, try again")]
    Busy,
    /// The agent is stopping.
    #[error("agent is stopping")]
    Stopping,
}

/// Limits concurrent encoding of large responses, each of which needs a thread and a lot of memory.
/// Clones share the limit. By default, four responses are encoded at once.
#[derive(Clone, Debug)]
pub struct EncodeLimiter {
    permits: Arc<Semaphore>,
    /// Bounds the bytes of the forwarded responses that are waiting to be encoded.
    backlog: Quota,
}

impl Default for EncodeLimiter {
    fn default() -> Self {
        Self::new(4)
    }
}

impl EncodeLimiter {
    fn new(count: usize) -> Self {
        Self { permits: Arc::new(Semaphore::new(count)), backlog: Quota::new(MAX_BACKLOG_BYTES) }
    }

    /// Reserves `bytes` for a forwarded response that is waiting to be encoded, until the
    /// reservation is dropped.
    ///
    /// # Errors
    /// [`EncodeLimitError::Busy`].
    pub fn reserve(&self, bytes: usize) -> Result<Reservation, EncodeLimitError> {
        // Responses of up to `MAX_INLINE_ROWS` rows never wait, so only the bytes above that size
        // are counted. One response counts for at most half of `MAX_BACKLOG_BYTES`, so that even
        // the largest can be admitted.
        let counted_bytes = bytes.saturating_sub(MAX_INLINE_ROWS * TYPICAL_ROW_BYTES);
        let reservation = self.backlog.try_reserve(counted_bytes.min(MAX_BACKLOG_BYTES / 2));
        reservation.ok_or(EncodeLimitError::Busy)
    }

    /// Runs the encoder inline if there are few `rows`, and otherwise like [`EncodeLimiter::run`].
    ///
    /// # Errors
    /// [`EncodeLimitError`].
    pub async fn run_sized<T: Send + 'static>(
        &self,
        rows: usize,
        encode: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, EncodeLimitError> {
        // For a small response, switching threads would cost more than encoding it.
        if rows <= MAX_INLINE_ROWS {
            return Ok(encode());
        }
        self.run(encode).await
    }

    /// Acquires a permit and runs the encoder on a blocking thread. The permit is held until the
    /// encoder finishes, even if the client disconnects.
    ///
    /// # Errors
    /// [`EncodeLimitError`].
    pub async fn run<T: Send + 'static>(
        &self,
        encode: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, EncodeLimitError> {
        let acquire = Arc::clone(&self.permits).acquire_owned();
        let permit = match tokio::time::timeout(ACQUIRE_TIMEOUT, acquire).await {
            Ok(Ok(permit)) => permit,
            Ok(Err(_closed)) => return Err(EncodeLimitError::Stopping),
            Err(_elapsed) => return Err(EncodeLimitError::Busy),
        };

        let task = spawn_blocking(move || {
            let encoded = encode();
            drop(permit);
            encoded
        });
        task.await.map_err(|_| EncodeLimitError::Stopping)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::sync_channel;

    use super::*;

    #[tokio::test]
    async fn permit_is_held_after_the_client_disconnects() {
        let limiter = EncodeLimiter::new(1);
        let (started, has_started) = tokio::sync::oneshot::channel();
        let (finish, may_finish) = sync_channel::<()>(1);
        let encode = move || {
            started.send(()).unwrap();
            may_finish.recv().unwrap();
        };
        // Drop the `run` future as soon as the encoder has started, as a disconnect would.
        tokio::select! {
            _ = limiter.run(encode) => unreachable!("the encoder is still blocked"),
            started = has_started => started.unwrap(),
        }
        assert_eq!(limiter.permits.available_permits(), 0);
        finish.send(()).unwrap();
        assert!(limiter.run(|| 7).await.is_ok_and(|value| value == 7));
    }

    #[test]
    fn backlog_of_forwarded_responses_is_limited_in_bytes() {
        let limiter = EncodeLimiter::default();
        // Each of these reservations is capped at half of the limit, so together they fill it.
        let huge = [(); 2].map(|()| limiter.reserve(usize::MAX).unwrap());
        assert_eq!(limiter.reserve(1 << 20).unwrap_err(), EncodeLimitError::Busy);
        // A small response is not counted.
        assert!(limiter.reserve(1_000).is_ok());
        drop(huge);
        assert!(limiter.reserve(1 << 20).is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_for_a_permit_times_out() {
        let limiter = EncodeLimiter::new(0);
        assert_eq!(limiter.run(|| ()).await.unwrap_err(), EncodeLimitError::Busy);
    }

    #[tokio::test(start_paused = true)]
    async fn up_to_200_rows_need_no_permit() {
        let limiter = EncodeLimiter::new(0);
        assert_eq!(limiter.run_sized(200, || 7).await, Ok(7));
        assert_eq!(limiter.run_sized(201, || 7).await, Err(EncodeLimitError::Busy));
    }

    #[test]
    fn backlog_counts_the_bytes_above_200_typical_rows_up_to_128_mebibytes() {
        let limiter = EncodeLimiter::default();
        for (bytes, counted) in [(200_000, 0), (200_001, 1), (usize::MAX, 128 << 20)] {
            assert_eq!(limiter.reserve(bytes).unwrap().units(), counted, "{bytes}");
        }
    }

    #[tokio::test]
    async fn closed_limiter_reports_that_the_agent_is_stopping() {
        let limiter = EncodeLimiter::default();
        limiter.permits.close();
        assert_eq!(limiter.run(|| 7).await, Err(EncodeLimitError::Stopping));
    }
}
