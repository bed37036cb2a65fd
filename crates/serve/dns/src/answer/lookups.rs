//! Records the names that a precomputed answer depends on.

/// The lowercase names of the services and nodes that an answer was built from.
pub type Dependencies = Vec<Box<[u8]>>;

/// What the lookups for a precomputed answer have found.
#[derive(Debug, Default)]
pub(crate) struct Lookups {
    pub(super) names: Dependencies,
    /// Whether any of those names does not exist.
    pub(super) has_missed: bool,
}

impl Lookups {
    /// Records a lookup of the lowercase name `folded`.
    #[cold]
    pub(crate) fn record(&mut self, folded: &[u8], is_found: bool) {
        self.names.push(folded.into());
        self.has_missed |= !is_found;
    }
}
