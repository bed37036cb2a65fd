//! Passthrough fields: agents send them, and herald stores and returns them without interpreting
//! them.

use std::sync::Arc;

/// Fields of a service or check that are stored only to be returned unchanged. They must be
/// returned because agents compare the catalog with their local state, and register an entry again
/// if it differs.
///
/// The bytes are in the encoding of the agent RPC, and are opaque to this crate. The catalog reads
/// a few of the fields, such as a service's locality and named ports. Equal values can share one
/// allocation: see [`PassthroughFields::share`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PassthroughFields(Arc<Box<[u8]>>);

impl PassthroughFields {
    /// Wraps the encoded fields. Returns `None` if they are empty.
    pub fn new(bytes: impl Into<Box<[u8]>>) -> Option<Self> {
        let bytes = bytes.into();
        (!bytes.is_empty()).then(|| Self(Arc::new(bytes)))
    }

    /// Returns the encoded fields.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Makes `target` share the allocation of `other` if both are equal.
    pub fn share(target: &mut Option<Self>, other: Option<&Self>) {
        if let Some(target) = target
            && let Some(other) = other
            && target == other
        {
            *target = other.clone();
        }
    }
}
