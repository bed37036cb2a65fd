//! Starts a Raft server on the network, or as a cluster of one.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use tokio::sync::watch;

use herald_runtime::metrics::Metrics;
use herald_runtime::task::Tasks;
use herald_store::Writer;
use herald_types::NodeId;

use crate::config::Config;
use crate::error::StartError;
use crate::hints::AddressHints;
use crate::node::Storage;
use crate::{Raft, network, node, peer};

/// Starts Raft from `storage`, applying commands through `writer`. On return, the log has been
/// applied up to the last known commit index.
///
/// # Errors
/// [`StartError`].
pub async fn start(
    storage: Storage,
    writer: Writer,
    hints: Arc<dyn AddressHints>,
    metrics: &Metrics,
    tasks: &Tasks,
) -> Result<Raft, StartError> {
    // The network needs the cluster id, but is created before the node that knows it. The node
    // therefore sends the id through this channel.
    let (cluster, cluster_rx) = watch::channel(None);
    let id = storage.config.id;
    let tls = storage.config.tls.clone();
    let source = storage.config.source;
    let network = network::Network::new(id, cluster_rx, hints, tls, source, metrics, tasks);

    let peer_client: Arc<dyn peer::PeerClient> = Arc::new(network.peer_client());
    let transport = node::NetworkParts { network, peer_client, cluster };
    node::start(storage, writer, transport, metrics, tasks).await
}

/// Starts a single-server cluster with an in-memory log. The server is the leader on return.
///
/// # Panics
/// A thread cannot be spawned.
pub async fn start_single_node(writer: Writer, metrics: &Metrics, tasks: &Tasks) -> Raft {
    let address = SocketAddr::from(([127, 0, 0, 1], 8300));
    start_single_node_at(address, writer, metrics, tasks).await
}

/// Like [`start_single_node`], with `address` as the server's advertised address.
///
/// # Panics
/// A thread cannot be spawned.
pub async fn start_single_node_at(
    address: SocketAddr,
    writer: Writer,
    metrics: &Metrics,
    tasks: &Tasks,
) -> Raft {
    let config = Config::in_memory(NodeId::random(), "alone", address);
    let servers = BTreeMap::from([(config.id, config.peer.clone())]);
    let storage = Storage::open(config, tasks).await.expect("an in-memory log always opens");

    let no_hints = Arc::new(());
    // The future holds the whole state. Boxing it keeps the futures of all callers small.
    let starting = Box::pin(start(storage, writer, no_hints, metrics, tasks));
    let raft = starting.await.expect("threads can be spawned");
    raft.bootstrap(servers).await.expect("a new log can be bootstrapped");
    raft
}
