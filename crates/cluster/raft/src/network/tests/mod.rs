//! Tests of the Raft transport over loopback sockets. The sender is the network as openraft uses
//! it, and the receiver is a mock node that records what it receives.
//!
//! This file is long because all kinds of connection are tested with the same two-node fixture.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read as _;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::StreamExt as _;
use openraft::alias::{SnapshotMetaOf, VoteOf};
use openraft::network::{RPCOption, RaftNetworkV2 as _};
use openraft::raft::{
    AppendEntriesRequest, AppendError, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::testing::{blank_ent, log_id};
use openraft::{EntryPayload, Membership, RaftNetworkFactory as _, Snapshot};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use herald_store::catalog::{Deregistration, Operation};
use herald_store::{Command, Outcome, stored};
use herald_types::{Consistency, Index};

use super::message::{
    ByteString, Envelope, Handshake, Hello, Purpose, Request, Response, VERSION, Welcome,
};
use super::metrics::RejectReason;
use super::*;
use crate::peer::PeerClient as _;
use crate::peer::{NodeFailure, PeerError, ServerInfo};
use crate::snapshots::{PartialSnapshot, SnapshotImage, SnapshotWithMeta};
use crate::types::{Admission, AppendResponse, LogPosition, Proposal};
use crate::{FreshnessError, ProposeError};

mod addresses;
mod hostile;
mod silent;
mod streams;
mod tls;
mod validation;

const LEADER: ServerId = ServerId(1);
const FOLLOWER: ServerId = ServerId(2);
const CLUSTER: u128 = 77;
/// `MockNode` responds with a conflict to entries that follow this index.
const CONFLICT_INDEX: u64 = 666;
/// `MockNode` responds with a higher vote to entries that follow this index.
const HIGHER_VOTE_INDEX: u64 = 777;
/// The term of that higher vote, unless a test changes it.
const HIGHER_TERM: u64 = 9;

/// Returns a peer named "follower" at `address`.
fn follower(address: SocketAddr) -> Peer {
    Peer { name: "follower".to_owned(), address }
}

/// Returns the conflict error for a request whose previous entry has this index.
fn conflict_at(index: u64) -> AppendError<Types> {
    AppendError::Conflict { log_id: log_id::<Types>(1, LEADER, index), hint: None }
}

/// A node that records what it receives.
struct MockNode {
    cluster: Mutex<Option<u128>>,
    /// The first index of each append request, in the order received.
    appended: Mutex<Vec<u64>>,
    /// Requests with entries are answered only while this is `true`.
    unblocked: watch::Sender<bool>,
    /// The number of requests with entries that have arrived, answered or not.
    appends_started: watch::Sender<usize>,
    /// The content of the last snapshot that was installed.
    installed: Mutex<Option<Vec<u8>>>,
    /// Why snapshots were not accepted.
    rejections: Mutex<Vec<String>>,
    position: Mutex<LogPosition>,
    /// The term in the "higher vote" response, which tells the sender that it is no longer the
    /// leader.
    higher_term: Mutex<u64>,
    /// Whether the node treats every caller's IP address as that of a cluster member.
    is_member: Mutex<bool>,
    /// The name and address that the node reports for itself.
    peer: Mutex<Peer>,
}

impl MockNode {
    fn new(cluster: Option<u128>) -> Arc<Self> {
        Arc::new(Self {
            cluster: Mutex::new(cluster),
            appended: Mutex::default(),
            unblocked: watch::Sender::new(true),
            appends_started: watch::Sender::new(0),
            installed: Mutex::default(),
            rejections: Mutex::default(),
            position: Mutex::default(),
            higher_term: Mutex::new(HIGHER_TERM),
            is_member: Mutex::default(),
            peer: Mutex::new(follower(([127, 0, 0, 1], 1).into())),
        })
    }
}

#[async_trait]
impl PeerService for MockNode {
    async fn append(
        &self,
        request: AppendEntriesRequest<Types>,
    ) -> Result<AppendResponse, NodeFailure> {
        if let Some(first) = request.entries.first() {
            self.appended.lock().push(first.log_id.index);
            self.appends_started.send_modify(|count| *count += 1);
            let mut unblocked = self.unblocked.subscribe();
            drop(unblocked.wait_for(|is_unblocked| *is_unblocked).await);
        }
        Ok(match request.prev_log_id.map(|id| id.index) {
            Some(CONFLICT_INDEX) => AppendResponse::Conflict,
            Some(HIGHER_VOTE_INDEX) => AppendResponse::HigherVote(vote(*self.higher_term.lock())),
            _ => AppendResponse::Success,
        })
    }

    /// Grants every vote and denies every pre-vote, so that tests can tell the two apart.
    async fn vote(
        &self,
        request: VoteRequest<Types>,
        pre_vote: bool,
    ) -> Result<VoteResponse<Types>, NodeFailure> {
        Ok(VoteResponse::new(request.vote, request.last_log_id, !pre_vote))
    }

    async fn admit(&self, _: Admission) -> Result<(), NodeFailure> {
        Ok(())
    }

    fn check_in(&self, _: ServerId) {}

    fn begin_snapshot(&self, _: ServerId) -> Result<PartialSnapshot, NodeFailure> {
        Ok(PartialSnapshot::in_memory())
    }

    async fn install_snapshot(
        &self,
        vote: VoteOf<Types>,
        _: SnapshotMetaOf<Types>,
        image: SnapshotImage,
    ) -> Result<SnapshotResponse<Types>, NodeFailure> {
        let mut bytes = Vec::new();
        image.open().unwrap().read_to_end(&mut bytes).unwrap();
        *self.installed.lock() = Some(bytes);
        Ok(SnapshotResponse::new(vote))
    }

    fn report_rejection(&self, error: &dyn std::error::Error) {
        self.rejections.lock().push(error.to_string());
    }

    async fn transfer_leadership(
        &self,
        request: TransferLeaderRequest<Types>,
    ) -> Result<TransferLeaderResponse<Types>, NodeFailure> {
        if *request.to_node_id() == FOLLOWER {
            Ok(Ok(()))
        } else {
            Err(NodeFailure::Internal("not me".to_owned()))
        }
    }

    /// Reports each command's length as its log index, so that tests can match results to commands.
    async fn propose(&self, commands: Vec<Bytes>) -> Vec<Result<Outcome, ProposeError>> {
        let result = |command: Bytes| {
            if command == busy_command() {
                return Err(ProposeError::Busy { limit: 3 });
            }
            let index = Index(command.len() as u64);
            Ok(Outcome::applied(index))
        };
        commands.into_iter().map(result).collect()
    }

    async fn read_index(&self, consistency: Consistency) -> Result<Index, FreshnessError> {
        match consistency {
            Consistency::Consistent => Err(FreshnessError::NotReady),
            _ => Ok(Index(42)),
        }
    }

    fn cluster_id(&self) -> Option<u128> {
        *self.cluster.lock()
    }

    async fn join_cluster(&self, cluster: u128) -> Result<(), NodeFailure> {
        self.cluster.lock().get_or_insert(cluster);
        Ok(())
    }

    fn is_initialized(&self) -> bool {
        self.cluster_id().is_some() || !self.appended.lock().is_empty()
    }

    fn server_info(&self) -> ServerInfo {
        ServerInfo { peer: self.peer.lock().clone(), leaving: false }
    }

    fn log_position(&self) -> LogPosition {
        *self.position.lock()
    }

    fn is_member(&self, _: IpAddr) -> bool {
        *self.is_member.lock()
    }
}

/// The TLS settings of both servers. `None` means plaintext.
#[derive(Default)]
struct TlsSettings {
    leader: Option<Tls>,
    follower: Option<Tls>,
}

/// A listening follower, and a leader's network that knows its address.
struct Fixture {
    node: Arc<MockNode>,
    address: SocketAddr,
    network: Network,
    tasks: Tasks,
    metrics: NetworkMetrics,
}

impl Fixture {
    /// Creates a fixture with the given cluster IDs. `None` means that the server is in no cluster
    /// yet.
    async fn new(leader_cluster: Option<u128>, follower_cluster: Option<u128>) -> Self {
        Self::with_tls(leader_cluster, follower_cluster, TlsSettings::default()).await
    }

    /// Like `new`, with the given TLS settings.
    async fn with_tls(
        leader_cluster: Option<u128>,
        follower_cluster: Option<u128>,
        settings: TlsSettings,
    ) -> Self {
        let tasks = Tasks::new();
        let metrics = Metrics::new();

        let node = MockNode::new(follower_cluster);
        let handler = handler(FOLLOWER, Arc::clone(&node) as _, &metrics, &tasks);
        let address = match settings.follower {
            None => listen(handler, &tasks).await,
            Some(tls) => tls::listen(handler, tls, &tasks),
        };

        let cluster = watch::channel(leader_cluster).1;
        let network =
            Network::new(LEADER, cluster, Arc::new(()), settings.leader, None, &metrics, &tasks);
        Self { node, address, network, metrics: NetworkMetrics::from_registry(&metrics), tasks }
    }

    fn peer(&self) -> Peer {
        follower(self.address)
    }

    async fn client(&mut self) -> Client {
        let peer = self.peer();
        self.network.new_client(FOLLOWER, &peer).await
    }

    /// Waits until a connection has been rejected for this reason.
    async fn wait_for_rejection(&self, reason: RejectReason) {
        let counted = async {
            while self.metrics.rejected_count(reason) == 0 {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(20), counted).await.unwrap();
    }
}

/// Accepts connections as the server port does.
async fn listen(handler: Arc<dyn ConnectionHandler>, tasks: &Tasks) -> SocketAddr {
    let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap();
    let spawner = tasks.clone();
    tasks.spawn(async move {
        while let Ok((mut connection, peer)) = socket.accept().await {
            let handler = Arc::clone(&handler);
            spawner.spawn(async move {
                if let Ok(herald_rpc::protocol::RAFT) = connection.read_u8().await {
                    handler.serve(Box::new(connection), peer).await;
                }
            });
        }
    });
    address
}

/// Returns the vote of `LEADER` as the elected leader of `term`.
fn vote(term: u64) -> VoteOf<Types> {
    VoteOf::<Types>::new_committed(term, LEADER)
}

/// Returns the vote of `LEADER` as a candidate in `term`.
fn candidate(term: u64) -> VoteOf<Types> {
    VoteOf::<Types>::new(term, LEADER)
}

/// Returns the metadata of a snapshot at index 9, with `LEADER` as the only voter.
fn meta() -> SnapshotMetaOf<Types> {
    let peer = Peer { name: "leader".to_owned(), address: ([127, 0, 0, 1], 8300).into() };
    let voters = vec![BTreeSet::from([LEADER])];
    let servers = Membership::new(voters, BTreeMap::from([(LEADER, peer)])).unwrap();
    let at = |index| Some(log_id::<Types>(1, LEADER, index));
    SnapshotMetaOf::<Types> {
        last_log_id: at(9),
        last_membership: openraft::StoredMembership::new(at(0), servers),
    }
}

/// Returns an in-memory snapshot with this content.
fn snapshot_of(content: impl Into<Bytes>) -> SnapshotWithMeta {
    Snapshot { meta: meta(), snapshot: SnapshotImage::Memory(content.into()) }
}

/// Returns an encoded command that consists of `nodes` node deregistrations.
fn command(nodes: usize) -> Bytes {
    deregister_command(&"n".repeat(60), nodes)
}

/// Returns the command that `MockNode` rejects with `ProposeError::Busy`.
fn busy_command() -> Bytes {
    deregister_command("busy", 1)
}

fn deregister_command(node: &str, times: usize) -> Bytes {
    let node = Deregistration::Node(node.parse().unwrap());
    stored::encode(&Command::new(0, vec![Operation::Deregister(node); times]))
}

/// Returns a command from a newer release, with a body of the given size.
fn newer_release_command(bytes: usize) -> Bytes {
    // The stored form of a command: the format (1) and an unknown kind (0xffff), two bytes each,
    // then the body's length, a body of arbitrary bytes, and a checksum.
    let mut out = vec![1, 0, 0xff, 0xff];
    out.extend(u32::try_from(bytes).unwrap().to_le_bytes());
    out.resize(out.len() + bytes, 7);
    let checksum = crc32c::crc32c(&out);
    out.extend(checksum.to_le_bytes());
    out.into()
}

/// Returns RPC options with a 20 s timeout.
fn option() -> RPCOption {
    RPCOption::new(Duration::from_secs(20))
}

/// Returns an append request of term 1 for these indexes, each with a command of about `bytes`
/// bytes. With a size of 0, the entries are blank.
fn entries(indexes: std::ops::RangeInclusive<u64>, bytes: usize) -> AppendEntriesRequest<Types> {
    let previous = indexes.start().checked_sub(1);
    let command = newer_release_command(bytes);
    let entry = |index| {
        let mut entry = blank_ent::<Types>(1, LEADER, index);
        if bytes > 0 {
            entry.payload = EntryPayload::Normal(Proposal(command.clone()));
        }
        entry
    };
    AppendEntriesRequest {
        vote: vote(1),
        prev_log_id: previous.map(|index| log_id::<Types>(1, LEADER, index)),
        entries: indexes.map(entry).collect(),
        leader_commit: None,
    }
}

/// Returns an append request with one blank entry, which follows the index `previous`.
fn entry_after(previous: u64) -> AppendEntriesRequest<Types> {
    let index = previous + 1;
    entries(index..=index, 0)
}

fn heartbeat() -> AppendEntriesRequest<Types> {
    AppendEntriesRequest { entries: Vec::new(), ..entries(1..=1, 0) }
}

/// Appends the frame of a numbered request to `bytes`.
fn encode_request(bytes: &mut Vec<u8>, number: u64, body: Request) {
    message::encode_into(bytes, &Envelope { number, body }).unwrap();
}

#[tokio::test]
async fn every_request_gets_its_response() {
    let mut fixture = Fixture::new(Some(CLUSTER), Some(CLUSTER)).await;
    let mut client = fixture.client().await;

    let request = VoteRequest::new(candidate(3), Some(log_id::<Types>(1, LEADER, 8)));
    let granted = client.vote(request.clone(), option()).await.unwrap();
    assert!(granted.vote_granted);
    assert_eq!(granted.vote, candidate(3));
    assert_eq!(granted.last_log_id, request.last_log_id);
    let pre_vote = client.pre_vote(request, option()).await.unwrap();
    assert!(!pre_vote.vote_granted);

    let transfer = |to| TransferLeaderRequest::new(vote(3), to, None);
    let done = client.transfer_leader(transfer(FOLLOWER), option()).await;
    assert_eq!(done.unwrap(), Ok(()));
    let failed = client.transfer_leader(transfer(LEADER), option()).await;
    assert!(failed.unwrap_err().to_string().contains("not me"));

    let appended = client.append_entries(entries(4..=6, 100), option()).await;
    assert_eq!(appended.unwrap(), Ok(Some(log_id::<Types>(1, LEADER, 6))));
    let conflict = client.append_entries(entry_after(CONFLICT_INDEX), option()).await;
    assert_eq!(conflict.unwrap(), Err(conflict_at(CONFLICT_INDEX)));
    let higher = client.append_entries(entry_after(HIGHER_VOTE_INDEX), option()).await;
    assert_eq!(higher.unwrap(), Err(AppendError::HigherVote(vote(HIGHER_TERM))));
}

#[tokio::test]
async fn followers_forward_writes_and_reads() {
    let fixture = Fixture::new(Some(CLUSTER), Some(CLUSTER)).await;
    // The mock node plays the leader here, although its id is `FOLLOWER`.
    let forwarder = fixture.network.peer_client();

    // Together, the two large commands do not fit in one message.
    let large = command(14_000);
    let length = large.len() as u64;
    assert!(length > 800_000, "{length}");
    let commands = vec![command(1), busy_command(), large.clone(), large];
    let outcomes = forwarder.propose(FOLLOWER, fixture.address, commands).await.unwrap();
    // `MockNode` reports each command's length as its index.
    let applied = |index| Ok(Outcome::applied(Index(index)));
    let busy = Err(ProposeError::Busy { limit: 3 });
    assert_eq!(
        outcomes,
        [applied(command(1).len() as u64), busy, applied(length), applied(length)]
    );

    // `MockNode` returns index 42 for a default read, and an error for a consistent one.
    let read = |consistency| forwarder.read_index(FOLLOWER, fixture.address, consistency);
    assert_eq!(read(Consistency::Default).await, Ok(Ok(Index(42))));
    let consistent = read(Consistency::Consistent).await;
    assert_eq!(consistent, Ok(Err(FreshnessError::NotReady)));
    assert!(forwarder.is_in_cluster(fixture.address).await.unwrap());

    fixture.tasks.stop(Duration::from_secs(5)).await;
    let gone = forwarder.propose(FOLLOWER, fixture.address, vec![command(1)]).await;
    assert!(matches!(gone, Err(PeerError::NotSent(_) | PeerError::Unknown(_))), "{gone:?}");
}

#[tokio::test]
async fn appends_are_pipelined_in_order() {
    let mut fixture = Fixture::new(Some(CLUSTER), Some(CLUSTER)).await;
    let mut client = fixture.client().await;
    fixture.node.unblocked.send_replace(false);

    let input = futures_util::stream::iter((1..=100).map(|index| entries(index..=index, 10)));
    let mut appended = client.stream_append(input, option()).await.unwrap();
    let mut started = fixture.node.appends_started.subscribe();
    let unblock = async {
        // Wait until the maximum number of requests (64) is in flight, then let the node answer
        // them.
        drop(started.wait_for(|count| *count == 64).await);
        fixture.node.unblocked.send_replace(true);
        std::future::pending::<()>().await;
    };
    let read = async {
        let mut acked_indexes = Vec::new();
        while let Some(result) = appended.next().await {
            acked_indexes.push(result.unwrap().unwrap().unwrap().index);
        }
        acked_indexes
    };
    let acked_indexes = tokio::select! {
        acked_indexes = read => acked_indexes,
        () = unblock => unreachable!("this future never completes"),
    };

    assert_eq!(acked_indexes, (1..=100).collect::<Vec<_>>());
    assert_eq!(*fixture.node.appended.lock(), acked_indexes);
}

#[tokio::test]
async fn a_conflict_ends_the_stream() {
    let mut fixture = Fixture::new(Some(CLUSTER), Some(CLUSTER)).await;
    let mut client = fixture.client().await;
    // The second request gets a conflict, so the stream yields nothing for the third.
    let requests = [entries(665..=665, 0), entry_after(CONFLICT_INDEX), entries(668..=668, 0)];

    let input = futures_util::stream::iter(requests);
    let outcomes = client.stream_append(input, option()).await.unwrap();
    let results: Vec<_> = outcomes.map(Result::unwrap).collect().await;

    let at = |index| log_id::<Types>(1, LEADER, index);
    assert_eq!(results, [Ok(Some(at(665))), Err(conflict_at(CONFLICT_INDEX))]);
}

#[tokio::test]
async fn large_appends_are_split() {
    let mut fixture = Fixture::new(Some(CLUSTER), Some(CLUSTER)).await;
    let mut client = fixture.client().await;

    let input = futures_util::stream::iter([entries(1..=40, 500_000)]);
    let results = client.stream_append(input, option()).await.unwrap();
    let acked_indexes: Vec<u64> =
        results.map(|result| result.unwrap().unwrap().unwrap().index).collect().await;

    // Two entries fit in the 1 MiB of a part, and each part is acknowledged with its last index.
    assert_eq!(acked_indexes, (1..=20).map(|part| part * 2).collect::<Vec<_>>());
}

#[tokio::test]
async fn blocked_appends_do_not_block_heartbeats() {
    let mut fixture = Fixture::new(Some(CLUSTER), Some(CLUSTER)).await;
    let peer = fixture.peer();
    let mut client = fixture.client().await;
    let mut heartbeat_client = fixture.network.new_heartbeat_client(FOLLOWER, &peer).await;
    fixture.node.unblocked.send_replace(false);

    let stuck = client.append_entries(entries(1..=1, 1_000_000), option());
    let heartbeats = async {
        let mut started = fixture.node.appends_started.subscribe();
        drop(started.wait_for(|count| *count == 1).await);
        for _ in 0..20 {
            let input = futures_util::stream::iter([heartbeat()]);
            let mut responses = heartbeat_client.stream_append(input, option()).await.unwrap();
            assert!(responses.next().await.unwrap().unwrap().is_ok());
            assert!(responses.next().await.is_none());
        }
    };
    tokio::select! {
        _ = stuck => unreachable!("the append is blocked"),
        () = heartbeats => {}
    }
}

#[tokio::test]
async fn snapshot_arrives_intact() {
    let mut fixture = Fixture::new(Some(CLUSTER), Some(CLUSTER)).await;
    let mut client = fixture.client().await;
    // The content varies, so that the comparison detects shifted bytes.
    let bytes: Vec<u8> = (0..50_000_000_u32).map(|offset| offset.to_le_bytes()[1]).collect();
    let snapshot = snapshot_of(bytes.clone());

    let never_cancel = std::future::pending();
    let sent = client.full_snapshot(vote(1), snapshot, never_cancel, option()).await;

    assert_eq!(sent.unwrap().vote, vote(1));
    assert!(fixture.node.installed.lock().take() == Some(bytes));
}

#[tokio::test]
async fn snapshot_transfer_can_be_cancelled() {
    let mut fixture = Fixture::new(Some(CLUSTER), Some(CLUSTER)).await;
    let mut client = fixture.client().await;
    let snapshot = || snapshot_of(vec![1_u8; 5_000_000]);

    let closed = openraft::errors::ReplicationClosed::new("enough");
    let cancel_now = std::future::ready(closed);
    let cancelled = client.full_snapshot(vote(1), snapshot(), cancel_now, option()).await;
    assert!(cancelled.unwrap_err().to_string().contains("enough"));
    assert!(fixture.node.installed.lock().is_none());

    // The next transfer starts from the beginning.
    let never_cancel = std::future::pending();
    client.full_snapshot(vote(1), snapshot(), never_cancel, option()).await.unwrap();
    assert!(fixture.node.installed.lock().is_some());
}

#[tokio::test]
async fn server_joins_the_cluster_by_accepting_entries() {
    let mut fixture = Fixture::new(Some(CLUSTER), None).await;
    assert!(!fixture.network.peer_client().is_in_cluster(fixture.address).await.unwrap());
    assert_eq!(fixture.node.cluster_id(), None);

    let mut client = fixture.client().await;
    client.append_entries(entries(1..=1, 1), option()).await.unwrap().unwrap();

    assert_eq!(fixture.node.cluster_id(), Some(CLUSTER));
}

#[tokio::test]
async fn bootstrap_vote_reserves_the_server_without_joining_the_cluster() {
    let mut fixture = Fixture::new(Some(CLUSTER), None).await;
    let mut client = fixture.client().await;
    let request = VoteRequest::new(candidate(1), None);
    client.vote(request, option()).await.unwrap();
    assert_eq!(fixture.node.cluster_id(), None);

    // A candidate of another cluster, without address hints, TLS or a source address.
    let other_network = Network::new(
        LEADER,
        watch::channel(Some(CLUSTER + 1)).1,
        Arc::new(()),
        None,
        None,
        &Metrics::new(),
        &fixture.tasks,
    );
    let mut other = Fixture { network: other_network, ..fixture };
    // The follower reports that it is in a cluster, so that no other cluster tries to add it.
    let forwarder = other.network.peer_client();
    assert!(forwarder.is_in_cluster(other.address).await.unwrap());

    // Having voted, it rejects vote requests from other clusters for a while.
    let mut client = other.client().await;
    let request = VoteRequest::new(candidate(2), None);
    let rejected = client.vote(request, option()).await.unwrap_err();
    assert!(rejected.to_string().contains("just voted"), "{rejected}");
}

#[tokio::test]
async fn caller_without_a_cluster_is_rejected() {
    for follower_cluster in [None, Some(CLUSTER)] {
        let mut fixture = Fixture::new(None, follower_cluster).await;
        let mut client = fixture.client().await;

        let request = VoteRequest::new(candidate(1), None);
        let voted = client.vote(request, option()).await.unwrap_err();
        let appended = client.append_entries(entries(1..=1, 1), option()).await;

        for error in [voted.to_string(), appended.unwrap_err().to_string()] {
            assert!(error.contains("in no cluster yet"), "{error}");
        }
        assert_eq!(fixture.node.cluster_id(), follower_cluster);
    }
}

#[tokio::test]
async fn server_is_reached_at_its_new_address() {
    let mut fixture = Fixture::new(Some(CLUSTER), Some(CLUSTER)).await;
    let mut client = fixture.client().await;
    let request = || VoteRequest::new(candidate(1), None);
    client.vote(request(), option()).await.unwrap();

    // The follower restarts at a new address. In this test the leader learns the address from the
    // Raft log, not from gossip.
    let tasks = Tasks::new();
    let handler = handler(FOLLOWER, Arc::clone(&fixture.node) as _, &Metrics::new(), &tasks);
    fixture.address = listen(handler, &tasks).await;
    client.heartbeats.disconnect();

    let mut client = fixture.client().await;
    client.vote(request(), option()).await.unwrap();
    // The cached target was given the new address; no second one was created.
    assert_eq!(fixture.network.heartbeat_targets.len(), 1);
}

#[tokio::test]
async fn rejected_snapshot_is_reported_once() {
    let mut fixture = Fixture::new(Some(CLUSTER), Some(CLUSTER)).await;
    let link = fixture.client().await.snapshot.link().await.unwrap();
    let chunk = Request::SnapshotChunk(ByteString("ab".into()));
    let membership =
        Membership::new(vec![[FOLLOWER].into()], BTreeMap::from([(FOLLOWER, fixture.peer())]));
    let end = Request::SnapshotEnd {
        vote: vote(1),
        meta: SnapshotMetaOf::<Types> {
            last_log_id: Some(log_id::<Types>(1, LEADER, 5)),
            last_membership: openraft::StoredMembership::new(None, membership.unwrap()),
        },
        bytes: 2,
        // This is not the checksum of the chunk.
        checksum: 0,
    };

    link.call(&Request::SnapshotBegin).await.unwrap();
    link.call(&chunk).await.unwrap();
    // `end` fails on its checksum. The chunk then fails too, but that is not reported.
    for request in [end, chunk] {
        let response = link.call(&request).await.unwrap();
        assert!(matches!(response, Response::Failed(_)), "{response:?}");
    }

    let rejections = fixture.node.rejections.lock();
    assert!(matches!(&rejections[..], [reason] if reason.contains("checksum")), "{rejections:?}");
}

#[test]
fn outcomes_keep_their_wire_format() {
    use herald_store::Reply;
    use herald_store::catalog::CatalogError;

    let missing_service = CatalogError::MissingService { node: "n".into() };
    let name_taken = CatalogError::NodeNameTaken { name: "n".into(), owner: "o".into() };
    let replies = vec![Reply::Condition(true)];
    // The first byte is the variant of `Outcome`. Its fields follow, each string with a length
    // prefix.
    for (outcome, bytes) in [
        (Outcome::applied(Index(7)), &b"\0\x07\0"[..]),
        (Outcome::Refused(missing_service.into()), b"\x01\0\0\x01n"),
        (Outcome::Refused(name_taken.into()), b"\x01\0\x01\x01n\x01o"),
        (Outcome::Applied { index: Index(7), replies }, b"\0\x07\x01\0\x01"),
    ] {
        let read = |bytes| postcard::from_bytes::<Outcome>(bytes);
        assert_eq!(read(bytes).unwrap(), outcome);
        // No truncated encoding is valid.
        assert!((0..bytes.len()).all(|end| read(&bytes[..end]).is_err()));
        assert_eq!(postcard::to_stdvec(&outcome).unwrap(), bytes);
    }
}

#[test]
fn errors_and_consistency_modes_keep_their_wire_format() {
    fn encoded(value: &impl serde::Serialize) -> Vec<u8> {
        postcard::to_stdvec(value).unwrap()
    }

    let limit = Duration::from_secs(5);
    // In postcard, the variant's index comes first, then its fields. Integers are varints: 300 is
    // `0xac, 2`. A duration is its seconds and its nanoseconds.
    assert_eq!(encoded(&ProposeError::Busy { limit: 300 }), [0, 0xac, 2]);
    assert_eq!(encoded(&ProposeError::Deadline { limit }), [1, 5, 0]);
    assert_eq!(encoded(&ProposeError::NoLeader), [2]);
    let too_large = ProposeError::TooLarge { bytes: 9, limit: 8 };
    assert_eq!(encoded(&too_large), [3, 9, 8]);
    assert_eq!(postcard::from_bytes(&[3, 9, 8]), Ok(too_large));
    let backlog = ProposeError::Backlog { max_bytes: 9 };
    assert_eq!(encoded(&backlog), [4, 9]);
    assert_eq!(postcard::from_bytes(&[4, 9]), Ok(backlog));
    assert!(postcard::from_bytes::<ProposeError>(&[5]).is_err());
    assert_eq!(encoded(&[FreshnessError::NoLeader, FreshnessError::NotReady]), [0, 1]);

    let all = [Consistency::Default, Consistency::Consistent, Consistency::Stale];
    // 8, 5 and 7 below are the indexes of the variants of `Request`.
    assert_eq!(encoded(&all.map(Request::ReadIndex)), [8, 0, 8, 1, 8, 2]);
    assert_eq!(encoded(&Request::SnapshotChunk(ByteString("ab".into()))), b"\x05\x02ab");
    assert_eq!(encoded(&Request::Propose(vec![Proposal("ab".into())])), b"\x07\x01\x02ab");
}
