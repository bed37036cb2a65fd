//! Moves agents to other servers before this one stops.
//!
//! A write whose connection breaks cannot be retried, because it may have been applied. So a server
//! first stops taking new calls, and gives those in flight time to finish.

use std::time::Duration;

use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Ends a listener's calls gracefully. Clones refer to the same listener.
#[derive(Clone, Debug, Default)]
pub struct Drain {
    /// Cancelled when the drain starts.
    pub(crate) started: CancellationToken,
    /// Cancelled when the drain has closed the port. Only then are the agents sent away: they dial
    /// again at once, and a call on a connection that is never accepted would break.
    pub(crate) port_closed: CancellationToken,
    /// Counts the open muxes (yamux sessions).
    pub(crate) muxes: TaskTracker,
    /// Counts the calls in flight, other than blocking queries.
    pub(crate) calls: TaskTracker,
}

/// How long each step of a [`Drain`] may take.
#[derive(Clone, Copy, Debug)]
pub struct DrainTimeouts {
    /// For the agents to disconnect. An agent with an open blocking query stays connected, so this
    /// time is usually used up.
    pub disconnect: Duration,
    /// For the calls that are still in flight after that, other than blocking queries.
    pub calls: Duration,
}

impl Drain {
    /// Closes the port, asks the connected agents to send their further calls elsewhere, and waits
    /// for the calls in flight.
    pub async fn run(&self, timeouts: DrainTimeouts) {
        self.started.cancel();
        // `wait` completes only on a tracker that is closed. This ends no mux and no call.
        self.muxes.close();
        self.calls.close();
        drop(timeout(timeouts.disconnect, self.muxes.wait()).await);
        drop(timeout(timeouts.calls, self.calls.wait()).await);
    }
}
