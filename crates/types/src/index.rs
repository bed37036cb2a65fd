//! Position in the log of changes.

/// A Raft index: the position of a change in the log that all servers share. `0` is before any
/// change.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, derive_more::Display,
)]
pub struct Index(pub u64);

impl Index {
    /// Before any change.
    pub const ZERO: Self = Self(0);

    /// The next position.
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0 + 1)
    }
}
