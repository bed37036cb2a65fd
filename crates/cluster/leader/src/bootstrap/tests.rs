//! Tests of the bootstrap decision. `server(number, expect)` is a gossip member and
//! `local_server(number, expect)` is the deciding server, each with that `bootstrap_expect`.

use super::super::fixture::{as_consul, id, local_server, peer, server, with_status, with_tag};
use super::*;
use herald_raft::Server;

/// Returns the decision of a server that is not in a cluster yet, after every peer that it queries
/// has reported the state `response`.
fn final_decision(local: &LocalServer, members: &[Member], response: PeerState) -> Decision {
    let mut responses = BTreeMap::new();
    let discovering = false;
    loop {
        match decide(local, members, &Status::default(), &responses, discovering) {
            Decision::Query(id, _) => {
                assert_eq!(responses.insert(id, response), None, "each peer is queried once");
            }
            decision => return decision,
        }
    }
}

/// Returns the decision to bootstrap a cluster of these servers.
fn bootstrap_with(numbers: &[u8]) -> Decision {
    let servers = numbers.iter().map(|number| (id(*number), peer(*number)));
    Decision::Bootstrap(servers.collect())
}

fn assert_waits_for(decision: &Decision, text: &str) {
    let Decision::Wait(reason) = decision else {
        panic!("{decision:?}");
    };
    assert!(reason.contains(text), "{reason}");
}

#[test]
fn server_with_bootstrap_setting_starts_a_cluster_immediately() {
    let local = LocalServer { bootstrap: true, ..local_server(2, 0) };
    // Without join addresses, the server does not wait for others to appear.
    let discovering = true;
    assert_eq!(
        decide(&local, &[], &Status::default(), &BTreeMap::new(), discovering),
        bootstrap_with(&[2])
    );
}

#[test]
fn server_with_bootstrap_setting_first_looks_for_an_existing_cluster() {
    let local = LocalServer { bootstrap: true, has_join_addresses: true, ..local_server(1, 0) };
    // `discovering` is true while other servers may still appear.
    let decide_with = |members: &[Member], response, discovering| {
        let responses = BTreeMap::from([(id(2), response)]);
        decide(&local, members, &Status::default(), &responses, discovering)
    };

    assert_waits_for(&decide_with(&[], PeerState::NoCluster, true), "join addresses");
    assert_eq!(decide_with(&[], PeerState::NoCluster, false), bootstrap_with(&[1]));

    let others = [server(1, 0), server(2, 0)];
    for discovering in [true, false] {
        assert_waits_for(
            &decide_with(&others, PeerState::InCluster, discovering),
            "the cluster of s2",
        );
        assert_waits_for(
            &decide_with(&others, PeerState::Unreachable, discovering),
            "to report whether",
        );
        assert_eq!(decide_with(&others, PeerState::NoCluster, discovering), bootstrap_with(&[1]));
    }
}

#[test]
fn server_with_log_never_bootstraps() {
    let status = Status {
        servers: vec![Server { id: id(1), peer: peer(1), voter: true }],
        ..Status::default()
    };
    let discovering = false;
    for local in [
        local_server(1, 1),
        local_server(1, 3),
        LocalServer { bootstrap: true, ..local_server(1, 0) },
    ] {
        let members = [server(2, 3), server(3, 3)];
        assert_eq!(
            decide(&local, &members, &status, &BTreeMap::new(), discovering),
            Decision::AlreadyMember
        );
    }
}

#[test]
fn exactly_one_of_three_bootstraps() {
    let members = [server(1, 3), server(2, 3), server(3, 3)];
    assert_eq!(
        final_decision(&local_server(1, 3), &members, PeerState::NoCluster),
        bootstrap_with(&[1, 2, 3])
    );
    for number in [2, 3] {
        let decision = final_decision(&local_server(number, 3), &members, PeerState::NoCluster);
        assert_waits_for(&decision, "s1 to bootstrap");
    }
}

#[test]
fn bootstrap_expect_on_one_server_is_enough() {
    let members = [server(1, 0), server(2, 0), server(3, 3)];
    assert_eq!(
        final_decision(&local_server(3, 3), &members, PeerState::NoCluster),
        bootstrap_with(&[1, 2, 3])
    );
    for number in [1, 2] {
        assert_waits_for(
            &final_decision(&local_server(number, 0), &members, PeerState::NoCluster),
            "leader to add this server",
        );
    }
}

#[test]
fn extra_servers_join_the_bootstrap() {
    let members = [server(1, 3), server(2, 3), server(3, 0), server(4, 3)];
    assert_eq!(
        final_decision(&local_server(1, 3), &members, PeerState::NoCluster),
        bootstrap_with(&[1, 2, 3, 4])
    );
}

#[test]
fn bootstrap_waits_while_fewer_servers_than_expected_are_alive() {
    let gone = with_status(server(3, 3), MemberStatus::Failed);
    let members = [server(1, 3), server(2, 3), gone];
    assert_waits_for(
        &final_decision(&local_server(1, 3), &members, PeerState::NoCluster),
        "3 servers, 2 here",
    );
}

#[test]
fn members_that_cannot_vote_do_not_count_towards_bootstrap_expect() {
    // A Consul server, a server of another datacenter, a read replica, a client agent, and a server
    // without a valid ID.
    for other in [
        as_consul(server(3, 3)),
        with_tag(server(3, 3), "dc", "dc2"),
        with_tag(server(3, 3), "read_replica", "1"),
        with_tag(server(3, 3), "role", "node"),
        with_tag(server(3, 3), "id", "none"),
    ] {
        let members = [server(1, 3), server(2, 3), other];
        assert_waits_for(
            &final_decision(&local_server(1, 3), &members, PeerState::NoCluster),
            "3 servers, 2 here",
        );
    }
}

#[test]
fn bootstrap_expect_mismatch_names_the_server() {
    let members = [server(1, 3), server(2, 3), server(3, 5)];
    for number in [1, 2] {
        let decision = final_decision(&local_server(number, 3), &members, PeerState::NoCluster);
        let Decision::Misconfigured(text) = decision else {
            panic!("{decision:?}");
        };
        assert!(text.contains("s3 has bootstrap_expect 5"), "{text}");
    }
}

#[test]
fn bootstrap_flag_conflict_names_the_server() {
    let bootstrapper = with_tag(server(3, 0), "bootstrap", "1");
    let members = [server(1, 3), server(2, 3), bootstrapper];
    let decision = final_decision(&local_server(1, 3), &members, PeerState::NoCluster);
    let Decision::Misconfigured(text) = decision else {
        panic!("{decision:?}");
    };
    assert!(text.contains("s3 has bootstrap set"), "{text}");
}

#[test]
fn existing_cluster_prevents_bootstrap() {
    let members = [server(1, 3), server(2, 3), server(3, 3)];
    let decision = final_decision(&local_server(1, 3), &members, PeerState::InCluster);
    assert_waits_for(&decision, "cluster of s2");
}

#[test]
fn unreachable_peer_delays_bootstrap() {
    let members = [server(1, 3), server(2, 3), server(3, 3)];
    let decision = final_decision(&local_server(1, 3), &members, PeerState::Unreachable);
    assert_waits_for(&decision, "s2 at 10.0.0.2:8300 to report");
}

#[tokio::test(start_paused = true)]
async fn set_of_servers_must_settle_before_bootstrap() {
    let mut seen = None;
    let start = clock::now();
    let two = BTreeMap::from([(id(1), peer(1)), (id(2), peer(2))]);
    let three = BTreeMap::from([(id(1), peer(1)), (id(2), peer(2)), (id(3), peer(3))]);

    assert_eq!(remaining_settle_time(&mut seen, &two, start), Some(SETTLE_TIME));
    let later = start + SETTLE_TIME / 2;
    assert_eq!(remaining_settle_time(&mut seen, &two, later), Some(SETTLE_TIME / 2));

    // A new server restarts the settle time.
    assert_eq!(remaining_settle_time(&mut seen, &three, start + SETTLE_TIME), Some(SETTLE_TIME));
    assert_eq!(remaining_settle_time(&mut seen, &three, start + SETTLE_TIME * 2), None);

    // A single server does not wait.
    let one = BTreeMap::from([(id(1), peer(1))]);
    assert_eq!(remaining_settle_time(&mut None, &one, start), None);
}
