use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::watch;
use tokio::time::Instant;

use herald_raft as raft;
use herald_runtime::metrics::Metrics;
use herald_store as store;
use herald_store::catalog::Registration;
use herald_types::{Address, Meta, Node};

use super::damping::FLAP_WINDOW;
use super::*;
use crate::fixture::{server, with_status, with_tag};

fn name(text: &str) -> NodeName {
    text.parse().unwrap()
}

/// Records one flap: the node is marked unreachable at the time `at`, and the mark is cleared
/// immediately.
fn flap(damping: &mut FlapDamping, node: &NodeName, at: Instant) {
    damping.observe(std::iter::once(node), at);
    damping.observe(std::iter::empty(), at);
}

/// The hold-down is the time for which a flapping node must stay marked as unreachable.
#[test]
fn hold_down_grows_with_repeated_flaps() {
    let node = name("n1");
    let mut damping = FlapDamping::default();
    let start = clock::now();
    let second = Duration::from_secs(1);
    assert!(damping.hold_down_elapsed(&node, start));

    // The first two flaps have no hold-down. From the third on, it doubles up to 30 s.
    for round in 0..2 {
        let at = start + second * round;
        flap(&mut damping, &node, at);
        assert!(damping.hold_down_elapsed(&node, at), "{round}");
    }

    let mut at = start + second * 2;
    for hold_seconds in [1, 2, 4, 8, 16, 30, 30, 30, 30] {
        flap(&mut damping, &node, at);
        let hold_down_end = at + second * hold_seconds;
        assert!(!damping.hold_down_elapsed(&node, hold_down_end - second / 10), "{hold_seconds}");
        assert!(damping.hold_down_elapsed(&node, hold_down_end), "{hold_seconds}");
        assert!(damping.hold_down_elapsed(&name("n2"), at));
        at = hold_down_end;
    }
}

#[test]
fn damping_resets_after_a_quiet_minute() {
    let node = name("n1");
    let mut damping = FlapDamping::default();
    let start = clock::now();
    for _ in 0..5 {
        flap(&mut damping, &node, start);
    }
    assert!(!damping.hold_down_elapsed(&node, start));

    let later = start + FLAP_WINDOW + Duration::from_secs(1);
    damping.observe(std::iter::empty(), later);
    assert!(damping.flaps.is_empty());

    flap(&mut damping, &node, later);
    assert!(damping.hold_down_elapsed(&node, later));
}

#[test]
fn cleared_mark_is_a_recovery_only_for_a_member_that_is_alive() {
    let members = [
        server(1, 0),
        with_status(server(2, 0), MemberStatus::Failed),
        with_status(server(3, 0), MemberStatus::Left),
    ];

    assert!(is_recovery(&name("s1"), &members));
    for node in ["s2", "s3", "reaped"] {
        assert!(!is_recovery(&name(node), &members), "{node}");
    }
}

/// A fake gossip pool that counts its probes. The test controls whether they are answered.
#[derive(Clone)]
struct ScriptedPool {
    members: Arc<[Member]>,
    /// Whether the members respond.
    answers: Arc<AtomicBool>,
    probes: watch::Sender<u32>,
    verdicts: broadcast::Sender<Reachability>,
}

impl MemberSource for ScriptedPool {
    fn members(&self) -> Arc<[Member]> {
        Arc::clone(&self.members)
    }
    fn members_changed(&self) -> watch::Receiver<u64> {
        watch::channel(0).1
    }
}

impl ProbingPool for ScriptedPool {
    async fn send_probe_input(&self, input: FastProbeInput) {
        let FastProbeInput::Watch(names) = input else {
            return;
        };
        for node in names {
            self.probes.send_modify(|probes| *probes += 1);
            if self.answers.load(Ordering::Relaxed) {
                self.verdicts.send(Reachability { node, reachable: true }).unwrap();
            }
        }
    }

    fn verdicts(&self) -> broadcast::Receiver<Reachability> {
        self.verdicts.subscribe()
    }
}

#[tokio::test]
async fn unreachable_mark_is_cleared_only_when_the_node_responds() {
    let tasks = Tasks::new();
    let (writer, reader) = store::open_server();
    let raft = raft::start_single_node(writer, &Metrics::new(), &tasks).await;
    let node = |name: &str| Node {
        id: None,
        name: name.parse().unwrap(),
        address: Address::from_text("10.0.0.2"),
        tagged_addresses: [].into(),
        meta: Meta::default(),
        locality: None,
    };
    let registration = Registration {
        node: node("s2"),
        skip_node_update: false,
        service: None,
        checks: Vec::new(),
    };
    let command = Command::new(
        1,
        vec![
            Operation::Register(Box::new(registration)),
            Operation::SetUnreachable(name("s2"), true),
        ],
    );
    let context = RequestContext::default();
    raft.propose(&context, command).await.unwrap();

    // The `cmd` tag advertises the newest kind of Raft command that a server supports. Marks are
    // written only if every server supports their kind.
    let with_cmd_tag = |member| with_tag(member, "cmd", "6");
    let pool = ScriptedPool {
        members: [server(1, 0), server(2, 0), server(3, 0)].map(with_cmd_tag).into(),
        answers: Arc::default(),
        probes: watch::Sender::new(0),
        verdicts: broadcast::Sender::new(8),
    };
    let config = ReconcilerConfig {
        node: node("s1"),
        datacenter: "dc1".parse().unwrap(),
        interval: FLAP_WINDOW,
        verifies_servers: false,
        has_acls: false,
    };
    let closed = broadcast::Sender::new(1);
    let answers = Arc::clone(&pool.answers);
    let mut probes = pool.probes.subscribe();
    start_reachability(config, pool, reader.clone(), raft, closed.subscribe(), &tasks);

    // Wait for three unanswered probes. A probe starts only after the result of the previous one
    // has been applied.
    probes.wait_for(|probes| *probes >= 3).await.unwrap();
    assert_eq!(reader.state().catalog.unreachable_count(), 1);

    answers.store(true, Ordering::Relaxed);
    let cleared = async {
        while reader.state().catalog.unreachable_count() > 0 {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), cleared).await.unwrap();
    assert!(tasks.stop(Duration::from_secs(10)).await);
}
