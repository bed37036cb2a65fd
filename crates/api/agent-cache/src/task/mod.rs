//! The single task that creates, updates and evicts entries. An entry is a cached copy of one service,
//! node, address owner or API response, which its own watcher task keeps up to date. The entry of
//! the `consul` service always exists, because its reads serve as the heartbeat that shows whether
//! the servers are reachable.

mod eviction;
mod fetches;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};

use herald_api::MAX_LAST_CONTACT;
use herald_api::encoding::{CachedResponse, ForwardedResponses};
use herald_runtime::clock;
use herald_runtime::metrics::{Metrics, metrics};
use herald_runtime::negative_cache::NegativeCache;
use herald_runtime::task::Tasks;
use herald_store::partial::{AbsentNames, Presence};
use herald_store::{Reader, Writer};
use herald_types::{Index, SERVERS_SERVICE};

use self::fetches::Waiters;
use super::catalog::{PartialCatalog, UpdateError};
use super::config::{Config, MAX_BLOCKING_QUERIES};
use super::error::CacheError;
use super::fetch_limiter::FetchLimiter;
use super::key::CacheKey;
use super::shared::{FetchKey, MAX_REGRESSIONS, ReadReport, Shared};
use super::source::{CacheSource, EntryContent, EntryUpdate};
use super::watcher::EntryWatcher;

/// Interval between scans for unused entries.
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);

/// Maximum number of names in the negative cache, which remembers names that do not exist.
const MAX_MISSING: usize = 4_096;
/// How long a name stays in the negative cache.
const MISSING_TTL: Duration = Duration::from_secs(1);

/// Maximum number of initial fetches (the first reads of names that have no entry) per second.
const FETCHES_PER_SECOND: u32 = 500;
/// Maximum number of initial fetches in flight.
const MAX_FETCHES: usize = 64;

/// Capacity of the queue of read reports.
const MAX_QUEUED_REPORTS: usize = 64;

/// Called for each response of a server, with the time since that server last heard from the
/// leader.
pub(super) type ContactCallback = Arc<dyn Fn(Duration) + Send + Sync>;

/// The dependencies that the cache starts with.
pub(super) struct Dependencies {
    pub(super) writer: Writer,
    /// Reads what `writer` writes.
    pub(super) reader: Reader,
    pub(super) source: Arc<dyn CacheSource>,
    pub(super) on_contact: ContactCallback,
}

type Reply = oneshot::Sender<Result<Presence, CacheError>>;

/// A request for one name.
#[derive(Debug)]
pub(super) struct EntryRequest {
    pub(super) key: CacheKey,
    pub(super) kind: RequestKind,
    pub(super) reply: Reply,
}

/// What a caller needs to know about a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RequestKind {
    /// Whether the name exists; a cached result is enough.
    Cached,
    /// Whether the name exists, as confirmed by the leader.
    Fresh,
    /// Whether the name exists; in either case it gets an entry, which notices when that changes.
    Watched,
}

/// The bookkeeping for one entry.
#[derive(Debug)]
struct Entry {
    /// Distinguishes this entry from earlier entries of the same key.
    generation: u64,
    /// The Raft index of the latest accepted response.
    index: Index,
    /// Whether the name exists, according to the latest accepted response. `None` until the entry
    /// has accepted one. Only the entry of `consul` stays in that state, because every other entry
    /// is created from a response.
    presence: Option<Presence>,
    /// Number of consecutive responses with an index older than `index`.
    regressions: u8,
    last_used: Instant,
    /// Stops the entry's watcher when dropped.
    _watcher: DropGuard,
}

impl Entry {
    /// Records a response that the cache has accepted.
    fn accept(&mut self, index: Index, presence: Presence) {
        self.index = index;
        self.presence = Some(presence);
        self.regressions = 0;
    }
}

metrics! {
    /// The counters of the cache.
    struct CacheMetrics {
        fetches: Counter = "views_reads", "Requests to servers for DNS names that were not cached";
        rejected: Counter = "views_rejected",
            "Requests for uncached DNS names that the rate or concurrency limit rejected";
        failed: Counter = "views_failures", "Failed requests for uncached DNS names";
    }
}

/// The state of all entries, owned by the cache task.
pub(super) struct CacheTask {
    catalog: PartialCatalog,
    reader: Reader,
    on_contact: ContactCallback,
    /// When a server last responded.
    last_response_at: Option<Instant>,
    /// Whether the server that responded last had lost contact with the leader.
    was_stale: bool,
    entries: HashMap<CacheKey, Entry>,
    /// The number of entries whose key is an address.
    address_entries: usize,
    /// The number of entries whose key is an API read.
    response_entries: usize,
    /// The generation of the newest entry.
    last_generation: u64,
    /// The fetches in flight.
    fetches: HashMap<FetchKey, Waiters>,
    /// Names that servers recently reported as missing.
    missing: NegativeCache<CacheKey>,
    /// The number of names in `missing`, for its gauge.
    missing_count: Arc<AtomicUsize>,
    /// The names that were requested with `RequestKind::Watched`, which retain their entry even
    /// while they do not exist. Each has an entry or a fetch in flight. (Every entry has a watcher
    /// task, whether or not its name is in this set.)
    watched: HashSet<CacheKey>,
    /// The names in `watched` that do not exist, published for DNS.
    pub(super) absent: AbsentNames,
    /// The cached responses to `?cached` reads.
    pub(super) responses: ForwardedResponses,
    /// Limits the fetches of DNS names.
    name_limiter: FetchLimiter,
    /// Limits the fetches of `?cached` reads, which any HTTP client can cause.
    response_limiter: FetchLimiter,
    pub(super) shared: Shared,
    reports: mpsc::Receiver<ReadReport>,
    metrics: CacheMetrics,
    tasks: Tasks,
}

impl CacheTask {
    pub(super) fn new(
        config: Config,
        dependencies: Dependencies,
        metrics: &Metrics,
        tasks: &Tasks,
    ) -> Self {
        let (report_sender, reports) = mpsc::channel(MAX_QUEUED_REPORTS);
        let entry_count = Arc::default();
        let missing_count = Arc::default();
        #[expect(clippy::cast_precision_loss, reason = "metric values")]
        let gauge = |name: &str, help: &str, count: &Arc<AtomicUsize>| {
            let count = Arc::clone(count);
            metrics.register_gauge_fn(name, help, move || count.load(Ordering::Relaxed) as f64);
        };
        gauge(
            "views",
            "DNS names that this client agent caches and keeps up to date",
            &entry_count,
        );
        gauge(
            "views_missing",
            "DNS names that this client agent has cached as nonexistent",
            &missing_count,
        );

        let now = clock::now();
        let shared = Shared {
            source: dependencies.source,
            permits: Arc::new(Semaphore::new(MAX_BLOCKING_QUERIES)),
            config,
            reports: report_sender,
            entry_count,
            wakeup: watch::Sender::new(()),
        };
        let mut task = Self {
            catalog: PartialCatalog::new(dependencies.writer),
            reader: dependencies.reader,
            on_contact: dependencies.on_contact,
            last_response_at: None,
            was_stale: false,
            entries: HashMap::new(),
            address_entries: 0,
            response_entries: 0,
            last_generation: 0,
            fetches: HashMap::new(),
            missing: NegativeCache::new(MAX_MISSING, MISSING_TTL),
            missing_count,
            watched: HashSet::new(),
            absent: AbsentNames::default(),
            responses: ForwardedResponses::default(),
            name_limiter: FetchLimiter::new(FETCHES_PER_SECOND, MAX_FETCHES, now),
            response_limiter: FetchLimiter::new(FETCHES_PER_SECOND, MAX_FETCHES, now),
            shared,
            reports,
            metrics: CacheMetrics::new(metrics),
            tasks: tasks.clone(),
        };

        // The entry of `consul` exists from the start, because it carries the heartbeat.
        if let Ok(servers) = SERVERS_SERVICE.parse() {
            task.start_entry(CacheKey::Service(servers), Index::ZERO, None);
        }
        task
    }

    pub(super) async fn run(mut self, mut requests: mpsc::Receiver<EntryRequest>) {
        let mut sweep = tokio::time::interval(SWEEP_INTERVAL);
        let mut invalidations = self.shared.source.invalidations();
        loop {
            tokio::select! {
                request = requests.recv() => match request {
                    Some(request) => self.handle_request(request),
                    // Every `AgentCache` handle has been dropped.
                    None => return,
                },
                // `shared` holds a sender, so this channel never closes.
                Some(report) = self.reports.recv() => self.handle_report(report),
                _ = sweep.tick() => self.sweep(),
                // The permissions with which the names were fetched have changed.
                Some(()) = next_invalidation(invalidations.as_mut()) => self.invalidate(),
            }
            self.missing_count.store(self.missing.len(), Ordering::Relaxed);
            self.shared.entry_count.store(self.entries.len(), Ordering::Relaxed);
        }
    }

    fn handle_report(&mut self, report: ReadReport) {
        match report {
            ReadReport::Fetched(key, outcome) => self.finish_fetch(key, outcome),
            ReadReport::Contact(last_contact) => self.record_contact(last_contact),
            ReadReport::Watched { key: cache_key, generation, last_contact, update } => {
                // Ignore a late report from the watcher of an entry that has since been removed.
                let entry = self.entries.get(&cache_key);
                if entry.is_none_or(|entry| entry.generation != generation) {
                    return;
                }
                if let Some(update) = update
                    && let Err(error) = self.apply_update(&cache_key, update)
                {
                    tracing::error!("{cache_key} could not be updated: {error}");
                    // The entry is now out of date and must not be served.
                    self.evict(&cache_key);
                    return;
                }
                self.record_contact(last_contact);
            }
        }
    }

    /// Forgets every name, because the servers have filtered them for permissions that no longer
    /// apply. Names are fetched again at their next use, and fetches in flight are repeated.
    fn invalidate(&mut self) {
        for (fetch_key, waiters) in &mut self.fetches {
            if !fetch_key.cache_key.is_read() {
                waiters.is_invalidated = true;
            }
        }

        self.missing = NegativeCache::new(MAX_MISSING, MISSING_TTL);
        let names: Vec<_> = self.entries.keys().filter(|key| !key.is_read()).cloned().collect();
        for cache_key in names {
            if let Err(error) = self.remove(&cache_key) {
                tracing::error!("{cache_key} could not be evicted: {error}");
            }
            // The entry of `consul` must always exist, so start it again without data.
            if is_pinned(&cache_key) {
                self.start_entry(cache_key, Index::ZERO, None);
            }
        }
    }

    /// Removes an entry, unless it is the entry of `consul`. The next query fetches the name again.
    fn evict(&mut self, cache_key: &CacheKey) {
        if !is_pinned(cache_key)
            && let Err(error) = self.remove(cache_key)
        {
            tracing::error!("{cache_key} could not be evicted: {error}");
        }
    }

    /// Records that a server has responded.
    fn record_contact(&mut self, last_contact: Duration) {
        self.last_response_at = Some(clock::now());
        self.responses.record_contact(last_contact);

        let is_stale = last_contact > MAX_LAST_CONTACT;
        if self.was_stale && !is_stale {
            // A server with a leader has responded again, but blocking queries may still be waiting
            // on the server that had lost its leader. Make the watchers send their queries again.
            self.shared.wakeup.send_replace(());
        }
        self.was_stale = is_stale;

        (self.on_contact)(last_contact);
    }

    /// Applies a server's update, which is visible to DNS when this returns. Returns whether the
    /// name exists. If the update is discarded as too old, the result is that of the cached entry.
    fn apply_update(
        &mut self,
        cache_key: &CacheKey,
        update: EntryUpdate,
    ) -> Result<Presence, UpdateError> {
        let now = clock::now();
        let index = update.index;
        if let Some(entry) = self.entries.get_mut(cache_key)
            && let Some(presence) = entry.presence
            && index < entry.index
        {
            // An older Raft index usually comes from a lagging server. Accept it only if servers
            // that have a leader report an older index several times in a row.
            if !update.has_leader {
                // A server without a leader may repeat old data forever, so its responses do not
                // count.
                return Ok(presence);
            }
            if entry.regressions < MAX_REGRESSIONS {
                entry.regressions += 1;
                return Ok(presence);
            }
            // The servers' state was reset, so the recorded indexes are no longer comparable.
            self.catalog.reset_indexes();
        }

        let Some(content) = update.content else {
            self.missing.put(cache_key.clone(), now);
            // A watched name gets an entry anyway, so that its appearance is noticed.
            if self.watched.contains(cache_key) && !self.entries.contains_key(cache_key) {
                self.enforce_count_limit(cache_key, now)?;
                self.start_entry(cache_key.clone(), index, None);
            }
            self.mark_missing(cache_key, index)?;
            return Ok(Presence::Missing);
        };

        self.missing.remove(cache_key);
        if !self.entries.contains_key(cache_key) {
            self.enforce_count_limit(cache_key, now)?;
        }
        match (cache_key, content) {
            (CacheKey::Service(name), EntryContent::Service(fetched)) => {
                self.catalog.put_service(name, &fetched, index)?;
            }
            (_, EntryContent::Node(node)) => self.catalog.put_node(&node, index)?,
            (CacheKey::Address(ip), EntryContent::Owner(owner)) => {
                self.catalog.writer.set_owner(*ip, Some(owner));
            }
            (CacheKey::Read(read), EntryContent::Response(body)) => {
                // The data is as old as the server's last contact with the leader.
                let current_at = now.checked_sub(update.last_contact).unwrap_or(now);
                let response = CachedResponse { body, index, current_at };
                self.responses.put(read, response);
            }
            // The source never pairs a key with another kind of content.
            (_, EntryContent::Service(_) | EntryContent::Owner(_) | EntryContent::Response(_)) => {}
        }

        match self.entries.get_mut(cache_key) {
            Some(entry) => entry.accept(index, Presence::Present),
            None => self.start_entry(cache_key.clone(), index, Some(Presence::Present)),
        }
        self.set_absent(cache_key, false);
        // The size is known only once the data is stored.
        self.enforce_memory_limit(cache_key, now)?;
        Ok(Presence::Present)
    }

    /// Records that a name does not exist, and removes its cached data.
    fn mark_missing(&mut self, cache_key: &CacheKey, index: Index) -> Result<(), UpdateError> {
        let is_watched = self.watched.contains(cache_key);
        match self.entries.get_mut(cache_key) {
            // Retain the entry and its watcher, and drop only the data.
            Some(entry) if is_watched || is_pinned(cache_key) => {
                entry.accept(index, Presence::Missing);
                // Only watched names are published as absent. `consul` need not be among them.
                self.set_absent(cache_key, is_watched);
                self.release_data(cache_key)
            }
            Some(_) => self.remove(cache_key),
            None => Ok(()),
        }
    }

    /// Publishes to DNS whether a watched name is missing.
    fn set_absent(&self, cache_key: &CacheKey, is_absent: bool) {
        if let Some(name) = cache_key.catalog_key() {
            self.absent.set(&name, is_absent);
        }
    }

    /// Creates an entry and spawns its watcher.
    fn start_entry(&mut self, cache_key: CacheKey, index: Index, presence: Option<Presence>) {
        // The generation identifies this entry, so that late reports from an earlier entry of the
        // same name can be ignored.
        self.last_generation += 1;
        let stop = CancellationToken::new();
        let watcher = EntryWatcher {
            shared: self.shared.clone(),
            key: cache_key.clone(),
            generation: self.last_generation,
            index,
            regressions: 0,
            is_heartbeat: is_pinned(&cache_key),
        };
        let stop_signal = stop.clone();
        self.tasks.spawn_named("cache-watch", async move {
            tokio::select! {
                () = stop_signal.cancelled() => {}
                () = watcher.run() => {}
            }
        });

        match cache_key {
            CacheKey::Address(_) => self.address_entries += 1,
            CacheKey::Read(_) => self.response_entries += 1,
            CacheKey::Service(_) | CacheKey::Node(_) => {}
        }
        let entry = Entry {
            generation: self.last_generation,
            index,
            presence,
            regressions: 0,
            last_used: clock::now(),
            _watcher: stop.drop_guard(),
        };
        self.entries.insert(cache_key, entry);
    }

    /// Stops an entry and releases its data.
    fn remove(&mut self, cache_key: &CacheKey) -> Result<(), UpdateError> {
        self.watched.remove(cache_key);
        self.set_absent(cache_key, false);
        if self.entries.remove(cache_key).is_some() {
            match cache_key {
                CacheKey::Address(_) => self.address_entries -= 1,
                CacheKey::Read(_) => self.response_entries -= 1,
                CacheKey::Service(_) | CacheKey::Node(_) => {}
            }
        }
        self.release_data(cache_key)
    }

    fn release_data(&mut self, cache_key: &CacheKey) -> Result<(), UpdateError> {
        match cache_key {
            CacheKey::Service(name) => self.catalog.drop_service(name)?,
            CacheKey::Node(name) => self.catalog.drop_node(name)?,
            CacheKey::Address(ip) => self.catalog.writer.set_owner(*ip, None),
            CacheKey::Read(read) => self.responses.remove(read),
        }
        Ok(())
    }
}

/// Returns whether this is the entry of `consul`, which is pinned: it is never evicted.
fn is_pinned(cache_key: &CacheKey) -> bool {
    matches!(cache_key, CacheKey::Service(name) if name.as_str() == SERVERS_SERVICE)
}

/// Waits for the next invalidation. Returns `None` at once if the source sends none.
async fn next_invalidation(invalidations: Option<&mut watch::Receiver<()>>) -> Option<()> {
    invalidations?.changed().await.ok()
}
