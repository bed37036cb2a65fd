//! How a command ends.

/// Exit code for an unknown command, as in a shell.
pub(super) const EXIT_UNKNOWN_COMMAND: u8 = 127;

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
