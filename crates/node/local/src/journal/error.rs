//! Why the journal cannot be opened or written.

use std::io;
use std::path::{Path, PathBuf};

/// An I/O error on a journal file.
#[derive(Debug, thiserror::Error)]
#[error("cannot {what} {}: {source}", .path.display())]
pub struct FileError {
    /// `read`, `write` or `open`.
    pub what: &'static str,
    /// The file.
    pub path: PathBuf,
    /// The underlying error.
    #[source]
    pub source: io::Error,
}

impl FileError {
    pub(super) fn new(what: &'static str, path: &Path, source: io::Error) -> Self {
        Self { what, path: path.to_owned(), source }
    }
}

/// The journals could not be opened; their contents were not changed.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// A file cannot be read or written.
    #[error(transparent)]
    File(#[from] FileError),
    /// Another agent has locked the directory.
    #[error("{} is in use by another agent", .path.display())]
    InUse {
        /// The directory.
        path: PathBuf,
    },
    /// A later version of herald wrote the file.
    #[error(
        "{} has version {version}, but this build supports only {known}: run the release that wrote it, or move the file away",
        .path.display()
    )]
    Newer {
        /// The file.
        path: PathBuf,
        /// Its version.
        version: u32,
        /// The latest version that this build knows.
        known: u32,
    },
}
