//! The queue of check runs that are due or in flight. A run is one execution of a check.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};

use herald_types::CheckId;

use super::definition::CheckDefinition;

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
/// **Invariant**: a queue never exceeds the length given at construction. If it is full, the run is
/// skipped until the check is next due.
#[derive(Debug, Default)]
pub(super) struct RunQueue {
    /// The check ID and run number of each waiting run, indexed by `RunClass as usize`.
    queues: [VecDeque<(CheckId, u64)>; 2],
    runs: BTreeMap<CheckId, Run>,
    max_len: usize,
    last_number: u64,
}

#[derive(Debug)]
struct Run {
    number: u64,
    due: Instant,
    /// Cancels the run when dropped; `None` while it is queued.
    started: Option<DropGuard>,
}

impl RunQueue {
    pub(super) fn new(max_len: usize) -> Self {
        Self {
            max_len,
            ..Self::default()
        }
    }

    /// Queues a run. Returns `false` if the queue is full.
    pub(super) fn push(&mut self, id: &CheckId, class: RunClass, due: Instant) -> bool {
        if self.queue(class).len() >= self.max_len {
            return false;
        }
        self.last_number += 1;
        let number = self.last_number;
        self.queue(class).push_back((id.clone(), number));
        let run = Run {
            number,
            due,
            started: None,
        };
        self.runs.insert(id.clone(), run);
        true
    }

    /// Takes the next run that has not been cancelled.
    pub(super) fn pop(&mut self, class: RunClass) -> Option<ScheduledRun> {
        loop {
            let (id, number) = self.queue(class).pop_front()?;
            // Cancelled runs stay in the queue, and are skipped here.
            let Some(run) = self.runs.get_mut(&id).filter(|run| run.number == number) else {
                continue;
            };
            let stop = CancellationToken::new();
            // Removing the entry from `runs` drops this guard, which cancels the run.
            run.started = Some(stop.clone().drop_guard());
            let due = run.due;
            return Some(ScheduledRun {
                id,
                number,
                due,
                stop,
            });
        }
    }

    /// Records that a run has finished. Returns whether it was the check's current run.
    pub(super) fn finish(&mut self, id: &CheckId, number: u64) -> bool {
        let is_current = self.runs.get(id).is_some_and(|run| run.number == number);
        if is_current {
            self.cancel(id);
        }
        is_current
    }

    /// Cancels the check's run, if it has one.
    pub(super) fn cancel(&mut self, id: &CheckId) {
        self.runs.remove(id);
    }

    /// Returns whether any runs are queued.
    pub(super) fn has_queued(&self, class: RunClass) -> bool {
        !self.queues[class as usize].is_empty()
    }

    fn queue(&mut self, class: RunClass) -> &mut VecDeque<(CheckId, u64)> {
        &mut self.queues[class as usize]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use herald_base::clock;

    fn id(text: &str) -> CheckId {
        text.parse().unwrap()
    }

    #[test]
    fn runs_start_in_fifo_order() {
        let (mut queue, now) = (RunQueue::new(10), clock::now());
        for name in ["b", "a"] {
            assert!(queue.push(&id(name), RunClass::Light, now));
        }
        assert!(queue.push(&id("program"), RunClass::Heavy, now));
        let mut light = || queue.pop(RunClass::Light).map(|run| run.id.to_string());
        assert_eq!(light().as_deref(), Some("b"));
        assert_eq!(light().as_deref(), Some("a"));
        assert_eq!(light(), None);
        assert!(queue.has_queued(RunClass::Heavy));
    }

    #[test]
    fn cancelled_run_does_not_start_and_its_result_is_ignored() {
        let (mut queue, now) = (RunQueue::new(10), clock::now());
        queue.push(&id("a"), RunClass::Light, now);
        queue.cancel(&id("a"));
        queue.push(&id("a"), RunClass::Light, now);
        let run = queue.pop(RunClass::Light).unwrap();
        assert!(queue.pop(RunClass::Light).is_none());
        queue.cancel(&id("a"));
        assert!(run.stop.is_cancelled());
        assert!(!queue.finish(&id("a"), run.number));
    }

    #[test]
    fn full_queue_rejects_runs() {
        let (mut queue, now) = (RunQueue::new(1), clock::now());
        assert!(queue.push(&id("a"), RunClass::Light, now));
        assert!(!queue.push(&id("b"), RunClass::Light, now));
        assert!(queue.push(&id("b"), RunClass::Heavy, now));
    }
}
