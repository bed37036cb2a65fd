//! Notifications from the transport to the node about the requests that it sends for openraft.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::{Notify, watch};

use crate::lease::Lease;
use crate::types::{Incarnation, ServerId};

/// Shared between a node and its transport. Clones share everything.
#[derive(Clone, Debug, Default)]
pub(crate) struct Signals {
    /// Learns of each commit index and each transfer of leadership before it is sent.
    pub(crate) lease: Arc<Lease>,
    /// Notified when a snapshot could not be delivered to a server that is reachable.
    pub(crate) snapshot_failed: Arc<Notify>,
    /// The servers that have refused this leader's requests because they have not been admitted.
    pub(crate) applicants: watch::Sender<BTreeMap<ServerId, Incarnation>>,
}
