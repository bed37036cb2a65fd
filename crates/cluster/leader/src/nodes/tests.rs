mod scaling;

use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use tokio::sync::watch;

use herald_gossip::tags::AgentTags;
use herald_raft as raft;
use herald_runtime::metrics::Metrics;
use herald_runtime::task::Tasks;
use herald_store as store;
use herald_store::catalog;
use herald_types::Member;
use herald_types::Node;
use herald_types::{Address, MemberStatus, Meta, NodeId, Status};

use super::*;
use crate::entries;
use crate::start;

/// Longer than any test, so timers set to it never fire.
const NEVER: Duration = Duration::from_secs(3600);

/// A gossip pool whose members the test sets. Only members whose names start with `living` answer
/// pings. Every name counts as that of a former member, unless it starts with `copied`.
#[derive(Clone)]
struct FakePool {
    members: Arc<Mutex<Arc<[Member]>>>,
    changes: watch::Sender<u64>,
}

impl FakePool {
    fn new(members: &[Member]) -> Self {
        Self { members: Arc::new(Mutex::new(members.into())), changes: watch::Sender::new(0) }
    }

    fn set_members(&self, members: &[Member]) {
        *self.members.lock() = members.into();
        self.changes.send_modify(|changes| *changes += 1);
    }
}

impl MemberSource for FakePool {
    fn members(&self) -> Arc<[Member]> {
        Arc::clone(&self.members.lock())
    }
    fn members_changed(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }
    fn was_member(&self, name: &str) -> bool {
        !name.starts_with("copied")
    }
    async fn answers_ping(&self, member: &Member) -> bool {
        member.name.starts_with("living")
    }
}

fn client(name: &str) -> Member {
    let agent = AgentTags {
        node: name.parse().unwrap(),
        id: NodeId::random(),
        datacenter: "dc1".parse().unwrap(),
        version: "0.1.0".into(),
        consul_version: herald_types::CONSUL_VERSION,
        server: None,
    };
    Member {
        name: name.into(),
        address: [10, 0, 0, 1].into(),
        port: 8301,
        tags: agent.lan_tags().into(),
        status: MemberStatus::Alive,
        // The minimum, maximum and current protocol versions of memberlist, then of Serf.
        versions: [1, 5, 2, 2, 5, 4],
    }
}

fn config(interval: Duration) -> ReconcilerConfig {
    ReconcilerConfig {
        node: Node {
            id: None,
            name: "s1".parse().unwrap(),
            address: Address::from_text("10.0.0.1"),
            tagged_addresses: [].into(),
            meta: Meta::default(),
            locality: None,
        },
        datacenter: "dc1".parse().unwrap(),
        interval,
        verifies_servers: false,
        has_acls: false,
    }
}

struct TestLeader {
    reader: Reader,
    raft: Raft,
    tasks: Tasks,
}

/// Starts a single-server cluster that reconciles its catalog with `pool`, on every change and
/// every `interval`.
async fn start_leader(interval: Duration, pool: &FakePool) -> TestLeader {
    let tasks = Tasks::new();
    let (writer, reader) = store::open_server();
    let raft = raft::start_single_node(writer, &Metrics::new(), &tasks).await;
    start(config(interval), pool.clone(), reader.clone(), &raft, &tasks);
    TestLeader { reader, raft, tasks }
}

impl TestLeader {
    fn node(&self, name: &str) -> Option<Arc<NodeEntry>> {
        // Tests go on to read the state's index, and `Reader::catalog` is published before that.
        self.reader.state().catalog.node(&name.parse().unwrap()).cloned()
    }

    /// Returns the status of the node's `serfHealth` check.
    fn status(&self, name: &str) -> Option<Status> {
        let entry = self.node(name)?;
        let stored = entry.check(&"serfHealth".parse().unwrap())?;
        Some(stored.check.status)
    }

    async fn eventually(&self, condition: impl Fn(&Self) -> bool) {
        let limit = Duration::from_secs(20);
        let waiting = async {
            while !condition(self) {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        };
        let in_time = tokio::time::timeout(limit, waiting).await;
        in_time.expect("the condition is met in time");
    }

    async fn stop(self) {
        assert!(self.tasks.stop(Duration::from_secs(10)).await);
    }
}

fn deregistration(name: &str) -> Operation {
    Operation::Deregister(Deregistration::Node(name.parse().unwrap()))
}

#[tokio::test]
async fn catalog_follows_member_changes() {
    let member = client("c1");
    let pool = FakePool::new(&[]);
    let leader = start_leader(NEVER, &pool).await;

    pool.set_members(std::slice::from_ref(&member));
    let passing = |leader: &TestLeader| leader.status("c1") == Some(Status::Passing);
    leader.eventually(passing).await;

    let failed = Member { status: MemberStatus::Failed, ..member.clone() };
    pool.set_members(&[failed]);
    let critical = |leader: &TestLeader| leader.status("c1") == Some(Status::Critical);
    leader.eventually(critical).await;

    let left = Member { status: MemberStatus::Left, ..member };
    pool.set_members(&[left]);
    leader.eventually(|leader| leader.node("c1").is_none()).await;
    leader.stop().await;
}

/// Returns copies of `members`, each with the status at the same position in `statuses`.
fn with_status(members: &[Member], statuses: &[MemberStatus]) -> Vec<Member> {
    members
        .iter()
        .zip(statuses)
        .map(|(member, status)| Member { status: *status, ..member.clone() })
        .collect()
}

#[tokio::test]
async fn gossiped_failure_is_ignored_while_member_responds() {
    let members = ["living", "dead"].map(client);
    let pool = FakePool::new(&members);
    let leader = start_leader(NEVER, &pool).await;
    leader.eventually(|leader| leader.node("dead").is_some()).await;

    pool.set_members(&with_status(&members, &[MemberStatus::Failed; 2]));

    let critical = |leader: &TestLeader| leader.status("dead") == Some(Status::Critical);
    leader.eventually(critical).await;
    assert_eq!(leader.status("living"), Some(Status::Passing));
    leader.stop().await;
}

#[tokio::test]
async fn new_leader_verifies_absences_that_were_gossiped_before_its_term() {
    use MemberStatus::{Failed, Left};
    let members = ["living1", "living2", "dead", "gone"].map(client);
    let leader = start_leader(NEVER, &FakePool::new(&members)).await;
    leader.eventually(|leader| leader.node("gone").is_some()).await;

    // Start a second reconciler, as a new leader would, whose pool already reports all four as
    // absent. Only the `living…` members answer its pings.
    let outdated = FakePool::new(&with_status(&members, &[Failed, Left, Failed, Left]));
    let started = clock::now();
    start(config(NEVER), outdated, leader.reader.clone(), &leader.raft, &leader.tasks);

    leader
        .eventually(|leader| {
            leader.status("dead") == Some(Status::Critical) && leader.node("gone").is_none()
        })
        .await;
    // Confirming such an absence takes five missed pings, one second apart.
    assert!(started.elapsed() >= Duration::from_secs(4));
    for name in ["living1", "living2"] {
        assert_eq!(leader.status(name), Some(Status::Passing));
    }
    leader.stop().await;
}

#[tokio::test]
async fn old_leave_does_not_remove_the_node_of_an_agent_that_has_joined_again() {
    let members = [client("living")];
    let leader = start_leader(NEVER, &FakePool::new(&[])).await;
    let reconciler = |status| {
        let pool = FakePool::new(&with_status(&members, &[status]));
        Reconciler::new(config(NEVER), pool, leader.reader.clone(), leader.raft.clone())
    };
    let mut registers = reconciler(MemberStatus::Alive);
    let mut outdated = reconciler(MemberStatus::Left);
    let reap = false;
    registers.reconcile(reap).await.unwrap();
    outdated.reconcile(reap).await.unwrap();
    assert!(leader.node("living").is_none());

    registers.reconcile(reap).await.unwrap();
    outdated.reconcile(reap).await.unwrap();

    assert!(leader.node("living").is_some());
    leader.stop().await;
}

#[tokio::test]
async fn periodic_reconciliation_restores_a_deregistered_node() {
    let pool = FakePool::new(&[client("c1")]);
    let leader = start_leader(Duration::from_millis(20), &pool).await;
    leader.eventually(|leader| leader.node("c1").is_some()).await;

    let command = Command::new(0, vec![deregistration("c1")]);
    let context = RequestContext::default();
    leader.raft.propose(&context, command).await.unwrap();
    leader.eventually(|leader| leader.node("c1").is_some()).await;
    leader.stop().await;
}

#[tokio::test]
async fn large_pool_is_registered_in_several_commands() {
    let names = (0..1_000).map(|number| format!("c{number}"));
    let members: Vec<_> = names.map(|name| client(&name)).collect();
    let pool = FakePool::new(&members);
    let leader = start_leader(NEVER, &pool).await;
    leader.eventually(|leader| leader.reader.state().catalog.node_count() == 1_000).await;
    // The first command has Raft index 2, so there is one command fewer than the last index.
    let commands = leader.reader.state().latest_index().0 - 1;
    assert_eq!(commands, 1_000_u64.div_ceil(MAX_OPERATIONS as u64));
    leader.stop().await;
}

#[tokio::test]
async fn unchanged_members_cause_no_writes() {
    let pool = FakePool::new(&[client("c1")]);
    let leader = start_leader(NEVER, &pool).await;
    leader.eventually(|leader| leader.node("c1").is_some()).await;
    let applied = leader.reader.state().latest_index();

    // Announce the same members again, then add `c2`. Once `c2` has a node, both notifications have
    // been handled, and only `c2` may have caused a write.
    let members = pool.members();
    pool.set_members(&members);
    let more: Vec<_> = members.iter().cloned().chain([client("c2")]).collect();
    pool.set_members(&more);

    leader.eventually(|leader| leader.node("c2").is_some()).await;
    assert_eq!(leader.reader.state().latest_index(), applied.next());
    leader.stop().await;
}

#[tokio::test]
async fn rejection_for_one_node_does_not_block_others() {
    let pool = FakePool::new(&[]);
    let leader = start_leader(NEVER, &pool).await;
    let reconciler =
        Reconciler::new(config(NEVER), pool, leader.reader.clone(), leader.raft.clone());
    // Registers a node, optionally with a check of the named service. The catalog rejects a check
    // of a service that does not exist.
    let node = |name: &str, check: Option<&str>| {
        let service_check = check.map(|service| herald_types::Check {
            service_id: Some(service.parse().unwrap()),
            ..entries::passing_serf_health()
        });
        Operation::Register(Box::new(catalog::Registration {
            node: Node { name: name.parse().unwrap(), ..config(NEVER).node },
            skip_node_update: true,
            service: None,
            checks: service_check.into_iter().collect(),
        }))
    };
    let operations = [node("a", None), node("b", Some("missing")), node("c", None)];

    let error = reconciler.propose(&operations).await.unwrap_err();

    assert_eq!(
        error.to_string(),
        "1 of 3 operations were rejected, the last one because: \
         failed inserting check: Missing service registration on node \"b\""
    );
    assert!(leader.node("a").is_some() && leader.node("c").is_some());
    assert!(leader.node("b").is_none());
    leader.stop().await;
}

#[tokio::test(start_paused = true)]
async fn failed_write_is_retried_with_backoff() {
    let pool = FakePool::new(&[client("c1")]);
    let raft_tasks = Tasks::new();
    let (writer, reader) = store::open_server();
    let metrics = Metrics::new();
    let proposer = raft::start_single_node(writer, &metrics, &raft_tasks).await;
    // Stop Raft, so that no command can commit.
    assert!(raft_tasks.stop(Duration::from_secs(10)).await);
    let reads = Arc::new(AtomicUsize::new(0));
    let counted = CountingPool { pool, reads: Arc::clone(&reads) };
    let tasks = Tasks::new();
    let mut reconciler = Reconciler::new(config(NEVER), counted, reader, proposer);

    // Act as a server that has not yet noticed that it lost leadership.
    tasks.spawn(async move { reconciler.lead().await });

    // The backoff starts at 100 ms and doubles, so there are eight attempts, the last at 12.7 s.
    // Each attempt reads the members, and they are read once more when leadership starts.
    tokio::time::sleep(Duration::from_secs(13)).await;
    assert_eq!(reads.load(Ordering::Relaxed), 1 + 8);
    assert!(tasks.stop(Duration::from_secs(10)).await);
}

/// Counts how often the members were read.
struct CountingPool {
    pool: FakePool,
    reads: Arc<AtomicUsize>,
}

impl MemberSource for CountingPool {
    fn members(&self) -> Arc<[Member]> {
        self.reads.fetch_add(1, Ordering::Relaxed);
        self.pool.members()
    }
    fn members_changed(&self) -> watch::Receiver<u64> {
        self.pool.members_changed()
    }
}

#[tokio::test]
async fn unknown_nodes_are_reaped_only_after_grace_period() {
    let leader = start_leader(NEVER, &FakePool::new(&[client("c1")])).await;
    leader.eventually(|leader| leader.node("c1").is_some()).await;
    // A second reconciler sees an empty pool, so `c1` is unknown to it. It reaps (removes) such
    // nodes only after a grace period of one interval.
    let empty_pool = FakePool::new(&[]);
    let config = config(Duration::from_millis(20));
    let mut reconciler = Reconciler::new(
        config.clone(),
        empty_pool.clone(),
        leader.reader.clone(),
        leader.raft.clone(),
    );

    // Reaping is disabled during the grace period.
    let reap = false;
    reconciler.reconcile(reap).await.unwrap();
    assert!(leader.node("c1").is_some());

    // A reconciler that runs in the background reaps `c1` once its interval of 20 ms has passed.
    start(config, empty_pool, leader.reader.clone(), &leader.raft, &leader.tasks);
    leader.eventually(|leader| leader.node("c1").is_none()).await;
    leader.stop().await;
}

/// A node copied from a Consul catalog has a `serfHealth` check too, but was never a member of this
/// pool, so it must stay.
#[tokio::test]
async fn only_former_members_are_reaped() {
    let pool = FakePool::new(&[]);
    let leader = start_leader(Duration::from_millis(20), &pool).await;
    let node = |name: &str| {
        Operation::Register(Box::new(catalog::Registration {
            node: Node { name: name.parse().unwrap(), ..config(NEVER).node },
            skip_node_update: false,
            service: None,
            checks: vec![entries::passing_serf_health()],
        }))
    };

    let command = Command::new(0, vec![node("copied"), node("c1")]);
    let context = RequestContext::default();
    leader.raft.propose(&context, command).await.unwrap();
    leader.eventually(|leader| leader.node("c1").is_none()).await;
    assert!(leader.node("copied").is_some());
    leader.stop().await;
}

/// `replace_and_diff` returns the invalid member names to log: those that were not in the previous
/// list.
#[test]
fn invalid_name_is_logged_once_while_present() {
    let mut known = Vec::new();
    let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
    let all: Vec<String> = names(&["a", "b"]);
    assert_eq!(replace_and_diff(&mut known, all.clone()), all);
    assert_eq!(replace_and_diff(&mut known, names(&["c", "b"])), ["c"]);
    assert_eq!(replace_and_diff(&mut known, names(&[])), [""; 0]);
    assert_eq!(replace_and_diff(&mut known, names(&["b"])), ["b"]);
}

#[test]
fn batches_are_bounded_but_keep_operations_on_one_node_together() {
    let many = |name: &str, count: usize| vec![deregistration(name); count];
    let lengths = |operations: &[Operation]| -> Vec<usize> {
        batches(operations).iter().map(|batch| batch.len()).collect()
    };
    assert_eq!(lengths(&[]), [0; 0]);
    assert_eq!(lengths(&many("a", 2)), [2]);
    let singles: Vec<_> = (0..300).map(|number| deregistration(&format!("n{number}"))).collect();
    assert_eq!(lengths(&singles), [128, 128, 44]);
    // The two operations on `a` would straddle the limit of 128, so both go into the second batch.
    let pair_at_the_edge = [&singles[..127], &many("a", 2), &singles[..1]].concat();
    assert_eq!(lengths(&pair_at_the_edge), [127, 3]);
    // The operations of one node stay together even if they exceed the limit.
    assert_eq!(lengths(&many("a", 200)), [200]);
}

/// A leader that hears no gossip considers itself isolated, and still does for a grace period after
/// gossip resumes. `observe(is_silent)` returns whether the silence has just started.
#[tokio::test(start_paused = true)]
async fn isolation_lasts_for_a_grace_period_after_gossip_resumes() {
    let mut isolation = Isolation::default();
    assert!(!isolation.observe(false));
    assert!(!isolation.is_active());

    assert!(isolation.observe(true));
    assert!(!isolation.observe(true));
    tokio::time::advance(Duration::from_secs(600)).await;
    assert!(!isolation.observe(true));

    // The clock advances by each step in turn. The grace period ends 35 s after the last silent
    // observation.
    for (seconds, is_isolated) in [(0, true), (34, true), (1, false), (60, false)] {
        tokio::time::advance(Duration::from_secs(seconds)).await;
        assert!(!isolation.observe(false));
        assert_eq!(isolation.is_active(), is_isolated);
    }

    assert!(isolation.observe(true));
    assert!(isolation.is_active());
}

#[tokio::test]
async fn restarting_member_fails_only_after_its_grace_period() {
    use herald_store::cluster::{self, Restart};
    use herald_types::Timestamp;

    let mut members = ["late", "restarting", "crashed", "gone"].map(client);
    let pool = FakePool::new(&members);
    let leader = start_leader(NEVER, &pool).await;
    leader.eventually(|leader| leader.reader.state().catalog.node_count() == members.len()).await;
    let now = clock::timestamp().0;
    let begin = |node: &str, until| {
        cluster::Operation::BeginRestart(Restart {
            node: node.parse().unwrap(),
            until: Timestamp(until),
        })
    };
    // The grace period of `late` ends after 300 ms, and the other two outlast the test. `crashed`
    // has announced no restart.
    let operations =
        [begin("late", now + 300), begin("restarting", now + 30_000), begin("gone", now + 30_000)];
    let context = RequestContext::default();
    let proposal = leader.raft.propose(&context, Command::new(1, operations));
    proposal.await.unwrap();

    for member in &mut members {
        member.status = MemberStatus::Failed;
    }
    // `gone` is forced to leave, which its grace period does not delay.
    members[3].status = MemberStatus::Left;
    pool.set_members(&members);

    for name in ["crashed", "late"] {
        leader.eventually(|leader| leader.status(name) == Some(Status::Critical)).await;
    }
    assert!(clock::timestamp().0 >= now + 300);
    assert_eq!(leader.status("restarting"), Some(Status::Passing));
    assert!(leader.node("gone").is_none());
    leader.stop().await;
}
