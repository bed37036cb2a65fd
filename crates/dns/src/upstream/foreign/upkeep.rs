//! The task that prefetches views for failovers, and stops the views of unused datacenters.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::{StreamExt as _, future, stream};
use itertools::Itertools as _;

use herald_api::ViewKey;
use herald_base::clock;
use herald_store::catalog::Catalog;
use herald_types::{Datacenter, Failover, ServiceName};

use super::{Datacenters, Followed, LIST_TIME};

/// Delay between two rounds.
const PAUSE: Duration = Duration::from_secs(1);
/// Time limit for the reads of one round.
const ROUND: Duration = Duration::from_secs(2);
/// How often a client agent refreshes the list of datacenters while it uses them.
const LIST_INTERVAL: Duration = Duration::from_secs(10);
/// Time after which a datacenter without views is no longer watched.
const UNUSED: Duration = Duration::from_secs(60);
/// Maximum number of views per datacenter that are prefetched for failovers. The rest of its 1,000
/// are for its own names.
const PREPARED_MAX: usize = 800;
/// Maximum number of those views that are read concurrently.
const READS_MAX: usize = 8;

/// Runs until it is dropped, and sleeps while there is no remote datacenter.
pub(super) async fn run(datacenters: Datacenters) {
    let Some(link) = datacenters.0.link.get() else {
        return;
    };
    loop {
        let (failovers, list) = (link.failovers.all(), datacenters.0.list.load_full());
        let is_used = list.followed().next().is_some() || !failovers.is_empty();
        let has_work = if datacenters.is_partial() {
            // A client agent may hold a service before it learns that the name fails over.
            is_used || datacenters.listing_failed() || link.catalog.catalog().service_count() > 1
        } else {
            list.known.iter().flatten().next().is_some()
        };
        if !has_work {
            datacenters.0.woken.notified().await;
            continue;
        }
        let limit = clock::now() + ROUND;
        if datacenters.listing_failed() {
            datacenters.refresh(LIST_TIME, limit).await;
        } else if datacenters.is_partial() && is_used {
            datacenters.refresh(LIST_INTERVAL, limit).await;
        }
        let prepare = async |(datacenter, services): (Datacenter, Vec<ServiceName>)| {
            let (datacenters, datacenter) = (&datacenters, &datacenter);
            let services = stream::iter(services.into_iter().take(PREPARED_MAX));
            let want = async |service| {
                if clock::now() < limit {
                    datacenters
                        .want(
                            datacenter,
                            ViewKey::Service(service),
                            false,
                            clock::now() + ROUND,
                        )
                        .await;
                }
            };
            services.for_each_concurrent(READS_MAX, want).await;
        };
        let standby = standby(failovers, &link.catalog.catalog());
        future::join_all(standby.into_iter().map(prepare)).await;
        end_unused(&datacenters);
        tokio::time::sleep(PAUSE).await;
    }
}

/// Lists, for each datacenter, the services that this agent holds and that fail over to it.
fn standby(
    failovers: BTreeMap<String, Failover>,
    catalog: &Catalog,
) -> BTreeMap<Datacenter, Vec<ServiceName>> {
    let mut standby = BTreeMap::<_, Vec<_>>::new();
    for (name, failover) in failovers {
        if !name.parse().is_ok_and(|it| catalog.service(&it).is_some()) {
            continue;
        }
        // A client may query with `-` for `_`, and a service with that exact name would take
        // precedence.
        let spellings = [name.replace('_', "-"), name].into_iter().dedup();
        let services: Vec<ServiceName> = spellings.filter_map(|it| it.parse().ok()).collect();
        for datacenter in failover.iter() {
            standby
                .entry(datacenter.clone())
                .or_default()
                .extend_from_slice(&services);
        }
    }
    standby
}

fn end_unused(datacenters: &Datacenters) {
    // The view of `consul` always exists.
    let is_unused = |it: &Followed| {
        let wanted_at = it.wanted_at.load();
        it.views.count() <= 1
            && wanted_at
                .as_deref()
                .is_none_or(|time| *time + UNUSED < clock::now())
    };
    datacenters.change(|list| {
        for place in list.known.iter_mut().flat_map(BTreeMap::values_mut) {
            place.take_if(|it| is_unused(it)).inspect(|it| it.stop());
        }
    });
}
