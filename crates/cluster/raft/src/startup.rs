//! Starts a Raft server as a cluster of one.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use herald_runtime::metrics::Metrics;
use herald_runtime::task::Tasks;
use herald_store::Writer;
use herald_types::NodeId;

use crate::Raft;
use crate::config::Config;
use crate::node::{Storage, start};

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
