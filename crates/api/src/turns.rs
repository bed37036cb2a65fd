//! Turns for answers that take long to write, so that they do not hold up others.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;

use herald_base::conn_limit::shares::{Reservation, Share};

/// Longest wait for a turn.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// Rows that are encoded without a turn: about a millisecond.
const SMALL_ROWS_MAX: usize = 200;
/// Bytes of forwarded answers that may wait for a turn.
const MAX_BACKLOG_BYTES: usize = 256 << 20;
/// Usual size of a row on the agent RPC, in octets.
pub const ROW_OCTETS: usize = 1_000;

/// An answer was not written. Nothing changed; a retry may succeed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TurnError {
    /// Too many others are being written.
    #[error("too many large answers are waiting, try again")]
    Busy,
    /// The agent stops.
    #[error("agent is stopping")]
    Stopping,
}

/// Turns for large answers: each takes a thread and much memory. Clones share them. Default: four.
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

    /// Counts a server's answer of `bytes` that has yet to be encoded, until the result is dropped.
    ///
    /// # Errors
    /// [`TurnError::Busy`].
    pub(super) fn reserve(&self, bytes: usize) -> Result<Reservation, TurnError> {
        // Small answers do not wait, and no single one is too large.
        let counted = bytes.saturating_sub(SMALL_ROWS_MAX * ROW_OCTETS);
        let reservation = self.backlog.try_hold(counted.min(MAX_BACKLOG_BYTES / 2));
        reservation.ok_or(TurnError::Busy)
    }

    /// Runs `write` at once for a few `rows`, and else as [`Turns::run`] does.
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

    /// Runs `write` on a thread of its own, once it has a turn. It keeps the turn until it is done: a
    /// client that goes away does not make room for the next.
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
