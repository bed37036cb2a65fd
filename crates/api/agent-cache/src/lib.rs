//! The agent cache: copies of parts of a catalog that this agent does not hold in full. A name is a
//! service, a node or an IP address that DNS looks up. An entry is the cached copy of one service,
//! node or address owner (the node or service that has an IP address). Each name is fetched from
//! the servers once and then kept up to date, so that later queries are answered from memory.
//!
//! The entries together form a local, partial copy of the catalog, whose single `Writer` this crate
//! owns. The first request for a name adds it to the agent's subscription, which keeps it up to
//! date, whether it exists or not, until it has been unused for ten minutes. One task (see `task`)
//! makes all these decisions, and the submodule `catalog` merges the servers' updates into the
//! local copy.
//!
//! Consul's servers have no subscriptions, and a client agent has none in other datacenters. A name
//! is then read once, and followed with a blocking query (see `watcher`) if it exists. One that
//! does not is remembered for a second (see `NegativeCache`).
//!
//! The entry of the `consul` service always exists. The response to a `?cached` read is also an
//! entry (see `ForwardedResponses`). The submodule `failovers` caches the list of services that fail
//! over to other datacenters, and `health` serves reads of a service's health from the subscription.
//!
//! **Invariant**: a name that is not cached is reported missing only after a server has said so.
//!
//! **Invariant**: the number of entries is bounded. At the limit, the least recently used entries are
//! evicted, except that of `consul`. A request for a name that does not exist never evicts one that
//! does, unless it is made through `AgentCache::watch`.
//!
//! **Invariant**: `?cached` reads have limits of their own. They never evict a DNS name, and never
//! use up the fetches that DNS names need.
//!
//! **Invariant**: while no server is reachable, no entry expires for being unused.

mod cached_read;
mod catalog;
mod config;
mod error;
mod failovers;
mod fetch_limiter;
mod health;
mod key;
mod servers;
mod shared;
mod source;
mod task;
#[cfg(test)]
mod tests;
mod view_file;
mod watcher;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::{mpsc, oneshot, watch};

use herald_api::encoding::ForwardedResponses;
use herald_api::{Api, HealthRead, HealthRequest, MethodError};
use herald_runtime::metrics::Metrics;
use herald_runtime::task::{Tasks, named};
use herald_store::partial::{AbsentNames, Presence};
use herald_store::{Reader, Writer};
use herald_types::Datacenter;

use self::config::Config;
pub use self::error::CacheError;
pub use self::failovers::Failovers;
use self::health::HealthViews;
pub use self::key::CacheKey;
use self::servers::ServerSource;
use self::task::{CacheTask, Dependencies, EntryRequest, RequestKind};
pub use self::view_file::ViewFile;

/// Capacity of the cache task's request queue.
const MAX_QUEUED_REQUESTS: usize = 4_096;

/// A handle to the cache of one datacenter. Clones share it.
#[derive(Clone, Debug)]
pub struct AgentCache {
    requests: mpsc::Sender<EntryRequest>,
    /// Makes all entries read again soon, because the server to use may have changed.
    wakeup: watch::Sender<()>,
    /// The number of entries.
    count: Arc<AtomicUsize>,
    absent: AbsentNames,
    responses: ForwardedResponses,
    /// `None` for a remote datacenter.
    health_views: Option<Arc<HealthViews>>,
}

impl AgentCache {
    /// Starts the cache of a client agent's own datacenter. It stores the records for DNS through
    /// `writer`. Returns `None` on a server, which holds the whole catalog.
    ///
    /// Each time a server responds, `on_contact` receives the time since that server last heard from
    /// the leader. If none responds soon after the start, it receives the age of the names that were
    /// restored from `file`.
    pub fn start_local(
        api: &Api,
        writer: Writer,
        reader: Reader,
        on_contact: impl Fn(Duration) + Send + Sync + 'static,
        file: Option<ViewFile>,
        metrics: &Metrics,
        tasks: &Tasks,
    ) -> Option<Self> {
        // `None` selects the local datacenter.
        let client = api.cache_client(None).ok()?;
        let health_views = Some(HealthViews::new(client.local_subscription()?, tasks));
        let source = Arc::new(ServerSource(client));
        let dependencies =
            Dependencies { writer, reader, source, on_contact: Arc::new(on_contact), file };
        Some(Self { health_views, ..Self::start(Config::default(), dependencies, metrics, tasks) })
    }

    /// Starts the cache of a remote datacenter, as [`AgentCache::start_local`] does for the local one.
    ///
    /// # Errors
    /// Fails if this server has no route to the datacenter.
    pub fn start_remote(
        api: &Api,
        datacenter: &Datacenter,
        writer: Writer,
        reader: Reader,
        on_contact: impl Fn(Duration) + Send + Sync + 'static,
        tasks: &Tasks,
    ) -> Result<Self, MethodError> {
        let source = Arc::new(ServerSource(api.cache_client(Some(datacenter))?));
        let dependencies =
            Dependencies { writer, reader, source, on_contact: Arc::new(on_contact), file: None };
        // Use a throwaway registry: the agent's cache metrics cover only its own datacenter.
        Ok(Self::start(Config::remote(), dependencies, &Metrics::new(), tasks))
    }

    /// Starts the cache task, initially with only the entry of `consul`.
    fn start(config: Config, dependencies: Dependencies, metrics: &Metrics, tasks: &Tasks) -> Self {
        let (requests, receiver) = mpsc::channel(MAX_QUEUED_REQUESTS);
        let cache_task = CacheTask::new(config, dependencies, metrics, tasks);
        let cache = Self {
            requests,
            wakeup: cache_task.shared.wakeup.clone(),
            count: Arc::clone(&cache_task.entry_count),
            absent: cache_task.absent.clone(),
            responses: cache_task.responses.clone(),
            health_views: None,
        };
        tasks.spawn_draining(named("agent-cache", cache_task.run(receiver)));
        cache
    }

    /// Returns the number of entries, including that of `consul`, but not those of names that were
    /// merely looked up in vain.
    pub fn count(&self) -> usize {
        self.count.load(Ordering::Relaxed)
    }

    /// Returns the names that were requested with [`AgentCache::watch`] and do not exist.
    pub fn absent(&self) -> &AbsentNames {
        &self.absent
    }

    /// Waits until it is known whether a name exists. If the name exists, it is in the local
    /// catalog when this returns.
    ///
    /// # Errors
    /// [`CacheError`].
    pub async fn fetch(&self, key: CacheKey) -> Result<Presence, CacheError> {
        self.send_request(key, RequestKind::Cached).await
    }

    /// Like [`AgentCache::fetch`], but retains an entry even while the name does not exist; see
    /// [`AgentCache::absent`].
    ///
    /// # Errors
    /// [`CacheError`].
    pub async fn watch(&self, key: CacheKey) -> Result<Presence, CacheError> {
        self.send_request(key, RequestKind::Watched).await
    }

    /// Like [`AgentCache::fetch`], but asks the leader even if the name is cached. The result comes
    /// from a read that starts after this call.
    ///
    /// # Errors
    /// [`CacheError`].
    pub async fn fetch_fresh(&self, key: CacheKey) -> Result<Presence, CacheError> {
        self.send_request(key, RequestKind::Fresh).await
    }

    /// Serves a read of a service's health from the subscription, if it can.
    pub async fn read_health(&self, request: &HealthRequest) -> HealthRead {
        match &self.health_views {
            Some(views) => views.read(request).await,
            None => HealthRead::Declined,
        }
    }

    /// Signals that the server list has changed, so that failed reads are retried soon.
    pub fn servers_changed(&self) {
        self.wakeup.send_replace(());
    }

    async fn send_request(&self, key: CacheKey, kind: RequestKind) -> Result<Presence, CacheError> {
        let (reply, response) = oneshot::channel();
        let request = EntryRequest { key, kind, reply };
        // Fail instead of waiting for queue space, so that a flood of names cannot pile up callers.
        self.requests.try_send(request).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => CacheError::Busy,
            mpsc::error::TrySendError::Closed(_) => CacheError::Stopping,
        })?;
        // The cache task drops a request without a reply only when it stops.
        response.await.unwrap_or(Err(CacheError::Stopping))
    }
}
