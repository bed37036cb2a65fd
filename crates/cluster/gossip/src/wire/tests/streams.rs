use proptest::prelude::*;

use super::*;

/// Encodes a push/pull with `nodes` identical nodes and `user_bytes` bytes of user state.
fn push_pull(nodes: usize, user_bytes: usize) -> Vec<u8> {
    let node = PushPullNode {
        name: "s1",
        address: "127.0.0.9:8301".parse().unwrap(),
        meta: &[0xff, 0x80],
        incarnation: 5,
        state: 0,
        versions: Versions::OWN,
    };
    let user_state = vec![7; user_bytes];
    let state = PushPull { join: true, nodes: vec![node; nodes], user_state: &user_state };
    StreamMessage::PushPull(state).to_bytes()
}

/// Feeds `bytes` to the assembler in chunks of `chunk_bytes`. Returns the assembled content and the
/// number of bytes fed until it was complete, or `None` if it is still incomplete.
fn assemble(
    mut assembler: Assembler,
    bytes: &[u8],
    chunk_bytes: usize,
) -> Result<Option<(Vec<u8>, usize)>, DropReason> {
    let mut fed_bytes = 0;
    for chunk in bytes.chunks(chunk_bytes) {
        fed_bytes += chunk.len();
        if let Some(plain) = assembler.push(chunk)? {
            return Ok(Some((plain.to_vec(), fed_bytes)));
        }
    }
    Ok(None)
}

/// Returns an assembler without encryption.
fn plain() -> Assembler {
    Assembler::new(settings(""), None)
}

/// Returns an assembler that decrypts with `key(byte)`.
fn keyed(byte: u8) -> Assembler {
    Assembler::new(settings(""), Some(&keyring(byte)))
}

fn malformed<T>(reason: MessageError) -> Result<T, DropReason> {
    Err(DropReason::Malformed(reason))
}

#[test]
fn stream_end_is_detected_from_content() {
    let ack = StreamMessage::Ack(Ack { sequence: 1, payload: &[] }).to_bytes();
    let user = StreamMessage::User(&[3, 0x80]).to_bytes();
    for content in [push_pull(3, 50), push_pull(0, 0), push_pull(1, 0), ack, user] {
        for compress in [false, true] {
            for keyring in [None, Some(keyring(1))] {
                let settings = WireSettings { compress, ..settings("blue") };
                let sealed = seal_stream(&content, &settings, keyring.as_ref());
                let longer = [sealed.as_slice(), b"rest"].concat();
                let assembler = Assembler::new(settings, keyring.as_ref());
                // Feeding single bytes shows exactly where the assembler finds the end.
                let outcome = assemble(assembler, &longer, 1);
                assert_eq!(outcome, Ok(Some((content.clone(), sealed.len()))));
            }
        }
    }
}

#[test]
fn input_after_the_end_is_ignored() {
    let content = push_pull(1, 1);
    let mut assembler = plain();
    // The second push is ignored, so it returns the same content as the first.
    for _ in 0..2 {
        assert_eq!(assembler.push(&content), Ok(Some(content.as_slice())));
    }

    // An error ends the stream too. 99 is an unknown type.
    let mut assembler = plain();
    let unknown = malformed(MessageError::UnsupportedOnStreams);
    assert_eq!(assembler.push(&[99]), unknown);
    assert_eq!(assembler.push(&content), unknown);
}

#[test]
fn streams_are_compressed_even_if_they_grow() {
    let content = push_pull(0, 0);
    let sealed = seal_stream(&content, &settings(""), None);
    // Message type 9 is the compression layer.
    assert_eq!(sealed[0], 9);
    assert!(sealed.len() > content.len());
}

#[test]
fn errors_about_encryption_have_the_wording_of_memberlist() {
    for (error, text) in [
        (MessageError::NoKeys, "remote state is encrypted and encryption is not configured"),
        (MessageError::NotEncrypted, "encryption is configured but remote state is not encrypted"),
    ] {
        assert_eq!(DropReason::Malformed(error).to_string(), text);
    }
}

#[test]
fn stream_encryption_must_match_configuration() {
    let content = push_pull(1, 1);
    let sealed = seal_stream(&content, &settings(""), Some(&keyring(1)));

    assert_eq!(assemble(plain(), &sealed, 1), malformed(MessageError::NoKeys));
    assert_eq!(assemble(keyed(1), &content, 1), malformed(MessageError::NotEncrypted));
    assert_eq!(assemble(keyed(2), &sealed, 1), Err(DropReason::Key));

    let lenient = WireSettings { verify_incoming: false, verify_outgoing: false, ..settings("") };
    // A lenient node sends plaintext although it has a key, and accepts both forms.
    let unencrypted = seal_stream(&content, &lenient, Some(&keyring(1)));
    assert_eq!(unencrypted, seal_stream(&content, &lenient, None));
    for bytes in [unencrypted, sealed] {
        let assembler = Assembler::new(lenient.clone(), Some(&keyring(1)));
        let (opened, _) = assemble(assembler, &bytes, 7).unwrap().unwrap();
        assert_eq!(opened, content);
    }
}

#[test]
fn the_length_and_the_label_of_a_stream_are_authenticated() {
    let content = push_pull(1, 1);
    let sealed = seal_stream(&content, &settings("blue"), Some(&keyring(1)));
    let blue = || Assembler::new(settings("blue"), Some(&keyring(1)));
    assert!(assemble(blue(), &sealed, 1).unwrap().is_some());

    let mut longer = sealed.clone();
    // The label header takes six bytes and the type one, so byte 10 is the last of the four bytes
    // of the announced length.
    longer[10] += 1;
    longer.push(0);
    assert_eq!(assemble(blue(), &longer, 1), Err(DropReason::Key));

    let mut other = sealed.clone();
    // Replace the label, which follows its type byte and length.
    other[2..6].copy_from_slice(b"teal");
    let teal = Assembler::new(settings("teal"), Some(&keyring(1)));
    assert_eq!(assemble(teal, &other, 1), Err(DropReason::Key));
}

#[test]
fn stream_label_must_match_the_pool() {
    let content = push_pull(1, 1);
    let sealed = seal_stream(&content, &settings("blue"), None);
    assert_eq!(assemble(plain(), &sealed, 1), Err(DropReason::Label));
    let red = || Assembler::new(settings("red"), None);
    assert_eq!(assemble(red(), &sealed, 1), Err(DropReason::Label));
    assert_eq!(assemble(red(), &content, 1), Err(DropReason::Label));

    // A label is rejected at the first byte that differs.
    let mut assembler = Assembler::new(settings("blue"), None);
    assert_eq!(assembler.push(b"\xf4\x04bl"), Ok(None));
    assert_eq!(assembler.push(b"a"), Err(DropReason::Label));
}

#[test]
fn oversized_stream_is_rejected_before_it_is_read() {
    let too_long = malformed(MessageError::StreamTooLarge);
    // An encrypted stream (type 10) that announces 20 MiB plus one byte, then exactly 20 MiB.
    assert_eq!(keyed(1).push(b"\x0a\x01\x40\x00\x01"), too_long);
    assert_eq!(keyed(1).push(b"\x0a\x01\x40\x00\x00"), Ok(None));

    let limit = malformed(MessageError::ValueTooLong);
    // A compressed stream (type 9) with a 20 MiB buffer, and a ping (type 0) with a 64 KiB name.
    assert_eq!(plain().push(b"\x09\x81\xa3Buf\xdb\x01\x40\x00\x00"), limit);
    assert_eq!(plain().push(b"\x00\x81\xa4Node\xdb\x00\x01\x00\x00"), limit);

    // The start of a push/pull (type 6) with one node. It ends just before the four-byte length of
    // the node's meta.
    let head = b"\x06\x81\xa5Nodes\x01\x81\xa4Meta\xdb";
    let node = |bytes: u32| [&head[..], &bytes.to_be_bytes()].concat();
    // All nodes together may take 20 MiB, so one with 20 MiB of meta is too large.
    assert_eq!(plain().push(&node(20 << 20)), limit);
    assert_eq!(plain().push(&node(19 << 20)), Ok(None));
}

#[test]
fn truncated_content_inside_a_layer_is_rejected() {
    let content = push_pull(2, 9);
    for bytes in 1..content.len() {
        for keyring in [None, Some(keyring(1))] {
            let sealed = seal_stream(&content[..bytes], &settings(""), keyring.as_ref());
            let assembler = Assembler::new(settings(""), keyring.as_ref());
            let outcome = assemble(assembler, &sealed, usize::MAX);
            assert_eq!(outcome, Err(Assembler::truncated()), "{bytes}");
        }
    }

    // `settings` enables compression, so sealing twice nests one compressed layer in another.
    let twice = seal_stream(&seal_stream(&content, &settings(""), None), &settings(""), None);
    assert_eq!(assemble(plain(), &twice, 9), malformed(MessageError::NestedCompression));
}

#[test]
fn partial_stream_waits_for_more_input() {
    let content = push_pull(2, 9);
    let sealed = seal_stream(&content, &settings(""), Some(&keyring(1)));
    for bytes in 0..content.len() {
        assert_eq!(assemble(plain(), &content[..bytes], 3), Ok(None), "{bytes}");
    }
    for bytes in 0..sealed.len() {
        assert_eq!(assemble(keyed(1), &sealed[..bytes], 3), Ok(None), "{bytes}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn chunking_does_not_affect_the_result(
        nodes in 0..20_usize, user_bytes in 0..3_000_usize, chunk_bytes in 1..4_000_usize,
        compress: bool, is_keyed: bool, cut in any::<prop::sample::Index>(),
    ) {
        let content = push_pull(nodes, user_bytes);
        let settings = WireSettings { compress, ..settings("") };
        let keyring = is_keyed.then(|| keyring(1));
        let sealed = seal_stream(&content, &settings, keyring.as_ref());
        let assembler = || Assembler::new(settings.clone(), keyring.as_ref());
        let whole = assemble(assembler(), &sealed, chunk_bytes);
        prop_assert_eq!(whole, Ok(Some((content, sealed.len()))));
        let part = assemble(assembler(), &sealed[..cut.index(sealed.len())], chunk_bytes);
        prop_assert_eq!(part, Ok(None));
    }
}
