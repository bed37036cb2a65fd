//! The task that maintains this agent's caches of remote datacenters.
//!
//! A datacenter is *watched* while this agent keeps a cache of it. The cache holds *entries*:
//! copies of remote services or nodes, which are kept up to date. A service's *failover list* names
//! the datacenters that DNS tries while the service has no usable local instance.
//!
//! In each round, the task prefetches the entries that a failover would need, and stops watching
//! the datacenters that are not in use.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::{StreamExt as _, future, stream};
use itertools::Itertools as _;

use herald_runtime::clock;
use herald_store::catalog::Catalog;
use herald_store::partial::CatalogKey;
use herald_types::{Datacenter, Failover, ServiceName};
use tokio::time::Instant;

use super::datacenters::{Datacenters, LIST_TTL};
use super::watched::WatchedDatacenter;

/// Delay between two rounds of this task.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// Time in which a round may fetch the list of datacenters and start reads.
const ROUND_TIMEOUT: Duration = Duration::from_secs(2);
/// Time limit for one read.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a client agent refreshes the list of datacenters while it uses them.
const LIST_INTERVAL: Duration = Duration::from_secs(10);
/// Time after which a datacenter without entries is no longer watched.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of entries per datacenter that are prefetched for failovers. A datacenter has at
/// most 1,000 entries; the rest are left for queries that name the datacenter explicitly.
const MAX_PREFETCHED: usize = 800;
/// Maximum number of entries per datacenter that are prefetched concurrently.
const MAX_CONCURRENT_READS: usize = 8;

/// Runs until it is dropped, and sleeps while there is no remote datacenter.
pub(super) async fn run(datacenters: Datacenters) {
    let Some(backend) = datacenters.0.backend.get() else {
        return;
    };
    loop {
        let failovers = backend.failovers.all();
        let list = datacenters.0.list.load_full();
        let is_used = list.watched().next().is_some() || !failovers.is_empty();
        let has_work = if datacenters.is_client_agent() {
            // A client agent has work while it uses remote datacenters, or must retry fetching
            // their list. It may also cache a service before it learns that the service has a
            // failover list, so any cached service may mean work. The count must exceed 1, because
            // the `consul` service is always cached.
            is_used || datacenters.listing_failed() || backend.catalog.catalog().service_count() > 1
        } else {
            // A server has work whenever it knows a remote datacenter.
            list.known.as_ref().is_some_and(|known| !known.is_empty())
        };
        if !has_work {
            datacenters.0.wake.notified().await;
            continue;
        }

        let deadline = clock::now() + ROUND_TIMEOUT;
        // `refresh` fetches the list of datacenters if the list is older than the given age. After
        // a failure, pass `LIST_TTL`, which is no longer than the delay between two rounds, so that
        // every round retries. Otherwise refresh the list only occasionally.
        if datacenters.listing_failed() {
            datacenters.refresh(LIST_TTL, deadline).await;
        } else if datacenters.is_client_agent() && is_used {
            datacenters.refresh(LIST_INTERVAL, deadline).await;
        }

        let by_datacenter = services_to_prefetch(failovers, &backend.catalog.catalog());
        let prefetches = by_datacenter
            .into_iter()
            .map(|(target, services)| prefetch_all(&datacenters, target, services, deadline));
        future::join_all(prefetches).await;

        stop_unused(&datacenters);
        tokio::time::sleep(ROUND_INTERVAL).await;
    }
}

/// Prefetches `services` from one datacenter, several at a time.
async fn prefetch_all(
    datacenters: &Datacenters,
    datacenter: Datacenter,
    services: Vec<ServiceName>,
    round_deadline: Instant,
) {
    stream::iter(services.into_iter().take(MAX_PREFETCHED))
        .for_each_concurrent(MAX_CONCURRENT_READS, |service| {
            prefetch(datacenters, &datacenter, service, round_deadline)
        })
        .await;
}

/// Prefetches one service, unless the round is over.
async fn prefetch(
    datacenters: &Datacenters,
    datacenter: &Datacenter,
    service: ServiceName,
    round_deadline: Instant,
) {
    // The round's deadline only stops new reads. Each started read gets its full timeout, because a
    // read that times out marks the datacenter as unreachable.
    if clock::now() >= round_deadline {
        return;
    }
    let deadline = clock::now() + READ_TIMEOUT;
    // The read only has to create the entry, so it need not reflect the remote leader's state.
    let fresh = false;
    datacenters.fetch_name(datacenter, CatalogKey::Service(service), fresh, deadline).await;
}

/// Lists, for each datacenter, the services in this agent's `catalog` that fail over to that
/// datacenter.
fn services_to_prefetch(
    failovers: BTreeMap<String, Failover>,
    catalog: &Catalog,
) -> BTreeMap<Datacenter, Vec<ServiceName>> {
    let mut by_datacenter = BTreeMap::<_, Vec<_>>::new();
    for (name, failover) in failovers {
        // Prefetch only for services in the local catalog. On a client agent, those are the
        // services that have been queried.
        if !name.parse().is_ok_and(|service| catalog.service(&service).is_some()) {
            continue;
        }

        // A DNS client may spell `_` as `-`. The lookup tries the spelling with `-` first, because
        // a service that is registered under it takes precedence. So prefetch that spelling too.
        let spellings = [name.replace('_', "-"), name].into_iter().dedup();
        let services: Vec<ServiceName> =
            spellings.filter_map(|spelling| spelling.parse().ok()).collect();
        for datacenter in failover.iter() {
            let list: &mut Vec<_> = by_datacenter.entry(datacenter.clone()).or_default();
            list.extend_from_slice(&services);
        }
    }
    by_datacenter
}

/// Stops watching the datacenters that are not in use.
fn stop_unused(datacenters: &Datacenters) {
    datacenters.update(|list| {
        for slot in list.known.iter_mut().flat_map(BTreeMap::values_mut) {
            if let Some(unused) = slot.take_if(|watched| is_unused(watched)) {
                unused.stop();
            }
        }
    });
}

fn is_unused(watched: &WatchedDatacenter) -> bool {
    let is_idle = |last_used: &Instant| *last_used + IDLE_TIMEOUT < clock::now();
    // The entry of the `consul` service always exists, so it does not count as use.
    watched.cache.count() <= 1 && watched.last_used.load().as_deref().is_none_or(is_idle)
}
