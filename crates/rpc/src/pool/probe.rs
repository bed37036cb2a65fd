//! Detects within two seconds that a server has become unresponsive while calls are waiting for it.
//!
//! The yamux keepalive is too slow for this: it pings only after 30 s of silence, so that idle
//! agents cause little traffic. Gossip does not help either, since it may still reach a server
//! whose RPC port is cut off.
//!
//! **Invariant**: a server gets at most one ping per second, however many calls are waiting for it.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};

use herald_base::clock;

use super::{CallClass, CallError, CallLimits, Pool};

/// The interval between pings, which is also their timeout.
const INTERVAL: Duration = Duration::from_secs(1);

/// Ping state for one server. Waiting calls queue on its lock, and the holder sends the pings.
#[derive(Debug, Default)]
pub(super) struct Probe {
    last_sent: Option<Instant>,
    /// When a ping last failed.
    last_missed: Option<Instant>,
}

impl Pool {
    /// Waits until the server at `address` misses a ping. No ping is sent during the first second.
    pub(crate) async fn wait_until_unresponsive(&self, address: SocketAddr) {
        if self.inner.config.mux.ping_interval <= INTERVAL {
            // The yamux keepalive is fast enough with this setting. It is also more accurate, since
            // it is not misled by a ping that is queued on a slow link.
            return std::future::pending().await;
        }
        let started = clock::now();
        // Wait first, so that calls that complete quickly cause no ping.
        sleep(INTERVAL).await;
        let server = self.inner.server_state(address);
        let mut probe = server.probe.lock().await;
        // A ping that was sent for another waiting call also ends this wait, if it failed after
        // this call started.
        while probe.last_missed.is_none_or(|missed| missed < started) {
            sleep_until(probe.last_sent.map_or(started, |sent| sent + INTERVAL)).await;
            let deadline = *probe.last_sent.insert(clock::now()) + INTERVAL;
            // Use a separate limit, since the waiting calls may hold all the permits of the pool.
            let inner = &self.inner;
            let limits = CallLimits::new(CallClass::OwnShort, &inner.config);
            // 0x80 is an empty msgpack map.
            let ping = inner.call(address, &limits, "Status.Ping", &[0x80], deadline);
            // An error response also shows that the server is alive.
            if !matches!(ping.await, Ok(_) | Err(CallError::Remote(_))) {
                probe.last_missed = Some(clock::now());
            }
        }
    }
}
