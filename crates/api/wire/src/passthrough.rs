//! Passthrough fields: service and check fields that herald does not use, and stores only to return
//! them. See [`PassthroughFields`]. A service's `Locality` and `Ports` are stored here too, although
//! DNS uses them, because few services have any.
//!
//! **Invariant**: field names are only ever added, so later releases return whatever an earlier one
//! stored.

use std::time::Duration;

use herald_types::{PassthroughFields, Service, duration};

use super::{
    Decode, Encode, HealthCheckDefinition, Locality, Map, Proxy, ServiceConnect, ServicePort, Text,
    decode, encode, record,
};

// In `record!`, each field starts with its name on the wire. `[rpc_omit_zero]` leaves a field out
// of the msgpack (agent RPC) encoding if it is zero or empty.
record! {
    /// The passthrough fields of a service. Tags and metadata appear here only if an agent sent
    /// them empty, because agents treat empty and nil as different values.
    ServicePassthrough<'a> {
        "Connect" connect: ServiceConnect<'a> [rpc_omit_zero],
        "Kind" kind: Text<'a> [rpc_omit_zero],
        "Locality" locality: Option<Locality<'a>> [rpc_omit_zero],
        "Meta" meta: Option<Map<'a, Text<'a>>> [rpc_omit_zero],
        "Ports" ports: Vec<ServicePort<'a>> [rpc_omit_zero],
        "Proxy" proxy: Proxy<'a> [rpc_omit_zero],
        "SocketPath" socket_path: Text<'a> [rpc_omit_zero],
        "Tags" tags: Option<Vec<Text<'a>>> [rpc_omit_zero],
    }

    /// The passthrough fields of a check.
    CheckPassthrough<'a> {
        "Definition" definition: HealthCheckDefinition<'a> [rpc_omit_zero],
        "ExposedPort" exposed_port: i64 [rpc_omit_zero],
        "Interval" interval: Text<'a> [rpc_omit_zero],
        "Timeout" timeout: Text<'a> [rpc_omit_zero],
        // Only a type that herald does not know.
        "Type" check_type: Text<'a> [rpc_omit_zero],
    }
}

/// Returns the passthrough fields of a check that an agent runs at this interval and with this timeout.
pub fn check_schedule(interval: Duration, timeout: Duration) -> Option<PassthroughFields> {
    let fields = CheckPassthrough {
        interval: duration::format(interval).into(),
        timeout: duration::format(timeout).into(),
        ..CheckPassthrough::default()
    };
    fields.to_stored()
}

/// Returns the role that an instance would have in a service mesh: its `Kind`, or `connect-native`.
/// The result is empty for an ordinary instance.
pub fn mesh_role(service: &Service) -> Text<'_> {
    let fields = ServicePassthrough::from_stored(service.passthrough.as_ref());
    if fields.connect.native {
        return "connect-native".into();
    }
    fields.kind
}

/// Prepares an agent's `service` for comparison with the copy that Consul's servers have `stored`.
/// Older releases of Consul drop `SocketPath`, `Locality` and `Ports`, so the result lacks each of
/// these fields that `stored` lacks.
pub fn without_dropped_fields(service: &Service, stored: &Service) -> Service {
    let on_server = ServicePassthrough::from_stored(stored.passthrough.as_ref());
    let mut fields = ServicePassthrough::from_stored(service.passthrough.as_ref());
    if on_server.socket_path.is_empty() {
        fields.socket_path = Text::default();
    }
    if on_server.locality.is_none() {
        fields.locality = None;
    }
    if on_server.ports.is_empty() {
        fields.ports.clear();
    }
    Service { passthrough: fields.to_stored(), ..service.clone() }
}

/// A record that the catalog stores as a [`PassthroughFields`].
pub(super) trait PassthroughRecord<'a>: Decode<'a> + Encode + Default + PartialEq {
    /// Decodes a stored record. Corrupt bytes yield the default, and the agent then re-registers
    /// the entry.
    fn from_stored(stored: Option<&'a PassthroughFields>) -> Self {
        let record = stored.and_then(|stored| decode(stored.as_bytes()).ok());
        record.unwrap_or_default()
    }

    /// Encodes the record for storage, or returns `None` if all of its fields are zero.
    fn to_stored(&self) -> Option<PassthroughFields> {
        if self.is_zero() {
            return None;
        }
        PassthroughFields::new(encode(self))
    }
}

impl<'a> PassthroughRecord<'a> for ServicePassthrough<'a> {}
impl<'a> PassthroughRecord<'a> for CheckPassthrough<'a> {}
