//! Tests of the serf layer: in isolation on a virtual clock, against messages captured from real
//! agents, and with several nodes connected in memory.

mod messaging;
mod pools;
mod properties;
mod statuses;
mod vectors;

use std::net::SocketAddr;
use std::sync::Arc;

use herald_types::MemberStatus;

use super::layer::SerfLayer;
use super::message::{self, Message, USER};
use super::{LamportTime, MemberChange, Notice, SavedState, SerfConfig, Tags, meta};
use crate::actions::{Actions, OutgoingPacket, Time};
use crate::admission::AdmitAll;
use crate::swim::{self, Delegate, Event, Node, PacketBudget};
use crate::wire::Versions;

/// The `join` argument for a push/pull that is part of a join.
const AS_JOIN: bool = true;
/// The `join` argument for a periodic push/pull.
const AS_PERIODIC: bool = false;
/// The `coalesce` argument for an event that newer events do not supersede.
const NO_COALESCE: bool = false;

/// A serf layer without SWIM, on a virtual clock.
struct Harness {
    layer: SerfLayer,
    now: Time,
    actions: Actions,
}

/// Creates a node at `10.0.0.<number>` with the tag `role=web`.
fn node(name: &str, number: u8) -> Node {
    Node {
        name: name.into(),
        address: address(number),
        meta: meta::encode(&tags(&[("role", "web")])).unwrap().into(),
        versions: Versions::OWN,
    }
}

fn address(number: u8) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, number], 8_301))
}

fn tags(pairs: &[(&str, &str)]) -> Tags {
    pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
}

/// Returns the member changes among `notices`, each with the member's name.
fn member_changes(notices: Vec<Notice>) -> Vec<(MemberChange, String)> {
    notices
        .into_iter()
        .filter_map(|notice| match notice {
            Notice::Member(change, member) => Some((change, member.name)),
            _ => None,
        })
        .collect()
}

/// A serf message that the local node has sent to one address.
#[derive(Debug, PartialEq)]
struct Sent {
    to: SocketAddr,
    /// The message, without memberlist's type byte.
    bytes: Vec<u8>,
}

impl Harness {
    /// Creates a harness whose local node is named `own` and has the address 10.0.0.1.
    fn new() -> Self {
        Self::with_saved_state(&SavedState::default())
    }

    fn with_saved_state(saved_state: &SavedState) -> Self {
        let seed = 7;
        let layer = SerfLayer::new(
            SerfConfig::default(),
            &swim::SwimConfig::lan(),
            &node("own", 1),
            Arc::new(AdmitAll),
            saved_state,
            seed,
            Time::ZERO,
        );
        Self { layer, now: Time::from_secs(1), actions: Actions::new() }
    }

    /// Delivers a SWIM event to the layer.
    fn event(&mut self, event: Event<'_>) {
        self.layer.on_event(self.now, event, &mut self.actions);
    }

    /// Simulates SWIM reporting that the node `name` at `10.0.0.<number>` has joined.
    fn join(&mut self, name: &str, number: u8) {
        self.event(Event::Joined(&node(name, number)));
    }

    /// Simulates SWIM reporting that the node `name` at `10.0.0.<number>` is dead.
    fn die(&mut self, name: &str, number: u8) {
        self.event(Event::Left(&node(name, number)));
    }

    /// Delivers a serf message from a peer.
    fn receive(&mut self, message: &Message<'_>) {
        let mut bytes = Vec::new();
        message.encode(&mut bytes);
        self.receive_bytes(&bytes);
    }

    fn receive_bytes(&mut self, bytes: &[u8]) {
        let from = address(9);
        self.event(Event::User { from, bytes });
    }

    /// Delivers a leave intent, the broadcast that announces that `node` is leaving.
    fn leave_intent(&mut self, node: &str, time: LamportTime) {
        self.receive(&Message::Leave(message::Leave { time, node, prune: false }));
    }

    /// Delivers a leave intent that also requests that `node` be removed from the member list.
    fn prune_intent(&mut self, node: &str, time: LamportTime) {
        self.receive(&Message::Leave(message::Leave { time, node, prune: true }));
    }

    /// Delivers a join intent for `node`.
    fn join_intent(&mut self, node: &str, time: LamportTime) {
        self.receive(&Message::Join(message::Join { time, node }));
    }

    /// Returns a member's status and the Lamport time of its latest intent.
    fn status(&self, name: &str) -> Option<(MemberStatus, LamportTime)> {
        let record = self.layer.members.get(name)?;
        Some((record.status, record.status_time))
    }

    /// Takes the member changes reported since the last call.
    fn changes(&mut self) -> Vec<(MemberChange, String)> {
        member_changes(self.take_notices())
    }

    fn take_notices(&mut self) -> Vec<Notice> {
        std::mem::take(&mut self.actions.notices)
    }

    /// Takes the packets sent since the last call, and discards all other actions.
    fn take_packets(&mut self) -> Vec<Sent> {
        let mut packets = Vec::new();
        for OutgoingPacket { to, checksum, payload } in self.actions.packets() {
            assert!(!checksum, "messages to one node carry no checksum");
            assert_eq!(payload[0], USER);
            packets.push(Sent { to, bytes: payload[1..].to_vec() });
        }
        self.actions.clear();
        packets
    }

    /// Takes as many queued broadcasts as fit in one packet, and returns them without memberlist's
    /// type byte. They are not retransmitted afterwards.
    fn take_broadcasts(&mut self) -> Vec<Vec<u8>> {
        let mut bytes = Vec::new();
        let mut lengths = Vec::new();
        let mut budget = PacketBudget::new(1_400, 0, &mut bytes, &mut lengths);
        // With a retransmit limit of 1, each broadcast leaves its queue once it is packed.
        self.layer.piggyback(&mut budget, 1);

        let mut rest = bytes.as_slice();
        let mut broadcasts = Vec::new();
        for length in lengths {
            let (broadcast, tail) = rest.split_at(length.into());
            assert_eq!(broadcast[0], USER);
            broadcasts.push(broadcast[1..].to_vec());
            rest = tail;
        }
        broadcasts
    }

    /// Advances the clock and runs the timers that are due.
    fn advance(&mut self, time: Time) {
        self.now += time;
        self.layer.tick(self.now, &mut self.actions);
    }
}
