use arc_swap::ArcSwapOption;
use proptest::prelude::*;

use super::*;
use crate::wire::encryption::Ciphers;

fn codec(label: &str, keyring: Option<Arc<Keyring>>) -> PacketCodec {
    PacketCodec::new(settings(label), Arc::new(ArcSwapOption::new(keyring)))
}

/// Decodes a datagram, and returns the outcome and each message re-encoded.
fn open(codec: &mut PacketCodec, datagram: &[u8]) -> (Result<(), DropReason>, Vec<Vec<u8>>) {
    let mut messages = Vec::new();
    let outcome = codec.open(datagram, &mut |message| messages.push(encode(&message)));
    (outcome, messages)
}

/// Encodes `payload` as a datagram without a checksum.
fn seal(codec: &mut PacketCodec, payload: &[u8]) -> Vec<u8> {
    seal_packet(codec, payload, false)
}

/// Encodes `payload` as a datagram with a checksum.
fn seal_with_checksum(codec: &mut PacketCodec, payload: &[u8]) -> Vec<u8> {
    seal_packet(codec, payload, true)
}

/// Encodes `payload` as a datagram. The output buffer starts with stale data, which the codec must
/// replace.
fn seal_packet(codec: &mut PacketCodec, payload: &[u8], checksum: bool) -> Vec<u8> {
    let mut datagram = b"something old".to_vec();
    codec.seal(payload, checksum, &mut datagram);
    datagram
}

fn ping(sequence: u32) -> Vec<u8> {
    encode(&Message::Ping(Ping { sequence, node: "s1", source: None }))
}

fn compound(parts: &[&[u8]]) -> Vec<u8> {
    let mut out = Vec::new();
    append_compound(parts.iter().copied(), &mut out);
    out
}

fn compressed(payload: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    crate::wire::compression::append_stream(payload, &mut out);
    out
}

/// Wraps `content` in a checksum layer (message type 12).
fn with_checksum(content: &[u8]) -> Vec<u8> {
    [&[12], &crc32fast::hash(content).to_be_bytes()[..], content].concat()
}

fn malformed(reason: MessageError) -> Result<(), DropReason> {
    Err(DropReason::Malformed(reason))
}

#[test]
fn layers_are_decoded_in_order() {
    let inner = compound(&[&ping(1), &compressed(&ping(2)), &ping(3)]);
    let mut codec = codec("", None);
    for content in [inner.clone(), with_checksum(&inner)] {
        let opened = open(&mut codec, &content);
        assert_eq!(opened, (Ok(()), vec![ping(1), ping(2), ping(3)]));
    }
    let plain = compound(&[&ping(1), &ping(2)]);
    let opened = open(&mut codec, &with_checksum(&compressed(&plain)));
    assert_eq!(opened, (Ok(()), vec![ping(1), ping(2)]));
}

#[test]
fn misplaced_layer_is_rejected() {
    let mut codec = codec("", None);
    let mut open = |content: &[u8]| open(&mut codec, content);
    let once = compressed(&ping(1));
    let nested = malformed(MessageError::NestedCompression);
    assert_eq!(open(&compressed(&once)), (nested, vec![]));
    assert_eq!(open(&compressed(&compound(&[&once]))), (nested, vec![]));

    let twice = compound(&[&compound(&[&ping(1)])]);
    assert_eq!(open(&twice), (malformed(MessageError::NestedCompound), vec![]));

    let unsupported = malformed(MessageError::UnsupportedOnPackets);
    let checksummed = with_checksum(&ping(1));
    assert_eq!(open(&compound(&[&checksummed])), (unsupported, vec![]));
    assert_eq!(open(&compressed(&checksummed)), (unsupported, vec![]));
    assert_eq!(open(&with_checksum(&checksummed)), (unsupported, vec![]));
}

#[test]
fn intact_parts_are_delivered_despite_a_malformed_one() {
    let mut codec = codec("", None);
    // The second part is empty, and the third has an unknown type.
    let whole = compound(&[&ping(1), &[], &[200], &ping(2)]);
    let expected = (malformed(MessageError::MissingType), vec![ping(1), ping(2)]);
    assert_eq!(open(&mut codec, &whole), expected);

    let body_cut = &whole[..whole.len() - 1];
    // The last part is now truncated too, but the first error is the one that is reported.
    let expected = (malformed(MessageError::MissingType), vec![ping(1)]);
    assert_eq!(open(&mut codec, body_cut), expected);
}

#[test]
fn compound_with_truncated_lengths_delivers_nothing() {
    let mut codec = codec("", None);
    let whole = compound(&[&ping(1), &ping(2)]);
    let truncated_lengths = malformed(MessageError::TruncatedLengths);
    // The type, the count and the two lengths take six bytes.
    for bytes in 1..6 {
        assert_eq!(open(&mut codec, &whole[..bytes]), (truncated_lengths, vec![]));
    }
    let truncated_parts = malformed(MessageError::TruncatedParts);
    assert_eq!(open(&mut codec, &whole[..6]), (truncated_parts, vec![]));
    // A compound (type 7) with no parts is valid.
    assert_eq!(open(&mut codec, &[7, 0]), (Ok(()), vec![]));
}

#[test]
fn a_compound_has_255_parts_at_most() {
    let mut codec = codec("", None);
    let ping = ping(1);
    let whole = compound(&vec![ping.as_slice(); MAX_PARTS]);
    let datagram = seal_with_checksum(&mut codec, &whole);
    assert_eq!(open(&mut codec, &datagram), (Ok(()), vec![ping; 255]));
}

#[test]
fn decompression_is_limited_to_64_kib_per_packet() {
    // Builds a user message (type 8) of `bytes` bytes.
    let user = |bytes: usize| [&[8][..], &vec![7; bytes - 1]].concat();
    let half = user(32 << 10);
    let over_half = user((32 << 10) + 1);
    let mut codec = codec("", None);
    let mut open = |parts: [&[u8]; 2]| {
        let parts = parts.map(compressed);
        open(&mut codec, &compound(&[&parts[0], &parts[1]]))
    };

    assert_eq!(open([&half, &half]).0, Ok(()));
    let over_limit = malformed(MessageError::InflatesTooMuch);
    assert_eq!(open([&half, &over_half]), (over_limit, vec![half.clone()]));
    // The budget is reset for each packet.
    let (_, messages) = open([&half, &half]);
    assert_eq!(messages.len(), 2);
}

#[test]
fn a_wrong_checksum_drops_the_packet() {
    let mut codec = codec("", None);
    let mut datagram = seal_with_checksum(&mut codec, &ping(1));
    assert_eq!(datagram, with_checksum(&ping(1)));

    // Bytes 1 to 4 are the checksum.
    datagram[3] ^= 1;
    assert_eq!(open(&mut codec, &datagram).0, Err(DropReason::Checksum));

    // The checksum layer (type 12) has only three of its four bytes.
    let cut = malformed(MessageError::TruncatedChecksum);
    assert_eq!(open(&mut codec, &[12, 0, 0, 0]), (cut, vec![]));
}

#[test]
fn packet_label_must_match_the_pool() {
    let payload = ping(1);
    let mut blue = codec("blue", None);
    let datagram = seal(&mut blue, &payload);
    // The label header is the type byte 0xf4, the length and the label.
    assert_eq!(datagram, [b"\xf4\x04blue", payload.as_slice()].concat());
    assert_eq!(open(&mut blue, &datagram), (Ok(()), vec![payload.clone()]));

    let label_error = (Err(DropReason::Label), vec![]);
    assert_eq!(open(&mut codec("", None), &datagram), label_error);
    assert_eq!(open(&mut codec("blu", None), &datagram), label_error);
    assert_eq!(open(&mut blue, &payload), label_error);
    // The datagram ends inside its six-byte label header.
    for bytes in 0..6 {
        assert_eq!(open(&mut blue, &datagram[..bytes]), label_error, "{bytes}");
    }

    // A header with an empty label is not the same as no header.
    let empty = [&[0xf4, 0], payload.as_slice()].concat();
    assert_eq!(open(&mut codec("", None), &empty), label_error);
}

#[test]
fn label_is_authenticated() {
    let mut blue = codec("blue", Some(keyring(1)));
    let mut datagram = seal(&mut blue, &ping(1));
    assert_eq!(open(&mut blue, &datagram).0, Ok(()));

    // Replace the label, which follows its type byte and length.
    datagram[2..6].copy_from_slice(b"teal");
    let mut teal = codec("teal", Some(keyring(1)));
    assert_eq!(open(&mut teal, &datagram), (Err(DropReason::Key), vec![]));
}

#[test]
fn any_key_decrypts_and_the_primary_encrypts() {
    let shared_keyring = Arc::new(ArcSwapOption::new(Some(keyring(1))));
    let mut ours = PacketCodec::new(settings(""), shared_keyring.clone());
    let mut first = codec("", Some(keyring(1)));
    let mut second = codec("", Some(keyring(2)));
    let one = seal_with_checksum(&mut first, &ping(1));
    let two = seal_with_checksum(&mut second, &ping(2));

    assert_ne!(one, seal_with_checksum(&mut first, &ping(1)), "each packet has a fresh nonce");
    assert_eq!(open(&mut ours, &one).0, Ok(()));
    assert_eq!(open(&mut ours, &two), (Err(DropReason::Key), vec![]));

    // A change of the keyring takes effect with the next packet.
    shared_keyring.store(Some(Arc::new(Keyring::new(key(1)).install(key(2)).unwrap())));
    assert_eq!(open(&mut ours, &one).0, Ok(()));
    assert_eq!(open(&mut ours, &two), (Ok(()), vec![ping(2)]));
    let sealed = seal(&mut ours, &ping(3));
    assert_eq!(open(&mut first, &sealed).0, Ok(()));

    // Key 2 becomes the primary.
    let keyring = Keyring::new(key(1)).install(key(2)).unwrap();
    shared_keyring.store(Some(Arc::new(keyring.use_key(&key(2)).unwrap())));
    let sealed = seal(&mut ours, &ping(3));
    assert_eq!(open(&mut second, &sealed).0, Ok(()));
    assert_eq!(open(&mut first, &sealed).0, Err(DropReason::Key));

    // Without a keyring, packets are sent in plaintext.
    shared_keyring.store(None);
    assert_eq!(seal(&mut ours, &ping(3)), ping(3));
}

#[test]
fn tampered_or_truncated_ciphertext_is_rejected() {
    let mut codec = codec("", Some(keyring(1)));
    let datagram = seal_with_checksum(&mut codec, &ping(1));
    for index in 0..datagram.len() {
        let mut changed = datagram.clone();
        changed[index] ^= 0x80;
        let opened = open(&mut codec, &changed);
        assert_eq!(opened, (Err(DropReason::Key), vec![]), "{index}");
        let opened = open(&mut codec, &datagram[..index]);
        assert_eq!(opened, (Err(DropReason::Key), vec![]), "{index}");
    }
}

#[test]
fn plaintext_is_accepted_while_encryption_is_rolled_out() {
    let unverified =
        WireSettings { verify_incoming: false, verify_outgoing: false, ..settings("") };
    let shared_keyring = Arc::new(ArcSwapOption::new(Some(keyring(1))));
    let mut lenient = PacketCodec::new(unverified, shared_keyring);
    let mut strict = codec("", Some(keyring(1)));

    let plain = seal(&mut lenient, &ping(1));
    assert_eq!(plain, ping(1));
    assert_eq!(open(&mut lenient, &plain), (Ok(()), vec![ping(1)]));
    assert_eq!(open(&mut strict, &plain).0, Err(DropReason::Key));

    let sealed = seal(&mut strict, &ping(2));
    assert_eq!(open(&mut lenient, &sealed), (Ok(()), vec![ping(2)]));
}

#[test]
fn version_0_padding_is_removed() {
    let ciphers = Ciphers::new(Some(&keyring(1)));
    let mut sealed = Vec::new();
    ciphers.seal(b"", &mut sealed, |out| {
        out.extend_from_slice(b"text\x02\x02");
    });
    // Turn the message into one of version 0. The version byte is not authenticated, so the message
    // still decrypts.
    sealed[0] = 0;

    let mut opened = Vec::new();
    assert_eq!(ciphers.open(b"", &sealed, &mut opened), Ok(()));
    assert_eq!(opened, b"text");
}

#[test]
fn overhead_matches_the_added_bytes() {
    for label in ["", "blue"] {
        for keyring in [None, Some(keyring(1))] {
            let mut codec = codec(label, keyring);
            // An incompressible payload.
            let payload: Vec<u8> = (0..=255).collect();
            let sealed = seal_with_checksum(&mut codec, &payload).len();
            assert_eq!(sealed, payload.len() + codec.overhead());
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn seal_and_open_round_trip(
        parts in prop::collection::vec(prop::collection::vec(0..4u8, 1..200), 0..20),
        checksum: bool, compress: bool, keyed: bool, label in "[a-z]{0,9}",
    ) {
        // Each part is a user message (type 8).
        let parts: Vec<_> = parts.into_iter().map(|part| [vec![8], part].concat()).collect();
        let slices: Vec<_> = parts.iter().map(Vec::as_slice).collect();
        let settings = WireSettings { compress, ..settings(&label) };
        let shared_keyring = Arc::new(ArcSwapOption::new(keyed.then(|| keyring(1))));
        let mut codec = PacketCodec::new(settings, shared_keyring);
        let datagram = seal_packet(&mut codec, &compound(&slices), checksum);
        prop_assert_eq!(open(&mut codec, &datagram), (Ok(()), parts));
    }
}
