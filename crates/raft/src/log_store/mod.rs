//! The log and the vote, on disk or in memory.
//!
//! `window` is the log as it was accepted, `disk` the file and `writer` the way from one to the
//! other; `record` and `facts` say how it looks there. Entries are readable as soon as they are
//! accepted, and acknowledged once they last. `committed` bridges the time until the log says itself
//! how far it is committed.
//!
//! **Invariant**: whatever was acknowledged is there after the power fails.
//! **Invariant**: what is read is what was written, or an error.

mod claim;
mod committed;
mod condition;
mod disk;
mod error;
mod facts;
mod record;
#[cfg(test)]
mod tests;
mod view;
mod window;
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
use tokio::time::timeout;

use herald_base::task::Tasks;

use self::disk::{Change, Disk};
use self::facts::{Fact, Facts};
use self::window::Window;
use self::writer::{Shared, Waiter};
use super::types::{Entry, LogId, Newest, ServerId, Types, Vote};

pub(super) use self::claim::Claim;
pub(super) use self::condition::{Condition, is_full, room};
pub use self::error::OpenError;
pub(super) use self::error::remedy;

/// Entries of at most so many octets stay in memory, for followers that are close behind.
const RECENT_OCTETS_MAX: usize = 16 << 20;
/// So much of the log goes into one message to another server, or is read at once.
const READ_OCTETS_MAX: usize = 1 << 20;

/// Longest wait, after a read has failed, for the reason to be told.
const TOLD: Duration = Duration::from_secs(1);

/// The log of one server. Clones are the same; it ends, and its file is closed, after the last one.
#[derive(Clone, derive_more::Debug)]
#[debug("LogStore {{ last: {:?}, .. }}", self.last())]
pub struct LogStore {
    handle: Arc<Handle>,
}

/// Tells the writer when it goes.
struct Handle {
    shared: Arc<Shared>,
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.shared.abandon();
    }
}

impl LogStore {
    /// Opens the log in `directory`, where it is made if there is none; without a directory it is in
    /// memory. All of it is read and checked: this takes time, and blocks. To be called in a runtime.
    ///
    /// # Errors
    /// [`OpenError`].
    pub fn open(directory: Option<&Path>, tasks: &Tasks) -> Result<Self, OpenError> {
        Self::open_claimed(directory.map(Claim::take).transpose()?, tasks)
    }

    /// Opens the log in a directory that was taken before, so that what is beside the log can be
    /// read at the same time.
    ///
    /// # Errors
    /// [`OpenError`].
    pub(super) fn open_claimed(claim: Option<Claim>, tasks: &Tasks) -> Result<Self, OpenError> {
        Self::open_in(claim, RECENT_OCTETS_MAX, tasks)
    }

    fn open_in(claim: Option<Claim>, recent_max: usize, tasks: &Tasks) -> Result<Self, OpenError> {
        let (disk, window) = match claim {
            None => (None, Window::new(Facts::default(), None)),
            Some(claim) => {
                let (disk, window) = Disk::open(claim, recent_max)?;
                (Some(disk), window)
            }
        };
        let on_disk = disk.is_some();
        let shared = Arc::new(Shared::new(window, disk));
        if on_disk {
            let writer = Arc::clone(&shared);
            let spawned = tasks.spawn_thread("herald-log", move || writer.write());
            spawned.map_err(OpenError::Thread)?;
            let (stopping, stopped) = (tasks.stopping(), Arc::clone(&shared));
            tasks.spawn_draining(async move {
                let mut condition = stopped.condition();
                tokio::select! {
                    () = stopping.cancelled() => stopped.stop(),
                    _ = condition.wait_for(Condition::is_over) => {}
                }
            });
        }
        let handle = Arc::new(Handle { shared });
        Ok(Self { handle })
    }

    /// Whether the log can be used. It ends with the first write that fails, unless the disk is just
    /// full, and so does the consensus around it; once that shows here, it may be opened again.
    pub(super) fn condition(&self) -> watch::Receiver<Condition> {
        self.shared().condition()
    }

    /// Whether there is a log: an entry, even if it is purged. A vote alone makes none: the candidate
    /// need not be of any cluster. A server without entries holds nothing that another cluster could
    /// lose, so to take it for free is safe for all data; that it does not help to found two clusters
    /// at once is looked after where votes are asked for (`network::server`).
    pub(super) fn is_initialized(&self) -> bool {
        self.last().is_some()
    }

    /// Whether this server may have promised anything to a leader: it has voted, or has a log.
    pub(super) fn has_promised(&self) -> bool {
        let (vote, last) = self.shared().look(|log| (log.facts.vote, log.last));
        vote.is_some() || last.is_some()
    }

    /// Nothing more comes: what waits is written, then the file is closed.
    pub(super) fn end(&self) {
        self.shared().abandon();
    }

    /// The term that this server is in, and the position of the last entry.
    pub(super) fn newest(&self) -> Newest {
        self.shared().look(|log| {
            let (vote, last) = (log.facts.vote, log.last);
            let term = vote.map_or(0, |vote| vote.leader_id.term);
            let index = last.map_or(0, |last| last.index);
            Newest { term, index }
        })
    }

    /// The leader, according to this server's vote.
    pub(super) fn leader(&self) -> Option<ServerId> {
        let vote = self.shared().look(|log| log.facts.vote);
        vote.filter(|vote| vote.committed)
            .map(|vote| vote.leader_id.node_id)
    }

    /// The cluster that this server is in.
    pub(super) fn cluster(&self) -> Option<u128> {
        self.shared().look(|log| log.facts.cluster)
    }

    /// Keeps in which cluster this server is; returns once that lasts.
    ///
    /// # Errors
    /// The disk fails, or has failed.
    pub(super) async fn set_cluster(&self, cluster: u128) -> io::Result<()> {
        self.shared().set(Fact::Cluster(cluster)).await
    }

    /// Whether there is a log in `directory`.
    ///
    /// # Errors
    /// The system does not tell.
    pub(super) fn is_in(directory: &Path) -> io::Result<bool> {
        directory.join(claim::FILE).try_exists()
    }

    /// Position of the last entry.
    pub(super) fn last(&self) -> Option<LogId> {
        self.shared().look(|log| log.last)
    }

    /// Appends an entry; returns once it lasts.
    ///
    /// # Errors
    /// The disk fails, or has failed.
    pub(super) async fn append_durably(&self, entry: Entry) -> io::Result<()> {
        let (caller, told) = oneshot::channel();
        let waiter = Waiter::Durable(caller);
        self.shared().append(vec![entry], waiter).await?;
        told.await.map_err(io::Error::other)?
    }

    /// The server whose log this is.
    pub(super) fn owner(&self) -> Option<ServerId> {
        self.shared().look(|log| log.facts.owner)
    }

    /// Keeps whose log this is; returns once that lasts.
    ///
    /// # Errors
    /// The disk fails, or has failed.
    pub(super) async fn set_owner(&self, owner: ServerId) -> io::Result<()> {
        self.shared().set(Fact::Owner(owner)).await
    }

    fn shared(&self) -> &Shared {
        &self.handle.shared
    }

    /// The entries of `range`, as many as there are; where `octets_max` is reached, the first ones.
    /// What cannot be read while the disk is full is read once there is room.
    async fn entries(&self, range: Range<u64>, octets_max: usize) -> io::Result<Vec<Entry>> {
        let mut condition = self.condition();
        loop {
            let error = match self.read(range.clone(), octets_max).await {
                Ok(entries) => return Ok(entries),
                Err(error) => error,
            };
            // The reader may have met the failure before the writer has told of it.
            let told = condition.wait_for(|now| *now != Condition::Open);
            match timeout(TOLD, told).await {
                Ok(Ok(now)) if *now == Condition::Full => {}
                _ => return Err(error),
            }
            let over = condition.wait_for(|now| *now != Condition::Full).await;
            over.map_err(io::Error::other)?;
        }
    }

    /// Makes one attempt to read the entries of `range`.
    async fn read(&self, range: Range<u64>, octets_max: usize) -> io::Result<Vec<Entry>> {
        let (recent, old) = self.shared().find(&range, octets_max)?;
        let Some((view, range)) = old else {
            return Ok(recent);
        };
        // The disk may take its time, which must not hold up the runtime.
        let read = tokio::task::spawn_blocking(move || view.entries(range, octets_max));
        let mut entries = read.await.map_err(io::Error::other)??;
        entries.extend(recent);
        Ok(entries)
    }

    /// The entries of `range` in portions; after each, `holds` says whether it counts.
    fn portions<'a, E: From<io::Error> + Send + 'a>(
        &'a self,
        range: Range<u64>,
        holds: impl Fn(&Self) -> Result<(), E> + Send + 'a,
    ) -> impl Stream<Item = Result<Entry, E>> + Send + 'a {
        let portions = stream::try_unfold((range, holds), move |(range, holds)| async move {
            let entries = self.entries(range.clone(), READ_OCTETS_MAX).await?;
            holds(self)?;
            let left = entries.last().map(|last| last.log_id.index + 1..range.end);
            Ok::<_, E>(left.map(|left| (stream::iter(entries).map(Ok), (left, holds))))
        });
        Box::pin(portions.try_flatten())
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
        self.entries(start..end, READ_OCTETS_MAX).await
    }

    async fn entries_stream<R>(
        &mut self,
        range: R,
    ) -> impl Stream<Item = io::Result<Entry>> + OptionalSend
    where
        R: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        self.portions(half_open(&range), |_| Ok(()))
    }

    async fn leader_bounded_stream<R>(
        &mut self,
        leader: LeaderIdOf<Types>,
        range: R,
    ) -> impl Stream<Item = LeaderBoundedStreamResult<Types>> + OptionalSend
    where
        R: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        // Asked after each portion: the vote changes before anything of the old leader is cut off.
        self.portions(half_open(&range), move |log: &Self| {
            match log.shared().look(|log| log.facts.vote) {
                Some(vote) if vote.committed && vote.leader_id == leader => Ok(()),
                vote => {
                    let changed = LeaderChanged::new(leader, vote);
                    Err(LeaderBoundedStreamError::LeaderChanged(changed))
                }
            }
        })
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.shared().look(|log| log.facts.vote))
    }
}

impl RaftLogStorage<Types> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        Ok(self.shared().look(|log| LogState {
            last_purged_log_id: log.facts.purged,
            last_log_id: log.last,
        }))
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.shared().set(Fact::Vote(*vote)).await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        committed.map_or(Ok(()), |id| self.shared().set_committed(id))
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.shared().look(Window::committed))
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

    async fn truncate_after(&mut self, position: Option<LogId>) -> io::Result<()> {
        // Nothing waits for it: what is acknowledged later lasts after it.
        self.shared().change(Waiter::Nobody, |log| {
            Some(Change::Truncate(log.truncate(position)))
        })
    }

    async fn purge(&mut self, position: LogId) -> io::Result<()> {
        self.shared().change(Waiter::Nobody, |log| {
            let purged = log.purge(position);
            purged.then_some(Change::Fact(Fact::Purged(position)))
        })
    }
}

/// The indexes of `range`.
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
    start..end.max(start)
}

/// Decodes an entry and encodes it again, both without the checksum, for `fuzz/`.
#[cfg(fuzzing)]
pub fn reencode_entry(body: &[u8]) -> Option<Vec<u8>> {
    let key = 1_u64.to_be_bytes();
    let entry = record::decode_entry(1, &record::seal(&key, body.to_vec())).ok()?;
    let sealed = record::encode_entry(&entry).expect("a decoded entry fits the format");
    Some(record::unseal(&key, &sealed).ok()?.to_vec())
}
