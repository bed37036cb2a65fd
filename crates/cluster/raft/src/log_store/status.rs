//! The status of a log, and classification of disk errors.

use std::io;
use std::sync::Arc;

/// Whether a log can be used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum LogStatus {
    /// The log is usable.
    Open,
    /// The disk is full. Appends wait until there is space, and then become durable.
    DiskFull,
    /// A write failed, for this reason. The file is closed and may be reopened.
    Failed(Arc<str>),
    /// The last handle was dropped, or the agent is shutting down. The file is closed.
    Closed,
}

impl LogStatus {
    /// Returns whether the log is permanently unusable.
    pub(crate) fn is_terminal(&self) -> bool {
        matches!(self, Self::Failed(_) | Self::Closed)
    }
}

/// Returns whether `error` means that the disk or the quota is full.
pub(crate) fn is_disk_full(error: &io::Error) -> bool {
    use io::ErrorKind::{QuotaExceeded, StorageFull};
    matches!(error.kind(), StorageFull | QuotaExceeded)
}
