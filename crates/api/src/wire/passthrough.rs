//! Passthrough fields: service and check fields that herald does not use, and stores only to return
//! them. See [`PassthroughFields`].
//!
//! **Invariant**: field names are only ever added, so later releases return whatever an earlier one
//! stored.

use herald_types::PassthroughFields;

use super::record::is_zero;
use super::{
    Decode, Encode, HealthCheckDefinition, Locality, Map, Proxy, ServiceConnect, Text, decode,
    encode, record,
};

record! {
    /// The passthrough fields of a service. Tags and metadata appear here only if an agent sent
    /// them empty, because agents treat empty and nil as different values.
    ServicePassthrough<'a> {
        "Connect" connect: ServiceConnect<'a> [later],
        "Kind" kind: Text<'a> [later],
        "Locality" locality: Option<Locality<'a>> [later],
        "Meta" meta: Option<Map<'a, Text<'a>>> [later],
        "Proxy" proxy: Proxy<'a> [later],
        "SocketPath" socket_path: Text<'a> [later],
        "Tags" tags: Option<Vec<Text<'a>>> [later],
    }
}

record! {
    /// The passthrough fields of a check.
    CheckPassthrough<'a> {
        "Definition" definition: HealthCheckDefinition<'a> [later],
        "ExposedPort" exposed_port: i64 [later],
        "Interval" interval: Text<'a> [later],
        "Timeout" timeout: Text<'a> [later],
    }
}

/// A record that the catalog stores as a [`PassthroughFields`].
pub(super) trait PassthroughRecord<'a>: Decode<'a> + Encode + Default + PartialEq {
    /// Decodes a stored record. Corrupt bytes yield the default, and the agent then re-registers
    /// the entry.
    fn from_stored(stored: Option<&'a PassthroughFields>) -> Self {
        stored
            .and_then(|stored| decode(stored.as_bytes()).ok())
            .unwrap_or_default()
    }

    /// Encodes the record for storage, or returns `None` if all of its fields are zero.
    fn to_stored(&self) -> Option<PassthroughFields> {
        PassthroughFields::new((!is_zero(self)).then(|| encode(self))?)
    }
}

impl<'a> PassthroughRecord<'a> for ServicePassthrough<'a> {}
impl<'a> PassthroughRecord<'a> for CheckPassthrough<'a> {}
