//! The state machine of one check.

use std::time::Duration;

use tokio::time::Instant;

use herald_types::Status;

use super::output;

/// The timing, threshold and size limits of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// A TTL check turns critical after this long without a report. `None` for all other types.
    pub ttl: Option<Duration>,
    /// The check's service is deregistered after this long in critical state. `None` means never.
    pub reap_after: Option<Duration>,
    /// Maximum bytes of output retained. Default 4,096 (`check_output_max_size`).
    pub output_octets_max: usize,
    /// Time between two runs; `None` for a check that does not run.
    pub interval: Option<Duration>,
    /// Consecutive successes before the check turns passing (or warning, if that is the result). 0
    /// and 1 both mean the first. Default 0.
    pub success_before_passing: u32,
    /// Consecutive failures before it turns warning. The default, 0, skips the warning state.
    pub failures_before_warning: u32,
    /// Consecutive failures before it turns critical. 0 and 1 both mean the first. Default 0.
    pub failures_before_critical: u32,
}

impl Limits {
    /// The limits of a check that never runs, expires or deregisters its service.
    pub const NONE: Self = Self {
        ttl: None,
        reap_after: None,
        output_octets_max: 4_096,
        interval: None,
        success_before_passing: 0,
        failures_before_warning: 0,
        failures_before_critical: 0,
    };
}

/// A check result: from a run, a service's own report, or TTL expiry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// The new status.
    pub status: Status,
    /// The output that is shown with it.
    pub output: Box<str>,
}

/// An input to a check's state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input {
    /// The service reported its own status.
    Report(Report),
    /// A run finished with this result, whose output is already truncated.
    Finished(Report),
    /// A run ended without a result.
    Abandoned,
    /// The deadline from [`Machine::wake`] was reached.
    Timer,
}

/// The actions that a [`Machine`] requests from its driver.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Actions {
    /// Publish this as the check's status and output.
    pub report: Option<Report>,
    /// Deregister the check's service.
    pub reap: bool,
    /// Start a run, which was due at this instant.
    pub run: Option<Instant>,
}

/// The state machine of one check. It is pure: the driver passes in the time, and asks when to call
/// it next.
#[derive(Debug)]
pub struct Machine {
    limits: Limits,
    /// Output of the last report, without the TTL expiry message.
    reported: Box<str>,
    expires: Option<Instant>,
    critical_since: Option<Instant>,
    /// The published status.
    status: Status,
    /// Whether a result has been published.
    answered: bool,
    turns: Turns,
}

/// A check's scheduled runs and its counts of consecutive results.
#[derive(Debug, Default)]
struct Turns {
    next: Option<Instant>,
    /// An extra run before `next`, which does not shift the schedule.
    early: Option<Instant>,
    /// A run is in flight.
    running: bool,
    /// Another run starts as soon as the one in flight ends.
    again: bool,
    /// Consecutive successes.
    successes: u32,
    /// Consecutive failures.
    failures: u32,
}

impl Machine {
    /// Creates a check with no result yet. The first report of a TTL check is due within its TTL.
    ///
    /// Time in critical state counts from now if the check was registered as critical, otherwise
    /// from the first critical result: a check that has not run yet is no reason to deregister a
    /// service.
    pub fn new(now: Instant, limits: Limits, said: Option<Status>) -> Self {
        let mut machine = Self {
            limits,
            reported: Box::default(),
            expires: None,
            critical_since: None,
            status: said.unwrap_or(Status::Critical),
            answered: false,
            turns: Turns::default(),
        };
        machine.redefine(now, limits);
        if let Some(status) = said {
            machine.enter(now, status);
        }
        machine
    }

    /// Restores the result from before a restart, and returns the result to publish now. A TTL
    /// check stays valid until `until`, but at most one TTL from now. If that time has passed, it
    /// expires unless it was already critical.
    pub fn resume(&mut self, now: Instant, before: Report, until: Option<Instant>) -> Report {
        self.enter(now, before.status);
        self.answered = true;
        if self.is_ttl() {
            let until = until.filter(|until| *until > now);
            self.expires = match until {
                Some(until) => self.expires.min(Some(until)),
                None if before.status == Status::Critical => None,
                None => Some(now),
            };
            if self.expires.is_some() {
                self.reported.clone_from(&before.output);
            }
        }
        self.expire(now).unwrap_or(before)
    }

    /// Returns when a TTL check turns critical unless a report arrives first.
    pub fn expires(&self) -> Option<Instant> {
        self.expires
    }

    /// Applies the limits of a new definition and restarts the TTL. The status and the time spent
    /// in it are preserved.
    pub fn redefine(&mut self, now: Instant, limits: Limits) {
        self.limits = limits;
        self.expires = limits.ttl.and_then(|ttl| now.checked_add(ttl));
    }

    /// Schedules the first run after `delay`, then one per interval, unless the check has no
    /// interval. Forgets any run in flight and resets the result counts.
    pub fn begin(&mut self, now: Instant, delay: Duration) {
        self.turns = Turns {
            next: self.limits.interval.and_then(|_| now.checked_add(delay)),
            ..Turns::default()
        };
    }

    /// Returns whether the check is critical, which excludes its service from answers.
    pub fn is_critical(&self) -> bool {
        self.status == Status::Critical
    }

    /// Schedules an extra run at `at`, before the first regular one.
    pub fn begin_early(&mut self, at: Instant) {
        self.turns.early = self.turns.next.map(|_| at);
    }

    /// Records that a result is being published. Returns whether it is the first.
    pub fn answers_first(&mut self) -> bool {
        !std::mem::replace(&mut self.answered, true)
    }

    /// Treats the next result as the first again, after the check's parameters have changed.
    pub fn renew(&mut self) {
        self.answered = false;
    }

    /// Moves the next run to now, or to the end of the run in flight.
    pub fn hurry(&mut self, now: Instant) {
        if self.turns.running {
            self.turns.again = true;
        } else if self.turns.next.is_some() {
            self.turns.next = Some(now);
        }
    }

    /// Returns whether the service reports the status itself.
    pub fn is_ttl(&self) -> bool {
        self.limits.ttl.is_some()
    }

    /// Processes one input and returns the resulting actions.
    pub fn handle(&mut self, now: Instant, input: Input) -> Actions {
        match input {
            Input::Report(report) => self.report(now, &report),
            Input::Finished(report) => {
                self.land(now);
                self.weigh(now, report)
            }
            Input::Abandoned => {
                self.land(now);
                Actions::default()
            }
            Input::Timer => Actions {
                report: self.expire(now),
                reap: self.reap_at().is_some_and(|at| at <= now),
                run: self.take_turn(now),
            },
        }
    }

    /// Returns when [`Input::Timer`] is next due, if ever.
    pub fn wake(&self) -> Option<Instant> {
        let runs = self.turns.next.into_iter().chain(self.turns.early);
        self.expires
            .into_iter()
            .chain(self.reap_at())
            .chain(runs)
            .min()
    }

    /// Returns the due time of the run to start now, if any. Runs stay aligned to the interval:
    /// missed ones are skipped, and so is one whose predecessor is still in flight.
    fn take_turn(&mut self, now: Instant) -> Option<Instant> {
        if let Some(due) = self.turns.early.take_if(|at| *at <= now) {
            let in_flight = std::mem::replace(&mut self.turns.running, true);
            return (!in_flight).then_some(due);
        }
        let due = self.turns.next.take_if(|at| *at <= now)?;
        let interval = self
            .limits
            .interval
            .filter(|interval| !interval.is_zero())?;
        let late = now.saturating_duration_since(due);
        let turns = late.as_nanos() / interval.as_nanos() + 1;
        let turns = u32::try_from(turns).unwrap_or(u32::MAX);
        self.turns.next = due.checked_add(interval.saturating_mul(turns));
        let in_flight = std::mem::replace(&mut self.turns.running, true);
        (!in_flight).then_some(due)
    }

    fn land(&mut self, now: Instant) {
        self.turns.running = false;
        if std::mem::take(&mut self.turns.again) {
            self.hurry(now);
        }
    }

    /// Publishes a result once enough consecutive ones reach its threshold. A result below the
    /// threshold that matches the current status still updates the output.
    fn weigh(&mut self, now: Instant, report: Report) -> Actions {
        let limits = self.limits;
        let (successes, failures) = match report.status {
            Status::Critical => (0, self.turns.failures.saturating_add(1)),
            Status::Passing | Status::Warning => (self.turns.successes.saturating_add(1), 0),
        };
        (self.turns.successes, self.turns.failures) = (successes, failures);
        let warns = limits.failures_before_warning;
        let shown = match report.status {
            Status::Critical if failures >= limits.failures_before_critical => Status::Critical,
            Status::Critical if warns > 0 && failures >= warns => Status::Warning,
            good @ (Status::Passing | Status::Warning)
                if successes >= limits.success_before_passing =>
            {
                good
            }
            same if same == self.status => same,
            _ => return Actions::default(),
        };
        self.enter(now, shown);
        Actions {
            report: Some(Report {
                status: shown,
                ..report
            }),
            ..Actions::default()
        }
    }

    fn report(&mut self, now: Instant, report: &Report) -> Actions {
        let output = output::cap(&report.output, self.limits.output_octets_max);
        self.reported.clone_from(&output);
        self.expires = self.limits.ttl.and_then(|ttl| now.checked_add(ttl));
        self.enter(now, report.status);
        Actions {
            report: Some(Report {
                status: report.status,
                output,
            }),
            ..Actions::default()
        }
    }

    /// Turns critical if the TTL has elapsed. The next report restarts it.
    fn expire(&mut self, now: Instant) -> Option<Report> {
        let at = self.expires.take_if(|at| *at <= now)?;
        // Use the time of expiry rather than `now`, in case the driver is late.
        self.enter(at, Status::Critical);
        let output = match &*self.reported {
            "" => "TTL expired".into(),
            last => format!("TTL expired (last output before timeout follows): {last}").into(),
        };
        Some(Report {
            status: Status::Critical,
            output,
        })
    }

    fn enter(&mut self, now: Instant, status: Status) {
        self.status = status;
        self.critical_since = match status {
            Status::Critical => self.critical_since.or(Some(now)),
            Status::Passing | Status::Warning => None,
        };
    }

    fn reap_at(&self) -> Option<Instant> {
        self.critical_since?.checked_add(self.limits.reap_after?)
    }
}

#[cfg(test)]
mod tests;
