//! Fields that agents send, and that herald stores and gives back but never acts on.

use std::sync::Arc;

/// Fields of a service or check that are kept only to be given back as they came: agents compare what
/// they read with what they have, and write an entry anew where it differs.
///
/// The octets are the agent RPC's, which alone reads them. Equal ones are in memory once where they
/// can share: see [`Rest::share`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rest(Arc<Box<[u8]>>);

impl Rest {
    /// Keeps `octets`; `None` if there are none.
    pub fn new(octets: impl Into<Box<[u8]>>) -> Option<Self> {
        let octets = octets.into();
        (!octets.is_empty()).then(|| Self(Arc::new(octets)))
    }

    /// What was kept.
    pub fn octets(&self) -> &[u8] {
        &self.0
    }

    /// Takes the memory of `other` where both are equal.
    pub fn share(own: &mut Option<Self>, other: Option<&Self>) {
        if let (Some(own), Some(other)) = (own, other)
            && own == other
        {
            *own = other.clone();
        }
    }
}
