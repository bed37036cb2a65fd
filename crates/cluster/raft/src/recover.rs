//! Recovers a cluster that has permanently lost its quorum, by editing the log of one stopped
//! server.
//!
//! That server continues alone, as a cluster with a new id, and the others join it as new servers.
//!
//! Keeping more than one log would gain nothing. The surviving log with the highest last term (and,
//! on a tie, the highest index) has every committed entry that any surviving log has. Keeping
//! several logs would also be unsafe: each would end in an entry that recovery wrote, so Raft could
//! not determine which log is missing entries.
//!
//! **Invariant**: the new cluster and any server that still has the old log reject each other. The
//! old voters can therefore neither outvote the new cluster nor join it. They could still run as a
//! second cluster, which is why the new one has a [`RecoveryProof`] to show them.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Duration;

use futures_util::TryStreamExt as _;
use openraft::storage::{RaftLogReader as _, RaftLogStorage as _};
use openraft::{EntryPayload, Membership};

use herald_runtime::fs;
use herald_runtime::task::Tasks;

use super::RecoveryProof;
use super::log_store::{LogStore, OpenError};
use super::snapshots::SnapshotStore;
use super::status::Server;
use super::types::{Entry, LogId, Peer, ServerId, SnapshotMeta, Vote};

/// Maximum wait for the log to close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Limit on the number of old log directories that `StoppedServer::move_aside` creates.
const MAX_OLD_DIRECTORIES: u32 = 1_000;

/// Failure to recover a log. Nothing changed, unless the disk failed.
#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    /// There is no log.
    #[error("{0} has no Raft log: is this the data directory of a server that was in a cluster?")]
    Missing(PathBuf),
    /// The server is running.
    #[error("the server with the log in {0} is running: stop it first")]
    Running(PathBuf),
    /// The log cannot be opened.
    #[error("{0}")]
    Open(Box<dyn std::error::Error + Send + Sync>),
    /// The log does not list its own server as a member.
    #[error("this server never received its cluster's membership, so it cannot be recovered")]
    NoMembership,
    /// The server that the operator chose to continue alone is not a member of this cluster.
    /// Nothing was changed.
    #[error("no server {0} is in this server's cluster: nothing was changed")]
    Unknown(ServerId),
    /// The entries from this index on cannot be discarded. Nothing was changed.
    #[error(
        "cannot discard the log from entry {index}: only the entries {first} to {last} follow the \
         latest snapshot; nothing was changed"
    )]
    NotDiscardable {
        /// The first entry to discard.
        index: u64,
        /// The lowest index that can be given.
        first: u64,
        /// The last entry of the log.
        last: u64,
    },
    /// The disk failed.
    #[error("the disk failed: {0}")]
    Io(#[from] io::Error),
}

/// The log of a stopped server. No other process can open it while this exists.
#[derive(Debug)]
pub struct StoppedServer {
    directory: PathBuf,
    log: LogStore,
    tasks: Tasks,
    id: ServerId,
    servers: Vec<Server>,
}

impl StoppedServer {
    /// Opens the log in `directory`.
    ///
    /// # Errors
    /// [`RecoverError`].
    pub async fn open(directory: &Path) -> Result<Self, RecoverError> {
        // This is checked first, because opening would create an empty log.
        if !LogStore::exists_in(directory)? {
            return Err(RecoverError::Missing(directory.to_owned()));
        }

        let open_error = |error| match error {
            OpenError::InUse { .. } => RecoverError::Running(directory.to_owned()),
            error => RecoverError::Open(Box::new(error)),
        };
        let tasks = Tasks::new();
        let log = LogStore::open(Some(directory), &tasks).map_err(open_error)?;
        let id = log.owner().ok_or(RecoverError::NoMembership)?;
        let servers = read_membership(&log, directory).await?;
        Ok(Self { directory: directory.to_owned(), log, tasks, id, servers })
    }

    /// Returns the id of this server.
    pub fn id(&self) -> ServerId {
        self.id
    }

    /// Returns the cluster's servers, according to this log.
    pub fn servers(&self) -> &[Server] {
        &self.servers
    }

    /// Returns the term and index of the last entry, which show which server is most up to date.
    pub fn last_term_and_index(&self) -> (u64, u64) {
        match self.log.last_log_id() {
            Some(last) => (last.leader_id.term, last.index),
            None => (0, 0),
        }
    }

    /// Returns the proof that another server announces once it has recovered this server's cluster.
    /// Returns `None` if this server was left out, because that proof then exists already.
    pub fn expected_proof(&self) -> Option<RecoveryProof> {
        if self.log.is_left_out() {
            return None;
        }
        self.log.cluster_id().map(RecoveryProof::replacing)
    }

    /// Makes this server the only member of a new cluster, keeping its whole log.
    ///
    /// With `discard_from`, the entry at that index and all later ones are discarded. This is meant
    /// for an entry that no server can apply. No acknowledged write is lost then, because a write
    /// is acknowledged only once it has been applied.
    ///
    /// # Errors
    /// [`RecoverError::NoMembership`], [`RecoverError::NotDiscardable`] or [`RecoverError::Io`].
    /// After an I/O error the call is safe to retry.
    pub async fn force_new_cluster(
        &mut self,
        discard_from: Option<u64>,
    ) -> Result<Peer, RecoverError> {
        let this_server = self.servers.iter().find(|server| server.id == self.id);
        let peer = this_server.ok_or(RecoverError::NoMembership)?.peer.clone();
        let last_log_id = self.log.last_log_id().ok_or(RecoverError::NoMembership)?;
        let last_kept = match discard_from {
            Some(index) => self.entry_before(index, last_log_id).await?,
            None => last_log_id,
        };

        let last_vote = self.log.read_vote().await?;
        let voted_term = last_vote.map_or(0, |vote| vote.leader_id.term);
        // Use a term above any that this server has seen, so that the new entry supersedes its log.
        let new_term = voted_term.max(last_log_id.leader_id.term) + 1;
        let vote = Vote::new_committed(new_term, self.id);
        let peers = BTreeMap::from([(self.id, peer.clone())]);
        let membership = Membership::new(vec![[self.id].into()], peers);

        // The proof is derived from the old cluster id, so store it before that id is overwritten.
        if let Some(replaced) = self.log.cluster_id() {
            let proofs = RecoveryProof::replacing(replaced).append_to(self.log.recovery_proofs());
            self.log.set_recovery_proofs(proofs).await?;
        }
        // Write the new cluster id before the log changes, so that the old cluster rejects this
        // server even if recovery is interrupted.
        self.log.set_cluster_id(rand::random()).await?;
        self.log.save_vote(&vote).await?;

        if last_kept != last_log_id {
            // The commit index must not point at a discarded entry.
            let committed = self.log.read_committed().await?;
            self.log.save_committed(committed.min(Some(last_kept))).await?;
            self.log.truncate_after(Some(last_kept)).await?;
        }
        let entry = Entry {
            log_id: LogId::new(vote.leader_id, last_kept.index + 1),
            payload: EntryPayload::Membership(membership.map_err(io::Error::other)?),
        };
        self.log.append_durably(entry).await?;

        // This log now defines the cluster's history, so nothing can be missing from it.
        self.log.set_complete().await?;
        // An earlier recovery may have left this server out. Recovering from its log undoes that
        // earlier recovery, so the server must no longer stand down.
        self.log.set_left_out(false).await?;
        Ok(peer)
    }

    /// Returns the entry before `index`, provided that the entries from `index` on can be
    /// discarded.
    async fn entry_before(&mut self, index: u64, last: LogId) -> Result<LogId, RecoverError> {
        let snapshot_end = latest_snapshot(&self.directory)?.and_then(|meta| meta.last_log_id);
        // Entry 0 is the first membership, so there is always an entry to keep.
        let first = snapshot_end.map_or(1, |end| end.index + 1);
        let not_discardable = RecoverError::NotDiscardable { index, first, last: last.index };
        if !(first..=last.index).contains(&index) {
            return Err(not_discardable);
        }

        // The entry before `first` is the last one that the snapshot covers. It may have been
        // purged from the log, so take its id from the snapshot.
        if let Some(end) = snapshot_end
            && index == first
        {
            return Ok(end);
        }
        let entries = self.log.try_get_log_entries(index - 1..index).await?;
        entries.first().map(|entry| entry.log_id).ok_or(not_discardable)
    }

    /// Renames the log directory, so that this server starts as a new one. Returns the new path.
    ///
    /// # Errors
    /// The directory cannot be renamed.
    pub fn move_aside(&self) -> Result<PathBuf, RecoverError> {
        for number in 1..=MAX_OLD_DIRECTORIES {
            // Never overwrite a directory that was moved aside earlier: the operator may still need
            // that log.
            let new_path = self.directory.with_extension(format!("old-{number}"));
            if !fs::exists(&new_path)? {
                fs::rename(&self.directory, &new_path)?;
                fs::sync_name(&new_path)?;
                return Ok(new_path);
            }
        }

        let directory = self.directory.display();
        let message = format!("{MAX_OLD_DIRECTORIES} old logs already exist next to {directory}");
        Err(io::Error::other(message).into())
    }

    /// Closes the log, so that the server can start.
    pub async fn close(self) {
        self.log.close();
        drop(self.log);
        // The writer thread holds the file and its lock until it exits.
        self.tasks.stop(CLOSE_TIMEOUT).await;
    }
}

/// Returns the servers in the log's latest membership entry, or in the snapshot if the log has
/// none.
async fn read_membership(log: &LogStore, directory: &Path) -> Result<Vec<Server>, RecoverError> {
    let mut log = log.clone();
    let mut entries = pin!(log.entries_stream(..).await);
    let mut latest_membership = None;
    // Uncommitted entries count too: in Raft a membership takes effect once it is appended.
    while let Some(entry) = entries.try_next().await? {
        if let EntryPayload::Membership(servers) = entry.payload {
            latest_membership = Some(servers);
        }
    }

    if latest_membership.is_none() {
        let meta = latest_snapshot(directory)?;
        latest_membership = meta.map(|meta| meta.last_membership.membership().clone());
    }
    let servers = latest_membership.as_ref().map(Server::from_membership);
    Ok(servers.unwrap_or_default())
}

fn latest_snapshot(directory: &Path) -> Result<Option<SnapshotMeta>, RecoverError> {
    let (snapshots, _) = SnapshotStore::open(Some(directory))
        .map_err(|error| RecoverError::Open(Box::new(error)))?;
    Ok(snapshots.latest().map(|(meta, _)| meta))
}
