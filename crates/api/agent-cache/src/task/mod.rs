//! The single task that creates, updates and evicts entries. An entry is a cached copy of one service,
//! node, address owner or API response. The subscription keeps it up to date, or else its own
//! watcher task. The entry of the `consul` service always exists: without a subscription, its reads
//! serve as the heartbeat that shows whether the servers are reachable.

mod eviction;
mod fetches;
mod request;
mod saver;
mod saving;
mod subscribed;
mod updates;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::{CancellationToken, DropGuard};

use herald_api::MAX_LAST_CONTACT;
use herald_api::encoding::ForwardedResponses;
use herald_runtime::clock;
use herald_runtime::metrics::{Metrics, metrics};
use herald_runtime::negative_cache::NegativeCache;
use herald_runtime::task::Tasks;
use herald_store::partial::{AbsentNames, Presence};
use herald_store::{Reader, Writer};
use herald_subscription::Channel;
use herald_subscription::protocol::HEARTBEAT_INTERVAL;
use herald_types::{Index, SERVERS_SERVICE, TokenSecret};

pub(super) use self::eviction::MAX_RESPONSE_IDLE;
use self::request::Waiters;
pub(super) use self::request::{EntryRequest, RequestKind};
use self::saver::{SAVE_INTERVAL, SERVER_GRACE, Saver};
use super::catalog::{PartialCatalog, UpdateError};
use super::config::Config;
use super::fetch_limiter::FetchLimiter;
use super::key::CacheKey;
use super::shared::{FetchKey, ReadReport, Shared};
use super::source::CacheSource;
use super::view_file::ViewFile;
use super::watcher::EntryWatcher;

/// Interval between scans for unused entries.
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);

/// Maximum number of names in the negative cache, which remembers names that do not exist.
const MAX_MISSING: usize = 2_048;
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
    /// `None` if the names are not saved.
    pub(super) file: Option<ViewFile>,
}

/// The bookkeeping for one entry.
#[derive(Debug)]
struct Entry {
    /// Distinguishes this entry's watcher from earlier ones of the same key.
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
    /// Stops the entry's watcher when dropped. `None` for a name on the subscription.
    watcher: Option<DropGuard>,
}

/// How the entries of names are kept up to date.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    /// Each has a watcher, because there is no subscription.
    BlockingQueries,
    /// The subscription has no server with a leader, or has yet to catch up.
    Interrupted,
    /// The subscription brings each change.
    Current,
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
    /// Watches the name of each entry, and of some fetches. `None` if there is no subscription.
    channel: Option<Channel>,
    /// The token of `channel`.
    token: Option<TokenSecret>,
    /// The nodes and addresses that a fetch may have put ahead of the subscription.
    ahead: HashSet<CacheKey>,
    mode: Mode,
    saver: Option<Saver>,
    /// The age of the restored names, until DNS has been told of it or of a server's response.
    restored_age: Option<Duration>,
    entries: HashMap<CacheKey, Entry>,
    /// The entries of names that do not exist, other than `watched` ones and `consul`. They have a
    /// limit of their own, and exist only on the subscription.
    nonexistent: HashSet<CacheKey>,
    /// The number of the other entries.
    pub(super) entry_count: Arc<AtomicUsize>,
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
    /// The number of names in `missing` and `nonexistent`, for its gauge.
    missing_count: Arc<AtomicUsize>,
    /// The names that were requested with `RequestKind::Watched`, which retain their entry even
    /// while they do not exist. Each has an entry or a fetch in flight.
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
            config,
            reports: report_sender,
            wakeup: watch::Sender::new(()),
        };
        let token = shared.source.token();
        let channel = shared.source.channel();
        let mut task = Self {
            catalog: PartialCatalog::new(dependencies.writer),
            reader: dependencies.reader,
            on_contact: dependencies.on_contact,
            last_response_at: None,
            was_stale: false,
            mode: if channel.is_some() { Mode::Interrupted } else { Mode::BlockingQueries },
            channel,
            token,
            ahead: HashSet::new(),
            saver: None,
            restored_age: None,
            entries: HashMap::new(),
            nonexistent: HashSet::new(),
            entry_count,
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
            task.start_entry(&CacheKey::Service(servers), Index::ZERO, None);
        }
        if let Some(file) = dependencies.file {
            task.use_file(file);
        }
        task
    }

    pub(super) async fn run(mut self, mut requests: mpsc::Receiver<EntryRequest>) {
        let mut sweep = tokio::time::interval(SWEEP_INTERVAL);
        let mut invalidations = self.shared.source.invalidations();
        let mut idle_contact = tokio::time::interval(HEARTBEAT_INTERVAL);
        idle_contact.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let started = clock::now();
        let mut saving = tokio::time::interval_at(started + SAVE_INTERVAL, SAVE_INTERVAL);
        let stopping = self.tasks.stopping();
        loop {
            let is_idle = self.choose_heartbeat_interval();
            let next_event = async { Some(self.channel.as_mut()?.next().await) };
            tokio::select! {
                Some(event) = next_event => self.handle_event(event),
                // Silence means that the server still has its leader.
                _ = idle_contact.tick(), if is_idle && self.mode == Mode::Current => {
                    self.record_contact(Duration::ZERO);
                }
                request = requests.recv() => match request {
                    Some(request) => self.handle_request(request),
                    // Every `AgentCache` handle has been dropped.
                    None => break,
                },
                () = stopping.cancelled() => break,
                _ = saving.tick() => self.save().await,
                () = tokio::time::sleep_until(started + SERVER_GRACE), if self.restored_age.is_some() => {
                    self.serve_restored();
                }
                // `shared` holds a sender, so this channel never closes.
                Some(report) = self.reports.recv() => self.handle_report(report),
                _ = sweep.tick() => self.sweep(),
                // The permissions with which the names were fetched have changed.
                Some(()) = next_invalidation(invalidations.as_mut()) => self.invalidate(),
            }
            let nonexistent = self.nonexistent.len();
            self.missing_count.store(self.missing.len() + nonexistent, Ordering::Relaxed);
            self.entry_count.store(self.entries.len() - nonexistent, Ordering::Relaxed);
        }
        self.save_before_stopping().await;
    }

    fn handle_report(&mut self, report: ReadReport) {
        match report {
            ReadReport::Fetched(key, outcome) => self.finish_fetch(key, outcome),
            ReadReport::Watched { key: cache_key, generation, last_contact, update } => {
                // Ignore a late report from the watcher of an entry that has since been removed.
                let entry = self.entries.get(&cache_key);
                if entry.is_none_or(|entry| entry.generation != generation) {
                    return;
                }
                if let Some(update) = update
                    && let Err(error) = self.apply_update(&cache_key, update)
                {
                    self.update_failed(&cache_key, &error);
                    return;
                }
                self.record_response(last_contact);
            }
        }
    }

    /// Forgets every name, because the servers have filtered them for permissions that no longer
    /// apply. Names are fetched again at their next use, and fetches in flight are repeated.
    fn invalidate(&mut self) {
        self.invalidate_fetches();
        // The token itself may be another one.
        self.token = self.shared.source.token();
        self.channel = self.shared.source.channel();
        if self.mode != Mode::BlockingQueries {
            self.mode = Mode::Interrupted;
        }

        self.drop_names();
    }

    /// Removes the entries of all names. At the next save, they leave the file too.
    fn drop_names(&mut self) {
        if let Some(saver) = &mut self.saver {
            saver.start_anew();
        }
        self.missing = NegativeCache::new(MAX_MISSING, MISSING_TTL);
        let names: Vec<_> = self.entries.keys().filter(|key| !key.is_read()).cloned().collect();
        for cache_key in names {
            self.evict(&cache_key);
        }
    }

    /// Removes an entry that has missed an update, and so must not be served.
    fn update_failed(&mut self, cache_key: &CacheKey, error: &UpdateError) {
        tracing::error!("{cache_key} could not be updated: {error}");
        // `consul` would be read again at once, with the same result.
        if !is_pinned(cache_key) {
            self.evict(cache_key);
        }
    }

    /// Removes an entry. The next query fetches the name again.
    fn evict(&mut self, cache_key: &CacheKey) {
        if let Err(error) = self.remove(cache_key) {
            tracing::error!("{cache_key} could not be evicted: {error}");
        }
        // The entry of `consul` must always exist, so start it again without data.
        if is_pinned(cache_key) {
            self.start_entry(cache_key, Index::ZERO, None);
        }
    }

    /// Records that a server has responded to a read.
    fn record_response(&mut self, last_contact: Duration) {
        if self.mode == Mode::BlockingQueries {
            self.record_contact(last_contact);
        } else {
            // Only the subscription tells how current its names are.
            self.responses.record_contact(last_contact);
        }
    }

    /// Records that all entries are as current as a server with this `last_contact`.
    fn record_contact(&mut self, last_contact: Duration) {
        self.last_response_at = Some(clock::now());
        self.restored_age = None;
        if let Some(saver) = &mut self.saver {
            saver.confirm(last_contact);
        }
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

    /// Creates an entry, and starts to keep it up to date.
    fn start_entry(&mut self, cache_key: &CacheKey, index: Index, presence: Option<Presence>) {
        match cache_key {
            CacheKey::Address(_) => self.address_entries += 1,
            CacheKey::Read(_) => self.response_entries += 1,
            CacheKey::Service(_) | CacheKey::Node(_) => {}
        }
        let entry = Entry {
            generation: 0,
            index,
            presence,
            regressions: 0,
            last_used: clock::now(),
            watcher: None,
        };
        self.entries.insert(cache_key.clone(), entry);
        self.subscribe(cache_key);
        self.restart_watcher(cache_key);
    }

    /// Stops the watcher of an entry, and spawns a new one if the entry needs it.
    fn restart_watcher(&mut self, cache_key: &CacheKey) {
        let Some(entry) = self.entries.get_mut(cache_key) else {
            return;
        };
        // With a new generation, the late reports of earlier watchers are ignored.
        self.last_generation += 1;
        entry.generation = self.last_generation;
        entry.watcher = None;
        if self.mode != Mode::BlockingQueries && !cache_key.is_read() {
            return;
        }

        let stop = CancellationToken::new();
        let watcher = EntryWatcher {
            shared: self.shared.clone(),
            key: cache_key.clone(),
            generation: self.last_generation,
            index: entry.index,
            regressions: 0,
            is_heartbeat: is_pinned(cache_key),
        };
        let stop_signal = stop.clone();
        self.tasks.spawn_named("cache-watch", async move {
            tokio::select! {
                () = stop_signal.cancelled() => {}
                () = watcher.run() => {}
            }
        });
        entry.watcher = Some(stop.drop_guard());
    }

    /// Stops an entry and releases its data.
    fn remove(&mut self, cache_key: &CacheKey) -> Result<(), UpdateError> {
        self.watched.remove(cache_key);
        self.nonexistent.remove(cache_key);
        self.ahead.remove(cache_key);
        self.unsubscribe(cache_key);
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
