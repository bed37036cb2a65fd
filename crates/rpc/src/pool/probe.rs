//! Finds out within two seconds that a server has fallen silent while calls wait for it.
//!
//! A mux pings only after 30 s of silence, which keeps idle agents cheap, and gossip may go on
//! reaching a server whose RPC port is cut off.
//!
//! **Invariant**: a server gets at most one ping a second, however many calls wait for it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, sleep_until};

use herald_base::clock;

use super::{CallError, Pool};

/// Time between two pings, and the longest wait for the answer to one.
const INTERVAL: Duration = Duration::from_secs(1);

/// The pings to one server. Waiting calls queue for it, and the first of them sends the pings.
#[derive(Debug, Default)]
pub(super) struct Probe {
    sent: Option<Instant>,
    /// When a ping was last given up.
    missed: Option<Instant>,
}

impl Pool {
    /// Waits until the server at `address` misses a ping. Sends none during the first second.
    pub(crate) async fn until_silent(&self, address: SocketAddr) {
        if self.inner.config.mux.ping_interval <= INTERVAL {
            // The mux notices by itself, and is not misled by a ping that queues on a slow link.
            return std::future::pending().await;
        }
        let begin = clock::now();
        sleep(INTERVAL).await;
        let server = self.inner.server(address);
        let mut probe = server.probe.lock().await;
        while probe.missed.is_none_or(|missed| missed < begin) {
            sleep_until(probe.sent.map_or(begin, |sent| sent + INTERVAL)).await;
            let deadline = *probe.sent.insert(clock::now()) + INTERVAL;
            // The waiting calls may have taken all places of the pool.
            let place = Arc::new(Semaphore::new(1));
            let ping = self
                .inner
                .call(address, place, "Status.Ping", &[0x80], deadline);
            // A refusal is a sign of life too.
            if !matches!(ping.await, Ok(_) | Err(CallError::Remote(_))) {
                probe.missed = Some(clock::now());
            }
        }
    }
}
