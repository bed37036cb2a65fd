//! The upstream that the slow path queries when this agent's memory is not enough, and its results.
//!
//! A server asks the leader whether its memory is up to date. A client agent also asks for names:
//! its memory holds only those that clients have queried, and the servers supply the rest. Both use
//! the upstream to execute prepared queries and to look up names in other datacenters.
//!
//! **Invariant**: an answer is built from memory and these results, once every miss has been
//! resolved.

pub(crate) mod foreign;
pub(crate) mod freshness;

use std::net::IpAddr;
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{self, OptionFuture};
use smart_default::SmartDefault;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

use herald_api::methods::query::{ExecuteRequest, QueryInstances};
use herald_api::turns::Turns;
use herald_api::{Api, MethodError, Presence, ViewKey, Views, WantError};
use herald_base::clock;
use herald_types::{Consistency, Datacenter, RequestContext};

use self::foreign::{Datacenters, LIST_TIME};
use crate::config::settings::Settings;
use crate::wire::edns::Code;

/// Maximum number of upstream lookups per query, covering the possible readings of a name and the
/// names in an alias chain.
const ASKED_MAX: usize = 16;
/// Maximum number of instances taken from a prepared query. No message can hold more records.
const INSTANCES_MAX: i64 = 4_096;
/// Maximum number of concurrent prepared queries, so that other names still get slow path capacity.
const QUERIES_MAX: usize = 256;
/// Extra time allowed for an answer that may need another datacenter.
pub(super) const WAN_TIME: Duration = Duration::from_millis(900);
/// Maximum wait per datacenter during failover.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(1);

/// The source of data that is missing from memory.
#[derive(Clone, Debug, Default)]
pub enum Upstream {
    /// There is no upstream, so answers come from memory only.
    #[default]
    Nobody,
    /// The leader, through this server's API, once the server has joined the cluster.
    Leader(Arc<OnceLock<Api>>, QueryRoom),
    /// The servers, through the client agent's views and API.
    Servers(Views, Arc<Api>, QueryRoom),
}

/// Limits concurrent prepared queries. Clones share the limit.
#[derive(Clone, Debug, SmartDefault)]
pub struct QueryRoom {
    turns: Turns,
    #[default(Arc::new(Semaphore::new(QUERIES_MAX)))]
    places: Arc<Semaphore>,
    /// Separate permits for queries to remote datacenters, which may not respond.
    #[default(Arc::new(Semaphore::new(QUERIES_MAX / 2)))]
    foreign_places: Arc<Semaphore>,
}

/// What must be fetched from the upstream before a query can be answered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LookupMiss {
    /// Confirmation that memory has caught up with the leader.
    Freshness,
    /// A name that may be missing from memory.
    Name {
        /// The service, node or address.
        wanted: ViewKey,
        /// Whether the result must reflect the leader's state, whatever is in memory.
        fresh: bool,
    },
    /// The result of a prepared query.
    Query(Box<QueryCall>),
    /// The list of the datacenters, on a client agent.
    Datacenters,
    /// A name that may be missing from the views of a remote datacenter.
    Foreign(ForeignName),
}

/// A service or node in a remote datacenter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForeignName {
    pub(super) datacenter: Datacenter,
    pub(super) wanted: ViewKey,
    /// Whether the result must reflect the state of that datacenter's leader.
    pub(super) fresh: bool,
    /// Whether more datacenters may have to be tried after this one.
    pub(super) is_failover: bool,
}

/// A request to execute a prepared query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueryCall {
    name: String,
    client: IpAddr,
    /// The datacenter that has the query.
    datacenter: Datacenter,
    /// This agent's node.
    agent: String,
    /// Whether the result must reflect the leader's state.
    fresh: bool,
    /// Whether a stale result is acceptable if no fresh one is available.
    allow_stale: bool,
}

impl QueryCall {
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

/// The results fetched from the upstream for one query.
#[derive(Clone, Debug, Default)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "each is an independent result"
)]
pub struct UpstreamFacts {
    pub(super) names: Vec<(ViewKey, Presence)>,
    pub(super) leader: Leader,
    /// Whether there is no upstream to ask for names.
    pub(super) alone: bool,
    /// Whether the prepared query that the name refers to has been executed.
    pub(super) has_run_query: bool,
    /// Its result; `None` if there is no such query.
    pub(super) query: Option<QueryInstances>,
    /// Whether the servers have just listed the datacenters.
    pub(super) has_datacenters: bool,
    /// The results from remote datacenters.
    foreign: Vec<(Datacenter, Self)>,
    /// Whether this datacenter failed to respond.
    is_lost: bool,
}

/// The outcome of catching up with the leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Leader {
    #[default]
    NotAsked,
    /// Memory has caught up with the leader.
    Followed,
    /// The leader could not be reached, so memory may be stale.
    Lost,
}

impl UpstreamFacts {
    /// Returns the empty results of an agent that has no upstream.
    pub(super) fn alone() -> Self {
        Self {
            leader: Leader::Lost,
            alone: true,
            has_run_query: true,
            has_datacenters: true,
            ..Self::default()
        }
    }

    /// Returns the results from a remote datacenter.
    pub(super) fn of(&self, datacenter: &Datacenter) -> &Self {
        static NONE: LazyLock<UpstreamFacts> = LazyLock::new(UpstreamFacts::default);
        let found = self.foreign.iter().find(|(name, _)| name == datacenter);
        found.map_or(&NONE, |(_, facts)| facts)
    }

    /// Returns whether the datacenter failed to respond. It is not tried again for this query.
    pub(super) fn is_lost(&self) -> bool {
        self.is_lost
    }

    /// Looks up a name in a remote datacenter and records the outcome.
    async fn ask(&mut self, datacenters: &Datacenters, name: ForeignName, limit: Instant) {
        let ForeignName {
            datacenter,
            wanted,
            fresh,
            is_failover,
        } = name;
        let limit = if is_failover {
            limit.min(clock::now() + FAILOVER_TIMEOUT)
        } else {
            limit
        };
        let want = |wanted| datacenters.want(&datacenter, wanted, fresh, limit);
        // Prefetch the alternative spelling, which would otherwise cost a second round trip.
        let other = OptionFuture::from(respelled(&wanted).filter(|_| !fresh).map(want));
        let presence = tokio::select! {
            biased;
            presence = want(wanted.clone()) => presence,
            never = other.then(|_| future::pending()) => never,
        };
        let mut facts = self.of(&datacenter).clone();
        match presence {
            Some(presence) => facts.names.push((wanted, presence)),
            None if fresh => (facts.leader, facts.names) = (Leader::Lost, Vec::new()),
            None => {
                facts.is_lost = true;
                // The spelling with `_` for `-` may be in memory.
                facts
                    .names
                    .extend(respelled(&wanted).map(|_| (wanted, Presence::Missing)));
            }
        }
        self.foreign.retain(|(name, _)| *name != datacenter);
        self.foreign.push((datacenter, facts));
    }
}

impl Upstream {
    /// Calls `attempt` until it produces an answer, fetching whatever it reports as missing. Gives
    /// up at `deadline`, or [`WAN_TIME`] later if remote datacenters may be involved. The error is
    /// the extended error code for the SERVFAIL.
    pub(super) async fn settle<T>(
        &self,
        datacenters: &Datacenters,
        limit: Instant,
        mut attempt: impl FnMut(&UpstreamFacts) -> Result<Option<T>, LookupMiss> + Send,
    ) -> Result<T, Code> {
        let mut known = match self {
            Self::Nobody => UpstreamFacts::alone(),
            Self::Leader(..) | Self::Servers(..) => UpstreamFacts::default(),
        };
        let far = limit + WAN_TIME;
        for _ in 0..ASKED_MAX {
            match attempt(&known) {
                Ok(answer) => return answer.ok_or(Code::NoReachableAuthority),
                Err(LookupMiss::Freshness) => known.leader = self.catch_up(limit).await,
                Err(LookupMiss::Datacenters) if datacenters.refresh(LIST_TIME, limit).await => {
                    known.has_datacenters = true;
                }
                Err(LookupMiss::Datacenters) => {
                    return attempt(&known).ok().flatten().ok_or(Code::NotReady);
                }
                Err(LookupMiss::Foreign(name)) => known.ask(datacenters, name, far).await,
                // Reserve half the time for a stale result, if that is allowed. Otherwise use all
                // of it: a failover spends a second on each unresponsive datacenter.
                Err(LookupMiss::Query(call)) if call.fresh => {
                    let now = clock::now();
                    let attempts = if call.allow_stale { 2 } else { 1 };
                    match self.run(&call, now + (far - now) / attempts).await {
                        Ok(result) => (known.has_run_query, known.query) = (true, result),
                        Err(_) => known.leader = Leader::Lost,
                    }
                }
                Err(LookupMiss::Query(call)) => {
                    (known.has_run_query, known.query) = (true, self.run(&call, far).await?);
                }
                Err(LookupMiss::Name { wanted, fresh }) => {
                    // Later queries for the name skip the slow path, so its failover must be loaded
                    // too.
                    let want = self.want(datacenters, wanted.clone(), fresh, limit);
                    match datacenters.with_failovers(want, limit).await {
                        Ok(presence) => known.names.push((wanted, presence)),
                        // Without a leader, start over and settle for stale data.
                        Err(_) if fresh => {
                            known.leader = Leader::Lost;
                            known.names.clear();
                        }
                        // The spelling with `_` for `-` may be in memory, in which case no server
                        // is needed.
                        Err(unanswered) if respelled(&wanted).is_some() => {
                            known.names.push((wanted, Presence::Missing));
                            return attempt(&known).ok().flatten().ok_or(unanswered);
                        }
                        Err(unanswered) => return Err(unanswered),
                    }
                }
            }
        }
        Err(Code::NoReachableAuthority)
    }

    /// Executes a prepared query on a server. Returns `None` if there is no such query.
    pub(super) async fn run(
        &self,
        call: &QueryCall,
        limit: Instant,
    ) -> Result<Option<QueryInstances>, Code> {
        let (api, room) = match self {
            Self::Nobody => return Ok(None),
            Self::Leader(api, room) => (api.get().ok_or(Code::NotReady)?, room),
            Self::Servers(_, api, room) => (&**api, room),
        };
        let (places, failure) = if call.datacenter == *api.datacenter() {
            (&room.places, Code::NotReady)
        } else {
            (&room.foreign_places, Code::NoReachableAuthority)
        };
        let _place = places.try_acquire().map_err(|_| failure)?;
        let context = RequestContext {
            datacenter: Some(call.datacenter.clone()),
            consistency: if call.fresh {
                Consistency::Default
            } else {
                Consistency::Stale
            },
            ..RequestContext::default()
        };
        let mut request = ExecuteRequest {
            name: call.name.as_str().into(),
            limit: INSTANCES_MAX,
            ..ExecuteRequest::default()
        };
        request.source.ip = call.client.to_string().into();
        request.agent.node = call.agent.as_str().into();
        request.agent.datacenter = api.datacenter().as_str().into();
        let own = api.translates().then(|| api.datacenter().clone());
        let result = api.execute(&context, &request, &room.turns, move |result, _| {
            let translates = own.is_some_and(|own| result.datacenter != own.as_str());
            QueryInstances::new(result, translates)
        });
        match timeout_at(limit, result).await {
            Ok(Ok(instances)) => Ok(Some(instances)),
            Ok(Err(MethodError::Query(_))) => Ok(None),
            Ok(Err(_)) | Err(_) => Err(failure),
        }
    }

    async fn catch_up(&self, limit: Instant) -> Leader {
        if let Self::Leader(api, _) = self
            && let Some(api) = api.get()
            && let Ok(Ok(())) = timeout_at(limit, api.catch_up()).await
        {
            return Leader::Followed;
        }
        Leader::Lost
    }

    async fn want(
        &self,
        datacenters: &Datacenters,
        wanted: ViewKey,
        fresh: bool,
        limit: Instant,
    ) -> Result<Presence, Code> {
        let Self::Servers(views, ..) = self else {
            return Err(Code::NoReachableAuthority);
        };
        match timeout_at(limit, datacenters.read(views, wanted, fresh)).await {
            Ok(Ok(presence)) => Ok(presence),
            Ok(Err(WantError::Busy | WantError::Stopping)) => Err(Code::NoReachableAuthority),
            Ok(Err(WantError::Read(_) | WantError::Answer(_))) | Err(_) => Err(Code::NotReady),
        }
    }
}

/// Returns the service name with each `-` replaced by `_`, which is tried if the original is
/// missing.
fn respelled(wanted: &ViewKey) -> Option<ViewKey> {
    match wanted {
        ViewKey::Service(name) if name.as_str().contains('-') => name
            .as_str()
            .replace('-', "_")
            .parse()
            .ok()
            .map(ViewKey::Service),
        _ => None,
    }
}
