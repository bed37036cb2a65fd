//! The agent's tasks, grouped by the order in which they stop.

use std::time::Duration;

use herald_runtime::task::Tasks;

/// How long the tasks that serve clients (the front layer of `Layers`) may take to finish their
/// requests and queries in flight when the agent stops.
const FRONT_DRAIN_TIMEOUT: Duration = Duration::from_millis(1_400);

/// How long the middle and back layers may each take to stop.
const LAYER_STOP_TIMEOUT: Duration = Duration::from_millis(250);

/// The agent's tasks, by layer. Each layer depends on the layers listed after it.
#[derive(Clone, Debug, Default)]
pub(super) struct Layers {
    /// Tasks that serve clients.
    pub(super) front: Tasks,
    /// Tasks that keep this node and its services in the catalog.
    pub(super) middle: Tasks,
    /// Raft, which orders and applies writes, and gossip.
    pub(super) back: Tasks,
}

impl Layers {
    /// Stops the layers front to back, so that work in flight still has its dependencies. Returns
    /// whether all tasks finished in time.
    pub(super) async fn stop(&self) -> bool {
        let front = self.front.stop(FRONT_DRAIN_TIMEOUT).await;
        let middle = self.middle.stop(LAYER_STOP_TIMEOUT).await;
        let back = self.back.stop(LAYER_STOP_TIMEOUT).await;
        front && middle && back
    }
}
