//! Tests of decoding records (the API's requests and rows) from arbitrary msgpack. Decoding and
//! encoding a record a second time must not change its bytes, and errors must name the invalid
//! field.

use proptest::collection::vec;
use proptest::prelude::*;

use herald_msgpack::{Reader, Writer};

use crate::methods::coordinate::{
    CoordinateRecord, CoordinateUpdate, DatacenterRecord, LocationRecord, LocationsReply,
};
use crate::wire::*;

fn read<'a, T: Decode<'a>>(bytes: &'a [u8]) -> Result<T, DecodeError> {
    T::read(&mut Reader::new(bytes))
}

fn to_msgpack(value: &impl Encode) -> Vec<u8> {
    let mut out = Vec::new();
    value.write(&mut Writer::old_dialect(&mut out));
    out
}

/// Encodes a map with one field.
fn field(name: &str, value: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    let mut writer = Writer::old_dialect(&mut out);
    writer.map(1);
    writer.string(name);
    writer.raw(value);
    out
}

/// Encodes a list of `count` nils.
fn nils(count: usize) -> Vec<u8> {
    let mut out = Vec::new();
    let mut writer = Writer::old_dialect(&mut out);
    writer.array(count);
    for _ in 0..count {
        writer.nil();
    }
    out
}

/// Decodes a record and encodes it again, or returns `None` if it is invalid. Callers compare the
/// bytes, because NaN is not equal to itself.
fn reencode<'a, T: Decode<'a> + Encode>(bytes: &'a [u8]) -> Option<Vec<u8>> {
    Some(to_msgpack(&read::<T>(bytes).ok()?))
}

macro_rules! assert_stable_for_each {
    ($bytes:ident: $($record:ty),* $(,)?) => {
        $(
            if let Some(first) = reencode::<$record>($bytes) {
                assert_eq!(reencode::<$record>(&first), Some(first.clone()), stringify!($record));
            }
        )*
    };
}

/// Asserts that re-encoding is idempotent for every record of this module.
fn assert_reencoding_is_stable(bytes: &[u8]) {
    assert_stable_for_each!(bytes:
        CheckServiceNode<'_>, CheckServiceNodesReply<'_>, CoordinateRecord, CoordinateUpdate<'_>,
        DatacenterRecord, DatacenterRequest<'_>, DeregisterRequest<'_>, EventFireRequest<'_>,
        HealthCheck<'_>, HealthCheckDefinition<'_>, HealthChecksReply<'_>, KeyringReply<'_>,
        KeyringRequest<'_>, KeyringResponse<'_>, LocationRecord, LocationsReply<'_>,
        NamedService<'_>, Node<'_>, NodeDumpReply<'_>, NodeInfo<'_>, NodeRequest<'_>, NodeService<'_>,
        NodeServiceList<'_>, NodeServiceListReply<'_>, NodeServices<'_>, NodeServicesReply<'_>,
        NodesReply<'_>, Proxy<'_>, QueryMeta<'_>, QueryOptions<'_>, QuerySource<'_>,
        RaftStats, RegisterRequest<'_>, ServiceAddress<'_>, ServiceConnect<'_>,
        ServiceDumpRequest<'_>, ServiceNode<'_>, ServiceNodesReply<'_>, ServiceRequest<'_>,
        ServicesReply<'_>, SnapshotReply<'_>, SnapshotRequest<'_>, StateRequest<'_>, Weights,
    );
}

/// Field names from all record types, for generating realistic maps.
const NAMES: &[&str] = &[
    "Address",
    "AllowStale",
    "Check",
    "CheckID",
    "Checks",
    "Config",
    "Connect",
    "Coord",
    "Coordinates",
    "CreateIndex",
    "Datacenter",
    "Definition",
    "Dump",
    "Error",
    "Expose",
    "Header",
    "HealthChecks",
    "Height",
    "ID",
    "Index",
    "Interval",
    "Keys",
    "KnownLeader",
    "LastContact",
    "MaxQueryTime",
    "Messages",
    "Meta",
    "MinQueryIndex",
    "Name",
    "Node",
    "NodeMeta",
    "NodeMetaFilters",
    "NodeServices",
    "Nodes",
    "Op",
    "Output",
    "Passing",
    "Paths",
    "Payload",
    "Port",
    "Proxy",
    "RelayFactor",
    "Responses",
    "ScriptArgs",
    "Service",
    "ServiceAddress",
    "ServiceID",
    "ServiceNodes",
    "ServicePort",
    "ServiceTags",
    "ServiceWeights",
    "Services",
    "SidecarService",
    "SkipNodeUpdate",
    "Source",
    "Status",
    "TTL",
    "TagFilter",
    "TaggedAddresses",
    "Tags",
    "Timeout",
    "Upstreams",
    "Vec",
    "WAN",
    "Weights",
];

/// Generates the msgpack of a nil, a boolean, an integer, a float or a string.
fn scalar() -> impl Strategy<Value = Vec<u8>> {
    let text = prop_oneof![any::<String>().prop_map(String::into_bytes), vec(any::<u8>(), 0..9)];
    prop_oneof![
        // The first byte is the msgpack type: 0xc0 is nil, 0xc2 and 0xc3 are false and true, 0xd3
        // is an i64, 0xcf a u64 and 0xcb an f64. A small number is its own byte.
        Just(vec![0xc0]),
        any::<bool>().prop_map(|flag| vec![if flag { 0xc3 } else { 0xc2 }]),
        any::<i64>().prop_map(|signed| [&[0xd3][..], &signed.to_be_bytes()].concat()),
        (0..3_u8).prop_map(|small_number| vec![small_number]),
        any::<u64>().prop_map(|unsigned| [&[0xcf][..], &unsigned.to_be_bytes()].concat()),
        any::<u64>().prop_map(|float_bits| [&[0xcb][..], &float_bits.to_be_bytes()].concat()),
        text.prop_map(|bytes| {
            let mut out = Vec::new();
            Writer::old_dialect(&mut out).bytes(&bytes);
            out
        }),
    ]
}

/// Generates a value whose maps use real field names.
fn value() -> impl Strategy<Value = Vec<u8>> {
    // At most 4 levels, about 48 values in all, and about 6 in each list or map.
    scalar().prop_recursive(4, 48, 6, |inner| {
        let pair = (0..NAMES.len(), inner.clone());
        let list = vec(inner, 0..4).prop_map(|items| {
            let mut out = Vec::new();
            let mut writer = Writer::old_dialect(&mut out);
            writer.array(items.len());
            for item in &items {
                writer.raw(item);
            }
            out
        });
        let map = vec(pair, 0..7).prop_map(|pairs| {
            let mut out = Vec::new();
            let mut writer = Writer::old_dialect(&mut out);
            writer.map(pairs.len());
            for (name, value) in pairs {
                writer.string(NAMES[name]);
                writer.raw(&value);
            }
            out
        });
        prop_oneof![1 => list, 3 => map]
    })
}

proptest! {
    #[test]
    fn arbitrary_bytes_decode_or_fail(bytes in vec(any::<u8>(), 0..120)) {
        assert_reencoding_is_stable(&bytes);
    }

    #[test]
    fn arbitrary_values_decode_or_fail(bytes in value()) {
        assert_reencoding_is_stable(&bytes);
    }

    #[test]
    fn truncated_record_is_rejected(length in any::<prop::sample::Index>()) {
        let whole = to_msgpack(&RegisterRequest {
            node: "n1".into(),
            service: Some(NodeService::default()),
            checks: Some(vec![HealthCheck::default()]),
            ..RegisterRequest::default()
        });
        let length = length.index(whole.len());
        prop_assert!(read::<RegisterRequest<'_>>(&whole[..length]).is_err());
    }
}

#[test]
fn nil_decodes_as_the_default_record_or_field() {
    // A nil and an empty map.
    for empty in [&[0xc0][..], &[0x80]] {
        let request: RegisterRequest<'_> = read(empty).unwrap();
        assert_eq!(request, RegisterRequest::default());
    }
    let mut bytes = Vec::new();
    let mut writer = Writer::old_dialect(&mut bytes);
    writer.map(NAMES.len());
    for name in NAMES {
        writer.string(name);
        writer.nil();
    }
    let request: RegisterRequest<'_> = read(&bytes).unwrap();
    assert_eq!(request, RegisterRequest::default());
    let coordinate: CoordinateRecord = read(&bytes).unwrap();
    assert_eq!(coordinate, CoordinateRecord::default());
}

#[test]
fn field_names_are_case_sensitive_and_unknown_ones_are_skipped() {
    // The value is the string "x".
    let bytes = field("node", b"\xa1x");
    let request: NodeRequest<'_> = read(&bytes).unwrap();
    assert_eq!(request.node, "");
    // The value is `{"Token": "x"}`. Embedded fields are not accepted under their struct's name.
    let bytes = field("QueryOptions", b"\x81\xa5Token\xa1x");
    let request: NodeRequest<'_> = read(&bytes).unwrap();
    assert_eq!(request.options.token, "");
}

#[test]
fn embedded_fields_are_flattened_in_sorted_order() {
    let bytes = to_msgpack(&NodeRequest::default());
    let mut reader = Reader::new(&bytes);
    let mut names = Vec::new();
    for _ in 0..reader.map().unwrap() {
        names.push(reader.string().unwrap());
        reader.skip().unwrap();
    }
    assert!(names.is_sorted() && names.contains(&"Node") && names.contains(&"Token"));
    // Two fields of its own and eleven of `QueryOptions`; an empty `PeerName` is omitted.
    assert_eq!(names.len(), 13);
}

#[test]
fn booleans_accept_numbers_but_not_strings() {
    // The numbers 0 and 1, then msgpack's false and true.
    for (value, expected) in [(0x00, false), (0x01, true), (0xc2, false), (0xc3, true)] {
        let bytes = field("SkipNodeUpdate", &[value]);
        let request: RegisterRequest<'_> = read(&bytes).unwrap();
        assert_eq!(request.skip_node_update, expected);
    }
    // `0xa0` is the empty string.
    let bytes = field("SkipNodeUpdate", &[0xa0]);
    assert_eq!(read::<RegisterRequest<'_>>(&bytes).unwrap_err().field, "SkipNodeUpdate");
}

#[test]
fn str8_and_bin_formats_are_decoded() {
    let long = "x".repeat(40);
    // `0xd9` starts a str8, and is followed by its length.
    let mut text = vec![0xd9, 40];
    text.extend_from_slice(long.as_bytes());
    let bytes = field("Node", &text);
    assert_eq!(read::<NodeRequest<'_>>(&bytes).unwrap().node, long);
    // `0xc4` starts a bin8, here of two bytes.
    let bytes = field("Payload", b"\xc4\x02\xff\xfe");
    let event: EventFireRequest<'_> = read(&bytes).unwrap();
    assert_eq!(event.payload, [0xff, 0xfe]);
}

#[test]
fn invalid_utf8_is_replaced() {
    let bytes = field("Output", b"\xa4ok \xff");
    let check: HealthCheck<'_> = read(&bytes).unwrap();
    assert_eq!(check.output, "ok \u{fffd}");
}

#[test]
fn error_names_the_innermost_field() {
    let service = field("Weights", &field("Passing", b"\xa1x"));
    let bytes = field("Service", &service);
    let error = read::<RegisterRequest<'_>>(&bytes).unwrap_err();
    assert_eq!(error.field, "Passing");
    assert!(error.to_string().starts_with("codec.decoder: "));
    // If the input is not a map, no field is named.
    assert_eq!(read::<RegisterRequest<'_>>(b"\xa1x").unwrap_err().field, "");
}

#[test]
fn out_of_range_numbers_are_rejected() {
    // The values are -1, the float 1.0, and an integer above `i64::MAX`.
    for (name, value) in [
        ("MinQueryIndex", &[0xff][..]),
        ("MinQueryIndex", &[0xcb, 0x3f, 0xf0, 0, 0, 0, 0, 0, 0]),
        ("MaxQueryTime", &[0xcf, 0xff, 0, 0, 0, 0, 0, 0, 0]),
    ] {
        let bytes = field(name, value);
        assert_eq!(read::<NodeRequest<'_>>(&bytes).unwrap_err().field, name);
    }
}

#[test]
fn oversized_list_or_map_is_rejected_with_its_field() {
    // A list or map in a request may have 4,096 entries.
    let bytes = field("Checks", &nils(4_096));
    let request: RegisterRequest<'_> = read(&bytes).unwrap();
    assert_eq!(request.checks.map(|checks| checks.len()), Some(4_096));
    let bytes = field("Checks", &nils(4_097));
    let error = read::<RegisterRequest<'_>>(&bytes).unwrap_err();
    let text = error.to_string();
    assert!(text.contains("Checks") && text.contains("4097") && text.contains("4096"));
    // A map that declares 4,097 entries, whose keys and values are all nil.
    let mut map = vec![0xde, 0x10, 0x01];
    map.resize(map.len() + 2 * 4_097, 0xc0);
    let bytes = field("NodeMeta", &map);
    assert_eq!(read::<RegisterRequest<'_>>(&bytes).unwrap_err().field, "NodeMeta");
}

#[test]
fn length_beyond_the_input_is_rejected() {
    // Array headers that declare `u32::MAX` and 4,095 entries.
    for count in [&[0xdd, 0xff, 0xff, 0xff, 0xff][..], &[0xdc, 0x0f, 0xff]] {
        let bytes = field("Checks", count);
        assert!(read::<RegisterRequest<'_>>(&bytes).is_err());
    }
}

#[test]
fn deeply_nested_skipped_or_opaque_values_are_rejected() {
    // 10,000 nested arrays around a nil.
    let deep = [vec![0x91; 10_000], vec![0xc0]].concat();
    let bytes = field("Nobody knows", &deep);
    assert!(read::<RegisterRequest<'_>>(&bytes).is_err());
    let bytes = field("Service", &field("Proxy", &field("Config", &deep)));
    let error = read::<RegisterRequest<'_>>(&bytes).unwrap_err();
    assert_eq!(error.field, "Config");
}

#[test]
fn mesh_config_is_passed_through_unchanged() {
    // `{"b": 1, "a": NaN}`: neither the key order nor the NaN may change.
    let config = b"\x82\xa1b\x01\xa1a\xcb\x7f\xf8\x00\x00\x00\x00\x00\x00";
    let bytes = field("Config", config);
    let proxy: Proxy<'_> = read(&bytes).unwrap();
    let bytes = to_msgpack(&proxy);
    assert!(bytes.windows(config.len()).any(|part| part == config));
}

#[test]
fn last_duplicate_field_wins() {
    // `{"Node": "a", "Node": "b"}`
    let bytes = b"\x82\xa4Node\xa1a\xa4Node\xa1b";
    assert_eq!(read::<NodeRequest<'_>>(bytes).unwrap().node, "b");
}

#[test]
fn maps_are_encoded_in_key_order() {
    let map: Map<'_, Text<'_>> = Map(vec![("b".into(), "1".into()), ("a".into(), "2".into())]);
    // `{"a": "2", "b": "1"}`
    assert_eq!(to_msgpack(&map), b"\x82\xa1a\xa12\xa1b\xa11");
}
