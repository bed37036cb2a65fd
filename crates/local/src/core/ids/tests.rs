use super::super::tests::Fixture;
use crate::definition::tests::{service, ttl};
use crate::files::{FileDefinitions, Placed};
use crate::kept::Record;
use crate::{CheckDefinition, ServiceDefinition};
use herald_types::Status;

/// Returns `id of service: status` for every check.
fn owners(fixture: &Fixture) -> Vec<String> {
    let checks = fixture.core.state().checks().map(|local| &local.check);
    checks
        .map(|check| {
            let owner = check.service_id.as_ref().map_or("node", |id| id.as_str());
            format!("{} of {owner}: {}", check.id, check.status)
        })
        .collect()
}

/// Returns files with these services, each with one TTL check of the given ID.
fn files(services: &[(&str, &str)]) -> FileDefinitions {
    let services = services.iter().map(|(id, check)| Placed {
        place: "services.json:1".into(),
        definition: ServiceDefinition {
            service: service("web", id),
            checks: vec![ttl(check, 60)],
        },
    });
    FileDefinitions {
        services: services.collect(),
        checks: Vec::new(),
    }
}

fn alone(id: &str, service: Option<&str>) -> Placed<CheckDefinition> {
    Placed {
        place: "checks.json:1".into(),
        definition: CheckDefinition {
            service_id: service.map(|id| id.parse().unwrap()),
            ..ttl(id, 60)
        },
    }
}

#[test]
fn services_of_files_whose_checks_share_an_id_have_one_check_each() {
    let mut fixture = Fixture::new();
    let definitions = files(&[("b", "api"), ("a", "api"), ("c", "api")]);
    fixture.load(&definitions).unwrap();
    let expected = [
        "api of a: critical",
        "service:b:1 of b: critical",
        "service:c:1 of c: critical",
    ];
    assert_eq!(owners(&fixture), expected);
    // A reload of these files changes nothing.
    fixture.told();
    fixture.load(&definitions).unwrap();
    assert_eq!(owners(&fixture), expected);
    assert!(fixture.told().is_empty());
}

#[test]
fn a_reload_that_adds_a_service_with_a_taken_check_id_leaves_the_old_check() {
    let mut fixture = Fixture::new();
    fixture.load(&files(&[("b", "api")])).unwrap();
    fixture.report("api", Status::Passing, "").unwrap();
    fixture.load(&files(&[("a", "api"), ("b", "api")])).unwrap();
    let expected = ["api of b: passing", "service:a:1 of a: critical"];
    assert_eq!(owners(&fixture), expected);
    // Once alone, the newer service gets its requested ID and keeps its own status.
    fixture.report("service:a:1", Status::Warning, "").unwrap();
    fixture.load(&files(&[("a", "api")])).unwrap();
    assert_eq!(owners(&fixture), ["api of a: warning"]);
}

#[test]
fn a_check_that_passes_to_another_service_begins_anew() {
    let mut fixture = Fixture::new();
    fixture.load(&files(&[("a", "api")])).unwrap();
    fixture.report("api", Status::Passing, "").unwrap();
    fixture.load(&files(&[("b", "api")])).unwrap();
    assert_eq!(owners(&fixture), ["api of b: critical"]);
}

#[test]
fn checks_that_stand_alone_in_files_take_none_from_a_service() {
    let mut fixture = Fixture::new();
    let mut definitions = files(&[("a", "api"), ("b", "other")]);
    definitions.checks = vec![alone("api", None), alone("api", Some("b"))];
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
fn the_newest_registration_has_the_id_and_the_older_service_keeps_its_check() {
    let mut fixture = Fixture::new();
    let register = |fixture: &mut Fixture, id: &str| {
        fixture
            .try_register("web", id, &[ttl("api", 60)], false)
            .unwrap();
    };
    register(&mut fixture, "a");
    fixture.report("api", Status::Passing, "").unwrap();
    register(&mut fixture, "b");
    let expected = ["api of b: critical", "service:a:1 of a: passing"];
    assert_eq!(owners(&fixture), expected);
    // The older check receives no more updates, so it expires.
    fixture.pass_time(50);
    fixture.report("api", Status::Passing, "").unwrap();
    fixture.pass_time(11);
    let expected = ["api of b: passing", "service:a:1 of a: critical"];
    assert_eq!(owners(&fixture), expected);
    // Registering it again returns the ID.
    register(&mut fixture, "a");
    let expected = ["api of a: critical", "service:b:1 of b: passing"];
    assert_eq!(owners(&fixture), expected);
}

#[test]
fn a_file_whose_check_id_is_taken_over_http_keeps_its_check() {
    let mut fixture = Fixture::new();
    let definitions = files(&[("a", "api")]);
    fixture.load(&definitions).unwrap();
    fixture.report("api", Status::Passing, "").unwrap();
    fixture
        .try_register("web", "b", &[ttl("api", 60)], false)
        .unwrap();
    let expected = ["api of b: critical", "service:a:1 of a: passing"];
    assert_eq!(owners(&fixture), expected);
    // It still belongs to the files, so only the other check is persisted.
    let kept = fixture.core.all_registrations();
    let checks = kept.iter().filter_map(|record| match record {
        Record::Check(id, _) => Some(id.as_str()),
        _ => None,
    });
    assert_eq!(checks.collect::<Vec<_>>(), ["api"]);
    // The files still request the ID, also after a restart.
    fixture.load(&definitions).unwrap();
    assert_eq!(owners(&fixture), expected);
    fixture.restart();
    fixture.load(&definitions).unwrap();
    assert_eq!(owners(&fixture), expected);
    // Once the ID is free, the check gets it back and keeps its status.
    fixture
        .core
        .deregister_service(&"b".parse().unwrap())
        .unwrap();
    fixture.load(&definitions).unwrap();
    assert_eq!(owners(&fixture), ["api of a: passing"]);
}

#[test]
fn a_check_that_was_kept_for_a_service_of_a_file_is_not_lost_to_another_service() {
    let mut fixture = Fixture::new();
    let mut definitions = files(&[("b", "other")]);
    fixture.load(&definitions).unwrap();
    let added = alone("api", Some("b")).definition;
    fixture.core.register_check(fixture.now, added).unwrap();
    fixture.report("api", Status::Passing, "").unwrap();
    fixture.restart();
    // Its service only exists once the files are loaded, and they request the same ID.
    definitions
        .services
        .append(&mut files(&[("a", "api")]).services);
    fixture.load(&definitions).unwrap();
    let expected = [
        "api of b: passing",
        "other of b: critical",
        "service:a:1 of a: critical",
    ];
    assert_eq!(owners(&fixture), expected);
}

#[test]
fn after_a_restart_no_check_has_the_status_of_another_ones_with_its_id() {
    let mut fixture = Fixture::new();
    fixture.load(&files(&[("b", "api")])).unwrap();
    fixture.report("api", Status::Passing, "").unwrap();
    fixture.restart();
    fixture.load(&files(&[("a", "api"), ("b", "api")])).unwrap();
    let expected = ["api of a: critical", "service:b:1 of b: critical"];
    assert_eq!(owners(&fixture), expected);
}

#[test]
fn a_check_id_over_http_is_not_taken_by_a_file() {
    let mut fixture = Fixture::new();
    fixture
        .try_register("web", "a", &[ttl("api", 60)], false)
        .unwrap();
    let mut definitions = files(&[("b", "api")]);
    fixture.load(&definitions).unwrap();
    let expected = ["api of a: critical", "service:b:1 of b: critical"];
    assert_eq!(owners(&fixture), expected);
    // Node checks always get their requested IDs.
    definitions.checks = vec![alone("api", None)];
    fixture.load(&definitions).unwrap();
    let expected = [
        "api of node: critical",
        "service:a:1 of a: critical",
        "service:b:1 of b: critical",
    ];
    assert_eq!(owners(&fixture), expected);
}
