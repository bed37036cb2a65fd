//! The messages of packets, as memberlist speaks them: an octet for the type, then a map.
//!
//! Maps are read by name, in any order: unknown fields are skipped, missing ones are zero. They are
//! written with their keys in order, in the old dialect, so that equal messages are equal octets.

use std::net::SocketAddr;

use herald_base::msgpack::{Reader, Writer, read_map};

use super::fields::{SourceFields, address, meta, name_or_empty, named, versions};
use super::{MessageError, kind};

/// Protocol versions of a node: of memberlist (least, greatest, spoken), then of serf.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Versions(pub [u8; 6]);

impl Versions {
    /// What this program speaks.
    pub const OWN: Self = Self([1, 5, 2, 2, 5, 4]);
}

/// One message of a packet, borrowed from it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::EnumDiscriminants, strum::VariantNames)]
#[strum(serialize_all = "snake_case")]
#[strum_discriminants(name(MessageType), vis(pub(crate)))]
pub enum Message<'a> {
    /// Asks a node whether it lives.
    Ping(Ping<'a>),
    /// Asks a node to ping another.
    IndirectPing(IndirectPing<'a>),
    /// Answers a ping.
    Ack(Ack<'a>),
    /// Says that an indirect ping has had no answer.
    Nack {
        /// Of the indirect ping.
        sequence: u32,
    },
    /// Says that a node may be dead.
    Suspect(Accusation<'a>),
    /// Says that a node lives, and where.
    Alive(Alive<'a>),
    /// Says that a node is dead, or has left if it says so itself.
    Dead(Accusation<'a>),
    /// Something of the layer above.
    User(&'a [u8]),
}

/// The sender of a ping, to which the answer goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Source<'a> {
    /// Where the answer is to go.
    pub address: SocketAddr,
    /// Name of the asking node; empty if it does not say.
    pub node: &'a str,
}

/// Asks `node` whether it lives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ping<'a> {
    /// Comes back in the answer.
    pub sequence: u32,
    /// Name of the target; empty matches any receiver.
    pub node: &'a str,
    /// The sender; old peers do not say.
    pub source: Option<Source<'a>>,
}

/// Asks the receiver to ping `node` at `target`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IndirectPing<'a> {
    /// Comes back in the answer.
    pub sequence: u32,
    /// Where `node` is.
    pub target: SocketAddr,
    /// Name of the target.
    pub node: &'a str,
    /// Whether the asker wants to be told of a failure.
    pub nack: bool,
    /// The sender.
    pub source: Option<Source<'a>>,
}

/// Answers a ping.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ack<'a> {
    /// Of the ping.
    pub sequence: u32,
    /// What the layer above adds (a coordinate); empty for none.
    pub payload: &'a [u8],
}

/// Says something of another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Accusation<'a> {
    /// Incarnation that is meant.
    pub incarnation: u32,
    /// Name of the accused node.
    pub node: &'a str,
    /// Name of the accuser.
    pub from: &'a str,
}

/// Says that a node lives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Alive<'a> {
    /// Grows with each thing that the node says of itself.
    pub incarnation: u32,
    /// Its name.
    pub node: &'a str,
    /// Where it listens. A port of 0 means the receiver's own port.
    pub address: SocketAddr,
    /// What the layer above says of it (tags), at most 512 octets.
    pub meta: &'a [u8],
    /// What it speaks.
    pub versions: Versions,
}

impl<'a> Message<'a> {
    /// Reads a whole message: type octet and body. What follows the body is ignored, as peers do.
    ///
    /// # Errors
    /// It is none, or is beyond a limit.
    pub fn decode(octets: &'a [u8]) -> Result<Self, MessageError> {
        let (kind, body) = octets
            .split_first()
            .ok_or(MessageError("message without a type"))?;
        let reader = &mut Reader::new(body);
        Ok(match *kind {
            kind::PING => Self::Ping(Ping::decode(reader)?),
            kind::INDIRECT_PING => Self::IndirectPing(IndirectPing::decode(reader)?),
            kind::ACK => Self::Ack(Ack::decode(reader)?),
            kind::SUSPECT => Self::Suspect(Accusation::decode(reader)?),
            kind::ALIVE => Self::Alive(Alive::decode(reader)?),
            kind::DEAD => Self::Dead(Accusation::decode(reader)?),
            kind::USER if body.is_empty() => return Err(MessageError("user message is empty")),
            kind::USER => Self::User(body),
            kind::NACK => {
                read_map!(reader { b"SeqNo" => sequence = reader.unsigned()?, });
                Self::Nack { sequence }
            }
            _ => return Err(MessageError("message type is not supported on packets")),
        })
    }

    /// Appends type octet and body to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.push(self.kind());
        let writer = &mut Writer::old(out);
        match self {
            Self::Ping(ping) => ping.encode(writer),
            Self::IndirectPing(ping) => ping.encode(writer),
            Self::Ack(ack) => ack.encode(writer),
            Self::Nack { sequence } => {
                writer.map(1);
                writer.key("SeqNo").unsigned(*sequence);
            }
            Self::Suspect(accusation) | Self::Dead(accusation) => accusation.encode(writer),
            Self::Alive(alive) => alive.encode(writer),
            Self::User(octets) => writer.raw(octets),
        }
    }

    fn kind(&self) -> u8 {
        match self {
            Self::Ping(_) => kind::PING,
            Self::IndirectPing(_) => kind::INDIRECT_PING,
            Self::Ack(_) => kind::ACK,
            Self::Nack { .. } => kind::NACK,
            Self::Suspect(_) => kind::SUSPECT,
            Self::Alive(_) => kind::ALIVE,
            Self::Dead(_) => kind::DEAD,
            Self::User(_) => kind::USER,
        }
    }
}

impl<'a> Ping<'a> {
    /// Reads the body.
    pub(super) fn decode(reader: &mut Reader<'a>) -> Result<Self, MessageError> {
        let mut source = SourceFields::default();
        read_map!(reader {
            b"SeqNo" => sequence = reader.unsigned()?,
            b"Node" => node = name_or_empty(reader)?,
            ..source
        });
        Ok(Self {
            sequence,
            node,
            source: source.source()?,
        })
    }

    /// Writes the body.
    pub(super) fn encode(&self, writer: &mut Writer<'_>) {
        writer.map(2 + Source::pairs(self.source.as_ref()));
        writer.key("Node").text(self.node);
        writer.key("SeqNo").unsigned(self.sequence);
        if let Some(source) = &self.source {
            source.write(writer);
        }
    }
}

impl<'a> IndirectPing<'a> {
    fn decode(reader: &mut Reader<'a>) -> Result<Self, MessageError> {
        let mut source = SourceFields::default();
        read_map!(reader {
            b"SeqNo" => sequence = reader.unsigned()?,
            b"Target" => target = reader.octets()?,
            b"Port" => port = reader.unsigned()?,
            b"Node" => node = name_or_empty(reader)?,
            b"Nack" => nack = reader.boolean()?,
            ..source
        });
        Ok(Self {
            sequence,
            target: address(target, port)?,
            node: named(node)?,
            nack,
            source: source.source()?,
        })
    }

    fn encode(&self, writer: &mut Writer<'_>) {
        writer.map(5 + Source::pairs(self.source.as_ref()));
        writer.key("Nack").boolean(self.nack);
        writer.key("Node").text(self.node);
        writer.key("Port").unsigned(self.target.port());
        writer.key("SeqNo").unsigned(self.sequence);
        if let Some(source) = &self.source {
            source.write(writer);
        }
        writer.key("Target").ip(self.target.ip().to_canonical());
    }
}

impl<'a> Ack<'a> {
    /// Reads the body.
    pub(super) fn decode(reader: &mut Reader<'a>) -> Result<Self, MessageError> {
        read_map!(reader {
            b"SeqNo" => sequence = reader.unsigned()?,
            b"Payload" => payload = reader.octets()?,
        });
        Ok(Self { sequence, payload })
    }

    /// Writes the body. No payload is nil, as Go writes it.
    pub(super) fn encode(&self, writer: &mut Writer<'_>) {
        writer.map(2);
        writer.key("Payload").octets_or_nil(self.payload);
        writer.key("SeqNo").unsigned(self.sequence);
    }
}

impl<'a> Accusation<'a> {
    fn decode(reader: &mut Reader<'a>) -> Result<Self, MessageError> {
        read_map!(reader {
            b"Incarnation" => incarnation = reader.unsigned()?,
            b"Node" => node = name_or_empty(reader)?,
            b"From" => from = name_or_empty(reader)?,
        });
        Ok(Self {
            incarnation,
            node: named(node)?,
            from: named(from)?,
        })
    }

    fn encode(&self, writer: &mut Writer<'_>) {
        writer.map(3);
        writer.key("From").text(self.from);
        writer.key("Incarnation").unsigned(self.incarnation);
        writer.key("Node").text(self.node);
    }
}

impl<'a> Alive<'a> {
    fn decode(reader: &mut Reader<'a>) -> Result<Self, MessageError> {
        read_map!(reader {
            b"Incarnation" => incarnation = reader.unsigned()?,
            b"Node" => node = name_or_empty(reader)?,
            b"Addr" => ip = reader.octets()?,
            b"Port" => port = reader.unsigned()?,
            b"Meta" => meta_octets = reader.octets()?,
            b"Vsn" => spoken = versions(reader)?,
        });
        let spoken = spoken.ok_or(MessageError("alive message without versions"))?;
        // A node that speaks nothing cannot be talked to.
        let Versions([least, greatest, ..]) = spoken;
        if least == 0 || greatest == 0 || least > greatest {
            return Err(MessageError("bad protocol versions"));
        }
        Ok(Self {
            incarnation,
            node: named(node)?,
            address: address(ip, port)?,
            meta: meta(meta_octets)?,
            versions: spoken,
        })
    }

    fn encode(&self, writer: &mut Writer<'_>) {
        writer.map(6);
        writer.key("Addr").ip(self.address.ip().to_canonical());
        writer.key("Incarnation").unsigned(self.incarnation);
        writer.key("Meta").octets(self.meta);
        writer.key("Node").text(self.node);
        writer.key("Port").unsigned(self.address.port());
        writer.key("Vsn").octets(&self.versions.0);
    }
}
