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
    /// Counts the open muxes (yamux sessions).
    pub(crate) muxes: TaskTracker,
}

impl Drain {
    /// Closes the port and asks the connected agents to send their further calls elsewhere. Returns
    /// when all agents have disconnected, or after `limit`. An agent with an open blocking query
    /// stays connected, so it can use up the whole `limit`.
    pub async fn run(&self, limit: Duration) {
        self.started.cancel();
        // `wait` completes only on a tracker that is closed. This closes no mux.
        self.muxes.close();
        drop(tokio::time::timeout(limit, self.muxes.wait()).await);
    }
}
