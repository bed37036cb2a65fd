//! The directory of a log, taken for this process.
//!
//! **Invariant**: one process has it; the system releases it with the process.

use std::fs::{DirBuilder, File, TryLockError};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use super::error::{OpenError, refused};

/// The name of the file.
pub(super) const FILE: &str = "log.redb";

/// A directory that is this process's, whose log is not open yet.
#[derive(Debug)]
pub(crate) struct Claim {
    pub(super) directory: PathBuf,
    pub(super) lock: File,
}

impl Claim {
    /// Takes `directory`, which is made if there is none.
    ///
    /// # Errors
    /// [`OpenError`].
    pub(crate) fn take(directory: &Path) -> Result<Self, OpenError> {
        let (path, directory) = (directory.join(FILE), directory.to_owned());
        let io = |source| refused(&path, source);
        let mut builder = DirBuilder::new();
        builder.recursive(true).mode(0o700);
        builder.create(&directory).map_err(io)?;
        let lock = File::open(&directory).map_err(io)?;
        match lock.try_lock() {
            Ok(()) => Ok(Self { directory, lock }),
            Err(TryLockError::WouldBlock) => Err(OpenError::InUse { path }),
            Err(TryLockError::Error(error)) => Err(io(error)),
        }
    }
}
