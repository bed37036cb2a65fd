//! The RPC client's connection pool: one yamux session (a mux) per server, with reusable streams.
//!
//! The pool owns the connections and their streams. [`Rotation`](super::Rotation) decides which
//! server to call.
//!
//! **Invariant**: a stream is reused only after a successful call. After any other outcome it is
//! discarded.
//! **Invariant**: nothing is sent on a stream until a whole request is ready. Older Consul servers
//! wait for the first bytes of each stream in turn, so an empty stream would block the others.
//! **Invariant**: there is at most one dial in flight per server. Concurrent callers share its
//! result.

mod call_limits;
mod config;
mod error;
mod mux;
mod probe;
mod subscribe;

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use tokio::io::AsyncWriteExt;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tokio_util::sync::CancellationToken;

use herald_runtime::clock;
use herald_runtime::log::in_span;
use herald_runtime::metrics::{GaugeGuard, Metrics, metrics};
use herald_runtime::simulation::rare_branch;
use herald_runtime::task::Tasks;

pub use self::call_limits::CallClass;
use self::call_limits::CallLimits;
use self::config::MAX_RESPONSE_MEMORY;
pub use self::config::PoolConfig;
pub use self::error::CallError;
use self::mux::{CallStream, InFlightGuard, Mux};
use self::probe::Probe;
pub use self::subscribe::Subscribed;
use super::codec::MemoryBudget;
use super::dial::{self, dial_from};
use super::snapshot::SnapshotClient;
use super::span::{log_outbound, outbound_span};
use super::yamux::{Opener, Settings};
use super::{IoStream, protocol};

/// The method with which a server is pinged.
const PING_METHOD: &str = "Status.Ping";
/// The request of a ping: an empty msgpack map.
const PING_REQUEST: &[u8] = &[0x80];
/// The interval between pings, which is also their timeout.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

metrics! {
    /// Metrics for outbound calls, shared by all of an agent's pools.
    struct PoolMetrics {
        muxes: Gauge = "rpc_client_sessions", "Open yamux sessions from this agent to servers";
        dials_failed: Counter = "rpc_client_dials_failed",
            "Connections to servers that could not be opened";
        calls: Counter = "rpc_client_calls", "Calls to servers";
        failures: Counter[kind] = "rpc_client_calls_failed",
            "Failed calls to servers, by kind";
    }
}

/// A pool of muxes to servers. Clones share the muxes and the concurrency limits.
#[derive(Clone, Debug)]
pub struct Pool {
    inner: Arc<Inner>,
    limits: Arc<CallLimits>,
}

#[derive(Debug)]
struct Inner {
    config: PoolConfig,
    budget: MemoryBudget,
    metrics: PoolMetrics,
    tasks: Tasks,
    servers: Mutex<HashMap<SocketAddr, Arc<ServerState>>>,
}

/// The connection state of one server.
#[derive(Debug)]
struct ServerState {
    address: SocketAddr,
    /// The number of dials that have ended, whether they succeeded or failed.
    dials: AtomicU64,
    /// Locked while dialling, so that callers share one dial.
    slot: tokio::sync::Mutex<MuxSlot>,
    probe: tokio::sync::Mutex<Probe>,
    /// Cancelled when `Pool::evict` removes this server because it has failed.
    evicted: CancellationToken,
}

#[derive(Debug, Default)]
struct MuxSlot {
    mux: Option<Arc<Mux>>,
    /// The error of the last dial, if it failed.
    dial_error: Option<DialError>,
}

/// The parts of an `io::Error`. Each caller that shares a failed dial needs a copy of the error,
/// but `io::Error` cannot be cloned.
#[derive(Debug)]
struct DialError {
    kind: io::ErrorKind,
    message: String,
}

/// Everything a call needs before it sends: a stream, and a permit under the limit on concurrent
/// calls.
struct Checkout {
    mux: Arc<Mux>,
    stream: CallStream,
    _permit: OwnedSemaphorePermit,
}

impl Pool {
    /// Creates an empty pool for calls of [`CallClass::Short`].
    pub fn new(config: PoolConfig, metrics: &Metrics, tasks: &Tasks) -> Self {
        Self {
            limits: Arc::new(CallLimits::new(CallClass::Short, &config)),
            inner: Arc::new(Inner {
                config,
                budget: MemoryBudget::new(MAX_RESPONSE_MEMORY),
                metrics: metrics.get_or_register(PoolMetrics::new),
                tasks: tasks.clone(),
                servers: Mutex::default(),
            }),
        }
    }

    /// Returns a pool for calls of `class` that shares this pool's muxes, but has its own limit on
    /// concurrent calls per server.
    #[must_use]
    pub fn for_class(&self, class: CallClass) -> Self {
        Self {
            inner: Arc::clone(&self.inner),
            limits: Arc::new(CallLimits::new(class, &self.inner.config)),
        }
    }

    /// Calls `method` on `server`. The request and the result are one msgpack value each. Dropping
    /// the future cancels the call and resets its stream.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn call(
        &self,
        server: SocketAddr,
        method: &str,
        body: &[u8],
        deadline: Instant,
    ) -> Result<Vec<u8>, CallError> {
        let inner = &self.inner;
        // The call is counted here rather than in `Inner::call`, so that the pings of
        // `wait_until_unresponsive` are not counted.
        inner.metrics.calls.inc();
        let calling = inner.call(server, &self.limits, method, body, deadline);
        let outcome = in_span(outbound_span(method, server), calling, log_outbound).await;
        if let Err(error) = &outcome {
            inner.metrics.failures.with([error.into()]).inc();
        }
        outcome
    }

    /// Opens a snapshot connection to `server`.
    ///
    /// # Errors
    /// [`CallError::Connect`].
    pub async fn dial_snapshot(&self, server: SocketAddr) -> Result<SnapshotClient, CallError> {
        let connection = self.inner.connect(server, protocol::SNAPSHOT).await;
        connection.map(SnapshotClient).map_err(|source| CallError::Connect { server, source })
    }

    /// Calls `Status.Ping` on `server`.
    pub(crate) async fn ping(
        &self,
        server: SocketAddr,
        deadline: Instant,
    ) -> Result<(), CallError> {
        self.call(server, PING_METHOD, PING_REQUEST, deadline).await?;
        Ok(())
    }

    /// Waits until the server at `address` misses a ping. No ping is sent during the first second.
    pub(crate) async fn wait_until_unresponsive(&self, address: SocketAddr) {
        if self.inner.config.mux.ping_interval <= PROBE_INTERVAL {
            // With this setting, the yamux keepalive detects a dead server fast enough. The
            // keepalive is also more accurate: it accepts any data as a response, so a ping that is
            // queued on a slow link does not mislead it.
            return std::future::pending().await;
        }

        let started = clock::now();
        // Wait first, so that calls that complete quickly cause no ping.
        sleep(PROBE_INTERVAL).await;

        let server = self.inner.server_state(address);
        // The lock is held for the whole loop, so that only one of the waiting calls sends pings.
        let mut probe = server.probe.lock().await;
        // A ping that was sent for another waiting call also ends this wait, if it failed after
        // this call started.
        while probe.last_missed.is_none_or(|missed| missed < started) {
            let next_ping = match probe.last_sent {
                Some(sent) => sent + PROBE_INTERVAL,
                None => started,
            };
            sleep_until(next_ping).await;

            let now = clock::now();
            probe.last_sent = Some(now);
            let deadline = now + PROBE_INTERVAL;
            // Use a separate limit, since the waiting calls may hold all the permits of the pool.
            let inner = &self.inner;
            let limits = CallLimits::new(CallClass::OwnShort, &inner.config);
            let ping = inner.call(address, &limits, PING_METHOD, PING_REQUEST, deadline);
            // An error response also shows that the server is alive.
            let is_alive = matches!(ping.await, Ok(_) | Err(CallError::Remote(_)));
            if !is_alive {
                probe.last_missed = Some(clock::now());
            }
        }
    }

    /// Evicts a failed server. Calls that are waiting for it fail immediately, rather than when the
    /// connection times out. A later call dials again.
    pub fn evict(&self, server: SocketAddr) {
        if let Some(server) = self.inner.servers.lock().remove(&server) {
            server.evicted.cancel();
        }
    }
}

impl Inner {
    async fn call(
        &self,
        address: SocketAddr,
        limits: &CallLimits,
        method: &str,
        body: &[u8],
        deadline: Instant,
    ) -> Result<Vec<u8>, CallError> {
        let started = clock::now();
        let server = self.server_state(address);
        // Nothing has been sent yet, so an eviction here is a `Connect` error and safe to retry.
        let mut checkout = tokio::select! {
            biased;
            checkout = self.checkout(&server, limits, deadline) => checkout?,
            () = server.evicted.cancelled() => return Err(server.connect_error(evicted_error())),
        };

        let mux = Arc::clone(&checkout.mux);
        // The guard stops the idle timer from dropping the mux during a long blocking query.
        let _in_flight = InFlightGuard::new(&mux);
        let max_bytes = self.config.max_response_bytes;
        let exchange = mux.exchange(&mut checkout.stream, limits.class, method, body, max_bytes);
        let allowed_time = deadline.saturating_duration_since(started);
        // The `select!` is biased, so that a response that has already arrived wins over an
        // eviction.
        let result = tokio::select! {
            biased;
            result = timeout_at(deadline, exchange) => match result {
                Ok(result) => result,
                Err(_elapsed) => Err(CallError::Deadline(allowed_time)),
            },
            () = server.evicted.cancelled() => return Err(CallError::Broken(evicted_error())),
        };

        if let Err(CallError::Remote(_)) = &result {
            // Close the stream cleanly, as Consul agents do. If the shutdown times out, the stream
            // is reset when it is dropped.
            drop(timeout_at(deadline, checkout.stream.reader.stream().shutdown()).await);
        }
        // After an error the stream may hold half a response, so it is dropped, not reused.
        let response_body = result?;
        mux.recycle(checkout.stream.reader, self.config.max_idle_streams);
        Ok(response_body)
    }

    /// Acquires a permit and a stream to `server`, before `deadline`.
    async fn checkout(
        &self,
        server: &Arc<ServerState>,
        limits: &CallLimits,
        deadline: Instant,
    ) -> Result<Checkout, CallError> {
        let Ok(acquired) = timeout_at(deadline, limits.acquire(server.address)).await else {
            let error = io::Error::new(io::ErrorKind::TimedOut, "no stream became free in time");
            return Err(server.connect_error(error));
        };
        let permit = acquired?;

        let opened = match timeout_at(deadline, self.open_stream(server, limits.class)).await {
            // `timeout_at` ignores the deadline if its future is immediately ready.
            Ok(Ok(opened)) if clock::now() < deadline => Ok(opened),
            Ok(Err(error)) => Err(error),
            _ => Err(dial::timeout_error(server.address)),
        };
        let (mux, stream) = opened.map_err(|error| server.connect_error(error))?;
        Ok(Checkout { mux, stream, _permit: permit })
    }

    async fn open_stream(
        &self,
        server: &Arc<ServerState>,
        class: CallClass,
    ) -> io::Result<(Arc<Mux>, CallStream)> {
        if rare_branch("an RPC request cannot be sent") {
            return Err(dial::timeout_error(server.address));
        }
        let mux = self.get_or_dial(server).await?;
        if let Ok(stream) = mux.take_stream(class, &self.budget).await {
            return Ok((mux, stream));
        }
        // The mux has just closed or accepts no more streams. Retry once with a new one.
        let mux = self.get_or_dial(server).await?;
        let stream = mux.take_stream(class, &self.budget).await?;
        Ok((mux, stream))
    }

    fn server_state(&self, address: SocketAddr) -> Arc<ServerState> {
        let mut servers = self.servers.lock();
        if let Some(server) = servers.get(&address) {
            return Arc::clone(server);
        }

        // Forget servers that have neither calls nor a connection. The map holds one reference, and
        // each call holds another.
        servers.retain(|_, server| Arc::strong_count(server) > 1 || server.is_connected());
        let server = Arc::new(ServerState {
            address,
            dials: AtomicU64::new(0),
            slot: tokio::sync::Mutex::default(),
            probe: tokio::sync::Mutex::default(),
            evicted: CancellationToken::new(),
        });
        servers.insert(address, Arc::clone(&server));
        server
    }

    /// Returns the open mux to `server`, dialling if there is none.
    async fn get_or_dial(&self, server: &Arc<ServerState>) -> io::Result<Arc<Mux>> {
        // Read the count before locking, to detect a dial that finishes while this caller waits.
        let dials_before = server.dials.load(Ordering::Acquire);
        let mut slot = server.slot.lock().await;
        if let Some(mux) = &slot.mux
            && mux.is_open()
        {
            return Ok(Arc::clone(mux));
        }
        // If a dial failed while this caller waited for the lock, return that failure instead of
        // dialling again.
        if let Some(DialError { kind, message }) = &slot.dial_error
            && server.dials.load(Ordering::Acquire) != dials_before
        {
            return Err(io::Error::new(*kind, message.clone()));
        }

        *slot = MuxSlot::default();
        let dialled = self.dial(server.address).await;
        server.dials.fetch_add(1, Ordering::AcqRel);
        let opener = match dialled {
            Ok(opener) => opener,
            Err(error) => {
                self.metrics.dials_failed.inc();
                slot.dial_error =
                    Some(DialError { kind: error.kind(), message: error.to_string() });
                return Err(error);
            }
        };

        let mux = Arc::new(Mux::new(opener, GaugeGuard::new(&self.metrics.muxes)));
        slot.mux = Some(Arc::clone(&mux));
        drop(slot);
        self.close_when_idle(server, &mux);
        Ok(mux)
    }

    /// Connects within the dial timeout, and selects `protocol`.
    async fn connect(&self, server: SocketAddr, protocol: u8) -> io::Result<Box<dyn IoStream>> {
        let dialling = dial_from(self.config.source, server, protocol, self.config.tls.as_ref());
        match tokio::time::timeout(self.config.dial_timeout, dialling).await {
            Ok(result) => result,
            Err(_elapsed) => Err(dial::timeout_error(server)),
        }
    }

    /// Dials a new mux.
    async fn dial(&self, server: SocketAddr) -> io::Result<Opener> {
        let connection = self.connect(server, protocol::MUX).await?;
        // Accept no inbound streams: only the client opens them.
        let settings = Settings { max_streams: 0, ..self.config.mux.clone() };
        Ok(Opener::start(connection, settings, &self.tasks))
    }

    /// Spawns a task that drops the mux once it is idle. Its connection closes when its last stream
    /// is dropped.
    fn close_when_idle(&self, server: &Arc<ServerState>, mux: &Arc<Mux>) {
        // The task holds weak references, so that it does not keep an evicted server's mux open.
        let timeout = self.config.idle_timeout;
        self.tasks.spawn(drop_when_idle(Arc::downgrade(server), Arc::downgrade(mux), timeout));
    }
}

impl ServerState {
    fn connect_error(&self, source: io::Error) -> CallError {
        CallError::Connect { server: self.address, source }
    }

    fn is_connected(&self) -> bool {
        match self.slot.try_lock() {
            Ok(slot) => slot.mux.is_some(),
            // A held lock means that the slot is in use, probably by a dial.
            Err(_) => true,
        }
    }
}

/// Removes a mux from its server's slot once it has had no call for `timeout`. Returns early if
/// the server or the mux has been dropped.
async fn drop_when_idle(weak_server: Weak<ServerState>, weak_mux: Weak<Mux>, timeout: Duration) {
    loop {
        // No strong reference is held during the sleep.
        let Some(idle_deadline) = weak_mux.upgrade().map(|mux| mux.idle_deadline(timeout)) else {
            return;
        };
        sleep_until(idle_deadline).await;

        let Some(server) = weak_server.upgrade() else {
            return;
        };
        let Some(mux) = weak_mux.upgrade() else {
            return;
        };
        let mut slot = server.slot.lock().await;
        // Check again: the mux may have been used during the sleep.
        if mux.idle_deadline(timeout) <= clock::now() {
            // The slot may hold a newer mux by now, which has its own timer.
            slot.mux.take_if(|current| Arc::ptr_eq(current, &mux));
            return;
        }
    }
}

/// Returns the error for a call whose server was evicted.
fn evicted_error() -> io::Error {
    let message = "the server has failed";
    io::Error::new(io::ErrorKind::ConnectionAborted, message)
}

#[cfg(test)]
mod tests;
