//! Tests of what gossip may do to nodes while ACLs are enabled.

use herald_types::{NO_GOSSIP_KEY, SEGMENT_KEY};

use super::*;

/// Returns a leader with ACLs whose catalog has `node`, which must be named `db`, with the service
/// `postgres`.
fn leader_with(node: Node) -> Leader {
    let mut leader = Leader::new();
    leader.config.has_acls = true;
    leader.reconcile(&[server("s1", 1)]);
    leader.register_node(node);
    leader.register_service("db", "postgres");
    leader
}

/// Returns the node `db` as a user registers it.
fn external_node() -> Node {
    Node { id: Some(id(2)), ..Node::new("db".parse().unwrap(), Address::from_text("10.0.0.2")) }
}

/// Returns the node `db` as the agent with this ID registers it.
fn agents_node(number: u8) -> Node {
    Node {
        id: Some(id(number)),
        address: Address::from_text(&format!("10.0.0.{number}")),
        // This key marks a node that its own agent has registered.
        meta: Meta::from_pairs([(SEGMENT_KEY.to_owned(), String::new())]),
        ..external_node()
    }
}

fn health_of_db(leader: &Leader) -> Option<Status> {
    leader.health("db").map(|(status, _)| status)
}

#[test]
fn no_member_changes_an_external_node() {
    let without_id = Node { id: None, ..external_node() };
    for node in [external_node(), without_id] {
        // Each member has the node's name, its ID, or both.
        for member in
            [client("db", 2), client("DB", 3), client("other", 2), server("s2", 2), server("db", 3)]
        {
            let mut leader = leader_with(node.clone());
            for status in [MemberStatus::Alive, MemberStatus::Failed, MemberStatus::Left] {
                leader.reconcile(&[server("s1", 1), with_status(member.clone(), status)]);
            }
            leader.reconcile(&[server("s1", 1)]);

            assert_eq!(*leader.entry("db").unwrap().node, node);
            assert_eq!(leader.service_ids("db"), ["postgres"]);
            assert_eq!(health_of_db(&leader), None);
        }
    }
}

#[test]
fn no_member_changes_a_node_without_gossip() {
    let meta = [SEGMENT_KEY, NO_GOSSIP_KEY].map(|key| (key.to_owned(), String::new()));
    let node = Node { meta: Meta::from_pairs(meta), ..agents_node(2) };
    for has_acls in [false, true] {
        for member in [client("db", 2), client("db", 3), client("other", 2)] {
            let mut leader = leader_with(agents_node(2));
            leader.config.has_acls = has_acls;
            leader.reconcile(&[server("s1", 1), client("db", 2)]);
            leader.register_node(node.clone());

            for status in [MemberStatus::Alive, MemberStatus::Failed, MemberStatus::Left] {
                leader.reconcile(&[server("s1", 1), with_status(member.clone(), status)]);
            }
            leader.reconcile(&[server("s1", 1)]);

            assert_eq!(*leader.entry("db").unwrap().node, node);
            assert_eq!(health_of_db(&leader), Some(Status::Passing));
        }
    }
}

#[test]
fn node_of_an_agent_follows_its_member() {
    let mut leader = leader_with(agents_node(2));
    for (status, expected) in [
        (MemberStatus::Alive, Some(Status::Passing)),
        (MemberStatus::Failed, Some(Status::Critical)),
        (MemberStatus::Alive, Some(Status::Passing)),
        (MemberStatus::Left, None),
    ] {
        leader.reconcile(&[server("s1", 1), with_status(client("db", 2), status)]);
        assert_eq!(health_of_db(&leader), expected);
    }
    assert_eq!(leader.names(), ["s1"]);
}

#[test]
fn another_machine_gets_a_node_only_by_registering_it() {
    let mut leader = leader_with(agents_node(2));
    leader.reconcile(&[server("s1", 1), client("db", 2)]);
    let members = [server("s1", 1), client("db", 3)];

    leader.reconcile(&members);

    assert_eq!(*leader.entry("db").unwrap().node, agents_node(2));
    assert_eq!(health_of_db(&leader), Some(Status::Critical));
    assert_eq!(leader.plan(&members).unproven, ["db"]);
    leader.register_node(agents_node(3));
    leader.reconcile(&members);
    assert_eq!(health_of_db(&leader), Some(Status::Passing));
}

#[test]
fn member_at_another_address_neither_revives_nor_removes_a_node() {
    let mut leader = leader_with(agents_node(2));
    let failed = with_status(client("db", 2), MemberStatus::Failed);
    leader.reconcile(&[server("s1", 1), failed]);
    let moved = Member { address: [10, 0, 0, 3].into(), ..client("db", 2) };

    for status in [MemberStatus::Alive, MemberStatus::Left] {
        leader.reconcile(&[server("s1", 1), with_status(moved.clone(), status)]);
        assert_eq!(health_of_db(&leader), Some(Status::Critical));
    }

    // An agent that has really moved registers its new address.
    let node = Node { address: Address::from_text("10.0.0.3"), ..agents_node(2) };
    leader.register_node(node);
    leader.reconcile(&[server("s1", 1), moved]);
    assert_eq!(health_of_db(&leader), Some(Status::Passing));
}

#[test]
fn member_with_the_id_of_a_failed_agent_does_not_rename_its_node() {
    let mut leader = leader_with(agents_node(2));
    let failed = with_status(client("db", 2), MemberStatus::Failed);

    leader.reconcile(&[server("s1", 1), failed, client("other", 2)]);

    assert_eq!(leader.names(), ["db", "s1"]);
    assert_eq!(health_of_db(&leader), Some(Status::Critical));
}

#[test]
fn services_on_a_node_that_the_leader_created_stay_at_their_address() {
    let mut leader = Leader::new();
    leader.config.has_acls = true;
    leader.reconcile(&[server("s1", 1), client("db", 2)]);
    leader.register_service("db", "postgres");
    let moved = Member { address: [10, 0, 0, 3].into(), ..client("db", 2) };

    for member in [moved, client("db", 3)] {
        leader.reconcile(&[server("s1", 1), member]);
        // The leader has created the node with the same fields as `external_node`.
        assert_eq!(*leader.entry("db").unwrap().node, external_node());
        assert_eq!(health_of_db(&leader), Some(Status::Critical));
    }
}

#[test]
fn member_with_another_spelling_does_not_speak_for_a_node() {
    let mut leader = leader_with(agents_node(2));
    let failed = with_status(client("db", 2), MemberStatus::Failed);

    leader.reconcile(&[server("s1", 1), client("db", 2), client("DB", 3)]);
    assert_eq!(health_of_db(&leader), Some(Status::Passing));
    leader.reconcile(&[server("s1", 1), failed, client("DB", 2)]);
    assert_eq!(health_of_db(&leader), Some(Status::Critical));
}

#[test]
fn server_gets_its_instance_back_only_at_its_own_address() {
    let mut leader = leader_with(external_node());
    let forged = Node {
        name: "s2".parse().unwrap(),
        address: Address::from_text("10.9.9.9"),
        ..agents_node(3)
    };
    leader.register_node(forged);

    leader.reconcile(&[server("s1", 1), server("s2", 3)]);

    assert_eq!(leader.service_ids("s2"), ["consul"]);
    let address = leader.entry("s2").unwrap().node.address.clone();
    assert_eq!(address, Address::from_text("10.0.0.3"));
}
