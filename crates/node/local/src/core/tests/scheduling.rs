//! Tests of when checks run and how their results are handled.
//!
//! The fixture comes from the parent module. Its `register` registers the instance `w1`, `checks`
//! lists each check as `id status output`, and `take_dirty` takes the IDs that await a catalog
//! sync.

use herald_health::CheckSettings;

use super::*;
use crate::scheduler::RunClass;

/// Returns a TCP check with the given interval in seconds.
fn tcp(id: &str, target: &str, interval: u64) -> CheckDefinition {
    let settings = CheckSettings {
        tcp: target.to_owned(),
        interval: seconds(interval),
        ..CheckSettings::default()
    };
    CheckDefinition {
        id: Some(check(id)),
        ..CheckDefinition::new(CheckKind::from_settings(settings).unwrap())
    }
}

/// Returns an alias check that mirrors the health of the local service `service`.
fn alias(id: &str, service: &str) -> CheckDefinition {
    let settings = CheckSettings { alias_service: service.to_owned(), ..CheckSettings::default() };
    CheckDefinition {
        id: Some(check(id)),
        ..CheckDefinition::new(CheckKind::from_settings(settings).unwrap())
    }
}

/// A run that has started. The test finishes it, and ignores its cancellation token.
#[derive(Debug, PartialEq)]
struct StartedRun {
    id: String,
    number: u64,
}

impl Fixture {
    /// Takes the check runs that are ready to start, in order.
    fn take_runs(&mut self) -> Vec<StartedRun> {
        let mut started = Vec::new();
        while let Some(job) = self.core.take_run(RunClass::Light) {
            started.push(StartedRun { id: job.run.id.to_string(), number: job.run.number });
        }
        started
    }

    /// Finishes the runs that are due now as passing, and returns how many there were.
    fn finish_due_runs(&mut self) -> usize {
        self.core.tick(self.now);
        let started = self.take_runs();
        for StartedRun { id, number } in &started {
            self.finish(id, *number, Status::Passing);
        }
        started.len()
    }

    /// Advances time by `count` seconds, one at a time, and finishes each run as passing. Returns
    /// the seconds at which runs started.
    fn runs_in(&mut self, count: u64) -> Vec<u64> {
        let mut start_times = Vec::new();
        for second in 1..=count {
            self.advance_secs(1);
            for StartedRun { id, number } in self.take_runs() {
                start_times.push(second);
                self.finish(&id, number, Status::Passing);
            }
        }
        start_times
    }

    fn finish(&mut self, id: &str, number: u64, status: Status) {
        let report = CheckResult { status, output: "ran".into() };
        self.core.finish_run(self.now, &check(id), number, Some(report));
    }
}

#[test]
fn new_check_runs_immediately_and_then_on_schedule() {
    let mut agent = Fixture::new();
    agent.register("web", &[tcp("a", "127.0.0.1:1", 10)]);
    agent.core.tick(agent.now);
    let started = agent.take_runs();
    let [StartedRun { id, number }] = &started[..] else {
        panic!("expected one run: {started:?}");
    };
    agent.finish(id, *number, Status::Passing);
    assert_eq!(agent.checks(), ["a passing ran"]);

    let run_times = agent.runs_in(30);
    let [first, second, third] = run_times[..] else {
        panic!("expected one run per interval: {run_times:?}");
    };
    assert!(first <= 10);
    assert_eq!((second - first, third - second), (10, 10));
}

#[test]
fn check_registered_as_passing_waits_for_its_schedule() {
    let mut agent = Fixture::new();
    let mut passing = tcp("a", "127.0.0.1:1", 3_600);
    passing.status = Some(Status::Passing);
    agent.register("web", &[passing]);

    // A critical check would have had its early run by now.
    assert_eq!(agent.runs_in(1).len(), 0);
}

#[test]
fn first_result_is_synced_immediately_and_later_outputs_are_deferred() {
    let mut agent = Fixture::new();
    agent.register("web", &[tcp("a", "127.0.0.1:1", 10)]);
    agent.take_dirty();
    let run = |agent: &mut Fixture, output: &str| {
        agent.advance_secs(10);
        let StartedRun { id, number } = agent.take_runs().remove(0);
        let report = CheckResult { status: Status::Critical, output: output.into() };
        agent.core.finish_run(agent.now, &check(&id), number, Some(report));
        agent.take_dirty()
    };
    // The status stays critical; only the output is new.
    assert_eq!(run(&mut agent, "refused"), ["a"]);
    assert_eq!(run(&mut agent, "no route"), [] as [&str; 0]);

    // A new target makes it a different check, whose first result is synced immediately again.
    agent.register("web", &[tcp("a", "127.0.0.1:2", 10)]);
    agent.take_dirty();
    assert_eq!(run(&mut agent, "timeout"), ["a"]);
}

#[test]
fn immediate_runs_of_new_checks_are_limited_to_fifty_per_second() {
    let mut agent = Fixture::new();
    for number in 0..500 {
        let definition = tcp(&format!("c{number}"), "127.0.0.1:1", 3_600);
        agent.core.register_check(agent.now, definition).unwrap();
    }

    let mut runs = Vec::new();
    for _ in 0..4 {
        agent.advance_secs(1);
        runs.push(agent.take_runs().len());
    }

    // The count can exceed 50 because a few checks also reach their first scheduled run.
    assert!(runs.iter().all(|count| (50..=53).contains(count)), "{runs:?}");
}

#[test]
fn runs_are_spread_over_the_interval() {
    let mut agent = Fixture::new();
    for number in 0..1_000 {
        let id = format!("c{number}");
        let definition = tcp(&id, "127.0.0.1:1", 10);
        agent.core.register_check(agent.now, definition).unwrap();
    }

    // In the first interval, some checks also get the immediate run of a new check.
    for second in 0..10 {
        agent.advance_secs(1);
        let started = agent.take_runs();
        assert!(started.len() <= 200, "second {second}: {}", started.len());
        for StartedRun { id, number } in started {
            agent.finish(&id, number, Status::Passing);
        }
    }

    for round in 1..3 {
        let mut runs_per_second = [0; 10];
        for count in &mut runs_per_second {
            agent.advance_secs(1);
            for StartedRun { id, number } in agent.take_runs() {
                *count += 1;
                agent.finish(&id, number, Status::Passing);
            }
        }
        assert_eq!(runs_per_second.iter().sum::<u32>(), 1_000, "round {round}");
        // About 100 runs are expected in each second.
        let even = runs_per_second.iter().all(|count| (60..=140).contains(count));
        assert!(even, "round {round}: {runs_per_second:?}");
    }
}

#[test]
fn same_seed_gives_same_schedule() {
    let due = || {
        let mut agent = Fixture::new();
        agent.register("web", &[tcp("a", "127.0.0.1:1", 60)]);
        agent.core.tick(agent.now);
        agent.core.next_deadline().unwrap() - agent.now
    };
    assert_eq!(due(), due());
    assert!(due() < seconds(60));
}

#[test]
fn unchanged_check_keeps_its_schedule() {
    let mut agent = Fixture::new();
    agent.register("web", &[tcp("a", "127.0.0.1:1", 10)]);
    // Skip the first interval, which also has the immediate run of a new check.
    agent.runs_in(10);
    let first = agent.runs_in(10);
    let [run_time] = first[..] else {
        panic!("expected one run per interval: {first:?}");
    };

    // Register the same check again every second.
    let mut later_run_times = Vec::new();
    for second in 1..=10 {
        agent.register("web", &[tcp("a", "127.0.0.1:1", 10)]);
        for _ in agent.runs_in(1) {
            later_run_times.push(second);
        }
    }

    assert_eq!(later_run_times, [run_time]);
}

#[test]
fn run_in_flight_survives_identical_registration() {
    let mut agent = Fixture::new();
    agent.register("web", &[tcp("a", "127.0.0.1:1", 10)]);
    agent.advance_secs(10);
    let job = agent.core.take_run(RunClass::Light).unwrap();
    agent.register("web", &[tcp("a", "127.0.0.1:1", 10)]);
    assert!(!job.run.stop.is_cancelled());

    agent.finish("a", job.run.number, Status::Passing);
    assert_eq!(agent.checks(), ["a passing ran"]);
}

#[test]
fn result_of_replaced_definition_is_ignored() {
    let mut agent = Fixture::new();
    agent.register("web", &[tcp("a", "127.0.0.1:1", 10)]);
    agent.advance_secs(10);
    let job = agent.core.take_run(RunClass::Light).unwrap();
    agent.register("web", &[tcp("a", "127.0.0.1:2", 10)]);
    assert!(job.run.stop.is_cancelled(), "the replaced run is cancelled");

    agent.finish("a", job.run.number, Status::Passing);
    assert_eq!(agent.checks(), ["a critical"]);
    // The new definition runs once immediately, and once on schedule.
    assert_eq!(agent.runs_in(10).len(), 2);
    assert_eq!(agent.checks(), ["a passing ran"]);
}

#[test]
fn removed_check_is_neither_started_nor_reported() {
    let mut agent = Fixture::new();
    agent.register("web", &[tcp("a", "127.0.0.1:1", 10), tcp("b", "x:1", 10)]);
    agent.advance_secs(10);
    let job = agent.core.take_run(RunClass::Light).unwrap();
    agent.core.deregister_service(agent.now, &"w1".parse().unwrap()).unwrap();
    assert!(job.run.stop.is_cancelled());
    assert_eq!(agent.take_runs(), []);

    agent.finish("a", job.run.number, Status::Passing);
    assert_eq!(agent.checks(), [] as [&str; 0]);
    assert_eq!(agent.core.next_deadline(), None);
}

#[test]
fn slow_run_is_not_started_twice() {
    let mut agent = Fixture::new();
    agent.register("web", &[tcp("a", "127.0.0.1:1", 10)]);
    agent.advance_secs(10);
    let started = agent.take_runs();
    let [StartedRun { id, number }] = &started[..] else {
        panic!("expected one run: {started:?}");
    };
    agent.advance_secs(20);
    assert_eq!(agent.take_runs(), []);

    agent.finish(id, *number, Status::Passing);
    assert_eq!(agent.runs_in(10).len(), 1);
}

#[test]
fn abandoned_run_changes_nothing_and_is_rescheduled() {
    let mut agent = Fixture::new();
    agent.register("web", &[tcp("a", "127.0.0.1:1", 10)]);
    agent.advance_secs(10);
    let StartedRun { id, number } = agent.take_runs().remove(0);
    agent.core.finish_run(agent.now, &check(&id), number, None);

    assert_eq!(agent.checks(), ["a critical"]);
    assert_eq!(agent.runs_in(10).len(), 1);
}

#[test]
fn alias_runs_immediately_and_on_every_change_of_its_target() {
    let mut agent = Fixture::new();
    agent.register("web", &[ttl("up", 1_000)]);
    agent.core.register_check(agent.now, alias("follows", "w1")).unwrap();

    assert_eq!(agent.finish_due_runs(), 1);
    assert_eq!(agent.finish_due_runs(), 0);

    agent.report("up", Status::Passing, "").unwrap();
    assert_eq!(agent.finish_due_runs(), 1);

    // A node check affects the health of every service, and thus of the alias's target.
    agent.core.set_node_maintenance(agent.now, Some(""));
    assert_eq!(agent.finish_due_runs(), 1);
    assert_eq!(agent.finish_due_runs(), 0);
}

#[test]
fn alias_runs_when_a_check_or_its_service_is_removed() {
    let mut agent = Fixture::new();
    agent.register("web", &[ttl("up", 1_000)]);
    // Time stands still, so the alias's interval cannot cause any of the runs below.
    let now = agent.now;

    let follows = alias("follows", "w1");
    agent.core.register_check(now, follows).unwrap();
    agent.core.set_node_maintenance(now, Some(""));
    assert_eq!(agent.finish_due_runs(), 1);
    assert_eq!(agent.finish_due_runs(), 0);

    agent.core.set_node_maintenance(now, None);
    assert_eq!(agent.finish_due_runs(), 1);

    agent.core.deregister_check(now, &check("up")).unwrap();
    assert_eq!(agent.finish_due_runs(), 1);

    let id = "w1".parse().unwrap();
    agent.core.deregister_service(now, &id).unwrap();
    assert_eq!(agent.finish_due_runs(), 1);
}

#[test]
fn critical_service_is_deregistered_exactly_on_time() {
    let mut agent = Fixture::new();
    let mut reaping = tcp("a", "127.0.0.1:1", 10);
    reaping.deregister_critical_service_after = Some(seconds(90));
    agent.register("web", &[reaping]);
    agent.advance_secs(10);
    let StartedRun { id, number } = agent.take_runs().remove(0);
    agent.finish(&id, number, Status::Critical);

    // The check has just failed for the first time. The service lasts for 89 s, but not for 90 s.
    for _ in 0..89 {
        agent.advance_secs(1);
        for StartedRun { id, number } in agent.take_runs() {
            agent.finish(&id, number, Status::Critical);
        }
        assert_eq!(agent.core.state().services().count(), 1);
    }
    agent.advance_secs(1);

    assert_eq!(agent.core.state().services().count(), 0);
    assert_eq!(agent.core.next_deadline(), None);
}

#[test]
fn checks_are_counted_by_status() {
    let mut agent = Fixture::new();
    agent.register("web", &[ttl("a", 10), ttl("b", 10), ttl("c", 10)]);
    agent.report("a", Status::Passing, "").unwrap();
    agent.report("b", Status::Warning, "").unwrap();
    agent.register("web", &[ttl("a", 10)]);
    let counts = |agent: &Fixture| {
        [Status::Passing, Status::Warning, Status::Critical]
            .map(|status| agent.core.state().count(status))
    };
    assert_eq!(counts(&agent), [1, 1, 1]);

    agent.core.deregister_check(agent.now, &check("b")).unwrap();
    agent.advance_secs(10);
    // The TTL of `a` has expired, and `c` never passed.
    assert_eq!(counts(&agent), [0, 0, 2]);
}
