//! Fields of services and checks that herald does not use, kept to be given back: see [`Rest`].
//!
//! **Invariant**: names are only added. What one release has kept, later ones give back.

use herald_types::Rest;

use super::record::is_zero;
use super::{
    Decode, Encode, HealthCheckDefinition, Locality, Map, Proxy, ServiceConnect, Text, decode,
    encode, record,
};

record! {
    /// What is kept of a service. Tags and metadata stand here only where an agent has said that
    /// there are none: an empty list is not equal to none at all.
    ServiceRest<'a> {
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
    /// What is kept of a check.
    CheckRest<'a> {
        "Definition" definition: HealthCheckDefinition<'a> [later],
        "ExposedPort" exposed_port: i64 [later],
        "Interval" interval: Text<'a> [later],
        "Timeout" timeout: Text<'a> [later],
    }
}

/// A record that the catalog keeps as a [`Rest`].
pub(super) trait RestRecord<'a>: Decode<'a> + Encode + Default + PartialEq {
    /// Decodes a kept record. Were its octets damaged, the agent would write its entry anew.
    fn kept(rest: Option<&'a Rest>) -> Self {
        rest.and_then(|rest| decode(rest.octets()).ok())
            .unwrap_or_default()
    }

    /// Encodes the record, unless it says nothing.
    fn keep(&self) -> Option<Rest> {
        Rest::new((!is_zero(self)).then(|| encode(self))?)
    }
}

impl<'a> RestRecord<'a> for ServiceRest<'a> {}
impl<'a> RestRecord<'a> for CheckRest<'a> {}
