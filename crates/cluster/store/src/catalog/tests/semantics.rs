//! Tests of the semantics of registration and deregistration.
//!
//! The builders come from the parent module: `service(id, name, tags, address)` and
//! `check(id, service_id, status)`. `register_on` registers on a node without updating the node
//! itself.

use herald_types::NodeName;

use super::*;
use crate::catalog::CatalogError;
use crate::catalog::state::AddressOwner;

/// Returns `node/instance ID` for each instance of `service`.
fn ids(catalog: &TestStore, service: &str) -> Vec<String> {
    let state = catalog.reader.state();
    let Some(entry) = state.catalog.service(&name(service)) else {
        return Vec::new();
    };
    let instances = entry.instances();
    instances.map(|instance| format!("{}/{}", instance.node, instance.service.id)).collect()
}

#[test]
fn instances_are_sorted_by_node_and_id() {
    let mut catalog = TestStore::new();
    for (node_name, id) in [("n2", "a"), ("N1", "b"), ("n1", "A"), ("n10", "c")] {
        let service = service(id, "web", &[], "");
        catalog.apply_ok([registration(node(node_name, "10.0.0.1"), Some(service), vec![])]);
    }

    // Names sort case-insensitively. `N1` and `n1` are one node, which has the latest spelling.
    assert_eq!(ids(&catalog, "WEB"), ["n1/A", "n1/b", "n10/c", "n2/a"]);
}

#[test]
fn node_is_replaced_unless_update_is_skipped() {
    let mut catalog = TestStore::new();
    let mut full = node("n1", "10.0.0.1");
    full.meta = Meta::from_pairs([("k".to_owned(), "v".to_owned())]);
    catalog.apply_ok([registration(full, None, vec![])]);

    catalog.apply_ok([register_on("n1", Some(service("a", "web", &[], "")), vec![])]);
    let state = catalog.reader.state();
    assert_eq!(state.catalog.node(&name("n1")).unwrap().node.meta.get("k"), Some("v"));

    catalog.apply_ok([registration(node("n1", "10.0.0.2"), None, vec![])]);
    let state = catalog.reader.state();
    let entry = state.catalog.node(&name("n1")).unwrap();
    assert!(entry.node.meta.is_empty());
    assert_eq!((entry.create_index, entry.modify_index), (Index(1), Index(3)));
    assert_eq!(entry.instances().count(), 1);
}

#[test]
fn missing_node_is_created_despite_skip_node_update() {
    let mut catalog = TestStore::new();
    catalog.apply_ok([register_on("n1", None, vec![])]);
    assert!(catalog.reader.catalog().node(&name("N1")).is_some());
}

#[test]
fn known_id_with_new_name_renames_the_node() {
    let mut catalog = TestStore::new();
    let checks = vec![check("c", Some("a"), Status::Passing)];
    catalog.apply_ok([registration(
        node_with_id("old", "10.0.0.1", 1),
        Some(service("a", "web", &[], "")),
        checks,
    )]);

    catalog.apply_ok([registration(node_with_id("new", "10.0.0.1", 1), None, vec![])]);

    let state = catalog.reader.state();
    assert!(state.catalog.node(&name("old")).is_none());
    let entry = state.catalog.node(&name("new")).unwrap();
    assert_eq!((entry.create_index, entry.modify_index), (Index(1), Index(2)));
    assert_eq!(entry.checks().count(), 1);
    assert_eq!(ids(&catalog, "web"), ["new/a"]);
    let renamed = state.catalog.node_by_id(entry.node.id.unwrap()).unwrap();
    assert_eq!(renamed.node.name.as_str(), "new");
    let owner = state.catalog.owner_of([10, 0, 0, 1].into());
    assert_eq!(owner, Some(AddressOwner::Node(name("new"))));
}

#[test]
fn name_of_live_node_cannot_be_taken() {
    let mut catalog = TestStore::new();
    let alive = vec![check("serfHealth", None, Status::Passing)];
    catalog.apply_ok([registration(node_with_id("n1", "10.0.0.1", 1), None, alive)]);

    let impostor = registration(node_with_id("N1", "10.0.0.2", 2), None, vec![]);
    let outcome = catalog.apply(vec![impostor.clone()]);
    assert!(matches!(
        outcome,
        Outcome::Refused(crate::StoreError::Catalog(CatalogError::NodeNameTaken { .. }))
    ));

    // Once its holder is dead, the name can be taken.
    let dead = vec![check("serfHealth", None, Status::Critical)];
    catalog.apply_ok([register_on("n1", None, dead)]);
    catalog.apply_ok([impostor]);
    let state = catalog.reader.state();
    assert_eq!(state.catalog.node(&name("n1")).unwrap().node.name.as_str(), "N1");
    assert_eq!(state.catalog.nodes().count(), 1);
}

#[test]
fn new_letter_case_of_a_name_is_stored() {
    let mut catalog = TestStore::new();
    catalog.apply_ok([registration(
        node("n1", "10.0.0.1"),
        Some(service("a", "web", &["Blue"], "")),
        vec![],
    )]);

    let other = Some(service("A", "WEB", &["BLUE"], ""));
    catalog.apply_ok([registration(node("N1", "10.0.0.1"), other, vec![])]);

    let state = catalog.reader.state();
    assert_eq!(ids(&catalog, "web"), ["N1/A"]);
    let entry = state.catalog.service(&name("web")).unwrap();
    assert_eq!(entry.tags(), ["BLUE"]);
    let node_entry = state.catalog.node(&name("n1")).unwrap();
    let instance = node_entry.instance(&name("a")).unwrap();
    assert_eq!(instance.service.name.as_str(), "WEB");
    assert_eq!((instance.create_index, instance.modify_index), (Index(1), Index(2)));
}

#[test]
fn identical_registration_changes_nothing() {
    let mut catalog = TestStore::new();
    let same = || {
        registration(
            node("n1", "10.0.0.1"),
            Some(service("a", "web", &["x"], "10.0.0.9")),
            vec![check("c1", Some("a"), Status::Passing), check("c2", None, Status::Passing)],
        )
    };
    catalog.apply_ok([same()]);

    // The command uses up a Raft index, but no entry gets that index.
    assert_eq!(catalog.apply_ok([same()]), Index(2));

    let state = catalog.reader.state();
    let instance = state.catalog.node(&name("n1")).unwrap().instance(&name("a")).unwrap();
    assert_eq!(instance.modify_index, Index(1));
    for key in
        [Scope::Catalog(Key::Nodes), Scope::Catalog(Key::Services), Scope::Catalog(Key::Checks)]
    {
        assert_eq!(catalog.index(&key), Index(1), "{key:?}");
    }
}

#[test]
fn whole_command_is_rejected_if_a_check_refers_to_a_missing_service() {
    let mut catalog = TestStore::new();
    let bad = vec![check("c", Some("missing"), Status::Passing)];

    let outcome = catalog.apply(vec![
        registration(node("n1", "10.0.0.1"), None, vec![]),
        registration(node("n2", "10.0.0.2"), None, bad),
    ]);

    let error = CatalogError::MissingService { node: "n2".to_owned() };
    let text = "failed inserting check: Missing service registration on node \"n2\"";
    assert_eq!(error.to_string(), text);
    assert_eq!(outcome, Outcome::Refused(error.into()));
    let state = catalog.reader.state();
    assert_eq!(state.catalog.nodes().count(), 0);
    // A rejected command still counts as applied.
    assert_eq!(state.applied(), Index(1));
    assert!(catalog.reader.dns().node(b"n1").is_none());
}

#[test]
fn deregistration_removes_dependent_checks() {
    let mut catalog = TestStore::new();
    let checks = vec![check("c1", Some("a"), Status::Passing), check("c2", None, Status::Passing)];
    let service = Some(service("a", "web", &[], "10.0.0.9"));
    catalog.apply_ok([registration(node("n1", "10.0.0.1"), service, checks)]);

    catalog.apply_ok([deregister_service("N1", "A")]);
    let state = catalog.reader.state();
    let checks: Vec<_> = state.catalog.checks_in(None).collect();
    assert_eq!(checks.len(), 1);
    let (_, remaining, _) = checks[0];
    assert_eq!(remaining.check.id.as_str(), "c2");
    assert_eq!(state.catalog.services().count(), 0);
    assert_eq!(state.catalog.owner_of([10, 0, 0, 9].into()), None);

    catalog.apply_ok([deregister_check("n1", "C2")]);
    assert_eq!(catalog.reader.catalog().checks_in(None).count(), 0);

    catalog.apply_ok([deregister_node("n1")]);
    assert_eq!(catalog.reader.catalog().nodes().count(), 0);
    assert_eq!(catalog.reader.catalog().owner_of([10, 0, 0, 1].into()), None);
}

#[test]
fn removing_a_missing_entry_changes_nothing() {
    let mut catalog = TestStore::new();
    catalog.apply_ok([registration(node("n1", "10.0.0.1"), None, vec![])]);
    catalog.apply_ok([
        deregister_node("other"),
        deregister_service("n1", "a"),
        deregister_check("n1", "c"),
    ]);
    assert_eq!(catalog.index(&Scope::Catalog(Key::Nodes)), Index(1));
}

#[test]
fn instance_moves_to_new_service_name_with_its_checks() {
    let mut catalog = TestStore::new();
    let checks = vec![check("c", Some("a"), Status::Passing)];
    let web = Some(service("a", "web", &[], ""));
    catalog.apply_ok([registration(node("n1", "10.0.0.1"), web, checks)]);

    catalog.apply_ok([register_on("n1", Some(service("a", "api", &[], "")), vec![])]);

    assert!(ids(&catalog, "web").is_empty());
    assert_eq!(ids(&catalog, "api"), ["n1/a"]);
    let state = catalog.reader.state();
    let instance = state.catalog.service(&name("api")).unwrap().instances().next();
    assert_eq!(instance.unwrap().checks.len(), 1);
}

#[test]
fn check_can_move_to_another_service() {
    let mut catalog = TestStore::new();
    let web = Some(service("a", "web", &[], ""));
    let checks = vec![check("c", None, Status::Critical)];
    catalog.apply_ok([registration(node("n1", "10.0.0.1"), web, checks)]);

    let api = Some(service("b", "api", &[], ""));
    let moved = vec![check("c", Some("b"), Status::Critical)];
    catalog.apply_ok([register_on("n1", api, moved)]);

    let state = catalog.reader.state();
    let critical: Vec<_> = state.catalog.checks_in(Some(Status::Critical)).collect();
    let (_, _, owner) = critical[0];
    assert_eq!(owner.unwrap().service.name.as_str(), "api");
    assert_eq!(state.catalog.node(&name("n1")).unwrap().node_checks().count(), 0);
    assert_eq!(catalog.reader.catalog().checks_in(Some(Status::Passing)).count(), 0);
}

#[test]
fn address_lookup_finds_the_first_node_in_name_order_or_else_a_service() {
    let mut catalog = TestStore::new();
    let shared = [10, 0, 0, 1].into();
    for node_name in ["n2", "n1"] {
        let instance = Some(service("a", "web", &[], "::ffff:10.0.0.7"));
        catalog.apply_ok([registration(node(node_name, "10.0.0.1"), instance, vec![])]);
    }

    let owner = |catalog: &TestStore, ip| catalog.reader.catalog().owner_of(ip);
    assert_eq!(owner(&catalog, shared), Some(AddressOwner::Node(name("n1"))));
    let web = Some(AddressOwner::Service(name("web")));
    assert_eq!(owner(&catalog, [10, 0, 0, 7].into()), web);

    catalog.apply_ok([deregister_node("n1")]);
    assert_eq!(owner(&catalog, shared), Some(AddressOwner::Node(name("n2"))));
    assert_eq!(owner(&catalog, [10, 0, 0, 7].into()), web);

    catalog.apply_ok([deregister_service("n2", "a")]);
    assert_eq!(owner(&catalog, [10, 0, 0, 7].into()), None);
}

#[test]
fn out_of_order_log_index_is_reported_as_corruption_and_publishes_nothing() {
    let mut catalog = TestStore::new();
    let register = |node_name| Command {
        request: 0,
        operations: vec![registration(node(node_name, "10.0.0.1"), None, vec![])],
    };

    // The second command repeats the index of the first.
    let batch = vec![(Index(5), register("n1")), (Index(5), register("n2"))];
    let corrupt = catalog.writer.apply(batch).unwrap_err();
    assert_eq!(corrupt.index, Index(5));
    assert_eq!(catalog.reader.applied(), Index::ZERO);
    assert_eq!(catalog.reader.catalog().nodes().count(), 0);

    // The failed batch has left no trace, so the same index can be applied again.
    catalog.writer.apply(vec![(Index(5), register("n1"))]).unwrap();
    let names: Vec<NodeName> =
        catalog.reader.catalog().nodes().map(|entry| entry.node.name.clone()).collect();
    assert_eq!(names, [name("n1")]);
}

#[test]
fn equal_tags_share_memory() {
    let mut catalog = TestStore::new();
    for id in ["a", "b"] {
        let web = Some(service(id, "web", &["x", "y"], ""));
        let checks = vec![check(id, Some(id), Status::Passing)];
        catalog.apply_ok([registration(node("n1", "10.0.0.1"), web, checks)]);
    }
    catalog.apply_ok([register_on("n1", Some(service("c", "web", &["y"], "")), vec![])]);

    let state = catalog.reader.state();
    let entry = state.catalog.service(&name("web")).unwrap();
    let tags: Vec<_> = entry.instances().map(|instance| &instance.service.tags).collect();
    // `a` and `b` share their whole tag list, and `c` shares the string "y" with them.
    assert!(std::sync::Arc::ptr_eq(tags[0], tags[1]));
    assert!(std::sync::Arc::ptr_eq(&tags[0][1], &tags[2][0]));
}

#[test]
fn taken_name_is_explained_even_if_its_owner_has_no_id() {
    let message = |owner: &str| {
        let error = CatalogError::NodeNameTaken { name: "n2".to_owned(), owner: owner.to_owned() };
        error.to_string()
    };
    assert!(message("1234").ends_with("is reserved by node 1234 with that name"));
    assert!(message("").contains("is reserved by node n2, whose ID is not known"));
}
