//! The state machine of one health check.
//!
//! A TTL check gets its status from reports, which the service sends itself. Other checks get it
//! from runs (executions of the check), which the machine requests at each interval.

use std::time::Duration;

use tokio::time::Instant;

use herald_types::Status;

use super::output;

/// The timing, threshold and size limits of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CheckLimits {
    /// A TTL check turns critical after this long without a report. `None` for all other types.
    pub ttl: Option<Duration>,
    /// The check's service is reaped (deregistered) after the check has been critical for this
    /// long. `None` means never.
    pub reap_after: Option<Duration>,
    /// Maximum bytes of output retained. Default 4,096 (`check_output_max_size`).
    pub max_output_bytes: usize,
    /// Time between two runs; `None` for a check that does not run.
    pub interval: Option<Duration>,
    /// Number of consecutive successes before the check turns passing. A warning result counts as a
    /// success, and turns the check warning instead. With 0 (the default) or 1, the first success
    /// is enough.
    pub success_before_passing: u32,
    /// Number of consecutive failures before the check turns warning. The default, 0, skips the
    /// warning state.
    pub failures_before_warning: u32,
    /// Number of consecutive failures before the check turns critical. With 0 (the default) or 1,
    /// the first failure is enough.
    pub failures_before_critical: u32,
}

impl CheckLimits {
    /// The limits of a check that never runs, expires or deregisters its service.
    pub const NONE: Self = Self {
        ttl: None,
        reap_after: None,
        max_output_bytes: 4_096,
        interval: None,
        success_before_passing: 0,
        failures_before_warning: 0,
        failures_before_critical: 0,
    };
}

/// A check result: from a run, a service's own report, or TTL expiry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckResult {
    /// The new status.
    pub status: Status,
    /// The output that is shown with it.
    pub output: Box<str>,
}

/// An input to a check's state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CheckInput {
    /// The service reported its own status.
    Report(CheckResult),
    /// A run finished with this result, whose output is already truncated.
    Finished(CheckResult),
    /// A run ended without a result.
    Abandoned,
    /// The deadline from [`CheckMachine::next_deadline`] was reached.
    Timer,
}

/// The actions that a [`CheckMachine`] requests from its driver, the code that owns the machine.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CheckActions {
    /// Publish this as the check's status and output.
    pub report: Option<CheckResult>,
    /// Deregister the check's service.
    pub reap: bool,
    /// Start a run, which was due at this instant.
    pub run: Option<Instant>,
}

impl CheckActions {
    /// Creates actions that only publish a result.
    fn publish(status: Status, output: Box<str>) -> Self {
        Self { report: Some(CheckResult { status, output }), ..Self::default() }
    }
}

/// The state machine of one check. It is pure: its driver (`herald-local`) passes in the time, and
/// queries when to call it next.
#[derive(Debug)]
pub struct CheckMachine {
    limits: CheckLimits,
    /// Output of the last report, without the TTL expiry message.
    last_output: Box<str>,
    /// When a TTL check turns critical unless a report arrives first.
    expires: Option<Instant>,
    /// When the check turned critical, if it is critical.
    critical_since: Option<Instant>,
    /// The published status.
    status: Status,
    /// Whether a result has been published.
    has_result: bool,
    runs: RunState,
}

/// A check's scheduled runs and its counts of consecutive results.
#[derive(Debug, Default)]
struct RunState {
    /// When the next regular run is due.
    next: Option<Instant>,
    /// An extra run before `next`, which does not shift the schedule.
    early: Option<Instant>,
    /// A run is in flight.
    running: bool,
    /// Another run starts as soon as the one in flight ends.
    rerun: bool,
    /// Consecutive successes.
    successes: u32,
    /// Consecutive failures.
    failures: u32,
}

impl RunState {
    fn count_result(&mut self, status: Status) {
        match status {
            Status::Critical => {
                self.successes = 0;
                self.failures = self.failures.saturating_add(1);
            }
            // A warning counts as a success: it ends a series of failures.
            Status::Passing | Status::Warning => {
                self.successes = self.successes.saturating_add(1);
                self.failures = 0;
            }
        }
    }
}

impl CheckMachine {
    /// Creates a check with no result yet. Without an `initial_status` from its registration, the
    /// check starts critical. The first report of a TTL check is due within its TTL.
    ///
    /// If the check is registered as critical, its time in critical state counts from now.
    /// Otherwise it counts from the first critical result, because a check that has not run yet is
    /// no reason to deregister a service.
    pub fn new(now: Instant, limits: CheckLimits, initial_status: Option<Status>) -> Self {
        let mut machine = Self {
            limits,
            last_output: Box::default(),
            expires: None,
            critical_since: None,
            status: initial_status.unwrap_or(Status::Critical),
            has_result: false,
            runs: RunState::default(),
        };
        machine.redefine(now, limits);
        if let Some(status) = initial_status {
            machine.set_status(now, status);
        }
        machine
    }

    /// Restores `saved`, the result from before the agent restarted, and returns the result to
    /// publish now. For a TTL check, `until` is when `saved` expires; the expiry is capped at one
    /// TTL from now. If `until` has passed or is `None`, the check expires immediately, unless it
    /// was already critical.
    pub fn restore(
        &mut self,
        now: Instant,
        saved: CheckResult,
        until: Option<Instant>,
    ) -> CheckResult {
        self.set_status(now, saved.status);
        self.has_result = true;
        if self.is_ttl() {
            let unexpired_until = until.filter(|until| *until > now);
            self.expires = match unexpired_until {
                // `self.expires` is at most one TTL from now. `until` can be later if the
                // configured TTL has become shorter, or if the wall clock has jumped.
                Some(until) => self.expires.min(Some(until)),
                // The check is already critical, so an expiry would only replace its output.
                None if saved.status == Status::Critical => None,
                // The TTL ran out while the agent was down, so `expire` below reports it.
                None => Some(now),
            };
            if self.expires.is_some() {
                self.last_output.clone_from(&saved.output);
            }
        }
        self.expire(now).unwrap_or(saved)
    }

    /// Returns when a TTL check turns critical unless a report arrives first.
    pub fn expires(&self) -> Option<Instant> {
        self.expires
    }

    /// Applies the limits of a new definition and restarts the TTL. The status and the time spent
    /// in critical state are preserved.
    pub fn redefine(&mut self, now: Instant, limits: CheckLimits) {
        self.limits = limits;
        self.expires = limits.ttl.and_then(|ttl| now.checked_add(ttl));
    }

    /// Schedules the first run after `delay`, then one per interval, unless the check has no
    /// interval. Forgets any run in flight and resets the result counts.
    pub fn start_schedule(&mut self, now: Instant, delay: Duration) {
        self.runs = RunState::default();
        if self.limits.interval.is_some() {
            self.runs.next = now.checked_add(delay);
        }
    }

    /// Returns whether the check is critical, which excludes its service from DNS answers.
    pub fn is_critical(&self) -> bool {
        self.status == Status::Critical
    }

    /// Schedules an extra run at `at`, before the first regular one. Does nothing if no regular run
    /// is scheduled.
    pub fn schedule_early_run(&mut self, at: Instant) {
        self.runs.early = if self.runs.next.is_some() { Some(at) } else { None };
    }

    /// Records that a result is being published. Returns whether it is the first, which the driver
    /// syncs to the catalog immediately even if the status has not changed.
    pub fn mark_first_result(&mut self) -> bool {
        let is_first = !self.has_result;
        self.has_result = true;
        is_first
    }

    /// Treats the next result as the first again, after the check's parameters have changed.
    pub fn reset_first_result(&mut self) {
        self.has_result = false;
    }

    /// Moves the next run to now, or to the end of the run in flight.
    pub fn run_now(&mut self, now: Instant) {
        if self.runs.running {
            self.runs.rerun = true;
        } else if self.runs.next.is_some() {
            self.runs.next = Some(now);
        }
    }

    /// Returns whether the service reports the status itself.
    pub fn is_ttl(&self) -> bool {
        self.limits.ttl.is_some()
    }

    /// Processes one input and returns the resulting actions.
    pub fn handle(&mut self, now: Instant, input: CheckInput) -> CheckActions {
        match input {
            CheckInput::Report(report) => self.apply_report(now, &report),
            CheckInput::Finished(result) => {
                self.finish_run(now);
                self.apply_thresholds(now, result)
            }
            CheckInput::Abandoned => {
                self.finish_run(now);
                CheckActions::default()
            }
            CheckInput::Timer => CheckActions {
                report: self.expire(now),
                reap: self.reap_at().is_some_and(|at| at <= now),
                run: self.take_due_run(now),
            },
        }
    }

    /// Returns when [`CheckInput::Timer`] is next due, if ever.
    pub fn next_deadline(&self) -> Option<Instant> {
        let RunState { next, early, .. } = self.runs;
        let deadlines = [self.expires, self.reap_at(), next, early];
        deadlines.into_iter().flatten().min()
    }

    /// If a run should start now, marks it as in flight and returns the time at which it was due.
    /// Runs stay aligned to the interval: missed runs are skipped, and so is a run that falls due
    /// while the previous one is still in flight.
    fn take_due_run(&mut self, now: Instant) -> Option<Instant> {
        if let Some(due) = self.runs.early.take_if(|at| *at <= now) {
            return self.start_run(due);
        }

        let due = self.runs.next.take_if(|at| *at <= now)?;
        let interval = self.limits.interval?;
        if interval.is_zero() {
            return None;
        }
        // Count from `due` rather than `now`, so that a late timer does not shift the schedule.
        let overdue = now.saturating_duration_since(due);
        let missed_runs = overdue.as_nanos() / interval.as_nanos();
        let intervals_to_next = u32::try_from(missed_runs + 1).unwrap_or(u32::MAX);
        self.runs.next = due.checked_add(interval.saturating_mul(intervals_to_next));
        self.start_run(due)
    }

    /// Marks a run as in flight and returns `due`, unless another run is still in flight.
    fn start_run(&mut self, due: Instant) -> Option<Instant> {
        if self.runs.running {
            return None;
        }
        self.runs.running = true;
        Some(due)
    }

    fn finish_run(&mut self, now: Instant) {
        self.runs.running = false;
        if self.runs.rerun {
            self.runs.rerun = false;
            self.run_now(now);
        }
    }

    /// Publishes a result once the number of consecutive successes or failures reaches its
    /// threshold. Below the threshold, a result that matches the current status still updates the
    /// output.
    fn apply_thresholds(&mut self, now: Instant, result: CheckResult) -> CheckActions {
        self.runs.count_result(result.status);
        let new_status = match self.status_at_threshold(result.status) {
            Some(status) => status,
            None if result.status == self.status => self.status,
            // Publish nothing, so that the output never contradicts the status.
            None => return CheckActions::default(),
        };
        self.set_status(now, new_status);
        CheckActions::publish(new_status, result.output)
    }

    /// Returns the status whose threshold the consecutive results have reached, if any. `latest` is
    /// the status of the last result.
    fn status_at_threshold(&self, latest: Status) -> Option<Status> {
        let RunState { successes, failures, .. } = self.runs;
        let limits = &self.limits;
        let has_warning_threshold = limits.failures_before_warning > 0;
        match latest {
            Status::Critical if failures >= limits.failures_before_critical => {
                Some(Status::Critical)
            }
            Status::Critical
                if has_warning_threshold && failures >= limits.failures_before_warning =>
            {
                Some(Status::Warning)
            }
            // A warning result also has to reach the success threshold.
            Status::Passing | Status::Warning if successes >= limits.success_before_passing => {
                Some(latest)
            }
            _ => None,
        }
    }

    fn apply_report(&mut self, now: Instant, report: &CheckResult) -> CheckActions {
        let output = output::truncate(&report.output, self.limits.max_output_bytes);
        self.last_output.clone_from(&output);
        self.expires = self.limits.ttl.and_then(|ttl| now.checked_add(ttl));
        self.set_status(now, report.status);
        CheckActions::publish(report.status, output)
    }

    /// Turns the check critical if its TTL has elapsed. The next report restarts the TTL.
    fn expire(&mut self, now: Instant) -> Option<CheckResult> {
        let at = self.expires.take_if(|at| *at <= now)?;
        // Use the time of expiry rather than `now`, in case the driver is late.
        self.set_status(at, Status::Critical);
        let output = match &*self.last_output {
            "" => "TTL expired".into(),
            last => format!("TTL expired (last output before timeout follows): {last}").into(),
        };
        Some(CheckResult { status: Status::Critical, output })
    }

    fn set_status(&mut self, now: Instant, status: Status) {
        self.status = status;
        self.critical_since = match status {
            // Keep the earliest time, or repeated failures would postpone deregistration forever.
            Status::Critical => self.critical_since.or(Some(now)),
            Status::Passing | Status::Warning => None,
        };
    }

    /// Returns when the check's service is to be deregistered, if the check stays critical.
    fn reap_at(&self) -> Option<Instant> {
        self.critical_since?.checked_add(self.limits.reap_after?)
    }
}

#[cfg(test)]
mod tests;
