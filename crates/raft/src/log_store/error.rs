//! Errors of the log file, worded for operators.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};

use super::record::{SEGMENTS, SEGMENTS_FORMAT};

/// Failure to open a log. Nothing changed.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The directory or the file cannot be accessed.
    #[error("cannot open the log {path}: {source}")]
    Io {
        /// The path that was being opened.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// Another process has locked the log.
    #[error("the log {path} is in use by another process")]
    InUse {
        /// The file.
        path: PathBuf,
    },
    /// A newer build wrote the log.
    #[error(
        "the log {path} has format {found}, this build supports {SEGMENTS_FORMAT}: start a newer build"
    )]
    NewerFormat {
        /// The file.
        path: PathBuf,
        /// Its format.
        found: u16,
    },
    /// The file is corrupt.
    #[error(
        "the log {path} is damaged: {reason}; {}",
        remedy(raft_directory(path))
    )]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        reason: String,
    },
    /// The writer thread could not be spawned.
    #[error("cannot start a thread: {0}")]
    Thread(#[source] io::Error),
}

/// Returns the directory that holds the whole log, of which `path` is a part.
fn raft_directory(path: &Path) -> &Path {
    let mut folders = path.ancestors().skip(1);
    folders.find(|it| !it.ends_with(SEGMENTS)).unwrap_or(path)
}

/// Returns the instructions for an operator whose log is lost.
pub(crate) fn remedy(directory: &Path) -> String {
    format!(
        "move the directory {} away and start again: the server then starts empty, copies everything \
         from the others, and does not vote until it has caught up; if no majority of the servers \
         has an intact log, recover or restore a backup instead (docs/operating.md)",
        directory.display(),
    )
}

pub(super) fn corrupt_error(path: &Path, reason: &str) -> OpenError {
    OpenError::Corrupt {
        path: path.to_owned(),
        reason: reason.to_owned(),
    }
}

/// Converts a redb error to an `OpenError`.
pub(super) fn classify(path: &Path, error: impl Into<redb::Error>) -> OpenError {
    use io::ErrorKind::{InvalidData, InvalidInput, UnexpectedEof};
    let path = path.to_owned();
    match error.into() {
        redb::Error::DatabaseAlreadyOpen => OpenError::InUse { path },
        // redb reports a truncated or foreign file as an I/O error of these kinds: that is
        // corruption.
        redb::Error::Io(source)
            if !matches!(source.kind(), InvalidData | InvalidInput | UnexpectedEof) =>
        {
            OpenError::Io { path, source }
        }
        other => corrupt_error(&path, &other.to_string()),
    }
}

pub(super) fn io_error(error: impl Into<redb::Error>) -> io::Error {
    match error.into() {
        redb::Error::Io(error) => error,
        other => io::Error::other(other.to_string()),
    }
}

/// Wraps an OS error on the log at `path`.
pub(super) fn open_io_error(path: &Path, source: io::Error) -> OpenError {
    let path = path.to_owned();
    OpenError::Io { path, source }
}

/// Runs `work`, turning a panic in redb into an error.
pub(super) fn catch_panic<T>(work: impl FnOnce() -> Result<T, redb::Error>) -> io::Result<T> {
    let result = catch_unwind(AssertUnwindSafe(work));
    let result = result.map_err(|_| io::Error::other("the database panicked"))?;
    result.map_err(io_error)
}

/// Adds the log's path to an error.
pub(super) fn with_path(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("log {}: {error}", path.display()))
}
