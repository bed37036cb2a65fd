//! Views: a partial cache of a catalog that this agent does not hold. Each name that DNS looks up
//! is fetched from the servers once and then kept up to date, so that later queries are answered
//! from memory. `failovers` caches the list of services that fail over.
//!
//! This module owns the single `Writer` of that partial catalog. The first request for a name
//! causes one stale read, shared by all callers. A name that exists becomes a view, which a
//! blocking query updates (`watcher`) until it has been unused for ten minutes. A name that does
//! not exist is remembered for one second (`negative_cache`). One task (`task`) makes all these
//! decisions, and `catalog` merges the servers' updates into the catalog. The view of `consul`
//! always exists: its `heartbeat` shows whether servers are reachable. A `?cached` read is also a
//! view, stored in `responses`.
//!
//! **Invariant**: a name that is not cached is reported missing only after a server has said so.
//!
//! **Invariant**: the number of views is bounded. At the limit, the least recently used views other
//! than `consul` are evicted. A missing name never evicts a view, unless it is watched.
//!
//! **Invariant**: while no server is reachable, no view expires for being unused.

mod budget;
mod failovers;
mod follow;
mod heartbeat;
mod held;
mod keeper;
mod missing;
mod responses;
mod shared;
mod source;
#[cfg(test)]
mod tests;

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use smart_default::SmartDefault;
use tokio::sync::{mpsc, oneshot, watch};

use herald_base::metrics::Metrics;
use herald_base::task::Tasks;
use herald_store::{Reader, Writer};
use herald_types::{NodeName, ServiceName};

use super::MethodError;

pub use self::failovers::Failovers;
use self::keeper::{Ask, Demand, Keeper};
pub use self::missing::Absent;
pub use self::responses::CachedRead;
use self::responses::Responses;
pub(super) use self::shared::READ_GAP;
pub(super) use self::source::{CONTACT_MAX, Content, Picture, PictureFuture, ReadOptions, Source};

/// Identifies what a view caches.
#[derive(Clone, Debug, PartialEq, Eq, Hash, derive_more::Display)]
pub enum ViewKey {
    /// All instances of a service.
    #[display("service {:?}", _0.as_str())]
    Service(ServiceName),
    /// A node.
    #[display("node {:?}", _0.as_str())]
    Node(NodeName),
    /// The owner of an address.
    #[display("address {_0}")]
    Address(IpAddr),
    /// The response to an API read.
    #[display("a cached read of {}", _0.method)]
    Read(Arc<CachedRead>),
}

impl ViewKey {
    /// Returns whether the view is polled every few seconds, because no blocking query reports its
    /// changes.
    fn is_polled(&self) -> bool {
        match self {
            Self::Service(_) | Self::Node(_) => false,
            Self::Address(_) => true,
            Self::Read(read) => read.is_polled,
        }
    }
}

/// Whether a name exists, according to a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Presence {
    /// The name exists and is now in the local catalog.
    Present,
    /// The name does not exist.
    Missing,
}

/// Failure to determine whether a name exists. A retry may succeed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WantError {
    /// Too many uncached names are being fetched.
    #[error("too many uncached names are being fetched, try again")]
    Busy,
    /// The read from the servers failed.
    #[error(transparent)]
    Read(#[from] MethodError),
    /// A server's response could not be applied.
    #[error("invalid response from a server: {0}")]
    Answer(String),
    /// The agent is stopping.
    #[error("agent is stopping")]
    Stopping,
}

/// Limits and timeouts of the views.
#[derive(Clone, Debug, SmartDefault)]
pub(super) struct Config {
    /// Maximum number of views.
    #[default(8_192)]
    views_max: usize,
    /// Maximum memory of all views together, in bytes. The newest view is retained whatever its
    /// size.
    #[default(u64::MAX)]
    octets_max: u64,
    /// Maximum number of address views. They are expensive: servers have no index by address and
    /// cannot block on one.
    #[default(256)]
    addresses_max: usize,
    /// Time after which an unused view is removed.
    #[default(Duration::from_secs(600))]
    unused_max: Duration,
    /// Time after which an unused address view is removed. It is polled until then.
    #[default(Duration::from_secs(30))]
    address_unused_max: Duration,
    /// Time after which an unused cached response is removed, unless it is polled. As in Consul.
    #[default(Duration::from_secs(72 * 3_600))]
    max_response_idle: Duration,
    /// Maximum number of names in the negative cache.
    #[default(4_096)]
    missing_max: usize,
    /// How long a name stays in the negative cache.
    #[default(Duration::from_secs(1))]
    missing_time: Duration,
    /// Maximum number of initial fetches per second.
    #[default(500)]
    first_per_second: u32,
    /// Maximum number of initial fetches in flight.
    #[default(64)]
    first_max: usize,
    /// How many of those may be for addresses, each of which makes a server scan its catalog.
    #[default(8)]
    addresses_first_max: usize,
    /// Timeout of an initial fetch.
    #[default(Duration::from_secs(3))]
    first_limit: Duration,
    /// Capacity of the view task's request queue.
    #[default(4_096)]
    asks_max: usize,
    /// Interval between scans for unused views.
    #[default(Duration::from_secs(5))]
    sweep: Duration,
    /// Timing of the reads that keep views up to date.
    pace: shared::Pace,
}

impl Config {
    /// Returns the limits for a remote datacenter. Retries come sooner, because gossip does not
    /// announce its failures or recovery.
    pub(super) fn foreign() -> Self {
        let pace = shared::Pace {
            beat_retry_max: Duration::from_secs(1),
            retry_max: Duration::from_secs(5),
            ..shared::Pace::default()
        };
        Self {
            views_max: pace.reads_max,
            octets_max: 64 << 20,
            pace,
            ..Self::default()
        }
    }
}

/// Receives the age of the state that a server responded from.
type ContactCallback = Arc<dyn Fn(Duration) + Send + Sync>;

/// The dependencies that the views start with.
pub(super) struct Start {
    pub(super) writer: Writer,
    /// Reads what `writer` writes.
    pub(super) reader: Reader,
    pub(super) source: Arc<dyn Source>,
    pub(super) heard: ContactCallback,
}

/// A handle to the views of one datacenter. Clones share the views.
#[derive(Clone, Debug)]
pub struct Views {
    asks: mpsc::Sender<Ask>,
    woken: watch::Sender<()>,
    count: Arc<AtomicUsize>,
    absent: Absent,
    pub(super) responses: Responses,
}

impl Views {
    /// Starts the view task, initially with only the view of `consul`.
    pub(super) fn start(config: Config, start: Start, metrics: &Metrics, tasks: &Tasks) -> Self {
        let (asks, asked) = mpsc::channel(config.asks_max);
        let (woken, _) = watch::channel(());
        let keeper = Keeper::new(config, start, woken.clone(), metrics, tasks);
        let (count, absent, responses) = keeper.published();
        tasks.spawn(keeper.run(asked));
        Self {
            asks,
            woken,
            count,
            absent,
            responses,
        }
    }

    /// Returns the number of views, including that of `consul`.
    pub fn count(&self) -> usize {
        self.count.load(Ordering::Relaxed)
    }

    /// Returns the watched names that do not exist.
    pub fn absent(&self) -> &Absent {
        &self.absent
    }

    /// Waits until it is known whether a name exists. If it does, it is in the local catalog on
    /// return.
    ///
    /// # Errors
    /// [`WantError`].
    pub async fn want(&self, wanted: ViewKey) -> Result<Presence, WantError> {
        self.ask(wanted, Demand::Known).await
    }

    /// Like [`Views::want`], but retains a view even while the name does not exist; see
    /// [`Views::absent`].
    ///
    /// # Errors
    /// [`WantError`].
    pub async fn watch(&self, wanted: ViewKey) -> Result<Presence, WantError> {
        self.ask(wanted, Demand::Watched).await
    }

    /// Asks the leader whether a name exists, with a read that starts after this call.
    ///
    /// # Errors
    /// [`WantError`].
    pub async fn want_fresh(&self, wanted: ViewKey) -> Result<Presence, WantError> {
        self.ask(wanted, Demand::Fresh).await
    }

    /// Signals that the server list has changed, so that failed reads are retried soon.
    pub fn servers_changed(&self) {
        self.woken.send_replace(());
    }

    async fn ask(&self, wanted: ViewKey, demand: Demand) -> Result<Presence, WantError> {
        let (answer, answered) = oneshot::channel();
        let ask = Ask {
            wanted,
            demand,
            answer,
        };
        self.asks.try_send(ask).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => WantError::Busy,
            mpsc::error::TrySendError::Closed(_) => WantError::Stopping,
        })?;
        answered.await.unwrap_or(Err(WantError::Stopping))
    }
}
