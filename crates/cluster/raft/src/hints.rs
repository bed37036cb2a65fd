//! Alternative addresses for a server whose address has changed.

use std::net::SocketAddr;

use crate::types::ServerId;

/// Server addresses from gossip. They are tried when a server is not at the address that the log
/// records for it.
pub trait AddressHints: Send + Sync + 'static {
    /// Returns the address that gossip has for the server, if any.
    fn address(&self, id: ServerId) -> Option<SocketAddr>;
}
