//! Opens a server's log and latest snapshot, before it contacts other servers.

use std::error::Error;
use std::io;
use std::path::Path;

use openraft::EntryPayload;
use openraft::storage::{RaftLogReader as _, RaftLogStorage as _};

use herald_runtime::clock;
use herald_runtime::task::{Tasks, spawn_blocking};

use crate::log_store::{DirLock, LogStore};
use crate::snapshots::{LoadedSnapshot, SnapshotStore};
use crate::types::{Entry, LogId, ServerId};
use crate::{Config, StartError};

/// The log and latest snapshot of a server that has not started yet. No other process can open them
/// while this exists.
#[derive(derive_more::Debug)]
#[debug("Storage {{ .. }}")]
pub struct Storage {
    pub(crate) config: Config,
    pub(super) log: LogStore,
    pub(super) snapshots: SnapshotStore,
    pub(super) loaded: Option<LoadedSnapshot>,
}

impl Storage {
    /// Locks the directory that `config` names, creating it if necessary, and reads and verifies
    /// the whole log. The log's thread ends with `tasks`.
    ///
    /// # Errors
    /// [`StartError`]: the directory is locked by another process, belongs to another server, or is
    /// corrupt.
    pub async fn open(config: Config, tasks: &Tasks) -> Result<Self, StartError> {
        let Opened { mut log, snapshots, loaded } = open_log_and_snapshots(&config, tasks).await?;
        claim_ownership(&log, &config).await?;
        restore_first_entry(&mut log, config.id).await.map_err(log_error)?;

        let snapshot_end = loaded.as_ref().and_then(|loaded| loaded.meta.last_log_id);
        let state = log.get_log_state().await.map_err(log_error)?;
        // If the log starts after the snapshot ends, the entries in between would be missing from
        // the state. `None` compares as lowest, so this also rejects a purged log without a
        // snapshot.
        if state.last_purged_log_id > snapshot_end {
            return Err(StartError::Gap { directory: directory(&config).to_owned() });
        }
        Ok(Self { config, log, snapshots, loaded })
    }
}

/// The log and the snapshots, before they are checked against the configuration and each other.
struct Opened {
    log: LogStore,
    snapshots: SnapshotStore,
    /// The latest snapshot, if there is one.
    loaded: Option<LoadedSnapshot>,
}

/// Opens the log and reads the latest snapshot concurrently, since both are slow and neither needs
/// the other.
async fn open_log_and_snapshots(config: &Config, tasks: &Tasks) -> Result<Opened, StartError> {
    let start = clock::monotonic();
    let directory = config.directory.clone();
    // Lock first: opening the snapshots deletes files that a running server may be writing.
    let dir_lock = match directory.as_deref() {
        Some(path) => Some(DirLock::acquire(path).map_err(log_error)?),
        None => None,
    };

    let reading_snapshots = spawn_blocking(move || SnapshotStore::open(directory.as_deref()));
    let tasks = tasks.clone();
    let opening_log = spawn_blocking(move || LogStore::open_locked(dir_lock, &tasks));

    let log = opening_log.await.map_err(log_error)?.map_err(log_error)?;
    tracing::debug!("the log was read in {:?}", start.elapsed());
    let (snapshots, loaded) = reading_snapshots.await.map_err(log_error)?.map_err(log_error)?;
    tracing::debug!("the snapshot was read in {:?}", start.elapsed());
    Ok(Opened { log, snapshots, loaded })
}

/// Records this server as the log's owner, or fails if the log is another server's.
async fn claim_ownership(log: &LogStore, config: &Config) -> Result<(), StartError> {
    match log.owner() {
        Some(owner) if owner != config.id => Err(StartError::ForeignLog {
            directory: directory(config).to_owned(),
            owner,
            id: config.id,
        }),
        Some(_) => Ok(()),
        None => log.set_owner(config.id).await.map_err(log_error),
    }
}

/// Rewrites the blank entry at index 1, if this server was the cluster's first leader and lost that
/// entry in a crash.
///
/// A leader appends a blank entry when it is elected. The followers may have stored that entry, and
/// may have committed later ones. With only the bootstrap entry, this server would look as if it
/// were still bootstrapping, and would get the vote of a server that has lost its log
/// (`core::vote_guard`).
async fn restore_first_entry(log: &mut LogStore, id: ServerId) -> io::Result<()> {
    let Some(vote) = log.read_vote().await? else {
        return Ok(());
    };
    let leader = vote.leader_id;
    // A vote is `committed` once a majority has granted it. Term 0 precedes the first election.
    let has_led = vote.committed && leader.node_id == id && leader.term > 0;
    let has_only_bootstrap_entry = log.last_log_id().is_some_and(|last| last.index == 0);
    if !(has_led && has_only_bootstrap_entry) {
        return Ok(());
    }

    let blank = Entry { log_id: LogId::new(leader, 1), payload: EntryPayload::Blank };
    log.append_durably(blank).await
}

pub(super) fn log_error(error: impl Error + Send + Sync + 'static) -> StartError {
    StartError::Log(Box::new(error))
}

/// Returns the log's directory for use in messages, or "memory" for an in-memory log.
fn directory(config: &Config) -> &Path {
    config.directory.as_deref().unwrap_or(Path::new("memory"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Vote;

    /// Restarts server 1 with only the bootstrap entry and `vote`. Returns its last index, which is
    /// 1 if the blank entry was restored, and 0 if not.
    async fn last_index_after_restart(vote: Vote) -> u64 {
        let mut log = LogStore::open(None, &Tasks::new()).unwrap();
        let bootstrap = Entry {
            log_id: LogId::new(Vote::new(0, ServerId(1)).leader_id, 0),
            payload: EntryPayload::Blank,
        };
        log.append_durably(bootstrap).await.unwrap();
        log.save_vote(&vote).await.unwrap();

        restore_first_entry(&mut log, ServerId(1)).await.unwrap();
        log.last_log_id().unwrap().index
    }

    #[tokio::test]
    async fn server_that_has_led_never_looks_as_if_it_were_bootstrapping() {
        let elected = Vote::new_committed(1, ServerId(1));
        assert_eq!(last_index_after_restart(elected).await, 1);
        let candidate = Vote::new(1, ServerId(1));
        assert_eq!(last_index_after_restart(candidate).await, 0);
        let follower = Vote::new_committed(1, ServerId(2));
        assert_eq!(last_index_after_restart(follower).await, 0);
    }
}
