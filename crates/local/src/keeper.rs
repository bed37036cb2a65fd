//! Syncs registrations to the journal before applying them. Other changes, such as check results,
//! are written within a second.
//!
//! One task owns the files. Changes that queue up during a write share the next one. Each is
//! planned first, so that an invalid change is rejected without a write. All plans are then written
//! and synced together, and the changes are applied in arrival order. If the write fails, none is
//! applied.
//!
//! TTL reports take effect immediately, whatever the disk does. Those that arrive during a write
//! share the next one, and their responses wait for it.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use herald_base::clock;
use herald_base::metrics::figures;

use super::Shared;
use super::core::Core;
use super::error::{ChangeError, KeepError};
use super::kept::{FileError, LocalFiles, Record};

/// Maximum number of changes queued for the disk.
pub(super) const WAITING_MAX: usize = 4_096;
/// Maximum total size of the queued changes, as [`weigh`] estimates it. Each is held in memory
/// twice.
pub(super) const MAX_BACKLOG_BYTES: usize = 32 << 20;
/// Maximum number of changes per write.
const TOGETHER_MAX: usize = 512;
/// Maximum delay before check results are written.
const LATENESS: Duration = Duration::from_secs(1);

/// Estimates the memory of a definition from the length of its `Debug` output, which includes all
/// of its strings.
pub(super) fn weigh(definition: &impl std::fmt::Debug) -> usize {
    format!("{definition:?}").len()
}

/// A queued change.
pub(super) trait Change: Send {
    /// Returns the records to persist first; none if the change is rejected.
    fn plan(&mut self, core: &Core) -> Vec<Record>;
    /// Applies the change, unless it was rejected or the write failed, and sends the result to the
    /// caller.
    fn finish(self: Box<Self>, kept: Result<(), KeepError>, shared: &Shared);
}

/// The result of a change, with the generation that the catalog sync must reach.
type ChangeOutcome<T, E> = Result<(T, Option<u64>), ChangeError<E>>;

struct ChangeRequest<P, A, T, E> {
    plan: Option<P>,
    apply: A,
    refused: Option<E>,
    tell: oneshot::Sender<ChangeOutcome<T, E>>,
}

/// Creates a change and the receiver of its result. `plan` must reject whatever `apply` would.
pub(super) fn change<P, A, T, E>(
    plan: P,
    apply: A,
) -> (Box<dyn Change>, oneshot::Receiver<ChangeOutcome<T, E>>)
where
    P: FnOnce(&Core) -> Result<Vec<Record>, E> + Send + 'static,
    A: FnOnce(&mut Core, Instant) -> Result<T, E> + Send + 'static,
    T: Send + 'static,
    E: Send + 'static,
{
    let (tell, told) = oneshot::channel();
    let asked = ChangeRequest {
        plan: Some(plan),
        apply,
        refused: None,
        tell,
    };
    (Box::new(asked), told)
}

impl<P, A, T, E> Change for ChangeRequest<P, A, T, E>
where
    P: FnOnce(&Core) -> Result<Vec<Record>, E> + Send,
    A: FnOnce(&mut Core, Instant) -> Result<T, E> + Send,
    T: Send,
    E: Send,
{
    fn plan(&mut self, core: &Core) -> Vec<Record> {
        match self.plan.take().map(|plan| plan(core)) {
            Some(Ok(records)) => records,
            Some(Err(refused)) => {
                self.refused = Some(refused);
                Vec::new()
            }
            None => Vec::new(),
        }
    }

    fn finish(self: Box<Self>, kept: Result<(), KeepError>, shared: &Shared) {
        let result = match (self.refused, kept) {
            (Some(refused), _) => Err(ChangeError::Refused(refused)),
            (None, Err(error)) => Err(ChangeError::Keep(error)),
            (None, Ok(())) => {
                let (result, generation) = shared.change(self.apply);
                result
                    .map(|result| (result, generation))
                    .map_err(ChangeError::Refused)
            }
        };
        // The caller may have been cancelled; the change remains in effect.
        drop(self.tell.send(result));
    }
}

figures! {
    /// Metrics of journal writes.
    pub(super) struct Counts {
        writes: Counter = "local_kept_writes", "Writes of registrations to the disk";
        failures: Counter = "local_kept_failures", "Writes to the disk that failed";
    }
}

/// The task that writes the journal.
#[derive(Debug)]
pub(super) struct Keeper {
    shared: Arc<Shared>,
    kept: Arc<Mutex<LocalFiles>>,
    counts: Counts,
    /// Whether a failure of deferred writes has been logged and has not yet recovered.
    failing: bool,
}

impl Keeper {
    pub(super) fn new(shared: Arc<Shared>, kept: LocalFiles, counts: Counts) -> Self {
        Self {
            shared,
            kept: Arc::new(Mutex::new(kept)),
            counts,
            failing: false,
        }
    }

    /// Runs until the agent stops, then flushes the deferred changes.
    pub(super) async fn run(
        mut self,
        mut queue: mpsc::Receiver<Box<dyn Change>>,
        stopping: CancellationToken,
    ) {
        let mut write_at = None;
        loop {
            tokio::select! {
                Some(first) = queue.recv() => {
                    let mut together = vec![first];
                    while together.len() < TOGETHER_MAX
                        && let Ok(next) = queue.try_recv()
                    {
                        together.push(next);
                    }
                    self.carry_out(together).await;
                }
                () = self.shared.report_wake.notified() => {
                    let noted = self.write_states().await;
                    if self.fails(noted) {
                        write_at.get_or_insert_with(|| clock::now() + LATENESS);
                    }
                }
                () = self.shared.keep_wake.notified() => {
                    write_at.get_or_insert_with(|| clock::now() + LATENESS);
                }
                () = super::sleep_until(write_at) => {
                    write_at = self.write_late().await.then(|| clock::now() + LATENESS);
                }
                () = stopping.cancelled() => break,
            }
        }
        self.write_late().await;
    }

    async fn carry_out(&mut self, mut changes: Vec<Box<dyn Change>>) {
        let plans: Vec<Vec<Record>> = {
            let core = self.shared.core();
            changes
                .iter_mut()
                .map(|change| change.plan(&core))
                .collect()
        };
        let records: Vec<Record> = plans.iter().flatten().cloned().collect();
        let kept = if records.is_empty() {
            Ok(())
        } else {
            self.counts.writes.inc();
            self.keep(plans).await
        };
        let kept = kept.map_err(|reason| {
            self.counts.failures.inc();
            tracing::error!("rejecting registrations, cannot write the journal: {reason}");
            KeepError::Disk { reason }
        });
        for change in changes {
            change.finish(kept.clone(), &self.shared);
        }
        if kept.is_ok() {
            self.shared.core().settle(&records);
        }
    }

    /// Writes the deferred changes. Returns whether the write must be retried.
    async fn write_late(&mut self) -> bool {
        let registrations = self.shared.core().take_registrations();
        let mut kept = Ok(());
        if !registrations.is_empty() {
            kept = self.keep(vec![registrations.clone()]).await;
            if kept.is_err() {
                self.shared.core().put_back(&registrations);
            }
        }
        let noted = self.write_states().await;
        self.fails(kept.and(noted))
    }

    /// Writes the check states and notifies the TTL reports that wait for them.
    async fn write_states(&self) -> Result<(), String> {
        let (now, wall) = (clock::now(), clock::since_epoch());
        let (states, count) = self.shared.core().take_states(now, wall);
        if !states.is_empty()
            && let Err(reason) = self.note(states.clone()).await
        {
            self.shared.core().put_back(&states);
            return Err(reason);
        }
        self.shared.noted.send_replace(count);
        Ok(())
    }

    /// Returns whether a deferred write failed. Logs only the first failure and the recovery.
    fn fails(&mut self, written: Result<(), String>) -> bool {
        let failed = written.is_err();
        if let Err(reason) = written {
            self.counts.failures.inc();
            if !self.failing {
                tracing::error!("cannot persist check states, will retry: {reason}");
            }
        } else if self.failing {
            tracing::info!("check states are persisted again");
        }
        self.failing = failed;
        failed
    }

    async fn keep(&self, registrations: Vec<Vec<Record>>) -> Result<(), String> {
        let shared = Arc::clone(&self.shared);
        let all = move || shared.core().all_registrations();
        self.write(move |kept| kept.keep(registrations, all)).await
    }

    async fn note(&self, states: Vec<Record>) -> Result<(), String> {
        let shared = Arc::clone(&self.shared);
        let all = move || {
            let (now, wall) = (clock::now(), clock::since_epoch());
            shared.core().all_states(now, wall)
        };
        self.write(move |kept| kept.note(states, all)).await
    }

    /// Runs a write on a blocking thread.
    async fn write(
        &self,
        write: impl FnOnce(&mut LocalFiles) -> Result<(), FileError> + Send + 'static,
    ) -> Result<(), String> {
        let kept = Arc::clone(&self.kept);
        let written = tokio::task::spawn_blocking(move || {
            let mut kept = kept.lock().unwrap_or_else(PoisonError::into_inner);
            write(&mut kept)
        });
        match written.await {
            Ok(written) => written.map_err(|error| error.to_string()),
            Err(error) => Err(error.to_string()),
        }
    }
}
