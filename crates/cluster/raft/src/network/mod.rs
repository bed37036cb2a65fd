//! Server-to-server connections on port 8300 (protocol byte 0x48).
//!
//! This module owns the wire format, the connections and their limits. The meaning of a message is
//! up to openraft on the sending side, and to the node behind [`PeerService`] on the receiving
//! side.
//!
//! Four kinds of traffic use separate connections, so that none blocks another: log entries;
//! heartbeats and votes; snapshots; and the requests that followers forward to the leader. Each
//! connection starts with a handshake, which identifies both servers and their cluster. A `Link` is
//! one established outbound connection. A `Target` stands for one kind of traffic to one server,
//! and dials a `Link` on demand.
//!
//! **Invariant**: network input never causes a panic, an allocation for a length that a peer has
//! only announced, or a wait without a deadline.
//! **Invariant**: messages from another cluster or protocol version are never processed.

mod bounded;
mod client;
mod connection;
mod failure;
mod forward;
mod frame;
mod identity;
mod inbound;
mod link;
mod message;
mod metrics;
mod outcome;
mod receive;
mod rejection;
mod send;
mod server;
mod split;
mod target;
#[cfg(test)]
mod tests;
mod validate;

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use openraft::RaftNetworkFactory;
use tokio::sync::watch;

use herald_rpc::ConnectionHandler;
use herald_runtime::metrics::Metrics;
use herald_runtime::task::Tasks;
use herald_tls::Tls;

use self::client::Client;
use self::forward::Forwarder;
use self::message::Purpose;
use self::metrics::NetworkMetrics;
use self::server::Server;
use self::target::{Dialler, Target};
use super::AddressHints;
use super::peer::PeerService;
use super::signals::Signals;
use super::types::{Peer, ServerId, Types};

/// Once this many heartbeat connections are cached, the unused ones are dropped.
const MAX_CACHED_TARGETS: usize = 64;

/// Creates the handler that serves other servers' connections with the given service.
pub(super) fn handler(
    id: ServerId,
    service: Arc<dyn PeerService>,
    metrics: &Metrics,
    tasks: &Tasks,
) -> Arc<dyn ConnectionHandler> {
    let metrics = NetworkMetrics::from_registry(metrics);
    Arc::new(Server::new(id, service, metrics, tasks))
}

/// Creates connections to other servers.
pub(super) struct Network {
    dialler: Arc<Dialler>,
    heartbeat_targets: HashMap<ServerId, Arc<Target>>,
    signals: Signals,
}

impl Network {
    /// Creates a network with no connections. `cluster` supplies this server's cluster id for each
    /// new connection.
    pub(super) fn new(
        id: ServerId,
        cluster: watch::Receiver<Option<u128>>,
        hints: Arc<dyn AddressHints>,
        tls: Option<Tls>,
        source: Option<IpAddr>,
        metrics: &Metrics,
        tasks: &Tasks,
    ) -> Self {
        let dialler = Dialler {
            id,
            cluster,
            hints,
            tls,
            source,
            metrics: NetworkMetrics::from_registry(metrics),
            tasks: tasks.clone(),
        };
        Self {
            dialler: Arc::new(dialler),
            heartbeat_targets: HashMap::new(),
            signals: Signals::default(),
        }
    }

    /// Sets the [`Signals`] through which the network notifies the node of the requests that it
    /// sends.
    pub(super) fn with_signals(self, signals: Signals) -> Self {
        Self { signals, ..self }
    }

    /// Returns a client for the requests that do not come from openraft, such as writes forwarded
    /// to the leader. The client has its own connections.
    pub(super) fn peer_client(&self) -> Forwarder {
        Forwarder::new(&self.dialler)
    }

    /// Returns the connection for heartbeats and votes to server `id`. It is cached, so that it
    /// stays open across elections.
    fn heartbeat_target(&mut self, id: ServerId, peer: &Peer) -> Arc<Target> {
        // Drop only the connections that no `Client` holds, such as those to removed servers. The
        // cache's own reference is then the only one.
        if self.heartbeat_targets.len() >= MAX_CACHED_TARGETS {
            self.heartbeat_targets.retain(|_, target| Arc::strong_count(target) > 1);
        }
        let dialler = &self.dialler;
        let new_target = || Target::new(dialler, id, peer.address, Purpose::Heartbeats);
        let target = self.heartbeat_targets.entry(id).or_insert_with(new_target);
        // A cached connection may have been created before the Raft log recorded a new address.
        target.set_address(peer.address);
        Arc::clone(target)
    }

    fn target(&self, id: ServerId, peer: &Peer, purpose: Purpose) -> Arc<Target> {
        Target::new(&self.dialler, id, peer.address, purpose)
    }
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Client;

    async fn new_client(&mut self, target: ServerId, node: &Peer) -> Client {
        Client {
            append: self.target(target, node, Purpose::Log),
            heartbeats: self.heartbeat_target(target, node),
            snapshot: self.target(target, node, Purpose::Snapshot),
            signals: self.signals.clone(),
        }
    }

    async fn new_heartbeat_client(&mut self, target: ServerId, node: &Peer) -> Client {
        let heartbeats = self.heartbeat_target(target, node);
        // openraft sends heartbeats as appends without entries. They must not queue behind entries,
        // so this client sends its appends on the heartbeat connection.
        Client {
            append: Arc::clone(&heartbeats),
            heartbeats,
            snapshot: self.target(target, node, Purpose::Snapshot),
            signals: self.signals.clone(),
        }
    }
}
