//! The remote datacenters as DNS sees them: which ones exist, and the views of those that are
//! queried.
//!
//! Each watched datacenter has its own partial catalog, which `api::views` fills. `remote_state`
//! holds a worker's state for them. `maintenance` is the task that prefetches failover views and
//! stops unused ones.
//!
//! **Invariant**: at most [`FOLLOWED_MAX`] datacenters are watched, and the views of each are
//! bounded.
//!
//! **Invariant**: a name in a known datacenter is reported as missing only after a server there has
//! said so.

mod sites;
mod upkeep;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption};
use smart_default::SmartDefault;
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, timeout_at};

pub(crate) use self::sites::{Lookup, Site, Sites};
use super::freshness::Freshness;
use herald_api::methods::catalog::ListDatacenters;
use herald_api::{Api, Failovers, MethodError, Presence, ViewKey, Views, WantError};
use herald_base::clock;
use herald_base::metrics::Metrics;
use herald_base::task::Tasks;
use herald_store::{Reader, open_client};
use herald_types::{Datacenter, Failover, RequestContext};

/// Maximum number of watched datacenters.
const FOLLOWED_MAX: usize = 64;
/// Maximum number of queries waiting for remote datacenters, so that local names still get slow
/// path capacity.
const WAITING_MAX: usize = 384;
/// The same limit per datacenter, so that an unresponsive one does not starve the others.
const WAITING_OF_DATACENTER_MAX: usize = 128;
/// How long a client agent trusts its list of datacenters when a query suggests that it is
/// outdated.
pub(crate) const LIST_TIME: Duration = Duration::from_secs(1);

/// The remote datacenters. Clones share their state. By default there are none.
#[derive(Clone, Debug, Default)]
pub struct Datacenters(Arc<Shared>);

#[derive(Debug, SmartDefault)]
struct Shared {
    list: Arc<ArcSwap<List>>,
    /// Held while a new list is built.
    changing: Mutex<()>,
    link: OnceLock<Link>,
    /// When a client agent last fetched the list from its servers. Held during the fetch.
    listed_at: tokio::sync::Mutex<Option<Instant>>,
    /// Whether the last fetch failed.
    listing_failed: AtomicBool,
    #[default(Semaphore::new(WAITING_MAX))]
    places: Semaphore,
    /// Wakes the `maintenance` task when there may be work.
    woken: Notify,
}

/// The agent components through which DNS reaches remote datacenters.
#[derive(Debug)]
struct Link {
    api: Api,
    /// The catalog of this datacenter.
    catalog: Reader,
    failovers: Failovers,
    tasks: Tasks,
}

/// The known datacenters, each with its views if it is watched.
#[derive(Clone, Debug, Default)]
struct List {
    /// `None` until a client agent has fetched the list from its servers.
    known: Option<BTreeMap<Datacenter, Option<Arc<Followed>>>>,
}

/// A remote datacenter whose views are being watched.
#[derive(Debug)]
pub(crate) struct Followed {
    pub(crate) datacenter: Datacenter,
    pub(crate) catalog: Reader,
    pub(crate) freshness: Arc<Freshness>,
    views: Views,
    places: Semaphore,
    /// Whether a read has failed since a server there last responded.
    is_unreachable: Arc<AtomicBool>,
    wanted_at: ArcSwapOption<Instant>,
    tasks: Tasks,
}

impl Datacenters {
    /// Lets DNS query remote datacenters through `api`. `catalog` is the local datacenter's.
    pub fn link(&self, api: &Api, catalog: Reader, metrics: &Metrics, tasks: &Tasks) {
        self.0.link.get_or_init(|| Link {
            api: api.clone(),
            catalog,
            failovers: Failovers::start(api, tasks),
            tasks: tasks.clone(),
        });
        // Use a weak reference to avoid a cycle, since the backend holds the API.
        let shared = Arc::downgrade(&self.0);
        api.cache_foreign_reads(move |datacenter| {
            let datacenters = shared.upgrade().map(Self);
            Box::pin(async move { datacenters?.views(&datacenter).await })
        });
        let list = Arc::clone(&self.0.list);
        #[expect(clippy::cast_precision_loss, reason = "only displayed as a metric")]
        let count = move || {
            list.load()
                .followed()
                .map(|it| it.views.count())
                .fold(0.0, |sum, it| sum + it as f64)
        };
        metrics.show(
            "views_foreign",
            "Names in remote datacenters that are watched for DNS",
            count,
        );
        tasks.spawn(upkeep::run(self.clone()));
    }

    /// Sets the list of datacenters, and stops the views of any that are no longer in it.
    pub fn set(&self, datacenters: impl IntoIterator<Item = Datacenter>) {
        let own = self.0.link.get().map(|link| link.api.datacenter());
        let others = datacenters.into_iter().filter(|it| Some(it) != own);
        self.change(|list| {
            let mut before = list.known.take().unwrap_or_default();
            let entry = |datacenter| {
                before
                    .remove_entry(&datacenter)
                    .unwrap_or((datacenter, None))
            };
            list.known = Some(others.map(entry).collect());
            before.into_values().flatten().for_each(|gone| gone.stop());
        });
    }

    /// Returns whether the datacenter with this label is in the list.
    pub(crate) fn knows(&self, label: &[u8]) -> bool {
        self.0.list.load().find(label).is_some()
    }

    /// Returns whether the list may be incomplete until the servers are asked, as on a client
    /// agent.
    pub(crate) fn is_partial(&self) -> bool {
        self.0
            .link
            .get()
            .is_some_and(|link| !link.catalog.is_whole())
    }

    /// Returns the views of the datacenter with this label, if it is watched.
    pub(crate) fn followed(&self, label: &[u8]) -> Option<Arc<Followed>> {
        self.0.list.load().find(label)?.1.clone()
    }

    /// Returns the failover of a service by lowercased name, also trying `_` for each `-`.
    pub(crate) fn failover(&self, service: &[u8]) -> Option<Failover> {
        let (failovers, service) = (&self.0.link.get()?.failovers, str::from_utf8(service).ok()?);
        failovers.of(service).or_else(|| {
            let mut respelled = [0; 63];
            let respelled = respelled
                .get_mut(..service.len())
                .filter(|_| service.contains('-'))?;
            for (to, from) in respelled.iter_mut().zip(service.bytes()) {
                *to = if from == b'-' { b'_' } else { from };
            }
            failovers.of(str::from_utf8(respelled).ok()?)
        })
    }

    /// Awaits a client agent's `read` of a local name. On success it also waits, until `deadline`
    /// at most, for the failover table to load.
    pub(crate) async fn with_failovers<T, E>(
        &self,
        read: impl Future<Output = Result<T, E>>,
        limit: Instant,
    ) -> Result<T, E> {
        let result = read.await?;
        if let Some(link) = self.0.link.get() {
            drop(timeout_at(limit, link.failovers.load()).await);
            self.0.woken.notify_one();
        }
        Ok(result)
    }

    /// Makes a client agent fetch the list from its servers, unless it did so within `age`. Returns
    /// whether the list is current.
    pub async fn refresh(&self, age: Duration, limit: Instant) -> bool {
        let refreshed = async {
            let api = &self.0.link.get()?.api;
            let mut listed_at = self.0.listed_at.lock().await;
            if listed_at.is_none_or(|time| time + age <= clock::now()) {
                let names = api
                    .look_up::<ListDatacenters>(&RequestContext::default())
                    .await
                    .ok()?;
                self.set(names.iter().filter_map(|name| name.parse().ok()));
                *listed_at = Some(clock::now());
            }
            Some(())
        };
        let is_listed = matches!(timeout_at(limit, refreshed).await, Ok(Some(())));
        self.0.listing_failed.store(!is_listed, Ordering::Relaxed);
        if !is_listed {
            self.0.woken.notify_one();
        }
        is_listed
    }

    /// Returns whether the last [`Datacenters::refresh`] failed. The `maintenance` task then
    /// retries until it succeeds.
    pub(crate) fn listing_failed(&self) -> bool {
        self.0.listing_failed.load(Ordering::Relaxed) && self.is_partial()
    }

    /// Looks up a name in a datacenter, as [`Views::want`] does. Returns `None` on failure.
    pub(crate) async fn want(
        &self,
        datacenter: &Datacenter,
        wanted: ViewKey,
        fresh: bool,
        limit: Instant,
    ) -> Option<Presence> {
        let followed = self.follow(datacenter)?;
        let _places = (
            followed.places.try_acquire().ok()?,
            self.0.places.try_acquire().ok()?,
        );
        followed.wanted_at.store(Some(clock::now().into()));
        let answer = timeout_at(limit, self.read(&followed.views, wanted, fresh)).await;
        if matches!(
            answer,
            Ok(Err(WantError::Read(MethodError::NoPathToDatacenter)))
        ) {
            // The datacenter may no longer exist.
            self.refresh(LIST_TIME, limit).await;
        }
        if matches!(answer, Err(_) | Ok(Err(WantError::Read(_)))) && !fresh {
            followed.is_unreachable.store(true, Ordering::Relaxed);
        }
        answer.ok()?.ok()
    }

    /// Looks up a name in `views`. A name with a failover stays watched even while it is missing.
    pub async fn read(
        &self,
        views: &Views,
        wanted: ViewKey,
        fresh: bool,
    ) -> Result<Presence, WantError> {
        match &wanted {
            _ if fresh => views.want_fresh(wanted).await,
            ViewKey::Service(name) if self.failover(&name.folded()).is_some() => {
                views.watch(wanted).await
            }
            _ => views.want(wanted).await,
        }
    }

    /// Returns the views of a datacenter for a cached API read.
    async fn views(&self, datacenter: &Datacenter) -> Option<Views> {
        if self.is_partial() && !self.knows(datacenter.as_str().as_bytes()) {
            self.refresh(LIST_TIME, clock::now() + LIST_TIME).await;
        }
        let followed = self.follow(datacenter)?;
        followed.wanted_at.store(Some(clock::now().into()));
        Some(followed.views.clone())
    }

    /// Returns the views of a known datacenter, starting them if necessary. Must not be called on a
    /// worker.
    fn follow(&self, datacenter: &Datacenter) -> Option<Arc<Followed>> {
        let (link, label) = (self.0.link.get()?, datacenter.as_str().as_bytes());
        if let Some(followed) = self.followed(label) {
            return Some(followed);
        }
        self.change(|list| {
            let has_room = list.followed().count() < FOLLOWED_MAX;
            if let Some(place @ None) = list.known.as_mut().and_then(|it| it.get_mut(datacenter))
                && has_room
            {
                *place = Followed::start(datacenter, link).map(Arc::new);
            }
        });
        self.followed(label)
    }

    /// Updates the list and publishes it. An unchanged list is not published, because workers would
    /// drop their caches.
    fn change(&self, change: impl FnOnce(&mut List)) {
        let _changing = self
            .0
            .changing
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let before = self.0.list.load_full();
        let mut list = List::clone(&before);
        change(&mut list);
        if list.outline() != before.outline() {
            self.0.list.store(Arc::new(list));
            self.0.woken.notify_one();
        }
    }
}

impl List {
    fn find(&self, label: &[u8]) -> Option<(&Datacenter, &Option<Arc<Followed>>)> {
        let mut known = self.known.iter().flatten();
        known.find(|(datacenter, _)| datacenter.as_str().as_bytes() == label)
    }

    fn followed(&self) -> impl Iterator<Item = &Arc<Followed>> {
        self.known.iter().flat_map(BTreeMap::values).flatten()
    }

    /// Lists each datacenter, and whether it is watched.
    fn outline(&self) -> Option<Vec<(&Datacenter, bool)>> {
        Some(
            self.known
                .as_ref()?
                .iter()
                .map(|(name, views)| (name, views.is_some()))
                .collect(),
        )
    }
}

impl Followed {
    fn start(datacenter: &Datacenter, link: &Link) -> Option<Self> {
        let ((writer, catalog), tasks) = (open_client(), link.tasks.part());
        // An empty partial catalog asserts nothing, so it needs no initial state.
        let freshness = Arc::new(Freshness::fresh());
        freshness.heard(Duration::ZERO);
        let is_unreachable = Arc::<AtomicBool>::default();
        let told = (Arc::clone(&freshness), Arc::clone(&is_unreachable));
        let heard = move |ago| {
            told.0.heard(ago);
            told.1.store(false, Ordering::Relaxed);
        };
        let views =
            link.api
                .start_foreign_views(datacenter, (writer, catalog.clone()), heard, &tasks);
        Some(Self {
            datacenter: datacenter.clone(),
            catalog,
            freshness,
            views: views.ok()?,
            places: Semaphore::new(WAITING_OF_DATACENTER_MAX),
            is_unreachable,
            wanted_at: ArcSwapOption::from_pointee(clock::now()),
            tasks,
        })
    }

    /// Returns whether a read has failed since a server there last responded.
    pub(crate) fn is_unreachable(&self) -> bool {
        self.is_unreachable.load(Ordering::Relaxed)
    }

    fn stop(&self) {
        self.tasks.stopping().cancel();
    }
}
