//! The time by which a run must end.

use std::time::Duration;

use tokio::time::Instant;

use herald_runtime::clock;

/// Timeouts are capped at a day, so that adding one to the current time cannot overflow.
const MAX_TIMEOUT: Duration = Duration::from_secs(86_400);

/// The deadline of a run.
#[derive(Clone, Copy, Debug)]
pub(super) struct Deadline {
    pub(super) at: Instant,
    /// The configured timeout, for error messages.
    pub(super) timeout: Duration,
}

impl Deadline {
    pub(super) fn after(timeout: Duration) -> Self {
        Self { at: clock::now() + timeout.min(MAX_TIMEOUT), timeout }
    }

    /// Awaits `work`. Returns `None` if the deadline passes first.
    pub(super) async fn within<T>(self, work: impl Future<Output = T>) -> Option<T> {
        tokio::time::timeout_at(self.at, work).await.ok()
    }

    /// Awaits `work`. If the deadline passes first, fails with the error that `on_timeout` builds
    /// from the timeout.
    pub(super) async fn within_or_else<T, Cause, E: From<Cause>>(
        self,
        work: impl Future<Output = Result<T, Cause>>,
        on_timeout: impl FnOnce(Duration) -> E,
    ) -> Result<T, E> {
        match self.within(work).await {
            Some(result) => result.map_err(E::from),
            None => Err(on_timeout(self.timeout)),
        }
    }
}
