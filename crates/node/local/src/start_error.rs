//! Why the local state did not start.

use crate::journal::OpenError;

/// The local registry of services and checks could not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A duration or number that must be positive is zero.
    #[error("{what} must be greater than zero")]
    Zero {
        /// The setting.
        what: &'static str,
    },
    /// The journal on disk cannot be used.
    #[error(transparent)]
    Journal(#[from] OpenError),
}
