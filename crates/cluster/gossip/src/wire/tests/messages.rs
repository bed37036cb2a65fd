use std::net::SocketAddr;

use proptest::prelude::*;

use herald_msgpack::{Reader, Writer};

use super::*;

// The type bytes are repeated here, so that a change of those in `kind` fails the tests.
const PING: u8 = 0;
const INDIRECT_PING: u8 = 1;
const SUSPECT: u8 = 3;
const ALIVE: u8 = 4;
const DEAD: u8 = 5;
const PUSH_PULL: u8 = 6;
const USER: u8 = 8;
const NACK: u8 = 11;

#[test]
fn captured_ping_round_trips() {
    let bytes = hex(concat!(
        "0085a44e6f6465a26331a55365714e6f01aa536f7572636541646472a47f0000c4",
        "aa536f757263654e6f6465a26332aa536f75726365506f7274cd206d"
    ));
    let message = Message::decode(&bytes).unwrap();
    let ping = Ping {
        sequence: 1,
        node: "c1",
        source: Some(PingSource { address: "127.0.0.196:8301".parse().unwrap(), node: "c2" }),
    };
    assert_eq!(message, Message::Ping(ping));
    assert_eq!(encode(&message), bytes);
}

#[test]
fn every_message_type_round_trips() {
    let address: SocketAddr = "[2001:db8::1]:8302".parse().unwrap();
    let accusation = Accusation { incarnation: u32::MAX, node: "s1", from: "s2" };
    let source = Some(PingSource { address, node: "" });
    for message in [
        Message::Ping(Ping { sequence: 300, node: "", source: None }),
        Message::IndirectPing(IndirectPing {
            sequence: 70_000,
            target: address,
            node: "s1",
            nack: true,
            source,
        }),
        Message::Ack(Ack { sequence: 0, payload: &[] }),
        Message::Ack(Ack { sequence: 1, payload: &[1; 200] }),
        Message::Nack { sequence: 128 },
        Message::Suspect(accusation),
        Message::Dead(accusation),
        Message::Alive(alive()),
        Message::User(&[3, 0x80]),
    ] {
        assert_eq!(Message::decode(&encode(&message)), Ok(message));
    }
}

#[test]
fn stream_messages_round_trip() {
    let node = PushPullNode {
        name: "s1",
        address: "127.0.0.9:8301".parse().unwrap(),
        meta: &[0xff, 0x80],
        incarnation: 5,
        state: 3,
        versions: Versions::OWN,
    };
    for message in [
        StreamMessage::PushPull(PushPull {
            join: true,
            nodes: vec![node; 200],
            user_state: &vec![7; 70_000],
        }),
        StreamMessage::User(&[3, 0x80]),
        StreamMessage::Ping(Ping { sequence: 1, node: "s1", source: None }),
        StreamMessage::Ack(Ack { sequence: 1, payload: &[] }),
        StreamMessage::Error("remote state is encrypted and encryption is not configured"),
    ] {
        let mut out = Vec::new();
        message.encode(&mut out);
        assert_eq!(StreamMessage::decode(&out), Ok(message));
    }
}

/// Builds a message with the type byte `kind` and a msgpack map of `pairs` entries, which `write`
/// writes.
fn message(kind: u8, pairs: usize, write: impl FnOnce(&mut Writer<'_>)) -> Vec<u8> {
    let mut out = vec![kind];
    let mut writer = Writer::old_dialect(&mut out);
    writer.map(pairs);
    write(&mut writer);
    out
}

/// Encodes an alive message without validating its fields. `versions` is raw msgpack.
fn encode_alive(name: &[u8], address: &[u8], port: u32, meta: &[u8], versions: &[u8]) -> Vec<u8> {
    message(ALIVE, 5, |writer| {
        for (field, bytes) in [("Node", name), ("Addr", address), ("Meta", meta)] {
            writer.string(field);
            writer.bytes(bytes);
        }
        writer.string("Port");
        writer.unsigned(port);
        writer.string("Vsn");
        writer.raw(versions);
    })
}

/// `Versions::OWN`, encoded as a msgpack string of six bytes.
const VERSIONS: &[u8] = b"\xa6\x01\x05\x02\x02\x05\x04";
/// A valid IPv4 address.
const LOCAL: &[u8] = &[127, 0, 0, 9];

#[track_caller]
fn assert_rejected(bytes: &[u8], reason: MessageError) {
    assert_eq!(Message::decode(bytes), Err(reason));
}

#[test]
fn alive_message_limits_are_enforced() {
    let good = encode_alive(&[b'n'; 255], LOCAL, 65_535, &[0; 512], VERSIONS);
    assert!(Message::decode(&good).is_ok());

    let name = encode_alive(&[b'n'; 256], LOCAL, 1, &[], VERSIONS);
    assert_rejected(&name, MessageError::NameTooLong);
    assert_rejected(&encode_alive(b"", LOCAL, 1, &[], VERSIONS), MessageError::EmptyName);
    assert_rejected(&encode_alive(b"\xff", LOCAL, 1, &[], VERSIONS), MessageError::NotUtf8);

    let meta = encode_alive(b"n", LOCAL, 1, &[0; 513], VERSIONS);
    assert_rejected(&meta, MessageError::MetaTooLong);
    assert_rejected(&encode_alive(b"n", LOCAL, 65_536, &[], VERSIONS), MessageError::NumberRange);
    for address in [&[][..], &[127, 0, 1], &[0; 5], &[0; 17]] {
        let bytes = encode_alive(b"n", address, 1, &[], VERSIONS);
        assert_rejected(&bytes, MessageError::AddressLength);
    }
}

#[test]
fn ipv4_mapped_address_decodes_as_ipv4() {
    let mapped = [&[0; 10][..], &[0xff, 0xff], LOCAL].concat();
    let bytes = encode_alive(b"n", &mapped, 8301, &[], VERSIONS);
    let Ok(Message::Alive(alive)) = Message::decode(&bytes) else {
        panic!("no alive message");
    };
    assert_eq!(alive.address, "127.0.0.9:8301".parse().unwrap());
}

#[test]
fn versions_are_six_bytes_or_an_array_of_six() {
    let read = |versions: &[u8]| {
        let bytes = encode_alive(b"n", LOCAL, 1, &[], versions);
        match Message::decode(&bytes) {
            Ok(Message::Alive(alive)) => Ok(alive.versions),
            Ok(_) => panic!("no alive message"),
            Err(error) => Err(error),
        }
    };

    assert_eq!(read(VERSIONS), Ok(Versions::OWN));
    // The six bytes as a MessagePack binary value.
    assert_eq!(read(b"\xc4\x06\x01\x05\x02\x02\x05\x04"), Ok(Versions::OWN));
    // An array of six numbers, the third of them encoded as a 64-bit integer.
    let array = b"\x96\x01\x05\xd3\x00\x00\x00\x00\x00\x00\x00\x02\x02\x05\x04";
    assert_eq!(read(array), Ok(Versions::OWN));

    // An empty string, nil and an empty array.
    for none in [&b"\xa0"[..], b"\xc0", b"\x90"] {
        assert_eq!(read(none), Err(MessageError::MissingVersions));
    }

    // Each triple is a minimum, maximum and current version of the memberlist protocol. Neither
    // bound may be zero, and the minimum may not exceed the maximum.
    for nonsense in [[0, 5, 2], [1, 0, 2], [3, 2, 2]] {
        // 0xa6 begins a string of six bytes, of which the last three are serf's versions.
        let versions = [&[0xa6][..], &nonsense, &[2, 5, 4]].concat();
        assert_eq!(read(&versions), Err(MessageError::VersionRange));
    }

    // An array whose first number is 257.
    let large = b"\x96\xcd\x01\x01\x05\x02\x02\x05\x04";
    assert_eq!(read(large), Err(MessageError::NumberRange));
}

#[test]
fn versions_of_wrong_length_are_rejected() {
    for count in [1, 5, 7] {
        let mut bytes = Vec::new();
        Writer::old_dialect(&mut bytes).bytes(&vec![1; count]);
        let rejected = fields::read_versions(&mut Reader::new(&bytes)).unwrap_err();
        assert_eq!(rejected, MessageError::VersionsLength, "{count}");

        let mut array = Vec::new();
        let mut writer = Writer::old_dialect(&mut array);
        writer.array(count);
        for _ in 0..count {
            writer.unsigned(1_u8);
        }
        let rejected = fields::read_versions(&mut Reader::new(&array)).unwrap_err();
        assert_eq!(rejected, MessageError::VersionsLength, "{count}");
    }
}

#[test]
fn only_a_ping_may_have_an_empty_name() {
    let without_name = |kind| message(kind, 0, |_| {});
    let ping = Ping { sequence: 0, node: "", source: None };
    assert_eq!(Message::decode(&without_name(PING)), Ok(Message::Ping(ping)));
    // The target's address is missing too, and is checked before the name.
    assert_rejected(&without_name(INDIRECT_PING), MessageError::AddressLength);
    assert_rejected(&without_name(SUSPECT), MessageError::EmptyName);
    assert_rejected(&without_name(DEAD), MessageError::EmptyName);

    let without_accuser = message(SUSPECT, 1, |writer| {
        writer.string("Node");
        writer.string("s1");
    });
    assert_rejected(&without_accuser, MessageError::EmptyName);
}

#[test]
fn ping_source_is_ignored_unless_it_has_an_address_and_a_port() {
    let source = |address: &[u8], port: u16| {
        let bytes = message(PING, 3, |writer| {
            writer.string("SourceAddr");
            writer.bytes(address);
            writer.string("SourceNode");
            writer.string("s1");
            writer.string("SourcePort");
            writer.unsigned(port);
        });
        match Message::decode(&bytes) {
            Ok(Message::Ping(ping)) => Ok(ping.source.map(|source| source.address.to_string())),
            Ok(_) => panic!("no ping"),
            Err(error) => Err(error),
        }
    };

    assert_eq!(source(LOCAL, 8301), Ok(Some("127.0.0.9:8301".into())));
    assert_eq!(source(LOCAL, 0), Ok(None));
    assert_eq!(source(&[], 8301), Ok(None));
    assert_eq!(source(&[1], 8301), Err(MessageError::AddressLength));
}

#[test]
fn fields_are_read_in_any_order_and_unknown_ones_are_skipped() {
    let bytes = message(DEAD, 5, |writer| {
        writer.string("Node");
        writer.string("s1");
        // An unknown field, whose value is a map with nested values of several types.
        writer.string("Later");
        writer.raw(b"\x82\x01\x93\xc0\xc2\xcb\0\0\0\0\0\0\0\0\xa1a\xd4\0\0");
        writer.string("From");
        writer.string("s2");
        writer.string("node"); // skipped, because field names are case-sensitive
        writer.string("s3");
        writer.string("Incarnation");
        // 256 as a signed 16-bit integer.
        writer.raw(b"\xd1\x01\x00");
    });

    let accusation = Accusation { incarnation: 256, node: "s1", from: "s2" };
    assert_eq!(Message::decode(&bytes), Ok(Message::Dead(accusation)));
    let longer = [bytes.as_slice(), b"rest"].concat();
    assert_eq!(Message::decode(&longer), Ok(Message::Dead(accusation)));
    for cut in 0..bytes.len() {
        assert!(Message::decode(&bytes[..cut]).is_err(), "{cut}");
    }
}

#[test]
fn negative_sequence_number_is_rejected() {
    let bytes = message(NACK, 1, |writer| {
        writer.string("SeqNo");
        writer.signed(-1);
    });
    assert_rejected(&bytes, MessageError::NumberRange);
}

#[test]
fn non_packet_message_types_are_rejected() {
    assert_rejected(&[], MessageError::MissingType);
    assert_rejected(&[USER], MessageError::EmptyUserMessage);
    // Stream messages, framing layers and unknown types, each with an empty map.
    for kind in [6, 7, 9, 10, 12, 13, 14, 200, 244] {
        assert_rejected(&[kind, 0x80], MessageError::UnsupportedOnPackets);
    }
}

/// Encodes a push/pull. Each function in `nodes` writes one node entry.
fn push_pull(nodes: &[&dyn Fn(&mut Writer<'_>)]) -> Vec<u8> {
    let mut bytes = message(PUSH_PULL, 2, |writer| {
        writer.string("Nodes");
        writer.unsigned(u32::try_from(nodes.len()).unwrap());
        writer.string("UserStateLen");
        writer.unsigned(3_u32);
    });
    for node in nodes {
        node(&mut Writer::old_dialect(&mut bytes));
    }
    // The three bytes of user state.
    bytes.extend_from_slice(&[2, 0x80, 0xc0]);
    bytes
}

#[test]
fn invalid_node_is_skipped_in_a_push_pull() {
    let node = |name: &'static str, address: &'static [u8], state: u8| {
        move |writer: &mut Writer<'_>| {
            writer.map(4);
            writer.string("Name");
            writer.string(name);
            writer.string("Addr");
            writer.bytes(address);
            writer.string("State");
            writer.unsigned(state);
            writer.string("Later");
            writer.array(0);
        }
    };
    // The invalid entries have, in order: no name, a three-byte address, an unknown state, and nil
    // instead of a map.
    let bytes = push_pull(&[
        &node("s1", LOCAL, 0),
        &node("", LOCAL, 0),
        &node("s3", &[127, 0, 1], 0),
        &node("s4", LOCAL, 4),
        &|writer| writer.nil(),
        &node("s6", LOCAL, 3),
    ]);

    let Ok(StreamMessage::PushPull(state)) = StreamMessage::decode(&bytes) else {
        panic!("no push/pull");
    };
    let names: Vec<_> = state.nodes.iter().map(|node| node.name).collect();
    assert_eq!(names, ["s1", "s6"]);
    assert_eq!(state.nodes[0].versions, Versions([0; 6]));
    assert_eq!((state.join, state.user_state), (false, &[2, 0x80, 0xc0][..]));
    for cut in 0..bytes.len() {
        assert!(StreamMessage::decode(&bytes[..cut]).is_err(), "{cut}");
    }
}

#[test]
fn announced_stream_sizes_are_limited() {
    let limits = stream::Limits { nodes: 3, user_bytes: 10 };
    let encode_header = |field: &str, number: u32| {
        let mut bytes = Vec::new();
        let mut writer = Writer::old_dialect(&mut bytes);
        writer.map(1);
        writer.string(field);
        writer.unsigned(number);
        bytes
    };
    let push_pull = |field, number| {
        let bytes = encode_header(field, number);
        let header = stream::PushPullHeader::decode(&mut Reader::new(&bytes), limits);
        header.map(|header| (header.nodes, header.user_bytes))
    };

    assert_eq!(push_pull("Nodes", 3), Ok((3, 0)));
    let nodes = Err(MessageError::TooManyNodes);
    assert_eq!(push_pull("Nodes", 4), nodes);
    assert_eq!(push_pull("UserStateLen", 10), Ok((0, 10)));
    let user = Err(MessageError::UserStateTooLong);
    assert_eq!(push_pull("UserStateLen", 11), user);

    let message = |number| {
        let header = encode_header("UserMsgLen", number);
        stream::read_user_header(&mut Reader::new(&header), limits)
    };
    assert_eq!(message(10), Ok(10));
    let too_long = Err(MessageError::UserMessageTooLong);
    assert_eq!(message(11), too_long);
}

#[test]
fn stream_shorter_than_announced_is_rejected() {
    let rejected = |bytes: &[u8]| StreamMessage::decode(bytes).unwrap_err();
    for field in ["Nodes", "UserStateLen"] {
        let head = message(PUSH_PULL, 1, |writer| {
            writer.string(field);
            writer.unsigned(1_u8);
        });
        assert_eq!(rejected(&head), MessageError::Truncated);
    }
    // An unknown type with an empty map.
    assert_eq!(rejected(&[99, 0x80]), MessageError::UnsupportedOnStreams);
    assert_eq!(rejected(&[]), MessageError::MissingType);
}

fn name() -> impl Strategy<Value = String> {
    "[a-z0-9.é-]{1,60}"
}

fn source() -> impl Strategy<Value = Option<(SocketAddr, String)>> {
    let node = prop_oneof![Just(String::new()), name()];
    let present = (any::<std::net::IpAddr>(), 1..=u16::MAX, node)
        .prop_map(|(ip, port, node)| (SocketAddr::new(ip.to_canonical(), port), node));
    prop::option::of(present)
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn arbitrary_messages_round_trip(
        kind in 0..8, number: u32, node in name(), from in name(), source in source(),
        ip: std::net::IpAddr, port: u16, nack: bool,
        bytes in prop::collection::vec(any::<u8>(), 1..=512),
    ) {
        let source = source.as_ref().map(|(address, node)| PingSource { address: *address, node });
        let address = SocketAddr::new(ip.to_canonical(), port);
        let accusation = Accusation { incarnation: number, node: &node, from: &from };
        let message = match kind {
            0 => Message::Ping(Ping { sequence: number, node: &node, source }),
            1 => Message::IndirectPing(IndirectPing {
                sequence: number, target: address, node: &node, nack, source,
            }),
            2 => Message::Ack(Ack { sequence: number, payload: &bytes }),
            3 => Message::Suspect(accusation),
            4 => Message::Alive(Alive {
                incarnation: number, node: &node, address, meta: &bytes, versions: Versions::OWN,
            }),
            5 => Message::Dead(accusation),
            6 => Message::Nack { sequence: number },
            _ => Message::User(&bytes),
        };
        let written = encode(&message);
        prop_assert_eq!(Message::decode(&written), Ok(message));
    }
}
