//! Calls servers: one mux for each, its streams used again.
//!
//! Owns connections to servers and the streams on them; which server is called is up to
//! [`Rotation`](super::Rotation).
//!
//! **Invariant**: a stream is used again only after a call that succeeded; whatever else happens on
//! it, it goes.
//! **Invariant**: nothing is sent for a stream before a whole request is: older servers wait for the
//! first octets of each stream in turn.
//! **Invariant**: one connection at a time is being opened to a server; concurrent callers share
//! it, or its failure.

mod mux;
mod places;
mod probe;

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use tokio::io::AsyncWriteExt;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

use herald_base::clock;
use herald_base::metrics::{GaugeGuard, Metrics, figures};
use herald_base::task::Tasks;
use herald_base::tls::Tls;

use self::mux::{Mux, UnderWay};
use self::places::Places;
use self::probe::Probe;
use super::codec::{Budget, ValueReader};
use super::dial::{self, dial_from};
use super::octet;
use super::yamux::{Opener, Settings, Stream};

/// Bytes of answers that are being read, over all muxes. A list of keys can be as large as the store.
const HELD_OCTETS_MAX: usize = 2 << 30;

/// Bounds of a pool.
#[derive(Clone, Debug, smart_default::SmartDefault)]
pub struct PoolConfig {
    /// Longest wait for a connection. Default 10 s.
    #[default(Duration::from_secs(10))]
    pub dial_timeout: Duration,
    /// A mux without calls is closed after this. Default 127 s.
    #[default(Duration::from_secs(127))]
    pub idle_timeout: Duration,
    /// Idle streams kept for each mux. Default 32.
    #[default(32)]
    pub idle_streams_max: usize,
    /// Streams in use on one mux; more calls wait. Default 256: servers of Consul 1.8 reset
    /// streams beyond that number of which they have not accepted any.
    #[default(256)]
    pub streams_max: usize,
    /// Longest answer, in octets. Default 2 GiB.
    #[default(HELD_OCTETS_MAX)]
    pub answer_octets_max: usize,
    /// TLS to servers; `None`, the default, speaks in the clear.
    pub tls: Option<Tls>,
    /// Address that connections come from (`bind_addr`); `None`, the default, leaves it to the system.
    pub source: Option<IpAddr>,
    /// When a silent server is pinged, and when it is given up.
    pub mux: Settings,
}

/// Why a call has no result. The texts are those that clients of the reference know.
#[derive(Debug, thiserror::Error, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum CallError {
    /// No connection, or no stream on it in time. Nothing was sent; a retry is safe.
    #[error("rpc error getting client: failed to get conn: {source}")]
    Connect {
        /// The server that was called.
        server: SocketAddr,
        /// Why not.
        source: io::Error,
    },
    /// The server says so. What it means for the state is in the text.
    #[error("rpc error making call: {0}")]
    Remote(String),
    /// The stream or connection broke, or the answer cannot be read; the call may have been carried
    /// out.
    #[error("rpc error making call: {0}")]
    Broken(#[source] io::Error),
    /// No answer in time; the call may have been carried out.
    #[error("rpc error making call: no answer within {0:?}")]
    Deadline(Duration),
}

figures! {
    /// Counts the calls to servers, of all pools of an agent together.
    struct Counts {
        muxes: Gauge = "rpc_client_sessions", "Sessions with servers that are kept for calls";
        dials_failed: Counter = "rpc_client_dials_failed",
            "Connections to servers that could not be opened";
        calls: Counter = "rpc_client_calls", "Calls to servers";
        failures: Counter[kind] = "rpc_client_calls_failed",
            "Calls to servers without a result, by kind";
    }
}

/// Muxes with servers. Clones share them, and the places for calls.
#[derive(Clone, Debug)]
pub struct Pool {
    inner: Arc<Inner>,
    places: Arc<Places>,
}

#[derive(Debug)]
struct Inner {
    config: PoolConfig,
    budget: Budget,
    counts: Counts,
    tasks: Tasks,
    servers: Mutex<HashMap<SocketAddr, Arc<Server>>>,
}

/// One server that was called.
#[derive(Debug)]
struct Server {
    address: SocketAddr,
    /// Dials that have ended.
    dials: AtomicU64,
    /// Held while dialling, so that callers share one dial.
    slot: tokio::sync::Mutex<Slot>,
    probe: tokio::sync::Mutex<Probe>,
    /// It was given up.
    lost: CancellationToken,
}

#[derive(Debug, Default)]
struct Slot {
    mux: Option<Arc<Mux>>,
    /// How the last dial failed, if it did.
    failure: Option<(io::ErrorKind, String)>,
}

/// All that a call needs before something is sent.
struct Ready {
    mux: Arc<Mux>,
    stream: ValueReader<Stream>,
    _place: OwnedSemaphorePermit,
}

impl Pool {
    /// No muxes yet.
    pub fn new(config: PoolConfig, metrics: &Metrics, tasks: &Tasks) -> Self {
        Self {
            places: Arc::new(Places::new(config.streams_max)),
            inner: Arc::new(Inner {
                config,
                budget: Budget::new(HELD_OCTETS_MAX),
                counts: metrics.set(Counts::new),
                tasks: tasks.clone(),
                servers: Mutex::default(),
            }),
        }
    }

    /// Gives [`PoolConfig::streams_max`].
    pub fn streams_max(&self) -> usize {
        self.inner.config.streams_max
    }

    /// Shares the muxes, with `streams_max` further places at each server: calls that take these
    /// keep none of the others waiting.
    #[must_use]
    pub fn with_places(&self, streams_max: usize) -> Self {
        Self {
            inner: Arc::clone(&self.inner),
            places: Arc::new(Places::new(streams_max)),
        }
    }

    /// Calls `method` of a server with a request, one value, and gives its result, one value.
    /// Dropping the future gives the call up: its stream is reset.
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
        inner.counts.calls.inc();
        let places = self.places.at(server);
        let called = inner.call(server, places, method, body, deadline).await;
        called.inspect_err(|error| {
            inner.counts.failures.with([error.into()]).inc();
        })
    }

    /// Gives up a server that has failed. What waits for it fails now, instead of when the
    /// connection is found to be dead; a later call dials anew.
    pub fn give_up(&self, server: SocketAddr) {
        if let Some(server) = self.inner.lock().remove(&server) {
            server.lost.cancel();
        }
    }
}

impl Inner {
    async fn call(
        &self,
        address: SocketAddr,
        places: Arc<Semaphore>,
        method: &str,
        body: &[u8],
        deadline: Instant,
    ) -> Result<Vec<u8>, CallError> {
        let begin = clock::now();
        let server = self.server(address);
        let ready = tokio::select! {
            biased;
            ready = self.ready(&server, places, deadline) => ready,
            () = server.lost.cancelled() => Err(lost()),
        };
        let mut ready = ready.map_err(|source| CallError::Connect {
            server: address,
            source,
        })?;
        let mux = Arc::clone(&ready.mux);
        let _under_way = UnderWay::begin(&mux);
        let octets_max = self.config.answer_octets_max;
        let answer = mux.exchange(&mut ready.stream, method, body, octets_max);
        let late = |_| {
            Err(CallError::Deadline(
                deadline.saturating_duration_since(begin),
            ))
        };
        let result = tokio::select! {
            biased;
            result = timeout_at(deadline, answer) => result.unwrap_or_else(late),
            () = server.lost.cancelled() => return Err(CallError::Broken(lost())),
        };
        if let Err(CallError::Remote(_)) = &result {
            // As agents do; where that takes too long it is reset, as after any other failure.
            drop(timeout_at(deadline, ready.stream.stream().shutdown()).await);
        }
        let result = result?;
        mux.keep(ready.stream, self.config.idle_streams_max);
        Ok(result)
    }

    /// A place and a stream of the mux with a server, before `deadline`.
    async fn ready(
        &self,
        server: &Arc<Server>,
        places: Arc<Semaphore>,
        deadline: Instant,
    ) -> io::Result<Ready> {
        let place = timeout_at(deadline, places.acquire_owned()).await;
        let place = place.map_err(|_| crowded())?.map_err(io::Error::other)?;
        let found = timeout_at(deadline, self.stream(server)).await;
        let (mux, stream) = found.unwrap_or_else(|_| Err(dial::late(server.address)))?;
        // A timeout does not look at the clock if its future is ready at once.
        if clock::now() >= deadline {
            return Err(dial::late(server.address));
        }
        Ok(Ready {
            mux,
            stream,
            _place: place,
        })
    }

    async fn stream(&self, server: &Arc<Server>) -> io::Result<(Arc<Mux>, ValueReader<Stream>)> {
        let mux = self.mux(server).await?;
        if let Ok(stream) = mux.stream(&self.budget) {
            return Ok((mux, stream));
        }
        // It has ended just now, or takes no more streams: another one, once.
        let mux = self.mux(server).await?;
        let stream = mux.stream(&self.budget)?;
        Ok((mux, stream))
    }

    fn server(&self, address: SocketAddr) -> Arc<Server> {
        let mut servers = self.lock();
        if let Some(server) = servers.get(&address) {
            return Arc::clone(server);
        }
        // Those that are neither called nor connected are not kept.
        servers.retain(|_, server| Arc::strong_count(server) > 1 || server.is_connected());
        let server = Arc::new(Server {
            address,
            dials: AtomicU64::new(0),
            slot: tokio::sync::Mutex::default(),
            probe: tokio::sync::Mutex::default(),
            lost: CancellationToken::new(),
        });
        servers.insert(address, Arc::clone(&server));
        server
    }

    /// The mux with a server; a new one where there is none, or none that is good.
    async fn mux(&self, server: &Arc<Server>) -> io::Result<Arc<Mux>> {
        let seen = server.dials.load(Ordering::Acquire);
        let mut slot = server.slot.lock().await;
        if let Some(mux) = slot.mux.as_ref().filter(|it| it.is_open()) {
            return Ok(Arc::clone(mux));
        }
        // Callers that waited during the dial share its failure.
        if let Some((kind, text)) = &slot.failure
            && server.dials.load(Ordering::Acquire) != seen
        {
            return Err(io::Error::new(*kind, text.clone()));
        }
        *slot = Slot::default();
        let dialled = self.dial(server.address).await;
        server.dials.fetch_add(1, Ordering::AcqRel);
        let opener = dialled.inspect_err(|error| {
            self.counts.dials_failed.inc();
            slot.failure = Some((error.kind(), error.to_string()));
        })?;
        let mux = Arc::new(Mux::new(opener, GaugeGuard::new(&self.counts.muxes)));
        slot.mux = Some(Arc::clone(&mux));
        drop(slot);
        self.close_when_idle(server, &mux);
        Ok(mux)
    }

    /// A new mux, within the time for it.
    async fn dial(&self, server: SocketAddr) -> io::Result<Opener> {
        let (tls, source) = (self.config.tls.as_ref(), self.config.source);
        let dialled = dial_from(source, server, octet::MUX, tls);
        let dialled = tokio::time::timeout(self.config.dial_timeout, dialled).await;
        let connection = dialled.unwrap_or_else(|_| Err(dial::late(server)))?;
        let settings = Settings {
            streams_max: 0,
            ..self.config.mux.clone()
        };
        Ok(Opener::start(connection, settings, &self.tasks))
    }

    /// Drops a mux that has not been used for long; it ends with its streams.
    fn close_when_idle(&self, server: &Arc<Server>, mux: &Arc<Mux>) {
        let (server, mux) = (Arc::downgrade(server), Arc::downgrade(mux));
        let timeout = self.config.idle_timeout;
        self.tasks.spawn(async move {
            loop {
                let Some(until) = mux.upgrade().map(|it| it.idle_until(timeout)) else {
                    return;
                };
                tokio::time::sleep_until(until).await;
                let (Some(server), Some(mux)) = (server.upgrade(), mux.upgrade()) else {
                    return;
                };
                let mut slot = server.slot.lock().await;
                if mux.idle_until(timeout) <= clock::now() {
                    slot.mux.take_if(|it| Arc::ptr_eq(it, &mux));
                    return;
                }
            }
        });
    }

    /// A panic elsewhere does not make the table useless.
    fn lock(&self) -> MutexGuard<'_, HashMap<SocketAddr, Arc<Server>>> {
        self.servers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Server {
    fn is_connected(&self) -> bool {
        let slot = self.slot.try_lock();
        slot.map_or(true, |slot| slot.mux.is_some())
    }
}

/// The error of a call to a server that is given up meanwhile.
fn lost() -> io::Error {
    let text = "the server has failed";
    io::Error::new(io::ErrorKind::ConnectionAborted, text)
}

/// The error of a call that waits too long for others to end.
fn crowded() -> io::Error {
    let text = "no stream became free in time";
    io::Error::new(io::ErrorKind::TimedOut, text)
}

#[cfg(test)]
mod tests;
