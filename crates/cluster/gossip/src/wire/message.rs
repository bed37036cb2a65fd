//! The memberlist messages carried in packets: a type byte followed by a msgpack map.
//!
//! Decoding accepts any key order, skips unknown fields and treats missing ones as zero. Encoding
//! sorts the keys, so equal messages produce equal bytes. Like memberlist, it uses the old msgpack
//! dialect, which has one type for both strings and bytes.

use std::net::SocketAddr;

use herald_msgpack::{Reader, Writer, read_map};

use super::fields::{
    SourceFields, decode_address, name_or_empty, read_versions, require_name, validate_meta,
};
use super::{MessageError, kind};

pub use super::fields::{PingSource, Versions};

/// One message of a packet, borrowing from it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::EnumDiscriminants, strum::VariantNames)]
#[strum(serialize_all = "snake_case")]
#[strum_discriminants(name(MessageType), vis(pub(crate)))]
pub enum Message<'a> {
    /// Checks whether a node is alive.
    Ping(Ping<'a>),
    /// A request for a node to ping another.
    IndirectPing(IndirectPing<'a>),
    /// Acknowledges a ping.
    Ack(Ack<'a>),
    /// Reports that an indirect ping was not acked.
    Nack {
        /// The sequence number of the indirect ping.
        sequence: u32,
    },
    /// Reports that a node may be dead.
    Suspect(Accusation<'a>),
    /// Reports that a node is alive, and its address.
    Alive(Alive<'a>),
    /// Reports that a node is dead. If the node sent the message about itself, it has left.
    Dead(Accusation<'a>),
    /// An opaque message for serf, the layer above memberlist.
    User(&'a [u8]),
}

/// Checks whether `node` is alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ping<'a> {
    /// The sequence number, echoed in the ack.
    pub sequence: u32,
    /// Name of the target; empty matches any receiver.
    pub node: &'a str,
    /// The sender. Old peers omit it.
    pub source: Option<PingSource<'a>>,
}

/// A request for the receiver to ping `node` at `target`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IndirectPing<'a> {
    /// The sequence number, echoed in the ack.
    pub sequence: u32,
    /// The address of `node`.
    pub target: SocketAddr,
    /// Name of the target.
    pub node: &'a str,
    /// Whether the sender wants a [`Message::Nack`] if the target does not ack.
    pub nack: bool,
    /// The sender.
    pub source: Option<PingSource<'a>>,
}

/// Acknowledges a ping.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ack<'a> {
    /// The sequence number of the ping.
    pub sequence: u32,
    /// Optional data from serf: the sender's network coordinate.
    pub payload: &'a [u8],
}

/// The body of a suspect or dead message: one node's claim that a node may be dead, or is dead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Accusation<'a> {
    /// The incarnation of the accused node that the claim applies to. See [`Alive::incarnation`].
    pub incarnation: u32,
    /// Name of the accused node.
    pub node: &'a str,
    /// Name of the accuser.
    pub from: &'a str,
}

/// Announces that a node is alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Alive<'a> {
    /// A counter that the node increases each time it updates its state or refutes an accusation.
    pub incarnation: u32,
    /// The node's name.
    pub node: &'a str,
    /// The node's address. Port 0 means the receiver's own port.
    pub address: SocketAddr,
    /// Metadata from serf (the encoded tags), at most 512 bytes.
    pub meta: &'a [u8],
    /// The protocol versions that the node supports.
    pub versions: Versions,
}

impl<'a> Message<'a> {
    /// Decodes a type byte and body. Like memberlist, it ignores trailing bytes.
    ///
    /// # Errors
    /// The message is malformed or exceeds a limit.
    pub fn decode(bytes: &'a [u8]) -> Result<Self, MessageError> {
        let (kind, body) = bytes.split_first().ok_or(MessageError::MissingType)?;
        let reader = &mut Reader::new(body);
        Ok(match *kind {
            kind::PING => Self::Ping(Ping::decode(reader)?),
            kind::INDIRECT_PING => Self::IndirectPing(IndirectPing::decode(reader)?),
            kind::ACK => Self::Ack(Ack::decode(reader)?),
            kind::SUSPECT => Self::Suspect(Accusation::decode(reader)?),
            kind::ALIVE => Self::Alive(Alive::decode(reader)?),
            kind::DEAD => Self::Dead(Accusation::decode(reader)?),
            kind::USER if body.is_empty() => return Err(MessageError::EmptyUserMessage),
            kind::USER => Self::User(body),
            kind::NACK => {
                read_map!(reader { b"SeqNo" => sequence = reader.unsigned()?, });
                Self::Nack { sequence }
            }
            _ => return Err(MessageError::UnsupportedOnPackets),
        })
    }

    /// Appends the type byte and body to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.push(self.kind());
        let writer = &mut Writer::old_dialect(out);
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
            Self::User(bytes) => writer.raw(bytes),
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
            // `..source` passes the remaining keys to `SourceFields::read`.
            ..source
        });
        Ok(Self { sequence, node, source: source.source()? })
    }

    /// Writes the body.
    pub(super) fn encode(&self, writer: &mut Writer<'_>) {
        writer.map(2 + PingSource::field_count(self.source.as_ref()));
        writer.key("Node").string(self.node);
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
            b"Target" => target = reader.bytes()?,
            b"Port" => port = reader.unsigned()?,
            b"Node" => node = name_or_empty(reader)?,
            b"Nack" => nack = reader.boolean()?,
            ..source
        });
        Ok(Self {
            sequence,
            target: decode_address(target, port)?,
            node: require_name(node)?,
            nack,
            source: source.source()?,
        })
    }

    fn encode(&self, writer: &mut Writer<'_>) {
        writer.map(5 + PingSource::field_count(self.source.as_ref()));
        writer.key("Nack").boolean(self.nack);
        writer.key("Node").string(self.node);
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
            b"Payload" => payload = reader.bytes()?,
        });
        Ok(Self { sequence, payload })
    }

    /// Writes the body. An empty payload is encoded as nil, as in Go.
    pub(super) fn encode(&self, writer: &mut Writer<'_>) {
        writer.map(2);
        writer.key("Payload").bytes_or_nil(self.payload);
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
        Ok(Self { incarnation, node: require_name(node)?, from: require_name(from)? })
    }

    fn encode(&self, writer: &mut Writer<'_>) {
        writer.map(3);
        writer.key("From").string(self.from);
        writer.key("Incarnation").unsigned(self.incarnation);
        writer.key("Node").string(self.node);
    }
}

impl<'a> Alive<'a> {
    fn decode(reader: &mut Reader<'a>) -> Result<Self, MessageError> {
        read_map!(reader {
            b"Incarnation" => incarnation = reader.unsigned()?,
            b"Node" => node = name_or_empty(reader)?,
            b"Addr" => ip = reader.bytes()?,
            b"Port" => port = reader.unsigned()?,
            b"Meta" => meta_bytes = reader.bytes()?,
            b"Vsn" => versions = read_versions(reader)?,
        });
        let versions = versions.ok_or(MessageError::MissingVersions)?;
        // No peer can communicate with a node whose version range is empty.
        let Versions([min, max, ..]) = versions;
        if min == 0 || max == 0 || min > max {
            return Err(MessageError::VersionRange);
        }
        Ok(Self {
            incarnation,
            node: require_name(node)?,
            address: decode_address(ip, port)?,
            meta: validate_meta(meta_bytes)?,
            versions,
        })
    }

    fn encode(&self, writer: &mut Writer<'_>) {
        writer.map(6);
        writer.key("Addr").ip(self.address.ip().to_canonical());
        writer.key("Incarnation").unsigned(self.incarnation);
        writer.key("Meta").bytes(self.meta);
        writer.key("Node").string(self.node);
        writer.key("Port").unsigned(self.address.port());
        writer.key("Vsn").bytes(&self.versions.0);
    }
}
