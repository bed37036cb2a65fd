//! The error of this crate.

use std::fmt::Display;
use std::path::PathBuf;

/// A file cannot be read, is damaged or unknown, or is in use. Nothing was changed.
#[derive(Debug, thiserror::Error)]
#[error("cannot take over from Consul: {}: {reason}", path.display())]
pub struct ImportError {
    /// The file or directory.
    pub path: PathBuf,
    /// What is wrong with it.
    pub reason: String,
}

impl ImportError {
    pub(crate) fn new(path: impl Into<PathBuf>, reason: impl Display) -> Self {
        Self { path: path.into(), reason: reason.to_string() }
    }
}

/// Names the file that a failure concerns.
pub(crate) trait InFile<T> {
    fn in_file(self, path: &std::path::Path) -> Result<T, ImportError>;
}

impl<T, E: Display> InFile<T> for Result<T, E> {
    fn in_file(self, path: &std::path::Path) -> Result<T, ImportError> {
        self.map_err(|reason| ImportError::new(path, reason))
    }
}
