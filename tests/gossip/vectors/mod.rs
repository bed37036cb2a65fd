//! Tests the gossip codec against packets and streams captured from real agents, and against
//! hostile ones.

mod tree;

use std::path::Path;
use std::sync::Arc;

use arc_swap::ArcSwapOption;
use data_encoding::HEXLOWER;
use proptest::prelude::*;
use serde_json::Value;

use herald_gossip::keyring::{Key, Keyring};
use herald_gossip::wire::{
    Assembler, DropReason, Message, PacketCodec, StreamMessage, WireSettings, append_compound,
    seal_stream,
};

/// The names of the JSON files in `tests/vectors/gossip`.
const FILES: [&str; 7] = [
    "constructed",
    "hostile",
    "packets_encrypted",
    "packets_plain",
    "streams_encrypted",
    "streams_plain",
    "wan",
];

/// IDs of vectors that are marked as decodable but that herald rejects: herald accepts a checksum
/// only around a whole packet, not inside a compound message.
const REJECTED_BY_HERALD: [&str; 1] = ["constructed/crc-inside-compound"];

/// A chunk size with which [`Vector::assemble`] feeds the whole stream at once.
const ONE_CHUNK: usize = usize::MAX;

/// A packet or stream from `tests/vectors/gossip`, with the expected result of decoding it.
struct Vector {
    id: String,
    bytes: Vec<u8>,
    is_stream: bool,
    /// `None` if the vector is not encrypted.
    keyring: Option<Arc<Keyring>>,
    label: Arc<[u8]>,
    /// Whether the vector is expected to decode successfully.
    accepted: bool,
    /// The expected content, as a JSON tree of layers (such as checksum and compression) and
    /// messages.
    decoded: Value,
}

/// The result of decoding a packet.
#[derive(Debug, PartialEq)]
struct OpenedPacket {
    outcome: Result<(), DropReason>,
    /// Each message that was delivered, as a tree.
    trees: Vec<Value>,
    /// Each message that was delivered, encoded again.
    encoded: Vec<Vec<u8>>,
}

fn hex(text: &str) -> Vec<u8> {
    HEXLOWER.decode(text.as_bytes()).unwrap()
}

impl Vector {
    fn new(vector: &Value) -> Self {
        let key = vector["key"].as_str().map(|text| Key::new(&hex(text)).unwrap());
        Self {
            id: vector["id"].as_str().unwrap().into(),
            bytes: hex(vector["hex"].as_str().unwrap()),
            is_stream: vector["transport"] == "tcp",
            keyring: key.map(|key| Arc::new(Keyring::new(key))),
            label: vector["label"].as_str().unwrap_or("").as_bytes().into(),
            accepted: vector["expect"]["decode"] == "ok",
            decoded: vector["decoded"].clone(),
        }
    }

    fn settings(&self) -> WireSettings {
        WireSettings {
            label: self.label.clone(),
            compress: false,
            verify_incoming: true,
            verify_outgoing: true,
        }
    }

    fn codec(&self) -> PacketCodec {
        let keyring = Arc::new(ArcSwapOption::new(self.keyring.clone()));
        PacketCodec::new(self.settings(), keyring)
    }

    fn assembler(&self) -> Assembler {
        Assembler::new(self.settings(), self.keyring.as_ref())
    }

    /// Returns the bytes of this vector before encryption.
    fn plaintext(&self) -> Vec<u8> {
        match self.decoded["plain_hex"].as_str() {
            Some(text) => hex(text),
            None => self.bytes.clone(),
        }
    }

    /// Decodes a packet.
    fn open(&self, bytes: &[u8]) -> OpenedPacket {
        let mut trees = Vec::new();
        let mut encoded = Vec::new();
        let outcome = self.codec().open(bytes, &mut |message: Message<'_>| {
            trees.push(tree::message(&message));
            let mut out = Vec::new();
            message.encode(&mut out);
            encoded.push(out);
        });
        OpenedPacket { outcome, trees, encoded }
    }

    /// Feeds a stream to the assembler in chunks of `chunk_bytes`, and returns its plaintext.
    fn assemble(&self, bytes: &[u8], chunk_bytes: usize) -> Result<Vec<u8>, DropReason> {
        let mut assembler = self.assembler();
        for chunk in bytes.chunks(chunk_bytes) {
            if let Some(plain) = assembler.push(chunk)? {
                return Ok(plain.to_vec());
            }
        }
        Err(Assembler::truncated())
    }
}

fn vectors() -> Vec<Vector> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/vectors/gossip");
    let mut vectors = Vec::new();
    for file in FILES {
        let text = std::fs::read_to_string(directory.join(file).with_extension("json")).unwrap();
        let list: Vec<Value> = serde_json::from_str(&text).unwrap();
        assert!(!list.is_empty(), "{file}");
        vectors.extend(list.iter().map(Vector::new));
    }
    vectors
}

/// Returns the packets that are expected to decode.
fn accepted_packets() -> impl Iterator<Item = Vector> {
    vectors().into_iter().filter(|vector| vector.accepted && !vector.is_stream)
}

/// Returns the streams that are expected to decode.
fn accepted_streams() -> impl Iterator<Item = Vector> {
    vectors().into_iter().filter(|vector| vector.accepted && vector.is_stream)
}

/// Returns the messages of a tree without their enclosing layers, and without the fields that
/// herald's decoder does not preserve.
fn flatten(tree: &Value) -> Vec<Value> {
    if let Some(parts) = tree["parts"].as_array() {
        return parts.iter().flat_map(flatten).collect();
    }
    if !tree["inner"].is_null() {
        return flatten(&tree["inner"]);
    }
    vec![normalise(tree)]
}

/// Removes the parts of an expected tree that herald's decoder does not preserve.
fn normalise(tree: &Value) -> Value {
    let mut tree = tree.clone();
    let object = tree.as_object_mut().unwrap();
    object.remove("field_order");
    let is_ack = object["name"] == "ackResp";
    if let Some(body) = object.get_mut("body") {
        let body = body.as_object_mut().unwrap();
        body.remove("Extra"); // an unknown field
        if !body.contains_key("SourcePort") {
            body.remove("SourceAddr"); // nothing can be sent to an address without a port
        }
        // The decoder does not distinguish an empty payload from a missing one.
        if is_ack && body["Payload"] == "" {
            body["Payload"] = Value::Null;
        }
        if let Some(meta) = body.get_mut("Meta") {
            meta.as_object_mut().unwrap().remove("bad"); // another decoder's error message
        }
    }
    tree
}

/// Returns whether a message or layer called `name` occurs anywhere in `tree`.
fn contains_message(tree: &Value, name: &str) -> bool {
    if tree["name"] == name {
        return true;
    }
    if let Some(inner) = tree.get("inner")
        && contains_message(inner, name)
    {
        return true;
    }
    let Some(parts) = tree["parts"].as_array() else {
        return false;
    };
    parts.iter().any(|part| contains_message(part, name))
}

/// Returns whether every msgpack map in the tree's messages was encoded with sorted keys. A tree
/// records the encoded order of a map's keys in `field_order`.
fn is_sorted(tree: &Value) -> bool {
    match tree {
        Value::Object(fields) => fields.iter().all(|(name, value)| match name.as_str() {
            "field_order" => {
                let names: Vec<_> = value.as_array().unwrap().iter().collect();
                names.is_sorted_by_key(|name| name.as_str().unwrap())
            }
            _ => is_sorted(value),
        }),
        Value::Array(values) => values.iter().all(is_sorted),
        _ => true,
    }
}

#[test]
fn every_packet_decodes_to_its_tree() {
    let mut count = 0;
    for vector in accepted_packets() {
        let OpenedPacket { outcome, trees, .. } = vector.open(&vector.bytes);
        let message = &vector.decoded["message"];
        if REJECTED_BY_HERALD.contains(&vector.id.as_str()) {
            assert!(outcome.is_err() && trees.is_empty(), "{}", vector.id);
            continue;
        }
        // A truncated compound message is an error, but its complete parts are still delivered.
        let is_truncated = !message["truncated"].is_null();
        assert_eq!(outcome.is_err(), is_truncated, "{}", vector.id);
        assert_eq!(trees, flatten(message), "{}", vector.id);
        count += 1;
    }
    // Guard against a test that silently skips most vectors.
    assert!(count > 180, "{count}");
}

#[test]
fn every_stream_decodes_to_its_tree_at_any_chunk_size() {
    let mut count = 0;
    for vector in accepted_streams() {
        let plain = vector.assemble(&vector.bytes, ONE_CHUNK).unwrap();
        for chunk in [1, 7, 1_000] {
            let chunked = vector.assemble(&vector.bytes, chunk);
            assert_eq!(chunked.as_ref(), Ok(&plain), "{} {chunk}", vector.id);
        }

        let message = StreamMessage::decode(&plain).unwrap();
        let mut expected = vector.decoded.clone();
        let object = expected.as_object_mut().unwrap();
        // Remove the fields that describe the stream's framing and plaintext rather than its
        // message.
        for layer in ["label", "encrypted_len", "encryption_version", "compressed_len"] {
            object.remove(layer);
        }
        object.remove("plain_sha256");
        // If the vector states the length of its plaintext, compare only that length.
        if let Some(bytes) = object.remove("plain_len") {
            assert_eq!(bytes, plain.len(), "{}", vector.id);
            object.remove("plain_hex");
        }
        if let Some(bytes) = object.remove("plain_hex") {
            assert_eq!(bytes, HEXLOWER.encode(&plain), "{}", vector.id);
        }
        assert_eq!(tree::stream(&message), normalise(&expected), "{}", vector.id);
        count += 1;
    }
    assert!(count > 30, "{count}");
}

#[test]
fn packets_with_sorted_keys_reencode_identically() {
    let mut count = 0;
    for vector in accepted_packets() {
        let message = &vector.decoded["message"];
        let is_compressed = contains_message(message, "compress");
        let is_truncated = !message["truncated"].is_null();
        let is_rejected = REJECTED_BY_HERALD.contains(&vector.id.as_str());
        if is_compressed || is_truncated || is_rejected || !is_sorted(message) {
            continue;
        }

        let encoded = vector.open(&vector.bytes).encoded;
        let mut payload = Vec::new();
        if contains_message(message, "compound") {
            append_compound(encoded.iter().map(Vec::as_slice), &mut payload);
        } else {
            payload.clone_from(&encoded[0]);
        }

        // Compare the plaintext, since encryption uses a random nonce.
        let mut codec_without_keys = PacketCodec::new(vector.settings(), Arc::default());
        let has_checksum = contains_message(message, "hasCrc");
        let mut plain = Vec::new();
        codec_without_keys.seal(&payload, has_checksum, &mut plain);
        assert_eq!(plain, vector.plaintext(), "{}", vector.id);

        // The encrypted packet decodes to the same messages.
        let mut sealed = Vec::new();
        let with_checksum = true;
        vector.codec().seal(&payload, with_checksum, &mut sealed);
        let expected = OpenedPacket { outcome: Ok(()), trees: flatten(message), encoded };
        assert_eq!(vector.open(&sealed), expected, "{}", vector.id);
        count += 1;
    }
    assert!(count > 80, "{count}");
}

#[test]
fn captured_streams_reencode_identically() {
    let mut count = 0;
    for vector in accepted_streams() {
        let plain = vector.assemble(&vector.bytes, ONE_CHUNK).unwrap();
        let mut encoded = Vec::new();
        StreamMessage::decode(&plain).unwrap().encode(&mut encoded);
        // Only the streams that were captured from real agents must be reproduced byte for byte.
        if !vector.id.starts_with("constructed/") && !vector.id.starts_with("hostile/") {
            assert_eq!(encoded, plain, "{}", vector.id);
            count += 1;
        }

        // The stream round-trips with and without compression.
        for compress in [false, true] {
            let settings = WireSettings { compress, ..vector.settings() };
            let sealed = seal_stream(&encoded, &settings, vector.keyring.as_ref());
            assert_eq!(vector.assemble(&sealed, 1_000).as_ref(), Ok(&encoded), "{}", vector.id);
        }
    }
    assert!(count > 20, "{count}");
}

#[test]
fn invalid_vectors_are_rejected_without_effect() {
    let mut count = 0;
    for vector in vectors() {
        if vector.accepted {
            continue;
        }
        count += 1;
        if vector.is_stream {
            for chunk in [1, 1_000, ONE_CHUNK] {
                // Either the assembler or the decoder must reject the stream.
                if let Ok(plain) = vector.assemble(&vector.bytes, chunk) {
                    assert!(StreamMessage::decode(&plain).is_err(), "{}", vector.id);
                }
            }
        } else {
            let OpenedPacket { outcome, trees, .. } = vector.open(&vector.bytes);
            assert!(outcome.is_err() && trees.is_empty(), "{}", vector.id);
        }
    }
    assert!(count > 20, "{count}");
}

/// Feeds bytes to every decoder. The only check is that none of them panics.
fn decode_every_way(vector: &Vector, bytes: &[u8]) {
    let _ = vector.codec().open(bytes, &mut |_| {});
    for chunk in [97, ONE_CHUNK] {
        if let Ok(plain) = vector.assemble(bytes, chunk) {
            let _ = StreamMessage::decode(&plain);
        }
    }
    let _ = Message::decode(bytes);
    let _ = StreamMessage::decode(bytes);
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn arbitrary_bytes_never_panic(
        bytes in prop::collection::vec(any::<u8>(), 0..300),
        kind in 0..16u8,
    ) {
        // An empty vector provides a codec without a key or a label.
        let vector = Vector::new(&serde_json::json!({ "id": "", "hex": "" }));
        decode_every_way(&vector, &bytes);
        // Try again with a plausible message type in front, to get further into the decoders.
        let typed: Vec<_> = [kind].into_iter().chain(bytes).collect();
        decode_every_way(&vector, &typed);
    }

    #[test]
    fn mutated_vectors_never_panic(
        vector_index in any::<prop::sample::Index>(),
        changes in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..8),
        cut in any::<prop::sample::Index>(),
    ) {
        // Long vectors are excluded to keep each case fast.
        let vectors: Vec<_> = SHORT_VECTORS.with(Clone::clone);
        let (vector, plain) = vector_index.get(&vectors);
        let mut bytes = plain.clone();
        for (position, byte) in changes {
            let position = position.index(bytes.len());
            bytes[position] = byte;
        }
        decode_every_way(vector, &bytes);
        bytes.truncate(cut.index(bytes.len()));
        decode_every_way(vector, &bytes);
    }
}

thread_local! {
    /// The vectors shorter than 3,000 bytes, each with its plaintext. The plaintext is what gets
    /// mutated, since mutated ciphertext would merely fail to decrypt.
    static SHORT_VECTORS: Vec<(Arc<Vector>, Vec<u8>)> = vectors()
        .into_iter()
        .filter(|vector| (1..3_000).contains(&vector.bytes.len()))
        .map(|mut vector| {
            let plain = vector.plaintext();
            vector.keyring = None;
            (Arc::new(vector), plain)
        })
        .collect();
}
