//! The coordinates that agents have reported to this server, until `batch` writes them.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;

use herald_store::coordinate::NodeCoordinate;
use herald_types::{Coordinate, NodeName};

use crate::ProposeError;
use crate::server::Server;

/// Maximum number of nodes with a pending coordinate.
pub(super) const MAX_PENDING_NODES: usize = 16_384;

/// Maximum number of coordinates per command, which bounds the command's size in the Raft log.
pub(super) const MAX_BATCH_LEN: usize = 512;

/// Coordinates waiting to be written. Only the latest one is stored for each node.
#[derive(Debug, Default)]
pub(super) struct PendingCoordinates {
    newest: Mutex<BTreeMap<NodeName, Coordinate>>,
    pub(super) non_empty: Notify,
}

impl PendingCoordinates {
    /// Queues a node's coordinate, replacing any pending one.
    ///
    /// # Errors
    /// Fails if too many nodes are pending; nothing is queued.
    pub(super) fn enqueue(&self, node_coordinate: NodeCoordinate) -> Result<(), ProposeError> {
        let NodeCoordinate { node, coordinate } = node_coordinate;
        let mut newest = self.newest.lock();
        // Replacing a pending coordinate takes no more memory, so only new nodes are rejected.
        if newest.len() >= MAX_PENDING_NODES && !newest.contains_key(&node) {
            let limit = MAX_PENDING_NODES;
            return Err(ProposeError::Busy { limit });
        }
        newest.insert(node, coordinate);
        self.non_empty.notify_one();
        Ok(())
    }

    /// Removes and returns up to [`MAX_BATCH_LEN`] coordinates, ordered by node name.
    pub(super) fn take_batch(&self) -> Vec<NodeCoordinate> {
        let mut newest = self.newest.lock();
        let dequeued = std::iter::from_fn(|| newest.pop_first());
        let batch = dequeued.map(|(node, coordinate)| NodeCoordinate { node, coordinate });
        batch.take(MAX_BATCH_LEN).collect()
    }

    /// Requeues coordinates that could not be written, unless a newer one is pending.
    pub(super) fn requeue(&self, batch: Vec<NodeCoordinate>) {
        let mut newest = self.newest.lock();
        for NodeCoordinate { node, coordinate } in batch {
            newest.entry(node).or_insert(coordinate);
        }
    }

    pub(super) fn len(&self) -> usize {
        self.newest.lock().len()
    }
}

/// Returns the pending coordinates of `server`.
pub(super) fn pending(server: &Server) -> Arc<PendingCoordinates> {
    server.unreplicated_state::<PendingCoordinates>()
}
