//! Snapshot files: written locally, sent to other servers, and received from them.
//!
//! This module owns the files and their lifetime. A file starts with a `header`, which records the
//! log position and the membership. The rest of the file is the replicated state, in the format of
//! `herald_store::snapshot`.
//!
//! **Invariant**: a file gets a snapshot's name only once it is complete and synced.

mod header;
mod storage;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use openraft::alias::SnapshotOf;

use herald_runtime::fs::{self, File};
use herald_store as store;
use herald_store::State;

use super::types::{SnapshotMeta, Types};

pub(super) use storage::{LoadedSnapshot, SnapshotStore};

/// The size of the buffer through which a whole snapshot is read or written.
const BUFFER_BYTES: usize = 256 << 10;

/// A snapshot together with its last log id and membership, as openraft passes it around.
pub(super) type SnapshotWithMeta = SnapshotOf<Types, SnapshotImage>;

/// A complete snapshot. Clones share the bytes. When a newer snapshot replaces a file, that file
/// is removed only once no clone remains.
#[derive(Clone, Debug)]
pub(super) enum SnapshotImage {
    /// In memory (`-dev`, tests).
    Memory(Bytes),
    /// A file.
    Disk(Arc<PathBuf>),
}

/// Failure to read a snapshot.
#[derive(Debug, thiserror::Error)]
pub(super) enum SnapshotError {
    /// The file cannot be opened.
    #[error("snapshot cannot be opened: {0}")]
    Open(#[from] io::Error),
    /// The header is corrupt, or from a newer release.
    #[error(transparent)]
    Header(#[from] header::HeaderError),
    /// The state is corrupt, or from a newer release.
    #[error("{0}")]
    Catalog(store::snapshot::SnapshotError),
    /// The snapshot does not match the metadata that came with it.
    #[error("the snapshot's log position or membership does not match its metadata")]
    Mismatch,
}

impl SnapshotImage {
    /// Opens a reader at the start of the snapshot.
    ///
    /// # Errors
    /// The file cannot be opened.
    pub(super) fn open(&self) -> io::Result<Box<dyn io::Read + Send>> {
        Ok(match self {
            Self::Memory(bytes) => Box::new(io::Cursor::new(bytes.clone())),
            Self::Disk(path) => Box::new(File::open(path.as_path())?),
        })
    }

    /// Returns the size in bytes.
    ///
    /// # Errors
    /// The file cannot be opened.
    pub(super) fn size(&self) -> io::Result<u64> {
        match self {
            Self::Memory(bytes) => Ok(bytes.len() as u64),
            Self::Disk(path) => File::open(path.as_path())?.size(),
        }
    }

    /// Reads only the header. Blocks on the disk.
    ///
    /// # Errors
    /// [`SnapshotError`].
    pub(super) fn read_header(&self) -> Result<SnapshotMeta, SnapshotError> {
        Ok(header::read(&mut io::BufReader::new(self.open()?))?)
    }

    /// Verifies the checksums. Blocks on the disk.
    ///
    /// # Errors
    /// [`SnapshotError`].
    pub(super) fn verify(&self) -> Result<(), SnapshotError> {
        let mut input = io::BufReader::new(self.open()?);
        header::read(&mut input)?;
        store::snapshot::verify(&mut input).map_err(SnapshotError::Catalog)
    }

    /// Reads the header and the state. Blocks on the disk.
    ///
    /// # Errors
    /// [`SnapshotError`].
    pub(super) fn read(&self) -> Result<(SnapshotMeta, State), SnapshotError> {
        let mut input = io::BufReader::with_capacity(BUFFER_BYTES, self.open()?);
        let meta = header::read(&mut input)?;
        let state = store::snapshot::read(&mut input).map_err(SnapshotError::Catalog)?;
        Ok((meta, state))
    }
}

/// A snapshot that is being received or written. If dropped unfinished, it leaves nothing behind.
#[derive(Debug)]
pub(super) struct PartialSnapshot {
    sink: Sink,
    written: u64,
    max_bytes: u64,
    /// Only one snapshot is received at a time, and the transfer that holds the slot is that one.
    /// `None` for a snapshot that this server writes itself.
    slot: Option<Arc<ReceiveSlot>>,
}

#[derive(Debug)]
enum Sink {
    /// In memory.
    Memory(Vec<u8>),
    /// A file with a temporary name.
    Disk(TempFile),
}

/// The slot for the one snapshot that may be received at a time.
#[derive(Debug, Default)]
struct ReceiveSlot {
    /// Whether another transfer has taken over the slot.
    preempted: AtomicBool,
}

/// An unfinished file, which is removed on drop.
#[derive(Debug)]
struct TempFile {
    file: File,
    /// `None` once the file is complete.
    path: Option<PathBuf>,
}

impl TempFile {
    fn create(path: PathBuf) -> io::Result<Self> {
        let mut options = File::options();
        // The snapshot holds the same data as the log, so only the owner may read it.
        options.write(true).create(true).truncate(true).mode(0o600);
        Ok(Self { file: options.open(&path)?, path: Some(path) })
    }
}

impl Drop for TempFile {
    fn drop(&mut self) {
        if let Some(path) = &self.path {
            remove(path);
        }
    }
}

impl io::Write for PartialSnapshot {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let length = self.written + bytes.len() as u64;
        let limit = self.max_bytes;
        // The sender does not announce the snapshot's size, so only this limit stops it from
        // filling the disk.
        if length > limit {
            let text = format!("the snapshot exceeds {limit} bytes");
            return Err(io::Error::new(io::ErrorKind::FileTooLarge, text));
        }
        self.ensure_not_preempted()?;

        let written = match &mut self.sink {
            Sink::Memory(buffer) => buffer.write(bytes),
            Sink::Disk(partial) => partial.file.write(bytes),
        }?;
        self.written += written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        match &mut self.sink {
            Sink::Memory(_) => Ok(()),
            Sink::Disk(partial) => partial.file.flush(),
        }
    }
}

impl PartialSnapshot {
    /// Creates an in-memory snapshot with no size limit.
    #[cfg(test)]
    pub(super) fn in_memory() -> Self {
        Self { sink: Sink::Memory(Vec::new()), written: 0, max_bytes: u64::MAX, slot: None }
    }

    /// Syncs the snapshot and returns it as complete. It keeps its temporary name until
    /// [`SnapshotStore::persist`].
    ///
    /// # Errors
    /// The disk is full or failed, or another transfer has taken over.
    pub(super) fn finish(self) -> io::Result<SnapshotImage> {
        self.ensure_not_preempted()?;
        Ok(match self.sink {
            Sink::Memory(bytes) => SnapshotImage::Memory(bytes.into()),
            Sink::Disk(mut partial) => {
                partial.file.sync_all()?;
                // Taking the path stops the drop from removing the file.
                let path = partial.path.take().expect("the path is set until the file is finished");
                SnapshotImage::Disk(Arc::new(path))
            }
        })
    }

    fn ensure_not_preempted(&self) -> io::Result<()> {
        match &self.slot {
            Some(slot) if slot.preempted.load(Ordering::Relaxed) => {
                Err(io::Error::other("a snapshot from the leader has preempted this one"))
            }
            _ => Ok(()),
        }
    }
}

/// Writes a snapshot of `state`. Blocks on the disk.
///
/// # Errors
/// The disk is full, or fails.
pub(super) fn write(
    meta: &SnapshotMeta,
    state: &State,
    out: PartialSnapshot,
) -> io::Result<SnapshotImage> {
    let mut buffered = io::BufWriter::with_capacity(BUFFER_BYTES, out);
    header::write(meta, &mut buffered)?;
    store::snapshot::write(state, &mut buffered)?;
    // `into_inner` flushes the buffer and reports a write error, which dropping the writer would
    // swallow.
    let flushed = buffered.into_inner().map_err(io::IntoInnerError::into_error)?;
    flushed.finish()
}

/// Removes an unneeded file. If that fails, it is removed at the next start.
fn remove(path: &Path) {
    if let Err(error) = fs::remove_file(path) {
        tracing::debug!("cannot remove {}: {error}", path.display());
    }
}

/// Decodes the header of a snapshot and encodes it again, for `fuzz/`.
#[cfg(fuzzing)]
pub fn reencode_header(mut bytes: &[u8]) -> Option<Vec<u8>> {
    let meta = header::read(&mut bytes).ok()?;
    let mut out = Vec::new();
    header::write(&meta, &mut out).expect("a decoded header fits the format");
    Some(out)
}
