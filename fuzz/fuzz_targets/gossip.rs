//! Fuzzes gossip. The input is decoded both as a packet and as a stream, and the resulting messages
//! are delivered to a gossip pool.

#![no_main]

use std::cell::RefCell;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use arc_swap::ArcSwapOption;

use herald_gossip::actions::{Actions, OutgoingPacket};
use herald_gossip::admission::AdmitAll;
use herald_gossip::keyring::{Key, Keyring};
use herald_gossip::serf::{self, Input, LocalNode, SavedState, Serf, Tags};
use herald_gossip::wire::{
    Assembler, Message, PacketCodec, StreamMessage, WireSettings, seal_stream,
};
use herald_gossip::{swim, tags};

const PEER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(127, 0, 0, 2)), 8301);

/// The message type of memberlist's label header.
const LABEL_MESSAGE_TYPE: u8 = 244;

/// The key with which most of the encrypted test vectors (the fuzzer's seed inputs) were encrypted.
static KEYRING: LazyLock<Arc<Keyring>> =
    LazyLock::new(|| Arc::new(Keyring::new(Key::new(&Vec::from_iter(0..16)).unwrap())));

thread_local! {
    // The codecs are reused, because creating one takes longer than processing most inputs.
    static CODECS: RefCell<[PacketCodec; 2]> = RefCell::new([false, true].map(|labelled| {
        PacketCodec::new(settings(labelled), Arc::new(ArcSwapOption::new(Some(KEYRING.clone()))))
    }));
}

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let mut pool = new_pool();
    let mut actions = Actions::new();
    let mut deliver = |input: Input<'_>| drop(pool.handle(Duration::ZERO, input, &mut actions));

    let labelled = input.first() == Some(&LABEL_MESSAGE_TYPE);
    CODECS.with_borrow_mut(|[plain_codec, labelled_codec]| {
        let codec = if labelled { labelled_codec } else { plain_codec };
        packet(input, codec, &mut deliver);
    });
    stream(input, &settings(labelled), &mut deliver);

    // Run the timers and leave the pool, to check that the node can still operate with the Lamport
    // clocks and incarnation numbers that it accepted from the input.
    for input in [Input::Tick, Input::Tick, Input::Leave, Input::Tick] {
        drop(pool.handle(pool.deadline(), input, &mut actions));
    }
    for member in pool.members() {
        drop(tags::Server::from_member(&member));
    }
    let mut state = Vec::new();
    // Write a push/pull that is not a join (`false`) and that has the full state (`true`).
    pool.write_push_pull(false, true, &mut state);
    StreamMessage::decode(&state).expect("a peer accepts the pool's state");
    for OutgoingPacket { payload, .. } in actions.packets() {
        let opened = CODECS.with_borrow_mut(|[codec, _]| codec.open(payload, &mut |_| {}));
        opened.expect("a peer accepts the pool's packets");
    }
});

/// Returns a pool whose only member is the local node.
fn new_pool() -> Serf {
    let local_node = LocalNode {
        // The test vectors often name `s2`. Using that name makes their messages refer to the
        // receiving node.
        name: "s2".into(),
        address: ([127, 0, 0, 1], 8301).into(),
        tags: Tags::new(),
    };
    let serf = serf::SerfConfig::default();
    let swim = swim::SwimConfig::lan();
    let saved = SavedState::default();
    let random_seed = 1;
    let now = Duration::ZERO;
    Serf::new(serf, swim, local_node, Arc::new(AdmitAll), &saved, random_seed, now).unwrap()
}

/// Returns the wire settings, with the label `blue` if `labelled` is true.
fn settings(labelled: bool) -> WireSettings {
    WireSettings {
        label: if labelled { "blue" } else { "" }.as_bytes().into(),
        compress: true,
        // The fuzzer cannot encrypt, so accept plain input too.
        verify_incoming: false,
        verify_outgoing: true,
    }
}

/// Decodes `input` as a packet, checks that each message survives re-encoding, and delivers it.
fn packet(input: &[u8], codec: &mut PacketCodec, deliver: &mut dyn FnMut(Input<'_>)) {
    let mut last_encoded = Vec::new();
    let _ = codec.open(input, &mut |message| {
        last_encoded.clear();
        message.encode(&mut last_encoded);
        assert_eq!(Message::decode(&last_encoded), Ok(message));
        deliver(Input::Swim(swim::Input::Packet { from: PEER, message }));
    });
    if is_sampled(input)
        && let Ok(sent) = Message::decode(&last_encoded)
    {
        let mut datagram = Vec::new();
        // `seal` encodes the message for the network, with a checksum (`true`), and `open` reverses
        // that.
        codec.seal(&last_encoded, true, &mut datagram);
        let opened = codec.open(&datagram, &mut |message| assert_eq!(message, sent));
        assert_eq!(opened, Ok(()));
    }
}

/// Decodes `input` as a stream, checks that the message survives re-encoding, and delivers it if it
/// is a push/pull.
fn stream(input: &[u8], settings: &WireSettings, deliver: &mut dyn FnMut(Input<'_>)) {
    let content = assemble([input], settings);
    // The result must not depend on how the stream is split into reads.
    assert_eq!(assemble(input.chunks(3), settings), content);
    let Some(Ok(message)) = content.as_deref().map(StreamMessage::decode) else {
        return;
    };
    let encoded = message.to_bytes();
    assert_eq!(StreamMessage::decode(&encoded).as_ref(), Ok(&message));
    if is_sampled(input) {
        let sealed = seal_stream(&encoded, settings, Some(&KEYRING));
        assert_eq!(assemble([&sealed[..]], settings), Some(encoded));
    }
    if let StreamMessage::PushPull(remote) = message {
        deliver(Input::PushPull { from: PEER, remote, ignore_old: false });
    }
}

/// Feeds `parts` to a stream assembler, and returns the first complete message, if any.
fn assemble<'a>(
    parts: impl IntoIterator<Item = &'a [u8]>,
    settings: &WireSettings,
) -> Option<Vec<u8>> {
    let mut assembler = Assembler::new(settings.clone(), Some(&KEYRING));
    for part in parts {
        if let Ok(Some(message)) = assembler.push(part) {
            return Some(message.to_vec());
        }
    }
    None
}

/// Selects about one input in 16 for the encryption round trip. Encrypting every input would take
/// most of the fuzzing time.
fn is_sampled(input: &[u8]) -> bool {
    input.len().is_multiple_of(16)
}
