//! Tests of which check keeps an ID when several services request the same one. The other checks
//! are renamed to `service:<service ID>:<n>`. "Files" are the agent's configuration files.

use super::super::tests::Fixture;
use crate::definition::tests::{service, ttl};
use crate::files::{FileDefinitions, Located};
use crate::journal::Record;
use crate::{CheckDefinition, ServiceDefinition};
use herald_types::Status;

/// Returns `<check ID> of <service ID>: <status>` for every check.
fn owners(fixture: &Fixture) -> Vec<String> {
    let checks = fixture.core.state().checks().map(|local| &local.check);
    checks
        .map(|check| {
            let owner = check.service_id.as_ref().map_or("node", |id| id.as_str());
            format!("{} of {owner}: {}", check.id, check.status)
        })
        .collect()
}

/// Returns file definitions with one service for each (service ID, check ID) pair. Each service has
/// one TTL check.
fn files(services: &[(&str, &str)]) -> FileDefinitions {
    let services = services.iter().map(|(id, check)| Located {
        location: "services.json:1".into(),
        definition: ServiceDefinition {
            service: service("web", id),
            checks: vec![ttl(check, 60)],
            token: None,
        },
    });
    FileDefinitions { services: services.collect(), checks: Vec::new() }
}

/// Returns a TTL check that is defined outside any service definition.
fn standalone(id: &str, service: Option<&str>) -> Located<CheckDefinition> {
    Located {
        location: "checks.json:1".into(),
        definition: CheckDefinition {
            service_id: service.map(|id| id.parse().unwrap()),
            ..ttl(id, 60)
        },
    }
}

#[test]
fn services_from_files_that_share_a_check_id_each_get_a_check() {
    let mut fixture = Fixture::new();
    let definitions = files(&[("b", "api"), ("a", "api"), ("c", "api")]);
    fixture.load(&definitions).unwrap();
    let expected =
        ["api of a: critical", "service:b:1 of b: critical", "service:c:1 of c: critical"];
    assert_eq!(owners(&fixture), expected);

    // `take_dirty` takes the IDs that await a catalog sync. A reload of these files adds none.
    fixture.take_dirty();
    fixture.load(&definitions).unwrap();
    assert_eq!(owners(&fixture), expected);
    assert!(fixture.take_dirty().is_empty());
}

#[test]
fn reload_leaves_a_taken_check_id_with_its_owner() {
    let mut fixture = Fixture::new();
    fixture.load(&files(&[("b", "api")])).unwrap();
    // `report` sends a TTL update with this status and output.
    fixture.report("api", Status::Passing, "").unwrap();
    fixture.load(&files(&[("a", "api"), ("b", "api")])).unwrap();
    let expected = ["api of b: passing", "service:a:1 of a: critical"];
    assert_eq!(owners(&fixture), expected);

    // Once `b` is removed, the check of `a` gets the ID that it requested and keeps its own status.
    fixture.report("service:a:1", Status::Warning, "").unwrap();
    fixture.load(&files(&[("a", "api")])).unwrap();
    assert_eq!(owners(&fixture), ["api of a: warning"]);
}

#[test]
fn status_is_reset_when_a_check_id_moves_to_another_service() {
    let mut fixture = Fixture::new();
    fixture.load(&files(&[("a", "api")])).unwrap();
    fixture.report("api", Status::Passing, "").unwrap();
    fixture.load(&files(&[("b", "api")])).unwrap();

    assert_eq!(owners(&fixture), ["api of b: critical"]);
}

#[test]
fn standalone_file_checks_do_not_replace_service_checks() {
    let mut fixture = Fixture::new();
    let mut definitions = files(&[("a", "api"), ("b", "other")]);
    definitions.checks = vec![standalone("api", None), standalone("api", Some("b"))];
    fixture.load(&definitions).unwrap();

    let expected = [
        "api of node: critical",
        "other of b: critical",
        "service:a:1 of a: critical",
        "service:b:1 of b: critical",
    ];
    assert_eq!(owners(&fixture), expected);
}

#[test]
fn latest_registration_gets_the_check_id_and_older_check_is_renamed() {
    let mut fixture = Fixture::new();
    // `ttl(id, seconds)` is a TTL check. The last argument is `replace_checks`.
    let register = |fixture: &mut Fixture, id: &str| {
        fixture.try_register("web", id, &[ttl("api", 60)], false).unwrap();
    };
    register(&mut fixture, "a");
    fixture.report("api", Status::Passing, "").unwrap();
    register(&mut fixture, "b");
    let expected = ["api of b: critical", "service:a:1 of a: passing"];
    assert_eq!(owners(&fixture), expected);

    // The older check receives no more updates, so it expires after its TTL of 60 s. The report in
    // between keeps the newer check passing.
    fixture.advance_secs(50);
    fixture.report("api", Status::Passing, "").unwrap();
    fixture.advance_secs(11);
    let expected = ["api of b: passing", "service:a:1 of a: critical"];
    assert_eq!(owners(&fixture), expected);

    // When `a` registers again, its check gets the ID back.
    register(&mut fixture, "a");
    let expected = ["api of a: critical", "service:b:1 of b: passing"];
    assert_eq!(owners(&fixture), expected);
}

#[test]
fn check_from_a_file_is_renamed_when_an_http_registration_takes_its_id() {
    let mut fixture = Fixture::new();
    let definitions = files(&[("a", "api")]);
    fixture.load(&definitions).unwrap();
    fixture.report("api", Status::Passing, "").unwrap();
    fixture.try_register("web", "b", &[ttl("api", 60)], false).unwrap();
    let expected = ["api of b: critical", "service:a:1 of a: passing"];
    assert_eq!(owners(&fixture), expected);
    // The renamed check still belongs to the files, so only the check registered over HTTP is
    // persisted.
    let persisted = fixture.core.all_registrations();
    let checks = persisted.iter().filter_map(|record| match record {
        Record::Check(id, _) => Some(id.as_str()),
        _ => None,
    });
    assert_eq!(checks.collect::<Vec<_>>(), ["api"]);

    // The files still request the ID `api`, but neither a reload nor a restart takes it from `b`.
    fixture.load(&definitions).unwrap();
    assert_eq!(owners(&fixture), expected);

    fixture.restart();
    fixture.load(&definitions).unwrap();
    assert_eq!(owners(&fixture), expected);

    // Once the ID is free, the check gets it back and keeps its status.
    fixture.core.deregister_service(fixture.now, &"b".parse().unwrap()).unwrap();
    fixture.load(&definitions).unwrap();
    assert_eq!(owners(&fixture), ["api of a: passing"]);
}

#[test]
fn persisted_check_of_file_service_keeps_its_id() {
    let mut fixture = Fixture::new();
    let mut definitions = files(&[("b", "other")]);
    fixture.load(&definitions).unwrap();
    let added = standalone("api", Some("b")).definition;
    fixture.core.register_check(fixture.now, added).unwrap();
    fixture.report("api", Status::Passing, "").unwrap();
    fixture.restart();
    // The persisted check belongs to `b`, which exists only once the files are loaded. The files
    // now also request that check's ID for `a`.
    definitions.services.append(&mut files(&[("a", "api")]).services);
    fixture.load(&definitions).unwrap();

    let expected = ["api of b: passing", "other of b: critical", "service:a:1 of a: critical"];
    assert_eq!(owners(&fixture), expected);
}

#[test]
fn restart_does_not_restore_status_to_the_wrong_check() {
    let mut fixture = Fixture::new();
    fixture.load(&files(&[("b", "api")])).unwrap();
    fixture.report("api", Status::Passing, "").unwrap();
    fixture.restart();
    // `a` now gets the ID `api`, and must not inherit the passing status that `b` saved under it.
    fixture.load(&files(&[("a", "api"), ("b", "api")])).unwrap();

    let expected = ["api of a: critical", "service:b:1 of b: critical"];
    assert_eq!(owners(&fixture), expected);
}

#[test]
fn file_does_not_take_a_check_id_registered_over_http() {
    let mut fixture = Fixture::new();
    fixture.try_register("web", "a", &[ttl("api", 60)], false).unwrap();
    let mut definitions = files(&[("b", "api")]);
    fixture.load(&definitions).unwrap();
    let expected = ["api of a: critical", "service:b:1 of b: critical"];
    assert_eq!(owners(&fixture), expected);

    // Node checks always get their requested IDs.
    definitions.checks = vec![standalone("api", None)];
    fixture.load(&definitions).unwrap();
    let expected =
        ["api of node: critical", "service:a:1 of a: critical", "service:b:1 of b: critical"];
    assert_eq!(owners(&fixture), expected);
}
