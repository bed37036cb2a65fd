//! Tests of loading and reloading definitions from configuration files.
//!
//! The fixture comes from the parent module. Its `register` registers the instance `w1` as if over
//! HTTP, `report` sends a TTL update, `checks` lists each check as `id status output`, and
//! `take_dirty` takes the IDs that await a catalog sync.

use herald_api::TokenKind;
use herald_health::{CheckKind, CheckSettings};
use herald_types::CheckType;

use super::*;
use crate::files::{FileDefinitions, FilesError, Located};

fn located<T>(location: &str, definition: T) -> Located<T> {
    Located { location: location.into(), definition }
}

/// Returns file definitions with one service for each (service ID, checks) pair. Each check is a
/// TTL check, given as (check ID, TTL in seconds). An empty check ID selects the default ID.
fn services(list: &[(&str, &[(&str, u64)])]) -> FileDefinitions {
    let services = list.iter().map(|(id, checks)| {
        let checks = checks.iter().map(|(id, seconds)| ttl(id, *seconds));
        let definition = ServiceDefinition {
            service: service("web", id),
            checks: checks.collect(),
            token: None,
        };
        located(&format!("{id}.json:1"), definition)
    });
    FileDefinitions { services: services.collect(), checks: Vec::new() }
}

/// Returns a TTL check that is defined outside any service definition.
fn standalone(id: &str, service: Option<&str>) -> Located<CheckDefinition> {
    let definition =
        CheckDefinition { service_id: service.map(|id| id.parse().unwrap()), ..ttl(id, 10) };
    located(&format!("{id}.json:1"), definition)
}

fn script() -> CheckDefinition {
    let settings = CheckSettings {
        args: vec!["true".into()],
        interval: seconds(10),
        ..CheckSettings::default()
    };
    CheckDefinition {
        id: Some("script".parse().unwrap()),
        ..CheckDefinition::new(CheckKind::from_settings(settings).unwrap())
    }
}

impl Fixture {
    pub(in crate::core) fn load(
        &mut self,
        definitions: &FileDefinitions,
    ) -> Result<(), FilesError> {
        let limits = self.core.limits.clone();
        self.core.load(self.now, definitions, limits)
    }

    fn service_ids(&self) -> Vec<String> {
        let services = self.core.state().services();
        services.map(|service| service.id.to_string()).collect()
    }
}

#[test]
fn file_definitions_are_registered_and_synced() {
    let mut fixture = Fixture::new();
    let mut definitions = services(&[("a", &[("", 10)])]);
    definitions.checks = vec![standalone("node", None), standalone("extra", Some("a"))];
    fixture.load(&definitions).unwrap();

    assert_eq!(fixture.service_ids(), ["a"]);
    let checks = ["extra critical", "node critical", "service:a critical"];
    assert_eq!(fixture.checks(), checks);
    assert_eq!(fixture.take_dirty(), ["a", "extra", "node", "service:a"]);
}

#[test]
fn standalone_checks_from_files_have_no_type() {
    let mut fixture = Fixture::new();
    let mut definitions = services(&[("a", &[("own", 10)])]);
    definitions.checks = vec![standalone("node", None), standalone("extra", Some("a"))];
    fixture.load(&definitions).unwrap();
    let type_of = |fixture: &Fixture, id: &str| {
        let id = id.parse().unwrap();
        fixture.core.state().check(&id).unwrap().check.check_type
    };
    assert_eq!(type_of(&fixture, "own"), CheckType::Ttl);
    assert_eq!(type_of(&fixture, "node"), CheckType::Unknown);
    assert_eq!(type_of(&fixture, "extra"), CheckType::Unknown);

    // A check that is registered again over HTTP gets its type.
    fixture.core.register_check(fixture.now, ttl("node", 10)).unwrap();
    assert_eq!(type_of(&fixture, "node"), CheckType::Ttl);
}

#[test]
fn reload_adds_new_entries_removes_missing_ones_and_retains_the_rest() {
    let mut fixture = Fixture::new();
    fixture.register("api", &[ttl("over-http", 60)]);
    let mut first = services(&[("kept", &[("k", 60)]), ("gone", &[("g", 60)])]);
    first.checks = vec![standalone("node", None)];
    fixture.load(&first).unwrap();
    fixture.report("k", Status::Passing, "fine").unwrap();
    fixture.take_dirty();

    let second = services(&[("kept", &[("k", 60), ("k2", 60)]), ("new", &[])]);
    fixture.load(&second).unwrap();

    assert_eq!(fixture.service_ids(), ["kept", "new", "w1"]);
    let checks = ["k passing fine", "k2 critical", "over-http critical"];
    assert_eq!(fixture.checks(), checks);
    // Only what was added or removed is synced: first the services, then the checks.
    assert_eq!(fixture.take_dirty(), ["gone", "new", "g", "k2", "node"]);
}

#[test]
fn entries_that_a_reload_removes_retain_the_token_for_files() {
    let mut fixture = Fixture::new();
    let mut definitions = services(&[("a", &[("nested", 10)])]);
    definitions.checks = vec![standalone("node", None)];
    fixture.load(&definitions).unwrap();
    fixture.take_dirty();

    fixture.load(&services(&[])).unwrap();

    let work = fixture.core.pending().take();
    let tokens = fixture.core.take_sync_tokens(&work).registered;
    let expected = EntryToken::Agent(TokenKind::Registration);
    let id: ServiceId = "a".parse().unwrap();
    assert_eq!(tokens.services[&id], expected);
    assert_eq!(tokens.checks[&check("nested")], expected);
    assert_eq!(tokens.checks[&check("node")], expected);
}

#[test]
fn unchanged_definition_is_left_alone() {
    let mut fixture = Fixture::new();
    let definitions = services(&[("a", &[("c", 10)])]);
    fixture.load(&definitions).unwrap();
    fixture.report("c", Status::Passing, "").unwrap();
    fixture.take_dirty();

    fixture.advance_secs(6);
    fixture.load(&definitions).unwrap();
    assert!(fixture.take_dirty().is_empty());

    // The reload did not restart the check's TTL either: 11 s have passed since the report, and the
    // TTL is 10 s.
    fixture.advance_secs(5);
    assert_eq!(fixture.checks(), ["c critical TTL expired"]);
}

#[test]
fn changed_definition_keeps_check_status() {
    let mut fixture = Fixture::new();
    let mut definitions = services(&[("a", &[("c", 10)])]);
    fixture.load(&definitions).unwrap();
    fixture.report("c", Status::Passing, "fine").unwrap();
    fixture.take_dirty();

    let definition = &mut definitions.services[0].definition;
    definition.service.port = 81;
    definition.checks[0].notes = "other".into();
    fixture.load(&definitions).unwrap();

    assert_eq!(fixture.checks(), ["c passing fine"]);
    assert_eq!(fixture.take_dirty(), ["a", "c"]);
    let id = "a".parse().unwrap();
    assert_eq!(fixture.core.state().service(&id).unwrap().port, 81);
}

#[test]
fn http_registrations_survive_reload() {
    let mut fixture = Fixture::new();
    fixture.load(&services(&[("w1", &[("c", 10)]), ("w2", &[])])).unwrap();

    // Over HTTP, register `w1` again and add a check to `w2`.
    fixture.register("web", &[ttl("c", 20)]);
    let check = CheckDefinition { service_id: Some("w2".parse().unwrap()), ..ttl("added", 60) };
    fixture.core.register_check(fixture.now, check).unwrap();
    fixture.load(&services(&[("w2", &[])])).unwrap();
    assert_eq!(fixture.service_ids(), ["w1", "w2"]);
    assert_eq!(fixture.checks(), ["added critical", "c critical"]);

    // A service that is removed from the files takes all of its checks with it.
    fixture.load(&FileDefinitions::default()).unwrap();
    assert_eq!(fixture.service_ids(), ["w1"]);
    assert_eq!(fixture.checks(), ["c critical"]);
}

#[test]
fn reload_restores_a_service_that_was_deregistered_over_http() {
    let mut fixture = Fixture::new();
    let definitions = services(&[("a", &[("c", 10)])]);
    fixture.load(&definitions).unwrap();
    fixture.core.deregister_service(fixture.now, &"a".parse().unwrap()).unwrap();
    fixture.load(&definitions).unwrap();

    assert_eq!(fixture.service_ids(), ["a"]);
    assert_eq!(fixture.checks(), ["c critical"]);
}

#[test]
fn overridden_tags_survive_reload_of_unchanged_files() {
    let mut fixture = Fixture::new();
    let mut definitions = services(&[("a", &[])]);
    definitions.services[0].definition.service.enable_tag_override = true;
    fixture.load(&definitions).unwrap();
    let id = "a".parse().unwrap();
    fixture.core.adopt_tags(&id, &["blue".into()].into());
    fixture.take_dirty();
    fixture.load(&definitions).unwrap();

    assert!(fixture.core.state().service(&id).unwrap().has_tag("blue"));
    assert!(fixture.take_dirty().is_empty());
}

#[test]
fn rejected_definition_names_its_location_and_changes_nothing() {
    let mut fixture = Fixture::new();
    fixture.load(&services(&[("a", &[("c", 10)])])).unwrap();
    fixture.take_dirty();

    let with_check = |check| FileDefinitions { checks: vec![check], ..services(&[("b", &[])]) };
    let mut consul = services(&[("b", &[]), ("consul", &[])]);
    consul.services[0].definition.service.port = 1;
    let unknown = with_check(standalone("x", Some("a")));
    let reserved = with_check(standalone("serfHealth", None));
    let program = with_check(located("p.json:7", script()));

    for (definitions, text) in [
        (&consul, "consul.json:1: service id \"consul\" is managed"),
        // `a` is only in the previous files, so a check of the new files cannot refer to it.
        (&unknown, "x.json:1: ServiceID \"a\" does not exist"),
        (&reserved, "serfHealth.json:1: check id"),
        (&program, "p.json:7: check \"script\": Scripts are disabled on this agent; to enable"),
    ] {
        let error = fixture.load(definitions).unwrap_err().to_string();
        assert!(error.starts_with(text), "{error}");
        assert_eq!(fixture.service_ids(), ["a"]);
        assert_eq!(fixture.checks(), ["c critical"]);
        assert!(fixture.take_dirty().is_empty());
    }
}

#[test]
fn check_from_a_file_may_belong_to_a_service_registered_over_http() {
    let mut fixture = Fixture::new();
    fixture.register("web", &[]);
    let definitions =
        FileDefinitions { checks: vec![standalone("x", Some("w1"))], ..FileDefinitions::default() };
    fixture.load(&definitions).unwrap();

    assert_eq!(fixture.checks(), ["x critical"]);
}

#[test]
fn either_script_setting_allows_scripts_from_files() {
    for (allow_all_scripts, allow_file_scripts) in [(true, false), (false, true)] {
        let limits = Limits {
            enable_script_checks: allow_all_scripts,
            enable_local_script_checks: allow_file_scripts,
            ..Limits::default()
        };
        let mut fixture = Fixture::with_limits(limits);
        let definitions = FileDefinitions {
            checks: vec![located("p.json:7", script())],
            ..FileDefinitions::default()
        };
        fixture.load(&definitions).unwrap();
        assert_eq!(fixture.checks(), ["script critical"]);
        let over_http = fixture.core.register_check(fixture.now, script());
        assert_eq!(over_http.is_ok(), allow_all_scripts);
    }
}

#[test]
fn last_definition_with_duplicate_id_wins() {
    let mut fixture = Fixture::new();
    // IDs compare case-insensitively, so `a` and `A` are the same service.
    let mut definitions = services(&[("a", &[("one", 10)]), ("A", &[("two", 10)])]);
    definitions.checks = vec![standalone("two", None), standalone("two", Some("a"))];
    fixture.load(&definitions).unwrap();

    assert_eq!(fixture.service_ids(), ["A"]);
    // The check nested in the service and the standalone check for that service count as one check.
    // The node check with the same ID is separate and keeps the ID, so the service's check is
    // renamed to `service:A:1`.
    assert_eq!(fixture.checks(), ["service:A:1 critical", "two critical"]);
    let two = fixture.core.state().check(&"two".parse().unwrap()).unwrap();
    assert_eq!(two.check.service_id, None);
}

#[test]
fn service_and_check_limits_apply_to_the_state_after_the_reload() {
    let limits = Limits { max_services: 2, max_checks: 2, ..Limits::default() };
    let mut fixture = Fixture::with_limits(limits);
    fixture.load(&services(&[("a", &[("c", 10)]), ("b", &[("d", 10)])])).unwrap();
    // Replacing all services and checks is allowed, because the result is within the limits.
    fixture.load(&services(&[("e", &[("x", 10)]), ("f", &[("y", 10)])])).unwrap();
    let error = fixture.load(&services(&[("e", &[]), ("f", &[]), ("g", &[])])).unwrap_err();
    assert_eq!(
        error.to_string(),
        "with the configuration files this agent would have 3 services, but only 2 are allowed"
    );

    let many: &[(&str, u64)] = &[("x", 1), ("y", 1), ("z", 1)];
    let error = fixture.load(&services(&[("e", many)])).unwrap_err();
    assert!(error.to_string().contains("3 checks, but only 2 are allowed"), "{error}");
    assert_eq!(fixture.checks(), ["x critical", "y critical"]);
}

#[test]
fn new_output_limit_applies_to_every_check() {
    let mut fixture = Fixture::new();
    let definitions = services(&[("a", &[("c", 10)])]);
    fixture.load(&definitions).unwrap();

    let limits = Limits { max_output_bytes: 4, ..Limits::default() };
    fixture.core.load(fixture.now, &definitions, limits).unwrap();
    fixture.report("c", Status::Passing, "0123456789").unwrap();

    assert_eq!(fixture.checks(), ["c passing 0123 ... (captured 4 of 10 bytes)"]);
}

mod arbitrary {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    /// An action on the agent. The numbers identify services.
    #[derive(Clone, Debug)]
    enum Event {
        Load(BTreeSet<u8>),
        LoadRejected(BTreeSet<u8>),
        Register(u8),
        Deregister(u8),
    }

    fn event() -> impl Strategy<Value = Event> {
        let set = || proptest::collection::btree_set(0..6_u8, 0..5);
        prop_oneof![
            3 => set().prop_map(Event::Load),
            1 => set().prop_map(Event::LoadRejected),
            2 => (0..6_u8).prop_map(Event::Register),
            1 => (0..6_u8).prop_map(Event::Deregister),
        ]
    }

    /// Returns files that define the service `s<n>` with the check `c-s<n>` for each number.
    fn definitions(numbers: &BTreeSet<u8>) -> FileDefinitions {
        let mut definitions = FileDefinitions::default();
        for number in numbers {
            let service_id = format!("s{number}");
            let check_id = format!("c-s{number}");
            let mut file = services(&[(service_id.as_str(), &[(check_id.as_str(), 60)])]);
            definitions.services.append(&mut file.services);
        }
        definitions
    }

    proptest! {
        #[test]
        fn files_and_http_each_own_their_registrations(
            events in proptest::collection::vec(event(), 0..20)
        ) {
            let mut fixture = Fixture::new();
            // The services that exist, and the subset of them that the files own.
            let mut present = BTreeSet::new();
            let mut from_files = BTreeSet::new();
            for event in events {
                match event {
                    Event::Load(numbers) => {
                        fixture.load(&definitions(&numbers)).unwrap();
                        present.retain(|number| !from_files.contains(number));
                        present.extend(&numbers);
                        from_files = numbers;
                    }
                    Event::LoadRejected(numbers) => {
                        let mut definitions = definitions(&numbers);
                        definitions.checks.push(standalone("serfHealth", None));
                        prop_assert!(fixture.load(&definitions).is_err());
                    }
                    Event::Register(number) => {
                        let id = format!("s{number}");
                        let check = format!("c-s{number}");
                        fixture.try_register("web", &id, &[ttl(&check, 60)], false).unwrap();
                        present.insert(number);
                        from_files.remove(&number);
                    }
                    Event::Deregister(number) => {
                        let id = format!("s{number}").parse().unwrap();
                        let known = fixture.core.deregister_service(fixture.now, &id).is_ok();
                        prop_assert_eq!(known, present.remove(&number));
                    }
                }

                let ids: Vec<String> = present.iter().map(|number| format!("s{number}")).collect();
                prop_assert_eq!(fixture.service_ids(), ids);
                let checks: Vec<String> =
                    present.iter().map(|number| format!("c-s{number} critical")).collect();
                prop_assert_eq!(fixture.checks(), checks);
            }
        }
    }
}
