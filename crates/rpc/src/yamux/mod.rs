//! Many streams over one connection: yamux, version 0.
//!
//! `frame` is the header, `receive` takes what comes apart, `state` and `entry` are the protocol of a
//! mux and of one of its streams, both without I/O. `driver` owns the connection, `shared` is
//! between it and the [`Stream`]s, which users of a mux hold. Source: `spec.md` of the yamux
//! protocol, and what agents were seen to do where it leaves a choice.
//!
//! **Invariant**: a stream holds at most one window of unread octets, and all streams of a mux hold
//! a bounded number together.
//! **Invariant**: a stalled stream does not hold up the others.
//! **Invariant**: every stream that the peer opens is answered at once: agents count those that are
//! not, and open only so many.

mod control;
mod driver;
mod entry;
mod frame;
mod octets;
mod opener;
mod receive;
mod shared;
mod state;
mod stream;
#[cfg(test)]
mod tests;
mod timers;
mod wakes;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;

use self::driver::Driver;
use self::shared::Shared;
use self::state::{Side, State};
use crate::Octets;

pub use self::opener::Opener;
pub use self::stream::Stream;

/// Octets that each side may send on a stream before the other has read some.
pub const WINDOW: u32 = 262_144;

/// Bounds of a mux.
#[derive(Clone, Debug, smart_default::SmartDefault)]
pub struct Settings {
    /// Streams that the peer may have open; one more is reset.
    #[default(4_096)]
    pub streams_max: usize,
    /// Unread octets of all streams together; the stream that exceeds it is reset. Default 64 MiB,
    /// the windows of 256 streams.
    #[default(64 << 20)]
    pub unread_octets_max: usize,
    /// Counts the streams that were reset for that.
    pub overflows: Counter,
    /// Silence of the peer after which it is pinged. Default 30 s.
    #[default(Duration::from_secs(30))]
    pub ping_interval: Duration,
    /// Longest wait for the answer to a ping, or for any other sign of life, and for the peer to
    /// take octets; the mux ends then. Default 10 s.
    #[default(Duration::from_secs(10))]
    pub answer_timeout: Duration,
}

impl Settings {
    /// The state of a mux within these bounds.
    fn bound(&self, state: State) -> State {
        state.with_unread_max(self.unread_octets_max, self.overflows.clone())
    }
}

/// Why a mux ended.
#[derive(Debug, thiserror::Error, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum MuxEnd {
    /// The peer closed the connection: how agents end it.
    #[error("closed by the peer")]
    Closed,
    /// The peer broke the protocol.
    #[error("protocol error: {0}")]
    Protocol(&'static str),
    /// The peer does not answer any more.
    #[error("no answer from the peer within {0:?}")]
    Silent(Duration),
    /// The connection failed.
    #[error(transparent)]
    #[strum(serialize = "failed")]
    Io(#[from] io::Error),
}

/// Runs the accepting side of a mux until it ends: gives each stream that the peer opens to
/// `accept`, which must not block. Dropping the future ends the mux and its streams.
pub async fn serve(
    connection: impl Octets,
    settings: Settings,
    accept: impl FnMut(Stream) + Send,
) -> MuxEnd {
    let streams_max = settings.streams_max;
    let state = State::new(Side::Accepting { streams_max });
    let shared = Arc::new(Shared::new(settings.bound(state)));
    Driver::new(connection, settings, shared).run(accept).await
}
