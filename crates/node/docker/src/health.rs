//! The health of a container.

use herald_types::Status;

/// What is known about a container's health.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Health {
    /// The container runs, and its check has this status.
    Running(Status),
    /// The container is stopping, paused or gone. Its instances turn critical and are also drained.
    /// Without the drain, `dns-min-healthy` could keep the critical instances in DNS answers.
    Down,
}

impl Health {
    /// Returns the status for an instance's `container` check.
    pub(crate) fn status(self) -> Status {
        match self {
            Self::Running(status) => status,
            Self::Down => Status::Critical,
        }
    }
}
