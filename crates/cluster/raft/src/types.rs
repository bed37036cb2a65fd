//! herald's type configuration for openraft: server ids, addresses and log entry payloads.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use derive_more::Display;
use openraft::raft::AppendError;
use serde::{Deserialize, Serialize};

use herald_store::Outcome;
use herald_types::{Index, NodeId};

use crate::RecoveryProof;

openraft::declare_raft_types!(
    /// The openraft type configuration.
    pub Types:
        D = Proposal,
        R = ApplyResult,
        NodeId = ServerId,
        Node = Peer,
);

pub(super) type LogId = openraft::alias::LogIdOf<Types>;
pub(super) type Vote = openraft::alias::VoteOf<Types>;
pub(super) type Entry = openraft::alias::EntryOf<Types>;
pub(super) type SnapshotMeta = openraft::alias::SnapshotMetaOf<Types>;
pub(super) type StoredMembership = openraft::alias::StoredMembershipOf<Types>;
pub(super) type AppendRequest = openraft::raft::AppendEntriesRequest<Types>;
pub(super) type AppendResult = openraft::raft::AppendResult<Types>;
pub(super) type VoteRequest = openraft::raft::VoteRequest<Types>;
pub(super) type VoteResponse = openraft::raft::VoteResponse<Types>;
pub(super) type TransferRequest = openraft::raft::TransferLeaderRequest<Types>;
pub(super) type TransferResponse = openraft::raft::TransferLeaderResponse<Types>;
pub(super) type SnapshotResponse = openraft::raft::SnapshotResponse<Types>;

/// A follower's response to entries or to a heartbeat.
///
/// This is sent between servers, so the order of the variants is fixed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum AppendResponse {
    /// The follower's log matches the leader's up to the request's last entry, and is durable.
    Success,
    /// The follower's log does not have the entry that precedes the request's entries.
    Conflict,
    /// The follower has seen this later vote, so the sender is no longer the leader.
    HigherVote(Vote),
    /// The follower may have lost its log. It accepts nothing until the leader has admitted it.
    NotAdmitted(Incarnation),
}

/// A random number that distinguishes one run of a server from the next.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Incarnation(pub(super) u128);

/// The leader's permission for a server that started without a complete log to acknowledge its
/// entries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Admission {
    /// The run of the server that asked to be admitted. The admission is not valid for a later run.
    pub(super) incarnation: Incarnation,
    /// The leader and its term.
    pub(super) leader: Vote,
    /// The index of the blank entry that the leader has committed to confirm its leadership. It
    /// comes after every entry that the admitted server can have acknowledged before it lost its
    /// log.
    pub(super) entry: u64,
    /// The proofs of the cluster's recoveries. The admitted server needs them, because every server
    /// of the cluster announces them.
    pub(super) recovery_proofs: Vec<RecoveryProof>,
}

impl From<AppendResult> for AppendResponse {
    fn from(result: AppendResult) -> Self {
        match result {
            Ok(_) => Self::Success,
            // openraft's hint at where the logs diverge is not sent. The leader finds the last
            // common entry by bisection instead.
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }
}

/// A server's id in Raft, which is its node id.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
// `Display` and `Debug` both print the node id.
#[derive(Display, derive_more::Debug)]
#[display("{}", NodeId::from_u128(self.0))]
#[debug("{}", NodeId::from_u128(self.0))]
pub struct ServerId(pub u128);

impl From<NodeId> for ServerId {
    fn from(id: NodeId) -> Self {
        Self(id.as_u128())
    }
}

/// The name and address of a server, as recorded in the Raft log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    /// The server's node name.
    pub name: String,
    /// The last recorded address of its server port (8300). Gossip may have a newer one.
    pub address: SocketAddr,
}

/// How responsive and up to date another server is, as seen by the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Contact {
    /// Whether the server is currently responding.
    pub responsive: bool,
    /// Time since its last response; `None` before the first.
    pub since_response: Option<Duration>,
    /// The highest index known to be replicated to it; `None` if not known yet.
    pub matched: Option<Index>,
    /// Whether the server responds to the leader, but has been unable to call it for 4 s.
    pub cannot_call: bool,
}

/// A server's response to an identity request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The server's name and address.
    pub peer: Peer,
    /// How the server relates to this server's cluster.
    pub relation: ClusterRelation,
    /// Whether the server is about to leave its cluster permanently.
    pub leaving: bool,
}

/// How another server relates to this server's cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterRelation {
    /// It has proved that it is in the same cluster. Only in this case are the other fields of its
    /// `Identity` authenticated.
    SameCluster,
    /// It is in no cluster.
    NoCluster,
    /// It is in another cluster, or cannot prove that it is in this one.
    OtherCluster,
}

/// A command as encoded by `herald_store::stored`. It is encoded once, and the same bytes go on the
/// wire and on every server's disk.
#[derive(Clone, Debug, Display, PartialEq, Eq, Serialize, Deserialize)]
#[display("a command of {} bytes", _0.len())]
pub struct Proposal(pub Bytes);

/// Maximum servers in a cluster, including learners. A membership entry with more is rejected.
pub(super) const MAX_SERVERS: usize = 64;

/// The outcome of applying an entry; `None` if it is not a command. It is never sent in this form,
/// but openraft requires it to be serialisable.
#[derive(Clone, Debug, Display, PartialEq, Eq, Serialize, Deserialize)]
#[display("{_0:?}")]
pub struct ApplyResult(pub(super) Option<Outcome>);

/// A server's current term and last log index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct LogPosition {
    /// The current term.
    pub(super) term: u64,
    /// The index of the last log entry.
    pub(super) index: u64,
}
