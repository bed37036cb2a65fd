//! The error of this crate.

use std::error::Error;
use std::path::PathBuf;

/// A file cannot be read, is damaged or unknown, or is in use. Nothing was changed.
#[derive(Debug, thiserror::Error)]
#[error("cannot take over from Consul: {}: {reason}", path.display())]
pub struct ImportError {
    /// The file or directory.
    pub path: PathBuf,
    /// What is wrong with it.
    pub reason: Box<dyn Error + Send + Sync>,
}

impl ImportError {
    pub(crate) fn new(
        path: impl Into<PathBuf>,
        reason: impl Error + Send + Sync + 'static,
    ) -> Self {
        Self { path: path.into(), reason: Box::new(reason) }
    }
}

/// Names the file that a failure concerns.
pub(crate) trait InFile<T> {
    fn in_file(self, path: &std::path::Path) -> Result<T, ImportError>;
}

impl<T, E: Error + Send + Sync + 'static> InFile<T> for Result<T, E> {
    fn in_file(self, path: &std::path::Path) -> Result<T, ImportError> {
        self.map_err(|reason| ImportError::new(path, reason))
    }
}
