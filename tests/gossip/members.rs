//! Membership: joining, leaving, failure detection and admission.

use std::sync::Arc;
use std::time::Duration;

use herald_gossip::admission::{Admission, Candidate, Lan, Refusal};
use herald_gossip::pool::{JoinFailure, retry_join};
use herald_gossip::tags::{Agent, AgentServer};
use herald_types::MemberStatus::{Alive, Failed, Left, None as Unknown};
use herald_types::NodeId;

use super::{Node, setup, tags};
use crate::support::agent::LIMIT;
use crate::support::eventually;

#[tokio::test]
async fn two_pools_see_each_other_with_their_tags() {
    let nodes = Node::cluster(["a", "b"], 1).await;
    for node in &nodes {
        let members = node.pool.members();
        for (member, of) in members.iter().zip(&nodes) {
            assert_eq!(member.tags["of"], member.name);
            assert_eq!(member.tags["role"], "test");
            assert_eq!(member.address, of.address().ip());
            assert_eq!(member.port, of.address().port());
        }
    }
    for node in nodes {
        node.kill().await;
    }
}

#[tokio::test]
async fn one_of_five_that_dies_has_failed_for_the_others() {
    let [victim, others @ ..] = Node::cluster(["a", "b", "c", "d", "e"], 10).await;
    victim.kill().await;
    for node in &others {
        node.sees("a", Failed).await;
        // On a busy machine, a live member may be suspected until it refutes that.
        eventually(async || node.alive() == ["b", "c", "d", "e"]).await;
    }
    // Only the member that declares the death must have suspected it: the others may just receive
    // the broadcast.
    let suspicions = "herald_gossip_suspicions_total{pool=\"lan\"}";
    eventually(async || others.iter().any(|node| node.figure(suspicions) >= 1.0)).await;
    for node in others {
        node.kill().await;
    }
}

#[tokio::test]
async fn one_that_leaves_has_left_and_answers_nothing_more() {
    let [leaver, other] = Node::cluster(["a", "b"], 20).await;
    let address = leaver.address();
    leaver.pool.leave().await.unwrap();
    other.sees("a", Left).await;
    assert!(leaver.pool.leave().await.is_err());
    assert!(leaver.pool.fire("x", b"", false).await.is_err());
    // Both sockets are closed.
    eventually(async || std::net::TcpListener::bind(address).is_ok()).await;
    eventually(async || std::net::UdpSocket::bind(address).is_ok()).await;
    leaver.kill().await;
    other.kill().await;
}

#[tokio::test]
async fn one_that_returns_under_its_name_is_alive_again() {
    let [victim, other] = Node::cluster(["a", "b"], 25).await;
    let address = victim.address();
    victim.kill().await;
    other.sees("a", Failed).await;
    let mut again = setup("a", 25);
    again.config.bind = address;
    again.config.own.address = address;
    again.config.own.tags = tags(&[("of", "again")]);
    let again = again.start();
    again.join(&other).await;
    // The new process starts at incarnation 1, which is outdated, so it must refute its death.
    other.sees("a", Alive).await;
    eventually(async || *other.pool.members()[0].tags == tags(&[("of", "again")])).await;
    again.sees("b", Alive).await;
    again.kill().await;
    other.kill().await;
}

#[tokio::test]
async fn other_tags_reach_everybody() {
    let nodes = Node::cluster(["a", "b", "c"], 30).await;
    let mut changed = nodes[2].pool.members_changed();
    changed.mark_unchanged();
    nodes[0].pool.set_tags(tags(&[("v", "2")])).await.unwrap();
    changed.changed().await.unwrap();
    for node in &nodes {
        eventually(async || *node.pool.members()[0].tags == tags(&[("v", "2")])).await;
    }
    let long = tags(&[("v", &"x".repeat(600))]);
    let refused = nodes[0].pool.set_tags(long).await.unwrap_err();
    assert!(refused.to_string().contains("512"), "{refused}");
    for node in nodes {
        node.kill().await;
    }
}

#[tokio::test]
async fn one_that_failed_can_be_declared_gone_and_forgotten() {
    let [victim, one, other] = Node::cluster(["a", "b", "c"], 35).await;
    victim.kill().await;
    one.sees("a", Failed).await;
    other.sees("a", Failed).await;
    one.pool.force_leave("a", false).await.unwrap();
    other.sees("a", Left).await;
    one.pool.force_leave("a", true).await.unwrap();
    one.sees("a", Unknown).await;
    other.sees("a", Unknown).await;
    assert!(one.pool.force_leave("nobody", false).await.is_err());
    one.kill().await;
    other.kill().await;
}

#[tokio::test]
async fn a_name_stays_with_whoever_has_it() {
    let [holder, other] = Node::cluster(["a", "b"], 40).await;
    let second = setup("a", 42).start();
    let target = other.address().to_string();
    second.pool.join(&[target], false).await;
    let members = other.pool.members();
    assert_eq!(members.len(), 2);
    assert_eq!(members[0].port, holder.address().port());
    assert_eq!(members[0].address, holder.address().ip());
    for node in [holder, other, second] {
        node.kill().await;
    }
}

/// Configures a herald server, which does not share a pool with Consul servers.
fn herald_server(name: &str, last: u8) -> super::Setup {
    let own = Agent {
        node: name.parse().unwrap(),
        id: NodeId::random(),
        datacenter: "dc1".parse().unwrap(),
        version: "0.1.0".to_owned(),
        server: Some(AgentServer {
            port: 8300,
            wan_join_port: None,
            bootstrap: false,
            expect: 0,
            tls: false,
            commands: 1,
        }),
    };
    let mut setup = setup(name, last);
    setup.config.own.tags = own.lan_tags();
    setup.admission = Arc::new(Lan::new(&own, setup.config.bind.ip()));
    setup
}

#[tokio::test]
async fn a_server_of_another_kind_keeps_others_out_only_while_it_answers() {
    let mut consul = setup("consul", 43);
    consul.config.own.tags = tags(&[("role", "consul"), ("dc", "dc1"), ("build", "1.8.7:")]);
    let mut client = setup("client", 44);
    // With this probe interval, the client does not detect failures itself.
    client.config.swim.probe_interval = Duration::from_secs(60);
    let (consul, client) = (consul.start(), client.start());
    client.join(&consul).await;
    let server = herald_server("s1", 48).start();
    let target = [client.address().to_string()];
    let refused = server.pool.join(&target, false).await;
    assert_eq!(refused.reached, 0);
    let reason = refused.failed[0].1.to_string();
    assert!(reason.contains("server of another kind"), "{reason}");
    consul.kill().await;
    assert_eq!(client.status_of("consul"), Alive);
    server.join(&client).await;
    server.sees("client", Alive).await;
    server.kill().await;
    client.kill().await;
}

#[tokio::test]
async fn a_machine_that_comes_back_under_another_name_need_not_wait_for_its_old_one_to_be_dead() {
    let named = |name: &str, last| {
        let mut setup = setup(name, last);
        setup.config.own.tags = tags(&[("id", "11111111-2222-3333-4444-555555555555")]);
        setup
    };
    let mut other = setup("other", 62);
    // With this probe interval, the node does not detect failures itself.
    other.config.swim.probe_interval = Duration::from_secs(60);
    let (old, other) = (named("old", 61).start(), other.start());
    old.join(&other).await;
    other.sees("old", Alive).await;
    old.kill().await;
    let new = named("new", 63).start();
    new.join(&other).await;
    other.sees("old", Failed).await;
    other.sees("new", Alive).await;
    new.kill().await;
    other.kill().await;
}

#[tokio::test]
async fn targets_that_are_not_reached_are_told_with_the_reason() {
    let node = setup("a", 45).start();
    let targets = ["127.0.0.1:1".to_owned(), "x:y".to_owned()];
    let joined = node.pool.join(&targets, false).await;
    assert_eq!(joined.reached, 0);
    let failures = [
        JoinFailure::Join("dial tcp 127.0.0.1:1: connect: connection refused".to_owned()),
        JoinFailure::Lookup("address x:y: invalid port".to_owned()),
    ];
    let expected = targets.into_iter().zip(failures);
    assert_eq!(joined.failed, expected.collect::<Vec<_>>());
    node.kill().await;
}

#[tokio::test]
async fn joining_is_tried_again_until_somebody_is_reached_or_attempts_are_used_up() {
    let node = setup("a", 46).start();
    let interval = Duration::from_millis(1);
    let nobody = ["127.0.0.1:1".to_owned()];
    let error = retry_join(&node.pool, &nobody, interval, 3).await;
    assert_eq!(
        error.unwrap_err().to_string(),
        "no agent joined in 3 attempts, the last one: 127.0.0.1:1: dial tcp 127.0.0.1:1: connect: \
         connection refused"
    );
    let later = std::net::TcpListener::bind("127.0.21.47:0").unwrap();
    let address = later.local_addr().unwrap();
    drop(later);
    let targets = [address.to_string()];
    let trying = retry_join(&node.pool, &targets, interval, 0);
    let starting = async {
        let mut later = setup("b", 47);
        (later.config.bind, later.config.own.address) = (address, address);
        later.start()
    };
    let (reached, later) = tokio::join!(trying, starting);
    assert_eq!(reached, Ok(1));
    node.sees("b", Alive).await;
    node.kill().await;
    later.kill().await;
}

#[tokio::test]
async fn one_who_was_too_busy_to_answer_is_joined_again_after_about_a_second() {
    let node = setup("a", 48).start();
    let busy = tokio::net::TcpListener::bind("127.0.21.49:0")
        .await
        .unwrap();
    let target = busy.local_addr().unwrap().to_string();
    let targets = [target];
    let interval = Duration::from_secs(3_600);
    let trying = retry_join(&node.pool, &targets, interval, 2);
    let turn_away = async {
        for _ in 0..2 {
            drop(busy.accept().await.unwrap());
        }
    };
    let both = async { tokio::join!(trying, turn_away) };
    let (failed, ()) = tokio::time::timeout(LIMIT, both)
        .await
        .expect("within the limit");
    let failed = failed.unwrap_err().failed;
    assert!(
        matches!(failed[..], [(_, JoinFailure::Closed(_))]),
        "{failed:?}"
    );
    node.kill().await;
}

/// An admission policy that does not join pools with a `role=test` member.
struct Shy;

impl Admission for Shy {
    fn may_join(&self, present: &[Candidate<'_>]) -> Result<(), Refusal> {
        let found = present.iter().find(|member| member.tags["role"] == "test");
        found.map_or(Ok(()), |member| {
            Err(Refusal(format!("{} is a test", member.name)))
        })
    }
    fn may_merge(&self, _candidates: &[Candidate<'_>]) -> Result<(), Refusal> {
        Ok(())
    }
    fn may_enter(&self, _candidate: &Candidate<'_>) -> Result<(), Refusal> {
        Ok(())
    }
}

#[tokio::test]
async fn one_that_may_not_join_is_never_seen_by_the_others() {
    let other = setup("b", 50).start();
    let mut shy = setup("a", 51);
    shy.admission = Arc::new(Shy);
    let shy = shy.start();
    let target = other.address().to_string();
    let joined = shy.pool.join(std::slice::from_ref(&target), false).await;
    assert_eq!(joined.reached, 0);
    assert_eq!(
        joined.failed,
        [(target, JoinFailure::Join("b is a test".to_owned()))]
    );
    assert_eq!(other.alive(), ["b"]);
    assert_eq!(shy.alive(), ["a"]);
    shy.kill().await;
    other.kill().await;
}

#[tokio::test]
async fn members_outside_the_allowed_networks_are_not_talked_to() {
    let other = setup("b", 55).start();
    let mut confined = setup("a", 56);
    confined.config.allowed = vec!["127.0.21.56/32".parse().unwrap()];
    let confined = confined.start();
    let joined = confined
        .pool
        .join(&[other.address().to_string()], false)
        .await;
    assert_eq!(joined.reached, 0);
    assert_eq!(
        joined.failed[0].1.to_string(),
        "address 127.0.21.55 is not in the allowed networks"
    );
    let joined = other
        .pool
        .join(&[confined.address().to_string()], false)
        .await;
    assert_eq!(joined.reached, 0);
    assert_eq!(confined.alive(), ["a"]);
    confined.kill().await;
    other.kill().await;
}

#[tokio::test]
async fn a_port_that_is_taken_is_told() {
    let node = setup("a", 60).start();
    let mut second = setup("b", 60);
    second.config.bind = node.address();
    let error = second.try_start().err().expect("the port is taken");
    let address = node.address();
    let text = format!("cannot listen on {address} for gossip: Address already in use");
    assert!(error.to_string().starts_with(&text), "{error}");
    node.kill().await;
}
