//! Notifications from the transport to the node, about the requests that the transport sends on
//! behalf of openraft.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::{Notify, watch};

use crate::lease::Lease;
use crate::types::{Incarnation, ServerId};

/// Shared between a node and its transport. Clones share everything.
#[derive(Clone, Debug, Default)]
pub(crate) struct Signals {
    /// The transport announces each commit index to the lease before sending it, and revokes the
    /// lease before it sends a transfer of leadership.
    pub(crate) lease: Arc<Lease>,
    /// Notified when a snapshot could not be delivered to a server that is reachable.
    pub(crate) snapshot_failed: Arc<Notify>,
    /// The servers that are applying for admission. Each has started without a complete log, and
    /// has responded to this leader with `AppendResponse::NotAdmitted`.
    pub(crate) applicants: watch::Sender<BTreeMap<ServerId, Incarnation>>,
}
