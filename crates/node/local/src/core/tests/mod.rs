use std::time::Duration;

use tokio::time::Instant;

mod files;
mod scheduling;

use super::*;
use crate::definition::tests::{service, ttl};
use crate::error::MaintenanceError;
use crate::journal::JournalContent;
use herald_health::CheckKind;
use herald_runtime::clock;
use herald_types::Address;

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// The wall-clock time at the start of a test.
pub(super) const WALL: Duration = Duration::from_secs(1_000_000);

/// Returns the same agent after a restart. The wall clock reads [`WALL`] when the state is saved,
/// and `wall` when it is restored. The new agent has the default limits.
pub(super) fn restarted(core: &Core, now: Instant, wall: Duration) -> Core {
    let mut content = JournalContent::default();
    let records = core.all_registrations().into_iter();
    for record in records.chain(core.all_states(now, WALL)) {
        content.apply(record);
    }
    let is_server = false;
    let seed = 8;
    let mut new_core = Core::new(Limits::default(), is_server, "n1".parse().unwrap(), seed);
    new_core.restore(now, wall, content);
    new_core
}

/// The core of a server agent with a fixed random seed, and a clock that the test advances.
pub(super) struct Fixture {
    pub(super) core: Core,
    pub(super) now: Instant,
}

impl Fixture {
    pub(super) fn new() -> Self {
        Self::with_limits(Limits::default())
    }

    fn with_limits(limits: Limits) -> Self {
        let is_server = true;
        let seed = 7;
        Self { core: Core::new(limits, is_server, "n1".parse().unwrap(), seed), now: clock::now() }
    }

    /// Registers an instance of service `name` with the ID `w1`.
    fn register(&mut self, name: &str, checks: &[CheckDefinition]) {
        self.try_register(name, "w1", checks, false).unwrap();
    }

    /// Registers instance `id` of service `name`. If `replace` is set, the instance's existing
    /// checks that are not in `checks` are removed.
    pub(super) fn try_register(
        &mut self,
        name: &str,
        id: &str,
        checks: &[CheckDefinition],
        replace: bool,
    ) -> Result<(), RegisterError> {
        let definition =
            ServiceDefinition { service: service(name, id), checks: checks.to_vec(), token: None };
        self.core.register_service(self.now, definition, replace)
    }

    /// Sends a TTL update for the check `id`.
    pub(super) fn report(
        &mut self,
        id: &str,
        status: Status,
        output: &str,
    ) -> Result<(), ReportError> {
        let report = CheckResult { status, output: output.into() };
        self.core.update_ttl(self.now, &id.parse().unwrap(), report)
    }

    /// Restarts the agent, without loading its configuration files.
    pub(super) fn restart(&mut self) {
        self.core = restarted(&self.core, self.now, WALL);
    }

    pub(super) fn advance_secs(&mut self, count: u64) {
        self.now += seconds(count);
        self.core.tick(self.now);
    }

    /// Returns `id status output` for every check.
    pub(super) fn checks(&self) -> Vec<String> {
        let show = |check: &Check| format!("{} {} {}", check.id, check.status, check.output);
        let checks = self.core.state().checks();
        checks.map(|local| show(&local.check).trim_end().to_owned()).collect()
    }

    /// Takes the IDs of the services and checks that were marked for syncing to the catalog since
    /// the last call.
    pub(super) fn take_dirty(&mut self) -> Vec<String> {
        let pending = self.core.pending().take();
        let services = pending.services.iter().map(ToString::to_string);
        services.chain(pending.checks.iter().map(ToString::to_string)).collect()
    }
}

/// Parses a check ID.
fn check(id: &str) -> CheckId {
    id.parse().unwrap()
}

#[test]
fn registration_marks_service_and_checks_dirty() {
    let mut agent = Fixture::new();
    // `ttl(id, seconds)` is a TTL check. With an empty ID, the agent assigns one.
    agent.register("web", &[ttl("", 10)]);
    assert_eq!(agent.take_dirty(), ["w1", "service:w1"]);
    assert_eq!(agent.checks(), ["service:w1 critical"]);
}

#[test]
fn checks_omitted_from_a_reregistration_stay_and_keep_the_old_service_name() {
    let mut agent = Fixture::new();
    agent.register("web", &[ttl("old", 10)]);
    agent.register("site", &[ttl("new", 10)]);

    assert_eq!(agent.checks(), ["new critical", "old critical"]);
    let old = agent.core.state().check(&check("old")).unwrap();
    assert_eq!(old.service_name.as_ref().unwrap().as_str(), "web");
}

#[test]
fn omitted_checks_are_removed_if_replace_checks_is_set() {
    let mut agent = Fixture::new();
    agent.register("web", &[ttl("old", 10)]);
    agent.take_dirty();

    let replace_checks = true;
    agent.try_register("web", "w1", &[ttl("new", 10)], replace_checks).unwrap();

    assert_eq!(agent.checks(), ["new critical"]);
    // `old` is dirty because its removal must be synced.
    assert_eq!(agent.take_dirty(), ["w1", "new", "old"]);
}

#[test]
fn existing_check_keeps_status_and_output() {
    let mut agent = Fixture::new();
    agent.register("web", &[ttl("a", 10)]);
    agent.report("a", Status::Passing, "hi").unwrap();

    let mut again = ttl("a", 10);
    again.status = Some(Status::Warning);
    agent.register("web", &[again]);

    assert_eq!(agent.checks(), ["a passing hi"]);
}

#[test]
fn reregistered_standalone_check_keeps_status_and_output() {
    let mut agent = Fixture::new();
    let mut definition = ttl("a", 10);
    agent.core.register_check(agent.now, definition.clone()).unwrap();
    agent.report("a", Status::Passing, "hi").unwrap();

    definition.status = Some(Status::Warning);
    agent.core.register_check(agent.now, definition).unwrap();

    assert_eq!(agent.checks(), ["a passing hi"]);
}

#[test]
fn check_id_defaults_to_its_name() {
    let mut agent = Fixture::new();
    let mut definition = ttl("", 10);
    let error = agent.core.register_check(agent.now, definition.clone());
    assert_eq!(error, Err(RegisterError::CheckName));

    definition.name = "memory".into();
    agent.core.register_check(agent.now, definition).unwrap();
    assert_eq!(agent.checks(), ["memory critical"]);
}

#[test]
fn expired_ttl_is_synced_immediately() {
    let mut agent = Fixture::new();
    agent.register("web", &[ttl("a", 10)]);
    agent.report("a", Status::Passing, "hi").unwrap();
    agent.take_dirty();

    agent.advance_secs(9);
    assert_eq!(agent.take_dirty(), [] as [&str; 0]);

    agent.advance_secs(1);
    assert_eq!(agent.take_dirty(), ["a"]);
    let text = "TTL expired (last output before timeout follows): hi";
    assert_eq!(agent.checks(), [format!("a critical {text}")]);
}

#[test]
fn output_sync_is_deferred_but_status_sync_is_immediate() {
    let mut agent = Fixture::new();
    agent.register("web", &[ttl("a", 1000)]);
    agent.report("a", Status::Passing, "one").unwrap();
    agent.take_dirty();

    agent.report("a", Status::Passing, "two").unwrap();
    assert_eq!(agent.checks(), ["a passing two"]);
    assert!(agent.core.is_output_deferred(&check("a")));

    // The output is synced after `check_update_interval`, 300 s, counted from its first change.
    agent.advance_secs(299);
    agent.report("a", Status::Passing, "three").unwrap();
    assert_eq!(agent.take_dirty(), [] as [&str; 0]);

    agent.advance_secs(1);
    assert_eq!(agent.take_dirty(), ["a"]);

    // A status change also carries the deferred output, and cancels its timer.
    agent.report("a", Status::Passing, "four").unwrap();
    agent.report("a", Status::Warning, "five").unwrap();
    assert_eq!(agent.take_dirty(), ["a"]);
    assert!(!agent.core.is_output_deferred(&check("a")));
}

#[test]
fn unchanged_heartbeat_triggers_no_sync() {
    let mut agent = Fixture::new();
    agent.register("web", &[ttl("a", 10)]);
    agent.report("a", Status::Passing, "").unwrap();
    agent.take_dirty();

    // The generation increases whenever something needs to be synced to the catalog.
    let generation = agent.core.generation();
    agent.report("a", Status::Passing, "").unwrap();

    assert_eq!(agent.core.generation(), generation);
    assert_eq!(agent.take_dirty(), [] as [&str; 0]);
}

#[test]
fn service_critical_for_too_long_is_removed_with_its_checks() {
    let mut agent = Fixture::new();
    let mut reaping = ttl("a", 10);
    reaping.deregister_critical_service_after = Some(seconds(5));
    reaping.status = Some(Status::Passing);
    agent.register("web", &[reaping, ttl("b", 100)]);

    // The TTL expires after 10 s, and the service is removed 5 s later.
    agent.advance_secs(10);
    agent.advance_secs(4);
    assert_eq!(agent.core.state().services().count(), 1);

    agent.take_dirty();
    agent.advance_secs(1);
    assert_eq!(agent.core.state().services().count(), 0);
    assert_eq!(agent.checks(), [] as [&str; 0]);
    assert_eq!(agent.take_dirty(), ["w1", "a", "b"]);
    assert_eq!(agent.core.next_deadline(), None);
}

#[test]
fn node_check_ignores_deregister_critical_service_after() {
    let mut agent = Fixture::new();
    let mut reaping = ttl("a", 10);
    reaping.deregister_critical_service_after = Some(seconds(5));
    agent.core.register_check(agent.now, reaping).unwrap();
    agent.advance_secs(10);
    agent.advance_secs(300);

    assert_eq!(agent.checks(), ["a critical TTL expired"]);
    assert_eq!(agent.core.next_deadline(), None);
}

#[test]
fn ttl_update_is_rejected_for_non_ttl_and_unknown_checks() {
    let mut agent = Fixture::new();
    agent.core.set_node_maintenance(agent.now, Some(""));
    assert!(matches!(
        agent.report("_node_maintenance", Status::Passing, ""),
        Err(ReportError::NotTtl { .. })
    ));
    assert!(matches!(agent.report("nope", Status::Passing, ""), Err(ReportError::Unknown(_))));
}

#[test]
fn drain_survives_reregistration_for_its_hold_time() {
    // A drain is a service maintenance that ends when the instance registers again, but not before
    // its hold time (`drain_hold_time`) is over.
    let mut agent = Fixture::new();
    let id = "w1".parse().unwrap();
    let drain = |agent: &mut Fixture| {
        agent
            .core
            .set_service_maintenance(agent.now, &id, ServiceMaintenance::Drain, Some(""))
            .unwrap();
    };
    // The drain is the only check in this test.
    let is_drained = |agent: &Fixture| agent.core.state().checks().count() == 1;
    agent.register("web", &[]);

    for replace_checks in [false, true] {
        drain(&mut agent);
        agent.try_register("web", "w1", &[], replace_checks).unwrap();
        // The default `drain_hold_time` is 30 s.
        agent.advance_secs(29);
        assert!(is_drained(&agent));
        agent.advance_secs(1);
        assert!(!is_drained(&agent));
    }

    // A drain ends only if the instance registers again after the drain began. The registration
    // between these two drains does not count for the second, which therefore outlasts its hold
    // time.
    drain(&mut agent);
    agent.register("web", &[]);
    drain(&mut agent);
    agent.advance_secs(300);
    assert!(is_drained(&agent));

    // After the hold time, a registration ends the drain at once.
    agent.register("web", &[]);
    assert!(!is_drained(&agent));

    // The drain and its hold survive a restart of the agent.
    drain(&mut agent);
    agent.restart();
    agent.register("web", &[]);
    assert!(is_drained(&agent));

    // After a restart the hold time starts over, and the drain ends when that time is up.
    agent.restart();
    assert!(is_drained(&agent));

    agent.advance_secs(30);
    assert!(!is_drained(&agent));
}

#[test]
fn maintenance_keeps_its_first_reason_until_disabled() {
    let mut agent = Fixture::new();
    agent.register("web", &[]);
    let now = agent.now;
    let id = "w1".parse().unwrap();

    for reason in ["first", "second"] {
        agent
            .core
            .set_service_maintenance(now, &id, ServiceMaintenance::Manual, Some(reason))
            .unwrap();
    }
    agent.core.set_node_maintenance(now, Some(""));
    assert_eq!(agent.checks(), ["_node_maintenance critical", "_service_maintenance:w1 critical"]);
    let notes = |id| agent.core.state().check(&check(id)).unwrap().check.notes.clone();
    assert_eq!(*notes("_service_maintenance:w1"), *"first");
    assert_eq!(
        *notes("_node_maintenance"),
        *"Maintenance mode is enabled for this node, but no reason was provided. This is a default message."
    );
    assert_eq!(agent.core.state().health(&id).as_str(), "maintenance");

    agent.core.set_service_maintenance(now, &id, ServiceMaintenance::Manual, None).unwrap();
    agent.core.set_node_maintenance(now, None);
    assert_eq!(agent.core.state().health(&id).as_str(), "passing");

    let unknown = agent.core.set_service_maintenance(
        now,
        &"nope".parse().unwrap(),
        ServiceMaintenance::Manual,
        None,
    );
    assert!(matches!(unknown, Err(MaintenanceError::Unknown(_))));
}

#[test]
fn rejected_registration_changes_nothing() {
    let limits = Limits { max_services: 1, max_checks: 1, ..Limits::default() };
    let mut agent = Fixture::with_limits(limits);
    agent.register("web", &[ttl("a", 10)]);
    agent.take_dirty();
    let before = agent.checks();
    let script_kind = CheckKind::from_settings(herald_health::CheckSettings {
        args: vec!["/bin/true".into()],
        interval: seconds(1),
        ..herald_health::CheckSettings::default()
    });
    let script =
        CheckDefinition { id: Some(check("a")), ..CheckDefinition::new(script_kind.unwrap()) };

    let mut orphan = ttl("a", 10);
    orphan.service_id = Some("nope".parse().unwrap());
    let error = agent.core.register_check(agent.now, orphan).unwrap_err();
    assert_eq!(error.to_string(), r#"ServiceID "nope" does not exist"#);

    for (id, checks, expected) in [
        // The limit is tested before the reserved ID.
        ("w1", vec![ttl("serfHealth", 1)], "this agent has 1 checks, which is the limit"),
        ("w1", vec![ttl("b", 1)], "this agent has 1 checks, which is the limit"),
        ("w2", vec![], "this agent has 1 services, which is the limit"),
        (
            "w1",
            vec![script],
            "Scripts are disabled on this agent from remote calls; to enable, configure 'enable_script_checks' to true",
        ),
        (
            "Consul",
            vec![],
            "service id \"Consul\" is managed by the servers and cannot be registered",
        ),
    ] {
        let error = agent.try_register("site", id, &checks, true).unwrap_err();
        assert_eq!(error.to_string(), expected);
    }
    let mut unspecified = service("site", "w1");
    unspecified.address = Address::from_text("0.0.0.0");
    let definition = ServiceDefinition { service: unspecified, checks: Vec::new(), token: None };
    let error = agent.core.register_service(agent.now, definition, true);
    assert_eq!(error, Err(RegisterError::ServiceAddress));
    assert_eq!(agent.checks(), before);
    assert_eq!(agent.take_dirty(), [] as [&str; 0]);
    let name = &agent.core.state().services().next().unwrap().name;
    assert_eq!(name.as_str(), "web");
}

#[test]
fn removed_check_leaves_no_timer() {
    let mut agent = Fixture::new();
    agent.register("web", &[ttl("a", 10)]);
    agent.report("a", Status::Passing, "one").unwrap();
    // A change of the output alone starts a second timer, besides that of the TTL.
    agent.report("a", Status::Passing, "two").unwrap();
    agent.core.deregister_check(agent.now, &check("a")).unwrap();

    assert_eq!(agent.core.next_deadline(), None);
    assert!(agent.core.deregister_check(agent.now, &check("a")).is_err());
}

#[test]
fn removing_a_service_keeps_the_check_that_took_its_check_id() {
    let mut agent = Fixture::new();
    agent.register("web", &[ttl("a", 10)]);
    agent.try_register("web", "w2", &[ttl("a", 10)], false).unwrap();
    agent.core.deregister_service(agent.now, &"w1".parse().unwrap()).unwrap();

    assert_eq!(agent.checks(), ["a critical"]);
}

#[test]
fn reserved_check_ids_cannot_be_registered() {
    let mut agent = Fixture::with_limits(Limits::default());
    for id in ["serfHealth", "_NODE_maintenance", "_service_maintenance:web"] {
        let result = agent.core.register_check(agent.now, ttl(id, 10));
        assert!(matches!(result, Err(RegisterError::Reserved { .. })), "{id}");
    }
    assert!(agent.checks().is_empty());
}
