//! Errors of the log file, worded for operators.

use std::io;
use std::path::{Path, PathBuf};

use super::record::{SEGMENTS, SEGMENTS_FORMAT};

/// Failure to open a log. Nothing changed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OpenError {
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
        /// The directory.
        path: PathBuf,
    },
    /// herald 0.2.0 or an earlier build wrote the log.
    #[error(
        "the log {path} was written by herald 0.2.0 or earlier, and this release cannot read it: \
         run `herald snapshot save` with that release, move the directory away on all servers, \
         start them with this release, and run `herald snapshot restore`"
    )]
    OlderFormat {
        /// The directory.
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
        found: u64,
    },
    /// The file is corrupt.
    #[error("the log {path} is damaged: {reason}; {}", remedy(raft_directory(path)))]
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
    // `path` is either the folder of the segments or a file in it.
    let mut folders = path.ancestors().skip(1);
    folders.find(|folder| !folder.ends_with(SEGMENTS)).unwrap_or(path)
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
    OpenError::Corrupt { path: path.to_owned(), reason: reason.to_owned() }
}

/// Wraps an OS error on the log at `path`.
pub(super) fn open_io_error(path: &Path, source: io::Error) -> OpenError {
    let path = path.to_owned();
    OpenError::Io { path, source }
}

/// Adds the log's path to an error.
pub(super) fn with_path(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("log {}: {error}", path.display()))
}
