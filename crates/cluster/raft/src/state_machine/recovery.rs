//! Restores the state on startup, before openraft runs. Recovery loads the latest snapshot, applies
//! the later log entries up to the known commit index, and then publishes the state to readers
//! once. This is faster than leaving it to openraft, which would apply a few entries at a time and
//! publish after each batch.
//!
//! The log is read, verified and decoded while earlier entries are applied on another thread.

use std::io;

use openraft::EntryPayload;
use openraft::storage::{RaftLogReader, RaftLogStorage};
use tokio::sync::mpsc;

use herald_runtime::clock;
use herald_runtime::task::spawn_blocking_future;
use herald_store::{Command, CorruptState, State, Writer, stored};
use herald_types::Index;

use super::applied_bytes::AppliedBytes;
use super::failure::{REMEDY, apply_guarded};
use crate::log_store::LogStore;
use crate::snapshots::LoadedSnapshot;
use crate::types::{Entry, LogId, StoredMembership};

/// Maximum decoded chunks of the log waiting to be applied.
const MAX_QUEUED_CHUNKS: usize = 4;

/// Commands with their log indexes.
type Chunk = Vec<(Index, Command)>;

/// A state machine's position in the log.
#[derive(Debug, Default)]
pub(crate) struct AppliedPosition {
    pub(super) applied: Option<LogId>,
    pub(super) membership: StoredMembership,
    /// The number of commands since the latest snapshot.
    pub(super) commands: u64,
    pub(super) applied_bytes: AppliedBytes,
}

/// Restores the state and publishes it.
///
/// # Errors
/// The log cannot be read, or contradicts itself or the snapshot.
pub(crate) async fn recover(
    writer: Writer,
    loaded: Option<LoadedSnapshot>,
    log: &mut LogStore,
) -> io::Result<(Writer, AppliedPosition)> {
    let mut position = AppliedPosition::default();
    let mut state = State::default();
    if let Some(loaded) = loaded {
        position.applied = loaded.meta.last_log_id;
        position.membership = loaded.meta.last_membership;
        state = loaded.state;
    }

    let committed = log.read_committed().await?;
    // A new server has nothing to restore.
    if position.applied.max(committed).is_none() {
        return Ok((writer, position));
    }

    let (chunks, queue) = mpsc::channel(MAX_QUEUED_CHUNKS);
    let applying = spawn_blocking_future(apply(writer, state, queue));
    let read = read_log(log, committed, &mut position, &chunks).await;
    // Closing the channel ends the apply loop, also after a read error.
    drop(chunks);

    // If both fail, the apply failure is the root cause.
    let panicked = |_| unrecoverable("publishing the state has caused a panic");
    let writer = applying.await.map_err(panicked)??;
    read?;
    Ok((writer, position))
}

/// Reads the entries after `position` up to `committed`, and sends their commands to `chunks` to be
/// applied. Advances `position` past each entry.
async fn read_log(
    log: &mut LogStore,
    committed: Option<LogId>,
    position: &mut AppliedPosition,
    chunks: &mpsc::Sender<Chunk>,
) -> io::Result<()> {
    let index_after = |last: Option<LogId>| last.map_or(0, |last| last.index + 1);
    let mut next_index = index_after(position.applied);
    let end = index_after(committed);
    while next_index < end {
        let entries = log.limited_get_log_entries(next_index, end).await?;
        // A gap would silently skip commands, and an empty read would loop forever.
        if entries.first().map(|entry| entry.log_id.index) != Some(next_index) {
            let message = format!("entry {next_index} of the log is missing");
            return Err(io::Error::other(message));
        }
        next_index += entries.len() as u64;

        let mut chunk = Chunk::new();
        for entry in entries {
            if let Some(command) = position.advance(entry)? {
                chunk.push(command);
            }
        }
        let exited = |_| io::Error::other("the thread that applies the log has exited");
        chunks.send(chunk).await.map_err(exited)?;
    }
    Ok(())
}

impl AppliedPosition {
    /// Advances to `entry`, and returns its command if it has one.
    fn advance(&mut self, entry: Entry) -> io::Result<Option<(Index, Command)>> {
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
                self.applied_bytes.add(index, proposal.0.len() as u64);
                Ok(Some((index, decode(index, &proposal.0)?)))
            }
        }
    }
}

/// Decodes the command of entry `index`.
///
/// # Errors
/// The command is corrupt, or from a newer release.
pub(super) fn decode(index: Index, bytes: &[u8]) -> io::Result<Command> {
    stored::decode(bytes).map_err(|error| {
        unrecoverable(&format!("entry {index} of the log cannot be read: {error}"))
    })
}

/// Applies every chunk in `queue`, then publishes the result.
async fn apply(
    writer: Writer,
    state: State,
    mut queue: mpsc::Receiver<Chunk>,
) -> io::Result<Writer> {
    let start = clock::monotonic();
    let to_io_error = |corrupt: CorruptState| unrecoverable(&corrupt.to_string());
    let mut recovery = writer.recover(state).map_err(to_io_error)?;
    while let Some(chunk) = queue.recv().await {
        apply_guarded(chunk, |commands| recovery.apply(commands)).map_err(to_io_error)?;
    }
    tracing::debug!("the log was applied in {:?}", start.elapsed());

    let start = clock::monotonic();
    let writer = recovery.finish();
    tracing::debug!("the catalog was published in {:?}", start.elapsed());
    Ok(writer)
}

/// Returns an error that says why the server cannot start, and what to do about it.
fn unrecoverable(cause: &str) -> io::Error {
    io::Error::other(format!("{cause}; {REMEDY}"))
}
