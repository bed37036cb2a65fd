//! Services on nodes, and rows that join a service with its node.

mod parts;

use herald_store::catalog::{Instance, NodeEntry};
use herald_types::{
    self as types, Address, Datacenter, NameError, Service, Status, TaggedAddress, TaggedAddresses,
};

use super::convert::{
    locality_to_wire, meta, meta_to_wire, non_empty, pairs, tagged_addresses_to_wire, tags,
    tags_to_wire, text_or_empty,
};
use super::passthrough::{PassthroughRecord as _, ServicePassthrough};
use super::{HealthCheck, Map, Node, Text, record};

pub use self::parts::*;

// In `record!`, each field starts with its name on the wire. `[rpc_omit_zero]` leaves a field out
// of the msgpack (agent RPC) encoding if it is zero or empty. A marker after `=>` applies only to
// JSON: `omit_zero` and `omit_empty` leave the field out if it is zero or empty, `hidden` always
// leaves it out, and `list` writes nil as `[]`. `proxy` writes `Mode`, `MeshGateway`, `Expose` and the
// proxy fields that are set; `filled_proxy` does the same, but leaves out a proxy with no field
// set.
record! {
    /// A service on a node.
    NodeService<'a> {
        "Kind" kind: Text<'a> => omit_zero,
        "ID" id: Text<'a>,
        "Service" service: Text<'a>,
        "Tags" tags: Option<Vec<Text<'a>>> => list,
        "Address" address: Text<'a>,
        "TaggedAddresses" tagged_addresses: Option<Map<'a, ServiceAddress<'a>>> => omit_empty,
        "Meta" meta: Option<Map<'a, Text<'a>>>,
        "Port" port: i64,
        "Ports" ports: Vec<ServicePort<'a>> [rpc_omit_zero] => omit_zero,
        "SocketPath" socket_path: Text<'a> [rpc_omit_zero] => omit_zero,
        "Weights" weights: Option<Weights>,
        "EnableTagOverride" enable_tag_override: bool,
        "Proxy" proxy: Proxy<'a> => proxy,
        "Connect" connect: ServiceConnect<'a>,
        "Locality" locality: Option<Locality<'a>> [rpc_omit_zero] => omit_zero,
        "CreateIndex" create_index: u64,
        "ModifyIndex" modify_index: u64,
        "LocallyRegisteredAsSidecar" locally_registered_as_sidecar: bool => hidden,
    }

    /// A service joined with its node.
    ServiceNode<'a> {
        "ID" id: Text<'a>,
        "Node" node: Text<'a>,
        "Address" address: Text<'a>,
        "Datacenter" datacenter: Text<'a>,
        "TaggedAddresses" tagged_addresses: Option<Map<'a, Text<'a>>>,
        "NodeMeta" node_meta: Option<Map<'a, Text<'a>>>,
        "ServiceKind" service_kind: Text<'a>,
        "ServiceID" service_id: Text<'a>,
        "ServiceName" service_name: Text<'a>,
        "ServiceTags" service_tags: Option<Vec<Text<'a>>> => list,
        "ServiceAddress" service_address: Text<'a>,
        "ServiceTaggedAddresses" service_tagged_addresses: Option<Map<'a, ServiceAddress<'a>>> => omit_empty,
        "ServiceWeights" service_weights: Weights,
        "ServiceMeta" service_meta: Option<Map<'a, Text<'a>>>,
        "ServicePort" service_port: i64,
        "ServicePorts" service_ports: Vec<ServicePort<'a>> [rpc_omit_zero] => omit_zero,
        "ServiceSocketPath" service_socket_path: Text<'a> [rpc_omit_zero],
        "ServiceEnableTagOverride" service_enable_tag_override: bool,
        "ServiceProxy" service_proxy: Proxy<'a> => proxy,
        "ServiceConnect" service_connect: ServiceConnect<'a>,
        "ServiceLocality" service_locality: Option<Locality<'a>> [rpc_omit_zero] => omit_zero,
        "CreateIndex" create_index: u64,
        "ModifyIndex" modify_index: u64,
    }

    /// A service with its node and the checks that determine its health.
    CheckServiceNode<'a> {
        "Node" node: Option<Node<'a>>,
        "Service" service: Option<NodeService<'a>>,
        "Checks" checks: Option<Vec<HealthCheck<'a>>> => list,
        // Whether the servers cannot reach the node, although gossip has not declared it dead.
        // Servers send this over the agent RPC, and only to herald agents that request it.
        "Doubted" unreachable: bool [rpc_omit_zero] => hidden,
        // Whether the instance has been critical ever since it was registered. Sent like the field above.
        "NeverHealthy" never_healthy: bool [rpc_omit_zero] => hidden,
    }
}

impl<'a> NodeService<'a> {
    /// Creates the row for a catalog instance.
    ///
    /// Agents compare this row with what they registered, so the difference between nil and empty
    /// matters:
    ///
    /// - Empty tags and metadata are nil, unless the agent sent them empty.
    /// - Empty tagged addresses are an empty map.
    /// - With `EnableTagOverride`, the tags are never nil, because agents copy them from this row.
    pub fn new(instance: &'a Instance) -> Self {
        Self {
            create_index: instance.create_index.0,
            modify_index: instance.modify_index.0,
            ..Self::from_model(&instance.service)
        }
    }

    /// Creates the row for a service, with `CreateIndex` and `ModifyIndex` left at 0.
    pub fn from_model(service: &'a Service) -> Self {
        // The passthrough fields are those that herald does not use, and stores only to return
        // them.
        let passthrough = ServicePassthrough::from_stored(service.passthrough.as_ref());
        // Without tags, the passthrough fields say whether the agent sent nil or an empty list.
        let tags = if service.tags.is_empty() && !service.enable_tag_override {
            passthrough.tags
        } else {
            Some(tags_to_wire(&service.tags))
        };
        Self {
            address: service.address.to_string().into(),
            connect: passthrough.connect,
            enable_tag_override: service.enable_tag_override,
            id: service.id.as_str().into(),
            kind: passthrough.kind,
            locality: passthrough.locality,
            meta: meta_to_wire(&service.meta).or(passthrough.meta),
            port: service.port.into(),
            ports: passthrough.ports,
            proxy: passthrough.proxy,
            service: service.name.as_str().into(),
            socket_path: passthrough.socket_path,
            tagged_addresses: Some(addresses(service)),
            tags,
            weights: Some(service.weights.into()),
            ..Self::default()
        }
    }

    /// Converts the row to a catalog service. A missing ID defaults to the name.
    ///
    /// # Errors
    /// [`NameError`] if the service name or ID is invalid.
    pub fn into_model(self) -> Result<Service, NameError> {
        let port = self.default_port();
        // With `EnableTagOverride` the tags are always returned as a list, so there is no need to
        // record that they were empty rather than nil.
        let has_empty_tags = self.tags == Some(Vec::new()) && !self.enable_tag_override;
        // The catalog cannot distinguish empty tags or metadata from nil, but agents do. So the
        // passthrough fields, which herald stores only to return them, record whether the tags or
        // metadata were sent empty.
        let passthrough = ServicePassthrough {
            connect: self.connect,
            kind: self.kind,
            locality: self.locality,
            meta: self.meta.as_ref().filter(|meta| meta.0.is_empty()).cloned(),
            ports: self.ports,
            proxy: self.proxy,
            socket_path: self.socket_path,
            tags: has_empty_tags.then(Vec::new),
        };

        let tagged: TaggedAddresses = pairs(self.tagged_addresses)
            .map(|(label, tagged_address)| {
                let address = Address::from_text(&tagged_address.address);
                let port = tagged_address.port.try_into().unwrap_or(0);
                (label.into(), TaggedAddress { address, port })
            })
            .collect();
        let id = if self.id.is_empty() { &self.service } else { &self.id };
        let weights = self.weights.unwrap_or_default();
        Ok(Service {
            name: self.service.parse()?,
            id: id.parse()?,
            tags: tags(self.tags).into(),
            address: Address::from_text(&self.address),
            port: port.try_into().unwrap_or(0),
            meta: meta(self.meta),
            weights: types::Weights::validated(weights.passing, weights.warning)
                .unwrap_or_default(),
            enable_tag_override: self.enable_tag_override,
            tagged_addresses: (!tagged.is_empty()).then(|| Box::new(tagged)),
            passthrough: passthrough.to_stored(),
        })
    }

    /// Returns whether any service mesh field is set. Such fields are stored but have no effect.
    pub fn is_in_mesh(&self) -> bool {
        !self.kind.is_empty()
            || self.connect.native
            || !self.connect.sidecar_service.is_empty()
            || !self.proxy.destination_service_name.is_empty()
            || !self.proxy.upstreams.is_empty()
    }
}

impl<'a> ServiceNode<'a> {
    /// Creates the row for a catalog instance and its node.
    pub fn new(entry: &'a NodeEntry, instance: &'a Instance, datacenter: &'a Datacenter) -> Self {
        let node = &*entry.node;
        let service = &*instance.service;
        let passthrough = ServicePassthrough::from_stored(service.passthrough.as_ref());
        Self {
            address: node.address.to_string().into(),
            create_index: instance.create_index.0,
            datacenter: datacenter.as_str().into(),
            id: text_or_empty(node.id),
            modify_index: instance.modify_index.0,
            node: node.name.as_str().into(),
            node_meta: meta_to_wire(&node.meta),
            service_address: service.address.to_string().into(),
            service_connect: passthrough.connect,
            service_enable_tag_override: service.enable_tag_override,
            service_id: service.id.as_str().into(),
            service_kind: passthrough.kind,
            service_locality: passthrough.locality,
            // Unlike all other metadata, this map is empty rather than nil, because Consul returns
            // a copy of it, and the copy is never nil.
            service_meta: Some(meta_to_wire(&service.meta).unwrap_or_default()),
            service_name: service.name.as_str().into(),
            service_port: service.port.into(),
            service_ports: passthrough.ports,
            service_proxy: passthrough.proxy,
            service_socket_path: passthrough.socket_path,
            service_tagged_addresses: non_empty(addresses(service).0).map(Map),
            service_tags: Some(tags_to_wire(&service.tags)),
            service_weights: service.weights.into(),
            tagged_addresses: tagged_addresses_to_wire(node),
        }
    }
}

impl<'a> CheckServiceNode<'a> {
    /// Creates the row for a catalog instance, with the node's checks before its own.
    pub fn new(entry: &'a NodeEntry, instance: &'a Instance, datacenter: &'a Datacenter) -> Self {
        let node_checks = entry.node_checks().map(|check| HealthCheck::new(entry, check, None));
        let service_checks =
            instance.checks.iter().map(|check| HealthCheck::new(entry, check, Some(instance)));
        Self {
            checks: non_empty(node_checks.chain(service_checks).collect()),
            node: Some(Node::new(entry, datacenter)),
            service: Some(NodeService::new(instance)),
            unreachable: false,
            never_healthy: false,
        }
    }

    /// Returns the worst status of the checks. An instance without checks is passing.
    pub fn status(&self) -> Status {
        let statuses = self.checks.iter().flatten().map(HealthCheck::status);
        statuses.max().unwrap_or(Status::Passing)
    }
}

/// Converts a service's tagged addresses for a row.
fn addresses(service: &Service) -> Map<'_, ServiceAddress<'_>> {
    let Some(tagged_addresses) = &service.tagged_addresses else {
        return Map(Vec::new());
    };
    let pairs = tagged_addresses.iter().map(|(name, tagged)| {
        let address =
            ServiceAddress { address: tagged.address.to_string().into(), port: tagged.port.into() };
        ((&**name).into(), address)
    });
    Map(pairs.collect())
}

record! {
    /// A node with its services by ID.
    NodeServices<'a> {
        "Node" node: Option<Node<'a>>,
        "Services" services: Option<Map<'a, NodeService<'a>>>,
    }

    /// A node and its services.
    NodeServiceList<'a> {
        "Node" node: Option<Node<'a>>,
        "Services" services: Option<Vec<NodeService<'a>>>,
    }

    /// A row that holds only a service's name.
    NamedService<'a> {
        "Name" name: Text<'a>,
    }

    /// A service as its own agent reports it.
    AgentService<'a> {
        "Kind" kind: Text<'a> => omit_zero,
        "ID" id: Text<'a>,
        "Service" service: Text<'a>,
        "Tags" tags: Option<Vec<Text<'a>>> => list,
        "Meta" meta: Map<'a, Text<'a>>,
        "Port" port: i64,
        "Ports" ports: Vec<ServicePort<'a>> => omit_zero,
        "Address" address: Text<'a>,
        "TaggedAddresses" tagged_addresses: Option<Map<'a, ServiceAddress<'a>>> => omit_empty,
        "Weights" weights: Option<Weights>,
        "EnableTagOverride" enable_tag_override: bool,
        "SocketPath" socket_path: Text<'a> => omit_zero,
        "Proxy" proxy: Proxy<'a> => filled_proxy,
        "Connect" connect: ServiceConnect<'a> => omit_zero,
        "Locality" locality: Option<Locality<'a>> => omit_zero,
        "ContentHash" content_hash: Option<String> => omit_zero,
        "Datacenter" datacenter: Text<'a>,
    }
}

impl<'a> AgentService<'a> {
    /// Creates the row for `service`, without a content hash.
    pub fn new(service: &'a Service, datacenter: &'a Datacenter) -> Self {
        let row = NodeService::from_model(service);
        Self {
            kind: row.kind,
            id: row.id,
            service: row.service,
            tags: row.tags,
            meta: row.meta.unwrap_or_default(),
            port: row.port,
            ports: row.ports,
            address: row.address,
            tagged_addresses: row.tagged_addresses,
            weights: row.weights,
            enable_tag_override: row.enable_tag_override,
            socket_path: row.socket_path,
            proxy: row.proxy,
            connect: row.connect,
            locality: row.locality,
            content_hash: None,
            datacenter: datacenter.as_str().into(),
        }
    }
}

record! {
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
}

impl<'a> NodeInfo<'a> {
    /// Creates the row for a catalog node with its services and checks.
    pub fn new(entry: &'a NodeEntry) -> Self {
        let node = &*entry.node;
        let checks = entry.checks().map(|check| {
            let owner = entry.owner_of(check).map(AsRef::as_ref);
            HealthCheck::new(entry, check, owner)
        });
        let services = entry.instances().map(|instance| NodeService::new(instance));
        Self {
            address: node.address.to_string().into(),
            checks: non_empty(checks.collect()),
            id: text_or_empty(node.id),
            locality: locality_to_wire(node),
            meta: meta_to_wire(&node.meta),
            node: node.name.as_str().into(),
            services: non_empty(services.collect()),
            tagged_addresses: tagged_addresses_to_wire(node),
        }
    }
}
