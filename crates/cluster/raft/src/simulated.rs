//! An in-memory network for tests with several servers in one process. It delays and drops
//! messages, and can partition the servers. One seed determines all delays and losses.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use openraft::alias::{SnapshotOf, VoteOf};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use parking_lot::{Mutex, MutexGuard};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::watch;

use herald_store::Outcome;
use herald_types::{Consistency, Index};

use super::network::outcome::{AppendOutcome, AppendRange};
use super::node::{NetworkParts, Node, Transport};
use super::peer::{NodeFailure, PeerClient, PeerError, PeerService};
use super::signals::Signals;
use super::snapshots::SnapshotImage;
use super::types::{Admission, Peer, ServerId, Types};
use super::{FreshnessError, Identity, ProposeError};

/// How long a caller waits for a response that was lost.
const LOSS_TIMEOUT: Duration = Duration::from_millis(150);

/// The network of one test.
#[derive(Clone)]
pub(super) struct SimulatedNetwork(Arc<Mutex<State>>);

struct State {
    rng: StdRng,
    /// Maximum delay of one message.
    max_delay: Duration,
    /// Messages lost per thousand.
    loss_per_mille: u32,
    /// The (from, to) pairs between which nothing is delivered.
    cut: BTreeSet<(ServerId, ServerId)>,
    /// The (from, to) pairs between which requests are dropped, but responses are delivered.
    blocked_calls: BTreeSet<(ServerId, ServerId)>,
    servers: BTreeMap<ServerId, Weak<Node>>,
    /// The number of snapshots received completely.
    snapshots: usize,
}

/// Whether one message arrives, and after what delay.
struct Delivery {
    delay: Duration,
    arrives: bool,
}

impl SimulatedNetwork {
    pub(super) fn new(seed: u64) -> Self {
        Self(Arc::new(Mutex::new(State {
            rng: StdRng::seed_from_u64(seed),
            max_delay: Duration::from_millis(2),
            loss_per_mille: 0,
            cut: BTreeSet::new(),
            blocked_calls: BTreeSet::new(),
            servers: BTreeMap::new(),
            snapshots: 0,
        })))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// Returns the transport for server `id`.
    pub(super) fn transport_for(&self, id: ServerId) -> NetworkParts<Connection> {
        let connection = Connection {
            network: self.clone(),
            from: id,
            // A placeholder: `with_target` sets the target before each use.
            to: id,
            signals: Signals::default(),
        };
        // The simulated network has no handshake, so nothing listens for the cluster id.
        let cluster = watch::channel(None).0;
        NetworkParts { network: connection.clone(), peer_client: Arc::new(connection), cluster }
    }

    /// Makes the server reachable.
    pub(super) fn connect(&self, node: &Arc<Node>) {
        let id = node.core.id;
        self.state().servers.insert(id, Arc::downgrade(node));
    }

    /// Drops `lost_per_mille` out of every thousand messages, and delays the rest by up to `delay`.
    pub(super) fn set_faults(&self, lost_per_mille: u32, delay: Duration) {
        let mut state = self.state();
        state.loss_per_mille = lost_per_mille;
        state.max_delay = delay;
    }

    /// Drops all messages from `from` to `to`.
    pub(super) fn cut(&self, from: ServerId, to: ServerId) {
        self.state().cut.insert((from, to));
    }

    /// Drops all messages between two servers.
    pub(super) fn separate(&self, one: ServerId, other: ServerId) {
        self.cut(one, other);
        self.cut(other, one);
    }

    /// Drops all messages to and from the server.
    pub(super) fn isolate(&self, id: ServerId) {
        let mut state = self.state();
        let others: Vec<_> = state.servers.keys().copied().collect();
        for other in others {
            state.cut.extend([(id, other), (other, id)]);
        }
    }

    /// Delivers the messages between two servers again.
    pub(super) fn reconnect(&self, one: ServerId, other: ServerId) {
        let mut state = self.state();
        state.cut.remove(&(one, other));
        state.cut.remove(&(other, one));
    }

    /// Removes all partitions.
    pub(super) fn heal(&self) {
        let mut state = self.state();
        state.cut.clear();
        state.blocked_calls.clear();
    }

    /// Drops the requests that `from` sends to `to`, as a firewall in front of the port of `to`
    /// does. Requests in the other direction, and their responses, still arrive.
    pub(super) fn block_calls(&self, from: ServerId, to: ServerId) {
        self.state().blocked_calls.insert((from, to));
    }

    /// Returns the number of snapshots that servers have received completely.
    pub(super) fn snapshots(&self) -> usize {
        self.state().snapshots
    }

    /// Randomly decides the delay of one message and whether it is lost.
    fn draw_delivery(&self, from: ServerId, to: ServerId) -> Delivery {
        let mut state = self.state();
        let longest = u64::try_from(state.max_delay.as_micros()).unwrap();
        let delay = Duration::from_micros(state.rng.random_range(0..=longest));
        let lost = state.rng.random_range(0..1_000) < state.loss_per_mille;
        Delivery { delay, arrives: !lost && !state.cut.contains(&(from, to)) }
    }
}

/// Why there is no response.
enum CallFailure {
    /// The request was lost.
    RequestLost,
    /// The response was lost.
    ResponseLost,
}

/// A one-way link from one server to another.
#[derive(Clone)]
pub(super) struct Connection {
    network: SimulatedNetwork,
    from: ServerId,
    to: ServerId,
    signals: Signals,
}

impl Connection {
    /// Returns a link from the same server to `to`.
    fn with_target(&self, to: ServerId) -> Self {
        Self { to, ..self.clone() }
    }

    /// Runs `handle` on the target server. Both the request and the response may be delayed or
    /// lost.
    async fn call<T>(&self, handle: impl AsyncFnOnce(Arc<Node>) -> T) -> Result<T, CallFailure> {
        let delivery = self.network.draw_delivery(self.from, self.to);
        tokio::time::sleep(delivery.delay).await;
        let target = self.network.state().servers.get(&self.to).and_then(Weak::upgrade);
        let is_blocked = self.network.state().blocked_calls.contains(&(self.from, self.to));
        let node = match target {
            Some(node) if delivery.arrives && !is_blocked => node,
            _ => {
                tokio::time::sleep(LOSS_TIMEOUT).await;
                return Err(CallFailure::RequestLost);
            }
        };

        let response = handle(node).await;
        let delivery = self.network.draw_delivery(self.to, self.from);
        tokio::time::sleep(delivery.delay).await;
        if !delivery.arrives {
            tokio::time::sleep(LOSS_TIMEOUT).await;
            return Err(CallFailure::ResponseLost);
        }
        Ok(response)
    }

    /// Like `call`, for openraft's requests: converts failures to openraft's errors.
    async fn raft_call<T>(
        &self,
        handle: impl AsyncFnOnce(Arc<Node>) -> Result<T, NodeFailure>,
    ) -> Result<T, RPCError<Types>> {
        match self.call(handle).await {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(failure)) => {
                Err(RPCError::Unreachable(Unreachable::from_string(failure.to_string())))
            }
            Err(CallFailure::RequestLost | CallFailure::ResponseLost) => {
                Err(RPCError::Network(NetworkError::from_string("a message was lost")))
            }
        }
    }

    /// Like `call`, for the requests of `PeerClient`: converts failures to `PeerError`.
    async fn peer_call<T>(&self, handle: impl AsyncFnOnce(Arc<Node>) -> T) -> Result<T, PeerError> {
        self.call(handle).await.map_err(|failure| match failure {
            CallFailure::RequestLost => PeerError::NotSent("no connection".to_owned()),
            CallFailure::ResponseLost => PeerError::Unknown("no response".to_owned()),
        })
    }
}

impl Transport for Connection {
    fn with_signals(self, signals: Signals) -> Self {
        Self { signals, ..self }
    }
}

impl RaftNetworkFactory<Types> for Connection {
    type Network = Self;

    async fn new_client(&mut self, target: ServerId, _: &Peer) -> Self {
        self.with_target(target)
    }
}

impl RaftNetworkV2<Types> for Connection {
    type SnapshotData = SnapshotImage;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> AppendOutcome {
        // Keep the invariants of `Lease`, as the real transport does.
        self.signals.lease.announce(request.leader_commit);
        let range = AppendRange::of(&request);
        let response = self.raft_call(async |node| node.append(request).await).await?;
        range.outcome(self.to, response, &self.signals)
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.raft_call(async |node| node.vote(request, false).await).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.raft_call(async |node| node.vote(request, true).await).await
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<Types>,
        snapshot: SnapshotOf<Types, SnapshotImage>,
        _: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let network = self.network.clone();
        let transfer = self.raft_call(async move |node| {
            let copied = copy_snapshot(&node, vote.leader_id.node_id, &snapshot.snapshot);
            let image = copied.map_err(|error| NodeFailure::Internal(error.to_string()))?;
            let response = node.install_snapshot(vote, snapshot.meta, image).await?;
            network.state().snapshots += 1;
            Ok(response)
        });
        let response = transfer.await;
        if response.is_err() {
            self.signals.snapshot_failed.notify_one();
        }
        response.map_err(StreamingError::from)
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        _: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        // The successor does not wait for the lease to expire.
        self.signals.lease.revoke();
        self.raft_call(async |node| node.transfer_leadership(request).await).await
    }
}

/// Streams `image` to `node` as if server `from` had sent it, and returns the received copy.
fn copy_snapshot(node: &Node, from: ServerId, image: &SnapshotImage) -> io::Result<SnapshotImage> {
    let mut incoming = node.begin_snapshot(from).map_err(io::Error::other)?;
    io::copy(&mut image.open()?, &mut incoming)?;
    incoming.flush()?;
    incoming.finish()
}

#[async_trait]
impl PeerClient for Connection {
    async fn propose(
        &self,
        leader: ServerId,
        _: SocketAddr,
        commands: Vec<Bytes>,
    ) -> Result<Vec<Result<Outcome, ProposeError>>, PeerError> {
        let connection = self.with_target(leader);
        connection.peer_call(async |node| node.propose(commands).await).await
    }

    async fn read_index(
        &self,
        leader: ServerId,
        _: SocketAddr,
        consistency: Consistency,
    ) -> Result<Result<Index, FreshnessError>, PeerError> {
        let connection = self.with_target(leader);
        connection.peer_call(async |node| PeerService::read_index(&*node, consistency).await).await
    }

    async fn admit(
        &self,
        id: ServerId,
        _: SocketAddr,
        admission: Admission,
    ) -> Result<(), PeerError> {
        let connection = self.with_target(id);
        let admitted = connection.peer_call(async |node| node.admit(admission).await).await?;
        admitted.map_err(|failure| PeerError::Unknown(failure.to_string()))
    }

    async fn check_in(&self, leader: ServerId, _: SocketAddr) -> Result<(), PeerError> {
        let connection = self.with_target(leader);
        connection.peer_call(async |node| node.check_in(self.from)).await
    }

    async fn is_in_cluster(&self, _: SocketAddr) -> io::Result<bool> {
        Err(io::Error::other("the simulated network has no addresses"))
    }

    async fn identify(&self, _: ServerId, _: SocketAddr) -> io::Result<Identity> {
        Err(io::Error::other("the simulated network has no addresses"))
    }
}
