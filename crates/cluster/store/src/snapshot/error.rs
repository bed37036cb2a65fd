//! Errors from reading a snapshot.

use std::io;

use crate::change::InvariantViolation;
use crate::stored::StoredError;

/// A snapshot could not be read. Nothing changed, and the same input will fail again.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// Reading the input failed.
    #[error("cannot read the snapshot: {0}")]
    Read(#[source] io::Error),
    /// The input is not a snapshot.
    #[error("this is not a snapshot of the catalog")]
    NotASnapshot,
    /// The input ends early.
    #[error("the snapshot is cut off after {bytes} bytes")]
    Truncated {
        /// The number of bytes that were read.
        bytes: u64,
    },
    /// A later release wrote the snapshot, and this one cannot fully understand it.
    #[error("the snapshot needs a later release of herald: {what} ({number})")]
    Newer {
        /// What this release does not know.
        what: &'static str,
        /// The unknown format, section or variant number, or the length of the unknown data in
        /// bytes.
        number: u64,
    },
    /// The bytes differ from those that were written.
    #[error("the snapshot is damaged in the chunk at byte {at}: {cause}")]
    Damaged {
        /// The offset of the chunk.
        at: u64,
        /// What is wrong.
        #[source]
        cause: StoredError,
    },
    /// The entries contradict each other.
    #[error("the snapshot contradicts itself: {what}")]
    Inconsistent {
        /// The violated invariant.
        what: &'static str,
    },
}

impl From<InvariantViolation> for SnapshotError {
    fn from(InvariantViolation(what): InvariantViolation) -> Self {
        Self::Inconsistent { what }
    }
}

/// The message for a snapshot whose entries do not match its end section.
pub(crate) const COUNT_MISMATCH: &str = "its entries do not match the counts at its end";

/// Failure to read an entry.
#[derive(derive_more::From)]
pub(crate) enum EntryError {
    Stored(StoredError),
    Invariant(InvariantViolation),
}
