//! Golden files in the current stored format, which every later build must be able to read.
//!
//! The files are under `tests/vectors/stored`. A change that fails these tests breaks the log and
//! snapshots of everyone who upgrades, so add new files and never replace old ones. If a file is
//! missing, `all_golden_files_exist` writes it and fails.
//!
//! The names of the files are historical. `locate` sets coordinates, and `register_rest` has
//! passthrough fields. A snapshot is named after what it added: `catalog_with_changes` the counter
//! of instance changes, and `catalog_with_health` whether an instance was ever healthy.
//!
//! The builders come from the parent module: `node(name, address)`,
//! `service(id, name, tags, address)`, `check(id, service_id, status)` and
//! `set_coordinate(node, seconds)`.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use herald_types::{CheckDefinition, PassthroughFields};

use super::*;
use crate::snapshot;
use crate::stored::{decode, encode};

/// A name that no node, service or check has. Operations on it are encoded like any other, but
/// leave the catalog unchanged.
const MISSING: &str = "none";

fn path(file: &str) -> PathBuf {
    let root = PathBuf::from(env!("CARGO_MANIFEST_DIR"));
    root.join("../../../tests/vectors/stored").join(file)
}

fn full_node() -> Node {
    let mut node = node_with_id("Node-1.rack", "10.0.0.1", 7);
    let tagged = Address::from_text("2001:db8::1");
    node.tagged_addresses.insert("lan_ipv6".into(), tagged);
    node.meta = Meta::from_pairs([("zone".to_owned(), "a".to_owned())]);
    node
}

fn full_service() -> Service {
    let mut service = service("web-1", "Web", &["Primary", "v1.2"], "web.example.org");
    service.meta = Meta::from_pairs([("version".to_owned(), "1.0".to_owned())]);
    service.enable_tag_override = true;
    with_tagged(service, "wan", "192.0.2.1")
}

fn full_check() -> Check {
    let mut check = check("web-1:http", Some("web-1"), Status::Warning);
    check.notes = "asks for /health".into();
    check.output = "HTTP 429 Too Many Requests: caf\u{e9}".into();
    check.check_type = CheckType::Http;
    check.definition = Some(Box::new(CheckDefinition {
        interval: Some(Duration::from_millis(10_500)),
        timeout: Some(Duration::from_secs(1)),
        deregister_critical_service_after: Some(Duration::from_secs(600)),
        http: "http://10.0.0.1/health".into(),
        header: vec![("Accept".into(), vec!["text/plain".into(), "*/*".into()])],
        method: "GET".into(),
        tls_skip_verify: true,
        tcp: "10.0.0.1:80".into(),
    }));
    check
}

/// Returns commands that cover each kind of operation, both with all optional fields and without
/// them. Each is paired with the name of its golden file.
fn commands() -> Vec<(&'static str, Command)> {
    let small = registration(node("n2", ""), None, Vec::new());
    let full = registration(full_node(), Some(full_service()), vec![full_check()]);
    let health = register_on("n2", None, vec![check("serfHealth", None, Status::Passing)]);
    let other = registration(
        node("n3", "::ffff:10.0.0.3"),
        Some(service("db", "db", &[], "")),
        vec![check("db", Some("db"), Status::Critical)],
    );
    let deregistrations = vec![
        deregister_check("n3", MISSING),
        deregister_service("n3", MISSING),
        deregister_node(MISSING),
    ];

    let request = 0x0011_2233_4455_6677_8899_aabb_ccdd_eeff;
    let commands = [
        ("register_full.command", vec![full]),
        ("register_small.command", vec![small]),
        ("register_several.command", vec![health, other]),
        ("deregister.command", deregistrations),
        ("locate.command", vec![set_coordinate("n2", 3), set_coordinate(MISSING, 4)]),
    ];
    commands.into_iter().map(|(file, operations)| (file, Command { request, operations })).collect()
}

/// Like `commands`, for operations that were added to the format later.
fn later_commands() -> Vec<(&'static str, Command)> {
    let mut service = full_service();
    let mut check = full_check();
    // Passthrough fields are registration fields that herald stores without interpreting them.
    // These are the MessagePack encodings of `{"Tags": []}` and `{"Interval": "10s"}`.
    service.passthrough = PassthroughFields::new(*b"\x81\xa4Tags\x90");
    check.passthrough = PassthroughFields::new(*b"\x81\xa8Interval\xa310s");
    let registration = registration(full_node(), Some(service), vec![check]);
    let command = Command { request: 7, operations: vec![registration] };
    vec![("register_rest.command", command)]
}

/// Returns a catalog to which `commands()` have been applied. A node has also been registered and
/// removed again, together with its service and its coordinate.
fn catalog() -> TestStore {
    let mut catalog = TestStore::new();
    for (_, command) in commands() {
        catalog.apply(command.operations);
    }
    catalog.apply_ok([registration(
        node("n4", "10.0.0.4"),
        Some(service("old", "old", &["t"], "")),
        Vec::new(),
    )]);
    catalog.apply_ok([set_coordinate("n4", 9)]);
    catalog.apply_ok([deregister_node("n4")]);
    catalog.apply_ok([register_on(
        "n3",
        None,
        vec![check("_node_maintenance", None, Status::Critical)],
    )]);
    catalog
}

fn snapshot_bytes() -> Vec<u8> {
    let mut bytes = Vec::new();
    snapshot::write(&catalog().reader.state(), &mut bytes).unwrap();
    bytes
}

#[test]
fn golden_commands_round_trip() {
    for (file, expected) in commands().into_iter().chain(later_commands()) {
        let bytes = fs::read(path(file)).unwrap();
        let command = decode(&bytes).unwrap();
        assert_eq!(format!("{command:?}"), format!("{expected:?}"), "{file}");
        // All servers of one release must encode a command identically, since any of them may be
        // the leader.
        assert_eq!(encode(&expected), bytes, "{file}");
    }
}

#[test]
fn golden_snapshot_round_trips() {
    let bytes = fs::read(path("catalog_with_health.snapshot")).unwrap();
    let state = snapshot::read(&mut &bytes[..]).unwrap();
    let expected = catalog();
    let mut restored = TestStore::new();

    restored.writer.install(state).unwrap();

    let text = |catalog: &TestStore| format!("{:?}", catalog.reader.state());
    assert_eq!(text(&restored), text(&expected));
    assert_eq!(snapshot_bytes(), bytes);
    // The state's digest (a hash) must be stable too, since servers compare their digests.
    let digest = restored.reader.state().digest();
    assert_eq!(digest, 0x6729_725d_1030_765c);
}

#[test]
fn snapshot_without_change_counter_round_trips() {
    // This file was written before the header had the `instance_changes` counter.
    let bytes = fs::read(path("catalog.snapshot")).unwrap();
    let state = snapshot::read(&mut &bytes[..]).unwrap();
    assert_eq!(state.catalog.nodes().count(), 3);
    let mut written = Vec::new();
    snapshot::write(&state, &mut written).unwrap();
    assert_eq!(written, bytes);
}

#[test]
fn snapshot_without_health_history_round_trips() {
    // This file was written before an instance said whether it was ever healthy.
    let bytes = fs::read(path("catalog_with_changes.snapshot")).unwrap();
    let state = snapshot::read(&mut &bytes[..]).unwrap();
    assert_eq!(state.digest(), 0x9532_5949_0b6e_d017);
    let mut written = Vec::new();
    snapshot::write(&state, &mut written).unwrap();
    assert_eq!(written, bytes);
}

#[test]
fn all_golden_files_exist() {
    let commands = commands().into_iter().chain(later_commands());
    let mut files: Vec<_> =
        commands.map(|(file, command)| (file, encode(&command).to_vec())).collect();
    files.push(("catalog_with_health.snapshot", snapshot_bytes()));
    fs::create_dir_all(path("")).unwrap();

    let missing: Vec<_> = files.into_iter().filter(|(file, _)| !path(file).exists()).collect();
    for (file, bytes) in &missing {
        fs::write(path(file), bytes).unwrap();
    }
    assert!(missing.is_empty(), "wrote missing files: commit them");
}
