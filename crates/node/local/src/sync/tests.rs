//! Tests of what is synced to the catalog, when, and what is retried.
//!
//! This file is long because the tests share a large fixture: an agent, a catalog, and an API that
//! can reject writes.

use std::sync::Arc;
use std::time::Duration;

use herald_gossip::tags;
use herald_leader as leader;
use herald_raft as raft;
use herald_runtime::metrics::Metrics;
use herald_runtime::task::Tasks;
use herald_store as store;
use herald_store::Reader;
use herald_store::catalog::{self, CheckEntry, Deregistration, Instance, Registration};
use herald_types::{Address, Check, Member, MemberStatus, Meta, Node, NodeId, NodeName, Status};

use super::deferred::CapacityEvent;
use super::*;
use crate::definition::tests::{service, ttl};
use crate::{
    self as local, CheckDefinition, CheckResult, Config, Limits, Local, ServiceDefinition,
};

/// Longer than any test, so a timer with this duration never fires.
const NEVER: Duration = Duration::from_secs(3600);
/// A short interval, for timers that a test waits for.
const SOON: Duration = Duration::from_millis(20);

struct TestAgent {
    local: Local,
    api: Api,
    reader: Reader,
    node: Node,
    tasks: Tasks,
    raft_tasks: Tasks,
}

/// Starts a catalog with the operations `before` applied, and an agent named `n1` that does a full
/// sync every `interval`.
async fn start(interval: Duration, before: Vec<Operation>) -> TestAgent {
    let tasks = Tasks::new();
    let raft_tasks = Tasks::new();
    let metrics = Metrics::new();
    let (writer, reader) = store::open_server();
    let proposer = raft::start_single_node(writer, &metrics, &raft_tasks).await;
    let api = Api::new(api_config(), reader.clone(), proposer.clone());
    api.apply(&RequestContext::default(), before).await.unwrap();
    let node = node("n1");

    let reconciler_config = leader::ReconcilerConfig {
        node: node.clone(),
        datacenter: "dc1".parse().unwrap(),
        interval: SOON,
        verifies_servers: false,
        has_acls: false,
    };
    leader::start(reconciler_config, members(&node), reader.clone(), &proposer, &tasks);

    let config = Config {
        node: node.clone(),
        server: true,
        limits: Limits::default(),
        sync: SyncConfig {
            interval,
            min_backoff: SOON,
            ack_timeout: NEVER,
            ..SyncConfig::default()
        },
        data_dir: None,
    };
    let local = local::start(config, api.clone(), &metrics, &tasks).unwrap();
    let agent = TestAgent { local, api, reader, node, tasks, raft_tasks };

    // Register a service named `first`; the call returns once the first full sync is done. Then
    // wait until the leader has registered the gossip member, which adds `serfHealth`.
    agent.register("first", &[]).await;
    eventually(|| agent.check("serfHealth").is_some()).await;
    agent
}

/// Returns a member list with one server, at `node`.
fn members(node: &Node) -> Arc<[Member]> {
    let agent = tags::AgentTags {
        node: node.name.clone(),
        id: node.id.unwrap_or_else(NodeId::random),
        datacenter: "dc1".parse().unwrap(),
        version: "0.1.0".to_owned(),
        consul_version: herald_types::CONSUL_VERSION,
        server: Some(tags::ServerTags {
            port: 8300,
            wan_join_port: None,
            bootstrap: true,
            expect: 0,
            tls: false,
            max_command_kind: store::LATEST_KIND,
        }),
    };
    let member = Member {
        name: node.name.to_string(),
        address: [127, 0, 0, 1].into(),
        port: 8301,
        tags: agent.lan_tags().into(),
        status: MemberStatus::Alive,
        // The minimum, maximum and current protocol versions of memberlist, and then of serf.
        versions: [1, 5, 2, 2, 5, 4],
    };
    [member].into()
}

impl TestAgent {
    async fn register(&self, name: &str, checks: &[CheckDefinition]) {
        let definition = ServiceDefinition {
            service: service(name, name),
            checks: checks.to_vec(),
            token: None,
        };
        self.local.register_service(definition, false).await.unwrap();
    }

    async fn apply(&self, operation: Operation) {
        let context = RequestContext::default();
        self.api.apply(&context, vec![operation]).await.unwrap();
    }

    async fn report(&self, id: &str, status: Status, output: &str) {
        let report = CheckResult { status, output: output.into() };
        self.local.update_ttl(&id.parse().unwrap(), report).await.unwrap();
    }

    fn instance(&self, id: &str) -> Option<Arc<Instance>> {
        let state = self.reader.state();
        let node = state.catalog.node(&self.node.name)?;
        node.instance(&id.parse().unwrap()).cloned()
    }

    fn check(&self, id: &str) -> Option<Arc<CheckEntry>> {
        let state = self.reader.state();
        let node = state.catalog.node(&self.node.name)?;
        node.check(&id.parse().unwrap()).cloned()
    }
}

impl Drop for TestAgent {
    fn drop(&mut self) {
        self.tasks.stopping().cancel();
        self.raft_tasks.stopping().cancel();
    }
}

async fn eventually(mut condition: impl FnMut() -> bool) {
    let timeout = Duration::from_secs(10);
    let wait = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    tokio::time::timeout(timeout, wait).await.expect("timed out waiting for the condition");
}

fn node(name: &str) -> Node {
    Node {
        id: None,
        name: name.parse().unwrap(),
        address: Address::from_text("127.0.0.1"),
        tagged_addresses: [].into(),
        meta: Meta::from_pairs([("rack".into(), "7".into())]),
        locality: None,
    }
}

/// Returns a registration of service `id` and of the node check `check-<id>`.
fn registration(node_name: &str, id: &str) -> Operation {
    Operation::Register(Box::new(Registration {
        node: node(node_name),
        skip_node_update: false,
        service: Some(service(id, id)),
        checks: vec![node_check(&format!("check-{id}"))],
    }))
}

fn node_check(id: &str) -> Check {
    Check {
        id: id.parse().unwrap(),
        name: id.into(),
        status: Status::Passing,
        notes: Box::default(),
        output: Box::default(),
        service_id: None,
        check_type: herald_types::CheckType::Unknown,
        definition: None,
        passthrough: None,
    }
}

fn name(text: &str) -> NodeName {
    text.parse().unwrap()
}

#[tokio::test]
async fn registration_is_immediately_in_catalog_and_dns() {
    let agent = start(NEVER, Vec::new()).await;
    // A TTL check of 60 s. It has no ID of its own, so it gets `service:web`.
    let mut passing = ttl("", 60);
    passing.status = Some(Status::Passing);
    agent.register("web", &[passing]).await;
    assert_eq!(agent.instance("web").unwrap().checks.len(), 1);
    assert!(agent.reader.dns().service(b"web").is_some());

    agent.report("service:web", Status::Critical, "down").await;
    let check = &agent.check("service:web").unwrap().check;
    assert_eq!((check.status, &*check.output), (Status::Critical, "down"));

    let id = "web".parse().unwrap();
    agent.local.deregister_service(&id).await.unwrap();
    assert!(agent.instance("web").is_none());
    assert!(agent.check("service:web").is_none());
}

#[tokio::test]
async fn node_is_registered_with_the_consul_service() {
    let agent = start(NEVER, Vec::new()).await;
    let state = agent.reader.state();
    assert_eq!(*state.catalog.node(&agent.node.name).unwrap().node, agent.node);
    assert_eq!(agent.instance("consul").unwrap().service.port, 8300);
    let health = &agent.check("serfHealth").unwrap().check;
    assert_eq!(&*health.output, "Agent alive and reachable");
}

#[tokio::test]
async fn entries_unknown_to_the_agent_are_removed_from_its_own_node_only() {
    let before = vec![registration("n1", "stray"), registration("n2", "theirs")];
    let agent = start(NEVER, before).await;
    eventually(|| agent.instance("stray").is_none() && agent.check("check-stray").is_none()).await;

    let state = agent.reader.state();
    let other = state.catalog.node(&name("n2")).unwrap();
    assert!(other.instance(&"theirs".parse().unwrap()).is_some());
    assert!(other.check(&"check-theirs".parse().unwrap()).is_some());
    assert!(agent.instance("consul").is_some());
    assert!(agent.check("serfHealth").is_some());
}

#[tokio::test]
async fn entries_lost_by_the_catalog_are_restored() {
    let agent = start(SOON, Vec::new()).await;
    agent.register("web", &[ttl("", 60)]).await;

    let lost = Deregistration::Node(agent.node.name.clone());
    agent.apply(Operation::Deregister(lost)).await;

    eventually(|| agent.check("service:web").is_some() && agent.check("serfHealth").is_some())
        .await;

    let state = agent.reader.state();
    assert_eq!(*state.catalog.node(&agent.node.name).unwrap().node, agent.node);
    assert!(agent.instance("web").is_some());
}

#[tokio::test]
async fn entries_changed_by_others_are_corrected() {
    let agent = start(SOON, Vec::new()).await;
    agent.register("web", &[]).await;

    let mut changed = service("web", "web");
    changed.port = 1;
    let mut node = agent.node.clone();
    node.meta = Meta::default();
    agent
        .apply(Operation::Register(Box::new(Registration {
            node,
            skip_node_update: false,
            service: Some(changed),
            checks: Vec::new(),
        })))
        .await;

    // The agent restores its own port, which is 80 in all test services.
    eventually(|| agent.instance("web").unwrap().service.port == 80).await;
    eventually(|| {
        let state = agent.reader.state();
        *state.catalog.node(&agent.node.name).unwrap().node == agent.node
    })
    .await;
}

#[tokio::test]
async fn check_update_restores_its_lost_service() {
    let agent = start(NEVER, Vec::new()).await;
    agent.register("web", &[ttl("", 60)]).await;
    let id = "web".parse().unwrap();
    let lost = Deregistration::Service(agent.node.name.clone(), id);
    agent.apply(Operation::Deregister(lost)).await;

    agent.report("service:web", Status::Warning, "").await;
    eventually(|| {
        let check = agent.check("service:web");
        check.is_some_and(|check| check.check.status == Status::Warning)
    })
    .await;

    assert!(agent.instance("web").is_some());
}

#[tokio::test]
async fn full_sync_does_not_send_deferred_output() {
    let agent = start(SOON, Vec::new()).await;
    agent.register("web", &[ttl("", 60)]).await;
    agent.report("service:web", Status::Passing, "one").await;
    // Only the output changes, so its sync is deferred.
    agent.report("service:web", Status::Passing, "two").await;

    // Only a full sync removes this stray instance, so its removal shows that one has run.
    agent.apply(registration("n1", "stray")).await;
    eventually(|| agent.instance("stray").is_none()).await;

    let check = &agent.check("service:web").unwrap().check;
    assert_eq!(&*check.output, "one");
    let state = agent.local.state();
    let local = state.check(&check.id).unwrap();
    assert_eq!(&*local.check.output, "two");
}

#[tokio::test]
async fn full_sync_does_not_compare_with_a_catalog_that_may_be_outdated() {
    let raft_tasks = Tasks::new();
    let metrics = Metrics::new();
    let (writer, reader) = store::open_server();
    let proposer = raft::start_single_node(writer, &metrics, &raft_tasks).await;
    let api = Api::new(api_config(), reader, proposer.clone());
    let written =
        api.apply(&RequestContext::default(), vec![registration("n1", "web")]).await.unwrap();
    eventually(|| proposer.status().applied >= written).await;

    // Without Raft, the server still has a catalog, but cannot know whether it is current.
    assert!(raft_tasks.stop(NEVER).await);
    eventually(|| proposer.leased_read_index().is_none()).await;
    let stale = RequestContext { consistency: Consistency::Stale, ..RequestContext::default() };
    api.fetch_own_node(&stale, &name("n1")).await.unwrap();

    let config = Config {
        node: node("n1"),
        server: true,
        limits: Limits::default(),
        sync: SyncConfig::default(),
        data_dir: None,
    };
    // No files are loaded, so the agent's own sync task stays idle.
    let tasks = Tasks::new();
    let storage = local::Storage::open(None).unwrap();
    let local = local::start_with_storage(storage, config, api.clone(), &metrics, &tasks).unwrap();
    let syncer = Syncer {
        shared: Arc::clone(&local.shared),
        local,
        api,
        config: SyncConfig::default(),
        metrics: SyncMetrics::new(&Metrics::new()),
    };

    let is_full_sync = true;
    let Err(error) = syncer.collect_work(is_full_sync).await else {
        panic!("the full sync has used a stale read");
    };

    assert!(error.is_no_leader(), "{error}");
    tasks.stopping().cancel();
}

#[tokio::test]
async fn overridden_tags_are_adopted() {
    let agent = start(SOON, Vec::new()).await;
    let mut overridable = service("web", "web");
    overridable.enable_tag_override = true;
    let definition =
        ServiceDefinition { service: overridable.clone(), checks: Vec::new(), token: None };
    agent.local.register_service(definition, false).await.unwrap();

    overridable.tags = ["blue".into()].into();
    agent
        .apply(Operation::Register(Box::new(Registration {
            node: agent.node.clone(),
            skip_node_update: true,
            service: Some(overridable),
            checks: Vec::new(),
        })))
        .await;

    let id = "web".parse().unwrap();
    eventually(|| agent.local.state().service(&id).unwrap().has_tag("blue")).await;

    assert!(agent.instance("web").unwrap().service.has_tag("blue"));
}

#[tokio::test]
async fn rejected_entry_does_not_block_others() {
    let agent = start(NEVER, Vec::new()).await;
    // A limit of one byte makes the catalog full.
    agent.api.capacity().catalog.set_max_bytes(1);

    // Both changes are made before the sync task runs, so they share a batch. The full catalog
    // rejects the new service, which comes first.
    let id = "first".parse().unwrap();
    let ((), removed) =
        tokio::join!(agent.register("added", &[]), agent.local.deregister_service(&id));
    removed.unwrap();

    assert!(agent.instance("added").is_none());
    assert!(agent.instance("first").is_none());
}

#[tokio::test]
async fn agent_without_a_node_id_syncs_to_a_catalog_node_that_has_one() {
    let mut taken = node("n1");
    taken.id = Some(herald_types::NodeId::random());
    let before = Operation::Register(Box::new(Registration {
        node: taken,
        skip_node_update: false,
        service: None,
        checks: Vec::new(),
    }));
    let agent = start(NEVER, vec![before]).await;
    agent.register("web", &[ttl("", 60)]).await;

    assert!(agent.instance("web").is_some());
}

#[tokio::test]
async fn full_catalog_defers_new_entries_but_not_removals() {
    let agent = start(NEVER, Vec::new()).await;
    agent.api.capacity().catalog.set_max_bytes(1);
    agent.register("web", &[ttl("", 60)]).await;
    let id = "first".parse().unwrap();
    agent.local.deregister_service(&id).await.unwrap();
    assert!(agent.instance("first").is_none() && agent.instance("web").is_none());

    // Zero removes the limit.
    agent.api.capacity().catalog.set_max_bytes(0);
    eventually(|| agent.instance("web").is_some_and(|web| web.checks.len() == 1)).await;
}

#[tokio::test(start_paused = true)]
async fn full_catalog_is_logged_once_and_retried_with_backoff() {
    let config = SyncConfig::default();
    let mut deferred = DeferredEntries::new(&config);
    assert_eq!(deferred.finish_round(&config), None);

    let full = || MethodError::Remote(herald_api::RemoteError::Rejected("full".into()));
    let mut delays = Vec::new();
    for round in 0..10 {
        deferred.defer(&registration("n1", "a"), full());
        deferred.defer(&registration("n1", "b"), full());
        let event = deferred.finish_round(&config);
        // Two services and two checks are deferred.
        if round == 0 {
            assert_eq!(event, Some(CapacityEvent::Full { count: 4, first_error: full() }));
        } else {
            assert_eq!(event, None);
        }

        // A sync round that ends before the retry is due changes nothing.
        let retry_at = deferred.retry_at().unwrap();
        assert_eq!(deferred.finish_round(&config), None);
        assert_eq!(deferred.retry_at(), Some(retry_at));
        delays.push(retry_at - clock::now());
        assert_eq!(deferred.take().len(), 4);
    }
    // Jitter may double a delay. Ten rounds are enough to reach the maximum.
    assert!(delays[0] <= config.min_backoff * 2 && delays[9] >= config.max_backoff);
    assert_eq!(deferred.finish_round(&config), Some(CapacityEvent::Recovered));
    assert_eq!((deferred.finish_round(&config), deferred.retry_at()), (None, None));
}

#[tokio::test(start_paused = true)]
async fn registration_succeeds_while_catalog_is_unavailable() {
    let tasks = Tasks::new();
    let metrics = Metrics::new();
    let (writer, reader) = store::open_server();
    let proposer = raft::start_single_node(writer, &metrics, &tasks).await;
    // Stop Raft, so that no write can succeed.
    assert!(tasks.stop(NEVER).await);

    let config = Config {
        node: node("n1"),
        server: true,
        limits: Limits::default(),
        sync: SyncConfig::default(),
        data_dir: None,
    };
    let api = Api::new(api_config(), reader, proposer);
    let tasks = Tasks::new();
    let local = local::start(config, api, &metrics, &tasks).unwrap();

    let started_at = clock::now();
    let definition = ServiceDefinition {
        service: service("web", "web"),
        checks: vec![ttl("", 10)],
        token: None,
    };
    local.register_service(definition, false).await.unwrap();
    // The registration waited for the sync until the default `ack_timeout` expired, and then
    // succeeded anyway.
    assert_eq!(started_at.elapsed(), Duration::from_millis(250));

    let check = "service:web".parse().unwrap();
    let passing = CheckResult { status: Status::Passing, output: "hi".into() };
    local.update_ttl(&check, passing).await.unwrap();
    let local_status = || {
        let state = local.state();
        state.check(&check).map(|local| local.check.status)
    };
    // The TTL of 10 s still expires on time. The agent's shared timer handles this; the check has
    // no task of its own. `update_ttl` has already used up 250 ms waiting for the sync, so the two
    // assertions come 50 ms before the expiry and 350 ms after it.
    tokio::time::sleep(Duration::from_millis(9_700)).await;
    assert_eq!(local_status(), Some(Status::Passing));

    tokio::time::sleep(Duration::from_millis(400)).await;
    assert_eq!(local_status(), Some(Status::Critical));
}

#[tokio::test(start_paused = true)]
async fn client_agent_without_servers_keeps_its_services() {
    let tasks = Tasks::new();
    let metrics = Metrics::new();
    let api = api_without_servers(api_config());
    let config = Config {
        node: node("c1"),
        server: false,
        limits: Limits::default(),
        sync: SyncConfig::default(),
        data_dir: None,
    };
    let local = local::start(config, api, &metrics, &tasks).unwrap();
    let definition = ServiceDefinition {
        service: service("web", "web"),
        checks: vec![ttl("", 10)],
        token: None,
    };
    local.register_service(definition, false).await.unwrap();
    assert!(local.state().service(&"web".parse().unwrap()).is_some());

    // The agent keeps retrying the sync, with a backoff that levels off at 15 to 30 s.
    let failures = || {
        let text = metrics.to_openmetrics();
        let count =
            text.lines().find_map(|line| line.strip_prefix("herald_local_sync_failures_total "));
        count.unwrap().parse::<u32>().unwrap()
    };
    tokio::time::sleep(Duration::from_secs(120)).await;
    let before = failures();
    tokio::time::sleep(Duration::from_secs(600)).await;
    // 600 s hold 20 delays of 30 s, or 40 delays of 15 s.
    assert!((20..=40).contains(&(failures() - before)), "{}", failures());
}

#[tokio::test(start_paused = true)]
async fn sync_is_retried_soon_after_a_server_joins() {
    let tasks = Tasks::new();
    let metrics = Metrics::new();
    let api = api_without_servers(api_config());
    let config = Config {
        node: node("c1"),
        server: false,
        limits: Limits::default(),
        sync: SyncConfig { min_backoff: NEVER, max_backoff: NEVER, ..SyncConfig::default() },
        data_dir: None,
    };
    let local = local::start(config, api, &metrics, &tasks).unwrap();

    // The first sync fails at once, and its backoff outlasts the test.
    let has_failed_twice =
        || metrics.to_openmetrics().contains("herald_local_sync_failures_total 2");
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert!(!has_failed_twice());

    local.servers_changed();
    // The retry starts within 2 s of the join.
    tokio::time::sleep(Duration::from_millis(2_010)).await;
    assert!(has_failed_twice());
}

#[test]
fn only_permanent_errors_count_as_rejections() {
    // An error must not count as a permission error merely because it quotes a node named
    // "Permission denied".
    let missing = MethodError::Rejected(
        catalog::CatalogError::MissingService { node: "Permission denied".into() }.into(),
    );
    assert!(missing.is_rejection() && !missing.is_denied());
    assert!(!MethodError::NoPathToDatacenter.is_rejection());

    let denied = MethodError::Remote(herald_api::RemoteError::Denied("Permission denied".into()));
    assert!(denied.is_rejection() && denied.is_denied());
}

#[test]
fn service_and_its_checks_form_one_registration() {
    let mut core = server_core();
    let definition = ServiceDefinition {
        service: service("web", "web"),
        checks: vec![ttl("", 10), ttl("", 10)],
        token: None,
    };
    core.register_service(clock::now(), definition, false).unwrap();
    let pending = core.pending().take();
    let operations = plan::operations(&node("n1"), core.state(), &pending);
    let [Operation::Register(registration)] = &operations[..] else {
        panic!("{operations:?}");
    };

    assert!(registration.service.is_some());
    assert_eq!(registration.checks.len(), 2);
}

#[test]
fn checks_are_removed_after_their_service_is_changed_or_removed() {
    let mut core = server_core();
    let definition =
        |id, checks| ServiceDefinition { service: service("web", id), checks, token: None };
    for id in ["changed", "gone"] {
        core.register_service(clock::now(), definition(id, vec![ttl("", 10)]), false).unwrap();
    }
    core.pending().take();

    // Replacing the checks with none removes the existing one.
    let replace_checks = true;
    core.register_service(clock::now(), definition("changed", Vec::new()), replace_checks).unwrap();
    core.deregister_service(clock::now(), &"gone".parse().unwrap()).unwrap();

    let pending = core.pending().take();
    let operations = plan::operations(&node("n1"), core.state(), &pending);
    let removes_check = |operation: &Operation| {
        use herald_store::catalog::Deregistration::Check;
        matches!(operation, Operation::Deregister(Check(..)))
    };
    let order: Vec<_> = operations.iter().map(removes_check).collect();

    // The operations on the two services come before the removals of their checks.
    assert_eq!(order, [false, false, true, true]);
}

/// Returns the empty core of the server `n1`.
fn server_core() -> crate::core::Core {
    let is_server = true;
    let seed = 7;
    crate::core::Core::new(Limits::default(), is_server, "n1".parse().unwrap(), seed)
}

/// Returns the API of a client agent that knows no server.
fn api_without_servers(config: herald_api::Config) -> Api {
    let pools = herald_rpc::PoolConfig::default();
    let servers = herald_api::Servers::new(&pools, &Metrics::new(), &Tasks::new());
    Api::for_client(config, servers)
}

fn api_config() -> herald_api::Config {
    herald_api::Config {
        default_query_time: NEVER,
        max_query_time: NEVER,
        ..herald_api::Config::new("dc1".parse().unwrap(), ([127, 0, 0, 1], 8300).into())
    }
}

#[tokio::test(start_paused = true)]
async fn nothing_is_synced_until_the_files_are_loaded() {
    let tasks = Tasks::new();
    let metrics = Metrics::new();
    let (writer, reader) = store::open_server();
    let proposer = raft::start_single_node(writer, &metrics, &tasks).await;
    let api = Api::new(api_config(), reader.clone(), proposer);
    let config = Config {
        node: node("n1"),
        server: true,
        limits: Limits::default(),
        sync: SyncConfig::default(),
        data_dir: None,
    };
    let storage = local::Storage::open(None).unwrap();
    let local = local::start_with_storage(storage, config, api, &metrics, &tasks).unwrap();

    // Any sync would take the dirty node entry. The paused clock advances only once every task is
    // idle, so an entry that is still dirty after the sleep shows that no sync has run.
    local.shared.core().mark_node_dirty();
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert!(local.shared.core().pending().node);

    let files = local::FileDefinitions::default();
    local.load(&files, Limits::default()).await.unwrap();
    tokio::time::resume();
    eventually(|| reader.catalog().node_count() == 1).await;
    tasks.stopping().cancel();
}
