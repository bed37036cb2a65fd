//! Gossip wire benchmarks: encoding and decoding of messages, packets and streams.

use std::hint::black_box;
use std::sync::Arc;

use arc_swap::ArcSwapOption;
use criterion::{Criterion, Throughput};

use herald_gossip::keyring::{Key, Keyring};
use herald_gossip::wire::{
    Ack, Alive, Assembler, Message, PacketCodec, Ping, PingSource, PushPull, PushPullNode,
    StreamMessage, Versions, WireSettings, append_compound, seal_stream,
};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Number of nodes in a push/pull (a full state exchange between two members). The benchmark IDs
/// repeat this number.
const NODES: usize = 200;

/// Messages in a compound message.
const PARTS: u32 = 6;

/// An agent's tags in serf's encoding: `ff`, then a map.
const META: &[u8] = b"\xff\x84\xa4role\xa4node\xa2dc\xa3dc1\xa2id\
    \xda\x00$11111111-2222-3333-4444-555555555555\xa5build\xa61.8.7:";

fn main() {
    let mut criterion = Criterion::default().configure_from_args();
    messages(&mut criterion);
    packets(&mut criterion);
    push_pulls(&mut criterion);
    criterion.final_summary();
}

fn encode(message: &Message<'_>) -> Vec<u8> {
    let mut out = Vec::new();
    message.encode(&mut out);
    out
}

fn ping<'a>() -> Message<'a> {
    Message::Ping(Ping {
        sequence: 70_000,
        node: "node-1",
        source: Some(PingSource { address: ([10, 0, 0, 7], 8301).into(), node: "node-2" }),
    })
}

/// Returns an ack whose payload has the size of an 8-dimensional network coordinate.
fn ack<'a>() -> Message<'a> {
    Message::Ack(Ack { sequence: 70_000, payload: &[7; 130] })
}

fn alive(incarnation: u32) -> Vec<u8> {
    encode(&Message::Alive(Alive {
        incarnation,
        node: "node-1",
        address: ([10, 0, 0, 7], 8301).into(),
        meta: META,
        versions: Versions::OWN,
    }))
}

/// Returns a compound of one ping and five alive messages.
fn compound() -> Vec<u8> {
    let mut parts = vec![encode(&ping())];
    parts.extend((1..PARTS).map(alive));
    let mut out = Vec::new();
    append_compound(parts.iter().map(Vec::as_slice), &mut out);
    out
}

/// Times encoding and decoding one message. Throughput is in bytes.
fn messages(criterion: &mut Criterion) {
    for (name, message) in [("ping", ping()), ("ack", ack())] {
        let bytes = encode(&message);
        let mut group = criterion.benchmark_group("wire/decode");
        group.throughput(Throughput::Bytes(bytes.len() as u64));
        group.bench_function(name, |bencher| {
            bencher.iter(|| Message::decode(black_box(&bytes)).map(black_box).is_ok());
        });
        group.finish();
        let mut group = criterion.benchmark_group("wire/encode");
        group.throughput(Throughput::Bytes(bytes.len() as u64));
        let mut out = Vec::new();
        group.bench_function(name, |bencher| {
            bencher.iter(|| {
                out.clear();
                black_box(&message).encode(&mut out);
            });
        });
        group.finish();
    }
}

fn settings(compress: bool) -> WireSettings {
    WireSettings { label: [].into(), compress, verify_incoming: true, verify_outgoing: true }
}

fn keyring() -> Arc<Keyring> {
    let key = Key::new(&[7; 32]).expect("32 bytes is a valid key length");
    Arc::new(Keyring::new(key))
}

/// Times sealing (encoding for the network, with optional compression and encryption) and opening
/// (decoding) one packet. Throughput is in payload bytes.
fn packets(criterion: &mut Criterion) {
    // Each case: name, payload, whether to compress, and whether to encrypt.
    for (name, payload, compress, encrypt) in [
        ("ping", encode(&ping()), true, false),
        ("ping/encrypted", encode(&ping()), true, true),
        ("compound", compound(), false, false),
        ("compound/compressed", compound(), true, false),
        ("compound/encrypted", compound(), false, true),
    ] {
        let shared_keyring = Arc::new(ArcSwapOption::new(encrypt.then(keyring)));
        let mut codec = PacketCodec::new(settings(compress), shared_keyring);
        let mut datagram = Vec::new();
        let bytes = Throughput::Bytes(payload.len() as u64);
        let mut group = criterion.benchmark_group("wire/seal");
        group.throughput(bytes.clone());
        group.bench_function(name, |bencher| {
            // `true` adds a checksum.
            bencher.iter(|| codec.seal(black_box(&payload), true, &mut datagram));
        });
        group.finish();
        let mut group = criterion.benchmark_group("wire/open");
        group.throughput(bytes);
        group.bench_function(name, |bencher| {
            bencher.iter(|| {
                let mut messages = 0;
                let opened = codec.open(black_box(&datagram), &mut |message| {
                    black_box(message);
                    messages += 1;
                });
                opened.map(|()| messages)
            });
        });
        group.finish();
    }
}

/// Times a push/pull of a whole pool's state. Throughput is in nodes.
fn push_pulls(criterion: &mut Criterion) {
    let names: Vec<_> = (0..NODES).map(|number| format!("node-{number}")).collect();
    let nodes = names.iter().zip(0_u8..).map(|(name, last_octet)| PushPullNode {
        name,
        address: ([10, 0, 0, last_octet], 8301).into(),
        meta: META,
        incarnation: 1,
        // 0 means alive.
        state: 0,
        versions: Versions::OWN,
    });
    let message = StreamMessage::PushPull(PushPull {
        join: true,
        nodes: nodes.collect(),
        user_state: &[7; 600],
    });
    let mut plain = Vec::new();
    message.encode(&mut plain);
    let mut group = criterion.benchmark_group("wire");
    group.throughput(Throughput::Elements(NODES as u64));
    let mut out = Vec::new();
    group.bench_function("encode/push-pull/200", |bencher| {
        bencher.iter(|| {
            out.clear();
            black_box(&message).encode(&mut out);
        });
    });
    group.bench_function("decode/push-pull/200", |bencher| {
        bencher.iter(|| StreamMessage::decode(black_box(&plain)).map(black_box).is_ok());
    });
    let keyring = keyring();
    let settings = settings(true);
    group.bench_function("seal/push-pull/200", |bencher| {
        bencher.iter(|| seal_stream(black_box(&plain), &settings, Some(&keyring)));
    });
    let sealed = seal_stream(&plain, &settings, Some(&keyring));
    group.bench_function("open/push-pull/200", |bencher| {
        bencher.iter(|| {
            let mut assembler = Assembler::new(settings.clone(), Some(&keyring));
            assembler.push(black_box(&sealed)).map(|plain| plain.is_some())
        });
    });
    group.finish();
}
