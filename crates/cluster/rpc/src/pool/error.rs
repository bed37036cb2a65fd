//! Why a call failed.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use crate::RATE_LIMIT_EXCEEDED;

/// Why a call failed. The messages match Consul's, because clients recognise them.
#[derive(Debug, thiserror::Error, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum CallError {
    /// No connection or stream was available in time. Nothing was sent, so a retry is safe.
    #[error("rpc error getting client: failed to get conn: {source}")]
    Connect {
        /// The server that was called.
        server: SocketAddr,
        /// The underlying error.
        source: io::Error,
    },
    /// Too many blocking queries are open. Nothing was sent, so a retry is safe.
    #[error("{RATE_LIMIT_EXCEEDED}: {limit} blocking queries to one server are open already")]
    TooManyQueries {
        /// The maximum number.
        limit: usize,
    },
    /// The server returned an error. Its message says whether state changed.
    #[error("rpc error making call: {0}")]
    Remote(String),
    /// The stream or connection broke, or the response was invalid. The call may have been
    /// executed.
    #[error("rpc error making call: {0}")]
    Broken(#[source] io::Error),
    /// The call timed out. It may have been executed.
    #[error("rpc error making call: no answer within {0:?}")]
    Deadline(Duration),
}
