//! Membership: joining, leaving, failure detection and admission (the policy that decides which
//! nodes may share a pool).
//!
//! The number passed to `setup` or `Node::cluster` is the last byte of the (first) node's IP
//! address.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use herald_gossip::admission::{Admission, AdmissionError, Candidate, LanAdmission, Violation};
use herald_gossip::pool::{JoinFailure, retry_join};
use herald_gossip::tags::{AgentTags, ServerTags};
use herald_types::MemberStatus::{Alive, Failed, Left, None as Unknown};
use herald_types::NodeId;

use super::{DELIVER_OLD_EVENTS, NO_COALESCE, NO_PRUNE, Node, PRUNE, setup, tags};
use crate::support::agent::TIMEOUT;
use crate::support::eventually;

#[tokio::test]
async fn two_members_see_each_other_with_their_tags() {
    let nodes = Node::cluster(["a", "b"], 1).await;
    for node in &nodes {
        let members = node.pool.members();
        for (member, expected) in members.iter().zip(&nodes) {
            // `setup` gives every node these two tags.
            assert_eq!(member.tags["of"], member.name);
            assert_eq!(member.tags["role"], "test");
            assert_eq!(member.address, expected.address().ip());
            assert_eq!(member.port, expected.address().port());
        }
    }
    for node in nodes {
        node.kill().await;
    }
}

#[tokio::test]
async fn killed_member_is_marked_failed_by_all_others() {
    let [victim, others @ ..] = Node::cluster(["a", "b", "c", "d", "e"], 10).await;

    victim.kill().await;
    for node in &others {
        node.wait_for_status("a", Failed).await;
        // On a busy machine, a live member may be wrongly suspected for a while, until it refutes
        // the suspicion.
        eventually(async || node.alive() == ["b", "c", "d", "e"]).await;
    }

    // At least one member must have suspected `a` itself. The others may have learned of the
    // failure only from a broadcast.
    let suspicions = "herald_gossip_suspicions_total{pool=\"lan\"}";
    eventually(async || others.iter().any(|node| node.metric(suspicions) >= 1.0)).await;
    for node in others {
        node.kill().await;
    }
}

#[tokio::test]
async fn leaving_member_is_marked_left_and_closes_its_sockets() {
    let [leaver, other] = Node::cluster(["a", "b"], 20).await;
    let address = leaver.address();

    leaver.pool.leave().await.unwrap();

    other.wait_for_status("a", Left).await;
    assert!(leaver.pool.leave().await.is_err());
    assert!(leaver.pool.fire_event("x", b"", NO_COALESCE).await.is_err());
    // Both sockets are closed.
    eventually(async || std::net::TcpListener::bind(address).is_ok()).await;
    eventually(async || std::net::UdpSocket::bind(address).is_ok()).await;
    leaver.kill().await;
    other.kill().await;
}

#[tokio::test]
async fn restarted_member_is_alive_again() {
    let [victim, other] = Node::cluster(["a", "b"], 25).await;
    let address = victim.address();
    victim.kill().await;
    other.wait_for_status("a", Failed).await;

    let mut restarted = setup("a", 25);
    restarted.set_address(address);
    restarted.config.own.tags = tags(&[("of", "again")]);
    let restarted = restarted.start();
    restarted.join(&other).await;

    // The restarted node begins at incarnation 1, which is too low to override the other node's
    // record of its failure. So it must refute that record with a higher incarnation.
    other.wait_for_status("a", Alive).await;
    eventually(async || *other.pool.members()[0].tags == tags(&[("of", "again")])).await;
    restarted.wait_for_status("b", Alive).await;
    restarted.kill().await;
    other.kill().await;
}

#[tokio::test]
async fn tag_changes_reach_all_members() {
    let nodes = Node::cluster(["a", "b", "c"], 30).await;
    let mut changed = nodes[2].pool.members_changed();
    changed.mark_unchanged();
    let pool = &nodes[0].pool;
    let mut expected = (*pool.members()[0].tags).clone();
    expected.extend(tags(&[("v", "2"), ("w", "3")]));

    // Neither of two concurrent changes may undo the other.
    tokio::try_join!(pool.set_tag("v", Some("2")), pool.set_tag("w", Some("3"))).unwrap();
    changed.changed().await.unwrap();
    for node in &nodes {
        eventually(async || *node.pool.members()[0].tags == expected).await;
    }

    // The encoded tags are limited to 512 bytes.
    let rejected = pool.set_tag("v", Some(&"x".repeat(600))).await.unwrap_err();
    assert!(rejected.to_string().contains("512"), "{rejected}");
    for node in nodes {
        node.kill().await;
    }
}

#[tokio::test]
async fn failed_member_can_be_force_left_and_pruned() {
    let [victim, first, other] = Node::cluster(["a", "b", "c"], 35).await;
    victim.kill().await;
    first.wait_for_status("a", Failed).await;
    other.wait_for_status("a", Failed).await;

    first.pool.force_leave("a", NO_PRUNE).await.unwrap();
    other.wait_for_status("a", Left).await;

    first.pool.force_leave("a", PRUNE).await.unwrap();
    first.wait_for_status("a", Unknown).await;
    other.wait_for_status("a", Unknown).await;

    // Forcing out a name that this node does not list succeeds too, because other nodes may list
    // it.
    first.pool.force_leave("unlisted", NO_PRUNE).await.unwrap();
    assert!(first.pool.was_member("unlisted"));
    first.kill().await;
    other.kill().await;
}

#[tokio::test]
async fn member_keeps_its_name_if_another_node_claims_it() {
    let [holder, other] = Node::cluster(["a", "b"], 40).await;

    let second = setup("a", 42).start();
    let target = other.address().to_string();
    second.pool.join(&[target], DELIVER_OLD_EVENTS).await;

    // Members are sorted by name, so the first one is `a`.
    let members = other.pool.members();
    assert_eq!(members.len(), 2);
    assert_eq!(members[0].port, holder.address().port());
    assert_eq!(members[0].address, holder.address().ip());
    for node in [holder, other, second] {
        node.kill().await;
    }
}

/// Configures a herald server, whose admission policy refuses a pool that has a Consul server.
fn herald_server(name: &str, host: u8) -> super::Setup {
    let agent_tags = AgentTags {
        node: name.parse().unwrap(),
        id: NodeId::random(),
        datacenter: "dc1".parse().unwrap(),
        version: "0.1.0".to_owned(),
        consul_version: herald_types::CONSUL_VERSION,
        server: Some(ServerTags {
            port: 8300,
            wan_join_port: None,
            bootstrap: false,
            expect: 0,
            tls: false,
            max_command_kind: 1,
        }),
    };
    let mut setup = setup(name, host);
    setup.config.own.tags = agent_tags.lan_tags();
    setup.admission = Arc::new(LanAdmission::new(&agent_tags, setup.config.bind.ip()));
    setup
}

#[tokio::test]
async fn herald_server_can_join_a_pool_with_a_consul_server_only_once_that_server_is_dead() {
    let mut consul = setup("consul", 43);
    // These tags make the node look like a Consul server.
    consul.config.own.tags = tags(&[("role", "consul"), ("dc", "dc1"), ("build", "1.8.7:")]);
    let mut client = setup("client", 44);
    // The long probe interval keeps the client from detecting failures during the test.
    client.config.swim.probe_interval = Duration::from_secs(60);
    let consul = consul.start();
    let client = client.start();
    client.join(&consul).await;

    let server = herald_server("s1", 48).start();
    let target = [client.address().to_string()];
    let rejected = server.pool.join(&target, DELIVER_OLD_EVENTS).await;
    assert_eq!(rejected.reached, 0);
    let reason = rejected.failed[0].1.to_string();
    assert!(reason.contains("not a herald server"), "{reason}");

    // The client still lists the Consul server as alive, but that server no longer responds, so the
    // join succeeds.
    consul.kill().await;
    assert_eq!(client.status_of("consul"), Alive);
    server.join(&client).await;
    server.wait_for_status("client", Alive).await;
    server.kill().await;
    client.kill().await;
}

#[tokio::test]
async fn renamed_node_can_join_while_its_old_name_is_still_listed_as_alive() {
    // This closure configures a node with a fixed node ID, so `old` and `new` count as the same
    // node.
    let named = |name: &str, host| {
        let mut setup = setup(name, host);
        setup.config.own.tags = tags(&[("id", "11111111-2222-3333-4444-555555555555")]);
        setup
    };
    let mut other = setup("other", 62);
    // The long probe interval keeps this node from detecting failures during the test.
    other.config.swim.probe_interval = Duration::from_secs(60);
    let old = named("old", 61).start();
    let other = other.start();
    old.join(&other).await;
    other.wait_for_status("old", Alive).await;

    old.kill().await;
    let new = named("new", 63).start();
    new.join(&other).await;

    other.wait_for_status("old", Failed).await;
    other.wait_for_status("new", Alive).await;
    new.kill().await;
    other.kill().await;
}

#[tokio::test]
async fn failed_join_targets_are_reported_with_the_reason() {
    let node = setup("a", 45).start();
    let targets = ["127.0.0.1:1".to_owned(), "x:y".to_owned()];

    let joined = node.pool.join(&targets, DELIVER_OLD_EVENTS).await;
    assert_eq!(joined.reached, 0);
    let [(first, JoinFailure::Dial(refused)), (second, JoinFailure::Lookup(malformed))] =
        &joined.failed[..]
    else {
        panic!("{:?}", joined.failed);
    };
    assert_eq!([first, second], targets.each_ref());
    assert_eq!(refused.to_string(), "dial tcp 127.0.0.1:1: connect: connection refused");
    assert_eq!(malformed.to_string(), "address x:y: invalid port");
    node.kill().await;
}

#[tokio::test]
async fn retry_join_continues_until_success_or_the_attempt_limit() {
    let node = setup("a", 46).start();
    let interval = Duration::from_millis(1);
    let unreachable = ["127.0.0.1:1".to_owned()];
    let lookups = Cell::new(0);
    let look_up = || {
        lookups.set(lookups.get() + 1);
        std::future::ready(unreachable.to_vec())
    };

    let max_attempts = 3;
    let error = retry_join(&node.pool, look_up, interval, max_attempts).await.unwrap_err();
    assert_eq!(
        error.to_string(),
        "no agent joined in 3 attempts, the last one: 127.0.0.1:1: dial tcp 127.0.0.1:1: connect: \
         connection refused"
    );
    assert_eq!(lookups.get(), 3);

    // Find a free address, on which the second node starts only after the join has begun.
    let port_reservation = std::net::TcpListener::bind("127.0.21.47:0").unwrap();
    let address = port_reservation.local_addr().unwrap();
    drop(port_reservation);

    let targets = [address.to_string()];
    let unlimited_attempts = 0;
    let joining = retry_join(
        &node.pool,
        || std::future::ready(targets.to_vec()),
        interval,
        unlimited_attempts,
    );
    let starting = async {
        let mut late_starter = setup("b", 47);
        late_starter.set_address(address);
        late_starter.start()
    };
    let (reached, late_starter) = tokio::join!(joining, starting);
    assert_eq!(reached.unwrap(), 1);
    node.wait_for_status("b", Alive).await;
    node.kill().await;
    late_starter.kill().await;
}

#[tokio::test]
async fn busy_join_target_is_retried_after_about_a_second() {
    let node = setup("a", 48).start();
    let busy = tokio::net::TcpListener::bind("127.0.21.49:0").await.unwrap();
    let targets = [busy.local_addr().unwrap().to_string()];
    let interval = Duration::from_secs(3_600);
    let lookups = Cell::new(0);
    let look_up = || {
        lookups.set(lookups.get() + 1);
        std::future::ready(targets.to_vec())
    };

    let max_attempts = 2;
    let joining = retry_join(&node.pool, look_up, interval, max_attempts);
    // A busy target accepts connections and closes them immediately.
    let close_connections = async {
        for _ in 0..max_attempts {
            drop(busy.accept().await.unwrap());
        }
    };
    let both = async { tokio::join!(joining, close_connections) };
    let (joined, ()) = tokio::time::timeout(TIMEOUT, both)
        .await
        .expect("the join is retried long before the interval");

    let failed = joined.unwrap_err().failed;
    assert!(matches!(failed[..], [(_, JoinFailure::Closed(..))]), "{failed:?}");
    assert_eq!(lookups.get(), 1, "the early retry reuses the targets");
    node.kill().await;
}

/// An admission policy that refuses to join a pool in which any member has the tag `role=test`.
struct RejectTestRole;

impl Admission for RejectTestRole {
    fn check_join(&self, present: &[Candidate<'_>]) -> Result<(), AdmissionError> {
        match present.iter().find(|member| member.tags["role"] == "test") {
            Some(member) => Err(AdmissionError::member(member.name, Violation::NotAServer)),
            None => Ok(()),
        }
    }

    fn check_merge(&self, _candidates: &[Candidate<'_>]) -> Result<(), AdmissionError> {
        Ok(())
    }

    fn check_node(&self, _candidate: &Candidate<'_>) -> Result<(), AdmissionError> {
        Ok(())
    }
}

#[tokio::test]
async fn node_that_refuses_to_join_a_pool_is_never_seen_by_its_members() {
    let other = setup("b", 50).start();
    let mut restrictive = setup("a", 51);
    restrictive.admission = Arc::new(RejectTestRole);
    let restrictive = restrictive.start();

    let target = other.address().to_string();
    let joined = restrictive.pool.join(std::slice::from_ref(&target), DELIVER_OLD_EVENTS).await;

    assert_eq!(joined.reached, 0);
    let [(failed_target, JoinFailure::NotAdmitted(error))] = &joined.failed[..] else {
        panic!("{:?}", joined.failed);
    };
    assert_eq!(*failed_target, target);
    assert_eq!(*error, AdmissionError::member("b", Violation::NotAServer));
    assert_eq!(other.alive(), ["b"]);
    assert_eq!(restrictive.alive(), ["a"]);
    restrictive.kill().await;
    other.kill().await;
}

#[tokio::test]
async fn members_outside_the_allowed_networks_are_ignored() {
    let other = setup("b", 55).start();
    let mut confined = setup("a", 56);
    confined.config.allowed_networks = vec!["127.0.21.56/32".parse().unwrap()];
    let confined = confined.start();

    let joined = confined.pool.join(&[other.address().to_string()], DELIVER_OLD_EVENTS).await;
    assert_eq!(joined.reached, 0);
    assert_eq!(
        joined.failed[0].1.to_string(),
        "address 127.0.21.55 is not in the allowed networks"
    );

    // A join in the opposite direction fails too.
    let joined = other.pool.join(&[confined.address().to_string()], DELIVER_OLD_EVENTS).await;
    assert_eq!(joined.reached, 0);
    assert_eq!(confined.alive(), ["a"]);
    confined.kill().await;
    other.kill().await;
}

#[tokio::test]
async fn port_in_use_is_reported() {
    let node = setup("a", 60).start();
    let mut second = setup("b", 60);
    second.config.bind = node.address();

    let error = second.try_start().err().expect("the port is in use");
    let address = node.address();
    let text = format!("cannot listen on {address} for gossip: Address already in use");
    assert!(error.to_string().starts_with(&text), "{error}");
    node.kill().await;
}
