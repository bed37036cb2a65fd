//! What the transport tells the rest of the node about the requests that it sends for openraft.

use std::sync::Arc;

use tokio::sync::Notify;

use crate::lease::Lease;

/// Shared between a node and its transport. Clones share everything.
#[derive(Clone, Debug, Default)]
pub(crate) struct Signals {
    /// Learns of each commit index and each transfer of leadership before it is sent.
    pub(crate) lease: Arc<Lease>,
    /// Notified when a snapshot did not get through to a server that is reachable.
    pub(crate) snapshot_failed: Arc<Notify>,
}
