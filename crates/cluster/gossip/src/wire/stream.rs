//! The memberlist messages carried over streams (TCP connections): one message each way, then both
//! sides close. As in memberlist, "user" state and messages are those of the layer above, serf.

use std::net::SocketAddr;

use herald_msgpack::{Reader, Writer, read_map};

use super::fields::{decode_address, name_or_empty, read_versions, require_name, validate_meta};
use super::{Ack, MessageError, Ping, Versions, kind};
use crate::node::SwimState;

/// Maximum size of the user state or a user message. Larger ones are rejected before they are read.
pub const MAX_USER_BYTES: usize = 20 << 20;

/// Limits on the counts that a stream announces. Larger counts are rejected before anything is read
/// or allocated.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    /// Nodes of a push/pull.
    pub(super) nodes: usize,
    /// Size in bytes of the user state or a user message.
    pub(super) user_bytes: usize,
}

/// The limits of every stream that this node reads.
pub(super) const LIMITS: Limits = Limits { nodes: 1 << 20, user_bytes: MAX_USER_BYTES };

/// The highest valid value of a node's state.
const MAX_STATE: u8 = SwimState::Left as u8;

/// A node's entry in a push/pull, borrowing from it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PushPullNode<'a> {
    /// The node's name.
    pub name: &'a str,
    /// The node's address. Port 0 means the receiver's own port.
    pub address: SocketAddr,
    /// Metadata from the layer above (tags).
    pub meta: &'a [u8],
    /// The node's incarnation number, which the node raises to refute a claim that it is suspect or
    /// dead.
    pub incarnation: u32,
    /// 0 alive, 1 suspect, 2 dead, 3 left.
    pub state: u8,
    /// The protocol versions that the node supports.
    pub versions: Versions,
}

/// One side of a push/pull, in which two nodes send each other their full state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PushPull<'a> {
    /// Whether the initiator is joining.
    pub join: bool,
    /// The nodes that the sender knows about.
    pub nodes: Vec<PushPullNode<'a>>,
    /// State of the layer above.
    pub user_state: &'a [u8],
}

impl PushPull<'_> {
    /// Marks the named nodes as dead, whatever the sender reported.
    pub fn mark_dead(&mut self, names: &[String]) {
        for node in &mut self.nodes {
            if names.iter().any(|name| name == node.name) {
                node.state = SwimState::Dead as u8;
            }
        }
    }
}

/// The message of a stream, with its framing removed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamMessage<'a> {
    /// A full state exchange.
    PushPull(PushPull<'a>),
    /// A message for the layer above. No peer is known to send it.
    User(&'a [u8]),
    /// A fallback ping, sent when UDP pings are lost.
    Ping(Ping<'a>),
    /// The ack of such a ping.
    Ack(Ack<'a>),
    /// The peer could not read this node's message.
    Error(&'a str),
}

impl<'a> StreamMessage<'a> {
    /// Decodes the plaintext content of a stream, without label, encryption or compression.
    /// Trailing bytes are ignored.
    ///
    /// # Errors
    /// The message is malformed or exceeds a limit.
    pub fn decode(bytes: &'a [u8]) -> Result<Self, MessageError> {
        let (kind, body) = bytes.split_first().ok_or(MessageError::MissingType)?;
        let reader = &mut Reader::new(body);
        Ok(match *kind {
            kind::PUSH_PULL => Self::PushPull(PushPull::decode(reader)?),
            kind::USER => {
                let bytes = read_user_header(reader, LIMITS)?;
                Self::User(reader.take(bytes)?)
            }
            kind::PING => Self::Ping(Ping::decode(reader)?),
            kind::ACK => Self::Ack(Ack::decode(reader)?),
            kind::ERROR => {
                read_map!(reader { b"Error" => text = reader.string()?, });
                Self::Error(text)
            }
            _ => return Err(MessageError::UnsupportedOnStreams),
        })
    }

    /// Returns the encoded plaintext content.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.encode(&mut out);
        out
    }

    /// Appends the plaintext content to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let writer = &mut Writer::old_dialect(out);
        match self {
            Self::PushPull(state) => state.encode(writer),
            Self::User(bytes) => {
                writer.raw(&[kind::USER]);
                writer.map(1);
                writer.key("UserMsgLen").unsigned(bytes.len() as u64);
                writer.raw(bytes);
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
                writer.key("Error").string(text);
            }
        }
    }
}

/// The header before the nodes of a push/pull.
#[derive(Clone, Copy, Debug)]
pub(super) struct PushPullHeader {
    pub(super) nodes: usize,
    pub(super) user_bytes: usize,
    join: bool,
}

impl PushPullHeader {
    /// Decodes the header, rejecting counts beyond the limits before anything is read or allocated
    /// for them.
    pub(super) fn decode(reader: &mut Reader<'_>, limits: Limits) -> Result<Self, MessageError> {
        read_map!(reader {
            b"Nodes" => nodes: usize = reader.unsigned()?,
            b"UserStateLen" => user_bytes: usize = reader.unsigned()?,
            b"Join" => join = reader.boolean()?,
        });
        if nodes > limits.nodes {
            return Err(MessageError::TooManyNodes);
        }
        if user_bytes > limits.user_bytes {
            return Err(MessageError::UserStateTooLong);
        }
        Ok(Self { nodes, user_bytes, join })
    }
}

impl<'a> PushPull<'a> {
    fn decode(reader: &mut Reader<'a>) -> Result<Self, MessageError> {
        let header = PushPullHeader::decode(reader, LIMITS)?;
        // Do not reserve from the announced count, which the peer controls.
        let mut nodes = Vec::new();
        for _ in 0..header.nodes {
            let entry = reader.raw()?;
            // Skip a node that is invalid or exceeds a limit. Other implementations admit such
            // nodes, and one of them must not make the whole exchange fail.
            if let Ok(node) = PushPullNode::decode(&mut Reader::new(entry)) {
                nodes.push(node);
            }
        }
        let user_state = reader.take(header.user_bytes)?;
        Ok(Self { join: header.join, nodes, user_state })
    }

    fn encode(&self, writer: &mut Writer<'_>) {
        writer.raw(&[kind::PUSH_PULL]);
        writer.map(3);
        writer.key("Join").boolean(self.join);
        writer.key("Nodes").unsigned(self.nodes.len() as u64);
        let user_bytes = self.user_state.len() as u64;
        writer.key("UserStateLen").unsigned(user_bytes);
        for node in &self.nodes {
            node.encode(writer);
        }
        writer.raw(self.user_state);
    }
}

impl<'a> PushPullNode<'a> {
    fn decode(reader: &mut Reader<'a>) -> Result<Self, MessageError> {
        read_map!(reader {
            b"Name" => name = name_or_empty(reader)?,
            b"Addr" => ip = reader.bytes()?,
            b"Port" => port = reader.unsigned()?,
            b"Meta" => meta_bytes = reader.bytes()?,
            b"Incarnation" => incarnation = reader.unsigned()?,
            b"State" => state: u8 = reader.unsigned()?,
            b"Vsn" => versions = read_versions(reader)?,
        });
        if state > MAX_STATE {
            return Err(MessageError::UnknownState);
        }
        Ok(Self {
            name: require_name(name)?,
            address: decode_address(ip, port)?,
            meta: validate_meta(meta_bytes)?,
            incarnation,
            state,
            // Unlike in an alive message, the versions are optional here. Zeros stand for none.
            versions: versions.unwrap_or(Versions([0; 6])),
        })
    }

    fn encode(&self, writer: &mut Writer<'_>) {
        writer.map(7);
        writer.key("Addr").ip(self.address.ip().to_canonical());
        writer.key("Incarnation").unsigned(self.incarnation);
        writer.key("Meta").bytes(self.meta);
        writer.key("Name").string(self.name);
        writer.key("Port").unsigned(self.address.port());
        writer.key("State").unsigned(self.state);
        writer.key("Vsn").bytes(&self.versions.0);
    }
}

/// Decodes the header of a user message and returns the length that follows.
pub(super) fn read_user_header(
    reader: &mut Reader<'_>,
    limits: Limits,
) -> Result<usize, MessageError> {
    read_map!(reader { b"UserMsgLen" => bytes: usize = reader.unsigned()?, });
    if bytes > limits.user_bytes {
        return Err(MessageError::UserMessageTooLong);
    }
    Ok(bytes)
}
