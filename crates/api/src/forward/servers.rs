//! The servers of one datacenter that an agent calls, and its connections with them.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use tokio::time::Instant;

use herald_base::clock;
use herald_base::metrics::Metrics;
use herald_base::task::Tasks;
use herald_rpc::{Blame, Caller, Pool, PoolConfig, Rotation};
use herald_types::{Consistency, Datacenter};

/// Reads that keep views current, at a time.
const FOLLOWS_MAX: usize = 1_024;
/// The same for a client agent's views of all other datacenters.
const RELAYED_FOLLOWS_MAX: usize = 2_000;
/// Long polls at one server of another datacenter. A server takes 4,096 streams on one mux.
const WAN_WAITS_MAX: usize = 2_800;
/// Longest wait for a connection with another datacenter.
const WAN_DIAL_TIMEOUT: Duration = Duration::from_secs(1);
/// Silence after which a server of another datacenter is pinged. It is given up after twice as long again.
const WAN_PING_INTERVAL: Duration = Duration::from_secs(1);
/// Time for which a datacenter counts as unreachable after a call has failed at all of its servers.
const UNREACHABLE: Duration = Duration::from_secs(5);

/// The way from this agent to the state that answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reach {
    /// The servers have it, and are of this datacenter.
    Local,
    /// The servers are of this datacenter, and pass each call on to another one.
    Relayed,
    /// The servers have it, and are of another datacenter.
    Wan,
}

/// The servers that an agent calls. Clones lead to the same servers.
#[derive(Clone, Debug)]
pub struct Servers {
    pub(super) reach: Reach,
    pub(super) rotation: Arc<Rotation>,
    /// For calls that are answered at once.
    pub(super) calls: Caller,
    /// For reads that wait: they take their places for long.
    pub(super) waits: Caller,
    /// For those of them that are not stale, in the same places.
    pub(super) fresh_waits: Caller,
    /// For the reads that keep views current: there may be very many of them, and they must not keep
    /// those of clients waiting.
    pub(super) follows: Caller,
    /// From when on heartbeats are sent; `None` where the servers take none.
    pub(super) heartbeats_from: Arc<ArcSwapOption<Instant>>,
    has_consul: Arc<AtomicBool>,
    /// The last read that failed at all servers.
    failure: Arc<ArcSwapOption<(Instant, Consistency)>>,
}

impl Servers {
    /// Starts without servers: see [`Servers::set`].
    pub fn new(config: &PoolConfig, metrics: &Metrics, tasks: &Tasks) -> Self {
        let pool = Pool::new(config.clone(), metrics, tasks);
        Self::on(&pool, Arc::default(), Reach::Local)
    }

    /// Starts without servers, for calls to another datacenter. Silence is found out in seconds there.
    pub fn of_datacenter(
        datacenter: &Datacenter,
        config: &PoolConfig,
        metrics: &Metrics,
        tasks: &Tasks,
    ) -> Self {
        let mut config = config.clone();
        config.tls = config.tls.map(|tls| tls.for_datacenter(datacenter));
        config.dial_timeout = WAN_DIAL_TIMEOUT;
        config.mux.ping_interval = WAN_PING_INTERVAL;
        config.mux.answer_timeout = 2 * WAN_PING_INTERVAL;
        Self::on(
            &Pool::new(config, metrics, tasks),
            Arc::default(),
            Reach::Wan,
        )
    }

    /// Gives the same servers for calls that they pass on. Those have places of their own, so that a
    /// silent datacenter keeps no local call waiting.
    pub(crate) fn as_relays(&self) -> Self {
        Self {
            has_consul: Arc::clone(&self.has_consul),
            ..Self::on(
                self.calls.pool(),
                Arc::clone(&self.rotation),
                Reach::Relayed,
            )
        }
    }

    /// All calls share one mux with each server: servers bound the connections of an address.
    fn on(pool: &Pool, rotation: Arc<Rotation>, reach: Reach) -> Self {
        let usual = pool.streams_max();
        let (blame, waits_max, follows_max) = match reach {
            Reach::Local => (Blame::Any, usual, FOLLOWS_MAX),
            Reach::Relayed => (Blame::Connection, usual, RELAYED_FOLLOWS_MAX),
            Reach::Wan => (Blame::NoRefusal, WAN_WAITS_MAX, FOLLOWS_MAX),
        };
        let caller = |places| Caller::new(pool.with_places(places), Arc::clone(&rotation), blame);
        let waits = caller(waits_max);
        Self {
            reach,
            calls: caller(usual),
            fresh_waits: waits.blocking(),
            waits,
            follows: caller(follows_max),
            heartbeats_from: Arc::default(),
            has_consul: Arc::default(),
            failure: Arc::default(),
            rotation,
        }
    }

    /// Sets the living and the failed servers, as gossip knows them. A call that waits for one
    /// of the failed ones ends. Those of another datacenter are still called, after all others: gossip
    /// takes up to a minute to find that they are back.
    pub fn set(&self, servers: &[SocketAddr], failed: &[SocketAddr]) {
        if self.reach == Reach::Wan {
            self.rotation.set(&[servers, failed].concat());
            self.rotation.put_last(failed);
        } else {
            self.rotation.set(servers);
        }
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

    pub(super) fn has_consul(&self) -> bool {
        self.has_consul.load(Ordering::Relaxed)
    }

    /// Notes that no server has answered a read of this consistency.
    pub(crate) fn note_failure(&self, consistency: Consistency) {
        self.failure.store(Some((clock::now(), consistency).into()));
    }

    /// Whether such a read has failed a moment ago. Servers without a leader still answer stale ones.
    pub(crate) fn has_just_failed(&self, consistency: Consistency) -> bool {
        self.failure
            .load()
            .as_deref()
            .is_some_and(|&(time, failed)| {
                let is_alike = failed == Consistency::Stale || consistency != Consistency::Stale;
                is_alike && clock::now() < time + UNREACHABLE
            })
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
