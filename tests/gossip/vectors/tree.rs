//! Converts decoded gossip messages to the JSON trees in which the test vectors in
//! `tests/vectors/gossip` state their expected content.

use std::net::{IpAddr, SocketAddr};

use data_encoding::HEXLOWER;
use serde_json::{Map, Value, json};

use herald_gossip::wire::{
    Accusation, Ack, Alive, IndirectPing, Message, Ping, PingSource, PushPull, PushPullNode,
    StreamMessage,
};
use herald_msgpack::Reader;

/// Converts a packet message. The numbers are memberlist's message types.
pub(crate) fn message(message: &Message<'_>) -> Value {
    match message {
        Message::Ping(ping) => named(0, "ping", "body", ping_body(ping)),
        Message::IndirectPing(ping) => named(1, "indirectPing", "body", indirect_body(ping)),
        Message::Ack(ack) => named(2, "ackResp", "body", ack_body(ack)),
        Message::Suspect(accusation) => named(3, "suspect", "body", accusation_body(accusation)),
        Message::Alive(alive) => named(4, "alive", "body", alive_body(alive)),
        Message::Dead(accusation) => named(5, "dead", "body", accusation_body(accusation)),
        Message::User(bytes) => named(8, "user", "user", serf(bytes)),
        Message::Nack { sequence } => named(11, "nackResp", "body", json!({ "SeqNo": sequence })),
    }
}

/// Converts a stream message.
pub(crate) fn stream(message: &StreamMessage<'_>) -> Value {
    match message {
        StreamMessage::PushPull(state) => push_pull(state),
        StreamMessage::User(bytes) => json!({
            "type": 8,
            "name": "user",
            "header": { "UserMsgLen": bytes.len() },
            "user": serf(bytes),
        }),
        StreamMessage::Ping(ping) => named(0, "ping", "body", ping_body(ping)),
        StreamMessage::Ack(ack) => named(2, "ackResp", "body", ack_body(ack)),
        StreamMessage::Error(text) => named(13, "err", "body", json!({ "Error": text })),
    }
}

/// Builds the tree of a message with the type `number` and `name`, and with `value` under the key
/// `field`.
fn named(number: u8, name: &str, field: &str, value: Value) -> Value {
    let mut object = Map::new();
    object.insert("type".into(), number.into());
    object.insert("name".into(), name.into());
    object.insert(field.into(), value);
    object.into()
}

fn insert_source(body: &mut Value, source: Option<&PingSource<'_>>) {
    let Some(source) = source else { return };
    body["SourceAddr"] = source.address.ip().to_string().into();
    body["SourcePort"] = source.address.port().into();
    if !source.node.is_empty() {
        body["SourceNode"] = source.node.into();
    }
}

fn ping_body(ping: &Ping<'_>) -> Value {
    let mut body = json!({ "SeqNo": ping.sequence, "Node": ping.node });
    insert_source(&mut body, ping.source.as_ref());
    body
}

fn indirect_body(ping: &IndirectPing<'_>) -> Value {
    let mut body = json!({
        "SeqNo": ping.sequence,
        "Target": ping.target.ip().to_string(),
        "Port": ping.target.port(),
        "Node": ping.node,
        "Nack": ping.nack,
    });
    insert_source(&mut body, ping.source.as_ref());
    body
}

fn ack_body(ack: &Ack<'_>) -> Value {
    // The payload of an ack is normally a version byte (1) and a network coordinate.
    let payload = match ack.payload.split_first() {
        None => Value::Null,
        Some((1, coordinate)) => json!({ "version": 1, "coordinate": decode_exact(coordinate) }),
        Some(_) => text_or_hex(ack.payload),
    };
    json!({ "SeqNo": ack.sequence, "Payload": payload })
}

fn accusation_body(accusation: &Accusation<'_>) -> Value {
    json!({
        "Incarnation": accusation.incarnation,
        "Node": accusation.node,
        "From": accusation.from,
    })
}

fn alive_body(alive: &Alive<'_>) -> Value {
    let mut body = node_body(alive.address, alive.meta, alive.versions.0);
    body["Incarnation"] = alive.incarnation.into();
    body["Node"] = alive.node.into();
    body
}

fn node_state(node: &PushPullNode<'_>) -> Value {
    let mut body = node_body(node.address, node.meta, node.versions.0);
    body["Incarnation"] = node.incarnation.into();
    body["Name"] = node.name.into();
    body["State"] = node.state.into();
    body
}

fn node_body(address: SocketAddr, meta: &[u8], versions: [u8; 6]) -> Value {
    // Serf marks metadata that holds tags with a first byte of 0xff. Any other metadata is a role.
    let meta = match meta.split_first() {
        Some((0xff, tags)) => match value(&mut Reader::new(tags)) {
            Some(tags) => json!({ "tags": tags }),
            None => hex(meta),
        },
        _ => json!({ "role": text_or_hex(meta) }),
    };
    json!({
        "Addr": address.ip().to_string(),
        "Port": address.port(),
        "Meta": meta,
        "Vsn": versions,
    })
}

fn push_pull(state: &PushPull<'_>) -> Value {
    let nodes: Vec<_> = state.nodes.iter().map(node_state).collect();
    let mut tree = json!({
        "type": 6,
        "name": "pushPull",
        "header": {
            "Join": state.join,
            "Nodes": nodes.len(),
            "UserStateLen": state.user_state.len(),
        },
        "nodes": nodes,
    });
    if !state.user_state.is_empty() {
        let mut user = serf(state.user_state);
        if let Some(slots) = user["body"]["Events"].as_array() {
            // The vectors list only the occupied slots of serf's event buffer.
            let filled: Vec<_> = slots.iter().filter(|slot| !slot.is_null()).collect();
            let events = json!({ "slots": slots.len(), "non_nil": filled });
            user["body"]["Events"] = events;
        }
        tree["user_state"] = user;
    }
    tree
}

/// Converts a serf message. Serf messages travel inside memberlist messages, and herald's wire
/// decoder leaves them as opaque bytes.
fn serf(message: &[u8]) -> Value {
    // The position of each name is the type byte of that message.
    const NAMES: [&str; 10] = [
        "leave",
        "join",
        "pushPull",
        "userEvent",
        "query",
        "queryResponse",
        "conflictResponse",
        "keyRequest",
        "keyResponse",
        "relay",
    ];
    let (kind, body) = message.split_first().unwrap();
    let name = NAMES[usize::from(*kind)];
    let mut reader = Reader::new(body);
    if name == "relay" {
        let header = value(&mut reader).unwrap();
        return json!({ "serf": name, "header": header, "inner": serf(reader.remaining()) });
    }

    let mut tree = json!({ "serf": name, "body": value(&mut reader).unwrap() });
    let payload = payload_of(body).unwrap_or_default();
    match (name, payload.split_first()) {
        // The payload is itself a serf message: a conflict response, key request or key response.
        ("query" | "queryResponse", Some((6..=8, _))) => tree["payload_serf"] = serf(payload),
        ("userEvent", _) if tree["body"]["Name"].as_str().unwrap().starts_with("consul:event:") => {
            tree["payload_consul_event"] = decode_exact(payload);
        }
        _ => {}
    }
    tree
}

/// Returns the bytes of the field `Payload` in the msgpack map `body`, or `None` if they cannot be
/// read.
fn payload_of(body: &[u8]) -> Option<&[u8]> {
    let mut reader = Reader::new(body);
    for _ in 0..reader.map().ok()? {
        if reader.bytes().ok()? == b"Payload" {
            return reader.bytes().ok();
        }
        reader.skip().ok()?;
    }
    None
}

/// Decodes one msgpack value, which must fill all of `input`.
fn decode_exact(input: &[u8]) -> Value {
    let mut reader = Reader::new(input);
    let value = value(&mut reader).unwrap();
    assert!(reader.remaining().is_empty());
    value
}

/// Decodes any msgpack value, or returns `None` if it is malformed.
fn value(reader: &mut Reader<'_>) -> Option<Value> {
    // The first byte of a msgpack value gives its type.
    let marker = *reader.remaining().first()?;
    Some(match marker {
        0xc0 => {
            reader.nil();
            Value::Null
        }
        0xc2 | 0xc3 => reader.boolean().ok()?.into(),
        0xca | 0xcb => float(reader.float().ok()?),
        // A 64-bit unsigned integer may not fit an `i64`. All other integers do.
        0xcf => reader.unsigned::<u64>().ok()?.into(),
        0x00..=0x7f | 0xcc..=0xce | 0xd0..=0xd3 | 0xe0.. => reader.signed::<i64>().ok()?.into(),
        0x80..=0x8f | 0xde | 0xdf => map(reader)?,
        0x90..=0x9f | 0xdc | 0xdd => array(reader)?,
        _ => text_or_hex(reader.bytes().ok()?),
    })
}

/// Decodes a msgpack map, including the fields whose bytes hold addresses or query filters.
fn map(reader: &mut Reader<'_>) -> Option<Value> {
    let mut object = Map::new();
    for _ in 0..reader.map().ok()? {
        let name = reader.string().ok()?;
        let field = match name {
            "Addr" | "IP" => address(reader.bytes().ok()?),
            "Filters" => filters(reader)?,
            _ => value(reader)?,
        };
        object.insert(name.into(), field);
    }
    Some(object.into())
}

fn array(reader: &mut Reader<'_>) -> Option<Value> {
    let mut elements = Vec::new();
    for _ in 0..reader.array().ok()? {
        elements.push(value(reader)?);
    }
    Some(elements.into())
}

/// Decodes the filters of a serf query. Each is a type byte followed by a msgpack value.
fn filters(reader: &mut Reader<'_>) -> Option<Value> {
    if reader.nil() {
        return Some(Value::Null);
    }
    let mut filters = Vec::new();
    for _ in 0..reader.array().ok()? {
        let (type_byte, body) = reader.bytes().ok()?.split_first()?;
        let kind = ["node", "tag"].get(usize::from(*type_byte))?;
        filters.push(json!({ "type": kind, "value": decode_exact(body) }));
    }
    Some(filters.into())
}

/// Converts a float by printing it and parsing the text as JSON. The JSON parser may change the
/// last bit of a float. The expected trees were read by that parser, so the decoded floats must go
/// through it too in order to compare equal.
fn float(number: f64) -> Value {
    serde_json::from_str(&format!("{number:?}")).unwrap()
}

/// Converts the 4 or 16 bytes of an IP address to text.
fn address(bytes: &[u8]) -> Value {
    let address: IpAddr = match bytes.len() {
        4 => <[u8; 4]>::try_from(bytes).unwrap().into(),
        _ => <[u8; 16]>::try_from(bytes).unwrap().into(),
    };
    address.to_string().into()
}

fn text_or_hex(bytes: &[u8]) -> Value {
    match std::str::from_utf8(bytes) {
        Ok(text) if !text.chars().any(char::is_control) => text.into(),
        _ => hex(bytes),
    }
}

fn hex(bytes: &[u8]) -> Value {
    json!({ "hex": HEXLOWER.encode(bytes) })
}
