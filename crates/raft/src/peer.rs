//! The interface between servers, whatever carries the messages: `network` decodes and asks, the node
//! behind it answers.

use std::io;
use std::net::{IpAddr, SocketAddr};

use async_trait::async_trait;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use herald_store::Outcome;
use herald_types::{Consistency, Index};

use super::snapshots::{Image, PartialSnapshot};
use super::types::{
    AppendRequest, AppendResponse, Newest, Peer, ServerId, SnapshotMeta, SnapshotResponse,
    TransferRequest, TransferResponse, Vote, VoteRequest, VoteResponse,
};
use super::{FreshError, Identity, ProposeError};

/// A failure of the node itself, as text: it has stopped, or its storage failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(super) struct NodeFailure(pub(super) String);

/// A server's description of itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Introduction {
    /// Its name, and where it takes connections.
    pub(super) peer: Peer,
    /// Whether it is about to leave its cluster for good.
    pub(super) leaving: bool,
}

/// The answers of one server.
#[async_trait]
pub(super) trait Answers: Send + Sync + 'static {
    /// Entries of the leader, or its heartbeat.
    async fn append(&self, request: AppendRequest) -> Result<AppendResponse, NodeFailure>;

    /// A candidate asks for this server's vote; with `before`, whether it would get it (pre-vote).
    async fn vote(&self, request: VoteRequest, before: bool) -> Result<VoteResponse, NodeFailure>;

    /// Where the octets of a snapshot that server `from` sends are to be kept until it is whole. If
    /// `from` leads, as far as this server knows, another sender's unfinished snapshot makes room.
    ///
    /// # Errors
    /// There is no room, or one is being received already.
    fn incoming(&self, from: ServerId) -> Result<PartialSnapshot, NodeFailure>;

    /// A snapshot of the leader has arrived whole.
    async fn install(
        &self,
        vote: Vote,
        meta: SnapshotMeta,
        image: Image,
    ) -> Result<SnapshotResponse, NodeFailure>;

    /// The leader gives its place to another server.
    async fn transfer(&self, request: TransferRequest) -> Result<TransferResponse, NodeFailure>;

    /// A follower forwards commands in their stored form, in this order. One result each.
    async fn propose(&self, commands: Vec<Bytes>) -> Vec<Result<Outcome, ProposeError>>;

    /// A follower asks for the position that a read must have seen.
    async fn read_index(&self, consistency: Consistency) -> Result<Index, FreshError>;

    /// The cluster that this server is in; `None` before it has entered one.
    fn cluster(&self) -> Option<u128>;

    /// Enters a cluster whose leader has given this server a part of its log.
    ///
    /// # Errors
    /// It is in another one, or cannot keep that.
    async fn enter(&self, cluster: u128) -> Result<(), NodeFailure>;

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

/// Failure to get an answer from another server.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum AskError {
    /// Nothing was sent, so nothing was done.
    #[error("{0}")]
    NotSent(String),
    /// It was sent, and may have been carried out.
    #[error("{0}")]
    Unknown(String),
}

/// The questions of a server to another one: the calling side of the last methods of [`Answers`].
#[async_trait]
pub(super) trait Asks: Send + Sync + 'static {
    /// Forwards commands to the server that is taken for the leader. One result each.
    async fn propose(
        &self,
        leader: ServerId,
        address: SocketAddr,
        commands: Vec<Bytes>,
    ) -> Result<Vec<Result<Outcome, ProposeError>>, AskError>;

    /// Asks for the position that a read must have seen.
    async fn read_index(
        &self,
        leader: ServerId,
        address: SocketAddr,
        consistency: Consistency,
    ) -> Result<Result<Index, FreshError>, AskError>;

    /// Whether the server there is in a cluster.
    async fn is_in_cluster(&self, address: SocketAddr) -> io::Result<bool>;

    /// Asks server `id` there for its identity, without telling it of this server's cluster.
    async fn identify(&self, id: ServerId, address: SocketAddr) -> io::Result<Identity>;
}
