//! Moves agents to other servers before this one stops.
//!
//! A write whose connection breaks cannot be retried, because it may have been applied. So a server
//! first stops taking new calls, and gives those in flight time to finish.

use std::time::Duration;

use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Ends a listener's calls gracefully. Clones refer to the same listener.
#[derive(Clone, Debug, Default)]
pub struct Drain {
    /// Cancelled when the drain starts.
    pub(crate) started: CancellationToken,
    /// Counts the open muxes.
    pub(crate) muxes: TaskTracker,
}

impl Drain {
    /// Closes the port and asks the connected agents to send their further calls elsewhere. Returns
    /// when they have all disconnected, or after `limit`. An open blocking query keeps its agent
    /// connected until then.
    pub async fn run(&self, limit: Duration) {
        self.started.cancel();
        self.muxes.close();
        drop(tokio::time::timeout(limit, self.muxes.wait()).await);
    }
}
