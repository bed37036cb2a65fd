//! How a command ends.

/// How a command ends, other than with plain success.
#[derive(Debug)]
pub(super) enum Exit {
    /// The user requested this help text.
    Help(String),
    /// Exit with this code. Any output has already been printed.
    Code(u8),
    /// The command failed with this error.
    Error(anyhow::Error),
}

impl<E: Into<anyhow::Error>> From<E> for Exit {
    fn from(error: E) -> Self {
        Self::Error(error.into())
    }
}
