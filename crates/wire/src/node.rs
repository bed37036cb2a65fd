//! Nodes and checks as the API returns them (rows), and their conversion from catalog entries.

use std::time::Duration;

use herald_store::catalog::{CheckEntry, Instance, NodeEntry};
use herald_types::{
    Check, CheckDefinition, CheckType, Datacenter, Meta, Node as Model, Service, Status,
};

use super::passthrough::{CheckPassthrough, PassthroughRecord as _, ServicePassthrough};
use super::{Locality, Map, NodeService, Text, record};

// In `record!`, each field starts with its name on the wire. `[rpc_omit_zero]` leaves a field out
// of the msgpack (agent RPC) encoding if it is zero or empty. A marker after `=>` applies only to
// JSON: `omit_zero` and `omit_empty` leave the field out if it is zero or empty, `hidden` always
// leaves it out, `list` writes nil as `[]`, and `duration` writes nanoseconds like `1m30s`.
record! {
    /// A node.
    Node<'a> {
        "ID" id: Text<'a>,
        "Node" node: Text<'a>,
        "Address" address: Text<'a>,
        "Datacenter" datacenter: Text<'a>,
        "TaggedAddresses" tagged_addresses: Option<Map<'a, Text<'a>>>,
        "Meta" meta: Option<Map<'a, Text<'a>>>,
        "Locality" locality: Option<Locality<'a>> [rpc_omit_zero] => omit_zero,
        "CreateIndex" create_index: u64,
        "ModifyIndex" modify_index: u64,
    }

    /// A node with its services and checks.
    NodeInfo<'a> {
        "ID" id: Text<'a>,
        "Node" node: Text<'a>,
        "Address" address: Text<'a>,
        "TaggedAddresses" tagged_addresses: Option<Map<'a, Text<'a>>>,
        "Meta" meta: Option<Map<'a, Text<'a>>>,
        "Locality" locality: Option<Locality<'a>> [rpc_omit_zero] => omit_zero,
        "Services" services: Option<Vec<NodeService<'a>>> => list,
        "Checks" checks: Option<Vec<HealthCheck<'a>>> => list,
    }

    /// A check.
    HealthCheck<'a> {
        "Node" node: Text<'a>,
        "CheckID" id: Text<'a>,
        "Name" name: Text<'a>,
        "Status" status: Text<'a>,
        "Notes" notes: Text<'a>,
        "Output" output: Text<'a>,
        "ServiceID" service_id: Text<'a>,
        "ServiceName" service_name: Text<'a>,
        "ServiceTags" service_tags: Option<Vec<Text<'a>>> => list,
        "Type" check_type: Text<'a>,
        "Interval" interval: Text<'a> [rpc_omit_zero],
        "Timeout" timeout: Text<'a> [rpc_omit_zero],
        "ExposedPort" exposed_port: i64 [rpc_omit_zero],
        // When a failing check entered its status. Servers send this over the agent RPC, and only
        // to herald agents that request it.
        "Since" since: u64 [rpc_omit_zero] => hidden,
        "Definition" definition: HealthCheckDefinition<'a>,
        "CreateIndex" create_index: u64,
        "ModifyIndex" modify_index: u64,
    }

    /// A check's definition, if the catalog was given one. Durations are in nanoseconds.
    HealthCheckDefinition<'a> {
        "Interval" interval: i64 => duration,
        "Timeout" timeout: i64 => duration,
        "DeregisterCriticalServiceAfter" deregister_critical_service_after: i64 => duration,
        "HTTP" http: Text<'a> => omit_zero,
        "Header" header: Option<Map<'a, Vec<Text<'a>>>> => omit_empty,
        "Method" method: Text<'a> => omit_zero,
        "TLSSkipVerify" tls_skip_verify: bool => omit_zero,
        "TCP" tcp: Text<'a> => omit_zero,
        "AliasNode" alias_node: Text<'a> => omit_zero,
        "AliasService" alias_service: Text<'a> => omit_zero,
        "Body" body: Text<'a> => omit_zero,
        "DockerContainerID" docker_container_id: Text<'a> => omit_zero,
        "GRPC" grpc: Text<'a> => omit_zero,
        "GRPCUseTLS" grpc_use_tls: bool => omit_zero,
        "OutputMaxSize" output_max_size: u64 => omit_zero,
        "ScriptArgs" script_args: Option<Vec<Text<'a>>> => omit_zero,
        "Shell" shell: Text<'a> => omit_zero,
        "TTL" ttl: i64 => omit_zero,
        "DisableRedirects" disable_redirects: bool [rpc_omit_zero] => omit_zero,
        "H2PING" h2ping: Text<'a> [rpc_omit_zero] => omit_zero,
        "H2PingUseTLS" h2ping_use_tls: bool [rpc_omit_zero] => omit_zero,
        "OSService" os_service: Text<'a> [rpc_omit_zero] => omit_zero,
        "SessionName" session_name: Text<'a> [rpc_omit_zero] => omit_zero,
        "TCPUseTLS" tcp_use_tls: bool [rpc_omit_zero] => omit_zero,
        "TLSServerName" tls_server_name: Text<'a> [rpc_omit_zero] => omit_zero,
        "UDP" udp: Text<'a> [rpc_omit_zero] => omit_zero,
    }
}

impl<'a> Node<'a> {
    /// Creates the row for a catalog node.
    pub fn new(entry: &'a NodeEntry, datacenter: &'a Datacenter) -> Self {
        let node = &*entry.node;
        Self {
            address: node.address.to_string().into(),
            create_index: entry.create_index.0,
            datacenter: datacenter.as_str().into(),
            id: text_or_empty(node.id),
            locality: locality_to_wire(node),
            meta: meta_to_wire(&node.meta),
            modify_index: entry.modify_index.0,
            node: node.name.as_str().into(),
            tagged_addresses: tagged_addresses_to_wire(node),
        }
    }
}

impl<'a> NodeInfo<'a> {
    /// Creates the row for a catalog node with its services and checks.
    pub fn new(entry: &'a NodeEntry) -> Self {
        let node = &*entry.node;
        let to_row =
            |check| HealthCheck::new(entry, check, entry.owner_of(check).map(AsRef::as_ref));
        Self {
            address: node.address.to_string().into(),
            checks: non_empty(entry.checks().map(|entry| to_row(entry)).collect()),
            id: text_or_empty(node.id),
            locality: locality_to_wire(node),
            meta: meta_to_wire(&node.meta),
            node: node.name.as_str().into(),
            services: non_empty(entry.instances().map(|it| NodeService::new(it)).collect()),
            tagged_addresses: tagged_addresses_to_wire(node),
        }
    }
}

impl<'a> HealthCheck<'a> {
    /// Creates the row for a catalog check, which belongs to `instance` or else to the node.
    pub fn new(node: &'a NodeEntry, entry: &'a CheckEntry, instance: Option<&'a Instance>) -> Self {
        let service = instance.map(|instance| &*instance.service);
        Self {
            create_index: entry.create_index.0,
            modify_index: entry.modify_index.0,
            ..Self::from_model(&entry.check, node.node.name.as_str(), service)
        }
    }

    /// Parses the status. An unknown status counts as critical.
    pub fn status(&self) -> Status {
        self.status.parse().unwrap_or(Status::Critical)
    }

    /// Creates the row for a check, with `CreateIndex` and `ModifyIndex` left at 0. `service` is
    /// the service that the check belongs to.
    pub(super) fn from_model(
        check: &'a Check,
        node: &'a str,
        service: Option<&'a Service>,
    ) -> Self {
        let service_id = check.service_id.as_ref().map_or("", |id| id.as_str());
        // The passthrough fields are those that herald does not use, and stores only to return
        // them.
        let passthrough = CheckPassthrough::from_stored(check.passthrough.as_ref());
        // A check reports its service's tags. They stay an empty list, rather than nil, if the
        // service was registered with an empty list. Only in that case do the service's passthrough
        // fields have tags.
        let tags = service.and_then(|service| {
            let empty_tags_if_registered =
                || ServicePassthrough::from_stored(service.passthrough.as_ref()).tags;
            non_empty(tags_to_wire(&service.tags)).or_else(empty_tags_if_registered)
        });
        let definition = check.definition.as_deref();
        Self {
            id: check.id.as_str().into(),
            definition: passthrough.definition.with_model(definition),
            exposed_port: passthrough.exposed_port,
            interval: passthrough.interval,
            name: (&*check.name).into(),
            node: node.into(),
            notes: (&*check.notes).into(),
            output: (&*check.output).into(),
            service_id: service_id.into(),
            service_name: service.map_or("", |service| service.name.as_str()).into(),
            service_tags: tags,
            status: check.status.as_str().into(),
            timeout: passthrough.timeout,
            check_type: match check.check_type {
                CheckType::Unknown => passthrough.check_type,
                known => known.as_str().into(),
            },
            ..Self::default()
        }
    }
}

impl<'a> HealthCheckDefinition<'a> {
    /// Clears the fields that [`CheckDefinition`] stores. What remains are the passthrough fields,
    /// which herald does not use and stores only to return them.
    pub(super) fn into_passthrough(self) -> Self {
        Self {
            deregister_critical_service_after: 0,
            // An empty header map stays here, because the catalog cannot tell it from nil.
            header: self.header.filter(|header| header.0.is_empty()),
            http: Text::default(),
            interval: 0,
            method: Text::default(),
            tcp: Text::default(),
            tls_skip_verify: false,
            timeout: 0,
            ..self
        }
    }

    /// Fills in the fields that the catalog's [`CheckDefinition`] stores.
    fn with_model(self, definition: Option<&'a CheckDefinition>) -> Self {
        let Some(definition) = definition else {
            return self;
        };
        let header = definition.header.iter();
        let header = header.map(|(name, values)| {
            let values = values.iter().map(|value| (&**value).into());
            ((&**name).into(), values.collect())
        });
        let deregister_after = definition.deregister_critical_service_after;
        Self {
            deregister_critical_service_after: nanoseconds(deregister_after),
            http: (&*definition.http).into(),
            header: non_empty(header.collect()).map(Map).or(self.header),
            interval: nanoseconds(definition.interval),
            method: (&*definition.method).into(),
            tcp: (&*definition.tcp).into(),
            tls_skip_verify: definition.tls_skip_verify,
            timeout: nanoseconds(definition.timeout),
            ..self
        }
    }
}

/// Formats an optional value, such as an ID, for a row. `None` becomes the empty string.
pub fn text_or_empty<'a>(value: Option<impl ToString>) -> Text<'a> {
    value.map(|it| it.to_string()).unwrap_or_default().into()
}

/// Converts metadata for a row; nil if it is empty.
pub fn meta_to_wire(meta: &Meta) -> Option<Map<'_, Text<'_>>> {
    let pairs = meta.iter().map(|(key, value)| (key.into(), value.into()));
    non_empty(pairs.collect()).map(Map)
}

/// Converts a node's tagged addresses for a row; nil if there are none.
pub(super) fn tagged_addresses_to_wire(node: &Model) -> Option<Map<'_, Text<'_>>> {
    let pairs = node.tagged_addresses.iter();
    let pairs = pairs.map(|(name, address)| ((&**name).into(), address.to_string().into()));
    non_empty(pairs.collect()).map(Map)
}

/// Borrows a node's locality for a row.
pub(super) fn locality_to_wire(node: &Model) -> Option<Locality<'_>> {
    let locality = node.locality.as_deref()?;
    Some(Locality { region: (&*locality.region).into(), zone: (&*locality.zone).into() })
}

/// Borrows tags for a row, in their registered order.
pub(super) fn tags_to_wire(tags: &[std::sync::Arc<str>]) -> Vec<Text<'_>> {
    tags.iter().map(|tag| (&**tag).into()).collect()
}

/// Turns an empty list into nil.
pub fn non_empty<T>(list: Vec<T>) -> Option<Vec<T>> {
    (!list.is_empty()).then_some(list)
}

/// Converts a duration to Go's nanoseconds; `None` becomes zero.
pub fn nanoseconds(time: Option<Duration>) -> i64 {
    time.map_or(0, |time| i64::try_from(time.as_nanos()).unwrap_or(i64::MAX))
}
