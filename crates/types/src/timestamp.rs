//! Times of the wall clock, which are only shown to people.

/// Milliseconds since 1970-01-01 UTC. Zero, the default, stands for an unknown time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Timestamp(pub u64);

impl Timestamp {
    /// Gives the time if it is known.
    pub fn known(self) -> Option<Self> {
        (self.0 > 0).then_some(self)
    }
}
