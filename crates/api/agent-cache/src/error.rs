//! The error of a request to the cache.

use herald_api::MethodError;

/// Failure to determine whether a name exists. A retry may succeed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CacheError {
    /// Too many uncached names are being fetched.
    #[error("too many uncached names are being fetched, try again")]
    Busy,
    /// The read from the servers failed.
    #[error(transparent)]
    Read(#[from] MethodError),
    /// A server's response could not be applied.
    #[error("invalid response from a server: {0}")]
    InvalidResponse(String),
    /// The agent is stopping.
    #[error("agent is stopping")]
    Stopping,
}
