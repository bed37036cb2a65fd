//! Tests of each SWIM rule on a virtual clock.

mod fast_probe;
mod merging;
mod name_conflicts;
mod order;
mod probing;
mod state_updates;

use std::net::SocketAddr;
use std::time::Duration;

use super::*;
use crate::actions::{OutgoingPacket, StreamRequest};
use crate::admission::Violation;
use crate::wire::{
    Accusation, Alive, COMPOUND, MessageError, PushPullNode, StreamMessage, Versions,
};

/// A delegate that records its events.
#[derive(Default)]
struct RecordingDelegate {
    events: Vec<String>,
    /// The name of the node that admission rejects, if any.
    rejected_name: Option<&'static str>,
    /// The payload for this node's acks.
    payload: Vec<u8>,
    broadcasts: BroadcastQueue,
    /// The state of the layer above that arrived in each merged push/pull.
    merged: Vec<Vec<u8>>,
}

impl RecordingDelegate {
    fn check(&self, name: &str) -> Result<(), AdmissionError> {
        match self.rejected_name {
            Some(rejected) if rejected == name => {
                Err(AdmissionError::member(name, Violation::NotAServer))
            }
            _ => Ok(()),
        }
    }
}

impl Delegate for RecordingDelegate {
    fn check_node(&mut self, node: &Node, _state: SwimState) -> Result<(), AdmissionError> {
        self.check(&node.name)
    }

    fn check_merge(&mut self, nodes: &[(Node, SwimState)]) -> Result<(), AdmissionError> {
        nodes.iter().try_for_each(|(node, _)| self.check(&node.name))
    }

    fn on_event(&mut self, _now: Time, event: Event<'_>, _actions: &mut Actions) {
        self.events.push(match event {
            Event::Reachability(result) if result.reachable => format!("reachable {}", result.node),
            Event::Reachability(result) => format!("unreachable {}", result.node),
            Event::Joined(node) => format!("joined {}", node.name),
            Event::Left(node) => format!("left {}", node.name),
            Event::Updated(node) => format!("updated {}", node.name),
            Event::Conflict { known, other } => format!("conflict {} {other}", known.name),
            Event::RoundTrip { node, time, payload } => {
                format!("round trip {} {time:?} {payload:?}", node.name)
            }
            Event::User { from, bytes } => format!("user {from} {bytes:?}"),
            Event::Rejected { node, address, reason } => {
                format!("rejected {node} {address}: {reason}")
            }
            Event::LeaveBroadcastDone => "leave broadcast done".to_owned(),
        });
    }

    fn write_ack_payload(&mut self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.payload);
    }

    fn piggyback(&mut self, budget: &mut PacketBudget<'_>, retransmit_limit: u32) {
        self.broadcasts.fill(budget, retransmit_limit, |_| {});
    }

    fn write_state(&mut self, join: bool, out: &mut Vec<u8>) {
        // An arbitrary marker byte and the `join` flag, which tests can recognize.
        out.extend([9, u8::from(join)]);
    }

    fn merge_state(&mut self, _now: Time, _join: bool, bytes: &[u8], _actions: &mut Actions) {
        self.merged.push(bytes.to_vec());
    }
}

/// A packet that the local node has sent.
#[derive(Debug, PartialEq)]
struct Sent {
    to: SocketAddr,
    checksum: bool,
    /// The messages, as `describe` formats them.
    messages: Vec<String>,
}

impl Sent {
    /// Builds the expected value of a packet without a checksum.
    fn new(to: SocketAddr, messages: &[&str]) -> Self {
        let messages = messages.iter().map(|&message| message.to_owned()).collect();
        Self { to, checksum: false, messages }
    }

    fn contains(&self, expected: &str) -> bool {
        self.messages.iter().any(|message| message == expected)
    }
}

/// A kind of message that reports the state of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Update {
    Alive,
    Suspect,
    Dead,
    /// A dead message that the node sends about itself.
    Leave,
}

/// A SWIM node named `own`, with peers whose addresses derive from their names.
struct Fixture {
    swim: Swim,
    delegate: RecordingDelegate,
    actions: Actions,
    now: Time,
}

/// Node `a` is at 10.0.0.1:8301, `b` at 10.0.0.2:8301, and so on. Only the first letter of the name
/// counts.
fn address_of(name: &str) -> SocketAddr {
    let last = name.bytes().next().unwrap() - b'a' + 1;
    SocketAddr::from(([10, 0, 0, last], 8301))
}

fn node(name: &str) -> Node {
    Node { name: name.into(), address: address_of(name), meta: [].into(), versions: Versions::OWN }
}

fn alive(name: &str, incarnation: u32) -> Alive<'_> {
    Alive { incarnation, node: name, address: address_of(name), meta: &[], versions: Versions::OWN }
}

fn accusation<'a>(node: &'a str, incarnation: u32, from: &'a str) -> Accusation<'a> {
    Accusation { incarnation, node, from }
}

/// Builds a received push/pull that lists `nodes`, each as its name, incarnation and state.
fn push_pull_input<'a>(nodes: &[(&'a str, u32, SwimState)], join: bool) -> Input<'a> {
    let nodes = nodes.iter().map(|&(name, incarnation, state)| PushPullNode {
        name,
        address: address_of(name),
        meta: &[],
        incarnation,
        state: state as u8,
        versions: Versions::OWN,
    });
    let remote = PushPull { join, nodes: nodes.collect(), user_state: b"above" };
    Input::PushPull { from: address_of("z"), remote }
}

/// Splits a packet's payload into its messages.
fn parts(payload: &[u8]) -> Vec<&[u8]> {
    // A compound message has a count, a two-byte length for each part, then the parts.
    let [COMPOUND, count, rest @ ..] = payload else {
        return vec![payload];
    };
    let (lengths, mut bodies) = rest.split_at(2 * usize::from(*count));

    let mut parts = Vec::new();
    for length in lengths.chunks(2) {
        let (part, rest) = bodies.split_at(usize::from(u16::from_be_bytes([length[0], length[1]])));
        parts.push(part);
        bodies = rest;
    }
    assert!(bodies.is_empty());
    parts
}

/// Decodes a message and formats it as the text that tests compare against. A suspect or dead
/// message lists the node, its incarnation and the accuser.
fn describe(bytes: &[u8]) -> Result<String, MessageError> {
    Ok(match Message::decode(bytes)? {
        Message::Ping(ping) => format!("ping {}", ping.node),
        Message::IndirectPing(request) => {
            format!("indirect {} {} {}", request.node, request.target, request.nack)
        }
        Message::Ack(ack) => format!("ack {} {:?}", ack.sequence, ack.payload),
        Message::Nack { sequence } => format!("nack {sequence}"),
        Message::Suspect(claim) => {
            format!("suspect {} {} {}", claim.node, claim.incarnation, claim.from)
        }
        Message::Dead(claim) => format!("dead {} {} {}", claim.node, claim.incarnation, claim.from),
        Message::Alive(alive) => format!("alive {} {}", alive.node, alive.incarnation),
        Message::User(bytes) => format!("user {bytes:?}"),
    })
}

/// Formats each message of a packet.
fn describe_packet(payload: &[u8]) -> Vec<String> {
    parts(payload).into_iter().map(|part| describe(part).unwrap()).collect()
}

impl Fixture {
    fn new(config: SwimConfig) -> Self {
        let seed = 7;
        Self {
            swim: Swim::new(config, node("own"), seed, Time::ZERO),
            delegate: RecordingDelegate::default(),
            actions: Actions::new(),
            now: Time::ZERO,
        }
    }

    /// Creates a pool with these peers, all alive at incarnation 1, and an empty broadcast queue.
    fn with_peers(nodes: &[&str]) -> Self {
        Self::configured(SwimConfig::lan(), nodes)
    }

    /// Like `with_peers`, but with the given configuration.
    fn configured(config: SwimConfig, nodes: &[&str]) -> Self {
        let mut fixture = Self::new(config);
        for name in nodes {
            fixture.receive(Message::Alive(alive(name, 1)));
        }
        fixture.swim.queue.prune(0);
        fixture.delegate.events.clear();
        fixture
    }

    fn handle(&mut self, input: Input<'_>) -> Result<(), SwimError> {
        self.swim.handle(self.now, input, &mut self.delegate, &mut self.actions)
    }

    /// Delivers a message from an address that belongs to no member.
    fn receive(&mut self, message: Message<'_>) {
        self.receive_from("192.0.2.9:9".parse().unwrap(), message);
    }

    fn receive_from(&mut self, from: SocketAddr, message: Message<'_>) {
        self.handle(Input::Packet { from, message }).unwrap();
    }

    /// Delivers an update about `node`. The accuser in a suspect or dead message is `b`.
    fn apply(&mut self, update: Update, node: &str, incarnation: u32) {
        self.receive(match update {
            Update::Alive => Message::Alive(alive(node, incarnation)),
            Update::Suspect => Message::Suspect(accusation(node, incarnation, "b")),
            Update::Dead => Message::Dead(accusation(node, incarnation, "b")),
            Update::Leave => Message::Dead(accusation(node, incarnation, node)),
        });
    }

    /// Delivers the push/pull of a joining peer.
    fn receive_join(&mut self, nodes: &[(&str, u32, SwimState)]) -> Result<(), SwimError> {
        let join = true;
        self.handle(push_pull_input(nodes, join))
    }

    /// Delivers a periodic push/pull.
    fn receive_push_pull(&mut self, nodes: &[(&str, u32, SwimState)]) -> Result<(), SwimError> {
        let join = false;
        self.handle(push_pull_input(nodes, join))
    }

    /// Advances the clock by `time`, ticking at each deadline. Returns the packets sent meanwhile.
    fn advance(&mut self, time: Duration) -> Vec<Sent> {
        let end = self.now + time;
        while self.swim.deadline() <= end {
            self.now = self.now.max(self.swim.deadline());
            self.handle(Input::Tick).unwrap();
        }
        self.now = end;
        self.sent()
    }

    /// Advances the clock until the next probe starts. Returns its target and sequence number.
    fn next_ping(&mut self) -> (Name, u32) {
        for _ in 0..1_000 {
            let before = self.swim.probes.next;
            self.now = self.swim.deadline();
            self.handle(Input::Tick).unwrap();
            // `probes.next` moves whenever a probe starts.
            if self.swim.probes.next != before
                && let Some(running) = self.swim.probes.running()
            {
                return running;
            }
        }
        panic!("no ping in 1,000 ticks");
    }

    /// Takes the packets sent since the last call, and discards all other actions.
    fn sent(&mut self) -> Vec<Sent> {
        let mut sent = Vec::new();
        for OutgoingPacket { to, checksum, payload } in self.actions.packets() {
            assert!(payload.len() <= 1_400);
            sent.push(Sent { to, checksum, messages: describe_packet(payload) });
        }
        self.actions.clear();
        sent
    }

    /// Drains the broadcast queue and returns each message once, in alphabetical order.
    fn take_broadcasts(&mut self) -> Vec<String> {
        let mut bytes = Vec::new();
        let mut lengths = Vec::new();
        let room_for_all = 60_000;
        let mut budget = PacketBudget::new(room_for_all, 0, &mut bytes, &mut lengths);
        // With a retransmit limit of 1, each broadcast leaves the queue once it is packed.
        self.swim.queue.fill(&mut budget, 1, |_| {});
        if lengths.is_empty() {
            return Vec::new();
        }

        let mut packet = Vec::new();
        packet_budget::write_payload(&mut packet, &[], &bytes, &lengths);
        let mut messages = describe_packet(&packet);
        messages.sort();
        messages
    }

    /// Returns the state and incarnation of the node `name`.
    fn state(&self, name: &str) -> Option<(SwimState, u32)> {
        self.swim.find(name).map(|known| (known.state, known.incarnation))
    }

    fn incarnation(&self, name: &str) -> u32 {
        let (_, incarnation) = self.state(name).unwrap();
        incarnation
    }

    /// Takes the events that the delegate has recorded since the last call.
    fn events(&mut self) -> Vec<String> {
        std::mem::take(&mut self.delegate.events)
    }
}

#[test]
fn same_seed_and_inputs_give_the_same_actions() {
    let run = || {
        let mut fixture = Fixture::new(SwimConfig::lan());
        for name in ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j"] {
            fixture.receive(Message::Alive(alive(name, 1)));
        }
        (fixture.advance(Duration::from_secs(60)), fixture.events())
    };

    let (packets, events) = run();

    assert!(packets.len() > 100, "{packets:?}");
    assert!(events.len() > 10, "{events:?}");
    assert_eq!(run(), (packets, events));
}
