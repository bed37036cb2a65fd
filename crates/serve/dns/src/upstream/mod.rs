//! Fetches the data that a DNS query needs, if this agent does not have it in memory. The source of
//! that data is called the upstream: the leader for a server, and the servers for a client agent.
//! Fetching happens on the slow path, the pool of tasks for the queries that a worker thread cannot
//! answer at once.
//!
//! A server asks the leader whether its own memory is up to date. A client agent also fetches names
//! from the servers, because its memory holds only the names that have been queried before. Both
//! kinds of agent use the upstream to execute prepared queries and to look up names in other
//! datacenters.
//!
//! **Invariant**: an answer is built from memory and the upstream's results, once everything that
//! memory lacks (each `LookupMiss`) has been fetched.

mod cluster;
mod failovers;
pub(crate) mod freshness;
pub(crate) mod remote_dc;

use std::net::IpAddr;
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{self, OptionFuture};
use smart_default::SmartDefault;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

use herald_runtime::clock;
use herald_store::QueryInstances;
use herald_store::partial::{CatalogKey, Presence};
use herald_types::Datacenter;

pub use self::cluster::{
    Cluster, FetchMode, NameCache, PreparedQueryCall, RemoteCatalog, UpstreamError, UpstreamFuture,
};
pub use self::failovers::Failovers;
use self::remote_dc::{Datacenters, LIST_TTL};
use crate::config::settings::Settings;
use crate::wire::edns::EdeCode;

/// Maximum number of upstream lookups per query. One query may need several, because a name can be
/// interpreted in more than one way, and an alias chain leads to further names.
const MAX_LOOKUPS: usize = 16;
/// Maximum number of concurrent prepared queries, so that they cannot take up the whole slow path.
const MAX_PREPARED_QUERIES: usize = 256;
/// Extra time allowed for an answer that may need another datacenter.
pub(super) const WAN_EXTRA_TIME: Duration = Duration::from_millis(900);
/// Maximum wait per datacenter during failover, in which a service without usable local instances
/// is looked up in other datacenters, one after another.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(1);

/// The source of data that is missing from memory.
#[derive(Clone, Debug, Default)]
pub enum Upstream {
    /// There is no upstream, so answers come from memory only.
    #[default]
    Absent,
    /// A server's upstream: the leader. The `OnceLock` is empty until this server has joined the
    /// cluster.
    Leader(Arc<OnceLock<Arc<dyn Cluster>>>, PreparedQueryLimiter),
    /// A client agent's upstream: its cache of the queried names, and the servers that fill the
    /// cache.
    Servers(Arc<dyn NameCache>, Arc<dyn Cluster>, PreparedQueryLimiter),
}

/// Limits concurrent prepared queries. Clones share the limit.
#[derive(Clone, Debug, SmartDefault)]
pub struct PreparedQueryLimiter {
    #[default(Arc::new(Semaphore::new(MAX_PREPARED_QUERIES)))]
    permits: Arc<Semaphore>,
    /// Separate permits for queries to remote datacenters, which may not respond.
    #[default(Arc::new(Semaphore::new(MAX_PREPARED_QUERIES / 2)))]
    remote_permits: Arc<Semaphore>,
}

/// Why a query has no answer, with the extended DNS error (RFC 8914) for its SERVFAIL. All are safe
/// to retry.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ResolveError {
    /// The deadline passed.
    Timeout(EdeCode),
    /// Too many lookups are in flight.
    Busy(EdeCode),
    /// Any other failure.
    Failed(EdeCode),
}

impl ResolveError {
    /// Returns the extended error for the SERVFAIL.
    pub(crate) fn code(self) -> EdeCode {
        let (Self::Timeout(code) | Self::Busy(code) | Self::Failed(code)) = self;
        code
    }
}

/// What must be fetched from the upstream before a query can be answered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LookupMiss {
    /// Confirmation that memory has caught up with the leader.
    Freshness,
    /// A name that may be missing from memory.
    Name {
        /// The service, node or address.
        key: CatalogKey,
        /// Whether the result must reflect the leader's state, whatever is in memory.
        fresh: bool,
    },
    /// The result of a prepared query.
    PreparedQuery(Box<PreparedQueryCall>),
    /// The list of the datacenters, on a client agent.
    Datacenters,
    /// A name that may be missing from this agent's cache of a remote datacenter.
    Remote(RemoteName),
}

/// A service or node in a remote datacenter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemoteName {
    pub(super) datacenter: Datacenter,
    pub(super) key: CatalogKey,
    /// Whether the result must reflect the state of that datacenter's leader.
    pub(super) fresh: bool,
    /// Whether this lookup is part of a failover, so that more datacenters may have to be tried
    /// after this one.
    pub(super) is_failover: bool,
}

impl PreparedQueryCall {
    pub(super) fn new(name: String, client: IpAddr, settings: &Settings, fresh: bool) -> Self {
        let agent = String::from_utf8_lossy(&settings.node_folded).into_owned();
        Self {
            name,
            client: client.to_canonical(),
            datacenter: settings.datacenter.clone(),
            agent,
            fresh,
            allow_stale: settings.allow_stale,
        }
    }
}

/// The results fetched from the upstream for one query. The outer value is for the local
/// datacenter, and `remote` nests one more value for each remote datacenter.
#[derive(Clone, Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "each is an independent result")]
pub struct UpstreamResults {
    /// The names that servers have looked up, each with whether it exists.
    pub(super) names: Vec<(CatalogKey, Presence)>,
    /// Whether this datacenter's leader was asked for current data, and responded.
    pub(super) leader: LeaderSync,
    /// Whether there is no upstream to fetch names from.
    pub(super) no_upstream: bool,
    /// Whether the prepared query that the DNS query name refers to has been executed.
    pub(super) has_run_query: bool,
    /// The result of that prepared query, or `None` if there is no such query.
    pub(super) query: Option<QueryInstances>,
    /// Whether the list of datacenters has been refreshed from the servers for this query.
    pub(super) has_datacenters: bool,
    /// The results from remote datacenters. Only the outer value has any.
    remote: Vec<(Datacenter, Self)>,
    /// Whether the remote datacenter that these results belong to failed to respond. It is never
    /// set in the outer value.
    is_unreachable: bool,
}

/// The outcome of catching up with the leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum LeaderSync {
    #[default]
    NotAttempted,
    /// Memory has caught up with the leader.
    CaughtUp,
    /// The leader could not be reached, so memory may be stale.
    Unreachable,
}

impl UpstreamResults {
    /// Returns the results of an agent that has no upstream. Every fetch is marked as done or
    /// failed, so that the answering code asks for none.
    pub(super) fn without_upstream() -> Self {
        Self {
            leader: LeaderSync::Unreachable,
            no_upstream: true,
            has_run_query: true,
            has_datacenters: true,
            ..Self::default()
        }
    }

    /// Returns the results from a remote datacenter, which are empty if nothing was fetched from
    /// it.
    pub(super) fn for_datacenter(&self, datacenter: &Datacenter) -> &Self {
        static NONE: LazyLock<UpstreamResults> = LazyLock::new(UpstreamResults::default);
        match self.remote.iter().find(|(name, _)| name == datacenter) {
            Some((_, results)) => results,
            None => &NONE,
        }
    }

    /// Returns whether the datacenter failed to respond. It is not tried again for this query.
    pub(super) fn is_unreachable(&self) -> bool {
        self.is_unreachable
    }

    /// Looks up a name in a remote datacenter and records the outcome.
    async fn fetch_remote(
        &mut self,
        datacenters: &Datacenters,
        name: RemoteName,
        deadline: Instant,
    ) {
        let RemoteName { datacenter, key, fresh, is_failover } = name;
        // During failover, one unresponsive datacenter must not use up the time that is left for
        // the other failover datacenters.
        let deadline =
            if is_failover { deadline.min(clock::now() + FAILOVER_TIMEOUT) } else { deadline };

        let fetch = |key| datacenters.fetch_name(&datacenter, key, fresh, deadline);
        // If this name is missing, the lookup next tries its spelling with `_` in place of `-` (see
        // `with_underscores`). Prefetch that spelling, which saves a second round trip.
        let other_spelling = if fresh { None } else { with_underscores(&key) };
        let prefetch = OptionFuture::from(other_spelling.map(fetch));
        // The prefetch runs only as long as the main lookup, and never decides the result: once it
        // has finished, its branch stays pending forever.
        let presence = tokio::select! {
            biased;
            presence = fetch(key.clone()) => presence,
            never = prefetch.then(|_| future::pending()) => never,
        };

        let mut results = self.for_datacenter(&datacenter).clone();
        match presence {
            Some(presence) => results.names.push((key, presence)),
            // A fresh read needs that datacenter's leader. Without the leader, start over and
            // settle for stale data.
            None if fresh => {
                results.leader = LeaderSync::Unreachable;
                results.names.clear();
            }
            None => {
                results.is_unreachable = true;
                // Treat the name as missing, so that the next attempt tries its spelling with `_`
                // in place of `-`, which may be in memory.
                if with_underscores(&key).is_some() {
                    results.names.push((key, Presence::Missing));
                }
            }
        }
        self.remote.retain(|(name, _)| *name != datacenter);
        self.remote.push((datacenter, results));
    }
}

impl Upstream {
    /// Calls `attempt` until it produces an answer, fetching whatever it reports as missing. Gives
    /// up at `deadline`, or [`WAN_EXTRA_TIME`] later if remote datacenters may be involved.
    ///
    /// `attempt` returns `Err` to have something fetched, and `Ok(None)` if the query has failed
    /// and no fetch would help.
    pub(super) async fn resolve<T>(
        &self,
        datacenters: &Datacenters,
        deadline: Instant,
        mut attempt: impl FnMut(&UpstreamResults) -> Result<Option<T>, LookupMiss> + Send,
    ) -> Result<T, ResolveError> {
        let no_answer = ResolveError::Failed(EdeCode::NoReachableAuthority);
        let mut results = match self {
            Self::Absent => UpstreamResults::without_upstream(),
            Self::Leader(..) | Self::Servers(..) => UpstreamResults::default(),
        };
        let wan_deadline = deadline + WAN_EXTRA_TIME;

        for _ in 0..MAX_LOOKUPS {
            match attempt(&results) {
                Ok(answer) => return answer.ok_or(no_answer),
                Err(LookupMiss::Freshness) => results.leader = self.catch_up(deadline).await,
                Err(LookupMiss::Datacenters) => {
                    let is_current = datacenters.refresh(LIST_TTL, deadline).await;
                    if !is_current {
                        let error = if clock::now() < deadline {
                            ResolveError::Failed(EdeCode::NotReady)
                        } else {
                            ResolveError::Timeout(EdeCode::NotReady)
                        };
                        // `datacenters` has now recorded the failure, so another attempt may settle
                        // for the last known list. It does so for a name like `web.consul`, which
                        // most likely comes from a resolver's search list and names no datacenter.
                        return answer_or(attempt(&results), error);
                    }
                    results.has_datacenters = true;
                }
                Err(LookupMiss::Remote(name)) => {
                    results.fetch_remote(datacenters, name, wan_deadline).await;
                }
                Err(LookupMiss::PreparedQuery(call)) => {
                    self.fetch_prepared(&call, &mut results, wan_deadline).await?;
                }
                Err(LookupMiss::Name { key, fresh }) => {
                    // `with_failovers` runs the fetch, and then waits for the failover lists to
                    // load. Later queries for the name need those lists, and cannot wait for them,
                    // because they are answered without the slow path.
                    let fetch = self.fetch_name(datacenters, key.clone(), fresh, deadline);
                    match datacenters.with_failovers(fetch, deadline).await {
                        Ok(presence) => results.names.push((key, presence)),
                        // A fresh read needs the leader. Without the leader, start over and settle
                        // for stale data.
                        Err(_) if fresh => {
                            results.leader = LeaderSync::Unreachable;
                            results.names.clear();
                        }
                        // The spelling with `_` in place of `-` may be in memory, in which case no
                        // server is needed. Treat the name as missing, so that a last attempt tries
                        // that spelling.
                        Err(error) if with_underscores(&key).is_some() => {
                            results.names.push((key, Presence::Missing));
                            return answer_or(attempt(&results), error);
                        }
                        Err(error) => return Err(error),
                    }
                }
            }
        }
        Err(no_answer)
    }

    /// Executes a prepared query, and records the outcome in `results`. If a fresh read fails, the
    /// leader is recorded as unreachable, so that the next attempt may settle for a stale result.
    async fn fetch_prepared(
        &self,
        call: &PreparedQueryCall,
        results: &mut UpstreamResults,
        deadline: Instant,
    ) -> Result<(), ResolveError> {
        // If a stale result is allowed, reserve half the time for fetching it. Otherwise give the
        // fresh read all the time, because a prepared query that fails over spends a second on each
        // unresponsive datacenter.
        let call_deadline = if call.fresh && call.allow_stale {
            let now = clock::now();
            now + (deadline - now) / 2
        } else {
            deadline
        };

        match self.execute_prepared(call, call_deadline).await {
            Ok(instances) => {
                results.has_run_query = true;
                results.query = instances;
            }
            Err(_) if call.fresh => results.leader = LeaderSync::Unreachable,
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Executes a prepared query on a server. Returns `None` if there is no such query.
    pub(super) async fn execute_prepared(
        &self,
        call: &PreparedQueryCall,
        deadline: Instant,
    ) -> Result<Option<QueryInstances>, ResolveError> {
        let not_ready = ResolveError::Failed(EdeCode::NotReady);
        let (cluster, limiter) = match self {
            Self::Absent => return Ok(None),
            Self::Leader(cluster, limiter) => (cluster.get().ok_or(not_ready)?, limiter),
            Self::Servers(_, cluster, limiter) => (cluster, limiter),
        };
        let (permits, failure) = if call.datacenter == *cluster.datacenter() {
            (&limiter.permits, EdeCode::NotReady)
        } else {
            (&limiter.remote_permits, EdeCode::NoReachableAuthority)
        };

        // Fail instead of waiting, because a waiting query would hold its slow path permit.
        let Ok(_permit) = permits.try_acquire() else {
            return Err(ResolveError::Busy(failure));
        };
        match timeout_at(deadline, cluster.execute_query(call)).await {
            Ok(Ok(instances)) => Ok(instances),
            Ok(Err(_)) => Err(ResolveError::Failed(failure)),
            Err(_) => Err(ResolveError::Timeout(failure)),
        }
    }

    /// Waits until this server has caught up with the leader, or until `deadline`.
    async fn catch_up(&self, deadline: Instant) -> LeaderSync {
        if let Self::Leader(cluster, _) = self
            && let Some(cluster) = cluster.get()
            && let Ok(Ok(())) = timeout_at(deadline, cluster.catch_up()).await
        {
            return LeaderSync::CaughtUp;
        }
        LeaderSync::Unreachable
    }

    /// Fetches a name of this datacenter into a client agent's memory, and returns whether it
    /// exists.
    async fn fetch_name(
        &self,
        datacenters: &Datacenters,
        key: CatalogKey,
        fresh: bool,
        deadline: Instant,
    ) -> Result<Presence, ResolveError> {
        // A server's catalog is complete, so only a client agent fetches names.
        let Self::Servers(cache, ..) = self else {
            return Err(ResolveError::Failed(EdeCode::NoReachableAuthority));
        };
        // `read` contacts no other datacenter. It only needs the failover lists, which
        // `datacenters` holds, to decide how `cache` fetches the name.
        match timeout_at(deadline, datacenters.read(&**cache, key, fresh)).await {
            Ok(Ok(presence)) => Ok(presence),
            Ok(Err(error)) => Err(match error {
                UpstreamError::Busy => ResolveError::Busy(EdeCode::NoReachableAuthority),
                UpstreamError::Stopping => ResolveError::Failed(EdeCode::NoReachableAuthority),
                UpstreamError::NoPathToDatacenter
                | UpstreamError::CallFailed
                | UpstreamError::InvalidResponse => ResolveError::Failed(EdeCode::NotReady),
            }),
            Err(_) => Err(ResolveError::Timeout(EdeCode::NotReady)),
        }
    }
}

/// Returns the answer of a last attempt, or `error` if it has none.
fn answer_or<T>(
    attempt: Result<Option<T>, LookupMiss>,
    error: ResolveError,
) -> Result<T, ResolveError> {
    match attempt {
        Ok(Some(answer)) => Ok(answer),
        Ok(None) | Err(_) => Err(error),
    }
}

/// Returns the service name with each `-` replaced by `_`, or `None` if `key` is not a service name
/// with a `-`. The lookup tries this spelling if the original is missing, because some clients
/// reject names with `_`, and query such services with `-` instead.
fn with_underscores(key: &CatalogKey) -> Option<CatalogKey> {
    match key {
        CatalogKey::Service(name) if name.as_str().contains('-') => {
            let underscored = name.as_str().replace('-', "_");
            underscored.parse().ok().map(CatalogKey::Service)
        }
        _ => None,
    }
}
