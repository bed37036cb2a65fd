//! The messages of streams, as memberlist speaks them: one message each way, then both sides close.

use std::net::SocketAddr;

use herald_base::msgpack::{Reader, Writer, read_map};

use super::fields::{address, meta, name_or_empty, named, versions};
use super::{Ack, MessageError, Ping, Versions, kind};

/// Octets of the user state or of a user message at most; more are refused before they are read.
pub const USER_OCTETS_MAX: usize = 20 << 20;

/// Bounds of the counts that a stream announces; more is refused before anything is read or made
/// for it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    /// Nodes of a push/pull.
    pub(super) nodes: usize,
    /// Octets of the user state, or of a user message.
    pub(super) user_octets: usize,
}

/// The limits of every stream that this node reads.
pub(super) const LIMITS: Limits = Limits {
    nodes: 1 << 20,
    user_octets: USER_OCTETS_MAX,
};

/// The last state of a node: it has left.
const STATE_MAX: u8 = 3;

/// A node as it stands in a push/pull; borrowed from it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeState<'a> {
    /// Its name.
    pub name: &'a str,
    /// Where it listens. A port of 0 means the receiver's own port.
    pub address: SocketAddr,
    /// What the layer above says of it (tags).
    pub meta: &'a [u8],
    /// Its incarnation.
    pub incarnation: u32,
    /// 0 alive, 1 suspect, 2 dead, 3 left.
    pub state: u8,
    /// What it speaks.
    pub versions: Versions,
}

/// All that one side of a push/pull knows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PushPull<'a> {
    /// Whether the initiator joins.
    pub join: bool,
    /// The nodes it knows.
    pub nodes: Vec<NodeState<'a>>,
    /// State of the layer above.
    pub user_state: &'a [u8],
}

impl PushPull<'_> {
    /// Takes those of these names for dead, whatever the other side says.
    pub fn set_dead(&mut self, names: &[String]) {
        for node in &mut self.nodes {
            if names.iter().any(|name| name == node.name) {
                node.state = 2;
            }
        }
    }
}

/// The message of a stream, unwrapped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamMessage<'a> {
    /// State is exchanged.
    PushPull(PushPull<'a>),
    /// Something of the layer above; no peer sends it.
    User(&'a [u8]),
    /// A ping whose packets got lost.
    Ping(Ping<'a>),
    /// Its answer.
    Ack(Ack<'a>),
    /// The other side could not read ours.
    Error(&'a str),
}

impl<'a> StreamMessage<'a> {
    /// Reads the plain content of a stream (without label, encryption and compression). What
    /// follows it is ignored.
    ///
    /// # Errors
    /// It is no message or beyond a limit.
    pub fn decode(octets: &'a [u8]) -> Result<Self, MessageError> {
        let (kind, body) = octets
            .split_first()
            .ok_or(MessageError("message without a type"))?;
        let reader = &mut Reader::new(body);
        Ok(match *kind {
            kind::PUSH_PULL => Self::PushPull(PushPull::decode(reader)?),
            kind::USER => {
                let octets = read_user_header(reader, LIMITS)?;
                Self::User(reader.take(octets)?)
            }
            kind::PING => Self::Ping(Ping::decode(reader)?),
            kind::ACK => Self::Ack(Ack::decode(reader)?),
            kind::ERROR => {
                read_map!(reader { b"Error" => text = reader.text()?, });
                Self::Error(text)
            }
            _ => return Err(MessageError("message type is not supported on streams")),
        })
    }

    /// Encodes the plain content.
    pub fn to_octets(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.encode(&mut out);
        out
    }

    /// Appends the plain content to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let writer = &mut Writer::old(out);
        match self {
            Self::PushPull(state) => state.encode(writer),
            Self::User(octets) => {
                writer.raw(&[kind::USER]);
                writer.map(1);
                writer.key("UserMsgLen").unsigned(octets.len() as u64);
                writer.raw(octets);
            }
            Self::Ping(ping) => {
                writer.raw(&[kind::PING]);
                ping.encode(writer);
            }
            Self::Ack(ack) => {
                writer.raw(&[kind::ACK]);
                ack.encode(writer);
            }
            Self::Error(text) => {
                writer.raw(&[kind::ERROR]);
                writer.map(1);
                writer.key("Error").text(text);
            }
        }
    }
}

/// The header before the nodes of a push/pull.
#[derive(Clone, Copy, Debug)]
pub(super) struct PushPullHeader {
    pub(super) nodes: usize,
    pub(super) user_octets: usize,
    join: bool,
}

impl PushPullHeader {
    /// Reads it and refuses counts beyond the limits, before anything is read or made for them.
    pub(super) fn decode(reader: &mut Reader<'_>, limits: Limits) -> Result<Self, MessageError> {
        read_map!(reader {
            b"Nodes" => nodes: usize = reader.unsigned()?,
            b"UserStateLen" => user_octets: usize = reader.unsigned()?,
            b"Join" => join = reader.boolean()?,
        });
        if nodes > limits.nodes {
            return Err(MessageError("number of nodes exceeds the limit"));
        }
        if user_octets > limits.user_octets {
            return Err(MessageError("length of the user state exceeds the limit"));
        }
        Ok(Self {
            nodes,
            user_octets,
            join,
        })
    }
}

impl<'a> PushPull<'a> {
    fn decode(reader: &mut Reader<'a>) -> Result<Self, MessageError> {
        let header = PushPullHeader::decode(reader, LIMITS)?;
        // Each node grows the list when it is there; the announced number reserves nothing.
        let mut nodes = Vec::new();
        for _ in 0..header.nodes {
            // Skips a node that is beyond a limit: peers let such nodes in, and one of them must not
            // keep the pool from exchanging the rest.
            nodes.extend(NodeState::decode(&mut Reader::new(reader.raw()?)).ok());
        }
        Ok(Self {
            join: header.join,
            nodes,
            user_state: reader.take(header.user_octets)?,
        })
    }

    fn encode(&self, writer: &mut Writer<'_>) {
        writer.raw(&[kind::PUSH_PULL]);
        writer.map(3);
        writer.key("Join").boolean(self.join);
        writer.key("Nodes").unsigned(self.nodes.len() as u64);
        writer
            .key("UserStateLen")
            .unsigned(self.user_state.len() as u64);
        for node in &self.nodes {
            node.encode(writer);
        }
        writer.raw(self.user_state);
    }
}

impl<'a> NodeState<'a> {
    fn decode(reader: &mut Reader<'a>) -> Result<Self, MessageError> {
        read_map!(reader {
            b"Name" => name = name_or_empty(reader)?,
            b"Addr" => ip = reader.octets()?,
            b"Port" => port = reader.unsigned()?,
            b"Meta" => meta_octets = reader.octets()?,
            b"Incarnation" => incarnation = reader.unsigned()?,
            b"State" => state: u8 = reader.unsigned()?,
            b"Vsn" => spoken = versions(reader)?,
        });
        if state > STATE_MAX {
            return Err(MessageError("state of a node is unknown"));
        }
        Ok(Self {
            name: named(name)?,
            address: address(ip, port)?,
            meta: meta(meta_octets)?,
            incarnation,
            state,
            versions: spoken.unwrap_or(Versions([0; 6])),
        })
    }

    fn encode(&self, writer: &mut Writer<'_>) {
        writer.map(7);
        writer.key("Addr").ip(self.address.ip().to_canonical());
        writer.key("Incarnation").unsigned(self.incarnation);
        writer.key("Meta").octets(self.meta);
        writer.key("Name").text(self.name);
        writer.key("Port").unsigned(self.address.port());
        writer.key("State").unsigned(self.state);
        writer.key("Vsn").octets(&self.versions.0);
    }
}

/// Reads what stands before a user message: how many octets follow.
pub(super) fn read_user_header(
    reader: &mut Reader<'_>,
    limits: Limits,
) -> Result<usize, MessageError> {
    read_map!(reader { b"UserMsgLen" => octets: usize = reader.unsigned()?, });
    if octets > limits.user_octets {
        return Err(MessageError("length of the user message exceeds the limit"));
    }
    Ok(octets)
}
