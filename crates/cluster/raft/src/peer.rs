//! The server-to-server interface, independent of the transport. The `network` module decodes
//! requests, and the local Raft node handles them.

use std::error::Error;
use std::io;
use std::net::{IpAddr, SocketAddr};

use async_trait::async_trait;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use herald_store::Outcome;
use herald_types::{Consistency, Index};

use super::snapshots::{PartialSnapshot, SnapshotImage};
use super::types::{
    Admission, AppendRequest, AppendResponse, LogPosition, Peer, ServerId, SnapshotMeta,
    SnapshotResponse, TransferRequest, TransferResponse, Vote, VoteRequest, VoteResponse,
};
use super::{FreshnessError, Identity, ProposeError};

/// Why the Raft node did not handle a request. The message is sent to the server that made it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum NodeFailure {
    /// A server with an incomplete log takes no part in an election. The log counts as incomplete
    /// from a start without a log until the server has caught up, because the server may have lost
    /// entries that it once acknowledged.
    #[error("this server has not caught up with the committed log")]
    NotCaughtUp,
    #[error("a leadership transfer was claimed by a server that is not a voter")]
    TransferByNonVoter,
    #[error("this server is in another cluster")]
    OtherCluster,
    #[error("the disk of this server is full")]
    DiskFull,
    #[error("the entries contradict the committed log")]
    ConflictingEntries,
    #[error("this server has not been admitted yet")]
    NotAdmitted,
    #[error("the snapshot has no last log id")]
    SnapshotWithoutLogId,
    #[error("the snapshot is newer than its sender")]
    SnapshotTooNew,
    #[error("the snapshot contradicts the committed log")]
    ConflictingSnapshot,
    /// openraft has stopped, or the storage has failed, with this message.
    #[error("{0}")]
    Internal(String),
}

/// A server's description of itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ServerInfo {
    /// The server's name and address.
    pub(super) peer: Peer,
    /// Whether the server is about to leave its cluster permanently.
    pub(super) leaving: bool,
}

/// Handles requests from other servers.
#[async_trait]
pub(super) trait PeerService: Send + Sync + 'static {
    /// Handles entries or a heartbeat from the leader.
    async fn append(&self, request: AppendRequest) -> Result<AppendResponse, NodeFailure>;

    /// Handles a candidate's vote request, or its pre-vote request if `pre_vote` is set.
    async fn vote(&self, request: VoteRequest, pre_vote: bool)
    -> Result<VoteResponse, NodeFailure>;

    /// Handles the leader's admission of this server, which this server has requested by responding
    /// with [`AppendResponse::NotAdmitted`].
    async fn admit(&self, admission: Admission) -> Result<(), NodeFailure>;

    /// Records that a follower has been able to call this server.
    fn check_in(&self, from: ServerId);

    /// Creates the buffer for a snapshot being received from `from`. If `from` is the known leader,
    /// an unfinished snapshot from another sender is discarded.
    ///
    /// # Errors
    /// There is no space, or another snapshot is already being received.
    fn begin_snapshot(&self, from: ServerId) -> Result<PartialSnapshot, NodeFailure>;

    /// Installs a snapshot that has been received completely.
    async fn install_snapshot(
        &self,
        vote: Vote,
        meta: SnapshotMeta,
        image: SnapshotImage,
    ) -> Result<SnapshotResponse, NodeFailure>;

    /// Reports why entries or a snapshot from another server were not accepted.
    fn report_rejection(&self, error: &dyn Error);

    /// Handles a leadership transfer.
    async fn transfer_leadership(
        &self,
        request: TransferRequest,
    ) -> Result<TransferResponse, NodeFailure>;

    /// Proposes encoded commands forwarded by a follower, in order. Returns one result per command.
    async fn propose(&self, commands: Vec<Bytes>) -> Vec<Result<Outcome, ProposeError>>;

    /// Returns the Raft index up to which a follower must apply the log before it serves a read.
    async fn read_index(&self, consistency: Consistency) -> Result<Index, FreshnessError>;

    /// Returns this server's cluster id, or `None` before it has joined a cluster.
    fn cluster_id(&self) -> Option<u128>;

    /// Joins the cluster whose leader has sent this server part of its log.
    ///
    /// # Errors
    /// This server belongs to another cluster, or cannot persist the id.
    async fn join_cluster(&self, cluster: u128) -> Result<(), NodeFailure>;

    /// Returns whether this server has a log, and so belongs to a cluster. Having voted is not
    /// enough.
    fn is_initialized(&self) -> bool;

    /// Returns this server's description of itself.
    fn server_info(&self) -> ServerInfo;

    /// Returns this server's current term and last log index.
    fn log_position(&self) -> LogPosition;

    /// Returns whether another server of the cluster has the IP address `address`.
    fn is_member(&self, address: IpAddr) -> bool;
}

/// Failure to get a response from another server.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum PeerError {
    /// The request was not sent, so it had no effect.
    #[error("{0}")]
    NotSent(String),
    /// The request was sent and may have been executed.
    #[error("{0}")]
    Unknown(String),
}

/// Sends requests to other servers. This covers forwarded writes, reads, admissions and
/// identity requests; openraft sends the replication and election requests itself.
#[async_trait]
pub(super) trait PeerClient: Send + Sync + 'static {
    /// Forwards commands to the presumed leader. The outer error means that the leader has not
    /// responded. Otherwise there is one result per command.
    async fn propose(
        &self,
        leader: ServerId,
        address: SocketAddr,
        commands: Vec<Bytes>,
    ) -> Result<Vec<Result<Outcome, ProposeError>>, PeerError>;

    /// Asks the leader for the Raft index up to which the log must be applied before a read is
    /// served. The outer error means that the leader has not responded, and the inner one is the
    /// leader's refusal.
    async fn read_index(
        &self,
        leader: ServerId,
        address: SocketAddr,
        consistency: Consistency,
    ) -> Result<Result<Index, FreshnessError>, PeerError>;

    /// Admits a server that has started without a complete log.
    async fn admit(
        &self,
        id: ServerId,
        address: SocketAddr,
        admission: Admission,
    ) -> Result<(), PeerError>;

    /// Shows the leader that this server can call it.
    async fn check_in(&self, leader: ServerId, address: SocketAddr) -> Result<(), PeerError>;

    /// Returns whether the server at `address` belongs to a cluster.
    async fn is_in_cluster(&self, address: SocketAddr) -> io::Result<bool>;

    /// Requests the identity of server `id` at `address`, without revealing this server's cluster
    /// id.
    async fn identify(&self, id: ServerId, address: SocketAddr) -> io::Result<Identity>;
}
