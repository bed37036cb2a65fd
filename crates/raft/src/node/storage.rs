//! Opens a server's log and latest snapshot, before it contacts other servers.

use std::path::Path;

use openraft::storage::RaftLogStorage;
use tokio::task::spawn_blocking;

use herald_base::clock;
use herald_base::task::Tasks;

use crate::core::vote_guard::VoteGuard;
use crate::log_store::{DirLock, LogStore, remedy};
use crate::snapshots::{LoadedSnapshot, SnapshotStore};
use crate::{Config, StartError};

/// The log and latest snapshot of a server that has not started yet. No other process can open them
/// while this exists.
#[derive(derive_more::Debug)]
#[debug("Storage {{ .. }}")]
pub struct Storage {
    pub(crate) config: Config,
    pub(super) log: LogStore,
    pub(super) vote_guard: VoteGuard,
    pub(super) snapshots: SnapshotStore,
    pub(super) loaded: Option<LoadedSnapshot>,
}

impl Storage {
    /// Locks the directory that `config` names, creating it if necessary, and reads and verifies
    /// the whole log. The log's thread ends with `tasks`.
    ///
    /// # Errors
    /// [`StartError`]: the directory is locked by another process, belongs to another server, or is corrupt.
    pub async fn open(config: Config, tasks: &Tasks) -> Result<Self, StartError> {
        let (mut log, snapshots, loaded) = open_log_and_snapshots(&config, tasks).await?;
        let is_fresh = log.owner().is_none() && !log.has_vote_or_entries();
        // For a fresh log, the vote guard writes a marker file that keeps this server from voting
        // until it has caught up. That must happen before this server is recorded as the log's
        // owner. A log with an owner no longer looks fresh, so in the other order a crash between
        // the two steps would leave the marker unwritten for good.
        let vote_guard =
            VoteGuard::open(config.directory.as_deref(), is_fresh).map_err(log_error)?;
        claim_ownership(&log, &config).await?;
        let snapshot_end = loaded.as_ref().and_then(|loaded| loaded.meta.last_log_id);
        let state = log.get_log_state().await.map_err(log_error)?;
        // If the log starts after the snapshot ends, the entries in between would be missing from
        // the state.
        if state.last_purged_log_id > snapshot_end {
            return Err(StartError::Log(gap_message(&config)));
        }
        Ok(Self {
            config,
            log,
            vote_guard,
            snapshots,
            loaded,
        })
    }
}

/// Opens the log and reads the latest snapshot concurrently, since both are slow and neither needs
/// the other.
async fn open_log_and_snapshots(
    config: &Config,
    tasks: &Tasks,
) -> Result<(LogStore, SnapshotStore, Option<LoadedSnapshot>), StartError> {
    let start = clock::monotonic();
    let directory = config.directory.clone();
    // Lock first: opening the snapshots deletes files that a running server may be writing.
    let dir_lock = directory.as_deref().map(DirLock::acquire).transpose();
    let dir_lock = dir_lock.map_err(log_error)?;
    let reading_snapshots = spawn_blocking(move || SnapshotStore::open(directory.as_deref()));
    let tasks = tasks.clone();
    let opening_log = spawn_blocking(move || LogStore::open_locked(dir_lock, &tasks));
    let log = opening_log.await.map_err(log_error)?.map_err(log_error)?;
    tracing::debug!("the log was read in {:?}", start.elapsed());
    let read = reading_snapshots.await.map_err(log_error)?;
    let (snapshots, loaded) = read.map_err(log_error)?;
    tracing::debug!("the snapshot was read in {:?}", start.elapsed());
    Ok((log, snapshots, loaded))
}

/// Records this server as the log's owner, or fails if the log is another server's.
async fn claim_ownership(log: &LogStore, config: &Config) -> Result<(), StartError> {
    match log.owner() {
        Some(owner) if owner != config.id => Err(StartError::Log(format!(
            "the log in {} belongs to server {owner}, but this one is {}: start it with its id \
             (node-id), or move the directory away: the server then starts empty",
            directory(config).display(),
            config.id,
        ))),
        Some(_) => Ok(()),
        None => log.set_owner(config.id).await.map_err(log_error),
    }
}

pub(super) fn log_error(error: impl std::fmt::Display) -> StartError {
    StartError::Log(error.to_string())
}

/// Returns the error message for a log that starts after the latest snapshot ends.
fn gap_message(config: &Config) -> String {
    let directory = directory(config);
    format!(
        "the log in {} starts after its newest readable snapshot ends, so the entries between \
         them are lost; {}",
        directory.display(),
        remedy(directory)
    )
}

/// Returns the log's directory for use in messages, or "memory" for an in-memory log.
fn directory(config: &Config) -> &Path {
    config.directory.as_deref().unwrap_or(Path::new("memory"))
}
