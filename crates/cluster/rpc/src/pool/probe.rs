//! Detects within two seconds that a server has become unresponsive while calls are waiting for it.
//!
//! The yamux keepalive is too slow for this: it pings only after 30 s of silence, so that idle
//! agents cause little traffic. Gossip does not help either, since it may still reach a server
//! whose RPC port is cut off.
//!
//! **Invariant**: a server gets at most one ping per second, however many calls are waiting for it.

use tokio::time::Instant;

/// Ping state for one server. Waiting calls queue on its lock, and the holder sends the pings.
#[derive(Debug, Default)]
pub(super) struct Probe {
    pub(super) last_sent: Option<Instant>,
    /// When a ping last failed.
    pub(super) last_missed: Option<Instant>,
}
