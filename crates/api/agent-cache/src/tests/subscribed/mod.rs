//! Tests of a cache whose servers have subscriptions.

mod convergence;
mod restarts;

use herald_store::catalog::WatchKey;
use herald_store::delta::ServiceDelta;
use herald_subscription::Subscription;
use herald_subscription::fixture::TestCluster;
use herald_types::TokenSecret;

use super::*;

/// Real subscriptions, and calls that read services and nodes from the first server.
struct SubscribedServers {
    cluster: TestCluster,
    subscription: Subscription,
    calls: AtomicUsize,
    token: Mutex<Option<TokenSecret>>,
    /// The token of the latest channel.
    channel_token: Mutex<Option<TokenSecret>>,
}

impl SubscribedServers {
    fn new(cluster: &TestCluster) -> Arc<Self> {
        let subscription = cluster.subscription();
        Arc::new(Self {
            cluster: cluster.clone(),
            subscription,
            calls: AtomicUsize::new(0),
            token: Mutex::default(),
            channel_token: Mutex::default(),
        })
    }

    async fn respond(
        &self,
        key: &CacheKey,
        options: &ReadOptions,
    ) -> Result<EntryUpdate, MethodError> {
        self.calls.fetch_add(1, Ordering::Relaxed);
        let server = &self.cluster.servers[0];
        let reader = &server.replica.reader;
        let name = match key {
            _ if server.is_down.load(Ordering::Relaxed) => return Err(MethodError::NoServers),
            CacheKey::Service(name) => name,
            CacheKey::Node(name) => {
                let index = reader.state().index_of(&WatchKey::NodeServices(name.clone()).into());
                let node = reader.catalog().node(name).map(|entry| Arc::clone(&entry.node));
                let content = node.map(EntryContent::Node);
                return Ok(EntryUpdate {
                    index,
                    last_contact: Duration::ZERO,
                    has_leader: true,
                    content,
                });
            }
            CacheKey::Address(_) | CacheKey::Read(_) => return Err(MethodError::NoServers),
        };
        let scope = WatchKey::ServiceHealth(name.clone()).into();
        if reader.state().index_of(&scope) <= options.index {
            drop(tokio::time::timeout(options.wait, reader.watch(&scope).changed()).await);
        }

        let index = reader.state().index_of(&scope);
        let rows = ServiceDelta::whole(&reader.catalog(), name, |_, _| true).rows;
        let mut fragment = Fragment::default();
        for row in &rows {
            row.add_to(&mut fragment).unwrap();
        }
        let content =
            (!rows.is_empty()).then(|| EntryContent::Service(Box::new(fragment.finish(index))));
        Ok(EntryUpdate { index, last_contact: Duration::ZERO, has_leader: true, content })
    }
}

impl CacheSource for SubscribedServers {
    fn read<'a>(&'a self, key: &'a CacheKey, options: &'a ReadOptions) -> UpdateFuture<'a> {
        Box::pin(self.respond(key, options))
    }

    fn take_server_changed(&self) -> bool {
        false
    }

    fn token(&self) -> Option<TokenSecret> {
        self.token.lock().clone()
    }

    fn channel(&self) -> Option<Channel> {
        *self.channel_token.lock() = self.token();
        Some(self.subscription.channel(|| None))
    }
}

impl TestCache<SubscribedServers> {
    /// Starts servers that have `web` with port 80, and an agent that has connected to them.
    async fn subscribed() -> (TestCluster, Self) {
        let cluster = TestCluster::start();
        cluster.register("s1", "consul", 8300);
        cluster.register("n1", "web", 80);
        let world = Self::with_servers(Config::default(), SubscribedServers::new(&cluster));
        advance(SECOND).await;
        (cluster, world)
    }

    fn calls(&self) -> usize {
        self.servers.calls.load(Ordering::Relaxed)
    }

    async fn contacts_in_a_minute(&self) -> usize {
        advance(SECOND * 5 + SECOND / 7).await;
        self.contacts.store(0, Ordering::Relaxed);
        advance(SECOND * 60).await;
        self.contacts.load(Ordering::Relaxed)
    }
}

fn set_down(cluster: &TestCluster, is_down: bool) {
    cluster.servers[0].is_down.store(is_down, Ordering::Relaxed);
    cluster.move_agents_to(0);
}

#[tokio::test(start_paused = true)]
async fn name_appears_changes_and_disappears_without_any_call() {
    let (cluster, world) = TestCache::subscribed().await;
    assert_eq!(world.fetch("db").await, Ok(Presence::Missing));

    for port in [80, 81] {
        cluster.register("n2", "db", port);
        advance(SECOND / 20).await;
        assert_eq!(world.port("db"), Some(port));
    }

    cluster.deregister("n2");
    for _ in 0..100 {
        advance(SECOND * 10).await;
        assert_eq!(world.fetch("db").await, Ok(Presence::Missing));
    }
    assert_eq!(world.calls(), 0);
}

#[tokio::test(start_paused = true)]
async fn idle_agent_stays_fresh_without_calls_and_sees_changes_immediately() {
    let (cluster, world) = TestCache::subscribed().await;
    assert_eq!((world.contacts_in_a_minute().await, world.calls()), (30, 0));

    cluster.register("s1", "consul", 8301);
    advance(SECOND / 100).await;
    assert_eq!(world.port("consul"), Some(8301));

    set_down(&cluster, true);
    assert_eq!(world.contacts_in_a_minute().await, 0);
}

#[tokio::test(start_paused = true)]
async fn heartbeats_are_periodic_with_other_entries_or_without_a_leader() {
    for has_entry in [true, false] {
        let (cluster, world) = TestCache::subscribed().await;
        if has_entry {
            world.fetch("web").await.unwrap();
        } else {
            cluster.servers[0].set_has_leader(false);
        }

        assert_eq!((world.contacts_in_a_minute().await, world.calls()), (30, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn outage_keeps_existing_names_but_denies_none() {
    let (cluster, world) = TestCache::subscribed().await;
    world.fetch("web").await.unwrap();
    world.fetch("db").await.unwrap();

    set_down(&cluster, true);
    advance(SECOND * 60).await;

    assert_eq!(world.fetch("web").await, Ok(Presence::Present));
    assert_eq!(world.fetch("db").await, Err(CacheError::Read(MethodError::NoServers)));
}

#[tokio::test(start_paused = true)]
async fn name_is_read_with_a_call_if_the_subscription_is_slow() {
    let (cluster, world) = TestCache::subscribed().await;
    cluster.servers[0].is_rate_limited.store(true, Ordering::Relaxed);

    assert_eq!(world.fetch("web").await, Ok(Presence::Present));
    assert_eq!(world.calls(), 1);
}

#[tokio::test(start_paused = true)]
async fn flood_of_missing_names_is_bounded_at_the_server_and_evicts_nothing() {
    let (cluster, world) = TestCache::subscribed().await;
    world.fetch("web").await.unwrap();

    for number in 0..1_200 {
        assert_eq!(world.fetch(&format!("x{number}")).await, Ok(Presence::Missing));
        advance(SECOND / 500).await;
    }

    assert_eq!((world.cache.count(), world.port("web")), (2, Some(80)));
    assert!(cluster.servers[0].metric("subscription_names") <= 1_024 + 2);
}

#[tokio::test(start_paused = true)]
async fn names_stay_current_while_the_servers_change_to_consul_and_back() {
    let (cluster, world) = TestCache::subscribed().await;
    world.fetch("web").await.unwrap();

    for (is_consul, port) in [(true, 81), (false, 82)] {
        cluster.servers[0].is_consul.store(is_consul, Ordering::Relaxed);
        cluster.move_agents_to(0);
        advance(SECOND * 40).await;
        let calls = world.calls();

        cluster.register("n1", "web", port);
        advance(SECOND).await;

        assert_eq!((world.port("web"), world.calls() > calls), (Some(port), is_consul));
    }
}

#[tokio::test(start_paused = true)]
async fn token_that_is_set_before_any_server_responds_is_used() {
    let cluster = TestCluster::start();
    set_down(&cluster, true);
    let world = TestCache::with_servers(Config::default(), SubscribedServers::new(&cluster));
    advance(SECOND).await;

    *world.servers.token.lock() = Some("new".into());
    set_down(&cluster, false);
    advance(SECOND * 2).await;

    assert_eq!(world.servers.channel_token.lock().as_deref(), Some("new"));
}

#[tokio::test(start_paused = true)]
async fn node_that_only_a_read_from_the_leader_has_seen_goes_again() {
    let (cluster, world) = TestCache::subscribed().await;
    let node = CacheKey::Node("n2".parse().unwrap());
    cluster.move_agents_to(1);
    advance(SECOND).await;
    assert_eq!(world.cache.fetch(node.clone()).await, Ok(Presence::Missing));

    cluster.register("n2", "db", 80);
    assert_eq!(world.cache.fetch_fresh(node.clone()).await, Ok(Presence::Present));
    cluster.deregister("n2");
    cluster.servers[1].replica.apply_log();
    advance(SECOND * 3).await;

    assert_eq!(world.cache.fetch(node).await, Ok(Presence::Missing));
}
