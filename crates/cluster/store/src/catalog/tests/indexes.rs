//! Tests of which reads get a new Raft index (the index that blocking queries wait on) after each
//! change, and therefore which watchers the change wakes.
//!
//! The builders come from the parent module: `service(id, name, tags, address)` and
//! `check(id, service_id, status)`. `register_on` registers on a node without updating the node
//! itself.

use std::pin::pin;
use std::task::{Context, Poll, Waker};

use super::*;

/// The result of `advanced_keys` for an operation that changes nothing.
const NO_KEYS: [&str; 0] = [];

/// Returns the watch keys under test, each with the label that the tests use for it. A watch key
/// (`Scope`) identifies the data that one read depends on.
fn keys() -> Vec<(&'static str, Scope)> {
    vec![
        ("nodes", Scope::Catalog(Key::Nodes)),
        ("services", Scope::Catalog(Key::Services)),
        ("checks", Scope::Catalog(Key::Checks)),
        ("node n1", Scope::Catalog(Key::NodeServices(name("n1")))),
        ("node n2", Scope::Catalog(Key::NodeServices(name("n2")))),
        ("checks n1", Scope::Catalog(Key::NodeChecks(name("n1")))),
        ("checks n2", Scope::Catalog(Key::NodeChecks(name("n2")))),
        ("web", Scope::Catalog(Key::ServiceInstances(name("web")))),
        ("checks web", Scope::Catalog(Key::ServiceChecks(name("web")))),
        ("health web", Scope::Catalog(Key::ServiceHealth(name("web")))),
        ("db", Scope::Catalog(Key::ServiceInstances(name("db")))),
        ("checks db", Scope::Catalog(Key::ServiceChecks(name("db")))),
        ("health db", Scope::Catalog(Key::ServiceHealth(name("db")))),
        ("coordinates", Scope::from(Coordinates::prefix_scope(""))),
        ("coordinate n1", Scope::from(Coordinates::scope_of(&name("n1")))),
        ("coordinate n2", Scope::from(Coordinates::scope_of(&name("n2")))),
    ]
}

/// Returns a catalog in which `web` runs on n1 and `db` on n2. Each instance has one check.
fn catalog() -> TestStore {
    let mut catalog = TestStore::new();
    for (number, service_name) in [("1", "web"), ("2", "db")] {
        let host = node(&format!("n{number}"), &format!("10.0.0.{number}"));
        let instance = service(service_name, service_name, &["x"], "");
        let checks = vec![check(service_name, Some(service_name), Status::Passing)];
        catalog.apply_ok([registration(host, Some(instance), checks)]);
    }
    catalog
}

/// Applies `operation` and returns the labels of the keys whose index advanced. Asserts that
/// exactly the watchers of those keys are woken.
fn advanced_keys(catalog: &mut TestStore, operation: Operation) -> Vec<&'static str> {
    let keys = keys();
    let before = catalog.reader.state();
    let mut watchers: Vec<_> = keys.iter().map(|(_, key)| catalog.reader.watch(key)).collect();

    let index = catalog.apply_ok([operation]);

    let after = catalog.reader.state();
    let mut advanced = Vec::new();
    for ((label, key), watcher) in keys.iter().zip(&mut watchers) {
        let old = before.index_of(key);
        let new = after.index_of(key);
        assert!(old <= new, "{label} goes backwards");
        assert_eq!(poll(watcher.changed()).is_ready(), old != new, "{label}");
        if old != new {
            assert_eq!(new, index, "{label}");
            advanced.push(*label);
        }
    }
    advanced
}

/// Polls once.
fn poll<F: Future>(future: F) -> Poll<F::Output> {
    let mut context = Context::from_waker(Waker::noop());
    pin!(future).poll(&mut context)
}

#[test]
fn instance_change_advances_its_service_and_node() {
    let new = register_on("n1", Some(service("web2", "web", &[], "")), vec![]);
    let expected = ["services", "node n1", "web", "health web"];
    let mut catalog = catalog();
    assert_eq!(advanced_keys(&mut catalog, new), expected);

    let mut changed = service("web2", "web", &[], "");
    changed.port = 81;
    let changed = register_on("n1", Some(changed), vec![]);
    assert_eq!(advanced_keys(&mut catalog, changed.clone()), expected);

    // Repeating a registration changes nothing.
    assert_eq!(advanced_keys(&mut catalog, changed), NO_KEYS);

    let removed = deregister_service("n1", "web2");
    assert_eq!(advanced_keys(&mut catalog, removed), expected);
}

#[test]
fn changing_a_check_advances_indexes_of_its_own_service_only() {
    let mut catalog = catalog();
    let expected = ["checks", "checks n1", "checks web", "health web"];
    let change = register_on("n1", None, vec![check("web", Some("web"), Status::Critical)]);
    assert_eq!(advanced_keys(&mut catalog, change.clone()), expected);
    assert_eq!(advanced_keys(&mut catalog, change), NO_KEYS);
    assert_eq!(advanced_keys(&mut catalog, deregister_check("n1", "web")), expected);
}

#[test]
fn node_check_advances_health_of_all_its_services() {
    let mut catalog = catalog();
    let change = register_on("n1", None, vec![check("node", None, Status::Passing)]);
    let expected = ["checks", "checks n1", "health web"];
    assert_eq!(advanced_keys(&mut catalog, change), expected);
    assert_eq!(advanced_keys(&mut catalog, deregister_check("n1", "node")), expected);
}

#[test]
fn node_change_advances_all_its_instances() {
    let mut catalog = catalog();
    // A new address also wakes the readers of the checks of the node's instances.
    let change = registration(node("n1", "10.0.0.9"), None, vec![]);
    let expected = ["nodes", "checks", "node n1", "checks n1", "web", "checks web", "health web"];
    assert_eq!(advanced_keys(&mut catalog, change), expected);
}

#[test]
fn new_endpoint_of_an_instance_with_checks_advances_check_indexes() {
    let mut catalog = catalog();
    // First the port changes, and then the address.
    for (address, port) in [("", 81), ("10.0.0.9", 81)] {
        let mut moved = service("web", "web", &["x"], address);
        moved.port = port;
        let advanced = advanced_keys(&mut catalog, register_on("n1", Some(moved), vec![]));
        assert!(advanced.contains(&"checks") && advanced.contains(&"checks web"), "{advanced:?}");
    }
}

#[test]
fn instance_removal_advances_check_indexes() {
    let mut catalog = catalog();
    let expected =
        ["services", "checks", "node n1", "checks n1", "web", "checks web", "health web"];
    assert_eq!(advanced_keys(&mut catalog, deregister_service("n1", "web")), expected);
}

#[test]
fn tag_change_advances_check_indexes() {
    let mut catalog = catalog();
    let change = register_on("n1", Some(service("web", "web", &["y"], "")), vec![]);
    let expected =
        ["services", "checks", "node n1", "checks n1", "web", "checks web", "health web"];
    assert_eq!(advanced_keys(&mut catalog, change), expected);
}

#[test]
fn node_removal_advances_everything_on_it() {
    let mut catalog = catalog();
    let expected =
        ["nodes", "services", "checks", "node n1", "checks n1", "web", "checks web", "health web"];
    assert_eq!(advanced_keys(&mut catalog, deregister_node("n1")), expected);
}

#[test]
fn coordinate_advances_only_coordinate_indexes() {
    let mut catalog = catalog();
    let expected = ["coordinates", "coordinate n1"];
    assert_eq!(advanced_keys(&mut catalog, set_coordinate("n1", 1)), expected);
    // This is the same coordinate again, because node names are case-insensitive.
    assert_eq!(advanced_keys(&mut catalog, set_coordinate("N1", 1)), NO_KEYS);
    assert_eq!(advanced_keys(&mut catalog, set_coordinate("n1", 2)), expected);
    // The coordinate of an unknown node is ignored.
    assert_eq!(advanced_keys(&mut catalog, set_coordinate("n9", 2)), NO_KEYS);

    let state = catalog.reader.state();
    let entry = state.catalog.node(&name("n1")).unwrap();
    // The node itself is unchanged since its registration.
    assert_eq!(entry.modify_index, Index(1));
    let coordinate = &state.coordinates.for_node(&name("n1")).unwrap().value;
    assert_eq!(coordinate.coordinate, coordinate_at(name("n1"), 2).coordinate);
}

#[test]
fn coordinate_is_removed_and_renamed_with_its_node() {
    let mut catalog = TestStore::new();
    let coordinate = |catalog: &TestStore, node: &str| {
        let state = catalog.reader.state();
        Some(state.coordinates.for_node(&name(node))?.value.coordinate.vector[0])
    };
    catalog.apply_ok([registration(node_with_id("n1", "10.0.0.1", 1), None, vec![])]);
    catalog.apply_ok([set_coordinate("n1", 3)]);

    // The same ID under a new name renames the node.
    let renamed = catalog.apply_ok([registration(node_with_id("n2", "10.0.0.1", 1), None, vec![])]);
    assert_eq!(coordinate(&catalog, "n2"), Some(3.0));
    for key in [
        Scope::from(Coordinates::prefix_scope("")),
        Scope::from(Coordinates::scope_of(&name("n1"))),
        Scope::from(Coordinates::scope_of(&name("n2"))),
    ] {
        assert_eq!(catalog.index(&key), renamed);
    }

    let removed_at = catalog.apply_ok([deregister_node("n2")]);
    assert_eq!(catalog.index(&Scope::from(Coordinates::scope_of(&name("n2")))), removed_at);

    // A new node of the same name does not inherit the coordinate.
    catalog.apply_ok([registration(node("n2", "10.0.0.1"), None, vec![])]);
    assert_eq!(coordinate(&catalog, "n2"), None);
}

#[test]
fn missing_service_reports_index_of_last_service_removal_or_else_of_services_table() {
    let mut catalog = TestStore::new();
    let missing = Scope::Catalog(Key::ServiceHealth(name("missing")));
    // Even an empty store reports at least 1, since clients take 0 to mean "do not block".
    assert_eq!(catalog.index(&missing), Index(1));

    catalog.apply_ok([registration(node("n1", "10.0.0.1"), None, vec![])]);
    catalog.apply_ok([register_on("n1", Some(service("a", "web", &[], "")), vec![])]);
    // No service has been removed yet, so this is the index of the services table.
    assert_eq!(catalog.index(&missing), Index(2));

    let removed_at = catalog.apply_ok([deregister_service("n1", "a")]);
    catalog.apply_ok([register_on("n1", Some(service("b", "db", &[], "")), vec![])]);
    assert_eq!(catalog.index(&missing), removed_at);
    assert_eq!(catalog.index(&Scope::Catalog(Key::ServiceHealth(name("web")))), removed_at);
}

#[test]
fn service_key_ignores_case() {
    let catalog = catalog();
    let lower = Scope::Catalog(Key::ServiceHealth(name("web")));
    let upper = Scope::Catalog(Key::ServiceHealth(name("WEB")));

    assert_eq!(catalog.index(&lower), catalog.index(&upper));
}
