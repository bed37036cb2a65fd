//! Why a pool did not start, or rejected a request.

use std::net::SocketAddr;

use crate::serf;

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
