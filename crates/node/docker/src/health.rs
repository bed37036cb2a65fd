//! The health of a container.

use herald_types::Status;

/// What is known about a container's health.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Health {
    /// The container runs, and its check has this status.
    Running(Status),
    /// The container is stopping, paused or gone. Its instances are also drained, or the guard
    /// (`dns-min-healthy`) would take this for a failure of the check and keep them in DNS.
    Down,
}

impl Health {
    /// Returns the status of the check `container`.
    pub(crate) fn status(self) -> Status {
        match self {
            Self::Running(status) => status,
            Self::Down => Status::Critical,
        }
    }
}
