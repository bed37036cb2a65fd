use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::watch;
use tokio::time::Instant;

use herald_base::metrics::Metrics;
use herald_raft as raft;
use herald_store as store;
use herald_store::catalog::Registration;
use herald_types::{Address, Member, Meta, Node};

use super::damping::MEMORY;
use super::*;
use crate::fixture::{server, with};

fn name(text: &str) -> NodeName {
    text.parse().unwrap()
}

/// Records a mark that is set at `at` and cleared right away.
fn doubt(damping: &mut Damping, node: &NodeName, at: Instant) {
    damping.note(std::iter::once(node), at);
    damping.note(std::iter::empty(), at);
}

#[test]
fn who_is_doubted_often_comes_back_later_each_time() {
    let (node, mut damping, begin) = (name("n1"), Damping::default(), clock::now());
    let second = Duration::from_secs(1);
    assert!(damping.may_return(&node, begin));
    for turn in 0..2 {
        let at = begin + second * turn;
        doubt(&mut damping, &node, at);
        assert!(damping.may_return(&node, at), "{turn}");
    }
    let mut at = begin + second * 2;
    for wait in [1, 2, 4, 8, 16, 30, 30, 30, 30] {
        doubt(&mut damping, &node, at);
        let back = at + second * wait;
        assert!(!damping.may_return(&node, back - second / 10), "{wait}");
        assert!(damping.may_return(&node, back), "{wait}");
        assert!(damping.may_return(&name("n2"), at));
        at = back;
    }
}

#[test]
fn a_minute_without_a_doubt_is_a_new_beginning() {
    let (node, mut damping, begin) = (name("n1"), Damping::default(), clock::now());
    for _ in 0..5 {
        doubt(&mut damping, &node, begin);
    }
    assert!(!damping.may_return(&node, begin));
    let later = begin + MEMORY + Duration::from_secs(1);
    damping.note(std::iter::empty(), later);
    assert!(damping.flaps.is_empty());
    doubt(&mut damping, &node, later);
    assert!(damping.may_return(&node, later));
}

/// A scripted pool that counts its probes.
#[derive(Clone)]
struct Scripted {
    members: Arc<[Member]>,
    /// Whether the members respond.
    answers: Arc<AtomicBool>,
    looks: watch::Sender<u32>,
    verdicts: broadcast::Sender<Verdict>,
}

impl Members for Scripted {
    fn members(&self) -> Arc<[Member]> {
        Arc::clone(&self.members)
    }
    fn members_changed(&self) -> watch::Receiver<u64> {
        watch::channel(0).1
    }
}

impl Witness for Scripted {
    async fn witness(&self, input: WitnessInput) {
        let WitnessInput::Await(names) = input else {
            return;
        };
        for node in names {
            self.looks.send_modify(|looks| *looks += 1);
            if self.answers.load(Ordering::Relaxed) {
                let reachable = true;
                self.verdicts.send(Verdict { node, reachable }).unwrap();
            }
        }
    }

    fn verdicts(&self) -> broadcast::Receiver<Verdict> {
        self.verdicts.subscribe()
    }
}

#[tokio::test]
async fn a_doubt_ends_with_an_answer_and_not_because_nobody_says_anything() {
    let (tasks, own) = (Tasks::new(), server(1, 0));
    let (writer, reader) = store::open_server();
    let raft = raft::alone(writer, &Metrics::new(), &tasks).await;
    let node = |name: &str| Node {
        id: None,
        name: name.parse().unwrap(),
        address: Address::from_text("10.0.0.2"),
        tagged_addresses: [].into(),
        meta: Meta::default(),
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
            Operation::Doubt(name("s2"), true),
        ],
    );
    let context = RequestContext::default();
    raft.propose(&context, command).await.unwrap();
    let kinds = |member| with(member, "cmd", "6");
    let pool = Scripted {
        members: [own, server(2, 0), server(3, 0)].map(kinds).into(),
        answers: Arc::default(),
        looks: watch::Sender::new(0),
        verdicts: broadcast::Sender::new(8),
    };
    let config = Config {
        node: node("s1"),
        datacenter: "dc1".parse().unwrap(),
        interval: MEMORY,
    };
    let ended = broadcast::Sender::new(1);
    let (answers, mut looks) = (Arc::clone(&pool.answers), pool.looks.subscribe());
    let state = reader.clone();
    start_doubts(config, pool, reader, raft, ended.subscribe(), &tasks);
    // Each probe starts after the previous one has taken effect.
    looks.wait_for(|looks| *looks >= 3).await.unwrap();
    assert_eq!(state.state().catalog.doubted_count(), 1);
    answers.store(true, Ordering::Relaxed);
    let over = async {
        while state.state().catalog.doubted_count() > 0 {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), over)
        .await
        .unwrap();
    assert!(tasks.stop(Duration::from_secs(10)).await);
}
