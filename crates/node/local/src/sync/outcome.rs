//! The outcomes of one write to the catalog, and of a whole round.

use herald_api::MethodError;

use super::problems::RejectedEntries;
use super::refusals::{RefusalReport, RefusedEntries};

/// The entries that the catalog has rejected in one round.
#[derive(Default)]
pub(super) struct Rejections {
    /// Whether an entry was rejected for a reason that a full sync might fix.
    pub(super) suggests_full_sync: bool,
    /// The entries of which operators should know.
    pub(super) lasting: RejectedEntries,
    /// The entries that lack a permission.
    pub(super) refused_entries: RefusedEntries,
    /// The details for logging and retrying the refused entries; `None` if there is nothing to log.
    pub(super) refusal_report: Option<RefusalReport>,
}

/// The catalog's response to a command.
pub(super) enum WriteOutcome {
    Applied,
    Rejected(MethodError),
}

impl WriteOutcome {
    /// Returns whether the command was rejected for lack of permission.
    pub(super) fn is_denied(&self) -> bool {
        matches!(self, Self::Rejected(error) if error.is_denied())
    }
}
