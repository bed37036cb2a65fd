//! Tests with several nodes connected in memory, on a virtual clock. Nodes are identified by
//! number: node 2 is named `n2` and has the address 10.0.0.2.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::time::Duration;

use super::*;
use crate::actions::{OutgoingPacket, StreamRequest};
use crate::serf::layer::LeaveState;
use crate::serf::{
    Input, KeyOperation, KeyResponse, LocalNode, Outcome, Query, QueryId, Serf, SerfError,
    SnapshotRecord,
};
use crate::wire::{COMPOUND, Message as Packet, StreamMessage};

impl Serf {
    /// Whether the leave has completed and [`Notice::LeftPool`] was emitted.
    fn has_left(&self) -> bool {
        matches!(self.layer.leave, LeaveState::Done)
    }
}

/// A packet in flight.
struct InFlight {
    from: SocketAddr,
    to: SocketAddr,
    payload: Vec<u8>,
}

/// Nodes that reach each other without loss or delay, unless they are partitioned.
struct Network {
    now: Time,
    nodes: BTreeMap<SocketAddr, Serf>,
    /// The nodes that can neither send nor receive.
    partitioned: Vec<SocketAddr>,
    notices: BTreeMap<SocketAddr, Vec<Notice>>,
    in_flight: VecDeque<InFlight>,
}

/// Returns the name of the node with this number, such as `n1`.
fn name(number: u8) -> String {
    format!("n{number}")
}

/// Returns the number of the node at `at`, which is the last byte of its IP address.
fn number_of(at: SocketAddr) -> u8 {
    let IpAddr::V4(ip) = at.ip() else {
        panic!("{at} is not an IPv4 address");
    };
    ip.octets()[3]
}

impl Network {
    fn new() -> Self {
        Self {
            now: Time::ZERO,
            nodes: BTreeMap::new(),
            partitioned: Vec::new(),
            notices: BTreeMap::new(),
            in_flight: VecDeque::new(),
        }
    }

    /// Starts nodes 1 to `count` and joins them all to the first.
    fn with_nodes(count: u8) -> Self {
        let mut network = Self::new();
        for number in 1..=count {
            network.start(number);
            if number > 1 {
                network.join(number, 1);
            }
        }
        network.advance(Duration::from_secs(5));
        network.notices.clear();
        network
    }

    /// Starts node `number` with fresh state, replacing any running node with that number.
    fn start(&mut self, number: u8) {
        let config = SerfConfig {
            reconnect_timeout: Duration::from_secs(600),
            tombstone_timeout: Duration::from_secs(300),
            ..SerfConfig::default()
        };
        let own = LocalNode {
            name: name(number).into(),
            address: address(number),
            tags: tags(&[("role", "web"), ("number", &number.to_string())]),
        };
        let seed = u64::from(number);
        let swim = swim::SwimConfig::lan();
        let saved_state = SavedState::default();
        let node = Serf::new(config, swim, own, Arc::new(AdmitAll), &saved_state, seed, self.now);
        self.nodes.insert(address(number), node.unwrap());
    }

    /// Feeds one input to node `number`, then delivers packets until none is in flight.
    fn feed(&mut self, number: u8, input: Input<'_>) -> Result<Outcome, SerfError> {
        let outcome = self.handle(address(number), input);
        self.deliver();
        outcome
    }

    /// Feeds one input to the node at `at`. Queues its packets and runs its stream requests.
    fn handle(&mut self, at: SocketAddr, input: Input<'_>) -> Result<Outcome, SerfError> {
        let mut actions = Actions::new();
        let node = self.nodes.get_mut(&at).unwrap();
        let outcome = node.handle(self.now, input, &mut actions);

        for OutgoingPacket { to, payload, .. } in actions.packets() {
            let payload = payload.to_vec();
            self.in_flight.push_back(InFlight { from: at, to, payload });
        }
        self.notices.entry(at).or_default().extend(actions.notices);
        for request in actions.requests {
            match request {
                StreamRequest::Ping { to, sequence, .. } if self.reaches(at, to) => {
                    self.handle(at, Input::Swim(swim::Input::StreamAck { sequence })).unwrap();
                }
                StreamRequest::Ping { .. } => {}
                StreamRequest::PushPull { to, join } => self.exchange(at, to, join),
            }
        }
        outcome
    }

    fn reaches(&self, from: SocketAddr, to: SocketAddr) -> bool {
        self.nodes.contains_key(&to)
            && !self.partitioned.contains(&from)
            && !self.partitioned.contains(&to)
    }

    /// Delivers packets until none is in flight.
    fn deliver(&mut self) {
        while let Some(sent) = self.in_flight.pop_front() {
            if !self.reaches(sent.from, sent.to) {
                continue;
            }
            for part in parts(&sent.payload) {
                let message = Packet::decode(part).unwrap();
                let from = sent.from;
                self.handle(sent.to, Input::Swim(swim::Input::Packet { from, message })).unwrap();
            }
        }
    }

    /// Joins node `number` to node `peer`.
    fn join(&mut self, number: u8, peer: u8) {
        let join = true;
        self.exchange(address(number), address(peer), join);
    }

    /// Runs a push/pull between two nodes, which counts as a join if `join` is true. As on a real
    /// stream, both write their state before either merges.
    fn exchange(&mut self, from: SocketAddr, to: SocketAddr, join: bool) {
        if !self.reaches(from, to) {
            return;
        }

        let request = self.write_state(from, join);
        let response = self.write_state(to, join);
        for (at, other, bytes) in [(to, from, request), (from, to, response)] {
            let Ok(StreamMessage::PushPull(remote)) = StreamMessage::decode(&bytes) else {
                panic!("{bytes:?}");
            };
            let input = Input::PushPull { from: other, remote, ignore_old: false };
            self.handle(at, input).unwrap();
        }
        self.deliver();
    }

    /// Returns the side of a push/pull that the node at `at` sends.
    fn write_state(&mut self, at: SocketAddr, join: bool) -> Vec<u8> {
        let offer = true;
        let mut bytes = Vec::new();
        self.nodes.get_mut(&at).unwrap().write_push_pull(join, offer, &mut bytes);
        bytes
    }

    /// Returns the earliest deadline of any node, and the address of that node.
    fn next_deadline(&self) -> Option<(Time, SocketAddr)> {
        self.nodes.iter().map(|(at, node)| (node.deadline(), *at)).min()
    }

    /// Advances the clock by `time`, ticking each node whenever its deadline is due.
    fn advance(&mut self, time: Duration) {
        let end = self.now + time;
        while let Some((due, at)) = self.next_deadline()
            && due <= end
        {
            self.now = self.now.max(due);
            self.handle(at, Input::Tick).unwrap();
            self.deliver();
        }
        self.now = end;
    }

    /// Returns the status of node `of` as seen by node `at`.
    fn status(&self, at: u8, of: u8) -> Option<MemberStatus> {
        let members = self.nodes[&address(at)].members();
        let member = members.into_iter().find(|member| member.name == name(of));
        member.map(|member| member.status)
    }

    /// Returns the status of node `of` as seen by every other node.
    fn statuses_of(&self, of: u8) -> Vec<Option<MemberStatus>> {
        self.nodes
            .keys()
            .filter(|at| **at != address(of))
            .map(|at| self.status(number_of(*at), of))
            .collect()
    }

    /// Takes the notices that node `at` has emitted.
    fn notices(&mut self, at: u8) -> Vec<Notice> {
        self.notices.remove(&address(at)).unwrap_or_default()
    }

    /// Takes the notices of node `at` and returns the member changes among them.
    fn changes(&mut self, at: u8) -> Vec<(MemberChange, String)> {
        member_changes(self.notices(at))
    }
}

/// Splits a packet into its messages.
fn parts(payload: &[u8]) -> Vec<&[u8]> {
    // A compound message has a count, a two-byte length for each part, then the parts.
    let [COMPOUND, count, rest @ ..] = payload else {
        return vec![payload];
    };
    let (lengths, mut bodies) = rest.split_at(2 * usize::from(*count));

    let mut parts = Vec::new();
    for prefix in lengths.chunks(2) {
        let length = u16::from_be_bytes([prefix[0], prefix[1]]);
        let (part, tail) = bodies.split_at(length.into());
        parts.push(part);
        bodies = tail;
    }
    parts
}

#[test]
fn nodes_that_join_see_each_other_with_their_tags() {
    let network = Network::with_nodes(5);
    for node in network.nodes.values() {
        let members = node.members();
        let names: Vec<_> = members.iter().map(|member| member.name.as_str()).collect();
        assert_eq!(names, ["n1", "n2", "n3", "n4", "n5"]);

        for member in &members {
            assert_eq!(member.status, MemberStatus::Alive);
            // The name is `n` followed by the number.
            assert_eq!(member.tags["number"], member.name[1..]);
            // The minimum, maximum and current version of memberlist, then of serf.
            assert_eq!(member.versions, [1, 5, 2, 2, 5, 4]);
        }
    }
}

#[test]
fn tag_changes_propagate() {
    let mut network = Network::with_nodes(3);
    let tags = tags(&[("number", "2"), ("role", "db")]);
    let set_tag = |name: &str, value: &str| Input::SetTag {
        name: name.to_owned(),
        value: Some(value.to_owned()),
    };
    network.feed(2, set_tag("role", "db")).unwrap();
    network.advance(Duration::from_secs(2));
    for number in 1..=3 {
        assert_eq!(network.changes(number), [(MemberChange::Updated, name(2))]);
        let members = network.nodes[&address(number)].members();
        // The members are sorted by name, so the second is `n2`.
        assert_eq!(*members[1].tags, tags);
    }

    let result = network.feed(2, set_tag("k", &"v".repeat(600)));
    // The key, the two other tags and the encoding add 24 bytes to the value.
    assert_eq!(result, Err(SerfError::TagsTooLarge { bytes: 624 }));
}

#[test]
fn event_is_delivered_once_to_every_member() {
    let mut network = Network::with_nodes(5);
    let fire = Input::FireEvent { name: "deploy".into(), payload: b"v2".into(), coalesce: false };
    let fired = network.feed(3, fire).unwrap();
    // Run long enough for periodic push/pulls, which carry the event too and must not cause a
    // second delivery.
    network.advance(Duration::from_secs(90));
    for number in 1..=5 {
        let events: Vec<_> = network
            .notices(number)
            .into_iter()
            .filter_map(|notice| match notice {
                Notice::Event(event) => Some(event),
                _ => None,
            })
            .collect();
        assert_eq!(events.len(), 1, "n{number}");
        assert_eq!(fired, Outcome::EventFired(events[0].time));
        assert_eq!(events[0].name, "deploy");
        assert_eq!(events[0].payload, b"v2");
    }

    // A node that joins later learns of the event through its initial push/pull.
    network.start(6);
    network.join(6, 1);
    let notices = network.notices(6);
    assert!(notices.iter().any(|notice| matches!(notice, Notice::Event(_))), "{notices:?}");
}

/// Responds to the keyring query on each of the nodes 1 to 5 that has received the query.
fn respond_to_key_queries(network: &mut Network) {
    for number in 1..=5 {
        for notice in network.notices.get(&address(number)).cloned().unwrap_or_default() {
            if let Notice::KeyRequest { query, .. } = notice {
                let response =
                    KeyResponse { success: true, message: name(number), ..KeyResponse::default() };
                network.feed(number, Input::RespondToKeyQuery { query, response }).unwrap();
            }
        }
    }
}

#[test]
fn relayed_key_responses_are_deduplicated() {
    let mut network = Network::with_nodes(5);
    // With a relay factor of 2, each response is also sent through two other members.
    let query = Query::for_key_operation(&KeyOperation::Use(vec![7; 16]), 2);
    let outcome = network.feed(4, Input::Query(query)).unwrap();
    network.advance(Duration::from_secs(1));
    respond_to_key_queries(&mut network);
    network.advance(Duration::from_secs(5));

    let mut responses = BTreeMap::new();
    let mut finished: Option<QueryId> = None;
    for notice in network.notices(4) {
        match notice {
            Notice::QueryResponse { from, payload, .. } => {
                let response = KeyResponse::decode(&payload.unwrap()).unwrap();
                assert_eq!(response.message, from.as_ref());
                // Each node's response arrives only once, and before the query finishes.
                assert!(responses.insert(from, response).is_none());
                assert_eq!(finished, None);
            }
            Notice::QueryFinished(query) => finished = Some(query),
            _ => {}
        }
    }
    assert_eq!(responses.len(), 5);
    assert_eq!(finished.map(Outcome::QuerySent), Some(outcome));
}

#[test]
fn graceful_leave_is_seen_by_all_members() {
    let mut network = Network::with_nodes(4);

    network.feed(3, Input::Leave).unwrap();
    assert_eq!(network.feed(3, Input::Leave), Err(SerfError::Leaving));
    assert!(matches!(
        network.notices(3)[..],
        [Notice::Persist(SnapshotRecord::Clock(_)), Notice::Persist(SnapshotRecord::Leave)]
    ));

    network.advance(Duration::from_secs(12));
    let notices = network.notices(3);
    assert_eq!(notices.last(), Some(&Notice::LeftPool));
    assert!(network.nodes[&address(3)].has_left());
    assert_eq!(network.status(3, 3), Some(MemberStatus::Left));
    assert!(notices.iter().all(|notice| !matches!(notice, Notice::Persist(_))), "{notices:?}");

    network.nodes.remove(&address(3));
    network.advance(Duration::from_secs(60));
    assert_eq!(network.statuses_of(3), [Some(MemberStatus::Left); 3]);
    assert_eq!(network.changes(1), [(MemberChange::Left, name(3))]);

    // The member that left is reaped after the tombstone timeout, which is 300 s for these nodes.
    network.advance(Duration::from_secs(300));
    assert_eq!(network.statuses_of(3), [None; 3]);
    assert_eq!(network.changes(1), [(MemberChange::Reaped, name(3))]);
}

#[test]
fn leave_waits_for_propagation_unless_alone() {
    let mut network = Network::new();
    network.start(1);
    network.feed(1, Input::Leave).unwrap();
    network.advance(Duration::from_millis(1));
    assert!(network.nodes[&address(1)].has_left());

    let mut network = Network::with_nodes(2);
    network.feed(1, Input::Leave).unwrap();
    // A node with peers waits 3 s for its leave to propagate.
    network.advance(Duration::from_millis(2_999));
    assert!(!network.nodes[&address(1)].has_left());

    network.advance(Duration::from_secs(15));
    assert!(network.nodes[&address(1)].has_left());
}

#[test]
fn node_that_rejoins_after_leaving_is_alive_everywhere() {
    let mut network = Network::with_nodes(4);
    network.feed(3, Input::Leave).unwrap();
    network.advance(Duration::from_secs(15));
    // Node 3 restarts, and joins through node 2.
    network.start(3);
    network.join(3, 2);
    network.advance(Duration::from_secs(5));
    assert_eq!(network.statuses_of(3), [Some(MemberStatus::Alive); 3]);

    network.advance(Duration::from_secs(120));
    assert_eq!(network.statuses_of(3), [Some(MemberStatus::Alive); 3]);

    // If the node dies now, its status must be `Failed`, not `Left`.
    network.nodes.remove(&address(3));
    network.advance(Duration::from_secs(60));
    assert_eq!(network.statuses_of(3), [Some(MemberStatus::Failed); 3]);
}

/// Returns a network in which only node 1 is running. Node 1 was restarted after node 3 had left,
/// so it knows of that leave only from a push/pull with node 2.
fn network_that_remembers_a_leave() -> Network {
    let mut network = Network::with_nodes(3);
    network.feed(3, Input::Leave).unwrap();
    network.advance(Duration::from_secs(15));
    network.nodes.remove(&address(3));
    network.start(1);
    network.join(1, 2);
    network.nodes.remove(&address(2));
    network
}

#[test]
fn returning_node_is_alive_even_if_its_first_join_is_to_its_own_address() {
    let mut network = network_that_remembers_a_leave();
    network.start(3);
    network.join(3, 3);
    network.join(3, 1);
    network.advance(Duration::from_secs(5));

    assert_eq!(network.statuses_of(3), [Some(MemberStatus::Alive)]);
}

#[test]
fn returning_node_is_alive_after_joining_through_a_new_node() {
    let mut network = network_that_remembers_a_leave();
    network.start(3);
    network.start(4);
    network.join(3, 4);
    network.join(4, 1);
    network.advance(Duration::from_secs(120));

    assert_eq!(network.statuses_of(3), [Some(MemberStatus::Alive); 2]);
}

#[test]
fn dead_node_fails_and_is_eventually_reaped() {
    let mut network = Network::with_nodes(5);
    network.nodes.remove(&address(2));
    network.advance(Duration::from_secs(60));
    assert_eq!(network.statuses_of(2), [Some(MemberStatus::Failed); 4]);
    assert_eq!(network.changes(1), [(MemberChange::Failed, name(2))]);

    // The reconnect timeout of these nodes is 600 s.
    network.advance(Duration::from_secs(620));
    assert_eq!(network.statuses_of(2), [None; 4]);
    assert_eq!(network.changes(1), [(MemberChange::Reaped, name(2))]);
}

#[test]
fn force_leave_marks_failed_node_as_left() {
    let mut network = Network::with_nodes(4);
    network.nodes.remove(&address(2));
    network.advance(Duration::from_secs(60));
    network.notices.clear();

    // An unknown name changes no member.
    network.feed(1, Input::ForceLeave { node: "nobody".into(), prune: false }).unwrap();
    network.feed(1, Input::ForceLeave { node: "n2".into(), prune: false }).unwrap();
    network.advance(Duration::from_secs(5));
    assert_eq!(network.statuses_of(2), [Some(MemberStatus::Left); 3]);

    network.feed(3, Input::ForceLeave { node: "n2".into(), prune: true }).unwrap();
    network.advance(Duration::from_secs(60));
    assert_eq!(network.statuses_of(2), [None; 3]);
    let expected = [(MemberChange::Left, name(2)), (MemberChange::Reaped, name(2))];
    assert_eq!(network.changes(4), expected);
}

#[test]
fn live_node_refutes_force_leave() {
    let mut network = Network::with_nodes(4);
    let force = Input::ForceLeave { node: "n3".into(), prune: true };
    network.feed(1, force).unwrap();
    assert_eq!(network.status(1, 3), Some(MemberStatus::Leaving));

    network.advance(Duration::from_secs(60));
    assert_eq!(network.statuses_of(3), [Some(MemberStatus::Alive); 3]);

    for number in 1..=4 {
        assert_eq!(network.changes(number), []);
    }
}

#[test]
fn partitioned_node_reconnects() {
    let mut network = Network::with_nodes(4);
    network.partitioned.push(address(4));
    network.advance(Duration::from_secs(90));
    assert_eq!(network.statuses_of(4), [Some(MemberStatus::Failed); 3]);
    assert_eq!(network.status(4, 1), Some(MemberStatus::Failed));

    network.partitioned.clear();
    network.advance(Duration::from_secs(300));
    assert_eq!(network.statuses_of(4), [Some(MemberStatus::Alive); 3]);
    assert_eq!(network.statuses_of(1), [Some(MemberStatus::Alive); 3]);
}

#[test]
fn acks_carry_coordinates() {
    let mut network = Network::with_nodes(3);

    network.advance(Duration::from_secs(10));
    let node = &network.nodes[&address(1)];
    assert!(node.coordinate().is_valid());
    assert_eq!(node.coordinate_of("n1"), Some(node.coordinate()));
    assert!(node.coordinate_of("n2").is_some());
    assert_eq!(node.coordinate_of("nobody"), None);

    // The coordinate is forgotten once the node has failed and is reaped.
    network.nodes.remove(&address(2));
    network.advance(Duration::from_secs(700));
    assert_eq!(network.nodes[&address(1)].coordinate_of("n2"), None);
}

#[test]
fn same_seed_gives_same_history() {
    let run = || {
        let mut network = Network::with_nodes(5);
        network.nodes.remove(&address(2));
        network.advance(Duration::from_secs(120));
        network.notices
    };
    assert_eq!(run(), run());
}
