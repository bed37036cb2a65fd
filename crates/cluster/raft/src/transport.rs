//! The interface between a node and its network, so that tests can simulate the network.

use openraft::RaftNetworkFactory;
use openraft::network::NetSnapshot;

use crate::signals::Signals;
use crate::snapshots::SnapshotImage;
use crate::types::Types;

/// A network over which openraft can send entries, votes and snapshots.
pub(crate) trait Transport:
    RaftNetworkFactory<Types, Network: NetSnapshot<Types, SnapshotData = SnapshotImage>>
{
    /// Sets the [`Signals`] through which the network notifies the node of the requests that it
    /// sends.
    fn with_signals(self, signals: Signals) -> Self;
}
