//! An in-memory network for tests with several servers in one process. It delays, drops and
//! partitions messages, driven by one seed.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use openraft::alias::{SnapshotOf, VoteOf};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::watch;

use herald_store::Outcome;
use herald_types::{Consistency, Index};

use super::node::Node;
use super::peer::{Answers, AskError, Asks, NodeFailure};
use super::snapshots::Image;
use super::types::{Peer, ServerId, Types};
use super::{FreshError, Identity, ProposeError};

/// How long a caller waits for a response that was lost.
const LOST: Duration = Duration::from_millis(150);

/// The network of one test.
#[derive(Clone)]
pub(super) struct Simulated(Arc<Mutex<State>>);

struct State {
    random: StdRng,
    /// Maximum delay of one message.
    delay: Duration,
    /// Messages lost per thousand.
    lost: u32,
    /// The (from, to) pairs between which nothing is delivered.
    cut: BTreeSet<(ServerId, ServerId)>,
    servers: BTreeMap<ServerId, Weak<Node>>,
    /// The number of snapshots received completely.
    snapshots: usize,
}

/// The fate of one message.
struct Passage {
    delay: Duration,
    arrives: bool,
}

impl Simulated {
    pub(super) fn new(seed: u64) -> Self {
        Self(Arc::new(Mutex::new(State {
            random: StdRng::seed_from_u64(seed),
            delay: Duration::from_millis(2),
            lost: 0,
            cut: BTreeSet::new(),
            servers: BTreeMap::new(),
            snapshots: 0,
        })))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap()
    }

    /// Returns the transport for server `id`.
    pub(super) fn of(
        &self,
        id: ServerId,
    ) -> (Connection, Arc<dyn Asks>, watch::Sender<Option<u128>>) {
        let connection = Connection {
            network: self.clone(),
            from: id,
            to: id,
        };
        let cluster = watch::channel(None).0;
        (connection.clone(), Arc::new(connection), cluster)
    }

    /// Makes the server reachable.
    pub(super) fn connect(&self, node: &Arc<Node>) {
        let id = node.core.id;
        self.state().servers.insert(id, Arc::downgrade(node));
    }

    /// Drops `lost` messages per thousand, and delays the rest by up to `delay`.
    pub(super) fn disturb(&self, lost: u32, delay: Duration) {
        let mut state = self.state();
        (state.lost, state.delay) = (lost, delay);
    }

    /// Drops all messages from `from` to `to`.
    pub(super) fn cut(&self, from: ServerId, to: ServerId) {
        self.state().cut.insert((from, to));
    }

    /// Drops all messages to and from the server.
    pub(super) fn isolate(&self, id: ServerId) {
        let mut state = self.state();
        let others: Vec<_> = state.servers.keys().copied().collect();
        for other in others {
            state.cut.extend([(id, other), (other, id)]);
        }
    }

    /// Removes all partitions.
    pub(super) fn heal(&self) {
        self.state().cut.clear();
    }

    pub(super) fn snapshots(&self) -> usize {
        self.state().snapshots
    }

    fn pass(&self, from: ServerId, to: ServerId) -> Passage {
        let mut state = self.state();
        let longest = u64::try_from(state.delay.as_micros()).unwrap();
        let delay = Duration::from_micros(state.random.random_range(0..=longest));
        let lost = state.random.random_range(0..1_000) < state.lost;
        Passage {
            delay,
            arrives: !lost && !state.cut.contains(&(from, to)),
        }
    }
}

/// Why there is no response.
enum Lost {
    /// The request was lost.
    There,
    /// The response was lost.
    Back,
    /// The other server failed.
    Failed(String),
}

/// A one-way link from one server to another.
#[derive(Clone)]
pub(super) struct Connection {
    network: Simulated,
    from: ServerId,
    to: ServerId,
}

impl Connection {
    fn towards(&self, to: ServerId) -> Self {
        Self { to, ..self.clone() }
    }

    async fn call<T>(&self, ask: impl AsyncFnOnce(Arc<Node>) -> T) -> Result<T, Lost> {
        let passage = self.network.pass(self.from, self.to);
        tokio::time::sleep(passage.delay).await;
        let node = self.network.state().servers.get(&self.to).cloned();
        let node = node.and_then(|node| node.upgrade());
        let Some(node) = node.filter(|_| passage.arrives) else {
            tokio::time::sleep(LOST).await;
            return Err(Lost::There);
        };
        let answer = ask(node).await;
        let passage = self.network.pass(self.to, self.from);
        tokio::time::sleep(passage.delay).await;
        if !passage.arrives {
            tokio::time::sleep(LOST).await;
            return Err(Lost::Back);
        }
        Ok(answer)
    }

    async fn answered<T>(
        &self,
        ask: impl AsyncFnOnce(Arc<Node>) -> Result<T, NodeFailure>,
    ) -> Result<T, RPCError<Types>> {
        let answer = self.call(ask).await;
        let answer = answer.and_then(|answer| answer.map_err(|failed| Lost::Failed(failed.0)));
        answer.map_err(|lost| match lost {
            Lost::There | Lost::Back => {
                RPCError::Network(NetworkError::from_string("a message was lost"))
            }
            Lost::Failed(text) => RPCError::Unreachable(Unreachable::from_string(text)),
        })
    }

    async fn asked<T>(&self, ask: impl AsyncFnOnce(Arc<Node>) -> T) -> Result<T, AskError> {
        self.call(ask).await.map_err(|lost| match lost {
            Lost::There => AskError::NotSent("no connection".to_owned()),
            Lost::Back => AskError::Unknown("no answer".to_owned()),
            Lost::Failed(text) => AskError::Unknown(text),
        })
    }
}

impl RaftNetworkFactory<Types> for Connection {
    type Network = Self;

    async fn new_client(&mut self, target: ServerId, _: &Peer) -> Self {
        self.towards(target)
    }
}

impl RaftNetworkV2<Types> for Connection {
    type SnapshotData = Image;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Result<AppendEntriesResponse<Types>, RPCError<Types>> {
        self.answered(async |node| node.append(request).await).await
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.answered(async |node| node.vote(request, false).await)
            .await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.answered(async |node| node.vote(request, true).await)
            .await
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<Types>,
        snapshot: SnapshotOf<Types, Image>,
        _: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let network = self.network.clone();
        let sent = self.answered(async move |node| {
            let copied = copy(&node, vote.leader_id.node_id, &snapshot.snapshot);
            let image = copied.map_err(|error| NodeFailure(error.to_string()))?;
            let answer = node.install(vote, snapshot.meta, image).await?;
            network.state().snapshots += 1;
            Ok(answer)
        });
        sent.await.map_err(StreamingError::from)
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        _: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        self.answered(async |node| node.transfer(request).await)
            .await
    }
}

fn copy(node: &Node, from: ServerId, image: &Image) -> io::Result<Image> {
    let mut incoming = node.incoming(from).map_err(io::Error::other)?;
    io::copy(&mut image.open()?, &mut incoming)?;
    incoming.flush()?;
    incoming.finish()
}

#[async_trait]
impl Asks for Connection {
    async fn propose(
        &self,
        leader: ServerId,
        _: SocketAddr,
        commands: Vec<Bytes>,
    ) -> Result<Vec<Result<Outcome, ProposeError>>, AskError> {
        let connection = self.towards(leader);
        connection
            .asked(async |node| node.propose(commands).await)
            .await
    }

    async fn read_index(
        &self,
        leader: ServerId,
        _: SocketAddr,
        consistency: Consistency,
    ) -> Result<Result<Index, FreshError>, AskError> {
        let connection = self.towards(leader);
        connection
            .asked(async |node| Answers::read_index(&*node, consistency).await)
            .await
    }

    async fn is_in_cluster(&self, _: SocketAddr) -> io::Result<bool> {
        Err(io::Error::other("the simulated network has no addresses"))
    }

    async fn identify(&self, _: ServerId, _: SocketAddr) -> io::Result<Identity> {
        Err(io::Error::other("the simulated network has no addresses"))
    }
}
