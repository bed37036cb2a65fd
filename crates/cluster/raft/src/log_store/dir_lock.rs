//! The exclusive lock on a log directory.
//!
//! **Invariant**: only one process holds the lock. The OS releases it when the process exits.

use std::fs::TryLockError;
use std::path::{Path, PathBuf};

use herald_runtime::fs::{self, File};

use super::error::{OpenError, open_io_error};

/// A file that every Raft directory of herald 0.2.0 and earlier has.
pub(super) const OLD_LOG_FILE: &str = "log.redb";

/// A directory that this process has locked, before its log is opened.
#[derive(Debug)]
pub(crate) struct DirLock {
    pub(super) directory: PathBuf,
    pub(super) lock: File,
}

impl DirLock {
    /// Locks `directory`, creating it if necessary.
    ///
    /// # Errors
    /// [`OpenError`].
    pub(crate) fn acquire(directory: &Path) -> Result<Self, OpenError> {
        let directory = directory.to_owned();
        let open_error = |source| open_io_error(&directory, source);
        // Reject a log of an older release before anything in the directory is touched. That
        // release can then still open the log and save a snapshot.
        let old_log = directory.join(OLD_LOG_FILE);
        if fs::exists(&old_log).map_err(open_error)? {
            return Err(OpenError::OlderFormat { path: directory });
        }

        // The log holds all replicated state, so only the owner may read it.
        fs::create_dir_all(&directory, fs::PRIVATE_DIRECTORY).map_err(open_error)?;

        // Lock the directory rather than a segment, since segments come and go.
        let lock = File::open(&directory).map_err(open_error)?;
        match lock.try_lock() {
            Ok(()) => Ok(Self { directory, lock }),
            Err(TryLockError::WouldBlock) => Err(OpenError::InUse { path: directory }),
            Err(TryLockError::Error(error)) => Err(open_error(error)),
        }
    }
}
