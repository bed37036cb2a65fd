//! Tracks whether a name that is missing from memory may still exist, as it may on a client agent.

use herald_store::Reader;
use herald_store::partial::{AbsentNames, CatalogKey, Presence};

/// How complete the in-memory catalog is, and what a worker needs to answer from an incomplete one.
#[derive(Debug)]
pub(crate) struct Completeness {
    pub(crate) mode: CatalogMode,
    /// The names that servers have looked up for this query, each with whether it exists.
    pub(super) resolved_names: Vec<(CatalogKey, Presence)>,
    /// A copy of the query, in case it is needed after the answer has overwritten it.
    pub(crate) saved_query: Vec<u8>,
    /// The names that are known not to exist. Set only for the catalog of a remote datacenter.
    pub(crate) negative_cache: Option<AbsentNames>,
}

/// How complete the in-memory catalog is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CatalogMode {
    /// It holds everything that exists.
    Complete,
    /// It holds only the names that were queried before.
    Partial,
    /// It is too stale, except for the names in [`Completeness::resolved_names`].
    Outdated,
}

impl Completeness {
    pub(super) fn new(catalog: &Reader) -> Self {
        let mode = if catalog.is_complete() { CatalogMode::Complete } else { CatalogMode::Partial };
        Self { mode, resolved_names: Vec::new(), saved_query: Vec::new(), negative_cache: None }
    }
}
