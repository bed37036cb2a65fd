//! The cache of one remote datacenter.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use herald_runtime::clock;
use herald_runtime::task::Tasks;
use herald_store::{Reader, open_client};
use herald_types::Datacenter;

use crate::upstream::cluster::{Cluster, NameCache, RemoteCatalog};
use crate::upstream::failovers::Failovers;
use crate::upstream::freshness::Freshness;

/// Maximum number of queries waiting for any one datacenter, so that an unresponsive datacenter
/// does not starve the others.
const MAX_WAITING_PER_DATACENTER: usize = 128;

/// The agent components through which DNS reaches remote datacenters.
#[derive(Debug)]
pub(super) struct Backend {
    pub(super) cluster: Arc<dyn Cluster>,
    /// The catalog of this datacenter.
    pub(super) catalog: Reader,
    pub(super) failovers: Failovers,
    pub(super) tasks: Tasks,
}

/// A remote datacenter that has a cache.
#[derive(Debug)]
pub(crate) struct WatchedDatacenter {
    pub(crate) datacenter: Datacenter,
    pub(crate) catalog: Reader,
    pub(crate) freshness: Arc<Freshness>,
    pub(super) cache: Arc<dyn NameCache>,
    /// Limits the queries that wait for this datacenter.
    pub(super) permits: Semaphore,
    /// Whether a read has failed since a server of this datacenter last responded.
    pub(super) is_unreachable: Arc<AtomicBool>,
    /// When the cache was started, or a name was last requested from it. Answers from memory do not
    /// count.
    pub(super) last_used: ArcSwapOption<Instant>,
    tasks: Tasks,
}

impl WatchedDatacenter {
    /// Starts the cache of `datacenter`. Returns `None` if there is no route to it.
    pub(super) fn start(datacenter: &Datacenter, backend: &Backend) -> Option<Self> {
        let (writer, catalog) = open_client();
        let tasks = backend.tasks.child();
        // A partial catalog fetches each name on demand, so there is no initial state to wait for.
        let freshness = Arc::new(Freshness::fresh());
        // `Freshness::fresh` treats this agent as the leader, whose data never ages. Record a
        // contact, so that the age starts to count.
        freshness.set_last_contact(Duration::ZERO);

        let is_unreachable = Arc::<AtomicBool>::default();
        // Each contact with the datacenter updates its freshness, and clears `is_unreachable`.
        let on_contact = {
            let freshness = Arc::clone(&freshness);
            let is_unreachable = Arc::clone(&is_unreachable);
            move |ago: Duration| {
                freshness.set_last_contact(ago);
                is_unreachable.store(false, Ordering::Relaxed);
            }
        };

        let remote =
            RemoteCatalog { writer, reader: catalog.clone(), on_contact: Box::new(on_contact) };
        let cache = backend.cluster.start_cache(datacenter, remote, &tasks).ok()?;
        Some(Self {
            datacenter: datacenter.clone(),
            catalog,
            freshness,
            cache,
            permits: Semaphore::new(MAX_WAITING_PER_DATACENTER),
            is_unreachable,
            last_used: ArcSwapOption::from_pointee(clock::now()),
            tasks,
        })
    }

    /// Returns whether a read has failed since a server of this datacenter last responded.
    pub(crate) fn is_unreachable(&self) -> bool {
        self.is_unreachable.load(Ordering::Relaxed)
    }

    pub(super) fn stop(&self) {
        self.tasks.stopping().cancel();
    }
}
