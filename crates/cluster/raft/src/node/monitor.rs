//! Looks for the problems that show only over time, on a thread of its own.
//!
//! The monitor counts its own checks instead of measuring time, so that a pause of the whole
//! process is not reported as a problem.
//!
//! The most serious problem is that the store's `Writer` or the Raft thread is stuck, since the
//! server would go on answering from a state that no longer changes. The monitor then marks the
//! status as stale, and makes this server hand over the leadership, if it is the leader.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::sync::{CancellationToken, DropGuard};

use herald_runtime::clock;
use herald_runtime::task::{Tasks, named, thread_runtime};

use crate::core::Core;
use crate::log_store::LogStore;
use crate::problem::{Problem, ProblemKind};
use crate::state_machine::activity::Work;
use crate::status::Role;

/// The number of consecutive checks after which a condition counts as lasting.
const LASTING_CHECKS: u32 = 10;
/// Answers count as stale after this many consecutive checks without a [`pulse`] from the Raft
/// thread. Marking answers as stale is harmless, and ends with the stall. So this limit is lower
/// than `LASTING_CHECKS`, after which a stall leads to a restart of the process.
const STALE_CHECKS: u32 = 5;

/// Stops the thread when dropped.
pub(super) struct MonitorGuard {
    _stop: DropGuard,
}

/// Spawns the thread, which checks once per `interval`. Call this on the Raft thread.
///
/// # Errors
/// The thread cannot be spawned.
pub(super) fn start(
    core: &Core,
    log: &LogStore,
    interval: Duration,
    tasks: &Tasks,
) -> io::Result<MonitorGuard> {
    let runtime = Handle::current();
    let has_pulsed = Arc::<AtomicBool>::default();
    // Pulse twice per check, so that a healthy thread has pulsed between any two checks.
    let pulsing = pulse(core.clone(), Arc::clone(&has_pulsed), interval / 2);
    drop(runtime.spawn(named("raft-pulse", pulsing)));

    let mut monitor = Monitor {
        core: core.clone(),
        log: log.clone(),
        interval,
        runtime,
        raft_thread: Path::new("/proc/thread-self").canonicalize().ok(),
        has_pulsed,
        last_work: Work::Idle,
        handover: None,
        raft_silent: Streak::default(),
        raft_stalled: Streak::default(),
        writer_stalled: Streak::default(),
        restoring: Streak::default(),
        not_admitted: Streak::default(),
    };

    let stop = CancellationToken::new();
    let guard = MonitorGuard { _stop: stop.clone().drop_guard() };
    tasks.spawn_on_thread("herald-monitor", thread_runtime(), async move {
        while timeout(interval, stop.cancelled()).await.is_err() {
            monitor.check();
        }
    })?;
    Ok(guard)
}

/// Shows the monitor that the Raft thread makes progress: sends openraft a request once per
/// `interval`, and sets `has_pulsed` after each response.
async fn pulse(core: Core, has_pulsed: Arc<AtomicBool>, interval: Duration) {
    loop {
        // Only the arrival of the response matters, not its value. Once openraft has stopped, the
        // pulse shows only that the thread still runs.
        if core.status.borrow().role != Role::Stopped {
            drop(core.openraft.is_initialized().await);
        }
        has_pulsed.store(true, Ordering::Relaxed);
        tokio::time::sleep(interval).await;
    }
}

struct Monitor {
    core: Core,
    log: LogStore,
    interval: Duration,
    /// The runtime of the Raft thread.
    runtime: Handle,
    /// The directory of the Raft thread in `/proc`; `None` if it cannot be found.
    raft_thread: Option<PathBuf>,
    /// Set by [`pulse`] on the Raft thread, and cleared by each check.
    has_pulsed: Arc<AtomicBool>,
    /// What the `Writer` was doing at the previous check.
    last_work: Work,
    /// The latest attempt to give up the leadership.
    handover: Option<JoinHandle<bool>>,
    /// The Raft thread does not run: it is either blocked on a disk or stalled.
    raft_silent: Streak,
    /// The Raft thread does not run, although it waits for neither the disk nor a restore.
    raft_stalled: Streak,
    /// The `Writer` is still applying the same batch.
    writer_stalled: Streak,
    /// The `Writer` is restoring the state.
    restoring: Streak,
    /// This server is waiting for the leader to admit it.
    not_admitted: Streak,
}

impl Monitor {
    fn check(&mut self) {
        let work = self.core.activity.current();
        let stuck = self.find_stuck(work);
        self.restoring.record(work == Work::Restoring);
        self.not_admitted.record(self.core.vote_guard.awaits_admission());

        // Act before reporting any problem. A report writes a log message, and the output of log
        // messages may be what is stuck.
        let is_silent = self.raft_silent.checks >= STALE_CHECKS;
        self.set_stale(is_silent || stuck.is_some());
        if stuck.is_some() {
            self.hand_over();
        }

        let is_restoring = self.restoring.is_lasting();
        let awaits_admission = self.not_admitted.is_lasting();
        let problems = &self.core.problems;
        let update = |kind, problem: Option<Problem>| match problem {
            Some(problem) => problems.report(problem),
            None => problems.resolve(kind),
        };
        update(ProblemKind::Stuck, stuck.map(Problem::Stuck));
        // A silent Raft thread that is not stalled is blocked on the disk (see `find_stuck`).
        let is_blocked = is_silent && self.raft_stalled.checks == 0;
        let blocked_for = is_blocked.then(|| self.interval * self.raft_silent.checks);
        let slow_write = self.log.slow_write().max(blocked_for);
        update(ProblemKind::SlowDisk, slow_write.map(Problem::SlowDisk));
        update(ProblemKind::Restoring, is_restoring.then_some(Problem::Restoring));
        update(ProblemKind::NotAdmitted, awaits_admission.then_some(Problem::NotAdmitted));
    }

    /// Records one check of the Raft thread and the `Writer`. Returns the description of the one
    /// that is stuck, or `None` if neither is.
    fn find_stuck(&mut self, work: Work) -> Option<&'static str> {
        let has_pulsed = self.has_pulsed.swap(false, Ordering::Relaxed);
        let is_same_batch = matches!(work, Work::Applying(_)) && work == self.last_work;
        self.last_work = work;

        // The Raft thread hands each batch to the `Writer`. So while the Raft thread is blocked on
        // the disk, neither of the two counts as stalled.
        let is_blocked_on_disk =
            !has_pulsed && self.raft_thread.as_deref().is_some_and(is_in_disk_wait);
        // openraft waits for the log when it stores a vote, and when either of its queues is full.
        let is_openraft_waiting = work == Work::Restoring || self.log.is_waiting_for_disk();
        let is_stalled = !has_pulsed && !is_blocked_on_disk && !is_openraft_waiting;
        // The thread does not count as silent while only openraft waits, because the thread then
        // still publishes a status with the age of the last contact.
        self.raft_silent.record(is_blocked_on_disk || is_stalled);
        self.raft_stalled.record(is_stalled);
        self.writer_stalled.record(is_same_batch && !is_blocked_on_disk);

        if self.raft_stalled.is_lasting() {
            Some("the Raft thread")
        } else if self.writer_stalled.is_lasting() {
            Some("the thread that applies writes")
        } else {
            None
        }
    }

    /// Publishes whether this server's answers are stale, if that has changed.
    fn set_stale(&self, is_stale: bool) {
        let core = &self.core;
        let was_stale = core.stuck_since.borrow().is_some();
        if is_stale == was_stale {
            return;
        }

        let now = clock::now();
        // Date the stall back to its first check.
        let checks = self.raft_silent.checks.max(self.writer_stalled.checks);
        let since = now.checked_sub(self.interval * checks).unwrap_or(now);
        core.stuck_since.send_replace(is_stale.then_some(since));
        // Mark the status here, because a stuck Raft thread publishes none. The mark need not be
        // removed here: the thread publishes a new status as soon as it recovers.
        if is_stale {
            core.status.send_modify(|status| Arc::make_mut(status).mark_stuck(since));
        }
    }

    /// Starts to transfer the leadership, if this server has it. With a stuck `Writer`, a leader
    /// still sends heartbeats, but completes no write.
    fn hand_over(&mut self) {
        let core = &self.core;
        let is_handing_over = self.handover.as_ref().is_some_and(|task| !task.is_finished());
        if core.openraft.is_leader() && !is_handing_over {
            let core = core.clone();
            self.handover = Some(self.runtime.spawn(async move { core.hand_over(None).await }));
        }
    }
}

/// Returns whether the thread with this directory in `/proc` is blocked on a disk, as when it
/// creates a file or writes the commit index.
fn is_in_disk_wait(thread: &Path) -> bool {
    let status = std::fs::read_to_string(thread.join("status")).unwrap_or_default();
    // State D is uninterruptible sleep, which Linux calls "disk sleep".
    status.lines().any(|line| line.starts_with("State:\tD"))
}

/// The number of consecutive checks in which a condition has held.
#[derive(Debug, Default)]
struct Streak {
    checks: u32,
}

impl Streak {
    /// Records one check.
    fn record(&mut self, holds: bool) {
        self.checks = if holds { self.checks.saturating_add(1) } else { 0 };
    }

    /// Returns whether the condition has held for at least `LASTING_CHECKS`.
    fn is_lasting(&self) -> bool {
        self.checks >= LASTING_CHECKS
    }
}
