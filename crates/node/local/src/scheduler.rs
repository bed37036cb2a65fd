//! The queue of check runs that are due or in flight. A run is one execution of a check.
//!
//! Each [`RunClass`] has a limit on concurrent runs. One service may use only a part of that limit,
//! its *share*. A share consists of *slots*, one for each run that is ready to start or in flight.
//! A run for which its service has no free slot is *deferred*.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};

use herald_types::{CheckId, ServiceName};

use super::Limits;
use super::definition::CheckDefinition;

/// A service's share is a quarter of a run class's limit, so that its slow checks do not hold up
/// the checks of other services.
const SERVICE_SHARE_DIVISOR: usize = 4;

/// Which concurrency limit a run counts against, in addition to the overall limit on concurrent
/// runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RunClass {
    /// Sends a few packets, or reads from memory.
    Light,
    /// Starts a program.
    Heavy,
}

/// A run that is ready to start.
#[derive(Debug)]
pub(super) struct ScheduledRun {
    pub(super) id: CheckId,
    /// Distinguishes this run from earlier runs of the same check.
    pub(super) number: u64,
    /// When it should have started.
    pub(super) due: Instant,
    /// Cancelled when the result is no longer needed.
    pub(super) stop: CancellationToken,
}

/// A scheduled run with the check to execute.
#[derive(Debug)]
pub(super) struct RunJob {
    pub(super) run: ScheduledRun,
    pub(super) definition: Arc<CheckDefinition>,
    /// Whether a configuration file defines the check.
    pub(super) is_from_file: bool,
    /// Maximum bytes of output.
    pub(super) max_output_bytes: usize,
}

/// FIFO queues of runs that are waiting to start, and the runs in flight. Each check has at most
/// one run.
///
/// **Invariant**: a queue with `max_len` ready runs accepts no further run. The check is then
/// skipped until it is next due. Cancelled runs count too, because they stay in the queue until
/// [`RunQueue::pop`] skips them.
///
/// **Invariant**: the runs of one service take at most its share of a class's limit.
#[derive(Debug)]
pub(super) struct RunQueue {
    /// Indexed by `RunClass as usize`.
    queues: [ClassQueue; 2],
    /// The current run of each check, whether it is waiting or in flight.
    runs: BTreeMap<CheckId, Run>,
    /// The agent's maximum number of checks.
    max_len: usize,
    /// The number of the latest run.
    last_number: u64,
}

#[derive(Debug)]
struct Run {
    number: u64,
    due: Instant,
    class: RunClass,
    /// `None` for a check of the node.
    service: Option<ServiceName>,
    /// Cancels the run when dropped; `None` while it is queued.
    started: Option<DropGuard>,
}

/// The waiting runs of one class.
#[derive(Debug)]
struct ClassQueue {
    /// The check ID and run number of each run that may start.
    ready: VecDeque<(CheckId, u64)>,
    /// The services that have runs.
    shares: BTreeMap<ServiceName, Share>,
    max_per_service: usize,
}

/// The runs of one service in one class.
#[derive(Debug, Default)]
struct Share {
    /// The number of runs that are ready or in flight. Each holds one of the service's slots.
    admitted: usize,
    /// The runs that wait for a free slot, by run number, and thus oldest first.
    deferred: BTreeMap<u64, CheckId>,
}

impl ClassQueue {
    /// Creates the queue of a class that may have `max_runs` runs in flight.
    fn new(max_runs: usize) -> Self {
        Self {
            ready: VecDeque::new(),
            shares: BTreeMap::new(),
            max_per_service: max_runs.div_ceil(SERVICE_SHARE_DIVISOR),
        }
    }

    /// Makes a run ready, or defers it if its service has used up its share.
    fn add(&mut self, id: CheckId, run: &Run) {
        if let Some(service) = &run.service {
            let share = self.shares.entry(service.clone()).or_default();
            if share.admitted >= self.max_per_service {
                share.deferred.insert(run.number, id);
                return;
            }
            share.admitted += 1;
        }
        self.ready.push_back((id, run.number));
    }

    /// Passes the slot of a run that has ended or was cancelled to the next run of its service.
    fn release(&mut self, run: &Run) {
        let Some(service) = &run.service else {
            return;
        };
        let Some(share) = self.shares.get_mut(service) else {
            return;
        };

        // A deferred run holds no slot.
        if share.deferred.remove(&run.number).is_some() {
            return;
        }
        if let Some((number, id)) = share.deferred.pop_first() {
            self.ready.push_back((id, number));
            return;
        }
        share.admitted -= 1;
        if share.admitted == 0 {
            self.shares.remove(service);
        }
    }
}

impl RunQueue {
    pub(super) fn new(limits: &Limits) -> Self {
        let max_programs = limits.max_programs.min(limits.max_runs);
        Self {
            // In the order of `RunClass`: light, then heavy.
            queues: [limits.max_runs, max_programs].map(ClassQueue::new),
            runs: BTreeMap::new(),
            max_len: limits.max_checks,
            last_number: 0,
        }
    }

    /// Queues a run of a check of `service`, or of the node. Returns `false` if the queue is full.
    pub(super) fn push(
        &mut self,
        id: &CheckId,
        service: Option<&ServiceName>,
        class: RunClass,
        due: Instant,
    ) -> bool {
        if self.queue(class).ready.len() >= self.max_len {
            return false;
        }
        // An earlier run must give up its slot.
        self.cancel(id);

        self.last_number += 1;
        let run =
            Run { number: self.last_number, due, class, service: service.cloned(), started: None };
        self.queue(class).add(id.clone(), &run);
        self.runs.insert(id.clone(), run);
        true
    }

    /// Takes the next run that has not been cancelled.
    pub(super) fn pop(&mut self, class: RunClass) -> Option<ScheduledRun> {
        loop {
            let (id, number) = self.queue(class).ready.pop_front()?;
            // Cancelled runs stay in the queue, and are skipped here.
            let Some(run) = self.runs.get_mut(&id).filter(|run| run.number == number) else {
                continue;
            };
            let stop = CancellationToken::new();
            // Removing the entry from `runs` drops this guard, which cancels the run.
            run.started = Some(stop.clone().drop_guard());
            let due = run.due;
            return Some(ScheduledRun { id, number, due, stop });
        }
    }

    /// Records that a run has finished. Returns whether it was the check's current run.
    pub(super) fn finish(&mut self, id: &CheckId, number: u64) -> bool {
        let is_current = self.runs.get(id).is_some_and(|run| run.number == number);
        if is_current {
            // There is nothing left to stop; this forgets the run and frees its slot.
            self.cancel(id);
        }
        is_current
    }

    /// Cancels the check's run, if it has one.
    pub(super) fn cancel(&mut self, id: &CheckId) {
        if let Some(run) = self.runs.remove(id) {
            self.queue(run.class).release(&run);
        }
    }

    /// Returns whether [`RunQueue::pop`] may find a run to start. Deferred runs do not count, but
    /// cancelled runs that `pop` has not skipped yet do.
    pub(super) fn has_queued(&self, class: RunClass) -> bool {
        !self.queues[class as usize].ready.is_empty()
    }

    fn queue(&mut self, class: RunClass) -> &mut ClassQueue {
        &mut self.queues[class as usize]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use herald_runtime::clock;

    fn id(text: &str) -> CheckId {
        text.parse().unwrap()
    }

    /// Returns a queue in which one service may have two light runs.
    fn queue_of(max_checks: usize) -> RunQueue {
        RunQueue::new(&Limits {
            max_checks,
            max_runs: 2 * SERVICE_SHARE_DIVISOR,
            ..Limits::default()
        })
    }

    /// Starts all light runs that are ready, and returns their check IDs.
    fn start_all(queue: &mut RunQueue) -> Vec<String> {
        let runs = std::iter::from_fn(|| queue.pop(RunClass::Light));
        runs.map(|run| run.id.to_string()).collect()
    }

    #[test]
    fn runs_beyond_the_share_of_a_service_wait_for_that_service_alone() {
        let mut queue = queue_of(10);
        let slow: ServiceName = "slow".parse().unwrap();
        let web: ServiceName = "web".parse().unwrap();
        for name in ["a", "b", "c", "d", "e"] {
            assert!(queue.push(&id(name), Some(&slow), RunClass::Light, clock::now()));
        }
        assert!(queue.push(&id("w"), Some(&web), RunClass::Light, clock::now()));
        assert_eq!(start_all(&mut queue), ["a", "b", "w"]);

        // Cancelling `c` or `w` frees no slot of `slow`: `c` is deferred, and `w` belongs to `web`.
        queue.cancel(&id("c"));
        queue.cancel(&id("w"));
        assert!(!queue.has_queued(RunClass::Light));

        // `a` frees a slot, which goes to the oldest deferred run that is left.
        queue.cancel(&id("a"));
        assert_eq!(start_all(&mut queue), ["d"]);

        for name in ["b", "d", "e"] {
            queue.cancel(&id(name));
        }
        assert!(queue.queue(RunClass::Light).shares.is_empty());
    }

    #[test]
    fn runs_start_in_fifo_order() {
        let mut queue = queue_of(10);
        let now = clock::now();
        for name in ["b", "a"] {
            assert!(queue.push(&id(name), None, RunClass::Light, now));
        }
        assert!(queue.push(&id("program"), None, RunClass::Heavy, now));

        let mut light = || queue.pop(RunClass::Light).map(|run| run.id.to_string());
        assert_eq!(light().as_deref(), Some("b"));
        assert_eq!(light().as_deref(), Some("a"));
        assert_eq!(light(), None);
        assert!(queue.has_queued(RunClass::Heavy));
    }

    #[test]
    fn cancelled_run_does_not_start_and_its_result_is_ignored() {
        let mut queue = queue_of(10);
        let now = clock::now();
        queue.push(&id("a"), None, RunClass::Light, now);
        queue.cancel(&id("a"));
        queue.push(&id("a"), None, RunClass::Light, now);
        let run = queue.pop(RunClass::Light).unwrap();
        assert!(queue.pop(RunClass::Light).is_none());

        queue.cancel(&id("a"));
        assert!(run.stop.is_cancelled());
        assert!(!queue.finish(&id("a"), run.number));
    }

    #[test]
    fn full_queue_rejects_runs() {
        let mut queue = queue_of(1);
        let now = clock::now();
        assert!(queue.push(&id("a"), None, RunClass::Light, now));
        assert!(!queue.push(&id("b"), None, RunClass::Light, now));
        assert!(queue.push(&id("b"), None, RunClass::Heavy, now));
    }
}
