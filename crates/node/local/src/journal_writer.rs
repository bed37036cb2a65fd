//! Writes the journal, the agent's on-disk record of its registrations and check results.
//! Registrations are written and synced to disk before they are applied. Other changes, such as
//! check results, take effect first and are written within a second (a deferred write).
//!
//! One task owns the files. Changes that queue up during a write are batched into the next write.
//! Each change is first planned, that is, validated and turned into journal records, so that an
//! invalid change is rejected without a write. The records of the batch are then written and synced
//! together, and the changes are applied in arrival order. If the write fails, none is applied.
//!
//! TTL reports (updates of TTL checks) take effect immediately, even if the disk is slow or
//! failing. Reports that arrive during a write are batched into the next write, and their responses
//! wait for that write.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinError;
use tokio_util::sync::CancellationToken;

use herald_api::{ProblemKind, Problems};
use herald_runtime::clock;
use herald_runtime::conn_limit::quota::Reservation;
use herald_runtime::metrics::{Metrics, metrics};
use herald_runtime::retry::FailureLog;
use herald_runtime::task::{Tasks, named, spawn_blocking};
use herald_types::TokenSecret;

use super::Shared;
use super::change::{Change, Rejection};
use super::core::Core;
use super::error::{ChangeError, PersistError};
use super::journal::{FileError, JournalFiles, Record};

/// Maximum number of changes queued for the disk.
pub(super) const MAX_QUEUED_CHANGES: usize = 4_096;
/// Maximum total size of the queued changes, as [`Change::estimate_bytes`] estimates it. Their
/// actual memory use is higher, because each change is held in memory twice.
pub(super) const MAX_BACKLOG_BYTES: usize = 32 << 20;
/// Maximum number of changes per write.
const MAX_BATCH_LEN: usize = 512;
/// Maximum delay before check results are written.
const FLUSH_DELAY: Duration = Duration::from_secs(1);
/// How often the disk is tried again after it has rejected a registration.
const PROBE_INTERVAL: Duration = Duration::from_secs(30);
/// The source of this task's entry in the agent's list of problems.
const PROBLEM_SOURCE: &str = "journal";

/// A change that waits for the journal.
pub(super) struct QueuedChange {
    pub(super) change: Change,
    /// The token of the caller who has made it.
    pub(super) author: Option<TokenSecret>,
    /// The change's share of [`MAX_BACKLOG_BYTES`]. It is held here rather than by the caller,
    /// because the change stays queued if the caller is cancelled.
    pub(super) reservation: Reservation,
    /// Receives the result. On success, this is the generation (the sequence number of the change)
    /// that the catalog sync must reach, or `None` if nothing needs to be synced.
    pub(super) reply: oneshot::Sender<Result<Option<u64>, ChangeError<Rejection>>>,
}

/// The planned changes of a batch. Both lists have one element for each change, in order.
#[derive(Default)]
struct BatchPlan {
    /// The records of each change, which form one line of the journal; empty for a rejected change.
    lines: Vec<Vec<Record>>,
    /// Why each change is rejected, if it is.
    rejections: Vec<Option<Rejection>>,
}

/// A write to the journal failed. A retry is safe.
#[derive(Debug, thiserror::Error)]
enum WriteError {
    #[error(transparent)]
    File(#[from] FileError),
    /// The blocking task panicked or was cancelled.
    #[error(transparent)]
    Task(#[from] JoinError),
}

metrics! {
    /// Metrics of journal writes.
    pub(super) struct JournalMetrics {
        writes: Counter = "local_journal_writes",
            "Number of times that registrations were written to the journal on disk";
        failures: Counter = "local_journal_failures",
            "Number of failed writes to the on-disk journal of this agent's registrations";
    }
}

/// The task that writes the journal.
#[derive(Debug)]
pub(super) struct JournalWriter {
    shared: Arc<Shared>,
    files: Arc<Mutex<JournalFiles>>,
    metrics: JournalMetrics,
    problems: Problems,
    /// Tracks the failures of deferred writes. A deferred write persists changes that are already in
    /// effect, such as check results.
    failure_log: FailureLog,
}

impl JournalWriter {
    /// Spawns the task, and returns its queue.
    pub(super) fn start(
        shared: Arc<Shared>,
        files: JournalFiles,
        problems: Problems,
        metrics: &Metrics,
        tasks: &Tasks,
    ) -> mpsc::Sender<QueuedChange> {
        let (sender, queue) = mpsc::channel(MAX_QUEUED_CHANGES);
        let writer = Self {
            shared,
            files: Arc::new(Mutex::new(files)),
            metrics: JournalMetrics::new(metrics),
            problems,
            failure_log: FailureLog::default(),
        };
        tasks.spawn_draining(named("journal", writer.run(queue, tasks.stopping())));
        sender
    }

    /// Runs until the agent stops, then flushes the deferred changes.
    async fn run(mut self, mut queue: mpsc::Receiver<QueuedChange>, stopping: CancellationToken) {
        // When the next deferred write is due; `None` if none is scheduled.
        let mut flush_at = None;
        let mut probe_at = None;
        loop {
            tokio::select! {
                Some(first) = queue.recv() => {
                    let mut batch = vec![first];
                    while batch.len() < MAX_BATCH_LEN
                        && let Ok(next) = queue.try_recv()
                    {
                        batch.push(next);
                    }
                    if self.commit_batch(batch).await.is_err() {
                        probe_at = Some(clock::now() + PROBE_INTERVAL);
                    }
                }
                // Only a write ends the problem, and the rejected caller may never try again.
                () = super::sleep_until(probe_at) => {
                    let snapshot = self.shared.core().all_registrations();
                    let probed = self.write(|files| files.rewrite_registrations(snapshot)).await;
                    probe_at = probed.is_err().then(|| clock::now() + PROBE_INTERVAL);
                }
                // A TTL report is waiting: write at once, and retry later if that fails.
                () = self.shared.report_wake.notified() => {
                    let states_written = self.write_states().await;
                    self.record_outcome(states_written);
                    if self.failure_log.is_failing() {
                        flush_at.get_or_insert_with(|| clock::now() + FLUSH_DELAY);
                    }
                }
                // Some other change is unsaved: schedule a deferred write.
                () = self.shared.journal_wake.notified() => {
                    flush_at.get_or_insert_with(|| clock::now() + FLUSH_DELAY);
                }
                () = super::sleep_until(flush_at) => {
                    self.flush_deferred().await;
                    flush_at = self.failure_log.is_failing().then(|| clock::now() + FLUSH_DELAY);
                }
                () = stopping.cancelled() => break,
            }
        }
        self.flush_deferred().await;
    }

    /// Writes a batch of changes, applies them, and replies to their callers.
    async fn commit_batch(&self, batch: Vec<QueuedChange>) -> Result<(), PersistError> {
        let BatchPlan { lines, rejections } = self.plan_batch(&batch);
        let records: Vec<Record> = lines.iter().flatten().cloned().collect();
        let write_result = if records.is_empty() { Ok(()) } else { self.write_batch(lines).await };

        for (queued, rejection) in batch.into_iter().zip(rejections) {
            drop(queued.reservation);
            let outcome = match (rejection, &write_result) {
                (Some(rejection), _) => Err(ChangeError::Rejected(rejection)),
                (None, Err(error)) => Err(ChangeError::Persist(error.clone())),
                (None, Ok(())) => {
                    // All changes were planned against the state before the batch, so an earlier
                    // change of the batch may still cause this one to be rejected.
                    let apply = |core: &mut Core, now| {
                        core.with_author(queued.author, |core| queued.change.apply(core, now))
                    };
                    let changed = self.shared.change(apply);
                    match changed.result {
                        Ok(()) => Ok(changed.generation),
                        Err(rejection) => Err(ChangeError::Rejected(rejection)),
                    }
                }
            };
            // The caller may have been cancelled; the change remains in effect.
            drop(queued.reply.send(outcome));
        }

        // If a written record does not match the state after the batch has been applied, schedule a
        // deferred write to correct it.
        if write_result.is_ok() {
            self.shared.core().reconcile_written(&records);
        }
        write_result
    }

    /// Plans all changes of a batch against the same state.
    fn plan_batch(&self, batch: &[QueuedChange]) -> BatchPlan {
        let core = self.shared.core();
        let mut plan = BatchPlan::default();
        for queued in batch {
            match queued.change.plan(&core) {
                Ok(records) => {
                    plan.lines.push(records);
                    plan.rejections.push(None);
                }
                Err(rejection) => {
                    plan.lines.push(Vec::new());
                    plan.rejections.push(Some(rejection));
                }
            }
        }
        plan
    }

    /// Writes the records of a batch. A failure is logged and counted.
    async fn write_batch(&self, lines: Vec<Vec<Record>>) -> Result<(), PersistError> {
        self.metrics.writes.inc();
        if let Err(error) = self.append_registrations(lines).await {
            self.metrics.failures.inc();
            tracing::error!("rejecting registrations, cannot write the journal: {error}");
            self.report_problem(&error);
            return Err(PersistError::Disk { reason: error.to_string() });
        }
        Ok(())
    }

    /// Writes the deferred changes. Afterwards, `failure_log` says whether a retry is needed.
    async fn flush_deferred(&mut self) {
        let registrations = self.shared.core().take_registrations();
        let mut registrations_written = Ok(());
        if !registrations.is_empty() {
            registrations_written = self.append_registrations(vec![registrations.clone()]).await;
            if registrations_written.is_err() {
                self.shared.core().mark_unsaved(&registrations);
            }
        }

        let states_written = self.write_states().await;
        self.record_outcome(registrations_written.and(states_written));
    }

    /// Writes the check states (status and output) and notifies the TTL reports that wait for them.
    async fn write_states(&self) -> Result<(), WriteError> {
        let now = clock::now();
        let wall_time = clock::since_epoch();
        let states = self.shared.core().take_states(now, wall_time);
        if !states.records.is_empty()
            && let Err(error) = self.append_states(states.records.clone()).await
        {
            self.shared.core().mark_unsaved(&states.records);
            return Err(error);
        }
        self.shared.persisted_states.send_replace(states.change_count);
        Ok(())
    }

    /// Records whether a deferred write failed. Logs only the first failure and the recovery.
    fn record_outcome(&mut self, written: Result<(), WriteError>) {
        match written {
            Ok(()) => {
                self.failure_log.succeeded(|| tracing::info!("check states are persisted again"));
            }
            Err(error) => {
                self.metrics.failures.inc();
                self.report_problem(&error);
                self.failure_log.failed(|| {
                    tracing::error!("cannot persist check states, will retry: {error}");
                });
            }
        }
    }

    /// Reports a problem, which ends with the next write that succeeds.
    fn report_problem(&self, error: &WriteError) {
        let text = format!("its last write of a registration or a check state has failed: {error}");
        self.problems.set(PROBLEM_SOURCE, [ProblemKind::Disk.problem(&text)]);
    }

    /// Appends the records of each change. The journal may rewrite the whole file instead of
    /// appending; `snapshot` then supplies all current registrations.
    async fn append_registrations(
        &self,
        registrations: Vec<Vec<Record>>,
    ) -> Result<(), WriteError> {
        let shared = Arc::clone(&self.shared);
        let snapshot = move || shared.core().all_registrations();
        self.write(move |files| files.append_registrations(registrations, snapshot)).await
    }

    async fn append_states(&self, states: Vec<Record>) -> Result<(), WriteError> {
        let shared = Arc::clone(&self.shared);
        let snapshot = move || {
            let now = clock::now();
            let wall_time = clock::since_epoch();
            shared.core().all_states(now, wall_time)
        };
        self.write(move |files| files.append_states(states, snapshot)).await
    }

    /// Runs a write on a blocking thread.
    async fn write(
        &self,
        write: impl FnOnce(&mut JournalFiles) -> Result<(), FileError> + Send + 'static,
    ) -> Result<(), WriteError> {
        let files = Arc::clone(&self.files);
        spawn_blocking(move || write(&mut files.lock())).await??;
        self.problems.set(PROBLEM_SOURCE, None);
        Ok(())
    }
}
