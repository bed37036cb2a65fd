//! Tests of what the agent writes to its journal on disk, and of what it restores after a restart.
//! `restarted(core, now, wall)` returns the agent after a restart that ends at the wall-clock time
//! `wall`. The `plan_*` methods return the records to write before a change is applied.

use super::*;
use crate::Limits;
use crate::ServiceMaintenance;
use crate::definition::tests::{service, ttl};
use crate::files::{FileDefinitions, Located};
use herald_runtime::clock;
use herald_types::Status;

use super::super::tests::{WALL, restarted};

/// Returns the core of a client agent that has not read its journal yet.
fn unrestored_core(limits: Limits) -> Core {
    let is_server = false;
    let seed = 7;
    Core::new(limits, is_server, "n1".parse().unwrap(), seed)
}

/// Returns the core of a client agent with an empty journal. `WALL` is the wall-clock time at the
/// start of a test.
fn core() -> Core {
    let mut core = unrestored_core(Limits::default());
    core.restore(clock::now(), WALL, JournalContent::default());
    core
}

/// Registers the service `web` with this port and these checks.
fn register(core: &mut Core, port: u16, checks: &[CheckDefinition]) {
    let definition = with_port(port, checks);
    core.register_service(clock::now(), definition, false).unwrap();
}

/// Returns a definition of the service `web` with this port and these checks.
fn with_port(port: u16, checks: &[CheckDefinition]) -> ServiceDefinition {
    let mut web = service("web", "web");
    web.port = port;
    ServiceDefinition { service: web, checks: checks.to_vec(), token: None }
}

fn id(text: &str) -> CheckId {
    text.parse().unwrap()
}

/// Updates the TTL check of `web`.
fn report(core: &mut Core, now: Instant, status: Status, output: &str) {
    let output = output.into();
    core.update_ttl(now, &id("service:web"), CheckResult { status, output }).unwrap();
}

fn last_result(core: &Core) -> (Status, &str) {
    let local = core.state().check(&id("service:web")).unwrap();
    (local.check.status, &local.check.output)
}

fn load_files(core: &mut Core, services: Vec<ServiceDefinition>) {
    let located = services
        .into_iter()
        .map(|definition| Located { location: "web.json:1".into(), definition });
    let definitions = FileDefinitions { services: located.collect(), checks: Vec::new() };
    core.load(clock::now(), &definitions, Limits::default()).unwrap();
}

const SECOND: Duration = Duration::from_secs(1);

#[test]
fn restored_report_keeps_its_remaining_ttl() {
    let now = clock::now();
    let mut before = core();
    // A TTL check of 10 s. It has no ID of its own, so it gets `service:web`.
    register(&mut before, 80, &[ttl("", 10)]);
    report(&mut before, now, Status::Passing, "well");

    // The restart takes 4 s by the wall clock, which leaves 6 s of the TTL.
    let mut core = restarted(&before, now, WALL + 4 * SECOND);
    assert_eq!(last_result(&core), (Status::Passing, "well"));

    core.tick(now + 5 * SECOND);
    assert_eq!(last_result(&core), (Status::Passing, "well"));

    core.tick(now + 7 * SECOND);
    let expired = "TTL expired (last output before timeout follows): well";
    assert_eq!(last_result(&core), (Status::Critical, expired));
}

#[test]
fn report_that_expired_during_restart_is_critical() {
    let now = clock::now();
    let mut before = core();
    register(&mut before, 80, &[ttl("", 10)]);
    report(&mut before, now, Status::Warning, "so so");

    let core = restarted(&before, now, WALL + 11 * SECOND);

    let expired = "TTL expired (last output before timeout follows): so so";
    assert_eq!(last_result(&core), (Status::Critical, expired));
}

#[test]
fn setting_the_clock_back_does_not_extend_a_ttl() {
    let now = clock::now();
    let mut before = core();
    register(&mut before, 80, &[ttl("", 10)]);
    report(&mut before, now, Status::Passing, "well");

    let mut core = restarted(&before, now, WALL.saturating_sub(3_600 * SECOND));
    assert_eq!(last_result(&core).0, Status::Passing);

    core.tick(now + 11 * SECOND);
    assert_eq!(last_result(&core).0, Status::Critical);
}

#[test]
fn critical_status_survives_restart() {
    let now = clock::now();
    let mut before = core();
    let passing = CheckDefinition { status: Some(Status::Passing), ..ttl("", 10) };
    register(&mut before, 80, &[passing]);
    before.tick(now + 11 * SECOND);
    assert_eq!(last_result(&before), (Status::Critical, "TTL expired"));

    let mut core = restarted(&before, now + 11 * SECOND, WALL + 60 * SECOND);
    assert_eq!(last_result(&core), (Status::Critical, "TTL expired"));

    // A new TTL update makes the check pass again.
    report(&mut core, now + 12 * SECOND, Status::Passing, "back");
    assert_eq!(last_result(&core), (Status::Passing, "back"));
}

#[test]
fn restored_check_keeps_status_until_first_run() {
    let settings = herald_health::CheckSettings {
        tcp: "127.0.0.1:1".into(),
        interval: 10 * SECOND,
        ..Default::default()
    };
    let kind = CheckKind::from_settings(settings).unwrap();
    let mut content = JournalContent::default();
    let check = Arc::new(CheckDefinition { name: "port".into(), ..CheckDefinition::new(kind) });
    content.apply(Record::Check(id("service:web"), check));
    let report = CheckResult { status: Status::Passing, output: "open".into() };
    content.apply(Record::State(id("service:web"), SavedHealth { report, until: None }));

    let now = clock::now();
    let mut core = unrestored_core(Limits::default());
    core.restore(now, WALL, content);
    assert_eq!(last_result(&core), (Status::Passing, "open"));

    core.tick(now + 11 * SECOND);
    let job = core.take_run(crate::scheduler::RunClass::Light).unwrap();
    let failure = CheckResult { status: Status::Critical, output: "closed".into() };
    core.finish_run(now, &job.run.id, job.run.number, Some(failure));
    assert_eq!(last_result(&core), (Status::Critical, "closed"));
}

#[test]
fn maintenance_survives_restart() {
    let now = clock::now();
    let mut before = core();
    register(&mut before, 80, &[]);
    before.set_node_maintenance(now, Some("disks"));
    let web = "web".parse().unwrap();
    before.set_service_maintenance(now, &web, ServiceMaintenance::Manual, Some("")).unwrap();

    let mut core = restarted(&before, now, WALL);
    let node = core.state().check(&id("_node_maintenance")).unwrap();
    assert_eq!((node.check.status, &*node.check.notes), (Status::Critical, "disks"));
    let of_service = id("_service_maintenance:web");
    assert!(core.state().check(&of_service).unwrap().check.is_maintenance());

    core.set_service_maintenance(now, &web, ServiceMaintenance::Manual, None).unwrap();
    let core = restarted(&core, now, WALL);
    assert!(core.state().check(&of_service).is_none());
}

#[test]
fn configuration_files_override_the_journal_but_keep_checks_added_over_http() {
    let now = clock::now();
    let mut before = core();
    register(&mut before, 80, &[]);

    // After the restart, the configuration files define the same service.
    let mut core = restarted(&before, now, WALL);
    load_files(&mut core, vec![with_port(81, &[])]);
    let port = |core: &Core| core.state().service(&"web".parse().unwrap()).unwrap().port;
    assert_eq!(port(&core), 81);

    // The service now belongs to the files, so it is removed from the journal.
    let removals = core.take_registrations();
    assert_eq!(removals, [Record::RemoveService("web".parse().unwrap())]);

    let added = CheckDefinition {
        name: "added".into(),
        service_id: Some("web".parse().unwrap()),
        ..ttl("added", 10)
    };
    core.register_check(now, added).unwrap();
    let persisted = core.all_registrations();
    assert!(matches!(persisted.as_slice(), [Record::Check(check, _)] if *check == id("added")));

    let mut core = restarted(&core, now, WALL);
    // The added check is only restored once the files have supplied its service.
    assert!(core.state().check(&id("added")).is_none());

    load_files(&mut core, vec![with_port(82, &[])]);
    assert_eq!(port(&core), 82);
    assert!(core.state().check(&id("added")).is_some());

    // Once the service is gone from the files, its added check is removed too.
    let mut core = restarted(&core, now, WALL);
    load_files(&mut core, Vec::new());
    assert!(core.state().check(&id("added")).is_none());
    let changes = core.take_registrations();
    assert_eq!(changes, [Record::RemoveCheck(id("added"))]);
}

#[test]
fn planned_records_match_applied_state() {
    let now = clock::now();
    let mut core = core();

    let first = with_port(80, &[ttl("", 10), ttl("own", 20)]);
    let plan = core.plan_register_service(&first, false).unwrap();
    core.register_service(now, first, false).unwrap();
    // `reconcile_written` compares the written records with the applied state. `take_registrations`
    // then returns those that must be written again.
    core.reconcile_written(&plan);
    assert!(core.take_registrations().is_empty());

    let second = with_port(81, &[ttl("own", 30)]);
    let replace_checks = true;
    let plan = core.plan_register_service(&second, replace_checks).unwrap();
    // The check that the new definition omits is removed.
    assert!(plan.contains(&Record::RemoveCheck(id("service:web:1"))));

    core.register_service(now, second, replace_checks).unwrap();
    core.reconcile_written(&plan);
    assert!(core.take_registrations().is_empty());

    let web = "web".parse().unwrap();
    let plan = core.plan_deregister_service(&web).unwrap();
    core.deregister_service(now, &web).unwrap();
    core.reconcile_written(&plan);
    assert!(core.take_registrations().is_empty());
    let states = core.take_states(now, WALL).records;
    assert!(!states.is_empty());
    assert!(states.iter().all(|record| matches!(record, Record::RemoveState(_))));
}

#[test]
fn change_that_was_persisted_but_not_applied_is_removed_from_the_journal() {
    let mut core = core();
    let plan = core.plan_register_service(&with_port(80, &[ttl("", 10)]), false);
    core.reconcile_written(&plan.unwrap());

    let changes = core.take_registrations();
    let expected =
        [Record::RemoveService("web".parse().unwrap()), Record::RemoveCheck(id("service:web"))];
    assert_eq!(changes, expected);
}

#[test]
fn service_critical_for_too_long_is_removed_from_journal() {
    let now = clock::now();
    let mut core = core();
    let reaped = CheckDefinition {
        status: Some(Status::Critical),
        deregister_critical_service_after: Some(60 * SECOND),
        ..ttl("", 10)
    };
    register(&mut core, 80, &[reaped]);
    drop(core.take_registrations());

    core.tick(now + 61 * SECOND);

    let changes = core.take_registrations();
    assert!(changes.contains(&Record::RemoveService("web".parse().unwrap())));
    assert!(core.all_registrations().is_empty());
}

#[test]
fn script_checks_are_not_restored_if_the_restart_disables_scripts() {
    let now = clock::now();
    let limits = Limits { enable_script_checks: true, ..Limits::default() };
    let mut before = unrestored_core(limits);
    before.restore(now, WALL, JournalContent::default());
    let settings = herald_health::CheckSettings {
        args: vec!["true".into()],
        interval: 10 * SECOND,
        ..Default::default()
    };
    let program = CheckDefinition::new(CheckKind::from_settings(settings).unwrap());
    register(&mut before, 80, &[program]);

    let core = restarted(&before, now, WALL);

    assert!(core.state().service(&"web".parse().unwrap()).is_some());
    assert!(core.state().check(&id("service:web")).is_none());
}

#[test]
fn expiring_drain_leaves_the_journal_if_the_restart_disables_the_hold_time() {
    let now = clock::now();
    let web: ServiceId = "web".parse().unwrap();
    let mut before = core();
    register(&mut before, 80, &[]);
    before.set_service_maintenance(now, &web, ServiceMaintenance::Drain, Some("")).unwrap();
    // A registration within the hold time makes the drain an expiring one.
    register(&mut before, 80, &[]);
    let mut content = JournalContent::default();
    for record in before.all_registrations() {
        content.apply(record);
    }

    let mut core = unrestored_core(Limits { drain_hold_time: Duration::ZERO, ..Limits::default() });
    core.restore(now, WALL, content);

    let drain = ServiceMaintenance::Drain.check_id(&web).unwrap();
    assert_eq!(core.take_registrations(), [Record::RemoveCheck(drain)]);
}
