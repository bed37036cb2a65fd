//! The views of a datacenter whose catalog this agent lacks: what DNS asks for, read from servers once
//! and kept current, so that later queries are answered from memory. `failovers` keeps the list of the
//! names that fail over.
//!
//! Owns the one `Writer` of that partial catalog. The first request for a name causes one stale read,
//! which all callers share. If it exists, it becomes a view: a long poll tells every change
//! (`follow`), until it is unused for ten minutes. What does not exist is believed for a second, in a
//! table of its own (`missing`). One task (`keeper`) decides all of this; `held` puts the pictures
//! that servers gave together in the catalog. The view of `consul` is always there: its `heartbeat`
//! tells whether servers can be reached. A read with `?cached` is a view too, kept in `responses`.
//!
//! **Invariant**: a name that is not held is called missing only after a server has said so.
//! **Invariant**: views are bounded in number. Where there are too many, those that were not used
//! for the longest time go, whatever they are but `consul`; missing names never push one out,
//! unless they are watched.
//! **Invariant**: while no server can be reached, no view goes for want of use.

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

/// The subject of a view.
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
    /// The response to a read of the API.
    #[display("a cached read of {}", _0.method)]
    Read(Arc<CachedRead>),
}

impl ViewKey {
    /// Whether no blocking query tells its changes, so that it is read again every few seconds.
    fn is_polled(&self) -> bool {
        match self {
            Self::Service(_) | Self::Node(_) => false,
            Self::Address(_) => true,
            Self::Read(read) => read.is_polled,
        }
    }
}

/// Whether something exists, as a server has said.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Presence {
    /// It does, and is in the catalog now.
    Present,
    /// It does not.
    Missing,
}

/// Failure to find out whether a name exists. A retry may succeed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WantError {
    /// Too many names are being asked for the first time.
    #[error("too many names are asked for the first time, try again")]
    Busy,
    /// No server gave an answer.
    #[error(transparent)]
    Read(#[from] MethodError),
    /// A server's answer could not be taken in.
    #[error("the answer of a server makes no sense: {0}")]
    Answer(String),
    /// The agent stops.
    #[error("agent is stopping")]
    Stopping,
}

/// Bounds and times of views.
#[derive(Clone, Debug, SmartDefault)]
pub(super) struct Config {
    /// Views in all.
    #[default(8_192)]
    views_max: usize,
    /// Octets of memory that they may take together; the newest view stays whatever its size.
    #[default(u64::MAX)]
    octets_max: u64,
    /// Of the views, addresses: servers have no index by which they find one, and none tells changes.
    #[default(256)]
    addresses_max: usize,
    /// Time after which an unused view is removed.
    #[default(Duration::from_secs(600))]
    unused_max: Duration,
    /// Time after which the unused view of an address is removed; it is polled meanwhile.
    #[default(Duration::from_secs(30))]
    address_unused_max: Duration,
    /// Time after which an unused response goes, unless it is polled. As in Consul.
    #[default(Duration::from_secs(72 * 3_600))]
    max_response_idle: Duration,
    /// Names that are known to be missing.
    #[default(4_096)]
    missing_max: usize,
    /// How long one is believed to be.
    #[default(Duration::from_secs(1))]
    missing_time: Duration,
    /// First reads in a second.
    #[default(500)]
    first_per_second: u32,
    /// First reads at a time.
    #[default(64)]
    first_max: usize,
    /// Of those, addresses: a server looks through all that it has for each.
    #[default(8)]
    addresses_first_max: usize,
    /// Longest time for one.
    #[default(Duration::from_secs(3))]
    first_limit: Duration,
    /// Requests that may wait for the keeper.
    #[default(4_096)]
    asks_max: usize,
    /// How often unused views are looked for.
    #[default(Duration::from_secs(5))]
    sweep: Duration,
    /// Times of the reads that keep views current.
    pace: shared::Pace,
}

impl Config {
    /// Gives the bounds for another datacenter. Its failures come and go without a word from gossip.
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

/// Is told how old what a server answered from is.
type ContactCallback = Arc<dyn Fn(Duration) + Send + Sync>;

/// The parts that the views start with.
pub(super) struct Start {
    pub(super) writer: Writer,
    /// Reads what `writer` writes.
    pub(super) reader: Reader,
    pub(super) source: Arc<dyn Source>,
    pub(super) heard: ContactCallback,
}

/// The door to the views; clones lead to the same.
#[derive(Clone, Debug)]
pub struct Views {
    asks: mpsc::Sender<Ask>,
    woken: watch::Sender<()>,
    count: Arc<AtomicUsize>,
    absent: Absent,
    pub(super) responses: Responses,
}

impl Views {
    /// Starts with the view of `consul`.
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

    /// Counts the views, that of `consul` included.
    pub fn count(&self) -> usize {
        self.count.load(Ordering::Relaxed)
    }

    /// Gives the watched names that do not exist.
    pub fn absent(&self) -> &Absent {
        &self.absent
    }

    /// Waits until it is known whether something exists; if it does, it is in the catalog then.
    ///
    /// # Errors
    /// [`WantError`].
    pub async fn want(&self, wanted: ViewKey) -> Result<Presence, WantError> {
        self.ask(wanted, Demand::Known).await
    }

    /// Does the same, and keeps a view also while the name does not exist: see [`Views::absent`].
    ///
    /// # Errors
    /// [`WantError`].
    pub async fn watch(&self, wanted: ViewKey) -> Result<Presence, WantError> {
        self.ask(wanted, Demand::Watched).await
    }

    /// Asks the leader whether something exists, by a read that begins after this call.
    ///
    /// # Errors
    /// [`WantError`].
    pub async fn want_fresh(&self, wanted: ViewKey) -> Result<Presence, WantError> {
        self.ask(wanted, Demand::Fresh).await
    }

    /// There are other servers to ask: what failed is tried again soon.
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
