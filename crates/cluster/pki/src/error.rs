//! The errors of certificate authorities and their files.

use std::io;
use std::path::{Path, PathBuf};

use herald_runtime::fs;

/// A certificate or key cannot be read, created or saved. No file is left half written.
#[derive(Debug, thiserror::Error)]
pub enum PkiError {
    /// A file cannot be read.
    #[error("cannot read {}: {source}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// A file cannot be written.
    #[error("cannot write {}: {source}", path.display())]
    Write {
        /// The file.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// A file has the wrong content.
    #[error("{} {reason}", path.display())]
    Content {
        /// The file.
        path: PathBuf,
        /// What is wrong. It follows the path in the message, as in "ca.pem has expired".
        reason: String,
    },
    /// The certificate of a CA cannot be reproduced, for signing by another CA.
    #[error("the CA's subject must have each attribute at most once, and only as plain text")]
    Subject,
    /// A key or certificate cannot be created.
    #[error("cannot create a certificate: {0}")]
    Create(#[from] rcgen::Error),
}

impl PkiError {
    /// Creates a [`PkiError::Content`].
    pub fn content(path: &Path, reason: impl Into<String>) -> Self {
        Self::Content { path: path.to_owned(), reason: reason.into() }
    }
}

/// Reads a text file.
pub(crate) fn read_text(path: &Path) -> Result<String, PkiError> {
    fs::read_to_string(path).map_err(|source| PkiError::Read { path: path.to_owned(), source })
}
