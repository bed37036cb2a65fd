//! Tests of decoding server responses, both recorded from Consul and malformed, and of classifying
//! server errors.

mod blocking;
mod rows;

use std::path::Path;
use std::sync::OnceLock;

use proptest::collection::vec;
use proptest::prelude::*;
use serde_json::Value;

use herald_msgpack::{Reader, Writer};
use herald_rpc::remote_error::HOP_PREFIX;
use herald_store::catalog::Catalog;
use herald_store::catalog::fragment::Fragment;

use super::*;
use crate::RemoteError;
use crate::wire::{ResponseRows, read_response};

/// Each method, with the kind of rows that it returns and the field that holds them.
const KINDS: [(&str, ResponseRows, &str); 8] = [
    ("Catalog.ListNodes", ResponseRows::Nodes, "Nodes"),
    ("Catalog.NodeServices", ResponseRows::NodeServices, "NodeServices"),
    ("Health.NodeChecks", ResponseRows::Checks, "HealthChecks"),
    ("Health.ServiceChecks", ResponseRows::Checks, "HealthChecks"),
    ("Health.ChecksInState", ResponseRows::Checks, "HealthChecks"),
    ("Health.ServiceNodes", ResponseRows::Health, "Nodes"),
    ("Internal.ServiceDump", ResponseRows::Health, "Nodes"),
    ("Internal.NodeDump", ResponseRows::Dump, "Dump"),
];

/// A recorded call that succeeded.
struct Recording {
    method: String,
    /// The response in msgpack, without its header.
    bytes: Vec<u8>,
    /// The same response as JSON.
    decoded: Value,
}

/// Returns all recordings, which are loaded once.
fn recordings() -> &'static [Recording] {
    static RECORDINGS: OnceLock<Vec<Recording>> = OnceLock::new();
    RECORDINGS.get_or_init(read_recordings)
}

fn read_recordings() -> Vec<Recording> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../tests/vectors/rpc");
    let mut calls = Vec::new();
    for group in ["catalog", "health", "internal", "coordinate"] {
        for source in ["agent", "check"] {
            let text = std::fs::read(directory.join(format!("{source}_{group}.json"))).unwrap();
            let entries: Vec<Value> = serde_json::from_slice(&text).unwrap();
            for entry in entries {
                let decoded = &entry["decoded"];
                if decoded["response_header"]["Error"] != "" {
                    continue;
                }
                let hex = entry["response_hex"].as_str().unwrap();
                let bytes = data_encoding::HEXLOWER.decode(hex.as_bytes()).unwrap();
                let mut reader = Reader::new(&bytes);
                // Skip the response header.
                reader.skip().unwrap();
                calls.push(Recording {
                    method: entry["method"].as_str().unwrap().to_owned(),
                    bytes: reader.remaining().to_owned(),
                    decoded: decoded["response"].clone(),
                });
            }
        }
    }
    calls
}

/// Decodes a response into a catalog that holds only its rows. Returns the catalog and the Raft
/// index of the response.
fn decode_catalog(bytes: &[u8], rows: ResponseRows) -> (Catalog, u64) {
    let mut fragment = Fragment::default();
    let meta = read_response(bytes, rows, &mut fragment).unwrap();
    (fragment.finish(Index(meta.index)), meta.index)
}

fn text<'a>(row: &'a Value, key: &str) -> &'a str {
    row[key].as_str().unwrap_or_default()
}

/// Returns whether all strings in the row are valid UTF-8. The recordings mark other strings with
/// `$raw`.
fn is_text(row: &Value) -> bool {
    !row.to_string().contains("$raw")
}

#[test]
fn recorded_responses_decode_with_all_rows() {
    let mut methods_with_rows = std::collections::BTreeSet::new();
    for Recording { method, bytes, decoded } in recordings() {
        let Some((_, rows, field)) = KINDS.iter().find(|(name, ..)| name == method) else {
            continue;
        };
        let (catalog, index) = decode_catalog(bytes, *rows);
        assert_eq!(Some(index), decoded["Index"].as_u64(), "{method}");
        let list = decoded[field].as_array().cloned().unwrap_or_default();
        for row in list.iter().filter(|row| is_text(row)) {
            assert_row(&catalog, *rows, row);
            methods_with_rows.insert(method.clone());
        }
        if *rows == ResponseRows::NodeServices && decoded[field].is_object() {
            let node = text(&decoded[field]["Node"], "Node");
            let entry = catalog.node(&node.parse().unwrap()).unwrap();
            let services = decoded[field]["Services"].as_object().unwrap();
            assert_eq!(entry.instances().count(), services.len());
            for row in services.values() {
                assert_service(&catalog, node, row);
            }
            methods_with_rows.insert(method.clone());
        }
    }

    // The test would be vacuous for a method that was never recorded with rows.
    let missing: Vec<_> =
        KINDS.iter().filter(|(name, ..)| !methods_with_rows.contains(*name)).collect();
    assert!(missing.is_empty(), "{missing:?}");
}

/// Asserts that the decoded `catalog` contains the recorded `row`, which is of the kind `rows`.
fn assert_row(catalog: &Catalog, rows: ResponseRows, row: &Value) {
    match rows {
        ResponseRows::Nodes => assert_node(catalog, row),
        ResponseRows::Checks => assert_check(catalog, row),
        ResponseRows::Health => {
            assert_node(catalog, &row["Node"]);
            assert_service(catalog, text(&row["Node"], "Node"), &row["Service"]);
            for check in row["Checks"].as_array().into_iter().flatten() {
                assert_check(catalog, check);
            }
        }
        ResponseRows::Dump => {
            for service in row["Services"].as_array().into_iter().flatten() {
                assert_service(catalog, text(row, "Node"), service);
            }
            for check in row["Checks"].as_array().into_iter().flatten() {
                assert_check(catalog, check);
            }
        }
        ResponseRows::NodeServices => unreachable!("`NodeServices` is not a list"),
    }
}

fn assert_node(catalog: &Catalog, row: &Value) {
    let entry = catalog.node(&text(row, "Node").parse().unwrap()).unwrap();
    assert_eq!(entry.node.address.to_string(), text(row, "Address"));
    assert_eq!(entry.create_index.0, row["CreateIndex"]);
    assert_eq!(entry.modify_index.0, row["ModifyIndex"]);
    let id = entry.node.id.map(|id| id.to_string());
    assert_eq!(id.unwrap_or_default(), text(row, "ID"));
    let meta = row["Meta"].as_object().map_or(0, serde_json::Map::len);
    assert_eq!(entry.node.meta.iter().count(), meta);
}

fn assert_service(catalog: &Catalog, node: &str, row: &Value) {
    let entry = catalog.node(&node.parse().unwrap()).unwrap();
    let instance = entry.instance(&text(row, "ID").parse().unwrap()).unwrap();
    assert_eq!(instance.service.name.as_str(), text(row, "Service"));
    assert_eq!(u64::from(instance.service.port), row["Port"]);
    assert_eq!(instance.create_index.0, row["CreateIndex"]);
    assert_eq!(instance.modify_index.0, row["ModifyIndex"]);
    let tags = row["Tags"].as_array().map_or(0, Vec::len);
    assert_eq!(instance.service.tags.len(), tags);
}

fn assert_check(catalog: &Catalog, row: &Value) {
    let entry = catalog.node(&text(row, "Node").parse().unwrap()).unwrap();
    let check = entry.check(&text(row, "CheckID").parse().unwrap()).unwrap();
    assert_eq!(check.check.status.as_str(), text(row, "Status"));
    assert_eq!(&*check.check.output, text(row, "Output"));
    assert_eq!(check.modify_index.0, row["ModifyIndex"]);
    let owner = entry.owner_of(check).map(|owner| owner.service.name.as_str());
    assert_eq!(owner.unwrap_or_default(), text(row, "ServiceName"));
}

/// Builds a response with `count` distinct nodes.
fn nodes(count: usize) -> Vec<u8> {
    let mut out = Vec::new();
    let mut writer = Writer::old_dialect(&mut out);
    writer.map(1);
    writer.string("Nodes");
    writer.array(count);
    for number in 0..count {
        writer.map(1);
        writer.string("Node");
        writer.string(&format!("n{number}"));
    }
    out
}

#[test]
fn response_with_too_many_rows_is_an_error() {
    let mut fragment = Fragment::default();
    let error = read_response(&nodes(400_001), ResponseRows::Nodes, &mut fragment).unwrap_err();
    let message = MethodError::from(error).to_string();
    assert!(message.ends_with("response has more than 400000 entries"), "{message}");

    let (catalog, _) = decode_catalog(&nodes(10_000), ResponseRows::Nodes);
    assert_eq!(catalog.nodes().count(), 10_000);
}

#[test]
fn response_shorter_than_its_declared_length_is_an_error() {
    for (_, rows, field) in KINDS {
        // The headers of an array and of a map, each declaring `u32::MAX` entries.
        for length_header in [[0xdd, 0xff, 0xff, 0xff, 0xff], [0xdf, 0xff, 0xff, 0xff, 0xff]] {
            let mut bytes = Vec::new();
            let mut writer = Writer::old_dialect(&mut bytes);
            writer.map(1);
            writer.string(field);
            writer.raw(&length_header);
            let read = read_response(&bytes, rows, &mut Fragment::default());
            assert!(read.is_err(), "{rows:?}");
        }
    }
}

proptest! {
    #[test]
    fn arbitrary_response_never_panics(bytes in vec(any::<u8>(), 0..200)) {
        for (_, rows, field) in KINDS {
            // `0x81` is the header of a map with one entry.
            let mut response = vec![0x81];
            Writer::old_dialect(&mut response).string(field);
            response.extend_from_slice(&bytes);
            let mut fragment = Fragment::default();
            drop(read_response(&response, rows, &mut fragment));
            drop(fragment.finish(Index(1)));
        }
    }

    #[test]
    fn corrupted_recording_never_panics(
        position in any::<prop::sample::Index>(),
        byte in any::<u8>(),
        recording in any::<prop::sample::Index>(),
    ) {
        let Recording { method, bytes, .. } = recording.get(recordings());
        let mut bytes = bytes.clone();
        let position = position.index(bytes.len().max(1));
        if let Some(damaged) = bytes.get_mut(position) {
            *damaged = byte;
        }
        for (_, rows, _) in KINDS.iter().filter(|(name, ..)| name == method) {
            let mut fragment = Fragment::default();
            drop(read_response(&bytes, *rows, &mut fragment));
            drop(fragment.finish(Index(1)));
        }
    }
}

#[test]
fn server_errors_are_classified() {
    let remote = MethodError::Remote;
    let classify = MethodError::from_server;
    // Adds the prefix that an agent puts before an error from its server.
    let hop = |text: &str| format!("{HOP_PREFIX}{text}");
    for text in ["No path to datacenter", "rpc error making call: No path to datacenter"] {
        assert_eq!(classify(text), MethodError::NoPathToDatacenter);
    }
    for text in ["Permission denied", "rpc error making call: ACL not found"] {
        assert_eq!(classify(text), remote(RemoteError::Denied(hop(text))));
    }
    for text in ["Must provide node", "rpc error making call: failed inserting check: x"] {
        assert_eq!(classify(text), remote(RemoteError::Rejected(hop(text))));
        assert!(classify(text).is_rejection());
    }
    let text = "No cluster leader";
    assert_eq!(classify(text), remote(RemoteError::Unavailable(hop(text))));
    // A message that matches no known wording.
    let text = "EOF";
    assert_eq!(classify(text), remote(RemoteError::Failed(hop(text))));
}

#[test]
fn missing_leader_is_recognised_locally_and_from_a_server() {
    assert!(MethodError::from(herald_raft::ProposeError::NoLeader).is_no_leader());
    assert!(MethodError::from(herald_raft::FreshnessError::NoLeader).is_no_leader());
    assert!(MethodError::from_server("No cluster leader").is_no_leader());

    let disk_full = MethodError::from_server("No cluster leader: the disk of this server is full");
    assert!(!disk_full.is_no_leader());
    assert!(!MethodError::NoServers.is_no_leader());
}

#[test]
fn rpc_client_recognises_the_error_of_a_nearly_full_disk() {
    let full = herald_store::capacity::TableFullError::Disk("key".to_owned());
    assert!(herald_rpc::remote_error::is_disk_low(&MethodError::from(full).to_string()));
}
