//! The upstream that the slow path asks when this agent's memory is not enough, and its replies.
//!
//! On a server that is how new the memory is: the leader tells. On a client agent it is also names:
//! memory has those that clients have asked for, and servers tell of the others. On both it is the
//! results of prepared queries, which the API selects, and the names of other datacenters.
//!
//! **Invariant**: an answer is made of memory and these replies, once everything that it lacked is known.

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

/// Most things that are asked for one query: names that a name may denote, and those in a chain of
/// aliases.
const ASKED_MAX: usize = 16;
/// Most instances that are taken from a prepared query: no message has room for more records.
const INSTANCES_MAX: i64 = 4_096;
/// Most prepared queries that run at a time: they must leave room in the slow path for other names.
const QUERIES_MAX: usize = 256;
/// Further time for an answer that may need another datacenter.
pub(super) const WAN_TIME: Duration = Duration::from_millis(900);
/// Longest wait for one datacenter of a failover.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(1);

/// The source of the data that memory lacks.
#[derive(Clone, Debug, Default)]
pub enum Upstream {
    /// There is no upstream: memory is all there is.
    #[default]
    Nobody,
    /// The leader, by way of the server's API, once this server takes part in the cluster.
    Leader(Arc<OnceLock<Api>>, QueryRoom),
    /// Servers, by way of the client agent's views and its API.
    Servers(Views, Arc<Api>, QueryRoom),
}

/// Bounds the prepared queries that run at a time. Clones share it.
#[derive(Clone, Debug, SmartDefault)]
pub struct QueryRoom {
    turns: Turns,
    #[default(Arc::new(Semaphore::new(QUERIES_MAX)))]
    places: Arc<Semaphore>,
    /// Places for the queries of other datacenters, which may be silent.
    #[default(Arc::new(Semaphore::new(QUERIES_MAX / 2)))]
    foreign_places: Arc<Semaphore>,
}

/// A fact that the upstream must give before a query can be answered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LookupMiss {
    /// The certainty that memory is as new as the leader's.
    Freshness,
    /// Something that memory may not have.
    Name {
        /// The service, node or address.
        wanted: ViewKey,
        /// Whether it is to be as new as the leader knows it, whatever is in memory.
        fresh: bool,
    },
    /// The result of a prepared query.
    Query(Box<QueryCall>),
    /// The list of the datacenters, on a client agent.
    Datacenters,
    /// Something that the views of another datacenter may not have.
    Foreign(ForeignName),
}

/// A service or node of another datacenter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForeignName {
    pub(super) datacenter: Datacenter,
    pub(super) wanted: ViewKey,
    /// Whether it is to be as new as the leader there knows it.
    pub(super) fresh: bool,
    /// Whether further datacenters may have to be asked after this one.
    pub(super) is_failover: bool,
}

/// A request to run a prepared query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueryCall {
    name: String,
    client: IpAddr,
    /// The datacenter that has the query.
    datacenter: Datacenter,
    /// This agent's node.
    agent: String,
    /// Whether the result is to be as new as the leader's state.
    fresh: bool,
    /// Whether a stale result will do if there is no fresh one.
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

/// The upstream's replies for one query.
#[derive(Clone, Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "each is a reply of its own")]
pub struct UpstreamFacts {
    pub(super) names: Vec<(ViewKey, Presence)>,
    pub(super) leader: Leader,
    /// Whether there is no upstream to ask for names.
    pub(super) alone: bool,
    /// Whether the prepared query that the name denotes was run.
    pub(super) has_run_query: bool,
    /// Its result; `None` if there is no such query.
    pub(super) query: Option<QueryInstances>,
    /// Whether the servers have just listed the datacenters.
    pub(super) has_datacenters: bool,
    /// The replies of other datacenters.
    foreign: Vec<(Datacenter, Self)>,
    /// Whether this datacenter has failed to answer.
    is_lost: bool,
}

/// Whether the leader was asked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Leader {
    #[default]
    NotAsked,
    /// Memory is as new as the leader's.
    Followed,
    /// It could not be reached: memory is as old as it is.
    Lost,
}

impl UpstreamFacts {
    /// No facts, and no upstream to ask.
    pub(super) fn alone() -> Self {
        Self {
            leader: Leader::Lost,
            alone: true,
            has_run_query: true,
            has_datacenters: true,
            ..Self::default()
        }
    }

    /// Gives the replies of another datacenter.
    pub(super) fn of(&self, datacenter: &Datacenter) -> &Self {
        static NONE: LazyLock<UpstreamFacts> = LazyLock::new(UpstreamFacts::default);
        let found = self.foreign.iter().find(|(name, _)| name == datacenter);
        found.map_or(&NONE, |(_, facts)| facts)
    }

    /// Whether its datacenter has failed to answer, and is not asked again for this query.
    pub(super) fn is_lost(&self) -> bool {
        self.is_lost
    }

    /// Asks another datacenter for a name, and notes what that comes to.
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
        // The other spelling would be asked for next, which takes another round trip.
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
                // With `_` for `-` it may be in memory.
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
    /// Makes an answer by `attempt`, which says what it lacks for one, asking for that until `limit`,
    /// and [`WAN_TIME`] longer where other datacenters may be asked. Fails with the extended error of
    /// the SERVFAIL.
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
                // Half of the time is kept for a stale result, if that is allowed. Otherwise all of it
                // is needed: a failover spends a second on a silent datacenter.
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
                    // From now on the name is answered at once, so its failover must be known too.
                    let want = self.want(datacenters, wanted.clone(), fresh, limit);
                    match datacenters.with_failovers(want, limit).await {
                        Ok(presence) => known.names.push((wanted, presence)),
                        Err(_) if fresh => {
                            known.leader = Leader::Lost;
                            known.names.clear();
                        }
                        // With `_` for `-` it may be in memory: then no server need be asked.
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

    /// Has a server run a prepared query; `None` if there is no such query.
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

/// Gives the service with `_` in the place of each `-`, which is looked up if this one is missing.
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
