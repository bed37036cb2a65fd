//! Tests of the cache, with a paused clock. The fake servers here have no subscriptions, like
//! Consul's.

mod cached_reads;
mod heartbeats;
mod permissions;
mod remote;
mod subscribed;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use parking_lot::Mutex;
use tokio::sync::Notify;

use herald_runtime::clock;
use herald_store::catalog::fragment::{Fragment, RowIndexes};
use herald_store::catalog::state::AddressOwner;
use herald_store::open_client;
use herald_subscription::Channel;
use herald_types::{Address, Index, Meta, Node, Service, ServiceName, Weights};

use super::source::{CacheSource, EntryContent, EntryUpdate, ReadOptions, UpdateFuture};
use super::*;

/// Fake servers whose services each have one instance.
#[derive(Debug, Default)]
struct FakeServers {
    /// For each service, the port of its instance and the Raft index of its last change.
    ports: Mutex<BTreeMap<ServiceName, (u16, Index)>>,
    /// The servers' latest Raft index.
    index: Mutex<u64>,
    /// Wakes the blocking queries, which then look at the state again.
    changed: Notify,
    /// Whether every call fails.
    down: AtomicBool,
    /// Whether the servers have no leader, so that their data may be stale.
    partitioned: AtomicBool,
    /// The number of one-time reads, as opposed to the reads counted in `watches`.
    reads: AtomicUsize,
    /// The number of reads made by watchers, which keep existing entries up to date.
    watches: AtomicUsize,
    /// Whether the agent has switched to another server since the last `take_server_changed` call.
    server_changed: AtomicBool,
    /// Whether the DNS token may read nothing, so that every name appears to be missing.
    is_hidden: AtomicBool,
    /// Signals that the permissions of the DNS token have changed.
    permission_changes: watch::Sender<()>,
}

impl FakeServers {
    /// Registers the service `name` with this port, or removes it if `port` is `None`.
    fn set(&self, name: &str, port: Option<u16>) {
        let name: ServiceName = name.parse().unwrap();
        let mut index = self.index.lock();
        *index += 1;
        let mut ports = self.ports.lock();
        match port {
            Some(port) => drop(ports.insert(name, (port, Index(*index)))),
            None => drop(ports.remove(&name)),
        }
        self.changed.notify_waiters();
    }

    /// Returns the servers' current response for `key`. The only node is `n1`, at 10.0.0.1.
    fn current_update(&self, key: &CacheKey) -> EntryUpdate {
        let latest_index = Index(self.index.lock().max(1));
        let missing = EntryUpdate {
            has_leader: !self.partitioned.load(Ordering::Relaxed),
            index: latest_index,
            last_contact: Duration::ZERO,
            content: None,
        };
        let present =
            |content, index| EntryUpdate { index, content: Some(content), ..missing.clone() };

        match key {
            CacheKey::Service(name) => match self.ports.lock().get(name) {
                Some(&(port, index)) => {
                    present(EntryContent::Service(Box::new(catalog_with(name, port))), index)
                }
                None => missing,
            },
            CacheKey::Node(name) if name.as_str() == "n1" => {
                present(EntryContent::Node(Arc::new(node())), Index(1))
            }
            CacheKey::Address(ip) if *ip == IpAddr::from([10, 0, 0, 1]) => {
                let owner = AddressOwner::Node("n1".parse().unwrap());
                present(EntryContent::Owner(owner), Index(1))
            }
            CacheKey::Node(_) | CacheKey::Address(_) => missing,
            CacheKey::Read(_) => present(EntryContent::Response(bytes::Bytes::new()), Index(1)),
        }
    }

    async fn respond(
        &self,
        key: &CacheKey,
        options: &ReadOptions,
    ) -> Result<EntryUpdate, MethodError> {
        let count = if options.is_watch { &self.watches } else { &self.reads };
        count.fetch_add(1, Ordering::Relaxed);
        let deadline = clock::now() + options.wait;
        // A call keeps the token with which it was sent.
        let is_hidden = self.is_hidden.load(Ordering::Relaxed);
        // Simulate the latency of a call.
        tokio::time::sleep(Duration::from_millis(1)).await;
        loop {
            if self.down.load(Ordering::Relaxed) {
                return Err(MethodError::NoServers);
            }
            let changed = self.changed.notified();
            let update = self.current_update(key);
            let should_block = options.index > Index::ZERO && update.index <= options.index;
            if !should_block || clock::now() >= deadline {
                return Ok(if is_hidden { update.with_content(None) } else { update });
            }
            drop(tokio::time::timeout_at(deadline, changed).await);
        }
    }
}

impl CacheSource for FakeServers {
    fn read<'a>(&'a self, key: &'a CacheKey, options: &'a ReadOptions) -> UpdateFuture<'a> {
        Box::pin(self.respond(key, options))
    }

    fn invalidations(&self) -> Option<watch::Receiver<()>> {
        Some(self.permission_changes.subscribe())
    }

    fn take_server_changed(&self) -> bool {
        self.server_changed.swap(false, Ordering::Relaxed)
    }

    fn channel(&self) -> Option<Channel> {
        None
    }
}

fn node() -> Node {
    Node {
        id: None,
        name: "n1".parse().unwrap(),
        address: Address::from_text("10.0.0.1"),
        tagged_addresses: BTreeMap::new(),
        meta: Meta::default(),
        locality: None,
    }
}

/// Builds a catalog with one instance of `name`, on the node `n1`.
fn catalog_with(name: &ServiceName, port: u16) -> herald_store::catalog::Catalog {
    let service = Service {
        id: name.as_str().parse().unwrap(),
        name: name.clone(),
        tags: [].into(),
        address: Address::None,
        port,
        meta: Meta::default(),
        weights: Weights::default(),
        enable_tag_override: false,
        tagged_addresses: None,
        passthrough: None,
    };
    let mut fragment = Fragment::default();
    let node = node();
    let node_name = node.name.clone();
    fragment.put_node(node, RowIndexes::default()).unwrap();
    fragment.put_instance(&node_name, service, RowIndexes::default()).unwrap();
    fragment.finish(Index(1))
}

struct TestCache<S = FakeServers> {
    servers: Arc<S>,
    cache: AgentCache,
    reader: Reader,
    metrics: Metrics,
    /// How many times the cache has reported contact with a server.
    contacts: Arc<AtomicUsize>,
    tasks: Tasks,
}

impl TestCache {
    fn new(config: Config) -> Self {
        Self::with_servers(config, Arc::default())
    }

    fn reads(&self) -> usize {
        self.servers.reads.load(Ordering::Relaxed)
    }
}

impl<S: CacheSource> TestCache<S> {
    fn with_servers(config: Config, servers: Arc<S>) -> Self {
        Self::with_file(config, servers, None)
    }

    fn with_file(config: Config, servers: Arc<S>, file: Option<ViewFile>) -> Self {
        let metrics = Metrics::new();
        let tasks = Tasks::new();
        let (writer, reader) = open_client();
        let contacts = Arc::new(AtomicUsize::new(0));
        let count = Arc::clone(&contacts);
        let dependencies = Dependencies {
            writer,
            reader: reader.clone(),
            source: Arc::clone(&servers) as Arc<dyn CacheSource>,
            on_contact: Arc::new(move |_| {
                count.fetch_add(1, Ordering::Relaxed);
            }),
            file,
        };
        let cache = AgentCache::start(config, dependencies, &metrics, &tasks);
        Self { servers, cache, reader, metrics, contacts, tasks }
    }

    async fn fetch(&self, name: &str) -> Result<Presence, CacheError> {
        self.cache.fetch(service(name)).await
    }

    /// Returns the port of the service's instance in the local cache, without fetching it.
    fn port(&self, name: &str) -> Option<u16> {
        let slot = self.reader.dns().service(name.as_bytes())?;
        let view = slot.load();
        view.as_ref()?.all.eligible(false).instances().get(0).map(|instance| instance.port)
    }

    /// Returns the value of a metric. Callers end `name` with a space, so that longer names do not
    /// match.
    fn metric(&self, name: &str) -> f64 {
        let text = self.metrics.to_openmetrics();
        let line = text.lines().find_map(|line| line.strip_prefix(name));
        line.unwrap().trim().parse().unwrap()
    }
}

fn service(name: &str) -> CacheKey {
    CacheKey::Service(name.parse().unwrap())
}

async fn advance(time: Duration) {
    tokio::time::sleep(time).await;
}

const SECOND: Duration = Duration::from_secs(1);

#[tokio::test(start_paused = true)]
async fn concurrent_requests_share_one_fetch_and_later_ones_need_none() {
    let world = TestCache::new(Config::default());
    world.servers.set("web", Some(80));
    let requests = (0..100).map(|_| -> BoxedFetch<'_> { Box::pin(world.fetch("web")) });

    for result in join_requests(requests.collect()).await {
        assert_eq!(result, Ok(Presence::Present));
    }
    assert_eq!((world.reads(), world.port("web")), (1, Some(80)));

    // Names are case-insensitive, so this finds the same entry.
    assert_eq!(world.fetch("WEB").await, Ok(Presence::Present));
    assert_eq!(world.reads(), 1);
}

type BoxedFetch<'a> =
    std::pin::Pin<Box<dyn Future<Output = Result<Presence, CacheError>> + Send + 'a>>;

/// Polls all requests concurrently.
async fn join_requests(mut requests: Vec<BoxedFetch<'_>>) -> Vec<Result<Presence, CacheError>> {
    let mut results = Vec::new();
    std::future::poll_fn(|context| {
        requests.retain_mut(|request| match request.as_mut().poll(context) {
            std::task::Poll::Ready(result) => {
                results.push(result);
                false
            }
            std::task::Poll::Pending => true,
        });
        if requests.is_empty() { std::task::Poll::Ready(()) } else { std::task::Poll::Pending }
    })
    .await;
    results
}

#[tokio::test(start_paused = true)]
async fn entries_track_changes_and_removals() {
    let world = TestCache::new(Config::default());
    world.servers.set("web", Some(80));
    world.fetch("web").await.unwrap();

    world.servers.set("web", Some(81));
    advance(SECOND / 5).await;
    assert_eq!(world.port("web"), Some(81));

    world.servers.set("web", None);
    advance(SECOND / 5).await;
    assert_eq!(world.port("web"), None);
    assert_eq!(world.fetch("web").await, Ok(Presence::Missing));
    assert_eq!(world.reads(), 1, "the watcher reported the removal");

    // The name can be fetched again after its second in the negative cache.
    world.servers.set("web", Some(82));
    advance(SECOND).await;
    assert_eq!(world.fetch("web").await, Ok(Presence::Present));
    assert_eq!(world.port("web"), Some(82));
}

#[tokio::test(start_paused = true)]
async fn missing_name_is_cached_for_one_second() {
    let world = TestCache::new(Config::default());
    for _ in 0..10 {
        assert_eq!(world.fetch("web").await, Ok(Presence::Missing));
    }
    assert_eq!(world.reads(), 1);
    world.servers.set("web", Some(80));
    advance(SECOND).await;
    assert_eq!(world.fetch("web").await, Ok(Presence::Present));
}

#[tokio::test(start_paused = true)]
async fn nodes_and_address_owners_are_entries_too() {
    let world = TestCache::new(Config::default());
    let n1 = "n1".parse().unwrap();
    let n2 = "n2".parse().unwrap();
    assert_eq!(world.cache.fetch(CacheKey::Node(n1)).await, Ok(Presence::Present));
    assert_eq!(world.cache.fetch(CacheKey::Node(n2)).await, Ok(Presence::Missing));
    assert!(world.reader.dns().node(b"n1").is_some());

    let ip = IpAddr::from([10, 0, 0, 1]);
    assert_eq!(world.reader.dns().owner_of(ip), None, "not fetched yet");
    assert_eq!(world.cache.fetch(CacheKey::Address(ip)).await, Ok(Presence::Present));
    assert!(world.reader.dns().owner_of(ip).is_some());
    // An unused address entry is evicted after 30 s.
    advance(SECOND * 60).await;
    assert_eq!(world.reader.dns().owner_of(ip), None, "evicted as unused");
}

#[tokio::test(start_paused = true)]
async fn unused_entry_is_evicted_and_used_one_stays() {
    let world = TestCache::new(Config::default());
    world.servers.set("used", Some(80));
    world.servers.set("unused", Some(80));
    world.fetch("used").await.unwrap();
    world.fetch("unused").await.unwrap();

    // Run for 650 s, which is longer than the ten minutes after which an unused entry is evicted.
    for _ in 0..130 {
        world.reader.dns().service(b"used").unwrap().mark_used();
        advance(SECOND * 5).await;
    }

    assert_eq!((world.port("used"), world.port("unused")), (Some(80), None));
    // At least the entries of `used` and `consul` remain.
    assert!(world.metric("herald_views ") >= 2.0);
}

#[tokio::test(start_paused = true)]
async fn cached_entries_survive_an_outage_but_fetching_new_names_fails() {
    let world = TestCache::new(Config::default());
    world.servers.set("web", Some(80));
    world.fetch("web").await.unwrap();

    world.servers.down.store(true, Ordering::Relaxed);
    world.servers.changed.notify_waiters();
    advance(SECOND * 3_600).await;
    // During a second hour of the outage, no contact is reported and the entry stays cached.
    let contacts = world.contacts.load(Ordering::Relaxed);
    advance(SECOND * 3_600).await;
    assert_eq!(world.contacts.load(Ordering::Relaxed), contacts);
    assert_eq!(world.port("web"), Some(80));
    let error = world.fetch("other").await.unwrap_err();
    assert_eq!(error, CacheError::Read(MethodError::NoServers));

    // Once the servers are back, contact resumes within seconds and entries in use are updated.
    world.reader.dns().service(b"web").unwrap().mark_used();
    world.servers.down.store(false, Ordering::Relaxed);
    world.servers.set("web", Some(81));
    advance(SECOND * 7).await;
    assert!(world.contacts.load(Ordering::Relaxed) > contacts);
    assert_eq!(world.port("web"), Some(81));
}

#[tokio::test(start_paused = true)]
async fn flood_of_missing_names_evicts_nothing() {
    let world = TestCache::new(Config::default());
    world.servers.set("web", Some(80));
    world.fetch("web").await.unwrap();

    let mut missing = 0;
    let mut rejected = 0;
    for batch in 0..200 {
        let names: Vec<_> = (0..100).map(|number| format!("x{batch}-{number}")).collect();
        let requests = names.iter().map(|name| -> BoxedFetch<'_> { Box::pin(world.fetch(name)) });
        for result in join_requests(requests.collect()).await {
            match result {
                Ok(Presence::Missing) => missing += 1,
                Err(CacheError::Busy) => rejected += 1,
                other => panic!("{other:?}"),
            }
        }
    }

    // The rate limit admits a burst of 500 fetches, and rejects most of the 20,000 requests.
    assert!(rejected > 10_000 && missing >= 500, "{missing} {rejected}");
    assert_eq!(missing + rejected, 20_000);
    assert_eq!(world.port("web"), Some(80));
    // 2,048 is the capacity of the negative cache. The only entries are those of `web` and `consul`.
    assert!(world.metric("herald_views_missing ") <= 2_048.0);
    assert!(world.metric("herald_views ") <= 2.0);
    assert!(world.metric("herald_views_rejected_total ") > 10_000.0);
}

#[tokio::test(start_paused = true)]
async fn least_recently_used_entries_are_evicted_at_the_limit() {
    let config = Config { max_entries: 8, ..Config::default() };
    let world = TestCache::new(config);
    for number in 0..100 {
        world.servers.set(&format!("s{number}"), Some(80));
    }
    for number in 0..100 {
        world.fetch(&format!("s{number}")).await.unwrap();
        advance(SECOND / 10).await;
        world.reader.dns().service(b"s0").unwrap().mark_used();
    }

    let cached: Vec<_> =
        (0..100).filter(|number| world.port(&format!("s{number}")).is_some()).collect();
    // Of the eight entries, one is that of `consul`. The others are `s0`, which is in constant use,
    // and the six newest.
    assert_eq!(cached, [0, 94, 95, 96, 97, 98, 99]);
}

#[tokio::test(start_paused = true)]
async fn fresh_fetch_does_not_share_a_read_already_in_flight() {
    let world = TestCache::new(Config::default());
    world.servers.set("web", Some(80));
    let early = world.cache.fetch_fresh(service("web"));
    let late = async {
        // A read takes 1 ms, so after half of that the first one is still in flight.
        advance(SECOND / 2_000).await;
        world.servers.set("web", Some(81));
        world.cache.fetch_fresh(service("web")).await
    };
    let (early, late) = tokio::join!(early, late);
    assert_eq!((early, late), (Ok(Presence::Present), Ok(Presence::Present)));
    assert_eq!((world.port("web"), world.reads()), (Some(81), 2));
}

#[tokio::test(start_paused = true)]
async fn index_reset_is_eventually_accepted() {
    let world = TestCache::new(Config::default());
    // Twenty changes raise the Raft index to 20, and leave the port at 99.
    for port in 80..100 {
        world.servers.set("web", Some(port));
    }
    world.fetch("web").await.unwrap();

    // Reset the servers' Raft index. The entry accepts the lower index only after its blocking query
    // has timed out and several more reads have confirmed it.
    *world.servers.index.lock() = 1;
    world.servers.set("web", Some(7));
    advance(SECOND * 130).await;
    assert_eq!(world.port("web"), Some(7));
    world.servers.set("web", Some(8));
    advance(SECOND).await;
    assert_eq!(world.port("web"), Some(8));
}

#[tokio::test(start_paused = true)]
async fn older_data_from_leaderless_servers_is_never_accepted() {
    let world = TestCache::new(Config::default());
    // Twenty changes raise the Raft index to 20, and leave the port at 99.
    for port in 80..100 {
        world.servers.set("web", Some(port));
    }
    world.fetch("web").await.unwrap();
    world.servers.partitioned.store(true, Ordering::Relaxed);
    // Reset the servers' Raft index, so that their data looks older than the entry's.
    *world.servers.index.lock() = 1;
    world.servers.set("web", Some(7));
    for _ in 0..100 {
        advance(SECOND * 5).await;
        world.reader.dns().service(b"web").unwrap().mark_used();
        let fresh = world.cache.fetch_fresh(service("web")).await;
        assert_eq!((fresh, world.port("web")), (Ok(Presence::Present), Some(99)));
    }
    let watches = world.servers.watches.load(Ordering::Relaxed);
    assert!(watches > 100, "the watcher keeps reading: {watches}");

    // The entry also ignores leaderless servers that report the service as missing: they may never
    // have received its registration.
    world.servers.set("web", None);
    // A missing name is reported with the latest index. Keep that below the entry's index.
    *world.servers.index.lock() = 3;
    advance(SECOND * 60).await;
    assert_eq!(world.port("web"), Some(99));

    // The servers have a leader again, so the entry accepts their lower indexes as a reset.
    world.servers.partitioned.store(false, Ordering::Relaxed);
    world.servers.set("web", Some(8));
    advance(SECOND * 130).await;
    assert_eq!(world.port("web"), Some(8));
}

#[tokio::test(start_paused = true)]
async fn change_shows_at_once_among_over_a_thousand_names() {
    let world = TestCache::new(Config::default());
    let names: Vec<_> = (0..1_200).map(|number| format!("s{number}")).collect();
    for name in &names {
        world.servers.set(name, Some(80));
    }
    for name in &names {
        world.fetch(name).await.unwrap();
        // Stay below the rate limit.
        advance(SECOND / 500).await;
    }

    world.servers.set("s1199", Some(81));
    advance(SECOND / 10).await;

    assert_eq!(world.port("s1199"), Some(81));
}
