use std::sync::Mutex;

use tokio::sync::watch;

use herald_base::metrics::Metrics;
use herald_base::task::Tasks;
use herald_gossip::tags::Agent;
use herald_raft as raft;
use herald_store as store;
use herald_store::catalog;
use herald_types::Member;
use herald_types::Node;
use herald_types::{Address, MemberStatus, Meta, NodeId, Status};

use super::*;
use crate::entry;
use crate::start;

/// Longer than any test, so timers set to it never fire.
const NEVER: Duration = Duration::from_secs(3600);

/// A pool whose members the test sets.
#[derive(Clone)]
struct Told(Arc<Mutex<Arc<[Member]>>>, watch::Sender<u64>);

impl Told {
    fn new(members: &[Member]) -> Self {
        Self(Arc::new(Mutex::new(members.into())), watch::channel(0).0)
    }

    fn tell(&self, members: &[Member]) {
        *self.0.lock().unwrap() = members.into();
        self.1.send_modify(|changes| *changes += 1);
    }
}

impl Members for Told {
    fn members(&self) -> Arc<[Member]> {
        Arc::clone(&self.0.lock().unwrap())
    }
    fn members_changed(&self) -> watch::Receiver<u64> {
        self.1.subscribe()
    }
    fn was_member(&self, name: &str) -> bool {
        !name.starts_with("copied")
    }
    async fn answers(&self, member: &Member) -> bool {
        member.name.starts_with("living")
    }
}

fn client(name: &str) -> Member {
    let agent = Agent {
        node: name.parse().unwrap(),
        id: NodeId::random(),
        datacenter: "dc1".parse().unwrap(),
        version: "0.1.0".into(),
        server: None,
    };
    Member {
        name: name.into(),
        address: [10, 0, 0, 1].into(),
        port: 8301,
        tags: agent.lan_tags().into(),
        status: MemberStatus::Alive,
        versions: [1, 5, 2, 2, 5, 4],
    }
}

fn config(interval: Duration) -> Config {
    Config {
        node: Node {
            id: None,
            name: "s1".parse().unwrap(),
            address: Address::from_text("10.0.0.1"),
            tagged_addresses: [].into(),
            meta: Meta::default(),
        },
        datacenter: "dc1".parse().unwrap(),
        interval,
    }
}

struct Running {
    reader: Reader,
    raft: Raft,
    tasks: Tasks,
}

async fn running(interval: Duration, pool: &Told) -> Running {
    let tasks = Tasks::new();
    let (writer, reader) = store::open_server();
    let proposer = raft::alone(writer, &Metrics::new(), &tasks).await;
    let (members, config) = (pool.clone(), config(interval));
    start(config, members, reader.clone(), &proposer, &tasks);
    Running {
        reader,
        raft: proposer,
        tasks,
    }
}

impl Running {
    fn node(&self, name: &str) -> Option<Arc<NodeEntry>> {
        self.reader.catalog().node(&name.parse().unwrap()).cloned()
    }

    fn status(&self, name: &str) -> Option<Status> {
        let entry = self.node(name)?;
        let stored = entry.check(&"serfHealth".parse().unwrap())?;
        Some(stored.check.status)
    }

    async fn eventually(&self, met: impl Fn(&Self) -> bool) {
        let patience = Duration::from_secs(20);
        let waiting = async {
            while !met(self) {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        };
        let in_time = tokio::time::timeout(patience, waiting).await;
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
async fn every_change_of_the_members_is_followed() {
    let member = client("c1");
    let pool = Told::new(&[]);
    let running = running(NEVER, &pool).await;
    pool.tell(std::slice::from_ref(&member));
    let passing = |running: &Running| running.status("c1") == Some(Status::Passing);
    running.eventually(passing).await;
    let failed = Member {
        status: MemberStatus::Failed,
        ..member.clone()
    };
    pool.tell(&[failed]);
    let critical = |running: &Running| running.status("c1") == Some(Status::Critical);
    running.eventually(critical).await;
    let left = Member {
        status: MemberStatus::Left,
        ..member
    };
    pool.tell(&[left]);
    running
        .eventually(|running| running.node("c1").is_none())
        .await;
    running.stop().await;
}

fn with_status(members: &[Member], statuses: &[MemberStatus]) -> Vec<Member> {
    let change = |(member, status): (&Member, &MemberStatus)| Member {
        status: *status,
        ..member.clone()
    };
    members.iter().zip(statuses).map(change).collect()
}

#[tokio::test]
async fn a_rumour_of_a_failure_changes_nothing_while_the_member_answers() {
    let members = ["living", "dead"].map(client);
    let pool = Told::new(&members);
    let running = running(NEVER, &pool).await;
    running.eventually(|it| it.node("dead").is_some()).await;
    pool.tell(&with_status(&members, &[MemberStatus::Failed; 2]));
    let critical = |it: &Running| it.status("dead") == Some(Status::Critical);
    running.eventually(critical).await;
    assert_eq!(running.status("living"), Some(Status::Passing));
    running.stop().await;
}

#[tokio::test]
async fn a_new_leader_verifies_what_gossip_told_it_before() {
    use MemberStatus::{Failed, Left};
    let members = ["living1", "living2", "dead", "gone"].map(client);
    let running = running(NEVER, &Told::new(&members)).await;
    running.eventually(|it| it.node("gone").is_some()).await;
    let outdated = Told::new(&with_status(&members, &[Failed, Left, Failed, Left]));
    let (reader, began) = (running.reader.clone(), clock::now());
    start(
        config(NEVER),
        outdated,
        reader,
        &running.raft,
        &running.tasks,
    );
    running
        .eventually(|it| it.status("dead") == Some(Status::Critical) && it.node("gone").is_none())
        .await;
    assert!(began.elapsed() >= Duration::from_secs(4));
    for name in ["living1", "living2"] {
        assert_eq!(running.status(name), Some(Status::Passing));
    }
    running.stop().await;
}

#[tokio::test]
async fn what_others_change_is_put_right_without_a_change_of_members() {
    let pool = Told::new(&[client("c1")]);
    let running = running(Duration::from_millis(20), &pool).await;
    running
        .eventually(|running| running.node("c1").is_some())
        .await;
    let command = Command::new(0, vec![deregistration("c1")]);
    let context = RequestContext::default();
    running.raft.propose(&context, command).await.unwrap();
    running
        .eventually(|running| running.node("c1").is_some())
        .await;
    running.stop().await;
}

#[tokio::test]
async fn a_large_pool_takes_many_commands() {
    let names = (0..1_000).map(|number| format!("c{number}"));
    let members: Vec<_> = names.map(|name| client(&name)).collect();
    let pool = Told::new(&members);
    let running = running(NEVER, &pool).await;
    running
        .eventually(|running| running.node("c999").is_some())
        .await;
    assert_eq!(running.reader.catalog().nodes().count(), 1_000);
    // The first is at index 2.
    let commands = running.reader.applied().0 - 1;
    assert_eq!(commands, 1_000_u64.div_ceil(OPERATIONS_MAX as u64));
    running.stop().await;
}

#[tokio::test]
async fn nothing_is_proposed_where_nothing_differs() {
    let pool = Told::new(&[client("c1")]);
    let running = running(NEVER, &pool).await;
    running
        .eventually(|running| running.node("c1").is_some())
        .await;
    let applied = running.reader.applied();
    // The second member's node proves that the previous round has run.
    let members = pool.members();
    pool.tell(&members);
    let more: Vec<_> = members.iter().cloned().chain([client("c2")]).collect();
    pool.tell(&more);
    running
        .eventually(|running| running.node("c2").is_some())
        .await;
    assert_eq!(running.reader.applied(), applied.next());
    running.stop().await;
}

#[tokio::test]
async fn a_refusal_for_one_node_does_not_hold_up_the_others() {
    let pool = Told::new(&[]);
    let running = running(NEVER, &pool).await;
    let reconciler = Reconciler::new(
        config(NEVER),
        pool,
        running.reader.clone(),
        running.raft.clone(),
    );
    let node = |name: &str, check: Option<&str>| {
        let of_service = check.map(|service| herald_types::Check {
            service_id: Some(service.parse().unwrap()),
            ..entry::health(true)
        });
        Operation::Register(Box::new(catalog::Registration {
            node: Node {
                name: name.parse().unwrap(),
                ..config(NEVER).node
            },
            skip_node_update: true,
            service: None,
            checks: of_service.into_iter().collect(),
        }))
    };
    let operations = [node("a", None), node("b", Some("missing")), node("c", None)];
    let error = reconciler.propose(&operations).await.unwrap_err();
    assert_eq!(
        error.to_string(),
        "1 of 3 operations were rejected, the last one because: \
         failed inserting check: Missing service registration on node \"b\""
    );
    assert!(running.node("a").is_some() && running.node("c").is_some());
    assert!(running.node("b").is_none());
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn what_could_not_be_written_is_tried_again_ever_later() {
    let pool = Told::new(&[client("c1")]);
    let raft_tasks = Tasks::new();
    let (writer, reader) = store::open_server();
    let metrics = Metrics::new();
    let proposer = raft::alone(writer, &metrics, &raft_tasks).await;
    // Stop Raft, so that no command can commit.
    assert!(raft_tasks.stop(Duration::from_secs(10)).await);
    let counted = Counted(pool, Arc::default());
    let looks = Arc::clone(&counted.1);
    let tasks = Tasks::new();
    let mut reconciler = Reconciler::new(config(NEVER), counted, reader, proposer);
    // Act as a server that has not yet noticed that it lost leadership.
    tasks.spawn(async move { reconciler.lead().await });
    // Backoffs of 100 ms, 200 ms, 400 ms …: eight rounds, the last after 12.7 s. The members are
    // also read once when leadership starts.
    tokio::time::sleep(Duration::from_secs(13)).await;
    assert_eq!(looks.load(std::sync::atomic::Ordering::Relaxed), 1 + 8);
    assert!(tasks.stop(Duration::from_secs(10)).await);
}

/// Counts how often the members were read.
struct Counted(Told, Arc<std::sync::atomic::AtomicUsize>);

impl Members for Counted {
    fn members(&self) -> Arc<[Member]> {
        self.1.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        self.0.members()
    }
    fn members_changed(&self) -> watch::Receiver<u64> {
        self.0.members_changed()
    }
}

#[tokio::test]
async fn unknown_nodes_go_only_once_the_pool_had_time_to_know_them() {
    let running = running(NEVER, &Told::new(&[client("c1")])).await;
    running
        .eventually(|running| running.node("c1").is_some())
        .await;
    let (members, config) = (Told::new(&[]), config(Duration::from_millis(20)));
    let (reader, proposer) = (running.reader.clone(), running.raft.clone());
    let mut reconciler = Reconciler::new(
        config.clone(),
        members.clone(),
        reader.clone(),
        proposer.clone(),
    );
    reconciler.round(false).await.unwrap();
    assert!(running.node("c1").is_some());
    start(config, members, reader, &proposer, &running.tasks);
    running
        .eventually(|running| running.node("c1").is_none())
        .await;
    running.stop().await;
}

/// Nodes copied from a Consul catalog also have `serfHealth`.
#[tokio::test]
async fn only_what_once_was_a_member_is_removed_from_the_catalog() {
    let pool = Told::new(&[]);
    let running = running(Duration::from_millis(20), &pool).await;
    let node = |name: &str| {
        Operation::Register(Box::new(catalog::Registration {
            node: Node {
                name: name.parse().unwrap(),
                ..config(NEVER).node
            },
            skip_node_update: false,
            service: None,
            checks: vec![entry::health(true)],
        }))
    };
    let command = Command::new(0, vec![node("copied"), node("c1")]);
    let context = RequestContext::default();
    running.raft.propose(&context, command).await.unwrap();
    running
        .eventually(|running| running.node("c1").is_none())
        .await;
    assert!(running.node("copied").is_some());
    running.stop().await;
}

#[test]
fn a_name_is_complained_about_once_as_long_as_it_stays() {
    let mut known = Vec::new();
    let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
    let all: Vec<String> = names(&["a", "b"]);
    assert_eq!(news(&mut known, all.clone()), all);
    assert_eq!(news(&mut known, names(&["c", "b"])), ["c"]);
    assert_eq!(news(&mut known, names(&[])), [""; 0]);
    assert_eq!(news(&mut known, names(&["b"])), ["b"]);
}

#[test]
fn commands_are_bounded_but_not_cut_within_a_node() {
    let many = |name: &str, count: usize| vec![deregistration(name); count];
    let lengths = |operations: &[Operation]| -> Vec<usize> {
        batches(operations)
            .iter()
            .map(|batch| batch.len())
            .collect()
    };
    assert_eq!(lengths(&[]), [0; 0]);
    assert_eq!(lengths(&many("a", 2)), [2]);
    let singles: Vec<_> = (0..300).map(|n| deregistration(&format!("n{n}"))).collect();
    assert_eq!(lengths(&singles), [128, 128, 44]);
    let pair_at_the_edge = [&singles[..127], &many("a", 2), &singles[..1]].concat();
    assert_eq!(lengths(&pair_at_the_edge), [127, 3]);
    assert_eq!(lengths(&many("a", 200)), [200]);
}

#[tokio::test(start_paused = true)]
async fn after_a_silence_the_members_have_time_to_be_heard_again() {
    let mut cut_off = CutOff::default();
    assert!(!cut_off.note(false) && !cut_off.lasts());
    assert!(cut_off.note(true) && !cut_off.note(true));
    tokio::time::advance(Duration::from_secs(600)).await;
    assert!(!cut_off.note(true));
    for (seconds, lasts) in [(0, true), (34, true), (1, false), (60, false)] {
        tokio::time::advance(Duration::from_secs(seconds)).await;
        assert!(!cut_off.note(false));
        assert_eq!(cut_off.lasts(), lasts);
    }
    assert!(cut_off.note(true) && cut_off.lasts());
}
