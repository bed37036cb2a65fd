//! How a subscription reaches a server.

use std::net::SocketAddr;

use herald_rpc::{BoxFuture, CallError, Subscribed};

/// Starts subscriptions at servers.
pub trait Connector: Send + Sync + 'static {
    /// Starts a subscription at `server`, within a timeout.
    fn connect(&self, server: SocketAddr) -> BoxFuture<'_, Result<Subscribed, ConnectError>>;
}

/// Why a subscription was not started. A retry is safe.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// The server runs Consul, or an earlier release of herald.
    #[error("the server has no subscriptions")]
    Unsupported,
    /// The call failed.
    #[error(transparent)]
    Call(#[from] CallError),
}
