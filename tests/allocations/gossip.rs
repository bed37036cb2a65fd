//! Gossip allocations: a probe does not allocate, and hostile input allocates in proportion to its
//! length.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use data_encoding::HEXLOWER;
use serde_json::Value;
use stats_alloc::{Region, Stats};

use herald_gossip::actions::Actions;
use herald_gossip::admission::AdmitAll;
use herald_gossip::keyring::{Key, Keyring};
use herald_gossip::serf::{self, Input, LocalNode, SavedState, Serf, Tags};
use herald_gossip::swim;
use herald_gossip::wire::{
    Ack, Alive, Assembler, Message, PacketCodec, Ping, PingSource, StreamMessage, Versions,
    WireSettings, append_compound,
};

use super::ALLOCATOR;

/// Number of rounds run before measuring starts.
const WARM_UP: usize = 10;
/// Number of rounds whose allocations are counted.
const COUNTED: usize = 1_000;

fn settings(label: &str) -> WireSettings {
    WireSettings {
        label: label.as_bytes().into(),
        compress: true,
        verify_incoming: true,
        verify_outgoing: true,
    }
}

/// Returns the allocation statistics of the process while `run` executes.
fn measure(run: impl FnOnce()) -> Stats {
    let region = Region::new(ALLOCATOR);
    run();
    region.change()
}

/// Checks that a node allocates nothing when it receives a ping and acknowledges it.
pub(super) fn acking_a_ping_does_not_allocate() {
    let address = |last| SocketAddr::from(([127, 0, 0, last], 8301));
    let local_node = LocalNode { name: "node-1".into(), address: address(1), tags: Tags::new() };
    let random_seed = 1;
    let now = Duration::ZERO;
    let mut pool = Serf::new(
        serf::SerfConfig::default(),
        swim::SwimConfig::lan(),
        local_node,
        Arc::new(AdmitAll),
        &SavedState::default(),
        random_seed,
        now,
    )
    .unwrap();
    let mut actions = Actions::new();

    let alive = Message::Alive(Alive {
        incarnation: 1,
        node: "node-2",
        address: address(2),
        // 0xff marks the metadata as tags, and 0x80 is an empty msgpack map.
        meta: &[0xff, 0x80],
        versions: Versions::OWN,
    });
    let ping = Message::Ping(Ping {
        sequence: 70_000,
        node: "node-1",
        source: Some(PingSource { address: address(2), node: "node-2" }),
    });
    let from = address(2);
    // Delivers `message` `count` times. Returns the number of packets sent for the last delivery.
    let mut receive = |message, count| {
        for _ in 0..count {
            actions.clear();
            let input = Input::Swim(swim::Input::Packet { from, message });
            pool.handle(now, input, &mut actions).unwrap();
        }
        actions.packets().count()
    };

    // Make `node-2` a known member.
    receive(alive, 1);
    // Warm up until the pending broadcasts, which the first acks carry, have all been sent.
    assert_eq!(receive(ping, 100), 1);

    let stats = measure(|| assert_eq!(receive(ping, COUNTED), 1));
    assert_eq!(stats.allocations + stats.reallocations, 0, "{stats:?}");
}

/// Encodes and decodes (`seal` and `open`) the packets of a probe, and a packet long enough to be
/// compressed.
pub(super) fn probe_does_not_allocate() {
    let address = "127.0.0.9:8301".parse().unwrap();
    let ping = Message::Ping(Ping {
        sequence: 70_000,
        node: "node-1",
        source: Some(PingSource { address, node: "node-2" }),
    });
    let ack = Message::Ack(Ack { sequence: 70_000, payload: &[7; 130] });
    let alive = Message::Alive(Alive {
        incarnation: 1,
        node: "node-1",
        address,
        meta: &[0xff; 200],
        versions: Versions::OWN,
    });

    // `None` is gossip without encryption.
    for key_length in [None, Some(16), Some(24), Some(32)] {
        let key = key_length.map(|length| Key::new(&vec![7; length]).unwrap());
        let keyring = Arc::new(ArcSwapOption::from_pointee(key.map(Keyring::new)));
        for label in ["", "blue"] {
            let mut codec = PacketCodec::new(settings(label), keyring.clone());
            let mut payload = Vec::new();
            let mut datagram = Vec::new();
            // Seals and opens each of the three messages `count` times.
            let mut probe = |count| {
                for message in [ping, ack, alive].iter().cycle().take(3 * count) {
                    payload.clear();
                    message.encode(&mut payload);
                    // `true` adds a checksum.
                    codec.seal(&payload, true, &mut datagram);
                    let mut opened = 0;
                    let check = &mut |other: Message<'_>| {
                        opened += 1;
                        assert_eq!(other, *message);
                    };
                    codec.open(&datagram, check).unwrap();
                    assert_eq!(opened, 1);
                }
            };

            probe(WARM_UP);
            let change = measure(|| probe(COUNTED));
            let allocations = change.allocations + change.reallocations;
            assert_eq!(allocations, 0, "key length {key_length:?}, label {label:?}");
        }
    }
}

/// Measures the memory allocated for each test vector in `hostile.json` that must be rejected. The
/// setup of the packet codec is not counted.
pub(super) fn hostile_input_allocates_little() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/vectors/gossip/hostile.json");
    let vectors: Vec<Value> = serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap();
    let mut rejected = 0;
    for vector in &vectors {
        if vector["expect"]["decode"] != "reject" {
            continue;
        }
        rejected += 1;
        let id = vector["id"].as_str().unwrap();
        let bytes = HEXLOWER.decode(vector["hex"].as_str().unwrap().as_bytes()).unwrap();
        let keyring = vector["key"].as_str().map(|hex| {
            let key = HEXLOWER.decode(hex.as_bytes()).unwrap();
            Arc::new(Keyring::new(Key::new(&key).unwrap()))
        });
        let label = vector["label"].as_str().unwrap_or("");

        let change = if vector["transport"] == "tcp" {
            measure(|| {
                let mut assembler = Assembler::new(settings(label), keyring.as_ref());
                for chunk in bytes.chunks(1_000) {
                    if let Ok(Some(plain)) = assembler.push(chunk) {
                        assert!(StreamMessage::decode(plain).is_err(), "{id}");
                    }
                }
            })
        } else {
            let mut codec =
                PacketCodec::new(settings(label), Arc::new(ArcSwapOption::new(keyring)));
            measure(|| assert!(codec.open(&bytes, &mut |_| {}).is_err(), "{id}"))
        };

        // Allow twice the length of the input, plus 64 KiB.
        let limit = 2 * bytes.len() + (64 << 10);
        let allocated = change.bytes_allocated;
        assert!(allocated <= limit, "{id}: {allocated} of {limit} bytes");
    }
    // Make sure that the loop has not skipped nearly all vectors.
    assert!(rejected > 20, "{rejected}");
}

/// A header that announces a large length must not reserve memory: buffers grow only with the data
/// received.
pub(super) fn push_pull_header_does_not_preallocate() {
    // A push/pull message (type 6) whose msgpack header announces 1,000 nodes and 65,535 bytes of
    // user state. Only three empty maps follow the header.
    let mut header = vec![6, 0x83, 0xa5];
    header.extend_from_slice(b"Nodes\xcd\x03\xe8\xacUserStateLen\xcd\xff\xff");
    header.extend_from_slice(b"\xa4Join\xc3\x80\x80\x80");
    let change = measure(|| {
        let mut assembler = Assembler::new(settings(""), None);
        // `Ok(None)` means that the message is still incomplete.
        assert_eq!(assembler.push(&header), Ok(None));
        assert!(StreamMessage::decode(&header).is_err());
    });
    assert!(change.bytes_allocated < 1_000, "{}", change.bytes_allocated);
}

/// Encodes and decodes a compound message, so that the buffers of the nested encoding layers are
/// used too.
pub(super) fn compound_does_not_allocate() {
    let mut nack = Vec::new();
    Message::Nack { sequence: 1 }.encode(&mut nack);
    // A compound message holds at most 255 parts.
    let parts: Vec<&[u8]> = vec![&nack; 255];
    let mut codec = PacketCodec::new(settings(""), Arc::default());
    let mut payload = Vec::new();
    let mut datagram = Vec::new();
    let mut round = |count| {
        for _ in 0..count {
            payload.clear();
            append_compound(parts.iter().copied(), &mut payload);
            // `true` adds a checksum.
            codec.seal(&payload, true, &mut datagram);
            let mut opened = 0;
            codec.open(&datagram, &mut |_| opened += 1).unwrap();
            assert_eq!(opened, 255);
        }
        // The packet was compressed.
        assert!(datagram.len() < payload.len() / 2);
    };

    round(WARM_UP);
    let change = measure(|| round(100));
    assert_eq!(change.allocations + change.reallocations, 0, "compound");
}
