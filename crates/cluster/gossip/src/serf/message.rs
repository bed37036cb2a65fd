//! The wire format of serf messages: a type byte, then a map with sorted keys in the old msgpack
//! dialect, which has no separate type for binary data. Decoding borrows from the input, accepts
//! any key order and both the old and the current dialect, and skips unknown keys.

use std::net::SocketAddr;

use herald_msgpack::{ReadError, Reader, Writer, read_map};

use super::LamportTime;
use crate::wire::{self, is_valid_name};

/// The type byte that marks a memberlist message as a user message. It precedes every serf message.
pub(super) const USER: u8 = 8;

// The type bytes of serf messages.
const LEAVE: u8 = 0;
const JOIN: u8 = 1;
/// The type byte of the serf state in a push/pull.
pub(super) const STATE: u8 = 2;
const EVENT: u8 = 3;
const QUERY: u8 = 4;
const RESPONSE: u8 = 5;
const RELAY: u8 = 9;

/// Maximum size of a received message, far above anything that fits in a packet.
const MAX_BYTES: usize = 9 * 1_024;

/// Query flag: every recipient acknowledges immediately.
pub(super) const FLAG_ACKNOWLEDGE: u32 = 1;
/// Query flag: do not rebroadcast.
pub(super) const FLAG_NO_BROADCAST: u32 = 2;
/// Response flag: this is only an acknowledgement.
const FLAG_ACKNOWLEDGEMENT: u32 = 1;

/// The bytes are not a valid serf message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum MessageError {
    #[error("message is empty")]
    Empty,
    #[error("message has {bytes} bytes, at most {MAX_BYTES} are accepted")]
    TooLarge { bytes: usize },
    #[error("message type {0} is not known")]
    Type(u8),
    #[error(transparent)]
    Body(#[from] ReadError),
    #[error("{0} is not valid")]
    Field(&'static str),
}

/// A serf message that borrows from its encoded bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Message<'a> {
    Leave(Leave<'a>),
    Join(Join<'a>),
    Event(Event<'a>),
    Query(Query<'a>),
    Response(QueryResponse<'a>),
    Relay(Relay<'a>),
}

/// A leave intent, which announces that a node is leaving. The node sends it itself, or another
/// node sends it to force the leave.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Leave<'a> {
    pub(super) time: LamportTime,
    pub(super) node: &'a str,
    /// Whether members also remove the node from their lists.
    pub(super) prune: bool,
}

/// A join intent: the node has joined, or refutes a leave.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Join<'a> {
    pub(super) time: LamportTime,
    pub(super) node: &'a str,
}

/// A user event, broadcast to all members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Event<'a> {
    pub(super) time: LamportTime,
    pub(super) name: &'a str,
    pub(super) payload: &'a [u8],
    /// Whether a newer event with the same name supersedes this one.
    pub(super) coalesce: bool,
}

/// A query, broadcast to all members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Query<'a> {
    pub(super) time: LamportTime,
    pub(super) id: u32,
    /// The address to send responses to.
    pub(super) address: SocketAddr,
    /// The sender's name. Old peers leave it empty.
    pub(super) source: &'a str,
    /// Encoded filters. Each starts with its type byte, so none is empty.
    pub(super) filters: Vec<&'a [u8]>,
    pub(super) flags: u32,
    /// Number of other members through which each response is also sent.
    pub(super) relay_factor: u8,
    pub(super) timeout_nanoseconds: u64,
    pub(super) name: &'a str,
    pub(super) payload: &'a [u8],
}

/// One node's response to a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct QueryResponse<'a> {
    /// The Lamport time of the query. Together with `id`, it identifies the query.
    pub(super) time: LamportTime,
    pub(super) id: u32,
    pub(super) from: &'a str,
    /// Whether the response only acknowledges the query.
    pub(super) acknowledgement: bool,
    pub(super) payload: &'a [u8],
}

/// A request to forward a message to the node at `address`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Relay<'a> {
    pub(super) address: SocketAddr,
    /// The destination's name. Old peers leave it empty.
    pub(super) node: &'a str,
    /// The message to forward, with its serf type byte.
    pub(super) inner: &'a [u8],
}

impl<'a> Message<'a> {
    /// Decodes a message whose memberlist type byte has been removed.
    pub(super) fn decode(bytes: &'a [u8]) -> Result<Self, MessageError> {
        if bytes.len() > MAX_BYTES {
            return Err(MessageError::TooLarge { bytes: bytes.len() });
        }

        let (kind, body) = bytes.split_first().ok_or(MessageError::Empty)?;
        let reader = Reader::new(body);
        match *kind {
            LEAVE => read_leave(reader).map(Self::Leave),
            JOIN => read_join(reader).map(Self::Join),
            EVENT => read_event(reader).map(Self::Event),
            QUERY => read_query(reader).map(Self::Query),
            RESPONSE => read_response(reader).map(Self::Response),
            RELAY => read_relay(reader).map(Self::Relay),
            kind => Err(MessageError::Type(kind)),
        }
    }

    /// Appends the message without memberlist's type byte.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Leave(leave) => write_leave(leave, body_writer(LEAVE, out)),
            Self::Join(join) => write_join(join, body_writer(JOIN, out)),
            Self::Event(event) => write_event(event, body_writer(EVENT, out)),
            Self::Query(query) => write_query(query, body_writer(QUERY, out)),
            Self::Response(response) => write_response(response, body_writer(RESPONSE, out)),
            Self::Relay(relay) => write_relay(relay, body_writer(RELAY, out)),
        }
    }

    /// Encodes the message for a packet, including memberlist's type byte.
    pub(super) fn to_packet(&self) -> Vec<u8> {
        let mut bytes = vec![USER];
        self.encode(&mut bytes);
        bytes
    }
}

/// Validates a node name.
fn node_name(name: &str) -> Result<&str, MessageError> {
    if !is_valid_name(name) {
        return Err(MessageError::Field("node name"));
    }
    Ok(name)
}

fn socket_address(bytes: &[u8], port: u16) -> Result<SocketAddr, MessageError> {
    wire::decode_address(bytes, port).map_err(|_| MessageError::Field("address"))
}

/// Appends the type byte `kind` and returns a writer for the body.
pub(super) fn body_writer(kind: u8, out: &mut Vec<u8>) -> Writer<'_> {
    out.push(kind);
    Writer::old_dialect(out)
}

/// Checks the type byte against `kind` and returns a reader for the body.
pub(super) fn body_reader(bytes: &[u8], kind: u8) -> Result<Reader<'_>, MessageError> {
    match bytes {
        [] => Err(MessageError::Empty),
        [first, body @ ..] if *first == kind => Ok(Reader::new(body)),
        [first, ..] => Err(MessageError::Type(*first)),
    }
}

fn read_leave(mut reader: Reader<'_>) -> Result<Leave<'_>, MessageError> {
    read_map!(reader {
        b"LTime" => time = reader.unsigned()?,
        b"Node" => node = reader.string()?,
        b"Prune" => prune = reader.boolean()?,
    });
    let node = node_name(node)?;
    Ok(Leave { time, node, prune })
}

fn write_leave(leave: &Leave<'_>, mut writer: Writer<'_>) {
    writer.map(3);
    writer.key("LTime").unsigned(leave.time);
    writer.key("Node").string(leave.node);
    writer.key("Prune").boolean(leave.prune);
}

fn read_join(mut reader: Reader<'_>) -> Result<Join<'_>, MessageError> {
    read_map!(reader {
        b"LTime" => time = reader.unsigned()?,
        b"Node" => node = reader.string()?,
    });
    let node = node_name(node)?;
    Ok(Join { time, node })
}

fn write_join(join: &Join<'_>, mut writer: Writer<'_>) {
    writer.map(2);
    writer.key("LTime").unsigned(join.time);
    writer.key("Node").string(join.node);
}

fn read_event(mut reader: Reader<'_>) -> Result<Event<'_>, MessageError> {
    read_map!(reader {
        b"LTime" => time = reader.unsigned()?,
        b"Name" => name = reader.string()?,
        b"Payload" => payload = reader.bytes()?,
        b"CC" => coalesce = reader.boolean()?,
    });
    Ok(Event { time, name, payload, coalesce })
}

fn write_event(event: &Event<'_>, mut writer: Writer<'_>) {
    writer.map(4);
    writer.key("CC").boolean(event.coalesce);
    writer.key("LTime").unsigned(event.time);
    writer.key("Name").string(event.name);
    writer.key("Payload").bytes_or_nil(event.payload);
}

fn read_query(mut reader: Reader<'_>) -> Result<Query<'_>, MessageError> {
    read_map!(reader {
        b"LTime" => time = reader.unsigned()?,
        b"ID" => id = reader.unsigned()?,
        b"Addr" => address = reader.bytes()?,
        b"Port" => port = reader.unsigned()?,
        b"SourceNode" => source = reader.string()?,
        b"Filters" => filters = read_filters(&mut reader)?,
        b"Flags" => flags = reader.unsigned()?,
        b"RelayFactor" => relay_factor = reader.unsigned()?,
        b"Timeout" => timeout: i64 = reader.signed()?,
        b"Name" => name = reader.string()?,
        b"Payload" => payload = reader.bytes()?,
    });
    Ok(Query {
        time,
        id,
        address: socket_address(address, port)?,
        source,
        filters,
        flags,
        relay_factor,
        // A negative timeout counts as zero.
        timeout_nanoseconds: timeout.try_into().unwrap_or(0),
        name,
        payload,
    })
}

fn read_filters<'a>(reader: &mut Reader<'a>) -> Result<Vec<&'a [u8]>, MessageError> {
    reader.list(|reader| match reader.bytes()? {
        [] => Err(MessageError::Field("empty filter")),
        filter => Ok(filter),
    })
}

fn write_query(query: &Query<'_>, mut writer: Writer<'_>) {
    writer.map(11);
    writer.key("Addr").ip(query.address.ip());
    writer.key("Filters").array_or_nil(query.filters.len());
    for filter in &query.filters {
        writer.bytes(filter);
    }
    writer.key("Flags").unsigned(query.flags);
    writer.key("ID").unsigned(query.id);
    writer.key("LTime").unsigned(query.time);
    writer.key("Name").string(query.name);
    writer.key("Payload").bytes_or_nil(query.payload);
    writer.key("Port").unsigned(query.address.port());
    writer.key("RelayFactor").unsigned(query.relay_factor);
    writer.key("SourceNode").string(query.source);
    writer.key("Timeout").unsigned(query.timeout_nanoseconds);
}

fn read_response(mut reader: Reader<'_>) -> Result<QueryResponse<'_>, MessageError> {
    read_map!(reader {
        b"LTime" => time = reader.unsigned()?,
        b"ID" => id = reader.unsigned()?,
        b"From" => from = reader.string()?,
        b"Flags" => flags: u32 = reader.unsigned()?,
        b"Payload" => payload = reader.bytes()?,
    });
    Ok(QueryResponse {
        time,
        id,
        from: node_name(from)?,
        acknowledgement: flags & FLAG_ACKNOWLEDGEMENT != 0,
        payload,
    })
}

fn write_response(response: &QueryResponse<'_>, mut writer: Writer<'_>) {
    writer.map(5);
    let flags = if response.acknowledgement { FLAG_ACKNOWLEDGEMENT } else { 0 };
    writer.key("Flags").unsigned(flags);
    writer.key("From").string(response.from);
    writer.key("ID").unsigned(response.id);
    writer.key("LTime").unsigned(response.time);
    writer.key("Payload").bytes_or_nil(response.payload);
}

fn read_relay(mut reader: Reader<'_>) -> Result<Relay<'_>, MessageError> {
    read_map!(reader {
        b"DestAddr" => destination = {
            read_map!(reader {
                b"IP" => address = reader.bytes()?,
                b"Port" => port = reader.unsigned()?,
            });
            (address, port)
        },
        b"DestName" => node = reader.string()?,
    });
    let (address, port) = destination;
    // The message to forward follows the map.
    Ok(Relay { address: socket_address(address, port)?, node, inner: reader.remaining() })
}

fn write_relay(relay: &Relay<'_>, mut writer: Writer<'_>) {
    writer.map(2);
    writer.key("DestAddr").map(3);
    writer.key("IP").ip(relay.address.ip());
    writer.key("Port").unsigned(relay.address.port());
    writer.key("Zone").string("");
    writer.key("DestName").string(relay.node);
    writer.raw(relay.inner);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_filter_is_rejected() {
        let read = |list: &[u8]| read_filters(&mut Reader::new(list)).map(|filters| filters.len());
        // Two msgpack arrays with one filter each: a filter of one byte, and an empty filter.
        assert_eq!(read(b"\x91\xa1\x01"), Ok(1));
        assert_eq!(read(b"\x91\xa0"), Err(MessageError::Field("empty filter")));
    }
}
