//! Failures of the log's file, as the operator reads them.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};

use super::record::FORMAT;

/// Failure to open a log. Nothing changed.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The system refuses the directory or the file.
    #[error("cannot open the log {path}: {source}")]
    Io {
        /// What was to be opened.
        path: PathBuf,
        /// Why not.
        source: io::Error,
    },
    /// Another process has it.
    #[error("the log {path} is in use by another process")]
    InUse {
        /// The file.
        path: PathBuf,
    },
    /// A later build wrote it.
    #[error("the log {path} has format {found}, this build knows {FORMAT}: start a newer build")]
    Newer {
        /// The file.
        path: PathBuf,
        /// Its format.
        found: u16,
    },
    /// The file does not hold what was written.
    #[error(
        "the log {path} is damaged: {reason}; {}",
        remedy(path.parent().unwrap_or(path))
    )]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        reason: String,
    },
    /// The system refuses the thread that writes.
    #[error("cannot start a thread: {0}")]
    Thread(#[source] io::Error),
}

/// Tells the operator what to do when the log is lost.
pub(crate) fn remedy(directory: &Path) -> String {
    format!(
        "move the directory {} away and start again: the server then begins anew, gets everything \
         from the others, and votes for nobody before it has",
        directory.display(),
    )
}

pub(super) fn damaged(path: &Path, reason: &str) -> OpenError {
    OpenError::Damaged {
        path: path.to_owned(),
        reason: reason.to_owned(),
    }
}

/// Translates an error of redb for the operator.
pub(super) fn classify(path: &Path, error: impl Into<redb::Error>) -> OpenError {
    use io::ErrorKind::{InvalidData, InvalidInput, UnexpectedEof};
    let path = path.to_owned();
    match error.into() {
        redb::Error::DatabaseAlreadyOpen => OpenError::InUse { path },
        redb::Error::Io(source)
            if !matches!(source.kind(), InvalidData | InvalidInput | UnexpectedEof) =>
        {
            OpenError::Io { path, source }
        }
        other => damaged(&path, &other.to_string()),
    }
}

pub(super) fn io_error(error: impl Into<redb::Error>) -> io::Error {
    match error.into() {
        redb::Error::Io(error) => error,
        other => io::Error::other(other.to_string()),
    }
}

/// Makes a system error one of the log at `path`.
pub(super) fn refused(path: &Path, source: io::Error) -> OpenError {
    let path = path.to_owned();
    OpenError::Io { path, source }
}

/// Runs `work`, and turns a panic of redb into an error.
pub(super) fn guarded<T>(work: impl FnOnce() -> Result<T, redb::Error>) -> io::Result<T> {
    let done = catch_unwind(AssertUnwindSafe(work));
    let done = done.map_err(|_| io::Error::other("the database panicked"))?;
    done.map_err(io_error)
}

/// Adds the path of the log to an error.
pub(super) fn named(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("log {}: {error}", path.display()))
}
