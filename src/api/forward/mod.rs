//! Forwards the calls of a client agent to its servers. A read keeps its selectors.
//!
//! Owns when a call is repeated. `excerpt` and `picture` make fragments of the catalog from answers, for
//! the agent's own parts and for DNS.
//!
//! **Invariant**: a read is repeated at another server when its connection breaks, a write only
//! where nothing was sent or no leader took it.
//! **Invariant**: the index of an answer is that of the servers.
//!
//! Source: what agents of Consul were seen to call.

mod excerpt;
mod picture;
#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use tokio::time::Instant;

pub use self::excerpt::Excerpt;
use super::wire::{Header, WriteHeader, with_header};
use super::{Config, MethodError};
use crate::clock;
use crate::metrics::Metrics;
use crate::rpc::{CallError, Caller, CallerError, Pool, PoolConfig, Rotation};
use crate::task::Tasks;
use crate::types::{Index, RequestContext};

/// Longest time for a call that does not block, the wait for a leader included.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Reads that keep views current, at a time.
const FOLLOWS_MAX: usize = 1_024;

/// The servers that an agent calls. Clones lead to the same servers.
#[derive(Clone, Debug)]
pub struct Servers {
    rotation: Arc<Rotation>,
    /// For calls that are answered at once.
    calls: Caller,
    /// For reads that wait: they take their places for long.
    waits: Caller,
    /// For the reads that keep views current: there may be very many of them, and they must not keep
    /// those of clients waiting.
    follows: Caller,
    /// From when on heartbeats are sent; `None` where the servers take none.
    heartbeats_from: Arc<ArcSwapOption<Instant>>,
    has_consul: Arc<AtomicBool>,
}

impl Servers {
    /// Starts without servers: see [`Servers::set`].
    pub fn new(config: &PoolConfig, metrics: &Metrics, tasks: &Tasks) -> Self {
        let rotation = Arc::new(Rotation::default());
        // One mux with each server for all: servers bound the connections of an address.
        let pool = Pool::new(config.clone(), metrics, tasks);
        let caller = |streams_max| {
            let pool = pool.with_places(streams_max);
            Caller::new(pool, Arc::clone(&rotation))
        };
        Self {
            calls: caller(config.streams_max),
            waits: caller(config.streams_max),
            follows: caller(FOLLOWS_MAX),
            heartbeats_from: Arc::default(),
            has_consul: Arc::default(),
            rotation,
        }
    }

    /// Sets the living and the failed servers, as gossip knows them. A call that waits for one
    /// of the failed ones ends.
    pub fn set(&self, servers: &[SocketAddr], failed: &[SocketAddr]) {
        self.rotation.set(servers);
        for server in failed {
            self.calls.give_up(*server);
        }
    }

    /// Sets whether a server of Consul is among them. Default: none is.
    pub fn set_consul(&self, has_consul: bool) {
        self.has_consul.store(has_consul, Ordering::Relaxed);
        self.heartbeats_from
            .store((!has_consul).then(|| clock::now().into()));
    }

    /// Number of servers.
    pub fn len(&self) -> usize {
        self.rotation.len()
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns to the preferred server every few minutes, so that agents stay spread over servers.
    pub fn keep_spread(&self, tasks: &Tasks) {
        self.calls.keep_spread(tasks);
    }
}

/// The servers with what this agent knows of itself.
#[derive(Clone, Debug)]
pub(super) struct Remote {
    servers: Servers,
    config: Arc<Config>,
}

impl Remote {
    pub(super) fn new(servers: Servers, config: Arc<Config>) -> Self {
        Self { servers, config }
    }

    /// Number of servers that can be asked.
    pub(super) fn known(&self) -> usize {
        self.servers.len()
    }

    /// Lists the living servers by address.
    pub(super) fn addresses(&self) -> Vec<SocketAddr> {
        self.servers.rotation.all()
    }

    /// Whether the servers may be Consul's.
    pub(super) fn asks_consul(&self) -> bool {
        self.servers.has_consul.load(Ordering::Relaxed)
    }

    /// Forwards a read, which is a long poll if the context has an index.
    pub(super) async fn read(
        &self,
        context: &RequestContext,
        method: &str,
        request: &[u8],
    ) -> Result<Vec<u8>, MethodError> {
        let (caller, wait) = if context.index.is_some_and(|index| index > Index::ZERO) {
            (&self.servers.waits, self.config.wait(context))
        } else {
            (&self.servers.calls, Duration::ZERO)
        };
        self.ask(caller, context, wait, method, request).await
    }

    /// Sends a read to one server, and to no other after a failure.
    pub(super) async fn read_at(
        &self,
        server: SocketAddr,
        context: &RequestContext,
        method: &str,
        request: &[u8],
    ) -> Result<Vec<u8>, MethodError> {
        // A short wait: the caller may give up, and the server then still holds the call.
        let header = Header::new(
            context,
            self.config.datacenter_of(context),
            Duration::from_secs(1),
        );
        let (request, deadline) = (
            with_header(request, &header)?,
            clock::now() + timeout(context),
        );
        let answer = self
            .servers
            .calls
            .pool()
            .call(server, method, &request, deadline)
            .await;
        Ok(answer.map_err(CallerError::Call)?)
    }

    /// Forwards a write.
    pub(super) async fn write(
        &self,
        context: &RequestContext,
        method: &str,
        request: &[u8],
    ) -> Result<Vec<u8>, MethodError> {
        let header = WriteHeader::new(context, self.config.datacenter_of(context));
        let request = with_header(request, &header)?;
        let deadline = clock::now() + timeout(context);
        Ok(self.servers.calls.call(method, &request, deadline).await?)
    }

    /// Sends a read, and again to the next server whenever its connection breaks.
    async fn ask(
        &self,
        caller: &Caller,
        context: &RequestContext,
        wait: Duration,
        method: &str,
        request: &[u8],
    ) -> Result<Vec<u8>, MethodError> {
        let until = clock::now() + wait;
        // Servers add up to a sixteenth of jitter.
        let deadline = until + wait / 16 + timeout(context);
        let request = || {
            // Each server in turn gets what is left of the wait.
            let left = until.saturating_duration_since(clock::now());
            let header = Header::new(context, self.config.datacenter_of(context), left);
            Cow::Owned(with_header(request, &header).expect("requests of reads are shallow maps"))
        };
        let mut others = self.servers.len();
        loop {
            match caller.call_anew(method, &request, deadline).await {
                Err(CallerError::Call(CallError::Broken(error)))
                    if others > 0 && clock::now() < deadline =>
                {
                    tracing::debug!("{method} is asked again: {error}");
                    others -= 1;
                }
                answer => return Ok(answer?),
            }
        }
    }
}

/// Longest time for an answer, besides the wait of a long poll.
fn timeout(context: &RequestContext) -> Duration {
    context.deadline.unwrap_or(CALL_TIMEOUT).min(CALL_TIMEOUT)
}
