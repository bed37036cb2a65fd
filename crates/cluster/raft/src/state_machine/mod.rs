//! The Raft state machine: passes committed entries to the store's single writer in batches, and
//! builds and installs snapshots.
//!
//! The submodule `thread` runs the writer on its own thread, since applying is CPU-bound and must
//! not block other tasks. Only small batches of quick commands are applied directly on the Raft
//! thread.
//!
//! Only the log and the snapshots are durable. The state itself is in memory, so on startup
//! `recovery` loads the latest snapshot and applies the log after it.
//!
//! **Invariant**: the changes of a batch are published atomically. The applied index is published
//! after the changes, and the outcomes are returned to the callers last.
//! **Invariant**: an entry that cannot be applied stops Raft on this server, with nothing of its
//! batch published. Reads continue.

pub(super) mod activity;
mod applied_bytes;
mod failure;
mod progress;
mod recovery;
mod thread;

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use activity::Work;
use futures_util::{Stream, StreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, RaftSnapshotBuilder};
use recovery::AppliedPosition;
use thread::{ApplyThread, CommittedEntry};

use herald_runtime::clock;
use herald_runtime::retry::Backoff;
use herald_runtime::task::{Tasks, spawn_blocking};
use herald_store::{State, Writer};
use herald_types::Index;

use super::log_store::is_disk_full;
use super::problem::{Problem, ProblemKind};
use super::snapshots::{
    LoadedSnapshot, SnapshotError, SnapshotImage, SnapshotStore, SnapshotWithMeta, write,
};
use super::types::{ApplyResult, LogId, SnapshotMeta, StoredMembership, Types};

pub(super) use progress::ApplyProgress;
pub(super) use recovery::recover;

/// Maximum entries applied and published together.
const MAX_BATCH_LENGTH: usize = 512;
/// The delays before a failed snapshot operation is retried.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(10));
/// The delays while the disk is full. They grow longer, because each attempt uses disk space that
/// the log needs.
const DISK_FULL_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(300));

/// The store, as openraft's state machine.
#[derive(Debug)]
pub(super) struct StateMachine {
    thread: ApplyThread,
    snapshots: SnapshotStore,
    progress: ApplyProgress,
    applied: Option<LogId>,
    membership: StoredMembership,
}

impl StateMachine {
    /// Starts the apply thread with `writer`, continuing from the recovered `position`.
    ///
    /// # Errors
    /// The thread cannot be spawned.
    pub(super) fn start(
        writer: Writer,
        position: AppliedPosition,
        snapshots: SnapshotStore,
        progress: ApplyProgress,
        tasks: &Tasks,
    ) -> io::Result<Self> {
        progress.applied.send_replace(index_of(position.applied));
        let thread = ApplyThread::start(writer, progress.clone(), tasks)?;
        progress.metrics.commands.inc_by(position.commands);
        *progress.applied_bytes() = position.applied_bytes;
        // The log replayed at startup may already be large enough for a snapshot.
        progress.compaction_check.notify_one();
        Ok(Self {
            thread,
            snapshots,
            progress,
            applied: position.applied,
            membership: position.membership,
        })
    }

    /// Returns the lock that is held while commands are applied.
    #[cfg(test)]
    pub(super) fn applier(&self) -> Arc<parking_lot::Mutex<impl Send + use<>>> {
        Arc::clone(&self.thread.applier)
    }

    async fn apply_batch(
        &mut self,
        batch: Vec<io::Result<EntryResponder<Types>>>,
    ) -> io::Result<()> {
        let mut committed = Vec::with_capacity(batch.len());
        let mut responders = Vec::with_capacity(batch.len());
        let mut last = self.applied;
        let mut membership = None;
        let mut bytes = 0;
        for read in batch {
            let (entry, responder) = read?;
            let command = match entry.payload {
                EntryPayload::Blank => None,
                EntryPayload::Membership(changed) => {
                    membership = Some(StoredMembership::new(Some(entry.log_id), changed));
                    None
                }
                EntryPayload::Normal(proposal) => {
                    bytes += proposal.0.len() as u64;
                    Some(proposal.0)
                }
            };
            last = Some(entry.log_id);
            let index = Index(entry.log_id.index);
            committed.push(CommittedEntry { index, command });
            responders.push(responder);
        }

        // The monitor reports the writer as stuck if it keeps seeing the same first index.
        let first = committed.first().map_or(0, |entry| entry.index.0);
        let _applying = self.progress.activity.begin(Work::Applying(first));
        let outcomes = self.thread.apply(committed).await?;

        // Advance the position only after the batch is applied, so that a snapshot's metadata never
        // names an entry that its state lacks.
        self.applied = last;
        if let Some(membership) = membership {
            self.membership = membership;
        }
        for (responder, outcome) in responders.into_iter().zip(outcomes) {
            // Only entries proposed on this server have a caller waiting.
            if let Some(responder) = responder {
                responder.send(ApplyResult(outcome));
            }
        }

        let is_check_due = self.progress.applied_bytes().add(index_of(last), bytes);
        if is_check_due {
            self.progress.compaction_check.notify_one();
        }
        Ok(())
    }
}

impl RaftStateMachine<Types> for StateMachine {
    type SnapshotData = SnapshotImage;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + Send,
    {
        // Take only what is ready, so that a lone entry never waits for a full batch.
        let mut batches = entries.ready_chunks(MAX_BATCH_LENGTH);
        while let Some(batch) = batches.next().await {
            self.apply_batch(batch).await?;
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder {
            meta: SnapshotMeta {
                last_log_id: self.applied,
                last_membership: self.membership.clone(),
            },
            // The state matches `self.applied`, since no entry is applied while this method runs.
            state: self.thread.state().await,
            snapshots: self.snapshots.clone(),
            progress: self.progress.clone(),
        }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotImage,
    ) -> io::Result<()> {
        // This may take minutes. Mark it, so that the monitor does not report the writer as stuck.
        let _restoring = self.progress.activity.begin(Work::Restoring);

        let snapshots = self.snapshots.clone();
        let expected = meta.clone();
        let image = snapshot.clone();
        let load = move || load_snapshot(&snapshots, &expected, &image);
        // By now the log relies on this snapshot to replace its earlier entries. A corrupt or
        // missing snapshot is therefore fatal, and only other errors are retried.
        let LoadedSnapshot { meta: stored_meta, state } =
            retry(&self.progress, is_corrupt_or_missing, load).await?;

        let snapshots = self.snapshots.clone();
        // Persist before publishing, so that a restart never goes back to an older state.
        let persist = move || snapshots.persist(&stored_meta, snapshot.clone());
        retry(&self.progress, is_corrupt_or_missing, persist).await?;

        let index = index_of(meta.last_log_id);
        self.thread.install(index, state).await?;
        self.applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        // The installed snapshot covers everything so far, so the count of bytes that triggers the
        // next snapshot starts over.
        self.progress.applied_bytes().begin_snapshot();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotWithMeta>> {
        let newest = self.snapshots.latest();
        Ok(newest.map(|(meta, snapshot)| SnapshotWithMeta { meta, snapshot }))
    }
}

/// Writes a snapshot of the state at one instant, while entries continue to be applied.
#[derive(Debug)]
pub(super) struct SnapshotBuilder {
    meta: SnapshotMeta,
    /// `None` if the apply thread has exited.
    state: Option<Arc<State>>,
    snapshots: SnapshotStore,
    progress: ApplyProgress,
}

impl RaftSnapshotBuilder<Types> for SnapshotBuilder {
    type SnapshotData = SnapshotImage;

    async fn build_snapshot(&mut self) -> io::Result<SnapshotWithMeta> {
        let stopped = || io::Error::other("the apply thread has exited");
        let state = self.state.take().ok_or_else(stopped)?;
        let meta = self.meta.clone();
        let snapshots = self.snapshots.clone();
        let progress = self.progress.clone();
        // Restart the count of bytes that triggers the next snapshot. This is slightly inexact: the
        // few bytes applied since the state was captured are counted as part of this snapshot.
        progress.applied_bytes().begin_snapshot();

        let build = move || {
            let start = clock::monotonic();
            snapshots.ensure_disk_space()?;
            let image = write(&meta, &state, snapshots.begin_write()?)?;
            let snapshot = match snapshots.persist(&meta, image.clone()) {
                Ok(snapshot) => snapshot,
                Err(error) => {
                    // Remove the temporary file, or each retry would leave one behind.
                    SnapshotStore::discard(&image);
                    return Err(error);
                }
            };

            let bytes = snapshot.size()?;
            progress.snapshot_bytes.store(bytes, Ordering::Relaxed);
            let seconds = start.elapsed().as_secs_f64();
            progress.metrics.snapshot_seconds.observe(seconds);
            let meta = meta.clone();
            Ok::<_, io::Error>(SnapshotWithMeta { meta, snapshot })
        };
        // The log still has everything that the snapshot would contain, so no failure is fatal.
        retry(&self.progress, |_| false, build).await
    }
}

/// Loads a received snapshot, which must end at the log position of `expected`. Blocks on the disk.
fn load_snapshot(
    snapshots: &SnapshotStore,
    expected: &SnapshotMeta,
    image: &SnapshotImage,
) -> io::Result<LoadedSnapshot> {
    // The handler that received the snapshot has usually read it already, to verify it.
    let loaded = match snapshots.take_verified(expected) {
        Some(loaded) => loaded,
        None => read_snapshot(image)?,
    };
    if loaded.meta.last_log_id != expected.last_log_id {
        let text = "the snapshot's log position does not match its metadata";
        return Err(io::Error::new(ErrorKind::InvalidData, text));
    }
    Ok(loaded)
}

/// Reads `image`, reporting corruption as [`ErrorKind::InvalidData`].
fn read_snapshot(image: &SnapshotImage) -> io::Result<LoadedSnapshot> {
    match image.read() {
        Ok((meta, state)) => Ok(LoadedSnapshot { meta, state }),
        Err(SnapshotError::Open(error)) => Err(error),
        Err(error) => Err(io::Error::new(ErrorKind::InvalidData, error.to_string())),
    }
}

fn is_corrupt_or_missing(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::NotFound)
}

/// Runs blocking `work`, retrying until it succeeds or `is_fatal` returns true for its error. The
/// retries matter because openraft stops permanently on any error that is returned to it.
async fn retry<T: Send + 'static>(
    progress: &ApplyProgress,
    is_fatal: fn(&io::Error) -> bool,
    work: impl Fn() -> io::Result<T> + Send + Sync + 'static,
) -> io::Result<T> {
    let work = Arc::new(work);
    let mut backoff = BACKOFF;
    let mut disk_full_backoff = DISK_FULL_BACKOFF;
    loop {
        let work = Arc::clone(&work);
        let error = match spawn_blocking(move || work()).await? {
            Err(error) if !is_fatal(&error) => error,
            done => {
                progress.problems.resolve(ProblemKind::SnapshotFailed);
                return done;
            }
        };

        progress.metrics.snapshot_failures.inc();
        progress.problems.report(Problem::SnapshotFailed(error.to_string()));
        let delay = if is_disk_full(&error) {
            disk_full_backoff.next_delay()
        } else {
            backoff.next_delay()
        };
        tokio::time::sleep(delay).await;
    }
}

fn index_of(id: Option<LogId>) -> Index {
    Index(id.map_or(0, |id| id.index))
}
