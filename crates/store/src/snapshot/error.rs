//! Failures to read a snapshot.

use std::io;

use crate::change::Broken;
use crate::stored::StoredError;

/// Failure to read a snapshot. Nothing changed; the same octets fail again.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// The octets cannot be had.
    #[error("cannot read the snapshot: {0}")]
    Read(#[source] io::Error),
    /// Something else than a snapshot.
    #[error("this is no snapshot of the catalog")]
    Foreign,
    /// Octets are missing at the end.
    #[error("the snapshot is cut off after {octets} octets")]
    Cut {
        /// How many there are.
        octets: u64,
    },
    /// A later release wrote it, and this one would understand it in part only.
    #[error("the snapshot needs a later release of herald: {what} ({number})")]
    Newer {
        /// What this release does not know.
        what: &'static str,
        /// Its number, or how many octets there are of it.
        number: u64,
    },
    /// The octets are not those that were written.
    #[error("the snapshot is damaged in the chunk at octet {at}: {cause}")]
    Damaged {
        /// Where the chunk starts.
        at: u64,
        /// What is wrong.
        #[source]
        cause: StoredError,
    },
    /// Its entries contradict each other.
    #[error("the snapshot contradicts itself: {what}")]
    Broken {
        /// The broken invariant.
        what: &'static str,
    },
}

impl From<Broken> for SnapshotError {
    fn from(Broken(what): Broken) -> Self {
        Self::Broken { what }
    }
}

/// What is wrong with a snapshot that lacks something.
pub(crate) const SHORT: &str = "it does not hold what its end says";

/// Failure to read an entry.
#[derive(derive_more::From)]
pub(crate) enum EntryError {
    Stored(StoredError),
    Broken(Broken),
}
