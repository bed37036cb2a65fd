//! The other datacenters as DNS knows them: which there are, and the views of those that are asked for.
//!
//! Each datacenter that is followed has a partial catalog of its own, which `api::views` fills. `sites`
//! has a worker's side of these, and `upkeep` the task that prepares failovers and ends unused views.
//!
//! **Invariant**: at most [`FOLLOWED_MAX`] datacenters are followed, and the views of each are bounded.
//! **Invariant**: a name of a known datacenter is called missing only after a server there has said so.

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

/// Most datacenters with views.
const FOLLOWED_MAX: usize = 64;
/// Most queries that wait for other datacenters: they must leave room in the slow path for local names.
const WAITING_MAX: usize = 384;
/// Of those, queries for one datacenter: a silent one must leave room for the others.
const WAITING_OF_DATACENTER_MAX: usize = 128;
/// Time for which a client agent believes its list when a name speaks against it.
pub(crate) const LIST_TIME: Duration = Duration::from_secs(1);

/// The other datacenters. Clones share them. By default there are none.
#[derive(Clone, Debug, Default)]
pub struct Datacenters(Arc<Shared>);

#[derive(Debug, SmartDefault)]
struct Shared {
    list: Arc<ArcSwap<List>>,
    /// Held while a new list is made.
    changing: Mutex<()>,
    link: OnceLock<Link>,
    /// When a client agent last asked its servers for the list; held while it does.
    listed_at: tokio::sync::Mutex<Option<Instant>>,
    /// Whether they did not answer the last time.
    listing_failed: AtomicBool,
    #[default(Semaphore::new(WAITING_MAX))]
    places: Semaphore,
    /// Tells `upkeep` that there may be work.
    woken: Notify,
}

/// The parts of the agent that DNS reaches other datacenters with.
#[derive(Debug)]
struct Link {
    api: Api,
    /// The catalog of this datacenter.
    catalog: Reader,
    failovers: Failovers,
    tasks: Tasks,
}

/// The known datacenters, each with its views if it is followed.
#[derive(Clone, Debug, Default)]
struct List {
    /// `None` until a client agent has asked its servers.
    known: Option<BTreeMap<Datacenter, Option<Arc<Followed>>>>,
}

/// A datacenter with views.
#[derive(Debug)]
pub(crate) struct Followed {
    pub(crate) datacenter: Datacenter,
    pub(crate) catalog: Reader,
    pub(crate) freshness: Arc<Freshness>,
    views: Views,
    places: Semaphore,
    /// Whether a read has failed since a server there last answered.
    is_unreachable: Arc<AtomicBool>,
    wanted_at: ArcSwapOption<Instant>,
    tasks: Tasks,
}

impl Datacenters {
    /// Lets DNS ask other datacenters through `api`. `catalog` is that of this datacenter.
    pub fn link(&self, api: &Api, catalog: Reader, metrics: &Metrics, tasks: &Tasks) {
        self.0.link.get_or_init(|| Link {
            api: api.clone(),
            catalog,
            failovers: Failovers::start(api, tasks),
            tasks: tasks.clone(),
        });
        // Weak, since the link holds the API.
        let shared = Arc::downgrade(&self.0);
        api.cache_foreign_reads(move |datacenter| {
            let datacenters = shared.upgrade().map(Self);
            Box::pin(async move { datacenters?.views(&datacenter).await })
        });
        let list = Arc::clone(&self.0.list);
        #[expect(clippy::cast_precision_loss, reason = "a figure to be shown")]
        let count = move || {
            list.load()
                .followed()
                .map(|it| it.views.count())
                .fold(0.0, |sum, it| sum + it as f64)
        };
        metrics.show(
            "views_foreign",
            "Names of other datacenters that are kept current for DNS",
            count,
        );
        tasks.spawn(upkeep::run(self.clone()));
    }

    /// Sets the datacenters that there are. The views of all others end.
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

    /// Whether a datacenter is in the list, by its label.
    pub(crate) fn knows(&self, label: &[u8]) -> bool {
        self.0.list.load().find(label).is_some()
    }

    /// Whether the list may lack a datacenter until the servers are asked, as on a client agent.
    pub(crate) fn is_partial(&self) -> bool {
        self.0
            .link
            .get()
            .is_some_and(|link| !link.catalog.is_whole())
    }

    /// Gives the views of a datacenter by its label, if it is followed.
    pub(crate) fn followed(&self, label: &[u8]) -> Option<Arc<Followed>> {
        self.0.list.load().find(label)?.1.clone()
    }

    /// Finds the failover of a service by its name in lower case, also with `_` for each `-`.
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

    /// Waits for a client agent's `read` of a local name. After a success it also waits, at most until
    /// `limit`, to know which names fail over.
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

    /// Has a client agent ask its servers for the list, unless it has within `age`. Whether it knows it.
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

    /// Whether the last [`Datacenters::refresh`] failed. `upkeep` then repeats it until it succeeds.
    pub(crate) fn listing_failed(&self) -> bool {
        self.0.listing_failed.load(Ordering::Relaxed) && self.is_partial()
    }

    /// Finds out whether a name exists in a datacenter, as [`Views::want`] does; `None` if that fails.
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
            self.refresh(LIST_TIME, limit).await;
        }
        if matches!(answer, Err(_) | Ok(Err(WantError::Read(_)))) && !fresh {
            followed.is_unreachable.store(true, Ordering::Relaxed);
        }
        answer.ok()?.ok()
    }

    /// Asks views for a name. One that fails over keeps its view while it is missing.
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

    /// Gives the views of a datacenter for a cached read of the API.
    async fn views(&self, datacenter: &Datacenter) -> Option<Views> {
        if self.is_partial() && !self.knows(datacenter.as_str().as_bytes()) {
            self.refresh(LIST_TIME, clock::now() + LIST_TIME).await;
        }
        let followed = self.follow(datacenter)?;
        followed.wanted_at.store(Some(clock::now().into()));
        Some(followed.views.clone())
    }

    /// Gives the views of a known datacenter, and starts them if it has none. Not for a worker.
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

    /// Publishes a changed list. An equal one is not published: workers would drop their caches.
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

    /// Lists each datacenter, and whether it is followed.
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
        // An empty partial catalog claims nothing, so it needs no first state.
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

    /// Whether a read has failed since a server there last answered.
    pub(crate) fn is_unreachable(&self) -> bool {
        self.is_unreachable.load(Ordering::Relaxed)
    }

    fn stop(&self) {
        self.tasks.stopping().cancel();
    }
}
