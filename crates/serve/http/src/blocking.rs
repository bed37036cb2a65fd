//! Runs work that may block outside the threads that serve requests.

use herald_runtime::task::spawn_blocking;

use crate::error::{ApiError, ApiResult};

/// Runs `work` on a blocking thread, so that it does not stall other requests.
///
/// # Errors
/// 500: the agent is stopping.
pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> ApiResult<T> {
    spawn_blocking(work).await.map_err(|_| ApiError::stopping())
}
