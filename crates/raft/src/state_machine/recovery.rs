//! Restores the state on startup, before openraft runs: loads the latest snapshot and applies the
//! log after it, up to the known commit index. openraft would apply the same entries a few at a
//! time and publish after each batch.
//!
//! The log is read, verified and decoded while earlier entries are applied on another thread.

use std::io;

use openraft::EntryPayload;
use openraft::storage::{RaftLogReader, RaftLogStorage};
use tokio::sync::mpsc;

use herald_base::clock;
use herald_store::{Command, Corrupt, State, Writer, stored};
use herald_types::Index;

use super::volume::Volume;
use crate::log_store::LogStore;
use crate::snapshots::LoadedSnapshot;
use crate::types::{Entry, LogId, StoredMembership};

/// Maximum decoded chunks of the log waiting to be applied.
const PORTIONS_MAX: usize = 4;

/// Commands with their log indexes.
type Portion = Vec<(Index, Command)>;

/// A state machine's position in the log.
#[derive(Debug, Default)]
pub(crate) struct Position {
    pub(super) applied: Option<LogId>,
    pub(super) membership: StoredMembership,
    /// The number of commands since the latest snapshot.
    pub(super) commands: u64,
    pub(super) volume: Volume,
}

/// Restores the state and publishes it.
///
/// # Errors
/// The log cannot be read, or contradicts itself or the snapshot.
pub(crate) async fn recover(
    writer: Writer,
    loaded: Option<LoadedSnapshot>,
    log: &mut LogStore,
) -> io::Result<(Writer, Position)> {
    let mut position = Position::default();
    let mut state = State::default();
    if let Some(loaded) = loaded {
        position.applied = loaded.meta.last_log_id;
        position.membership = loaded.meta.last_membership;
        state = loaded.state;
    }
    let committed = log.read_committed().await?;
    if position.applied.max(committed).is_none() {
        return Ok((writer, position));
    }
    let (portions, queue) = mpsc::channel(PORTIONS_MAX);
    let applying = tokio::task::spawn_blocking(move || apply(writer, state, queue));
    let read = read(log, committed, &mut position, &portions).await;
    drop(portions);
    // If both fail, the apply failure is the root cause.
    let writer = applying.await.map_err(io::Error::other)??;
    read.map(|()| (writer, position))
}

/// Sends the entries after `position`, up to `committed`, to be applied, and advances `position`.
async fn read(
    log: &mut LogStore,
    committed: Option<LogId>,
    position: &mut Position,
    portions: &mpsc::Sender<Portion>,
) -> io::Result<()> {
    let after = |last: Option<LogId>| last.map_or(0, |last| last.index + 1);
    let (mut next, end) = (after(position.applied), after(committed));
    while next < end {
        let entries = log.limited_get_log_entries(next, end).await?;
        if entries.first().map(|entry| entry.log_id.index) != Some(next) {
            return Err(io::Error::other(format!(
                "entry {next} of the log is missing"
            )));
        }
        next += entries.len() as u64;
        let portion = entries.into_iter().map(|entry| position.step(entry));
        let portion = portion.filter_map(Result::transpose);
        let portion = portion.collect::<io::Result<Portion>>()?;
        let gone = |_| io::Error::other("the thread that applies the log has exited");
        portions.send(portion).await.map_err(gone)?;
    }
    Ok(())
}

impl Position {
    /// Advances to `entry`, and returns its command if it has one.
    fn step(&mut self, entry: Entry) -> io::Result<Option<(Index, Command)>> {
        let index = Index(entry.log_id.index);
        self.applied = Some(entry.log_id);
        match entry.payload {
            EntryPayload::Blank => Ok(None),
            EntryPayload::Membership(changed) => {
                self.membership = StoredMembership::new(self.applied, changed);
                Ok(None)
            }
            EntryPayload::Normal(proposal) => {
                self.commands += 1;
                self.volume.add(index, proposal.0.len() as u64);
                Ok(Some((index, decode(index, &proposal.0)?)))
            }
        }
    }
}

/// Decodes the command of entry `index`.
///
/// # Errors
/// The command is corrupt, or from a newer release.
pub(super) fn decode(index: Index, octets: &[u8]) -> io::Result<Command> {
    let command = stored::decode(octets);
    command.map_err(|error| useless(&format!("entry {index} of the log cannot be read: {error}")))
}

/// Applies every chunk in `queue`, then publishes the result.
fn apply(writer: Writer, state: State, mut queue: mpsc::Receiver<Portion>) -> io::Result<Writer> {
    let start = clock::monotonic();
    let corrupt = |corrupt: Corrupt| useless(&corrupt.to_string());
    let mut recovery = writer.recover(state).map_err(corrupt)?;
    while let Some(portion) = queue.blocking_recv() {
        recovery.apply(portion).map_err(corrupt)?;
    }
    tracing::debug!("the log was applied in {:?}", start.elapsed());
    let start = clock::monotonic();
    let writer = recovery.finish();
    tracing::debug!("the catalog was published in {:?}", start.elapsed());
    Ok(writer)
}

/// Returns an error that says why the server cannot start, and what to do about it.
fn useless(what: &str) -> io::Error {
    io::Error::other(format!(
        "{what}; start the release that the other servers run, or, if this is it, move the directory \
         raft in the data directory away: the server then gets everything from the others"
    ))
}
