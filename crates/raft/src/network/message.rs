//! The messages between servers, and their octets (postcard).
//!
//! The first message each way begins with the version of all others, so that it can be read by
//! servers of every version.

use std::io;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use strum::IntoStaticStr;

use herald_store as store;
use herald_store::Outcome;
use herald_store::catalog::Refusal;
use herald_types::{Consistency, Index};

use super::identity::{Challenge, Proof};
use super::{bounded, frame, split};
use crate::peer::Introduction;
use crate::types::{
    AppendRequest, AppendResponse, Proposal, ServerId, SnapshotMeta, SnapshotResponse,
    TransferRequest, TransferResponse, Vote, VoteRequest, VoteResponse, octet_string,
};
use crate::{FreshError, ProposeError};

/// Version of these messages. A server takes in no other one.
pub(super) const VERSION: u16 = 1;

/// Octets of one part of a snapshot.
pub(super) const PART_OCTETS: usize = 256 << 10;
/// Parts on their way.
pub(super) const PARTS_IN_FLIGHT_MAX: usize = 8;

/// The purpose of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub(super) enum Purpose {
    /// Entries of the log, in their order.
    Log,
    /// Heartbeats, votes, and the transfer of the lead: short messages that wait for nothing.
    #[strum(serialize = "signs")]
    Heartbeats,
    /// One snapshot after the other.
    Snapshot,
    /// Commands and reads that a follower brings to the leader.
    Asks,
    /// Only whether the server is in a cluster.
    Inquiry,
    /// Only the server's identity, with a proof for callers that know its cluster.
    Identity(Challenge),
}

impl Purpose {
    /// The value of its label.
    pub(super) fn as_str(self) -> &'static str {
        self.into()
    }

    /// Whether the first message is the whole question. Neither side tells its cluster then.
    pub(super) fn ends_with_welcome(self) -> bool {
        matches!(self, Self::Inquiry | Self::Identity(_))
    }
}

/// First message of the caller.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Hello {
    /// The caller's cluster; `None` before it has one.
    pub(super) cluster: Option<u128>,
    /// The caller.
    pub(super) from: ServerId,
    /// The server that the caller expects; `None` if it knows an address only.
    pub(super) to: Option<ServerId>,
    /// The purpose of the connection.
    pub(super) purpose: Purpose,
}

/// First message of the called server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Welcome {
    /// Requests may come.
    Accepted {
        /// Its id.
        id: ServerId,
        /// Its cluster, if the caller has told its own.
        cluster: Option<u128>,
        /// Whether it has a log.
        initialized: bool,
    },
    /// Nothing is answered, for this reason.
    Refused(String),
    /// The answer to [`Purpose::Identity`].
    Identity {
        /// What it says of itself.
        introduction: Introduction,
        /// Whether it has a log.
        initialized: bool,
        /// That it knows its cluster; `None` before it has one.
        proof: Option<Proof>,
    },
}

/// A request and its answer have the same number.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Envelope<T> {
    pub(super) number: u64,
    pub(super) body: T,
}

/// A request of one server to another.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Request {
    /// A sign of life is wanted: answered at once, whatever else is under way.
    Ping,
    /// Entries, or a heartbeat.
    Append(#[serde(deserialize_with = "bounded::append")] AppendRequest),
    /// A vote; with `before`, whether it would be given.
    Vote { request: VoteRequest, before: bool },
    /// The lead is given away.
    Transfer(TransferRequest),
    /// A snapshot begins.
    SnapshotBegin,
    /// The next octets of it.
    SnapshotPart(Octets),
    /// It is whole.
    SnapshotEnd {
        vote: Vote,
        meta: SnapshotMeta,
        octets: u64,
        checksum: u32,
    },
    /// Commands of a follower.
    Propose(#[serde(deserialize_with = "bounded::commands")] Vec<Proposal>),
    /// The position that a read must have seen.
    ReadIndex(#[serde(with = "WireConsistency")] Consistency),
}

impl Request {
    /// The value of its label.
    pub(super) fn as_str(&self) -> &'static str {
        match self {
            Self::Ping => "ping",
            Self::Append(request) if request.entries.is_empty() => "heartbeat",
            Self::Append(_) => "append",
            Self::Vote { before: true, .. } => "pre_vote",
            Self::Vote { .. } => "vote",
            Self::Transfer(_) => "transfer",
            Self::SnapshotBegin | Self::SnapshotPart(_) | Self::SnapshotEnd { .. } => "snapshot",
            Self::Propose(_) => "propose",
            Self::ReadIndex(_) => "read_index",
        }
    }

    /// Octets that it takes, about.
    pub(super) fn octets(&self) -> usize {
        let around = 128;
        around
            + match self {
                Self::Append(request) => request.entries.iter().map(split::octets).sum(),
                Self::Propose(commands) => commands.iter().map(|it| it.0.len() + 8).sum(),
                Self::SnapshotPart(octets) => octets.0.len(),
                _ => 0,
            }
    }

    /// The term that the sender is in.
    pub(super) fn term(&self) -> Option<u64> {
        match self {
            Self::Append(request) => Some(request.vote.leader_id.term),
            Self::Vote { request, .. } => Some(request.vote.leader_id.term),
            Self::Transfer(request) => Some(request.from_leader().leader_id.term),
            Self::SnapshotEnd { vote, .. } => Some(vote.leader_id.term),
            Self::Ping
            | Self::SnapshotBegin
            | Self::SnapshotPart(_)
            | Self::Propose(_)
            | Self::ReadIndex(_) => None,
        }
    }
}

impl Response {
    /// The term that the other side is in, where the answer tells it.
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

/// The answer to a [`Request`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Response {
    Pong,
    Append(AppendResponse),
    Vote(VoteResponse),
    Transfer(TransferResponse),
    /// The octets so far are kept.
    SnapshotPart,
    SnapshotEnd(SnapshotResponse),
    Propose(Vec<Result<WireOutcome, ProposeError>>),
    ReadIndex(Result<u64, FreshError>),
    /// The server cannot do it: it has stopped, or its storage failed.
    Failed(String),
}

/// Octets as one string of them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Octets(#[serde(with = "octet_string")] pub(super) Bytes);

/// The order of [`Consistency`] on the wire.
#[derive(Serialize, Deserialize)]
#[serde(remote = "Consistency")]
enum WireConsistency {
    Default,
    Consistent,
    Stale,
}

/// [`Outcome`] of a command. Earlier releases know the first three forms; all else takes the last.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum WireOutcome {
    Applied(u64),
    MissingService { node: String },
    NodeNameTaken { name: String, owner: String },
    Any(Outcome),
}

impl From<Outcome> for WireOutcome {
    fn from(outcome: Outcome) -> Self {
        match outcome {
            Outcome::Applied { index, replies } if replies.is_empty() => Self::Applied(index.0),
            Outcome::Refused(store::Refusal::Catalog(refusal)) => match refusal {
                Refusal::MissingService { node } => Self::MissingService { node },
                Refusal::NodeNameTaken { name, owner } => Self::NodeNameTaken { name, owner },
            },
            other => Self::Any(other),
        }
    }
}

impl From<WireOutcome> for Outcome {
    fn from(outcome: WireOutcome) -> Self {
        match outcome {
            WireOutcome::Applied(index) => Self::applied(Index(index)),
            WireOutcome::MissingService { node } => {
                Self::Refused(Refusal::MissingService { node }.into())
            }
            WireOutcome::NodeNameTaken { name, owner } => {
                Self::Refused(Refusal::NodeNameTaken { name, owner }.into())
            }
            WireOutcome::Any(outcome) => outcome,
        }
    }
}

/// Writes a message as a frame behind what is in `out`.
///
/// # Errors
/// It is too long.
pub(super) fn put<T: Serialize>(out: &mut Vec<u8>, message: &T) -> io::Result<()> {
    frame::put(out, |out| {
        postcard::to_extend(message, out).map_err(io::Error::other)
    })
}

/// Reads a message.
///
/// # Errors
/// It is none, or something follows it.
pub(super) fn read<T: DeserializeOwned>(frame: &[u8]) -> io::Result<T> {
    match postcard::take_from_bytes(frame) {
        Ok((message, [])) => Ok(message),
        Ok((_, rest)) => Err(invalid(&format!("{} octets follow a message", rest.len()))),
        Err(error) => Err(invalid(&format!("no message: {error}"))),
    }
}

/// Writes the first message of a side.
///
/// # Errors
/// It is too long.
pub(super) fn put_first<T: Serialize>(version: u16, message: &T) -> io::Result<Vec<u8>> {
    let mut out = Vec::new();
    frame::put(&mut out, |mut out| {
        out.extend_from_slice(&version.to_be_bytes());
        postcard::to_extend(message, out).map_err(io::Error::other)
    })?;
    Ok(out)
}

/// The first message of the other side, if its version is known.
#[derive(Debug)]
pub(super) enum First<T> {
    /// A message of this version.
    Known(T),
    /// One of another version, that is not understood here.
    Other(u16),
}

/// Reads the first message of the other side.
///
/// # Errors
/// It is none.
pub(super) fn read_first<T: DeserializeOwned>(frame: &[u8]) -> io::Result<First<T>> {
    let Some((version, rest)) = frame.split_first_chunk() else {
        return Err(invalid("a first message without a version"));
    };
    match u16::from_be_bytes(*version) {
        VERSION => read(rest).map(First::Known),
        other => Ok(First::Other(other)),
    }
}

pub(super) fn invalid(text: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text)
}
