//! The state of the scripted members and their messages, without I/O.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use uuid::Uuid;

use herald_gossip::swim::SwimState;
use herald_gossip::wire::{
    Accusation, Ack, Alive, Message, PushPull, PushPullNode, StreamMessage, Versions,
};
use herald_msgpack::Writer;

/// The address of member 0. The others follow it, below the range of `Bench::new_address`.
const FIRST_IP: u32 = Ipv4Addr::new(127, 30, 0, 1).to_bits();
const NAME_PREFIX: &str = "production-worker-";

// The first bytes of serf's encodings, which the gossip crate does not export.
const SERF_LEAVE: u8 = 0;
const SERF_STATE: u8 = 2;
const SERF_TAGS: u8 = 0xff;

// The Lamport times of every member's intents.
const JOIN_TIME: u64 = 1;
const LEAVE_TIME: u64 = 2;

pub(super) struct PoolState {
    pub(super) members: Vec<Member>,
    pub(super) accusations: AccusationCounts,
}

/// The accusations that live members have refuted.
#[derive(Clone, Copy, Default)]
pub(super) struct AccusationCounts {
    pub(super) suspect: usize,
    pub(super) dead: usize,
}

pub(super) struct Member {
    pub(super) address: SocketAddr,
    name: String,
    id: Uuid,
    meta: Vec<u8>,
    incarnation: u32,
    state: SwimState,
}

impl PoolState {
    pub(super) fn new(count: u16, port: u16) -> Self {
        let members = (0..count).map(|number| Member::new(number, port)).collect();
        Self { members, accusations: AccusationCounts::default() }
    }

    pub(super) fn is_alive_at(&self, ip: IpAddr) -> bool {
        let IpAddr::V4(ip) = ip else { return false };
        let member = self.members.get(ip.to_bits().wrapping_sub(FIRST_IP) as usize);
        member.is_some_and(|member| member.state == SwimState::Alive)
    }

    /// Returns the response to one message of a packet, if it gets any.
    pub(super) fn respond(&mut self, message: Message<'_>) -> Option<Vec<u8>> {
        let ack = |sequence| encode(Message::Ack(Ack { sequence, payload: &[] }));
        match message {
            Message::Ping(ping) if self.find_alive(ping.node).is_some() => Some(ack(ping.sequence)),
            Message::IndirectPing(ping) if self.is_alive_at(ping.target.ip()) => {
                Some(ack(ping.sequence))
            }
            Message::IndirectPing(ping) if ping.nack => {
                Some(encode(Message::Nack { sequence: ping.sequence }))
            }
            Message::Suspect(accusation) | Message::Dead(accusation) => {
                let number = self.find_alive(accusation.node)?;
                let member = &mut self.members[number];
                // A retransmitted accusation is refuted again, but counted only once.
                if accusation.incarnation >= member.incarnation {
                    member.incarnation = accusation.incarnation + 1;
                    if matches!(message, Message::Dead(_)) {
                        self.accusations.dead += 1;
                    } else {
                        self.accusations.suspect += 1;
                    }
                }
                Some(member.alive_message())
            }
            _ => None,
        }
    }

    /// Encodes the response to a push/pull. It lists only the scripted members.
    pub(super) fn encode_push_pull(&self, join: bool) -> Vec<u8> {
        let mut user_state = vec![SERF_STATE];
        let mut writer = Writer::old_dialect(&mut user_state);
        writer.map(3);
        writer.key("LTime").unsigned(LEAVE_TIME + 1);
        let left = self.members.iter().filter(|member| member.state == SwimState::Left);
        writer.key("LeftMembers").array(left.clone().count());
        for member in left {
            writer.string(&member.name);
        }

        let mut nodes = Vec::new();
        writer.key("StatusLTimes").map(self.members.len());
        for member in &self.members {
            let time = if member.state == SwimState::Left { LEAVE_TIME } else { JOIN_TIME };
            writer.key(&member.name).unsigned(time);
            nodes.push(PushPullNode {
                name: &member.name,
                address: member.address,
                meta: &member.meta,
                incarnation: member.incarnation,
                state: member.state as u8,
                versions: Versions::OWN,
            });
        }
        StreamMessage::PushPull(PushPull { join, nodes, user_state: &user_state }).to_bytes()
    }

    fn find_alive(&self, name: &str) -> Option<usize> {
        let number: usize = name.strip_prefix(NAME_PREFIX)?.parse().ok()?;
        (self.members.get(number)?.state == SwimState::Alive).then_some(number)
    }
}

impl Member {
    fn new(number: u16, port: u16) -> Self {
        let id = Uuid::new_v4();
        Self {
            address: SocketAddr::from((Ipv4Addr::from_bits(FIRST_IP + u32::from(number)), port)),
            name: member_name(usize::from(number)),
            id,
            meta: encode_tags(id, 1),
            incarnation: 1,
            state: SwimState::Alive,
        }
    }

    /// Changes the version in the tags, as an upgrade does. Returns the message that announces it.
    pub(super) fn change_tags(&mut self) -> Vec<u8> {
        self.incarnation += 1;
        self.meta = encode_tags(self.id, self.incarnation);
        self.alive_message()
    }

    /// Sets the state to `Dead` or `Left`. Returns the messages that announce it.
    pub(super) fn stop(&mut self, state: SwimState) -> Vec<Vec<u8>> {
        self.state = state;
        let accusation =
            Accusation { incarnation: self.incarnation, node: &self.name, from: &self.name };
        if state == SwimState::Dead {
            return vec![encode(Message::Dead(Accusation { from: "observer", ..accusation }))];
        }

        let mut intent = vec![SERF_LEAVE];
        let mut writer = Writer::old_dialect(&mut intent);
        writer.map(2);
        writer.key("LTime").unsigned(LEAVE_TIME);
        writer.key("Node").string(&self.name);
        // The receiver handles the last message first, and the intent should precede the death.
        vec![encode(Message::Dead(accusation)), encode(Message::User(&intent))]
    }

    fn alive_message(&self) -> Vec<u8> {
        encode(Message::Alive(Alive {
            incarnation: self.incarnation,
            node: &self.name,
            address: self.address,
            meta: &self.meta,
            versions: Versions::OWN,
        }))
    }
}

pub(super) fn member_name(number: usize) -> String {
    format!("{NAME_PREFIX}{number:05}")
}

/// Encodes the tags of a client agent.
fn encode_tags(id: Uuid, patch_version: u32) -> Vec<u8> {
    let id = id.to_string();
    let implementation = format!("herald/0.2.{patch_version}");
    let tags = [
        ("acls", "0"),
        ("build", "1.8.7:herald"),
        ("dc", "dc1"),
        ("id", id.as_str()),
        ("impl", implementation.as_str()),
        ("role", "node"),
        ("segment", ""),
        ("vsn", "2"),
        ("vsn_max", "3"),
        ("vsn_min", "2"),
    ];
    let mut meta = vec![SERF_TAGS];
    let mut writer = Writer::old_dialect(&mut meta);
    writer.map(tags.len());
    for (key, value) in tags {
        writer.key(key).string(value);
    }
    meta
}

fn encode(message: Message<'_>) -> Vec<u8> {
    let mut bytes = Vec::new();
    message.encode(&mut bytes);
    bytes
}
