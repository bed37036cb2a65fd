//! Finds a server's Raft log, and reads it in either of Consul's two formats.

use std::error::Error;
use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};

use herald_wire::{Decode as _, DecodeError};

use crate::bolt::{Bolt, BoltError};
use crate::entry::{LogEntry, unlimited};
use crate::error::{ImportError, InFile as _};
use crate::wal;

/// The log in the format `boltdb`, within the data directory.
pub(crate) const LOG_FILE: &str = "raft/raft.db";
/// The log in the format `wal`, which is the default from Consul 1.21 on.
pub(crate) const WAL_DIRECTORY: &str = "raft/wal";

enum Format {
    Bolt,
    Wal,
}

/// Consul has locked the log.
#[derive(Debug, thiserror::Error)]
#[error("Consul is running on it: stop Consul first")]
struct Locked;

/// Why a log in the format `boltdb` was not read to its end.
#[derive(Debug, thiserror::Error)]
enum BoltLogError {
    #[error(transparent)]
    File(#[from] BoltError),
    #[error("a key of the log is not an index")]
    Key,
    #[error("entry {index} is damaged: {cause}")]
    Damaged { index: u64, cause: DecodeError },
    #[error("entry {index} has the index {found}")]
    Misplaced { index: u64, found: u64 },
    /// The caller has refused an entry.
    #[error(transparent)]
    Visit(ImportError),
}

/// An open log.
pub(crate) struct Log {
    format: Format,
    /// The `BoltDB` file that Consul locks while it runs. It holds the log itself in the format
    /// `boltdb`, and the list of segments in the format `wal`.
    file: File,
    path: PathBuf,
}

impl Log {
    /// Opens the log that Consul uses. Returns `None` if there is none.
    pub(crate) fn open(data_dir: &Path) -> Result<Option<Self>, ImportError> {
        let bolt = data_dir.join(LOG_FILE);
        let segments = data_dir.join(WAL_DIRECTORY);
        // Consul prefers an existing raft.db, whatever its configuration says.
        let (format, path) = if bolt.try_exists().in_file(&bolt)? {
            (Format::Bolt, bolt)
        } else if segments.try_exists().in_file(&segments)? {
            (Format::Wal, segments.join("wal-meta.db"))
        } else {
            return Ok(None);
        };
        let file = File::open(&path).in_file(&path)?;
        Ok(Some(Self { format, file, path }))
    }

    /// Keeps Consul from starting on the log until this `Log` is dropped. Returns `false` if Consul
    /// is already running.
    pub(crate) fn try_lock(&self) -> Result<bool, ImportError> {
        match self.file.try_lock_shared() {
            Ok(()) => Ok(true),
            Err(TryLockError::WouldBlock) => Ok(false),
            Err(TryLockError::Error(error)) => Err(self.error(error)),
        }
    }

    /// Like [`Log::try_lock`], but a running Consul is an error.
    pub(crate) fn lock(&self) -> Result<(), ImportError> {
        if self.try_lock()? {
            return Ok(());
        }
        Err(self.error(Locked))
    }

    /// Returns an error that names the log.
    pub(crate) fn error(&self, reason: impl Error + Send + Sync + 'static) -> ImportError {
        ImportError::new(&self.path, reason)
    }

    /// Passes the entries with an index above `after` to `visit`, in order. Their indexes may have
    /// gaps. In the format `wal`, a damaged or missing segment is skipped if it ends at
    /// `snapshot_index` or before, since the snapshot holds its writes.
    pub(crate) fn read(
        &self,
        after: u64,
        snapshot_index: u64,
        visit: impl FnMut(&LogEntry<'_>) -> Result<(), ImportError>,
    ) -> Result<(), ImportError> {
        match self.format {
            Format::Bolt => self.read_bolt(after, visit),
            Format::Wal => wal::read(&self.file, &self.path, after, snapshot_index, visit),
        }
    }

    /// Like [`Log::read`], for the format `boltdb`. Its keys are the indexes, big endian.
    fn read_bolt(
        &self,
        after: u64,
        mut visit: impl FnMut(&LogEntry<'_>) -> Result<(), ImportError>,
    ) -> Result<(), ImportError> {
        let bolt = Bolt::open(&self.file).in_file(&self.path)?;
        let result = bolt.read_bucket::<BoltLogError>("logs", &mut |key, value| {
            let key = <[u8; 8]>::try_from(key).map_err(|_| BoltLogError::Key)?;
            let index = u64::from_be_bytes(key);
            if index <= after {
                return Ok(());
            }
            let entry = LogEntry::read(&mut unlimited(value))
                .map_err(|cause| BoltLogError::Damaged { index, cause })?;
            if entry.index != index {
                return Err(BoltLogError::Misplaced { index, found: entry.index });
            }
            visit(&entry).map_err(BoltLogError::Visit)
        });
        match result {
            // The caller's error already names its file.
            Err(BoltLogError::Visit(error)) => Err(error),
            other => other.in_file(&self.path),
        }
    }
}
