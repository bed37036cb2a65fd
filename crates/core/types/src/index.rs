//! Positions in the Raft log.

/// A Raft index: the position of a change in the replicated log. `0` precedes every change.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, derive_more::Display,
)]
pub struct Index(pub u64);

impl Index {
    /// Before any change.
    pub const ZERO: Self = Self(0);

    /// Returns the next index.
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0 + 1)
    }
}
