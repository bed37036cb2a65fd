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
use crate::actions::StreamRequest;
use crate::wire::{Accusation, Alive, MessageError, PushPullNode, Versions};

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
                Err(AdmissionError(format!("{name} is not admitted")))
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
            Event::Reachability(it) if it.reachable => format!("reachable {}", it.node),
            Event::Reachability(it) => format!("unreachable {}", it.node),
            Event::Joined(node) => format!("joined {}", node.name),
            Event::Left(node) => format!("left {}", node.name),
            Event::Updated(node) => format!("updated {}", node.name),
            Event::Conflict { known, other } => format!("conflict {} {other}", known.name),
            Event::RoundTrip { node, time, payload } => {
                format!("round trip {} {time:?} {payload:?}", node.name)
            }
            Event::User { from, bytes } => format!("user {from} {bytes:?}"),
            Event::Rejected { node, address, reason: error } => {
                format!("refused {node} {address}: {error}")
            }
            Event::LeaveBroadcastDone => "leave spread".to_owned(),
        });
    }

    fn write_ack_payload(&mut self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.payload);
    }

    fn piggyback(&mut self, budget: &mut PacketBudget<'_>, max_transmits: u32) {
        self.broadcasts.fill(budget, max_transmits, |_| {});
    }

    fn write_state(&mut self, join: bool, out: &mut Vec<u8>) {
        // An arbitrary marker byte and the `join` flag, which tests can recognize.
        out.extend([9, u8::from(join)]);
    }

    fn merge_state(&mut self, _now: Time, _join: bool, bytes: &[u8], _actions: &mut Actions) {
        self.merged.push(bytes.to_vec());
    }
}

/// A sent packet: its destination, checksum flag, and messages as text.
type Sent = (SocketAddr, bool, Vec<String>);

/// A SWIM node named `own`, with peers whose addresses derive from their names.
struct Fixture {
    swim: Swim,
    delegate: RecordingDelegate,
    actions: Actions,
    now: Time,
}

/// Node `a` is at 10.0.0.1:8301, `b` at 10.0.0.2:8301, and so on.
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

/// Splits a packet's payload into its messages.
fn parts(payload: &[u8]) -> Vec<&[u8]> {
    // Type 7 is a compound message: a count, a two-byte length for each part, then the parts.
    if payload.first() != Some(&7) {
        return vec![payload];
    }
    let count = usize::from(payload[1]);
    let (lengths, mut bodies) = payload[2..].split_at(2 * count);
    let mut parts = Vec::new();
    for length in lengths.chunks(2) {
        let (part, rest) = bodies.split_at(usize::from(u16::from_be_bytes([length[0], length[1]])));
        parts.push(part);
        bodies = rest;
    }
    assert!(bodies.is_empty());
    parts
}

/// Decodes a message and formats it as the text that tests compare against. An indirect ping is
/// written as `ask`; a suspect or dead message lists the node, its incarnation and the accuser.
fn describe(bytes: &[u8]) -> Result<String, MessageError> {
    Ok(match Message::decode(bytes)? {
        Message::Ping(ping) => format!("ping {}", ping.node),
        Message::IndirectPing(request) => {
            format!("ask {} {} {}", request.node, request.target, request.nack)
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

impl Fixture {
    fn new(config: SwimConfig) -> Self {
        Self {
            swim: Swim::new(config, node("own"), 7, Time::ZERO),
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
        (self.swim).handle(self.now, input, &mut self.delegate, &mut self.actions)
    }

    /// Delivers a message from an address that belongs to no member.
    fn receive(&mut self, message: Message<'_>) {
        self.receive_from("192.0.2.9:9".parse().unwrap(), message);
    }

    fn receive_from(&mut self, from: SocketAddr, message: Message<'_>) {
        self.handle(Input::Packet { from, message }).unwrap();
    }

    /// Delivers a push/pull that lists `nodes`, each as its name, incarnation and state.
    fn exchange(&mut self, join: bool, nodes: &[(&str, u32, SwimState)]) -> Result<(), SwimError> {
        let nodes = nodes.iter().map(|&(name, incarnation, state)| PushPullNode {
            name,
            address: address_of(name),
            meta: &[],
            incarnation,
            state: state as u8,
            versions: Versions::OWN,
        });
        let remote = PushPull { join, nodes: nodes.collect(), user_state: b"above" };
        let from = address_of("z");
        self.handle(Input::PushPull { from, remote })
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
            if self.swim.probes.next != before
                && let Some(running) = self.swim.probes.running()
            {
                return running;
            }
        }
        panic!("no ping in 1,000 ticks");
    }

    /// Takes the packets sent since the last call.
    fn sent(&mut self) -> Vec<Sent> {
        let packets = self.actions.packets();
        let sent = packets.map(|(to, checksum, payload)| {
            assert!(payload.len() <= 1_400);
            let texts = parts(payload).into_iter().map(|part| describe(part).unwrap());
            (to, checksum, texts.collect())
        });
        let sent = sent.collect();
        self.actions.clear();
        sent
    }

    /// Drains the broadcast queue and returns each message once.
    fn take_broadcasts(&mut self) -> Vec<String> {
        let (mut bytes, mut lengths) = (Vec::new(), Vec::new());
        let mut budget = PacketBudget::new(60_000, 0, &mut bytes, &mut lengths);
        self.swim.queue.fill(&mut budget, 1, |_| {});
        let mut packet = Vec::new();
        packet_budget::write_payload(&mut packet, &[], &bytes, &lengths);
        if lengths.is_empty() {
            return Vec::new();
        }
        let mut texts: Vec<_> = parts(&packet).into_iter().map(|p| describe(p).unwrap()).collect();
        texts.sort();
        texts
    }

    /// Returns the state and incarnation of the node `name`.
    fn state(&self, name: &str) -> Option<(SwimState, u32)> {
        self.swim.find(name).map(|(_, state, incarnation)| (state, incarnation))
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
    let first = run();
    assert!(first.0.len() > 100 && first.1.len() > 10, "{first:?}");
    assert_eq!(first, run());
}
