//! The agent cache: the parts of a catalog that this agent does not hold. An entry is the cached copy of
//! one service, node or address owner (the node or service that has an IP address). Each name that
//! DNS looks up is fetched from the servers once and then kept up to date, so that later queries
//! are answered from memory.
//!
//! The entries together form a local, partial copy of the catalog, whose single `Writer` this crate
//! owns. The first request for a name causes one stale read, which all concurrent callers share. A
//! name that exists becomes an entry. A blocking query keeps the entry up to date (see the submodule
//! `watcher`) until the entry has been unused for ten minutes. A name that does not exist is
//! remembered for one second (see `NegativeCache`). One task (see `task`) makes all these
//! decisions, and the submodule `catalog` merges the servers' updates into the local copy.
//!
//! The entry of the `consul` service always exists, and its heartbeats (see `heartbeat`) show
//! whether servers are reachable. The response to a `?cached` read is also an entry (see
//! `ForwardedResponses`). The submodule `failovers` caches the list of services that fail over to other
//! datacenters.
//!
//! **Invariant**: a name that is not cached is reported missing only after a server has said so.
//!
//! **Invariant**: the number of entries is bounded. At the limit, the least recently used entries are
//! evicted, except that of `consul`. A request for a name that does not exist never evicts an entry,
//! unless it is made through `AgentCache::watch`.
//!
//! **Invariant**: `?cached` reads have limits of their own, so they neither evict a DNS name nor take
//! its fetch or its blocking query.
//!
//! **Invariant**: while no server is reachable, no entry expires for being unused.

mod cached_read;
mod catalog;
mod failovers;
mod fetch_limiter;
mod heartbeat;
mod servers;
mod shared;
mod source;
mod task;
#[cfg(test)]
mod tests;
mod watcher;

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use smart_default::SmartDefault;
use tokio::sync::{mpsc, oneshot, watch};

use herald_api::encoding::{CachedRead, ForwardedResponses};
use herald_api::{Api, MethodError};
use herald_runtime::metrics::Metrics;
use herald_runtime::task::Tasks;
use herald_store::partial::{AbsentNames, CatalogKey, Presence};
use herald_store::{Reader, Writer};
use herald_types::{Datacenter, NodeName, ServiceName};

pub use self::failovers::Failovers;
use self::servers::ServerSource;
use self::source::{CacheSource, EntryContent, EntryUpdate, ReadOptions};
use self::task::{CacheTask, EntryRequest, RequestKind};

/// Capacity of the cache task's request queue.
const MAX_QUEUED_REQUESTS: usize = 4_096;

/// Identifies what an entry caches.
#[derive(Clone, Debug, PartialEq, Eq, Hash, derive_more::Display)]
pub enum CacheKey {
    /// All instances of a service.
    #[display("service {:?}", _0.as_str())]
    Service(ServiceName),
    /// A node.
    #[display("node {:?}", _0.as_str())]
    Node(NodeName),
    /// The node or service that has an IP address, for reverse lookups.
    #[display("address {_0}")]
    Address(IpAddr),
    /// The response to an API read.
    #[display("a cached read of {}", _0.method)]
    Read(Arc<CachedRead>),
}

impl From<CatalogKey> for CacheKey {
    fn from(key: CatalogKey) -> Self {
        match key {
            CatalogKey::Service(name) => Self::Service(name),
            CatalogKey::Node(name) => Self::Node(name),
            CatalogKey::Address(ip) => Self::Address(ip),
        }
    }
}

impl CacheKey {
    /// Returns the name in the catalog, or `None` for an API response.
    fn catalog_key(&self) -> Option<CatalogKey> {
        match self {
            Self::Service(name) => Some(CatalogKey::Service(name.clone())),
            Self::Node(name) => Some(CatalogKey::Node(name.clone())),
            Self::Address(ip) => Some(CatalogKey::Address(*ip)),
            Self::Read(_) => None,
        }
    }

    /// Returns whether the entry caches an API response rather than a DNS name.
    fn is_read(&self) -> bool {
        matches!(self, Self::Read(_))
    }

    /// Returns whether the entry is polled every few seconds, because no blocking query reports its
    /// changes.
    fn is_polled(&self) -> bool {
        match self {
            Self::Service(_) | Self::Node(_) => false,
            Self::Address(_) => true,
            Self::Read(read) => read.is_polled,
        }
    }
}

/// Failure to determine whether a name exists. A retry may succeed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CacheError {
    /// Too many uncached names are being fetched.
    #[error("too many uncached names are being fetched, try again")]
    Busy,
    /// The read from the servers failed.
    #[error(transparent)]
    Read(#[from] MethodError),
    /// A server's response could not be applied.
    #[error("invalid response from a server: {0}")]
    InvalidResponse(String),
    /// The agent is stopping.
    #[error("agent is stopping")]
    Stopping,
}

/// The limits whose values differ between the cache of the local datacenter and that of a remote
/// one. The defaults are for the local datacenter.
#[derive(Clone, Copy, Debug, SmartDefault)]
#[expect(clippy::struct_field_names, reason = "every field is a limit")]
struct Config {
    /// Maximum number of entries of DNS names.
    #[default(8_192)]
    max_entries: usize,
    /// Maximum memory of all entries together, in bytes. The newest entry is retained whatever its
    /// size.
    #[default(u64::MAX)]
    max_bytes: u64,
    /// Maximum delay before retrying a failed read of the `consul` entry, which detects when the
    /// servers are back.
    #[default(Duration::from_secs(5))]
    max_heartbeat_backoff: Duration,
    /// Maximum backoff of the other entries. It can be long, because the `consul` entry wakes them
    /// when the servers are back.
    #[default(Duration::from_secs(60))]
    max_backoff: Duration,
}

impl Config {
    /// Returns the limits for a remote datacenter. Failed reads are retried sooner, because gossip
    /// does not notify the cache when that datacenter fails or recovers.
    fn remote() -> Self {
        Self {
            max_entries: shared::MAX_BLOCKING_QUERIES,
            max_bytes: 64 << 20,
            max_heartbeat_backoff: Duration::from_secs(1),
            max_backoff: Duration::from_secs(5),
        }
    }
}

/// Called for each response of a server, with the time since that server last heard from the
/// leader.
type ContactCallback = Arc<dyn Fn(Duration) + Send + Sync>;

/// The dependencies that the cache starts with.
struct Dependencies {
    writer: Writer,
    /// Reads what `writer` writes.
    reader: Reader,
    source: Arc<dyn CacheSource>,
    on_contact: ContactCallback,
}

/// A handle to the cache of one datacenter. Clones share it.
#[derive(Clone, Debug)]
pub struct AgentCache {
    requests: mpsc::Sender<EntryRequest>,
    wakeup: watch::Sender<()>,
    count: Arc<AtomicUsize>,
    absent: AbsentNames,
    responses: ForwardedResponses,
}

impl AgentCache {
    /// Starts the cache of a client agent's own datacenter. It stores the records for DNS through
    /// `writer`. Returns `None` on a server, which holds the whole catalog.
    ///
    /// Each time a server responds, `on_contact` receives the time since that server last heard from
    /// the leader.
    pub fn start_local(
        api: &Api,
        writer: Writer,
        reader: Reader,
        on_contact: impl Fn(Duration) + Send + Sync + 'static,
        metrics: &Metrics,
        tasks: &Tasks,
    ) -> Option<Self> {
        let source = Arc::new(ServerSource(api.cache_client(None).ok()?));
        let dependencies =
            Dependencies { writer, reader, source, on_contact: Arc::new(on_contact) };
        Some(Self::start(Config::default(), dependencies, metrics, tasks))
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
            Dependencies { writer, reader, source, on_contact: Arc::new(on_contact) };
        // Use a throwaway registry: the agent's cache metrics cover only its own datacenter.
        Ok(Self::start(Config::remote(), dependencies, &Metrics::new(), tasks))
    }

    /// Starts the cache task, initially with only the entry of `consul`.
    fn start(config: Config, dependencies: Dependencies, metrics: &Metrics, tasks: &Tasks) -> Self {
        let (requests, receiver) = mpsc::channel(MAX_QUEUED_REQUESTS);
        let cache_task = CacheTask::new(config, dependencies, metrics, tasks);
        let cache = cache_task.new_handle(requests);
        tasks.spawn(cache_task.run(receiver));
        cache
    }

    /// Returns the number of entries, including that of `consul`.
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

    /// Checks with the leader whether a name exists, with a read that starts after this call.
    ///
    /// # Errors
    /// [`CacheError`].
    pub async fn fetch_fresh(&self, key: CacheKey) -> Result<Presence, CacheError> {
        self.send_request(key, RequestKind::Fresh).await
    }

    /// Signals that the server list has changed, so that failed reads are retried soon.
    pub fn servers_changed(&self) {
        self.wakeup.send_replace(());
    }

    async fn send_request(&self, key: CacheKey, kind: RequestKind) -> Result<Presence, CacheError> {
        let (reply, response) = oneshot::channel();
        let request = EntryRequest { key, kind, reply };
        // Fail instead of waiting for queue space, so that a flood of names cannot pile up callers.
        let sent = self.requests.try_send(request);
        sent.map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => CacheError::Busy,
            mpsc::error::TrySendError::Closed(_) => CacheError::Stopping,
        })?;
        response.await.unwrap_or(Err(CacheError::Stopping))
    }
}
