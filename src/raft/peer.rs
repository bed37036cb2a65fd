//! What a server answers to other servers, whatever carries the messages: `network` decodes and
//! asks, the node behind it answers.

use std::io;
use std::net::{IpAddr, SocketAddr};

use bytes::Bytes;
use openraft::alias::{SnapshotMetaOf, VoteOf};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use serde::{Deserialize, Serialize};

use crate::rpc::BoxFuture;
use crate::store::Outcome;
use crate::types::{Consistency, Index};

use super::snapshots::{Image, PartialSnapshot};
use super::types::{Peer, ServerId, Types};
use super::{FreshError, Identity, ProposeError};

/// A failure of the node itself, as text: it has stopped, or its storage failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(super) struct NodeFailure(pub(super) String);

/// The newest numbers that a server has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Newest {
    /// Term that it is in.
    pub(super) term: u64,
    /// Position of the last entry of its log.
    pub(super) index: u64,
}

/// What a server says of itself to whoever asks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Introduction {
    /// Its name, and where it takes connections.
    pub(super) peer: Peer,
    /// Whether it is about to leave its cluster for good.
    pub(super) leaving: bool,
}

/// The answers of one server.
pub(super) trait Answers: Send + Sync + 'static {
    /// Entries of the leader, or its heartbeat.
    fn append(
        &self,
        request: AppendEntriesRequest<Types>,
    ) -> BoxFuture<'_, Result<AppendEntriesResponse<Types>, NodeFailure>>;

    /// A candidate asks for this server's vote; with `before`, whether it would get it (pre-vote).
    fn vote(
        &self,
        request: VoteRequest<Types>,
        before: bool,
    ) -> BoxFuture<'_, Result<VoteResponse<Types>, NodeFailure>>;

    /// Where the octets of a snapshot that server `from` sends are to be kept until it is whole. If
    /// that leads, as far as this server knows, an unfinished one of somebody else makes room.
    ///
    /// # Errors
    /// There is no room, or one is being received already.
    fn incoming(&self, from: ServerId) -> Result<PartialSnapshot, NodeFailure>;

    /// A snapshot of the leader has arrived whole.
    fn install(
        &self,
        vote: VoteOf<Types>,
        meta: SnapshotMetaOf<Types>,
        image: Image,
    ) -> BoxFuture<'_, Result<SnapshotResponse<Types>, NodeFailure>>;

    /// The leader gives its place to another server.
    fn transfer(
        &self,
        request: TransferLeaderRequest<Types>,
    ) -> BoxFuture<'_, Result<TransferLeaderResponse<Types>, NodeFailure>>;

    /// A follower forwards commands in their stored form, in this order. One result each.
    fn propose(&self, commands: Vec<Bytes>) -> BoxFuture<'_, Vec<Result<Outcome, ProposeError>>>;

    /// A follower asks for the position that a read must have seen.
    fn read_index(&self, consistency: Consistency) -> BoxFuture<'_, Result<Index, FreshError>>;

    /// The cluster that this server is in; `None` before it has entered one.
    fn cluster(&self) -> Option<u128>;

    /// Enters a cluster whose leader has given this server a part of its log.
    ///
    /// # Errors
    /// It is in another one, or cannot keep that.
    fn enter(&self, cluster: u128) -> BoxFuture<'_, Result<(), NodeFailure>>;

    /// Whether this server has a log, so that it is a part of a cluster already. A vote that it has
    /// given makes it none.
    fn is_initialized(&self) -> bool;

    /// What this server says of itself.
    fn introduction(&self) -> Introduction;

    /// What this server has counted up to.
    fn newest(&self) -> Newest;

    /// Whether another server of the cluster is at that address.
    fn is_member(&self, address: IpAddr) -> bool;
}

/// Why another server gave no answer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum AskError {
    /// Nothing was sent, so nothing was done.
    #[error("{0}")]
    NotSent(String),
    /// It was sent; whether it was done nobody knows.
    #[error("{0}")]
    Unknown(String),
}

/// What a server asks of another one for those who have asked it: the other side of the last
/// methods of [`Answers`].
pub(super) trait Asks: Send + Sync + 'static {
    /// Forwards commands to the server that is taken for the leader. One result each.
    fn propose(
        &self,
        leader: ServerId,
        address: SocketAddr,
        commands: Vec<Bytes>,
    ) -> BoxFuture<'_, Result<Vec<Result<Outcome, ProposeError>>, AskError>>;

    /// Asks for the position that a read must have seen.
    fn read_index(
        &self,
        leader: ServerId,
        address: SocketAddr,
        consistency: Consistency,
    ) -> BoxFuture<'_, Result<Result<Index, FreshError>, AskError>>;

    /// Whether the server there is in a cluster.
    fn is_in_cluster(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<bool>>;

    /// Calls server `id` there and asks who it is, without telling it of this server's cluster.
    fn identify(&self, id: ServerId, address: SocketAddr) -> BoxFuture<'_, io::Result<Identity>>;
}
