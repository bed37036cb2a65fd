//! Tests the operations that the leader plans to make the catalog match the gossip members, by
//! applying them to a real catalog.
//!
//! This file is long because each test lists the members before and after a change, and all share
//! one fixture.

use std::sync::Arc;

use herald_gossip::tags::{AgentTags, ServerTags};
use herald_store as store;
use herald_store::{Command, Outcome, Reader, Writer};
use herald_types::{Address, Index, Meta, Status};

use super::*;

mod with_acls;

/// Returns a node ID that ends in the two digits of `number`.
fn id(number: u8) -> NodeId {
    let text = format!("00000000-0000-0000-0000-0000000000{number:02}");
    text.parse().unwrap()
}

/// Returns an alive member whose node ID and IP address both end in `number`.
fn member(name: &str, number: u8, server: Option<ServerTags>) -> Member {
    // A member name need not be a valid node name.
    let agent = AgentTags {
        node: "any".parse().unwrap(),
        id: id(number),
        datacenter: "dc1".parse().unwrap(),
        version: "0.1.0".into(),
        consul_version: herald_types::CONSUL_VERSION,
        server,
    };
    Member {
        name: name.into(),
        address: [10, 0, 0, number].into(),
        port: 8301,
        tags: agent.lan_tags().into(),
        status: MemberStatus::Alive,
        // The minimum, maximum and current protocol versions of memberlist, then of Serf.
        versions: [1, 5, 2, 2, 5, 4],
    }
}

fn client(name: &str, number: u8) -> Member {
    member(name, number, None)
}

fn server(name: &str, number: u8) -> Member {
    let tags = ServerTags {
        port: 8300,
        wan_join_port: None,
        bootstrap: false,
        expect: 3,
        tls: false,
        max_command_kind: 3,
    };
    member(name, number, Some(tags))
}

fn consul_server(name: &str, number: u8) -> Member {
    // Only herald agents have the `impl` tag.
    let mut member = server(name, number);
    Arc::make_mut(&mut member.tags).remove("impl");
    member
}

fn with_tag(mut member: Member, name: &str, value: &str) -> Member {
    Arc::make_mut(&mut member.tags).insert(name.into(), value.into());
    member
}

fn with_status(mut member: Member, status: MemberStatus) -> Member {
    member.status = status;
    member
}

/// The leader `s1` with its catalog.
struct Leader {
    config: ReconcilerConfig,
    writer: Writer,
    reader: Reader,
    /// The Raft index of the last applied command.
    last: Index,
}

impl Leader {
    fn new() -> Self {
        let (writer, reader) = store::open_server();
        let node = Node {
            id: Some(id(1)),
            meta: Meta::from_pairs([("rack".into(), "7".into())]),
            ..Node::new("s1".parse().unwrap(), Address::from_text("10.0.0.1"))
        };
        let config = ReconcilerConfig {
            node,
            datacenter: "dc1".parse().unwrap(),
            interval: std::time::Duration::from_secs(60),
            verifies_servers: false,
            has_acls: false,
        };
        Self { config, writer, reader, last: Index(1) }
    }

    /// Returns the plan for `members`. Every node that is missing from `members` counts as a former
    /// member, and so may be removed.
    fn plan(&self, members: &[Member]) -> Plan {
        plan(&self.config, members, &self.reader.catalog(), &|_| true)
    }

    /// Returns the plan for `members`. No node counts as a former member.
    fn plan_without_reaping(&self, members: &[Member]) -> Plan {
        plan(&self.config, members, &self.reader.catalog(), &|_| false)
    }

    /// Applies the plan, and asserts that a second plan is empty.
    fn reconcile(&mut self, members: &[Member]) {
        let operations = self.plan(members).operations;
        self.apply(operations);
        assert_eq!(self.plan(members).operations, []);
    }

    fn apply(&mut self, operations: Vec<Operation>) {
        for operation in operations {
            self.last = self.last.next();
            let command = Command::new(0, vec![operation]);
            let outcomes = self.writer.apply(vec![(self.last, command)]).unwrap();
            assert_eq!(outcomes, [Outcome::applied(self.last)]);
        }
    }

    fn entry(&self, name: &str) -> Option<Arc<NodeEntry>> {
        self.reader.catalog().node(&name.parse().unwrap()).cloned()
    }

    fn names(&self) -> Vec<String> {
        let state = self.reader.catalog();
        state.nodes().map(|entry| entry.node.name.to_string()).collect()
    }

    /// Returns the status and output of a node's `serfHealth`.
    fn health(&self, name: &str) -> Option<(Status, String)> {
        let entry = self.entry(name)?;
        let stored = entry.check(&"serfHealth".parse().unwrap())?;
        Some((stored.check.status, stored.check.output.to_string()))
    }

    /// Registers or updates a node, as its agent or a user would.
    fn register_node(&mut self, node: Node) {
        self.apply(vec![Operation::from(Registration {
            node,
            skip_node_update: false,
            service: None,
            checks: Vec::new(),
        })]);
    }

    /// Registers a service without checks, as the node's agent would.
    fn register_service(&mut self, name: &str, service: &str) {
        let node = (*self.entry(name).unwrap().node).clone();
        let service = Service {
            id: service.parse().unwrap(),
            name: service.parse().unwrap(),
            meta: Meta::default(),
            ..service_of_a_server()
        };
        self.apply(vec![Operation::from(Registration {
            node,
            skip_node_update: true,
            service: Some(service),
            checks: Vec::new(),
        })]);
    }

    fn service_ids(&self, name: &str) -> Vec<String> {
        let Some(entry) = self.entry(name) else {
            return Vec::new();
        };
        entry.instances().map(|instance| instance.service.id.to_string()).collect()
    }
}

fn service_of_a_server() -> Service {
    consul_service(&server("any", 9)).unwrap()
}

const ALIVE: &str = "Agent alive and reachable";
const FAILED: &str = "Agent not live or unreachable";

#[test]
fn alive_members_get_nodes_with_serf_health() {
    let mut leader = Leader::new();
    leader.reconcile(&[server("s1", 1), client("c1", 2)]);
    assert_eq!(leader.names(), ["c1", "s1"]);
    let node = &leader.entry("c1").unwrap().node;
    assert_eq!((node.id, &node.address), (Some(id(2)), &Address::from_text("10.0.0.2")));
    for name in ["s1", "c1"] {
        assert_eq!(leader.health(name), Some((Status::Passing, ALIVE.into())));
    }
    // The leader's own node comes from its configuration.
    assert_eq!(*leader.entry("s1").unwrap().node, leader.config.node);
}

#[test]
fn only_servers_get_the_consul_service() {
    let mut leader = Leader::new();
    let replica = with_tag(with_tag(server("s2", 2), "nonvoter", "1"), "port", "8400");
    leader.reconcile(&[server("s1", 1), replica, client("c1", 3)]);
    assert_eq!(leader.service_ids("s1"), ["consul"]);
    assert_eq!(leader.service_ids("c1"), Vec::<String>::new());
    let entry = leader.entry("s2").unwrap();
    let service = &entry.instances().next().unwrap().service;
    assert_eq!((service.name.as_str(), service.port), ("consul", 8400));
    let meta: Vec<_> = service.meta.iter().collect();
    let expected = [
        ("non_voter", "true"),
        ("raft_version", "3"),
        ("serf_protocol_current", "2"),
        ("serf_protocol_max", "5"),
        ("serf_protocol_min", "1"),
        ("version", "2.1.0"),
    ];
    assert_eq!(meta, expected);
}

#[test]
fn consul_service_follows_changes_of_gossip_tags() {
    let mut leader = Leader::new();
    leader.reconcile(&[server("s1", 1), server("s2", 2)]);
    leader.reconcile(&[server("s1", 1), with_tag(server("s2", 2), "port", "8400")]);
    let entry = leader.entry("s2").unwrap();
    assert_eq!(entry.instances().next().unwrap().service.port, 8400);

    // The member is no longer a server.
    leader.register_service("s2", "web");
    leader.reconcile(&[server("s1", 1), client("s2", 2)]);
    assert_eq!(leader.service_ids("s2"), ["web"]);
}

#[test]
fn consul_service_of_a_client_is_removed() {
    let mut leader = Leader::new();
    let members = [server("s1", 1), client("c1", 2)];
    leader.reconcile(&members);
    leader.register_service("c1", "consul");
    leader.reconcile(&members);
    assert_eq!(leader.service_ids("c1"), [""; 0]);
}

#[test]
fn node_fields_that_the_agent_registered_are_preserved() {
    let mut leader = Leader::new();
    let members = [server("s1", 1), client("c1", 2)];
    leader.reconcile(&members);
    let registered = Node {
        id: Some(id(2)),
        meta: Meta::from_pairs([("rack".into(), "9".into())]),
        ..Node::new("c1".parse().unwrap(), Address::from_text("10.0.0.77"))
    };
    leader.register_node(registered.clone());
    leader.reconcile(&[server("s1", 1), with_status(client("c1", 2), MemberStatus::Failed)]);
    leader.reconcile(&members);
    assert_eq!(*leader.entry("c1").unwrap().node, registered);
}

#[test]
fn node_address_follows_member_until_agent_registers() {
    let mut leader = Leader::new();
    let members_with_host = |host| {
        let mut member = client("c1", 2);
        member.address = [10, 0, 9, host].into();
        [server("s1", 1), member]
    };
    let address = |leader: &Leader| leader.entry("c1").unwrap().node.address.clone();

    leader.reconcile(&members_with_host(1));
    leader.register_service("c1", "web");
    leader.reconcile(&members_with_host(2));
    assert_eq!(address(&leader), Address::from_text("10.0.9.2"));
    assert_eq!(leader.service_ids("c1"), ["web"]);

    // An explicitly registered address is preserved.
    let named = Node {
        id: Some(id(2)),
        tagged_addresses: [("lan".into(), Address::from_text("192.0.2.7"))].into(),
        ..Node::new("c1".parse().unwrap(), Address::from_text("192.0.2.7"))
    };
    leader.register_node(named);
    leader.reconcile(&members_with_host(3));
    assert_eq!(address(&leader), Address::from_text("192.0.2.7"));
}

#[test]
fn failed_member_gets_new_address_on_return() {
    let mut leader = Leader::new();
    leader.reconcile(&[server("s1", 1), client("c1", 2)]);
    leader.reconcile(&[server("s1", 1), with_status(client("c1", 2), MemberStatus::Failed)]);

    let mut back = client("c1", 2);
    back.address = "2001:db8::7".parse().unwrap();
    leader.reconcile(&[server("s1", 1), back]);
    let node = &leader.entry("c1").unwrap().node;
    assert_eq!(node.address, Address::from_text("2001:db8::7"));
    assert_eq!(leader.health("c1"), Some((Status::Passing, ALIVE.into())));
}

#[test]
fn a_member_that_fails_turns_critical_and_recovers() {
    let mut leader = Leader::new();
    let members = [server("s1", 1), client("c1", 2)];
    leader.reconcile(&members);
    leader.register_service("c1", "web");

    let [leader_member, other] = members.clone();
    leader.reconcile(&[leader_member, with_status(other, MemberStatus::Failed)]);
    assert_eq!(leader.health("c1"), Some((Status::Critical, FAILED.into())));
    leader.reconcile(&members);
    assert_eq!(leader.health("c1"), Some((Status::Passing, ALIVE.into())));
    assert_eq!(leader.service_ids("c1"), ["web"]);
}

#[test]
fn failed_or_left_member_gets_no_new_node() {
    let mut leader = Leader::new();
    let failed = with_status(client("c1", 2), MemberStatus::Failed);
    let left = with_status(client("c2", 3), MemberStatus::Left);
    leader.reconcile(&[server("s1", 1), failed, left]);
    assert_eq!(leader.names(), ["s1"]);
}

#[test]
fn left_member_is_removed_but_leaving_member_stays() {
    let mut leader = Leader::new();
    let all = [server("s1", 1), client("c1", 2), server("s2", 3)];
    leader.reconcile(&all);
    let all_with_status = |status| all.clone().map(|member| with_status(member, status));

    leader.reconcile(&all_with_status(MemberStatus::Leaving));
    leader.reconcile(&all_with_status(MemberStatus::None));
    assert_eq!(leader.names(), ["c1", "s1", "s2"]);

    leader.reconcile(&all_with_status(MemberStatus::Left));
    assert_eq!(leader.names(), ["s1"]);
}

#[test]
fn the_leader_never_loses_its_own_node() {
    let mut leader = Leader::new();
    leader.reconcile(&[server("s1", 1)]);
    let as_consul = consul_server("s1", 1);
    for status in
        [MemberStatus::None, MemberStatus::Leaving, MemberStatus::Left, MemberStatus::Failed]
    {
        leader.reconcile(&[with_status(server("s1", 1), status)]);
        leader.reconcile(&[with_status(as_consul.clone(), status)]);
    }
    leader.reconcile(&[]);
    assert_eq!(leader.health("s1"), Some((Status::Passing, ALIVE.into())));
}

#[test]
fn unknown_nodes_are_removed_if_they_were_members() {
    let mut leader = Leader::new();
    leader.reconcile(&[server("s1", 1), client("c1", 2)]);
    let outside = Node::new("outside".parse().unwrap(), Address::from_text("192.0.2.1"));
    leader.register_node(outside);

    // Without reaping, as just after a start when the member list may be incomplete, nothing is
    // removed.
    assert_eq!(leader.plan_without_reaping(&[server("s1", 1)]).operations, []);
    leader.reconcile(&[server("s1", 1)]);
    assert_eq!(leader.names(), ["outside", "s1"]);
}

#[test]
fn only_agents_of_this_datacenter_have_nodes() {
    let mut leader = Leader::new();
    let mut plain = client("p1", 2);
    Arc::make_mut(&mut plain.tags).clear();
    // None of these gets a node: an agent without tags, an unknown role, another datacenter, a
    // server with an invalid version tag, and a Consul server.
    leader.reconcile(&[
        server("s1", 1),
        plain,
        with_tag(client("w1", 3), "role", "web"),
        with_tag(client("c1", 4), "dc", "dc2"),
        with_tag(server("s2", 5), "vsn", "two"),
        consul_server("s3", 6),
    ]);
    assert_eq!(leader.names(), ["s1"]);
}

#[test]
fn node_is_untouched_when_a_member_with_an_unknown_role_has_its_name() {
    let mut leader = Leader::new();
    leader.reconcile(&[server("s1", 1), client("c1", 2)]);
    leader.reconcile(&[server("s1", 1), with_tag(client("c1", 2), "role", "web")]);
    assert_eq!(leader.names(), ["c1", "s1"]);
}

#[test]
fn node_that_became_consul_server_is_removed() {
    let mut leader = Leader::new();
    leader.reconcile(&[server("s1", 1), client("c1", 2)]);
    leader.reconcile(&[server("s1", 1), consul_server("c1", 2)]);
    assert_eq!(leader.names(), ["s1"]);
}

#[test]
fn rebuilt_machine_takes_over_its_name_immediately() {
    for status in [MemberStatus::Alive, MemberStatus::Failed] {
        let mut leader = Leader::new();
        let members = [server("s1", 1), client("c1", 2)];
        leader.reconcile(&members);
        leader.register_service("c1", "web");
        let [leader_member, old] = members;
        leader.reconcile(&[leader_member.clone(), with_status(old, status)]);

        leader.reconcile(&[leader_member, client("c1", 3)]);
        let node = &leader.entry("c1").unwrap().node;
        assert_eq!((node.id, &node.address), (Some(id(3)), &Address::from_text("10.0.0.3")));
        assert_eq!(leader.health("c1"), Some((Status::Passing, ALIVE.into())));
        // The old services stay until the new agent registers its own.
        assert_eq!(leader.service_ids("c1"), ["web"]);
    }
}

#[test]
fn renamed_machine_keeps_node_and_services() {
    for status in [MemberStatus::Failed, MemberStatus::Left] {
        let mut leader = Leader::new();
        leader.reconcile(&[server("s1", 1), client("old", 2)]);
        leader.register_service("old", "web");

        let before = with_status(client("old", 2), status);
        leader.reconcile(&[server("s1", 1), before, client("new", 2)]);

        assert_eq!(leader.names(), ["new", "s1"]);
        assert_eq!(leader.service_ids("new"), ["web"]);
        assert_eq!(leader.health("new"), Some((Status::Passing, ALIVE.into())));
    }
}

#[test]
fn machines_can_swap_names() {
    let mut leader = Leader::new();
    leader.reconcile(&[server("s1", 1), client("a", 2), client("b", 3)]);
    leader.reconcile(&[server("s1", 1), client("a", 3), client("b", 2)]);
    let stored_id = |name| leader.entry(name).unwrap().node.id;
    assert_eq!((stored_id("a"), stored_id("b")), (Some(id(3)), Some(id(2))));

    // Then `a` gets its first ID back, and the other machine is renamed to `c`.
    leader.reconcile(&[server("s1", 1), client("a", 2), client("c", 3)]);
    assert_eq!(leader.names(), ["a", "c", "s1"]);
}

#[test]
fn chained_renames_converge() {
    let mut leader = Leader::new();
    leader.reconcile(&[server("s1", 1), client("a", 2), client("c", 4)]);

    // Machine 2 is renamed from `a` to `b`, and machine 4 takes the name `a`.
    leader.reconcile(&[server("s1", 1), client("b", 2), client("a", 4)]);
    let stored_id = |name| leader.entry(name).unwrap().node.id;
    assert_eq!(leader.names(), ["a", "b", "s1"]);
    assert_eq!((stored_id("a"), stored_id("b")), (Some(id(4)), Some(id(2))));
}

#[test]
fn duplicate_id_does_not_flap_between_members() {
    let mut leader = Leader::new();
    leader.reconcile(&[server("s1", 1), client("b", 2)]);
    leader.reconcile(&[server("s1", 1), client("a", 2), client("b", 2)]);
    assert_eq!(leader.names(), ["a", "b", "s1"]);
    let stored_id = |name| leader.entry(name).unwrap().node.id;
    // Both advertise ID 2, and `b` keeps it because its node had it first.
    assert_eq!((stored_id("a"), stored_id("b")), (None, Some(id(2))));
}

#[test]
fn node_without_id_belongs_to_member_with_its_name() {
    let mut leader = Leader::new();
    let existing = Node::new("c1".parse().unwrap(), Address::from_text("10.0.0.2"));
    leader.register_node(existing.clone());
    leader.reconcile(&[server("s1", 1), client("c1", 2)]);
    assert_eq!(*leader.entry("c1").unwrap().node, existing);
    assert_eq!(leader.health("c1"), Some((Status::Passing, ALIVE.into())));
}

#[test]
fn a_member_without_an_id_gets_a_node_without_one() {
    let mut leader = Leader::new();
    leader.reconcile(&[server("s1", 1), with_tag(client("c1", 2), "id", "?")]);
    assert_eq!(leader.entry("c1").unwrap().node.id, None);
}

#[test]
fn alive_member_wins_if_names_differ_only_in_case() {
    let mut leader = Leader::new();
    leader.reconcile(&[server("s1", 1), client("C1", 2)]);
    let gone = with_status(client("C1", 2), MemberStatus::Left);
    leader.reconcile(&[server("s1", 1), gone.clone(), client("c1", 2)]);
    leader.reconcile(&[server("s1", 1), client("c1", 2), gone]);
    assert_eq!(leader.health("c1"), Some((Status::Passing, ALIVE.into())));
}

#[test]
fn leader_node_is_unaffected_by_a_member_whose_name_differs_only_in_case() {
    let mut leader = Leader::new();
    leader.reconcile(&[server("s1", 1)]);
    leader.reconcile(&[client("S1", 2), server("s1", 1)]);
    leader.reconcile(&[server("s1", 1), with_status(client("S1", 2), MemberStatus::Left)]);
    assert_eq!(*leader.entry("s1").unwrap().node, leader.config.node);
    assert_eq!(leader.service_ids("s1"), ["consul"]);
}

#[test]
fn rename_keeps_services_if_new_name_joins_before_old_name_fails() {
    let mut leader = Leader::new();
    let leader_member = server("s1", 1);
    let old = client("old", 2);
    leader.reconcile(&[leader_member.clone(), old.clone()]);
    leader.register_service("old", "web");

    let new = client("new", 2);
    leader.reconcile(&[leader_member.clone(), old.clone(), new.clone()]);
    // While `old` is alive it keeps the ID, so `new` gets a placeholder node without one.
    assert_eq!(leader.entry("new").unwrap().node.id, None);

    leader.reconcile(&[leader_member, with_status(old, MemberStatus::Failed), new]);
    assert_eq!(leader.entry("new").unwrap().node.id, Some(id(2)));
    assert_eq!(leader.service_ids("new"), ["web"]);
    assert!(leader.entry("old").is_none());
}

#[test]
fn invalid_node_names_are_reported() {
    let leader = Leader::new();
    // This name is too long for a node name.
    let long = "n".repeat(181);
    let plan = leader.plan(&[
        client("a..b", 2),
        client(&long, 3),
        client("c1", 4),
        // This member gets no node anyway, so its name is not reported.
        with_tag(client("x..y", 5), "role", "web"),
    ]);
    assert_eq!(plan.invalid_names, ["a..b".to_owned(), long]);
    // Only `c1` is registered.
    assert_eq!(plan.operations.len(), 1);
}
