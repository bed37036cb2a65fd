//! Stores the Raft log and the vote, on disk or in memory.
//!
//! The submodule `window` holds the in-memory state of the log, `disk` stores the log in
//! append-only files (`segments`), and `writer` moves changes from memory to the disk. `record` and
//! `metadata` define the on-disk format. Entries are readable as soon as they are accepted, and
//! acknowledged once they are durable. The segments record the commit index with a delay, so the
//! submodule `committed` also writes it to a separate file at once.
//!
//! **Invariant**: everything acknowledged survives a power failure.
//! **Invariant**: a read returns what was written, or an error.

mod committed;
mod dir_lock;
mod disk;
mod error;
mod metadata;
mod record;
mod segments;
mod status;
#[cfg(test)]
mod tests;
mod window;
mod write_times;
mod writer;

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, Stream, StreamExt, TryStreamExt};
use openraft::alias::LeaderIdOf;
use openraft::errors::LeaderChanged;
use openraft::storage::{
    IOFlushed, LeaderBoundedStreamError, LeaderBoundedStreamResult, RaftLogReader, RaftLogStorage,
};
use openraft::{LogState, OptionalSend};
use tokio::sync::{oneshot, watch};

use herald_runtime::task::{Tasks, spawn_blocking, thread_runtime};

use self::disk::Disk;
use self::metadata::{LogChange, LogMetadata, MetadataUpdate};
use self::window::Window;
use self::writer::{FoundEntries, Shared, Waiter};
use super::RecoveryProof;
use super::lease::Lease;
use super::types::{Entry, LogId, LogPosition, ServerId, Types, Vote};

pub(super) use self::dir_lock::DirLock;
pub(crate) use self::error::OpenError;
pub(super) use self::error::remedy;
pub(super) use self::status::{LogStatus, is_disk_full};

/// Maximum bytes of recent entries cached in memory, for followers that are close behind.
const MAX_RECENT_BYTES: usize = 16 << 20;
/// Maximum bytes of the log in one read, and so in one message to another server.
const MAX_READ_BYTES: usize = 1 << 20;

/// A server's Raft log. Clones share it, and its files are closed once all are dropped.
#[derive(Clone, derive_more::Debug)]
#[debug("LogStore {{ last: {:?}, .. }}", self.last_log_id())]
pub(crate) struct LogStore {
    handle: Arc<Handle>,
    lease: Arc<Lease>,
}

/// Shared by the clones of a `LogStore`. Tells the writer thread to close the log when the last
/// clone is dropped.
struct Handle(Arc<Shared>);

impl Drop for Handle {
    fn drop(&mut self) {
        self.0.request_close();
    }
}

impl LogStore {
    /// Opens or creates the log in `directory`, or an in-memory log if that is `None`. Blocks while
    /// it reads and verifies the whole log. Must be called inside a Tokio runtime.
    ///
    /// # Errors
    /// [`OpenError`].
    pub(crate) fn open(directory: Option<&Path>, tasks: &Tasks) -> Result<Self, OpenError> {
        let dir_lock = directory.map(DirLock::acquire).transpose()?;
        Self::open_locked(dir_lock, tasks)
    }

    /// Opens the log in a directory that is already locked. Locking it beforehand lets the caller
    /// read other files in the directory while the log is being opened.
    ///
    /// # Errors
    /// [`OpenError`].
    pub(super) fn open_locked(dir_lock: Option<DirLock>, tasks: &Tasks) -> Result<Self, OpenError> {
        Self::open_with_cache_size(dir_lock, MAX_RECENT_BYTES, tasks)
    }

    /// Like `open_locked`, caching at most `max_recent_bytes` of recent entries in memory.
    fn open_with_cache_size(
        dir_lock: Option<DirLock>,
        max_recent_bytes: usize,
        tasks: &Tasks,
    ) -> Result<Self, OpenError> {
        let shared = match dir_lock {
            None => {
                let window = Window::new(LogMetadata::default(), None);
                Arc::new(Shared::new(window, None))
            }
            Some(dir_lock) => {
                let (disk, window) = Disk::open(dir_lock, max_recent_bytes)?;
                let shared = Arc::new(Shared::new(window, Some(disk)));
                spawn_writer(&shared, tasks)?;
                shared
            }
        };
        let handle = Arc::new(Handle(shared));
        Ok(Self { handle, lease: Arc::default() })
    }

    /// Returns a function that makes the next write start a new segment, if the last one is large.
    /// Space is freed only in whole segments, so this lets a purge of the entries so far free
    /// theirs. Unlike a clone of the `LogStore`, the function does not keep the log open.
    pub(super) fn end_segment_fn(&self) -> impl Fn() + Send + use<> {
        let shared = Arc::clone(&self.handle.0);
        move || shared.request_segment()
    }

    /// Returns the leader's lease, which ends whenever this log stores a vote.
    pub(super) fn lease(&self) -> Arc<Lease> {
        Arc::clone(&self.lease)
    }

    /// Subscribes to the log's status. The first failed write closes the log and stops Raft, unless
    /// the disk is merely full. Once the status is `Failed` or `Closed`, the log may be reopened.
    pub(super) fn subscribe_status(&self) -> watch::Receiver<LogStatus> {
        self.shared().subscribe_status()
    }

    /// Returns how long a write takes if the disk is slow, and otherwise `None`.
    pub(super) fn slow_write(&self) -> Option<Duration> {
        self.shared().slow_write()
    }

    /// Returns whether a write is in flight, or waits for space.
    pub(super) fn is_waiting_for_disk(&self) -> bool {
        self.shared().is_waiting_for_disk()
    }

    /// Returns whether the log has ever had an entry, even one that has since been purged.
    ///
    /// A vote alone does not count, since the candidate need not belong to any cluster. A server
    /// without entries holds no data that a cluster could lose, so any cluster may add it.
    /// `network::inbound::VotedCluster` keeps such a server from helping to bootstrap two clusters
    /// at once.
    pub(super) fn is_initialized(&self) -> bool {
        self.last_log_id().is_some()
    }

    /// Returns whether the log has every entry that this server has ever acknowledged.
    pub(super) fn is_complete(&self) -> bool {
        self.shared().with_window(|log| log.metadata.is_complete)
    }

    /// Records that the log is complete, returning once that is durable.
    ///
    /// # Errors
    /// The disk fails, or has failed.
    pub(super) async fn set_complete(&self) -> io::Result<()> {
        let update = MetadataUpdate::Complete(true);
        self.shared().set_metadata(update).await
    }

    /// Returns the proofs of the latest recoveries that have led to this cluster.
    pub(super) fn recovery_proofs(&self) -> Vec<RecoveryProof> {
        self.shared().with_window(|log| log.metadata.recovery_proofs.clone())
    }

    /// Persists the proofs of the latest recoveries, returning once they are durable.
    ///
    /// # Errors
    /// The disk fails, or has failed.
    pub(super) async fn set_recovery_proofs(&self, proofs: Vec<RecoveryProof>) -> io::Result<()> {
        let update = MetadataUpdate::RecoveryProofs(proofs);
        self.shared().set_metadata(update).await
    }

    /// Returns whether a recovery has replaced this cluster, without this server.
    pub(super) fn is_left_out(&self) -> bool {
        self.shared().with_window(|log| log.metadata.is_left_out)
    }

    /// Persists whether a recovery has left this server out, returning once that is durable.
    ///
    /// # Errors
    /// The disk fails, or has failed.
    pub(super) async fn set_left_out(&self, is_left_out: bool) -> io::Result<()> {
        let update = MetadataUpdate::LeftOut(is_left_out);
        self.shared().set_metadata(update).await
    }

    /// Closes the log. Queued changes are written first.
    pub(super) fn close(&self) {
        self.shared().request_close();
    }

    /// Makes the next write fail, as a broken disk would.
    #[cfg(test)]
    pub(super) fn fail_next_write(&self) {
        self.shared().fail_next_write();
    }

    /// Returns the current term and the index of the last entry.
    pub(super) fn position(&self) -> LogPosition {
        self.shared().with_window(|log| {
            let term = log.metadata.vote.map_or(0, |vote| vote.leader_id.term);
            let index = log.last.map_or(0, |last| last.index);
            LogPosition { term, index }
        })
    }

    /// Returns the leader, according to this server's vote.
    pub(super) fn leader(&self) -> Option<ServerId> {
        let vote = self.shared().with_window(|log| log.metadata.vote);
        // A committed vote is one that a majority granted, so its candidate is the leader.
        vote.filter(|vote| vote.committed).map(|vote| vote.leader_id.node_id)
    }

    /// Returns the id of this server's cluster.
    pub(super) fn cluster_id(&self) -> Option<u128> {
        self.shared().with_window(|log| log.metadata.cluster)
    }

    /// Persists the cluster id, returning once it is durable.
    ///
    /// # Errors
    /// The disk fails, or has failed.
    pub(super) async fn set_cluster_id(&self, cluster: u128) -> io::Result<()> {
        let update = MetadataUpdate::Cluster(cluster);
        self.shared().set_metadata(update).await
    }

    /// Returns whether `directory` contains a log.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub(super) fn exists_in(directory: &Path) -> io::Result<bool> {
        let has = |name| herald_runtime::fs::exists(directory.join(name));
        Ok(has(record::SEGMENTS)? || has(dir_lock::OLD_LOG_FILE)?)
    }

    /// Returns the id of the last entry.
    pub(super) fn last_log_id(&self) -> Option<LogId> {
        self.shared().with_window(|log| log.last)
    }

    /// Appends an entry, returning once it is durable.
    ///
    /// # Errors
    /// The disk fails, or has failed.
    pub(super) async fn append_durably(&self, entry: Entry) -> io::Result<()> {
        let (sender, durable) = oneshot::channel();
        let waiter = Waiter::Durable(sender);
        self.shared().append(vec![entry], waiter).await?;
        durable.await.map_err(io::Error::other)?
    }

    /// Returns the server that owns this log.
    pub(super) fn owner(&self) -> Option<ServerId> {
        self.shared().with_window(|log| log.metadata.owner)
    }

    /// Persists the log's owner, returning once it is durable.
    ///
    /// # Errors
    /// The disk fails, or has failed.
    pub(super) async fn set_owner(&self, owner: ServerId) -> io::Result<()> {
        let update = MetadataUpdate::Owner(owner);
        self.shared().set_metadata(update).await
    }

    fn shared(&self) -> &Shared {
        &self.handle.0
    }

    /// Returns the available entries from the start of `range`, up to `max_bytes`.
    async fn entries(&self, range: Range<u64>, max_bytes: usize) -> io::Result<Vec<Entry>> {
        let FoundEntries { on_disk, recent } = self.shared().find(&range, max_bytes)?;
        let Some(uncached) = on_disk else {
            return Ok(recent);
        };
        // Disk reads can be slow, and must not block the runtime.
        let read = spawn_blocking(move || uncached.entries());
        let mut entries = read.await.map_err(io::Error::other)??;
        // The cached entries follow those that were only on disk.
        entries.extend(recent);
        Ok(entries)
    }

    /// Streams the entries in `range`, which are read in chunks. `validate` runs after each read.
    /// If it fails, the stream returns its error instead of that chunk.
    fn stream_chunks<'a, E: From<io::Error> + Send + 'a>(
        &'a self,
        range: Range<u64>,
        validate: impl Fn(&Self) -> Result<(), E> + Send + 'a,
    ) -> impl Stream<Item = Result<Entry, E>> + Send + 'a {
        let chunks = stream::try_unfold((range, validate), move |(range, validate)| async move {
            let entries = self.entries(range.clone(), MAX_READ_BYTES).await?;
            validate(self)?;
            let Some(last) = entries.last() else {
                // An empty chunk ends the stream.
                return Ok::<_, E>(None);
            };
            let remaining = last.log_id.index + 1..range.end;
            let chunk = stream::iter(entries).map(Ok::<_, E>);
            Ok(Some((chunk, (remaining, validate))))
        });
        Box::pin(chunks.try_flatten())
    }
}

impl RaftLogReader<Types> for LogStore {
    async fn try_get_log_entries<R>(&mut self, range: R) -> io::Result<Vec<Entry>>
    where
        R: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        self.entries(half_open(&range), usize::MAX).await
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        self.entries(start..end, MAX_READ_BYTES).await
    }

    async fn entries_stream<R>(
        &mut self,
        range: R,
    ) -> impl Stream<Item = io::Result<Entry>> + OptionalSend
    where
        R: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        self.stream_chunks(half_open(&range), |_| Ok(()))
    }

    async fn leader_bounded_stream<R>(
        &mut self,
        leader: LeaderIdOf<Types>,
        range: R,
    ) -> impl Stream<Item = LeaderBoundedStreamResult<Types>> + OptionalSend
    where
        R: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        // The stream must return entries only from the log as it was under `leader`. Checking the
        // vote after each chunk is enough for that, because the vote changes before any of that
        // leader's entries are truncated.
        self.stream_chunks(half_open(&range), move |log: &Self| {
            match log.shared().with_window(|log| log.metadata.vote) {
                Some(vote) if vote.committed && vote.leader_id == leader => Ok(()),
                vote => {
                    let changed = LeaderChanged::new(leader, vote);
                    Err(LeaderBoundedStreamError::LeaderChanged(changed))
                }
            }
        })
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.shared().with_window(|log| log.metadata.vote))
    }
}

impl RaftLogStorage<Types> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        Ok(self.shared().with_window(|log| LogState {
            last_purged_log_id: log.metadata.purged,
            last_log_id: log.last,
        }))
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        // This vote may help to elect another leader, so reads under the lease must stop first.
        self.lease.revoke();
        let update = MetadataUpdate::Vote(*vote);
        self.shared().set_metadata(update).await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        match committed {
            Some(id) => self.shared().set_committed(id),
            None => Ok(()),
        }
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.shared().with_window(Window::committed))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries = entries.into_iter().collect();
        let waiter = Waiter::Flushed(callback);
        self.shared().append(entries, waiter).await
    }

    async fn truncate_after(&mut self, last_kept: Option<LogId>) -> io::Result<()> {
        // This does not wait for the disk: changes are written in order, so the truncation is
        // durable before any later change is acknowledged.
        self.shared().modify(Waiter::Nobody, |log| {
            let first_removed = log.truncate(last_kept);
            Some(LogChange::Truncate(first_removed))
        })
    }

    async fn purge(&mut self, last_purged: LogId) -> io::Result<()> {
        self.shared().modify(Waiter::Nobody, |log| {
            let has_purged = log.purge(last_purged);
            has_purged.then_some(LogChange::Metadata(MetadataUpdate::Purged(last_purged)))
        })
    }
}

/// Spawns the writer thread of an on-disk log.
fn spawn_writer(shared: &Arc<Shared>, tasks: &Tasks) -> Result<(), OpenError> {
    let writer = Arc::clone(shared);
    let writing = async move { writer.run_writer().await };
    tasks.spawn_on_thread("herald-log", thread_runtime(), writing).map_err(OpenError::Thread)?;

    // Notify the writer of shutdown, so that it stops waiting for disk space.
    let stopping = tasks.stopping();
    let log = Arc::clone(shared);
    tasks.spawn_draining(async move {
        let mut status = log.subscribe_status();
        tokio::select! {
            () = stopping.cancelled() => log.begin_shutdown(),
            _ = status.wait_for(LogStatus::is_terminal) => {}
        }
    });
    Ok(())
}

/// Converts `range` to a half-open range.
fn half_open(range: &impl RangeBounds<u64>) -> Range<u64> {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(before) => before.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(last) => last.saturating_add(1),
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    // An inverted range becomes an empty one.
    start..end.max(start)
}

/// Decodes an entry and encodes it again, both without the checksum, for `fuzz/`.
#[cfg(fuzzing)]
pub fn reencode_entry(body: &[u8]) -> Option<Vec<u8>> {
    // Any index will do as the key, as long as `decode_entry` gets the same one.
    let key = 1_u64.to_be_bytes();
    let entry = record::decode_entry(1, &crate::codec::add_checksum(&key, body.to_vec())).ok()?;
    let encoded = record::encode_entry(&entry);
    Some(crate::codec::verify_checksum(&key, &encoded).ok()?.to_vec())
}
