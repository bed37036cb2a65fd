//! Limits how many large responses are encoded at once, so that they do not delay other requests.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;

use herald_base::conn_limit::shares::{Reservation, Share};

/// Maximum wait for a permit.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// Maximum number of rows encoded inline, without a permit: about a millisecond of work.
const SMALL_ROWS_MAX: usize = 200;
/// Maximum total size of the forwarded responses that are waiting for a permit.
const MAX_BACKLOG_BYTES: usize = 256 << 20;
/// Typical size of a row in the agent RPC, in bytes.
pub const ROW_OCTETS: usize = 1_000;

/// A response was not encoded. No state changed; a retry may succeed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TurnError {
    /// Too many other large responses are being encoded.
    #[error("too many large responses are waiting, try again")]
    Busy,
    /// The agent is stopping.
    #[error("agent is stopping")]
    Stopping,
}

/// Limits concurrent encoding of large responses, each of which needs a thread and a lot of memory.
/// Clones share the limit. Default: four.
#[derive(Clone, Debug)]
pub struct Turns {
    turns: Arc<Semaphore>,
    backlog: Share,
}

impl Default for Turns {
    fn default() -> Self {
        Self::new(4)
    }
}

impl Turns {
    fn new(count: usize) -> Self {
        Self {
            turns: Arc::new(Semaphore::new(count)),
            backlog: Share::new(MAX_BACKLOG_BYTES),
        }
    }

    /// Reserves `bytes` for a forwarded response that is waiting to be encoded, until the
    /// reservation is dropped.
    ///
    /// # Errors
    /// [`TurnError::Busy`].
    pub(super) fn reserve(&self, bytes: usize) -> Result<Reservation, TurnError> {
        // Small responses never wait, and no single response is too large to admit.
        let counted = bytes.saturating_sub(SMALL_ROWS_MAX * ROW_OCTETS);
        let reservation = self.backlog.try_hold(counted.min(MAX_BACKLOG_BYTES / 2));
        reservation.ok_or(TurnError::Busy)
    }

    /// Runs the encoder inline if there are few `rows`, and otherwise like [`Turns::run`].
    ///
    /// # Errors
    /// [`TurnError`].
    pub async fn run_for<T: Send + 'static>(
        &self,
        rows: usize,
        write: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, TurnError> {
        if rows <= SMALL_ROWS_MAX {
            return Ok(write());
        }
        self.run(write).await
    }

    /// Acquires a permit and runs the encoder on a blocking thread. The permit is held until the
    /// encoder finishes, even if the client disconnects.
    ///
    /// # Errors
    /// [`TurnError`].
    pub async fn run<T: Send + 'static>(
        &self,
        write: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, TurnError> {
        let turn = tokio::time::timeout(WAIT_MAX, Arc::clone(&self.turns).acquire_owned()).await;
        let turn = turn.map_err(|_| TurnError::Busy)?;
        let turn = turn.map_err(|_| TurnError::Stopping)?;
        let written = tokio::task::spawn_blocking(move || {
            let written = write();
            drop(turn);
            written
        });
        written.await.map_err(|_| TurnError::Stopping)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::sync_channel;

    use super::*;

    #[tokio::test]
    async fn a_large_answer_keeps_its_turn_after_its_client_has_gone() {
        let turns = Turns::new(1);
        let (begun, has_begun) = tokio::sync::oneshot::channel();
        let (finish, may_finish) = sync_channel::<()>(1);
        let write = move || {
            begun.send(()).unwrap();
            may_finish.recv().unwrap();
        };
        tokio::select! {
            _ = turns.run(write) => unreachable!("it may not finish yet"),
            begun = has_begun => begun.unwrap(),
        }
        assert_eq!(turns.turns.available_permits(), 0);
        finish.send(()).unwrap();
        assert!(turns.run(|| 7).await.is_ok_and(|value| value == 7));
    }

    #[test]
    fn forwarded_answers_wait_only_up_to_a_number_of_bytes() {
        let turns = Turns::default();
        let huge = [(); 2].map(|()| turns.reserve(usize::MAX).unwrap());
        assert_eq!(turns.reserve(1 << 20).unwrap_err(), TurnError::Busy);
        assert!(turns.reserve(1_000).is_ok());
        drop(huge);
        assert!(turns.reserve(1 << 20).is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn a_large_answer_does_not_wait_for_ever() {
        let turns = Turns::new(0);
        assert_eq!(turns.run(|| ()).await.unwrap_err(), TurnError::Busy);
    }
}
