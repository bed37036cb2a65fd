//! An implementation of yamux, version 0: many streams over one connection. Such a connection is
//! called a mux here, and a session in the specification.
//!
//! `frame` defines the header and `receive` parses incoming bytes. `state` and `stream_state`
//! implement the protocol for a mux and for one stream, without I/O. `driver` owns the connection,
//! and `shared` connects the driver to the [`Stream`] handles. The implementation follows the yamux
//! `spec.md`. Where the specification leaves a choice, it follows the observed behaviour of Consul
//! agents.
//!
//! **Invariant**: a stream buffers at most one window of unread bytes, and the total for a mux is
//! bounded.
//! **Invariant**: a stalled stream does not block the others.
//! **Invariant**: every stream that the peer opens is acknowledged or reset immediately, because
//! Consul agents limit the number of their unacknowledged streams.

mod buffer;
mod control;
mod driver;
mod frame;
mod opener;
mod receive;
mod server;
mod shared;
mod state;
mod stream;
mod stream_state;
#[cfg(test)]
mod tests;
mod timers;
mod wake_list;

use std::io;
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;

use self::state::MuxState;

pub use self::opener::Opener;
pub use self::server::serve;
pub(crate) use self::server::serve_until;
pub use self::stream::Stream;
pub use self::stream_state::WINDOW;

/// Limits and timeouts of a mux.
#[derive(Clone, Debug, smart_default::SmartDefault)]
pub struct Settings {
    /// Maximum streams that the peer may have open. Further ones are reset.
    #[default(4_096)]
    pub max_streams: usize,
    /// Maximum unread bytes across all streams. The stream that exceeds it is reset. Default 64
    /// MiB, the windows of 256 streams.
    #[default(64 << 20)]
    pub max_unread_bytes: usize,
    /// Counts the streams that were reset for exceeding `max_unread_bytes`.
    pub overflows: Counter,
    /// Idle time after which the peer is pinged. Default 30 s.
    #[default(Duration::from_secs(30))]
    pub ping_interval: Duration,
    /// How long to wait for any data after a ping, or for a blocked write to progress, before
    /// closing the mux. Default 10 s.
    #[default(Duration::from_secs(10))]
    pub peer_timeout: Duration,
}

impl Settings {
    /// Applies the limit on unread bytes to `state`.
    fn apply_to(&self, state: MuxState) -> MuxState {
        state.with_max_unread(self.max_unread_bytes, self.overflows.clone())
    }
}

/// Why a mux closed.
#[derive(Debug, thiserror::Error, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum CloseReason {
    /// The peer closed the connection, which is how Consul agents end a session. The opening side
    /// also reports this after its last opener and stream have been dropped.
    #[error("closed by the peer")]
    Closed,
    /// The peer violated the protocol.
    #[error("protocol error: {0}")]
    Protocol(&'static str),
    /// The peer stopped responding.
    #[error("no response from the peer within {0:?}")]
    Silent(Duration),
    /// The connection failed.
    #[error(transparent)]
    #[strum(serialize = "failed")]
    Io(#[from] io::Error),
}
