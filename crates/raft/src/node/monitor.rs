//! Looks for the problems that show only over time, on a thread of its own.
//!
//! It counts its own checks instead of measuring time, so a pause of the whole process is no problem.

use std::io;
use std::sync::mpsc::{self, RecvTimeoutError, SyncSender};
use std::time::Duration;

use herald_base::task::Tasks;

use crate::core::Core;
use crate::log_store::LogStore;
use crate::problem::{Problem, ProblemKind};

/// The number of consecutive checks after which a condition counts as lasting.
const LASTING_CHECKS: u32 = 10;

/// Stops the thread when dropped.
pub(super) struct MonitorGuard {
    _stop: SyncSender<()>,
}

/// Spawns the thread, which checks once per `interval`.
///
/// # Errors
/// The thread cannot be spawned.
pub(super) fn start(
    core: &Core,
    log: &LogStore,
    interval: Duration,
    tasks: &Tasks,
) -> io::Result<MonitorGuard> {
    let mut monitor = Monitor {
        core: core.clone(),
        log: log.clone(),
        not_admitted: Streak::default(),
    };
    let (stop, stopped) = mpsc::sync_channel(0);
    tasks.spawn_thread("herald-monitor", move || {
        while stopped.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
            monitor.check();
        }
    })?;
    Ok(MonitorGuard { _stop: stop })
}

struct Monitor {
    core: Core,
    log: LogStore,
    not_admitted: Streak,
}

impl Monitor {
    fn check(&mut self) {
        let problems = &self.core.problems;
        match self.log.slow_write() {
            Some(duration) => problems.report(Problem::SlowDisk(duration)),
            None => problems.resolve(ProblemKind::SlowDisk),
        }
        if self
            .not_admitted
            .lasts(self.core.vote_guard.awaits_admission())
        {
            problems.report(Problem::NotAdmitted);
        } else {
            problems.resolve(ProblemKind::NotAdmitted);
        }
    }
}

/// The number of consecutive checks in which a condition has held.
#[derive(Debug, Default)]
struct Streak(u32);

impl Streak {
    /// Records one check, and returns whether the condition has become lasting.
    fn lasts(&mut self, holds: bool) -> bool {
        self.0 = if holds { self.0.saturating_add(1) } else { 0 };
        self.0 >= LASTING_CHECKS
    }
}
