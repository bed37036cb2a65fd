//! The messages between servers, and their postcard encoding.
//!
//! The first message in each direction starts with the protocol version, so that a server of any
//! version can tell which version its peer uses.

use std::io;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use strum::IntoStaticStr;

use herald_store::Outcome;
use herald_types::Consistency;

use super::identity::{Challenge, Proof};
use super::{bounded, frame, split};
use crate::peer::ServerInfo;
use crate::types::{
    Admission, AppendRequest, AppendResponse, Proposal, ServerId, SnapshotMeta, SnapshotResponse,
    TransferRequest, TransferResponse, Vote, VoteRequest, VoteResponse,
};
use crate::{FreshnessError, ProposeError};

/// The protocol version. A server accepts no other.
pub(super) const VERSION: u16 = 2;

/// Size of one snapshot chunk.
pub(super) const SNAPSHOT_CHUNK_BYTES: usize = 256 << 10;
/// Maximum snapshot chunks in flight.
pub(super) const MAX_CHUNKS_IN_FLIGHT: usize = 8;

/// Approximate size of a request without its entries, commands or snapshot bytes.
const REQUEST_OVERHEAD_BYTES: usize = 128;
/// Approximate size of a forwarded command's length prefix.
const COMMAND_OVERHEAD_BYTES: usize = 8;

/// The purpose of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub(super) enum Purpose {
    /// Log entries, in order.
    Log,
    /// Heartbeats, votes and leadership transfers: short messages that must not wait behind others.
    #[strum(serialize = "signs")]
    Heartbeats,
    /// Snapshots, one at a time.
    Snapshot,
    /// Commands and reads that a follower forwards to the leader.
    #[strum(serialize = "asks")]
    Forwarding,
    /// Asks whether the server is in a cluster. The connection closes after the handshake.
    Inquiry,
    /// Requests the server's identity, with a proof that a caller who knows the cluster id can
    /// verify. The connection closes after the handshake.
    Identity(Challenge),
}

impl Purpose {
    /// Returns the metric label value.
    pub(super) fn as_str(self) -> &'static str {
        self.into()
    }

    /// Returns whether the connection closes after the handshake. On such a connection, neither
    /// side reveals its cluster id.
    pub(super) fn is_handshake_only(self) -> bool {
        matches!(self, Self::Inquiry | Self::Identity(_))
    }
}

/// The caller's handshake message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Hello {
    /// The caller's cluster id; `None` before it has one.
    pub(super) cluster: Option<u128>,
    /// The caller.
    pub(super) from: ServerId,
    /// The server that the caller expects; `None` if it knows only an address.
    pub(super) to: Option<ServerId>,
    /// The purpose of the connection.
    pub(super) purpose: Purpose,
}

/// The called server's handshake message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Welcome {
    /// The connection is accepted, and requests may follow.
    Accepted {
        /// The server's id.
        id: ServerId,
        /// The server's cluster id, if the caller sent its own.
        cluster: Option<u128>,
        /// Whether the server has a log, or has just voted in a bootstrap election.
        initialized: bool,
    },
    /// The connection is rejected, for this reason.
    Rejected(String),
    /// The response to [`Purpose::Identity`].
    Identity {
        /// The server's description of itself.
        info: ServerInfo,
        /// Whether the server has a log, or has just voted in a bootstrap election.
        initialized: bool,
        /// Proof that the server knows its cluster id; `None` before it has one.
        proof: Option<Proof>,
    },
}

/// A numbered message. A request and its response have the same number.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Envelope<T> {
    pub(super) number: u64,
    pub(super) body: T,
}

/// A request from one server to another.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Request {
    /// A liveness check, answered immediately whatever else is in flight.
    Ping,
    /// Entries, or a heartbeat.
    Append(#[serde(deserialize_with = "bounded::append")] AppendRequest),
    /// A vote or pre-vote request.
    Vote { request: VoteRequest, pre_vote: bool },
    /// A leadership transfer.
    Transfer(TransferRequest),
    /// Starts a snapshot transfer.
    SnapshotBegin,
    /// The next chunk of the snapshot.
    SnapshotChunk(ByteString),
    /// Completes the snapshot transfer. `bytes` and `checksum` are the size and the CRC-32C of the
    /// whole snapshot.
    SnapshotEnd { vote: Vote, meta: SnapshotMeta, bytes: u64, checksum: u32 },
    /// Commands forwarded by a follower.
    Propose(#[serde(deserialize_with = "bounded::commands")] Vec<Proposal>),
    /// Asks the leader for the Raft index up to which the log must be applied before a read is
    /// served.
    ReadIndex(#[serde(with = "WireConsistency")] Consistency),
    /// Admits a server that has started without a complete log.
    Admit(Admission),
    /// Shows the leader that the sender can call it.
    CheckIn,
}

impl Request {
    /// Returns the metric label value.
    pub(super) fn as_str(&self) -> &'static str {
        match self {
            Self::Ping => "ping",
            Self::Append(request) if request.entries.is_empty() => "heartbeat",
            Self::Append(_) => "append",
            Self::Vote { pre_vote: true, .. } => "pre_vote",
            Self::Vote { .. } => "vote",
            Self::Transfer(_) => "transfer",
            Self::SnapshotBegin | Self::SnapshotChunk(_) | Self::SnapshotEnd { .. } => "snapshot",
            Self::Propose(_) => "propose",
            Self::ReadIndex(_) => "read_index",
            Self::Admit(_) => "admit",
            Self::CheckIn => "check_in",
        }
    }

    /// Returns the approximate encoded size.
    pub(super) fn approximate_size(&self) -> usize {
        let payload_bytes: usize = match self {
            Self::Append(request) => request.entries.iter().map(split::entry_size).sum(),
            Self::Propose(commands) => {
                commands.iter().map(|command| command.0.len() + COMMAND_OVERHEAD_BYTES).sum()
            }
            Self::SnapshotChunk(bytes) => bytes.0.len(),
            _ => 0,
        };
        REQUEST_OVERHEAD_BYTES + payload_bytes
    }

    /// Returns the sender's term, if the request carries one.
    pub(super) fn term(&self) -> Option<u64> {
        match self {
            Self::Append(request) => Some(request.vote.leader_id.term),
            Self::Vote { request, .. } => Some(request.vote.leader_id.term),
            Self::Transfer(request) => Some(request.from_leader().leader_id.term),
            Self::SnapshotEnd { vote, .. } => Some(vote.leader_id.term),
            Self::Admit(admission) => Some(admission.leader.leader_id.term),
            Self::Ping
            | Self::CheckIn
            | Self::SnapshotBegin
            | Self::SnapshotChunk(_)
            | Self::Propose(_)
            | Self::ReadIndex(_) => None,
        }
    }
}

impl Response {
    /// Returns the responder's term, if the response carries one.
    pub(super) fn term(&self) -> Option<u64> {
        let vote = match self {
            Self::Append(AppendResponse::HigherVote(vote)) => vote,
            Self::Vote(response) => &response.vote,
            Self::SnapshotEnd(response) => &response.vote,
            _ => return None,
        };
        Some(vote.leader_id.term)
    }
}

/// The response to a [`Request`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Response {
    Pong,
    Append(AppendResponse),
    Vote(VoteResponse),
    Transfer(TransferResponse),
    /// The snapshot's bytes so far have been stored.
    SnapshotAck,
    SnapshotEnd(SnapshotResponse),
    /// One result for each forwarded command, in order.
    Propose(Vec<Result<Outcome, ProposeError>>),
    ReadIndex(Result<u64, FreshnessError>),
    /// The server has not executed the request, for this reason. For example, it has stopped, its
    /// storage has failed, or it refuses the request.
    Failed(String),
    /// The request has been executed, and has no other result.
    Done,
}

/// Bytes that serialise as one byte string.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ByteString(pub(super) Bytes);

/// Fixes the order of the variants of [`Consistency`] on the wire.
#[derive(Serialize, Deserialize)]
#[serde(remote = "Consistency")]
enum WireConsistency {
    Default,
    Consistent,
    Stale,
}

/// Appends `message` to `out` as a frame.
///
/// # Errors
/// The message is too large.
pub(super) fn encode_into<T: Serialize>(out: &mut Vec<u8>, message: &T) -> io::Result<()> {
    frame::append_frame(out, |out| postcard::to_extend(message, out).map_err(io::Error::other))
}

/// Decodes a message.
///
/// # Errors
/// The frame is not a valid message, or has trailing bytes.
pub(super) fn decode<T: DeserializeOwned>(frame: &[u8]) -> io::Result<T> {
    let reason = match postcard::take_from_bytes(frame) {
        Ok((message, [])) => return Ok(message),
        Ok((_, rest)) => format!("{} trailing bytes after a message", rest.len()),
        Err(error) => format!("invalid message: {error}"),
    };
    Err(invalid_data(&reason))
}

/// Encodes a handshake message, prefixed with `version`.
///
/// # Errors
/// The message is too large.
pub(super) fn encode_handshake<T: Serialize>(version: u16, message: &T) -> io::Result<Vec<u8>> {
    let mut out = Vec::new();
    frame::append_frame(&mut out, |mut out| {
        out.extend_from_slice(&version.to_be_bytes());
        postcard::to_extend(message, out).map_err(io::Error::other)
    })?;
    Ok(out)
}

/// The peer's handshake message, if its version is supported.
#[derive(Debug)]
pub(super) enum Handshake<T> {
    /// A message of this version.
    Supported(T),
    /// A message of another version, which cannot be decoded.
    OtherVersion(u16),
}

/// Decodes the peer's handshake message.
///
/// # Errors
/// The frame is not a valid handshake.
pub(super) fn decode_handshake<T: DeserializeOwned>(frame: &[u8]) -> io::Result<Handshake<T>> {
    let Some((version, rest)) = frame.split_first_chunk() else {
        return Err(invalid_data("a handshake without a version"));
    };
    match u16::from_be_bytes(*version) {
        VERSION => decode(rest).map(Handshake::Supported),
        other => Ok(Handshake::OtherVersion(other)),
    }
}

pub(super) fn invalid_data(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}
