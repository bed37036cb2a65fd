//! Tests of a check's state machine: TTLs, the run schedule, status thresholds, and reaping
//! (deregistering a service whose check has been critical for too long).

use super::*;
use herald_runtime::clock;

/// The limits of a check with a TTL of 10 s, whose service is reaped after 30 s in critical state.
const TTL_LIMITS: CheckLimits = CheckLimits {
    ttl: Some(Duration::from_secs(10)),
    reap_after: Some(Duration::from_secs(30)),
    max_output_bytes: 16,
    ..CheckLimits::NONE
};

fn report(status: Status, output: &str) -> CheckResult {
    CheckResult { status, output: output.into() }
}

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

#[test]
fn report_restarts_ttl() {
    let start = clock::now();
    let mut check = CheckMachine::new(start, TTL_LIMITS, Some(Status::Critical));
    let passing = report(Status::Passing, "hi");

    let actions = check.handle(start + seconds(9), CheckInput::Report(passing.clone()));
    assert_eq!(actions.report, Some(passing));
    assert_eq!(check.next_deadline(), Some(start + seconds(19)));

    let early = check.handle(start + seconds(18), CheckInput::Timer);
    assert_eq!(early, CheckActions::default());
}

#[test]
fn expired_ttl_turns_critical() {
    let start = clock::now();
    let mut check = CheckMachine::new(start, TTL_LIMITS, Some(Status::Passing));
    let actions = check.handle(start + seconds(10), CheckInput::Timer);
    assert_eq!(actions.report, Some(report(Status::Critical, "TTL expired")));
    // The next deadline is the deregistration: 30 s after the expiry at 10 s.
    assert_eq!(check.next_deadline(), Some(start + seconds(40)));

    check.handle(start + seconds(11), CheckInput::Report(report(Status::Passing, "hi")));
    let actions = check.handle(start + seconds(21), CheckInput::Timer);
    let text = "TTL expired (last output before timeout follows): hi";
    assert_eq!(actions.report, Some(report(Status::Critical, text)));
    assert!(!actions.reap);
}

#[test]
fn a_service_critical_for_too_long_is_removed() {
    let start = clock::now();
    let mut check = CheckMachine::new(start, TTL_LIMITS, Some(Status::Passing));
    let critical = || CheckInput::Report(report(Status::Critical, ""));

    check.handle(start + seconds(5), critical());
    // A second critical report does not restart the 30 s until the service is removed.
    check.handle(start + seconds(14), critical());
    // Nor does the expiry of the second report's TTL.
    check.handle(start + seconds(24), CheckInput::Timer);
    assert_eq!(check.next_deadline(), Some(start + seconds(35)));
    assert!(!check.handle(start + seconds(34), CheckInput::Timer).reap);
    assert!(check.handle(start + seconds(35), CheckInput::Timer).reap);

    // Any status other than critical cancels the deregistration.
    check.handle(start + seconds(35), CheckInput::Report(report(Status::Warning, "")));
    assert!(!check.handle(start + seconds(44), CheckInput::Timer).reap);
}

#[test]
fn time_in_critical_counts_from_ttl_expiry_even_if_the_timer_is_late() {
    let start = clock::now();
    let mut check = CheckMachine::new(start, TTL_LIMITS, Some(Status::Passing));
    let actions = check.handle(start + seconds(40), CheckInput::Timer);
    assert_eq!(actions.report.unwrap().status, Status::Critical);
    // The TTL expired at 10 s, so the check has been critical for the full 30 s.
    assert!(actions.reap);
}

#[test]
fn redefinition_preserves_time_in_critical() {
    let start = clock::now();
    let mut check = CheckMachine::new(start, TTL_LIMITS, Some(Status::Critical));
    let reap_after = Some(seconds(20));
    check.redefine(start + seconds(5), CheckLimits { ttl: None, reap_after, ..TTL_LIMITS });
    assert_eq!(check.next_deadline(), Some(start + seconds(20)));
}

#[test]
fn service_is_not_reaped_before_its_check_has_a_result() {
    let start = clock::now();
    let no_ttl = CheckLimits { ttl: None, ..TTL_LIMITS };
    assert_eq!(CheckMachine::new(start, no_ttl, None).next_deadline(), None);

    // A TTL check that never reports does turn critical at 10 s, and is reaped 30 s later.
    let mut check = CheckMachine::new(start, TTL_LIMITS, None);
    check.handle(start + seconds(10), CheckInput::Timer);
    assert_eq!(check.next_deadline(), Some(start + seconds(40)));
}

#[test]
fn durations_that_overflow_set_no_deadline() {
    let endless =
        CheckLimits { ttl: Some(Duration::MAX), reap_after: Some(Duration::MAX), ..TTL_LIMITS };
    let check = CheckMachine::new(clock::now(), endless, Some(Status::Critical));
    assert_eq!(check.next_deadline(), None);
}

#[test]
fn long_output_is_capped() {
    let start = clock::now();
    let mut check = CheckMachine::new(start, TTL_LIMITS, Some(Status::Passing));
    let long = report(Status::Passing, &"x".repeat(20));
    let shown = check.handle(start, CheckInput::Report(long)).report.unwrap();
    assert_eq!(*shown.output, *"xxxxxxxxxxxxxxxx ... (captured 16 of 20 bytes)");
}

/// The limits of a check that runs every 10 s.
const INTERVAL_LIMITS: CheckLimits =
    CheckLimits { interval: Some(Duration::from_secs(10)), ..CheckLimits::NONE };

/// Simulates `end` seconds in which every run lasts `run_seconds`. Returns the second at which each
/// run starts.
fn runs_until(check: &mut CheckMachine, start: Instant, end: u64, run_seconds: u64) -> Vec<u64> {
    let mut started = Vec::new();
    let mut current_run_end = None;
    for second in 0..=end {
        let now = start + seconds(second);
        if current_run_end == Some(second) {
            check.handle(now, CheckInput::Finished(report(Status::Passing, "")));
            current_run_end = None;
        }
        if check.next_deadline().is_none_or(|deadline| deadline > now) {
            continue;
        }
        let actions = check.handle(now, CheckInput::Timer);
        if actions.run.is_some() {
            assert_eq!(current_run_end, None, "runs must not overlap");
            started.push(second);
            current_run_end = Some(second + run_seconds);
        }
    }
    started
}

/// Feeds `results` to a check, one symbol per run, and returns the status published after each run.
/// `+` is passing, `!` is warning, `-` is critical, and `.` means that nothing was published.
fn published(limits: CheckLimits, initial: Status, results: &str) -> String {
    let now = clock::now();
    let mut check = CheckMachine::new(now, limits, Some(initial));
    let status = |symbol| match symbol {
        '+' => Status::Passing,
        '!' => Status::Warning,
        _ => Status::Critical,
    };
    let show = |actions: CheckActions| match actions.report.map(|report| report.status) {
        None => '.',
        Some(Status::Passing) => '+',
        Some(Status::Warning) => '!',
        Some(Status::Critical) => '-',
    };

    let mut symbols = String::new();
    for symbol in results.chars() {
        let actions = check.handle(now, CheckInput::Finished(report(status(symbol), "out")));
        symbols.push(show(actions));
    }
    symbols
}

#[test]
fn runs_once_per_interval_after_initial_delay() {
    let start = clock::now();
    let mut check = CheckMachine::new(start, INTERVAL_LIMITS, None);
    assert_eq!(check.next_deadline(), None);
    check.start_schedule(start, seconds(3));
    let run_seconds = 1;
    assert_eq!(runs_until(&mut check, start, 40, run_seconds), [3, 13, 23, 33]);
}

#[test]
fn runs_do_not_overlap() {
    let start = clock::now();
    let mut check = CheckMachine::new(start, INTERVAL_LIMITS, None);
    check.start_schedule(start, seconds(0));
    // Each run takes longer than the interval of 10 s, so every second run is skipped.
    let run_seconds = 15;
    assert_eq!(runs_until(&mut check, start, 60, run_seconds), [0, 20, 40, 60]);
}

#[test]
fn missed_runs_are_skipped() {
    let start = clock::now();
    let mut check = CheckMachine::new(start, INTERVAL_LIMITS, None);
    check.start_schedule(start, seconds(5));
    // Runs were due at 5, 15, 25, 35 and 45 s. Only the first of them starts.
    let late = check.handle(start + seconds(47), CheckInput::Timer);
    assert_eq!(late.run, Some(start + seconds(5)));
    assert_eq!(check.next_deadline(), Some(start + seconds(55)));
}

#[test]
fn schedule_continues_after_an_abandoned_run() {
    let start = clock::now();
    let mut check = CheckMachine::new(start, INTERVAL_LIMITS, None);
    check.start_schedule(start, seconds(0));
    assert!(check.handle(start, CheckInput::Timer).run.is_some());
    assert_eq!(check.handle(start, CheckInput::Abandoned), CheckActions::default());
    assert!(check.handle(start + seconds(10), CheckInput::Timer).run.is_some());
}

#[test]
fn run_now_starts_immediately_or_after_run_in_flight() {
    let start = clock::now();
    let mut check = CheckMachine::new(start, INTERVAL_LIMITS, None);
    check.start_schedule(start, seconds(9));
    check.run_now(start);
    assert!(check.handle(start, CheckInput::Timer).run.is_some());

    // While a run is in flight, the request is only remembered. It takes effect when that run ends.
    check.run_now(start + seconds(1));
    assert_eq!(check.next_deadline(), Some(start + seconds(10)));
    check.handle(start + seconds(2), CheckInput::Abandoned);
    assert_eq!(check.next_deadline(), Some(start + seconds(2)));
}

#[test]
fn without_thresholds_every_result_is_published() {
    assert_eq!(published(INTERVAL_LIMITS, Status::Critical, "+-!+--"), "+-!+--");
}

#[test]
fn thresholds_count_consecutive_results() {
    let limits =
        CheckLimits { success_before_passing: 2, failures_before_critical: 3, ..INTERVAL_LIMITS };
    // Before the threshold is reached, a result is published only if it has the current status, so
    // that the output is updated.
    assert_eq!(published(limits, Status::Critical, "+-++"), ".-.+");
    assert_eq!(published(limits, Status::Passing, "--+--+---"), "..+..+..-");
    assert_eq!(published(limits, Status::Passing, "---!!"), "..-.!");
}

#[test]
fn a_check_may_warn_before_it_turns_critical() {
    let limits =
        CheckLimits { failures_before_warning: 2, failures_before_critical: 4, ..INTERVAL_LIMITS };
    assert_eq!(published(limits, Status::Passing, "-----+"), ".!!--+");
}

#[test]
fn time_in_critical_starts_when_the_failure_threshold_is_reached() {
    let start = clock::now();
    let limits = CheckLimits {
        reap_after: Some(seconds(5)),
        failures_before_critical: 2,
        ..INTERVAL_LIMITS
    };
    let mut check = CheckMachine::new(start, limits, Some(Status::Passing));
    let failure = || CheckInput::Finished(report(Status::Critical, ""));

    check.handle(start, failure());
    assert_eq!(check.next_deadline(), None);

    check.handle(start + seconds(1), failure());
    assert_eq!(check.next_deadline(), Some(start + seconds(6)));
    assert!(check.handle(start + seconds(6), CheckInput::Timer).reap);
}

#[test]
fn output_of_a_run_is_not_truncated_by_the_state_machine() {
    let start = clock::now();
    let mut check = CheckMachine::new(
        start,
        CheckLimits { interval: INTERVAL_LIMITS.interval, ..TTL_LIMITS },
        None,
    );
    let long = report(Status::Passing, &"x".repeat(30));
    let actions = check.handle(start, CheckInput::Finished(long.clone()));
    assert_eq!(actions.report, Some(long));
}
