//! The types that herald gives openraft: servers, and the content of log entries.

use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use derive_more::Display;
use serde::{Deserialize, Serialize};

use herald_store::Outcome;
use herald_types::{Index, NodeId};

openraft::declare_raft_types!(
    /// The types of this program's log.
    pub Types:
        D = Proposal,
        R = Reply,
        NodeId = ServerId,
        Node = Peer,
);

pub(super) type LogId = openraft::alias::LogIdOf<Types>;
pub(super) type Vote = openraft::alias::VoteOf<Types>;
pub(super) type Entry = openraft::alias::EntryOf<Types>;
pub(super) type SnapshotMeta = openraft::alias::SnapshotMetaOf<Types>;
pub(super) type StoredMembership = openraft::alias::StoredMembershipOf<Types>;
pub(super) type AppendRequest = openraft::raft::AppendEntriesRequest<Types>;
pub(super) type AppendResponse = openraft::raft::AppendEntriesResponse<Types>;
pub(super) type VoteRequest = openraft::raft::VoteRequest<Types>;
pub(super) type VoteResponse = openraft::raft::VoteResponse<Types>;
pub(super) type TransferRequest = openraft::raft::TransferLeaderRequest<Types>;
pub(super) type TransferResponse = openraft::raft::TransferLeaderResponse<Types>;
pub(super) type SnapshotResponse = openraft::raft::SnapshotResponse<Types>;

/// The id of a server in the log: the id of its node.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ServerId(pub u128);

impl fmt::Display for ServerId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        NodeId::from_u128(self.0).fmt(formatter)
    }
}

impl fmt::Debug for ServerId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, formatter)
    }
}

impl From<NodeId> for ServerId {
    fn from(id: NodeId) -> Self {
        Self(id.as_u128())
    }
}

/// The name and address of a server in the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    /// Name of its node.
    pub name: String,
    /// Where it took connections (port 8300) when it was last written down. Gossip may know better.
    pub address: SocketAddr,
}

/// How another server has answered the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Contact {
    /// Whether it answers now.
    pub answers: bool,
    /// Time since its last answer; `None` before the first.
    pub silent: Option<Duration>,
    /// How far it has got with the log; `None` if that is unknown yet.
    pub matched: Option<Index>,
}

/// The answer of a server that was asked for its identity.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// Its name, and where it takes connections.
    pub peer: Peer,
    /// How it stands to the cluster of this server.
    pub standing: ClusterRelation,
    /// Whether it is about to leave its cluster for good.
    pub leaving: bool,
}

/// How another server stands to the cluster of this one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterRelation {
    /// It has proven that it is in the same cluster. Only then the rest of what it says is proven.
    Proven,
    /// It is in no cluster.
    Free,
    /// It is in another cluster, or cannot prove that it is in this one.
    Foreign,
}

/// A command in its stored form (`store::stored`): encoded once, then the same octets on the wire
/// and on the disk of every server.
#[derive(Clone, Debug, Display, PartialEq, Eq, Serialize, Deserialize)]
#[display("a command of {} octets", _0.len())]
pub struct Proposal(#[serde(with = "octet_string")] pub Bytes);

/// Serialises [`Bytes`] as one string, not octet by octet.
pub(super) mod octet_string {
    use bytes::Bytes;
    use serde::{Deserialize, Deserializer, Serializer};

    pub(crate) fn serialize<S: Serializer>(octets: &Bytes, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_bytes(octets)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Bytes, D::Error> {
        <&[u8]>::deserialize(from).map(Bytes::copy_from_slice)
    }
}

/// Servers of one cluster, voters or not. A membership entry lists all of them, and is refused if it
/// has more.
pub(super) const SERVERS_MAX: usize = 64;

/// The outcome of an entry; `None` if the entry is no command. It is never sent in this form, but
/// openraft wants it to be serialisable.
#[derive(Clone, Debug, Display, PartialEq, Eq, Serialize, Deserialize)]
#[display("{_0:?}")]
pub struct Reply(pub(super) Option<Outcome>);

/// The newest numbers that a server has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Newest {
    /// Term that it is in.
    pub(super) term: u64,
    /// Position of the last entry of its log.
    pub(super) index: u64,
}
