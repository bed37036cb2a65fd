//! Tests that the stored encoding round-trips, and that invalid input is rejected.

use std::sync::Arc;
use std::time::Duration;

use proptest::collection::{btree_map, vec};
use proptest::option;
use proptest::prelude::*;
use proptest::sample::select;

use herald_types::{CheckDefinition, CheckId, PassthroughFields, ServiceId};

use super::*;
use crate as store;
use crate::stored::{StoredError, decode, encode};

/// The current format of a command.
const FORMAT: u16 = 1;
// A kind is the number that identifies a type of operation.
const REGISTER: u16 = 1;
const DEREGISTER: u16 = 2;
const SET_COORDINATES: u16 = 3;
const REQUEST_ID_BYTES: usize = 16;

/// Generates strings of various lengths, as users might write them.
fn any_text() -> impl Strategy<Value = String> {
    prop_oneof![
        2 => Just(String::new()),
        5 => "[ -~]{1,20}",
        2 => "\\PC{1,8}",
        1 => "[a-z]{100,300}",
    ]
}

fn any_boxed() -> impl Strategy<Value = Box<str>> {
    any_text().prop_map(Into::into)
}

fn any_name<N: FromStr<Err: std::fmt::Debug> + std::fmt::Debug>() -> impl Strategy<Value = N> {
    "[A-Za-z0-9_ é-]{1,20}(\\.[a-z]{1,30}){0,2}".prop_map(|text| text.parse().unwrap())
}

fn any_address() -> impl Strategy<Value = Address> {
    prop_oneof![
        Just(Address::None),
        any::<u32>().prop_map(|bits| Address::V4(bits.into())),
        any::<u128>().prop_map(|bits| Address::V6(bits.into())),
        any_boxed().prop_map(Address::Text),
    ]
}

fn any_meta() -> impl Strategy<Value = Meta> {
    vec((any_text(), any_text()), 0..4).prop_map(Meta::from_pairs)
}

fn any_node() -> impl Strategy<Value = Node> {
    let id = option::of(any::<u128>().prop_map(NodeId::from_u128));
    let tagged = btree_map(any_boxed(), any_address(), 0..3);
    let parts = (id, any_name(), any_address(), tagged, any_meta());
    parts.prop_map(|(id, name, address, tagged_addresses, meta)| Node {
        id,
        name,
        address,
        tagged_addresses,
        meta,
        locality: None,
    })
}

fn any_service() -> impl Strategy<Value = Service> {
    let tagged_address =
        (any_address(), any::<u16>()).prop_map(|(address, port)| TaggedAddress { address, port });
    let tagged_addresses = option::of(btree_map(any_boxed(), tagged_address, 0..3));
    let weights = prop_oneof![Just((1, 1)), any::<(u16, u16)>()]
        .prop_map(|(passing, warning)| Weights { passing, warning });
    let names = (any_name(), any_name(), vec(any_text(), 0..4));
    let options = (weights, any::<bool>(), tagged_addresses, any_passthrough());
    let parts = (names, any_address(), any::<u16>(), any_meta(), options);
    parts.prop_map(|((id, name, tags), address, port, meta, options)| {
        let (weights, enable_tag_override, tagged_addresses, passthrough) = options;
        Service {
            id,
            name,
            tags: tags.into_iter().map(Arc::from).collect(),
            address,
            port,
            meta,
            weights,
            enable_tag_override,
            tagged_addresses: tagged_addresses.map(Box::new),
            passthrough,
        }
    })
}

fn any_passthrough() -> impl Strategy<Value = Option<PassthroughFields>> {
    vec(any::<u8>(), 0..5).prop_map(PassthroughFields::new)
}

fn any_definition() -> impl Strategy<Value = CheckDefinition> {
    let time = || option::of(any::<Duration>());
    let header = vec((any_boxed(), vec(any_boxed(), 0..3)), 0..3);
    let texts = (any_boxed(), any_boxed(), any_boxed());
    let parts = (time(), time(), time(), texts, header, any::<bool>());
    parts.prop_map(|(interval, timeout, after, (http, method, tcp), header, tls_skip_verify)| {
        CheckDefinition {
            interval,
            timeout,
            deregister_critical_service_after: after,
            http,
            header,
            method,
            tls_skip_verify,
            tcp,
        }
    })
}

fn any_check() -> impl Strategy<Value = Check> {
    let types = [
        "",
        "ttl",
        "http",
        "tcp",
        "udp",
        "script",
        "grpc",
        "h2ping",
        "docker",
        "os_service",
        "alias",
        "maintenance",
    ];
    let check_type =
        select(types.to_vec()).prop_map(|name| CheckType::from_name(name).unwrap_or_default());
    let status = select(vec![Status::Passing, Status::Warning, Status::Critical]);
    let texts = (any_boxed(), any_boxed(), any_boxed());
    let definition = option::of(any_definition().prop_map(Box::new));
    let names = (any_name(), option::of(any_name()));
    let details = (definition, any_passthrough());
    (names, texts, status, check_type, details).prop_map(
        |(
            (id, service_id),
            (name, notes, output),
            status,
            check_type,
            (definition, passthrough),
        )| Check {
            id,
            name,
            status,
            notes,
            output,
            service_id,
            check_type,
            definition,
            passthrough,
        },
    )
}

fn any_coordinate() -> impl Strategy<Value = NodeCoordinate> {
    (any_name(), any::<[f64; 8]>(), any::<[f64; 3]>()).prop_map(
        |(node, vector, [error, adjustment, height])| NodeCoordinate {
            node,
            coordinate: Coordinate { vector, error, adjustment, height },
        },
    )
}

fn any_deregistration() -> impl Strategy<Value = Deregistration> {
    prop_oneof![
        any_name().prop_map(Deregistration::Node),
        (any_name(), any_name::<ServiceId>())
            .prop_map(|(node, id)| Deregistration::Service(node, id)),
        (any_name(), any_name::<CheckId>()).prop_map(|(node, id)| Deregistration::Check(node, id)),
    ]
}

fn any_operation() -> impl Strategy<Value = Operation> {
    let parts = (any_node(), any::<bool>(), option::of(any_service()), vec(any_check(), 0..3));
    let register = parts.prop_map(|(node, skip_node_update, service, checks)| {
        Operation::Catalog(Change::Register(Box::new(Registration {
            node,
            skip_node_update,
            service,
            checks,
        })))
    });
    prop_oneof![
        3 => register,
        1 => any_deregistration().prop_map(|what| Operation::Catalog(Change::Deregister(what))),
        1 => vec(any_coordinate(), 0..3).prop_map(Operation::Coordinate),
        1 => (any_name(), any::<u128>())
            .prop_map(|(node, id)| Operation::Catalog(Change::CheckOwnership(node, NodeId::from_u128(id)))),
    ]
}

fn any_command() -> impl Strategy<Value = Command> {
    (any::<u128>(), vec(any_operation(), 0..4))
        .prop_map(|(request, operations)| Command { request, operations })
}

/// Formats a value for comparison. Names compare case-insensitively, so a difference in letter case
/// shows only in the `Debug` output.
fn debug_string(value: &dyn std::fmt::Debug) -> String {
    format!("{value:?}")
}

/// Wraps a command body in a valid frame: format, kind, length, body and checksum. The frame
/// carries the highest kind in its body.
fn framed(format: u16, kind: u16, body: &[u8]) -> Vec<u8> {
    let mut bytes = format.to_le_bytes().to_vec();
    bytes.extend(kind.to_le_bytes());
    bytes.extend(u32::try_from(body.len()).unwrap().to_le_bytes());
    bytes.extend(body);
    let checksum = crc32c::crc32c(&bytes);
    bytes.extend(checksum.to_le_bytes());
    bytes
}

/// Builds a command body with a request ID of zero and one operation of the given kind.
fn body(kind: u16, record: &[u8]) -> Vec<u8> {
    let mut bytes = vec![0; REQUEST_ID_BYTES];
    bytes.push(u8::try_from(kind).unwrap());
    bytes.push(u8::try_from(record.len()).unwrap());
    bytes.extend(record);
    bytes
}

proptest! {
    #[test]
    fn commands_round_trip_exactly(command in any_command()) {
        let bytes = encode(&command);
        let read = decode(&bytes).unwrap();
        prop_assert_eq!(&read, &command);
        prop_assert_eq!(debug_string(&read), debug_string(&command));
        prop_assert_eq!(encode(&read), bytes);
    }

    #[test]
    fn truncated_command_is_an_error(command in any_command(), end in any::<prop::sample::Index>()) {
        let bytes = encode(&command);
        let end = end.index(bytes.len());
        let is_malformed = matches!(decode(&bytes[..end]), Err(StoredError::Malformed { .. }));
        prop_assert!(is_malformed, "{} bytes", end);
    }

    #[test]
    fn flipped_bit_is_never_mistaken_for_a_later_release(
        command in any_command(),
        positions in vec((any::<prop::sample::Index>(), 0..8_u8), 16),
    ) {
        let bytes = encode(&command);
        for (position, bit) in positions {
            prop_assert!(flip_is_detected(&bytes, position.index(bytes.len()), bit));
        }
    }

    #[test]
    fn arbitrary_bytes_never_panic(bytes in vec(any::<u8>(), 0..300)) {
        let _ = decode(&bytes);
        for kind in 1..=store::LATEST_KIND {
            let _ = decode(&framed(FORMAT, kind, &bytes));
        }
    }

    #[test]
    fn corruption_with_valid_checksum_never_panics(
        command in any_command(),
        changes in vec((any::<prop::sample::Index>(), any::<u8>()), 1..4),
    ) {
        let bytes = encode(&command);
        // The body, without the 8-byte header and the 4-byte checksum.
        let mut changed = bytes[8..bytes.len() - 4].to_vec();
        for (position, byte) in changes {
            let position = position.index(changed.len());
            changed[position] = byte;
        }
        // Keep the kind from the original header.
        let kind = u16::from_le_bytes([bytes[2], bytes[3]]);
        // Whatever still decodes must round-trip like any other command.
        if let Ok(read) = decode(&framed(FORMAT, kind, &changed)) {
            prop_assert_eq!(debug_string(&decode(&encode(&read)).unwrap()), debug_string(&read));
        }
    }
}

/// Returns whether flipping one bit is reported as damage.
fn flip_is_detected(bytes: &[u8], position: usize, bit: u8) -> bool {
    let mut changed = bytes.to_vec();
    changed[position] ^= 1 << bit;
    matches!(decode(&changed), Err(StoredError::Checksum { .. } | StoredError::Malformed { .. }))
}

#[test]
fn every_truncation_and_flipped_bit_is_an_error() {
    let instance = service("web-1", "web", &["t"], "10.0.0.1");
    let checks = vec![check("c", Some("web-1"), Status::Passing)];
    let bytes = encode(&Command {
        request: 7,
        operations: vec![registration(node_with_id("n1", "", 1), Some(instance), checks)],
    });

    for position in 0..bytes.len() {
        assert!(decode(&bytes[..position]).is_err(), "{position} bytes");
        for bit in 0..8 {
            assert!(flip_is_detected(&bytes, position, bit), "byte {position} bit {bit}");
        }
    }
}

#[test]
fn frame_matches_documented_layout() {
    let bytes = encode(&Command { request: 0x0102, operations: vec![deregister_node("web")] });
    // The body starts with the 16-byte request ID, little endian. Then come kind 2, the record's
    // length, variant number 0 (deregister a node), and the name with its length.
    let body = [&[2, 1], &[0; 14][..], &[2, 5, 0, 3, b'w', b'e', b'b']].concat();
    assert_eq!(bytes, framed(FORMAT, DEREGISTER, &body));
    // The header, little endian: format 1, kind 2, and a body of 23 bytes.
    assert_eq!(bytes[..8], [1, 0, 2, 0, 23, 0, 0, 0]);
}

#[test]
fn missing_trailing_fields_decode_as_defaults() {
    // A registration that ends after the name of its node. The node's record has 4 bytes: the
    // name's length and the name.
    let bytes = framed(FORMAT, REGISTER, &body(REGISTER, &[4, 3, b'd', b'b', b'1']));
    let command = decode(&bytes).unwrap();
    let expected = registration(node("db1", ""), None, Vec::new());
    assert_eq!(command.operations, [expected]);
    // Encoding omits the same fields.
    assert_eq!(encode(&command), bytes);
}

#[test]
fn data_from_a_later_release_is_rejected() {
    let newer = |bytes: &[u8]| match decode(bytes) {
        Err(StoredError::Newer { what, number }) => (what, number),
        other => panic!("{other:?}"),
    };

    // A deregistration of node `a`: variant number 0, then the name with its length. Each case
    // below varies one part of it.
    let plain = body(DEREGISTER, &[0, 1, b'a']);
    assert!(decode(&framed(FORMAT, DEREGISTER, &plain)).is_ok());

    // No release writes format 0, so it is malformed rather than newer.
    let zero = decode(&framed(0, DEREGISTER, &plain));
    assert!(matches!(zero, Err(StoredError::Malformed { at: 0, .. })));
    assert_eq!(newer(&framed(2, DEREGISTER, &plain)), ("format of a command", 2));
    assert_eq!(newer(&framed(FORMAT, 127, &plain)), ("kind of a command", 127));

    let kind = body(127, &[0, 1, b'a']);
    assert_eq!(newer(&framed(FORMAT, SET_COORDINATES, &kind)), ("kind of an operation", 127));

    let variant = body(DEREGISTER, &[3, 1, b'a']);
    assert_eq!(newer(&framed(FORMAT, DEREGISTER, &variant)), ("kind of deregistration", 3));

    // Two unknown bytes follow the name.
    let longer = body(DEREGISTER, &[0, 1, b'a', 7, 7]);
    let beyond = "bytes after the last field of an operation";
    assert_eq!(newer(&framed(FORMAT, DEREGISTER, &longer)), (beyond, 2));

    // A registration whose node record has 9 bytes: the name with its length, five empty fields and
    // two unknown bytes.
    let node = body(REGISTER, &[9, 1, b'a', 0, 0, 0, 0, 0, 9, 9]);
    let beyond = "bytes after the last field of a node";
    assert_eq!(newer(&framed(FORMAT, REGISTER, &node)), (beyond, 2));
}

#[test]
fn declared_lengths_are_not_trusted() {
    let max_varint = [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x01];
    // The first record has a variant number that is far too large. The second has a name that
    // claims 256 MiB, and the third a name that claims one byte too many.
    for record in [&max_varint[..], &[0, 0xff, 0xff, 0xff, 0x7f], &[0, 2, b'a']] {
        let read = decode(&framed(FORMAT, DEREGISTER, &body(DEREGISTER, record)));
        assert!(matches!(read, Err(StoredError::Malformed { .. })), "{read:?}");
    }

    // After the request ID, a 10-byte operation of kind 3 whose list claims `u64::MAX` coordinates.
    let mut list = vec![0; REQUEST_ID_BYTES];
    list.extend([3, 10]);
    list.extend(max_varint);
    let read = decode(&framed(FORMAT, SET_COORDINATES, &list));
    assert!(matches!(read, Err(StoredError::Malformed { .. })), "{read:?}");
}

#[test]
fn errors_say_what_and_where() {
    // A node name of two invalid bytes. It ends at byte 30, after the header (8 bytes), the request
    // ID (16), the operation's kind and length (2), and this record (4).
    let read = decode(&framed(FORMAT, DEREGISTER, &body(DEREGISTER, &[0, 2, 0xff, 0xfe])));
    let error = read.unwrap_err().to_string();
    assert_eq!(error, "malformed at byte 30: a string is not valid UTF-8");

    let mut bytes = framed(FORMAT, DEREGISTER, &body(DEREGISTER, &[0, 1, b'a']));
    // Damage one byte of the body.
    bytes[27] ^= 1;
    let error = decode(&bytes).unwrap_err().to_string();
    assert!(error.ends_with("the bytes are damaged"), "{error}");
}

#[test]
fn downgrade_drops_optional_operations_and_fails_on_required_ones() {
    let mark = Operation::Catalog(Change::SetUnreachable(name("n1"), true));
    let command = Command::new(0, [mark, set_coordinate("n1", 1)]);

    // `downgrade_to(n)` adapts a command to servers that know only the kinds up to `n`.
    // `SetUnreachable` is kind 6 and optional. Setting coordinates is kind 3 and required.
    assert_eq!(command.clone().downgrade_to(6).as_ref(), Ok(&command));
    assert_eq!(command.clone().downgrade_to(3).unwrap().operations, [set_coordinate("n1", 1)]);

    let error = command.downgrade_to(2).unwrap_err().to_string();
    assert!(error.contains("kind 3") && error.ends_with("up to 2"), "{error}");
}
