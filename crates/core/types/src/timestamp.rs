//! Wall-clock timestamps, for display and for the expiry of tokens.

/// Milliseconds since 1970-01-01 UTC. Zero, the default, stands for an unknown time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Timestamp(pub u64);

impl Timestamp {
    /// Returns the timestamp, or `None` if it is unknown.
    pub fn known(self) -> Option<Self> {
        (self.0 > 0).then_some(self)
    }
}
