//! Tests against messages captured from real agents or replayed against them.

use std::path::Path;

use serde_json::Value;

use herald_msgpack::Reader;

use super::*;
use crate::serf::state::PushPullState;
use crate::wire::COMPOUND;

/// memberlist's type byte of a compressed message.
const COMPRESSED: u8 = 9;
/// memberlist's type byte of a message with a checksum. The checksum follows in four bytes.
const CHECKSUM: u8 = 12;

/// A recorded serf message, and the result of decoding it with an independent reference decoder.
struct Recorded {
    id: String,
    /// Whether the message was captured from a real agent rather than constructed.
    captured: bool,
    bytes: Vec<u8>,
    decoded: Value,
}

/// Loads the recorded packets and streams from `tests/vectors/gossip`.
fn load_vectors() -> Vec<Value> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../tests/vectors/gossip");
    let names =
        ["packets_plain", "packets_encrypted", "constructed", "wan", "hostile", "streams_plain"];

    let mut all = Vec::new();
    for name in names {
        let text = std::fs::read_to_string(directory.join(format!("{name}.json"))).unwrap();
        let Value::Array(vectors) = serde_json::from_str(&text).unwrap() else {
            panic!("{name} is not an array");
        };
        all.extend(vectors);
    }
    all
}

fn unhex(text: &str) -> Vec<u8> {
    data_encoding::HEXLOWER.decode(text.as_bytes()).unwrap()
}

/// Strips checksum, compression and compound framing, and appends the packet's messages in order.
fn unframe(bytes: &[u8], messages: &mut Vec<Vec<u8>>) {
    match bytes[0] {
        // Skip the type byte and the four bytes of the checksum.
        CHECKSUM => unframe(&bytes[5..], messages),
        COMPRESSED => unframe(&inflate(&bytes[1..]), messages),
        COMPOUND => {
            // After the type byte come a count, a two-byte length for each part, and the parts.
            let count = usize::from(bytes[1]);
            let (lengths, mut rest) = bytes[2..].split_at(2 * count);
            for length in lengths.chunks(2) {
                let length = usize::from(u16::from_be_bytes([length[0], length[1]]));
                let Some((part, tail)) = rest.split_at_checked(length) else {
                    return;
                };
                unframe(part, messages);
                rest = tail;
            }
        }
        _ => messages.push(bytes.to_vec()),
    }
}

/// Decompresses the body of a memberlist compression message, a msgpack map with LZW data in `Buf`.
fn inflate(map: &[u8]) -> Vec<u8> {
    let mut reader = Reader::new(map);
    let mut packed: &[u8] = &[];
    for _ in 0..reader.map().unwrap() {
        match reader.bytes().unwrap() {
            b"Buf" => packed = reader.bytes().unwrap(),
            _ => reader.skip().unwrap(),
        }
    }

    let literal_bits = 8;
    let mut decoder = weezl::decode::Decoder::new(weezl::BitOrder::Lsb, literal_bits);
    decoder.decode(packed).unwrap()
}

/// Appends one entry for each message in the reference decoder's output, in the same order as
/// `unframe`. The entry is the serf message, or `None` for one of memberlist's own messages.
fn collect_serf_messages<'a>(tree: &'a Value, found: &mut Vec<Option<&'a Value>>) {
    if let Some(inner) = tree.get("inner") {
        collect_serf_messages(inner, found);
    } else if let Some(parts) = tree.get("parts").and_then(Value::as_array) {
        for part in parts {
            collect_serf_messages(part, found);
        }
    } else {
        found.push(tree.get("user"));
    }
}

/// Returns the serf messages of all recorded UDP packets that are valid and have no memberlist
/// label header.
fn recorded() -> Vec<Recorded> {
    let mut recorded = Vec::new();
    for vector in load_vectors() {
        if vector["transport"] != "udp" || vector["expect"]["decode"] != "ok" {
            continue;
        }
        let decoded = &vector["decoded"];
        // An encrypted packet is recorded together with its plaintext.
        let plain = decoded["plain_hex"].as_str().unwrap_or(vector["hex"].as_str().unwrap());
        if vector["label"].is_string() {
            continue;
        }

        let mut messages = Vec::new();
        unframe(&unhex(plain), &mut messages);
        let mut trees = Vec::new();
        collect_serf_messages(&decoded["message"], &mut trees);

        for (message, tree) in messages.iter().zip(trees) {
            let Some(tree) = tree else { continue };
            assert_eq!(message[0], USER);
            recorded.push(Recorded {
                id: vector["id"].as_str().unwrap().to_owned(),
                captured: vector["origin"] == "captured",
                bytes: message[1..].to_vec(),
                decoded: tree.clone(),
            });
        }
    }
    recorded
}

/// The fields of a message that are compared with the reference decoder's output.
struct Summary<'a> {
    /// The kind of message, as the reference decoder names it.
    kind: &'static str,
    time: LamportTime,
    /// The name of the message's node, event or query.
    subject: &'a str,
}

fn summarize<'a>(message: &Message<'a>) -> Summary<'a> {
    match message {
        Message::Leave(leave) => Summary { kind: "leave", time: leave.time, subject: leave.node },
        Message::Join(join) => Summary { kind: "join", time: join.time, subject: join.node },
        Message::Event(event) => {
            Summary { kind: "userEvent", time: event.time, subject: event.name }
        }
        Message::Query(query) => Summary { kind: "query", time: query.time, subject: query.name },
        Message::Response(response) => {
            Summary { kind: "queryResponse", time: response.time, subject: response.from }
        }
        // A relay has no Lamport time.
        Message::Relay(relay) => Summary { kind: "relay", time: 0, subject: relay.node },
    }
}

#[test]
fn recorded_messages_match_reference_decoder() {
    let recorded = recorded();
    assert!(recorded.len() > 100, "{}", recorded.len());
    for Recorded { id, bytes, decoded, .. } in recorded {
        // This event is well-formed, but exceeds the size limit of a received message.
        if id == "hostile/h-event-giant" {
            assert!(Message::decode(&bytes).is_err());
            continue;
        }
        let message = Message::decode(&bytes).unwrap_or_else(|cause| panic!("{id}: {cause}"));
        let Summary { kind, time, subject } = summarize(&message);
        assert_eq!(decoded["serf"], kind, "{id}");
        if kind == "relay" {
            assert_eq!(decoded["header"]["DestName"], subject, "{id}");
            continue;
        }
        let body = &decoded["body"];
        assert_eq!(body["LTime"], time, "{id}");
        let key = match kind {
            "leave" | "join" => "Node",
            "queryResponse" => "From",
            _ => "Name",
        };
        assert_eq!(body[key], subject, "{id}");
    }
}

#[test]
fn captured_messages_reencode_identically() {
    let mut kinds = std::collections::BTreeSet::new();
    for recorded in recorded().iter().filter(|recorded| recorded.captured) {
        let message = Message::decode(&recorded.bytes).unwrap();
        let mut reencoded = Vec::new();
        message.encode(&mut reencoded);
        assert_eq!(reencoded, recorded.bytes, "{}: {message:?}", recorded.id);
        kinds.insert(summarize(&message).kind);
    }
    let all = ["join", "leave", "query", "queryResponse", "relay", "userEvent"];
    assert!(kinds.iter().eq(all.iter()), "{kinds:?}");
}

/// Counts the events in an event buffer that the reference decoder has decoded.
fn count_events(buffer: &Value) -> usize {
    let Some(slots) = buffer["non_nil"].as_array() else {
        return 0;
    };
    slots.iter().filter_map(|slot| slot["Events"].as_array()).map(Vec::len).sum()
}

#[test]
fn recorded_states_match_reference_decoder() {
    let mut count = 0;
    for vector in load_vectors() {
        let decoded = &vector["decoded"];
        let tree = decoded.get("inner").unwrap_or(decoded);
        let state = &tree["user_state"]["body"];
        // Use only unencrypted streams that carry a serf state.
        if vector["transport"] != "tcp" || !state.is_object() || !vector["key"].is_null() {
            continue;
        }

        let bytes = unhex(vector["hex"].as_str().unwrap());
        let plain = if bytes[0] == COMPRESSED { inflate(&bytes[1..]) } else { bytes };
        // The serf state is the last part of a push/pull.
        let state_length = tree["header"]["UserStateLen"].as_u64().unwrap();
        let state_start = plain.len() - usize::try_from(state_length).unwrap();
        let parsed = PushPullState::decode(&plain[state_start..]).unwrap();

        let id = &vector["id"];
        assert_eq!(state["LTime"], parsed.time, "{id}");
        assert_eq!(state["EventLTime"], parsed.event_time, "{id}");
        assert_eq!(state["QueryLTime"], parsed.query_time, "{id}");
        let times: serde_json::Map<_, _> = parsed
            .statuses
            .iter()
            .map(|(name, time)| ((*name).to_owned(), (*time).into()))
            .collect();
        assert_eq!(state["StatusLTimes"], Value::Object(times), "{id}");
        let left = state["LeftMembers"].as_array().cloned().unwrap_or_default();
        assert_eq!(left, parsed.left, "{id}");
        let event_count = count_events(&state["Events"]);
        assert_eq!(event_count, parsed.events.len(), "{id}: {}", state["Events"]);
        count += 1;
    }
    assert!(count > 20, "{count}");
}

#[test]
fn hostile_recorded_messages_are_harmless() {
    let mut harness = Harness::new();
    for recorded in recorded() {
        harness.receive_bytes(&recorded.bytes);
    }
    // One of the messages has an absurdly large Lamport time, which must not advance the clock.
    assert!(harness.layer.event_clock.time() < 1 << 32);
    assert_eq!(harness.status("own").map(|(status, _)| status), Some(MemberStatus::Alive));
    // Some queries ask for responses to be sent to addresses of non-members. No such response may
    // be sent.
    assert_eq!(harness.take_packets(), []);
}
