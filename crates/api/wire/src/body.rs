//! Parses JSON registrations into the records of the agent RPC, so that HTTP and RPC registrations
//! are validated by the same code.

use std::time::Duration;

use serde_json::Value;

use herald_document::headers;
use herald_document::{Dialect, Field, Fields, FromField, from_field};
use herald_msgpack::{Reader, Writer};
use herald_types::{Address, is_served_label};

use super::value::is_zero_value;
use super::{
    Blob, DeregisterRequest, Expose, HealthCheck, HealthCheckDefinition, Locality, Map,
    MeshGateway, Node, NodeService, Proxy, Raw, RawStruct, RegisterRequest, ServiceAddress,
    ServiceConnect, ServicePort, Text, Weights, json,
};

/// Why a field or an endpoint of the service mesh has no effect.
pub const NO_MESH: &str = "herald has no service mesh";

/// Discards the fields that any object may have, but that no request can set. The indexes and the
/// default namespace or partition are discarded silently. Any other value is noted as ignored,
/// because the client must have chosen it.
pub fn discard_common_fields(fields: &mut Fields<'_>) {
    fields.skip(&["CreateIndex", "ModifyIndex"]);
    fields.discard("PeerName", "herald has no cluster peering");
    for name in ["Namespace", "Partition"] {
        if let Some(field) = fields.remove(name)
            && !matches!(field.node.to_json().as_str(), Some("" | "default"))
        {
            field.note_ignored("there is only \"default\"");
        }
    }
}

/// Discards the `Token` of a request body, because only the request's own token counts.
pub fn discard_token(fields: &mut Fields<'_>) {
    fields.discard("Token", "send it in the header X-Consul-Token");
}

impl RegisterRequest<'_> {
    /// Parses the body of `/v1/catalog/register`.
    pub fn from_fields(fields: &mut Fields<'_>) -> Self {
        discard_common_fields(fields);
        discard_token(fields);
        Self {
            locality: fields.get("Locality"),
            check: fields.get("Check"),
            checks: fields.get("Checks"),
            datacenter: fields.get("Datacenter"),
            id: fields.get("ID"),
            node: fields.get("Node"),
            address: fields.get("Address"),
            tagged_addresses: Some(node_tagged_addresses(fields)),
            node_meta: fields.get("NodeMeta"),
            skip_node_update: fields.get("SkipNodeUpdate"),
            service: fields.get("Service"),
            ..Self::default()
        }
    }
}

impl DeregisterRequest<'_> {
    /// Parses the body of `/v1/catalog/deregister`.
    pub fn from_fields(fields: &mut Fields<'_>) -> Self {
        discard_common_fields(fields);
        discard_token(fields);
        // Go clients always send this, but the name alone identifies a node.
        fields.skip(&["Address"]);
        Self {
            datacenter: fields.get("Datacenter"),
            node: fields.get("Node"),
            service_id: fields.get("ServiceID"),
            check_id: fields.get("CheckID"),
            ..Self::default()
        }
    }
}

impl NodeService<'_> {
    /// Parses a service from a request body, a configuration file, or the journal in which an agent
    /// persists its registrations. `name_key` is the key that holds the service's name.
    pub fn from_fields(fields: &mut Fields<'_>, name_key: &'static str) -> Self {
        Self {
            id: fields.get("ID"),
            service: fields.get(name_key),
            tags: fields.get("Tags"),
            address: fields.get_with("Address", address),
            port: fields.get::<u16>("Port").into(),
            ports: fields.get_with("Ports", |ports| ports.one_or_many(named_port)),
            meta: fields.get("Meta"),
            weights: fields.get("Weights"),
            enable_tag_override: fields.get("EnableTagOverride"),
            tagged_addresses: fields.get("TaggedAddresses"),
            ..Self::default()
        }
    }

    /// Adds the passthrough fields, which herald stores only to return them.
    #[must_use]
    pub fn with_passthrough(self, fields: &mut Fields<'_>) -> Self {
        fields.discard("AI", NO_MESH);
        Self {
            connect: fields.get("Connect"),
            kind: fields.get("Kind"),
            socket_path: fields.get("SocketPath"),
            locality: fields.get("Locality"),
            proxy: fields.get("Proxy"),
            ..self
        }
    }
}

/// Reads bytes in either form that Go's decoder takes: base64, or a list of numbers.
fn blob(field: &mut Field<'_>) -> Option<Vec<u8>> {
    if matches!(field.node.value, herald_document::Value::List(_)) {
        // `Field::list` would apply the limit for lists of objects, which is too low for a value.
        return field.deserialize();
    }
    field.parse("base64", |text| {
        let bytes = data_encoding::BASE64_MIME.decode(text.as_bytes());
        bytes.map_err(|error| format!("not base64: {error}"))
    })
}

// `from_field!` defines how each type is parsed from a field of a request body or a file. `Raw` and
// `RawStruct` hold opaque msgpack, and `Blob` holds a KV value.
from_field! {
    Raw<'_> => |field| raw(field, &field.node.to_json()),
    RawStruct<'_> => |field| field.get().and_then(non_zero_struct),
    Blob<'_> => |field| blob(field).map(|bytes| Self(bytes.into())),
    Node<'_> => |field| field.object(node),
    NodeService<'_> => |field| field.object(service),
    HealthCheck<'_> => |field| field.object(check),
    HealthCheckDefinition<'_> => |field| field.object(definition),
    Proxy<'_> => |field| field.object(proxy),
    ServiceAddress<'_> => |field| {
        let read_address = tagged_address_reader(field.key());
        field.object(|fields| Self {
            address: fields.get_with("Address", read_address),
            port: fields.get::<u16>("Port").into(),
        })
    },
    Weights => |field| field.object(|fields| {
        // As in Consul, a missing weight is 1 in a file and 0 in a request body.
        let default_weight: i64 = match fields.dialect() {
            Dialect::File => 1,
            _ => 0,
        };
        let mut weight = |name| fields.get::<Option<_>>(name).unwrap_or(default_weight);
        Self { passing: weight("Passing"), warning: weight("Warning") }
    }),
    ServiceConnect<'_> => |field| field.object(|fields| {
        // A sidecar would be a separate service, which herald does not register.
        fields.discard("SidecarService", NO_MESH);
        fields.discard("PeerMeta", NO_MESH);
        Self { native: fields.get("Native"), ..Self::default() }
    }),
    Locality<'_> => |field| field.object(|fields| Self {
        region: fields.get("Region"),
        zone: fields.get("Zone"),
    }),
    Expose<'_> => |field| field.object(|fields| Self {
        checks: fields.get("Checks"),
        paths: fields.get("Paths"),
    }),
    MeshGateway<'_> => |field| field.object(|fields| Self { mode: fields.get("Mode") }),
}

impl<T: FromField> FromField for Map<'_, T> {
    fn from_field(field: &mut Field<'_>) -> Option<Self> {
        field.map(T::from_field).map(Self::from)
    }
}

impl<T> From<Vec<(String, T)>> for Map<'_, T> {
    fn from(pairs: Vec<(String, T)>) -> Self {
        Self(pairs.into_iter().map(|(key, value)| (key.into(), value)).collect())
    }
}

/// Parses an entry of a service's `Ports`.
fn named_port(field: &mut Field<'_>) -> Option<ServicePort<'static>> {
    field.object(|fields| ServicePort {
        name: fields.get("Name"),
        port: fields.get::<u16>("Port").into(),
        is_default: fields.get("Default"),
    })
}

/// Parses `ModifyIndex`, which a check-and-set in a transaction compares. Call this before
/// [`discard_common_fields`], which would discard the field.
fn modify_index(fields: &mut Fields<'_>) -> u64 {
    fields.get("ModifyIndex")
}

fn node(fields: &mut Fields<'_>) -> Node<'static> {
    let modify_index = modify_index(fields);
    discard_common_fields(fields);
    fields.skip(&["Datacenter"]);
    Node {
        id: fields.get("ID"),
        node: fields.get("Node"),
        address: fields.get("Address"),
        tagged_addresses: Some(node_tagged_addresses(fields)),
        meta: fields.get("Meta"),
        locality: fields.get("Locality"),
        modify_index,
        ..Node::default()
    }
}

fn node_tagged_addresses(fields: &mut Fields<'_>) -> Map<'static, Text<'static>> {
    let pairs = fields.get_with("TaggedAddresses", |addresses| {
        addresses.map(|field| {
            let read_address = tagged_address_reader(field.key());
            read_address(field)
        })
    });
    Map::from(pairs)
}

fn service(fields: &mut Fields<'_>) -> NodeService<'static> {
    let modify_index = modify_index(fields);
    discard_common_fields(fields);
    fields.skip(&["ContentHash", "Datacenter", "LocallyRegisteredAsSidecar"]);
    NodeService {
        modify_index,
        ..NodeService::from_fields(fields, "Service").with_passthrough(fields)
    }
}

fn check(fields: &mut Fields<'_>) -> HealthCheck<'static> {
    let modify_index = modify_index(fields);
    discard_common_fields(fields);
    // The catalog derives these from the check's service.
    fields.skip(&["ServiceName", "ServiceTags"]);
    HealthCheck {
        node: fields.get("Node"),
        id: fields.get("CheckID"),
        name: fields.get("Name"),
        status: fields.get("Status"),
        notes: fields.get("Notes"),
        output: fields.get("Output"),
        service_id: fields.get("ServiceID"),
        check_type: fields.get("Type"),
        interval: fields.get("Interval"),
        timeout: fields.get("Timeout"),
        exposed_port: fields.get("ExposedPort"),
        definition: fields.get("Definition"),
        modify_index,
        ..HealthCheck::default()
    }
}

/// Reads a duration, in nanoseconds.
fn parse_duration(field: &mut Field<'_>) -> Option<i64> {
    let duration = field.non_empty()?.get::<Duration>()?;
    duration.as_nanos().try_into().ok()
}

/// Reads a duration of a check's definition from the key `name`. Older Go clients send it under the
/// key `alias`, or under both keys.
fn duration_or_alias(fields: &mut Fields<'_>, name: &'static str, alias: &'static str) -> i64 {
    let nanoseconds = fields.get_with(name, parse_duration);
    let from_alias = fields.get_with(alias, parse_duration);
    if nanoseconds == 0 { from_alias } else { nanoseconds }
}

fn definition(fields: &mut Fields<'_>) -> HealthCheckDefinition<'static> {
    discard_common_fields(fields);
    let header = fields.get_with("Header", headers);
    HealthCheckDefinition {
        header: (!header.is_empty()).then(|| header.into()),
        interval: duration_or_alias(fields, "Interval", "IntervalDuration"),
        timeout: duration_or_alias(fields, "Timeout", "TimeoutDuration"),
        deregister_critical_service_after: duration_or_alias(
            fields,
            "DeregisterCriticalServiceAfter",
            "DeregisterCriticalServiceAfterDuration",
        ),
        http: fields.get("HTTP"),
        method: fields.get("Method"),
        tls_skip_verify: fields.get("TLSSkipVerify"),
        tcp: fields.get("TCP"),
        alias_node: fields.get("AliasNode"),
        alias_service: fields.get("AliasService"),
        body: fields.get("Body"),
        docker_container_id: fields.get("DockerContainerID"),
        grpc: fields.get("GRPC"),
        grpc_use_tls: fields.get("GRPCUseTLS"),
        output_max_size: fields.get("OutputMaxSize"),
        script_args: fields.get("ScriptArgs"),
        shell: fields.get("Shell"),
        ttl: fields.get_with("TTL", parse_duration),
        disable_redirects: fields.get("DisableRedirects"),
        h2ping: fields.get("H2PING"),
        h2ping_use_tls: fields.get("H2PingUseTLS"),
        os_service: fields.get("OSService"),
        session_name: fields.get("SessionName"),
        tcp_use_tls: fields.get("TCPUseTLS"),
        tls_server_name: fields.get("TLSServerName"),
        udp: fields.get("UDP"),
    }
}

fn proxy(fields: &mut Fields<'_>) -> Proxy<'static> {
    Proxy {
        destination_service_id: fields.get("DestinationServiceID"),
        destination_service_name: fields.get("DestinationServiceName"),
        local_service_address: fields.get("LocalServiceAddress"),
        local_service_socket_path: fields.get("LocalServiceSocketPath"),
        local_service_port: fields.get::<u16>("LocalServicePort").into(),
        mode: fields.get("Mode"),
        mutual_tls_mode: fields.get("MutualTLSMode"),
        access_logs: fields.get("AccessLogs"),
        config: fields.get("Config"),
        envoy_extensions: fields.get("EnvoyExtensions"),
        upstreams: fields.get("Upstreams"),
        expose: fields.get("Expose"),
        mesh_gateway: fields.get("MeshGateway"),
        transparent: fields.get_with("TransparentProxy", transparent_proxy),
    }
}

/// Parses the known fields of a proxy's `TransparentProxy` into an opaque struct.
fn transparent_proxy(field: &mut Field<'_>) -> Option<RawStruct<'static>> {
    let known_fields = field.object(|fields| {
        let mut object = serde_json::Map::new();
        for name in ["DialedDirectly", "OutboundListenerPort"] {
            if let Some(member) = fields.take(name) {
                object.insert(name.to_owned(), member.node.to_json());
            }
        }
        Value::Object(object)
    })?;
    raw(field, &known_fields).and_then(non_zero_struct)
}

/// Parses and validates an address, and returns it as text.
fn address(field: &mut Field<'_>) -> Option<Text<'static>> {
    Some(field.get::<Address>()?.to_string().into())
}

/// Returns the function that parses the tagged address with this label. Only an address that herald
/// serves is validated. Clients store their own strings under other labels, such as
/// `grpc://10.1.5.1:9000` under `grpc`.
fn tagged_address_reader(label: &str) -> fn(&mut Field<'_>) -> Option<Text<'static>> {
    if is_served_label(label) {
        return address;
    }
    Text::from_field
}

/// Encodes `value` as msgpack, unless it is nested too deeply to be decoded again.
fn raw(field: &Field<'_>, value: &Value) -> Option<Raw<'static>> {
    let mut bytes = Vec::new();
    json::write(value, &mut Writer::old_dialect(&mut bytes));
    // Skipping the value checks its depth.
    field.ok_or_reject(Reader::new(&bytes).skip())?;
    Some(Raw(bytes.into()))
}

/// Wraps `raw` as a struct, or returns `None` if all of its fields have zero values.
fn non_zero_struct(raw: Raw<'_>) -> Option<RawStruct<'_>> {
    let is_zero = is_zero_value(&mut Reader::new(&raw.0)).ok()?;
    if is_zero {
        return None;
    }
    Some(RawStruct(raw))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{decode, encode};
    use herald_document as document;
    use herald_store::catalog::Registration;

    /// Parses and validates the JSON registration of a node with this service.
    fn registration(service: &Value) -> Registration {
        let body = json!({"Node": "n1", "Address": "10.0.0.1", "Service": service});
        let tree = document::json::parse_body(body.to_string().as_bytes()).unwrap();
        let decoded =
            document::read(tree, Dialect::LenientBody, RegisterRequest::from_fields).unwrap();
        let (_, registration) = decoded.value.validate().unwrap();
        registration
    }

    /// If a field changed on the way to the server, the agent would re-register the service at
    /// every full sync.
    #[test]
    fn passthrough_fields_survive_forwarding() {
        let proxy = json!({"Config": {"a": 0}, "Upstreams": [], "Mode": "", "LocalServicePort": 1,
            "TransparentProxy": {"DialedDirectly": false}});
        let sent = registration(&json!({"Service": "web", "Port": 80, "Meta": {},
            "Connect": {"Native": true}, "Proxy": proxy}));

        let bytes = encode(&RegisterRequest::new(&sent));
        let (_, arrived) = decode::<RegisterRequest<'_>>(&bytes).unwrap().validate().unwrap();

        assert_eq!(arrived.service, sent.service);
        let shown = json!(NodeService::from_model(&sent.service.unwrap()));
        // Zero fields are left out, except in `Config`. The last three keys are always written.
        let expected = json!({"Config": {"a": 0}, "LocalServicePort": 1, "Mode": "", "MeshGateway": {}, "Expose": {}});
        assert_eq!(shown["Proxy"], expected);
    }

    #[test]
    fn zero_passthrough_fields_are_not_stored() {
        let proxy = json!({"Config": null, "MeshGateway": {"Mode": ""}, "Mode": ""});
        let sent = registration(&json!({"Service": "web", "Proxy": proxy}));
        assert_eq!(sent.service.unwrap().passthrough, None);
    }
}
