//! The list of remote datacenters, and the lookups of names in them.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use smart_default::SmartDefault;
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, timeout_at};

use herald_runtime::clock;
use herald_store::partial::{CatalogKey, Presence};
use herald_types::{Datacenter, Failover};

use super::watched::{Backend, WatchedDatacenter};
use crate::upstream::cluster::{FetchMode, NameCache, UpstreamError};
use crate::wire::name::MAX_LABEL_BYTES;

/// Maximum number of watched datacenters.
const MAX_WATCHED: usize = 64;
/// Maximum number of queries waiting for all remote datacenters together, so that local names still
/// get a permit for the slow path (the pool of tasks for queries that must wait).
const MAX_WAITING: usize = 384;
/// A client agent fetches the list of datacenters again if a query suggests that the list is
/// outdated, but not within this time of the previous fetch.
pub(crate) const LIST_TTL: Duration = Duration::from_secs(1);

/// The remote datacenters. Clones share their state. By default there are none.
#[derive(Clone, Debug, Default)]
pub struct Datacenters(pub(super) Arc<Shared>);

/// The state that the clones of [`Datacenters`] share.
#[derive(Debug, SmartDefault)]
pub(super) struct Shared {
    pub(super) list: Arc<ArcSwap<DatacenterList>>,
    /// Held while a new list is built.
    update_lock: Mutex<()>,
    pub(super) backend: OnceLock<Backend>,
    /// When a client agent last fetched the list from its servers. The lock is held during the
    /// fetch.
    listed_at: tokio::sync::Mutex<Option<Instant>>,
    /// Whether the last fetch of the list failed.
    listing_failed: AtomicBool,
    /// Limits the queries that wait for remote datacenters.
    #[default(Semaphore::new(MAX_WAITING))]
    permits: Semaphore,
    /// Wakes the `maintenance` task when there may be work.
    pub(super) wake: Notify,
}

/// The known datacenters, each with its cache if it is watched.
#[derive(Clone, Debug, Default)]
pub(super) struct DatacenterList {
    /// The map is `None` until a client agent has fetched the list from its servers. A value is
    /// `None` while that datacenter is not watched.
    pub(super) known: Option<BTreeMap<Datacenter, Option<Arc<WatchedDatacenter>>>>,
}

impl Datacenters {
    /// Sets the list of datacenters, and stops the cache of any that are no longer in it.
    pub fn set(&self, datacenters: impl IntoIterator<Item = Datacenter>) {
        let local = self.0.backend.get().map(|backend| backend.cluster.datacenter());
        let others = datacenters.into_iter().filter(|datacenter| Some(datacenter) != local);
        self.update(|list| {
            let mut old_entries = list.known.take().unwrap_or_default();
            // A datacenter that is still listed retains its running cache.
            let entry = |name| old_entries.remove_entry(&name).unwrap_or((name, None));
            list.known = Some(others.map(entry).collect());
            for removed in old_entries.into_values().flatten() {
                removed.stop();
            }
        });
    }

    /// Returns whether the list has a datacenter whose name is the DNS label `label`.
    pub(crate) fn contains(&self, label: &[u8]) -> bool {
        self.0.list.load().find(label).is_some()
    }

    /// Returns whether this is a client agent, whose list of datacenters may be incomplete until it
    /// has queried the servers.
    pub(crate) fn is_client_agent(&self) -> bool {
        let backend = self.0.backend.get();
        backend.is_some_and(|backend| !backend.catalog.is_complete())
    }

    /// Returns the datacenter with this label, if it is watched.
    pub(crate) fn watched(&self, label: &[u8]) -> Option<Arc<WatchedDatacenter>> {
        let list = self.0.list.load();
        let (_, watched) = list.find(label)?;
        watched.clone()
    }

    /// Returns the failover list of a service, given its lowercased name. If there is none, also
    /// tries the name with each `-` replaced by `_`.
    pub(crate) fn failover(&self, service: &[u8]) -> Option<Failover> {
        let failovers = &self.0.backend.get()?.failovers;
        let service = str::from_utf8(service).ok()?;
        if let Some(failover) = failovers.get(service) {
            return Some(failover);
        }
        if !service.contains('-') {
            return None;
        }

        // A stack buffer is used because a DNS worker thread must not allocate.
        let mut buffer = [0; MAX_LABEL_BYTES];
        let underscored = buffer.get_mut(..service.len())?;
        for (to, from) in underscored.iter_mut().zip(service.bytes()) {
            *to = if from == b'-' { b'_' } else { from };
        }
        failovers.get(str::from_utf8(underscored).ok()?)
    }

    /// Awaits `read`, with which a client agent fetches a local name. On success, also waits until
    /// the failover lists of all services have loaded, but not beyond `deadline`.
    pub(crate) async fn with_failovers<T, E>(
        &self,
        read: impl Future<Output = Result<T, E>>,
        deadline: Instant,
    ) -> Result<T, E> {
        let result = read.await?;
        if let Some(backend) = self.0.backend.get() {
            drop(timeout_at(deadline, backend.cluster.load_failovers()).await);
            // The newly cached service may have a failover list, and so need prefetching.
            self.0.wake.notify_one();
        }
        Ok(result)
    }

    /// Makes a client agent fetch the list of datacenters from its servers, unless it did so within
    /// `max_age`. Returns whether the list is current.
    pub async fn refresh(&self, max_age: Duration, deadline: Instant) -> bool {
        let fetch_if_due = async {
            let cluster = &self.0.backend.get()?.cluster;
            // The lock is held during the fetch, so that concurrent callers share one request.
            let mut listed_at = self.0.listed_at.lock().await;
            if listed_at.is_none_or(|time| time + max_age <= clock::now()) {
                let datacenters = cluster.list_datacenters().await.ok()?;
                self.set(datacenters);
                *listed_at = Some(clock::now());
            }
            Some(())
        };

        let is_listed = matches!(timeout_at(deadline, fetch_if_due).await, Ok(Some(())));
        self.0.listing_failed.store(!is_listed, Ordering::Relaxed);
        // The `maintenance` task retries in the background.
        if !is_listed {
            self.0.wake.notify_one();
        }
        is_listed
    }

    /// Returns whether the last [`Datacenters::refresh`] failed. The `maintenance` task then
    /// retries until it succeeds.
    pub(crate) fn listing_failed(&self) -> bool {
        self.0.listing_failed.load(Ordering::Relaxed) && self.is_client_agent()
    }

    /// Looks up a name in a remote datacenter, and returns whether it exists, or `None` on failure.
    /// With `fresh`, the result reflects the state of that datacenter's leader.
    pub(crate) async fn fetch_name(
        &self,
        datacenter: &Datacenter,
        key: CatalogKey,
        fresh: bool,
        deadline: Instant,
    ) -> Option<Presence> {
        let watched = self.watch(datacenter)?;
        let _datacenter_permit = watched.permits.try_acquire().ok()?;
        let _overall_permit = self.0.permits.try_acquire().ok()?;
        watched.last_used.store(Some(clock::now().into()));

        let response = timeout_at(deadline, self.read(&*watched.cache, key, fresh)).await;
        if matches!(response, Ok(Err(UpstreamError::NoPathToDatacenter))) {
            // The datacenter may no longer exist.
            self.refresh(LIST_TTL, deadline).await;
        }

        // A timeout or a failed call marks the datacenter as unreachable. A fresh read is exempt,
        // because it also fails if the datacenter is up but has no leader.
        let has_failed = matches!(
            response,
            Err(_) | Ok(Err(UpstreamError::NoPathToDatacenter | UpstreamError::CallFailed))
        );
        if has_failed && !fresh {
            watched.is_unreachable.store(true, Ordering::Relaxed);
        }
        response.ok()?.ok()
    }

    /// Looks up a name in `cache`. With `fresh`, the result reflects the leader's state. For a
    /// service with a failover list, the cache keeps the result up to date even while the service
    /// is not registered.
    pub(in crate::upstream) async fn read(
        &self,
        cache: &dyn NameCache,
        key: CatalogKey,
        fresh: bool,
    ) -> Result<Presence, UpstreamError> {
        let mode = match &key {
            _ if fresh => FetchMode::Fresh,
            CatalogKey::Service(name) if self.failover(&name.folded()).is_some() => {
                FetchMode::Watched
            }
            _ => FetchMode::Cached,
        };
        cache.fetch(key, mode).await
    }

    /// Returns the cache of a datacenter, so that the API can serve a cached read from it. Starts
    /// the cache if necessary. Returns `None` if the datacenter is unknown, or if too many are
    /// watched.
    pub async fn cache(&self, datacenter: &Datacenter) -> Option<Arc<dyn NameCache>> {
        if self.is_client_agent() && !self.contains(datacenter.as_str().as_bytes()) {
            self.refresh(LIST_TTL, clock::now() + LIST_TTL).await;
        }
        let watched = self.watch(datacenter)?;
        watched.last_used.store(Some(clock::now().into()));
        Some(Arc::clone(&watched.cache))
    }

    /// Returns a known datacenter, and starts its cache if necessary. Returns `None` if the
    /// datacenter is unknown or has no route, or if too many are watched. Must not be called on a
    /// DNS worker thread.
    pub(super) fn watch(&self, datacenter: &Datacenter) -> Option<Arc<WatchedDatacenter>> {
        let backend = self.0.backend.get()?;
        let label = datacenter.as_str().as_bytes();
        if let Some(watched) = self.watched(label) {
            return Some(watched);
        }

        self.update(|list| {
            let has_capacity = list.watched().count() < MAX_WATCHED;
            // Check again under the lock, since another task may have started the cache in the
            // meantime.
            if has_capacity
                && let Some(known) = &mut list.known
                && let Some(entry) = known.get_mut(datacenter)
                && entry.is_none()
            {
                *entry = WatchedDatacenter::start(datacenter, backend).map(Arc::new);
            }
        });
        self.watched(label)
    }

    /// Updates the list and publishes it. An unchanged list is not published, because publishing
    /// makes the DNS worker threads drop their caches.
    pub(super) fn update(&self, change: impl FnOnce(&mut DatacenterList)) {
        let _guard = self.0.update_lock.lock();
        let old_list = self.0.list.load_full();
        let mut list = DatacenterList::clone(&old_list);
        change(&mut list);
        if list.summary() != old_list.summary() {
            self.0.list.store(Arc::new(list));
            self.0.wake.notify_one();
        }
    }
}

impl DatacenterList {
    /// Finds the datacenter whose name is the DNS label `label`, with its cache if it is watched.
    pub(super) fn find(
        &self,
        label: &[u8],
    ) -> Option<(&Datacenter, &Option<Arc<WatchedDatacenter>>)> {
        let mut known = self.known.iter().flatten();
        known.find(|(datacenter, _)| datacenter.as_str().as_bytes() == label)
    }

    pub(super) fn watched(&self) -> impl Iterator<Item = &Arc<WatchedDatacenter>> {
        self.known.iter().flat_map(BTreeMap::values).flatten()
    }

    /// Lists each datacenter, and whether it is watched.
    fn summary(&self) -> Option<Vec<(&Datacenter, bool)>> {
        let known = self.known.as_ref()?.iter();
        Some(known.map(|(name, watched)| (name, watched.is_some())).collect())
    }
}
