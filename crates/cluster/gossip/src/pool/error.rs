//! Why a pool did not start, rejected a request, or could not join an agent.

use std::net::{IpAddr, SocketAddr};

use crate::admission::AdmissionError;
use crate::serf;
use crate::transport::{DialError, ResolveError, StreamError};
use crate::wire::{DropReason, MessageError};

/// A pool failed to start. Nothing is left running.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The port could not be bound, for example because another program uses it.
    #[error("cannot listen on {address} for gossip: {source}")]
    Bind {
        /// The bind address.
        address: SocketAddr,
        /// The underlying error.
        source: std::io::Error,
    },
    /// The tags are too long.
    #[error(transparent)]
    Tags(#[from] serf::SerfError),
    /// A file of the pool cannot be read or written.
    #[error("cannot use {path}: {source}")]
    File {
        /// The file's path.
        path: String,
        /// The underlying error.
        source: std::io::Error,
    },
}

/// A pool operation failed and had no effect.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PoolError {
    /// The protocol rejected the operation.
    #[error(transparent)]
    Serf(#[from] serf::SerfError),
    /// The agent is stopping.
    #[error("the agent is stopping")]
    Stopped,
}

/// Why a target could not be joined. The messages are meant for operators.
#[derive(Debug, thiserror::Error)]
pub enum JoinFailure {
    /// The target is invalid or its name does not resolve.
    #[error(transparent)]
    Lookup(#[from] ResolveError),
    /// The target has this address, which is outside the allowed networks.
    #[error("address {0} is not in the allowed networks")]
    NotAllowed(IpAddr),
    /// The target is unreachable.
    #[error(transparent)]
    Dial(#[from] DialError),
    /// The target did not respond within the stream timeout.
    #[error("stream with {0}: i/o timeout")]
    Timeout(SocketAddr),
    /// The target closed the stream without responding, as an agent does when it has too many open
    /// streams.
    #[error("stream with {0}: {1}")]
    Closed(SocketAddr, StreamError),
    /// This agent has no key that decrypts the response.
    #[error(
        "stream with {0}: {1}; the peer has another gossip key: pass -secret with a current join \
         secret, or set encrypt"
    )]
    WrongKey(SocketAddr, DropReason),
    /// The response was dropped for another reason.
    #[error("stream with {0}: {1}")]
    Stream(SocketAddr, StreamError),
    /// The response cannot be decoded.
    #[error("{0} sent a malformed message: {1}")]
    Malformed(SocketAddr, MessageError),
    /// The response is not a push/pull.
    #[error("{0} sent an unexpected message type")]
    UnexpectedType(SocketAddr),
    /// The target rejected the join with this message, which is escaped because it ends up in logs.
    #[error("remote error: {}", .0.escape_debug())]
    Remote(String),
    /// This agent may not join the target's pool. That pool has learned nothing about this agent.
    #[error(transparent)]
    NotAdmitted(#[from] AdmissionError),
    /// This agent rejected the target's state. The target has already received this agent's state.
    #[error(transparent)]
    Merge(#[from] serf::SerfError),
    /// The agent is stopping.
    #[error("the agent is stopping")]
    Stopped,
}
