//! `Catalog.*` reads: nodes and services as registered.

use herald_store::catalog::{NodeEntry, WatchKey};
use herald_store::{Scope, State};
use herald_types::{Address, Datacenter};

use super::redact::{can_read_service, read_whole_catalog};
use super::select::{NodeSelector, ServiceSelector, all_instances};
use crate::filter::{CatalogRow, NodeRow, RowKind, ServiceRow};
use crate::method::{Lookup, Read};
use crate::selection::Selection;
use crate::server::Server;
use crate::wire::{
    self, DatacenterRequest, Map, NamedService, Node, NodeRequest, NodeService, ServiceNode,
    ServiceRequest, Text,
};
use crate::{MethodError, Permission, Permissions, Resource, Viewer};

/// Lists the datacenter names, nearest first.
#[derive(Debug)]
pub struct ListDatacenters;

impl Lookup for ListDatacenters {
    const METHOD: &'static str = "Catalog.ListDatacenters";
    const ROUTED_BY_DATACENTER: bool = false;
    type Reply = Vec<String>;

    fn respond(server: &Server) -> Self::Reply {
        let datacenters = server.datacenters();
        datacenters.iter().map(ToString::to_string).collect()
    }
}

/// Lists the nodes.
#[derive(Debug)]
pub struct ListNodes(Selection);

impl Read for ListNodes {
    const METHOD: &'static str = "Catalog.ListNodes";
    const FIELD: &'static str = "Nodes";
    type Request<'a> = DatacenterRequest<'a>;
    type Row<'a> = Node<'a>;

    fn new(request: &DatacenterRequest<'_>) -> Result<Self, MethodError> {
        let selection = Selection::new(&request.options, RowKind::Node)?
            .with_node_options(request.node_meta.as_ref(), &request.source);
        Ok(Self(selection))
    }

    fn shared_by(&self) -> Option<&'static [Resource]> {
        self.0.shared_by()
    }

    fn row_permissions(&self) -> Vec<Permission<'_>> {
        vec![Resource::Node.read_all()]
    }

    fn scopes(&self, _: &State) -> Vec<impl Into<Scope>> {
        vec![WatchKey::Nodes]
    }

    fn estimated_rows(&self, state: &State) -> usize {
        self.0.estimate_cost(state.catalog.node_count())
    }

    fn rows<'a>(
        &'a self,
        state: &'a State,
        datacenter: &'a Datacenter,
        viewer: &'a Viewer,
    ) -> impl Iterator<Item = Self::Row<'a>> {
        let nodes = state.catalog.nodes().filter(|entry| {
            let node = &entry.node;
            self.0.matches_node(node) && self.0.matches_row(&NodeRow { node, datacenter })
        });
        let sorted = self.0.sort_by_distance(state, viewer, nodes, |entry| entry);
        sorted.map(|entry| Node::new(entry, datacenter))
    }
}

/// Maps each service to its distinct tags. The order of the tags is rotated whenever an instance
/// changes, so that a client that compares two responses notices the change.
///
/// A filter is evaluated against each instance, with the selectors of [`ServiceNodes`]. The result
/// then contains only the services and tags of the matching instances.
#[derive(Debug)]
pub struct ListServices(Selection);

impl Read for ListServices {
    const METHOD: &'static str = "Catalog.ListServices";
    const FIELD: &'static str = "Services";
    const LIST: bool = false;
    type Request<'a> = DatacenterRequest<'a>;
    type Row<'a> = Map<'a, Vec<Text<'a>>>;

    fn new(request: &DatacenterRequest<'_>) -> Result<Self, MethodError> {
        let selection = Selection::new(&request.options, RowKind::Catalog)?
            .with_node_options(request.node_meta.as_ref(), &request.source);
        Ok(Self(selection))
    }

    fn shared_by(&self) -> Option<&'static [Resource]> {
        self.0.shared_by()
    }

    fn row_permissions(&self) -> Vec<Permission<'_>> {
        if self.0.depends_on_instances() {
            return read_whole_catalog();
        }
        vec![Resource::Service.read_all()]
    }

    fn scopes(&self, _: &State) -> Vec<impl Into<Scope>> {
        self.0.service_list_watch_keys()
    }

    fn rows<'a>(
        &'a self,
        state: &'a State,
        datacenter: &'a Datacenter,
        viewer: &'a Viewer,
    ) -> impl Iterator<Item = Self::Row<'a>> {
        // If the request does not filter instances, use the tags that the catalog already tracks
        // for each service.
        let mut services: Vec<(Text<'a>, Vec<Text<'a>>)> = Vec::new();
        if self.0.depends_on_instances() {
            for (name, tags) in self.0.matching_service_tags(state, datacenter, viewer) {
                services.push((name.into(), tags.into_iter().map(Text::from).collect()));
            }
        } else {
            services.reserve(state.catalog.service_count());
            for entry in state.catalog.services() {
                let tags = entry.tags().into_iter().map(Text::from).collect();
                services.push((entry.name.as_str().into(), tags));
            }
        }

        // Remove the hidden services before rotating. The rotation of a service's tags depends on
        // the services before it, and so would reveal something about hidden ones.
        services.retain(|(name, _)| can_read_service(viewer, name));
        let rotated = state.catalog.rotate_tags(services.into_iter());
        std::iter::once(Map(rotated.collect()))
    }

    /// Consul 1.8 ignores the filter of this method, so an agent that reads from Consul's servers
    /// must fetch their catalog and apply the filter itself.
    fn needs_full_catalog_from_consul(&self) -> bool {
        self.0.filter.is_some()
    }
}

/// Lists the names of the services.
#[derive(Debug)]
pub(crate) struct ServiceList;

impl Read for ServiceList {
    const METHOD: &'static str = "Catalog.ServiceList";
    const FIELD: &'static str = "Services";
    type Request<'a> = DatacenterRequest<'a>;
    type Row<'a> = NamedService<'a>;

    fn new(_: &DatacenterRequest<'_>) -> Result<Self, MethodError> {
        Ok(Self)
    }

    fn row_permissions(&self) -> Vec<Permission<'_>> {
        vec![Resource::Service.read_all()]
    }

    fn scopes(&self, _: &State) -> Vec<impl Into<Scope>> {
        vec![WatchKey::Services]
    }

    fn estimated_rows(&self, state: &State) -> usize {
        state.catalog.service_count()
    }

    fn rows<'a>(
        &'a self,
        state: &'a State,
        _: &'a Datacenter,
        _: &'a Viewer,
    ) -> impl Iterator<Item = Self::Row<'a>> {
        state.catalog.services().map(|entry| NamedService { name: entry.name.as_str().into() })
    }
}

/// Lists the instances of a service, or all instances that have a given address.
#[derive(Debug)]
pub struct ServiceNodes {
    service: ServiceSelector,
    /// If set, the read searches all services for this address, and ignores the service name.
    address: Option<Address>,
}

impl Read for ServiceNodes {
    const METHOD: &'static str = "Catalog.ServiceNodes";
    const FIELD: &'static str = "ServiceNodes";
    type Request<'a> = ServiceRequest<'a>;
    type Row<'a> = ServiceNode<'a>;

    fn new(request: &ServiceRequest<'_>) -> Result<Self, MethodError> {
        if request.service_address.is_empty() {
            let service = ServiceSelector::new(request, RowKind::Catalog)?;
            return Ok(Self { service, address: None });
        }

        // A lookup by address searches all services, so it needs no name.
        let service = ServiceSelector::with_optional_name(request, RowKind::Catalog)?;
        // herald has no service mesh, so a request for proxies or gateways must match nothing. Drop
        // the address: the lookup by name finds nothing for such a request.
        if service.is_mesh_request {
            return Ok(Self { service, address: None });
        }
        Ok(Self { service, address: Some(Address::from_text(&request.service_address)) })
    }

    fn shared_by(&self) -> Option<&'static [Resource]> {
        self.service.selection.shared_by()
    }

    fn row_permissions(&self) -> Vec<Permission<'_>> {
        match self.address {
            Some(_) => read_whole_catalog(),
            None => self.service.row_permissions(),
        }
    }

    fn scopes_if_hidden(&self, permissions: &Permissions) -> Option<Vec<Scope>> {
        self.service.scopes_if_hidden(permissions)
    }

    fn scopes(&self, _: &State) -> Vec<impl Into<Scope>> {
        // A blocking query cannot watch a single address, so its scopes (the parts of the state
        // whose changes wake it) are all services and all nodes.
        if self.address.is_some() {
            return vec![WatchKey::Services, WatchKey::Nodes];
        }
        let key = self.service.watch_key(WatchKey::ServiceInstances);
        self.service.selection.watch_keys(key)
    }

    fn estimated_rows(&self, state: &State) -> usize {
        match self.address {
            // A lookup by address scans every instance.
            Some(_) => usize::MAX,
            None => self.service.estimated_rows(state),
        }
    }

    fn rows<'a>(
        &'a self,
        state: &'a State,
        datacenter: &'a Datacenter,
        viewer: &'a Viewer,
    ) -> impl Iterator<Item = Self::Row<'a>> {
        let selection = &self.service.selection;
        let instances: Box<dyn Iterator<Item = _>> = match &self.address {
            Some(address) => Box::new(
                all_instances(state).filter(|(_, instance)| instance.service.address == *address),
            ),
            None => Box::new(self.service.instances(state)),
        };
        let matching = instances.filter(|(entry, instance)| {
            let node = &entry.node;
            let row = CatalogRow {
                node: NodeRow { node, datacenter },
                service: ServiceRow(&instance.service),
            };
            selection.matches_instance(node, instance) && selection.matches_row(&row)
        });
        let sorted = selection.sort_by_distance(state, viewer, matching, |(node, _)| node);
        sorted.map(|(node, instance)| ServiceNode::new(node, instance, datacenter))
    }
}

/// Returns a node with its services by ID, or nil.
#[derive(Debug)]
pub struct NodeServices(NodeSelector);

impl Read for NodeServices {
    const METHOD: &'static str = "Catalog.NodeServices";
    const FIELD: &'static str = "NodeServices";
    const LIST: bool = false;
    type Request<'a> = NodeRequest<'a>;
    type Row<'a> = wire::NodeServices<'a>;

    fn new(request: &NodeRequest<'_>) -> Result<Self, MethodError> {
        NodeSelector::new(request).map(Self)
    }

    fn row_permissions(&self) -> Vec<Permission<'_>> {
        self.0.row_permissions()
    }

    fn scopes_if_hidden(&self, permissions: &Permissions) -> Option<Vec<Scope>> {
        self.0.scopes_if_hidden(permissions)
    }

    fn scopes(&self, state: &State) -> Vec<impl Into<Scope>> {
        self.0.watch_keys(state)
    }

    fn estimated_rows(&self, state: &State) -> usize {
        self.0.estimated_rows(state)
    }

    fn rows<'a>(
        &'a self,
        state: &'a State,
        datacenter: &'a Datacenter,
        _: &'a Viewer,
    ) -> impl Iterator<Item = Self::Row<'a>> {
        self.0.find(state).into_iter().map(|entry| {
            let services =
                services_on(entry, &self.0.selection).map(|service| (service.id.clone(), service));
            wire::NodeServices {
                node: Some(Node::new(entry, datacenter)),
                services: Some(Map(services.collect())),
            }
        })
    }
}

/// Returns a node with a list of its services. Both are nil if the node does not exist.
#[derive(Debug)]
pub struct NodeServiceList(NodeSelector);

impl Read for NodeServiceList {
    const METHOD: &'static str = "Catalog.NodeServiceList";
    const FIELD: &'static str = "NodeServices";
    const LIST: bool = false;
    type Request<'a> = NodeRequest<'a>;
    type Row<'a> = wire::NodeServiceList<'a>;

    fn new(request: &NodeRequest<'_>) -> Result<Self, MethodError> {
        NodeSelector::new(request).map(Self)
    }

    fn row_permissions(&self) -> Vec<Permission<'_>> {
        self.0.row_permissions()
    }

    fn scopes_if_hidden(&self, permissions: &Permissions) -> Option<Vec<Scope>> {
        self.0.scopes_if_hidden(permissions)
    }

    fn scopes(&self, state: &State) -> Vec<impl Into<Scope>> {
        self.0.watch_keys(state)
    }

    fn estimated_rows(&self, state: &State) -> usize {
        self.0.estimated_rows(state)
    }

    fn rows<'a>(
        &'a self,
        state: &'a State,
        datacenter: &'a Datacenter,
        _: &'a Viewer,
    ) -> impl Iterator<Item = Self::Row<'a>> {
        let entry = self.0.find(state);
        let services = entry.map(|entry| services_on(entry, &self.0.selection).collect::<Vec<_>>());
        std::iter::once(wire::NodeServiceList {
            node: entry.map(|entry| Node::new(entry, datacenter)),
            services: services.filter(|services| !services.is_empty()),
        })
    }
}

/// Lists the services behind a gateway. Always empty, since herald has no gateways.
#[derive(Debug)]
pub(crate) struct GatewayServices;

impl Read for GatewayServices {
    const METHOD: &'static str = "Catalog.GatewayServices";
    const FIELD: &'static str = "Services";
    type Request<'a> = ServiceRequest<'a>;
    type Row<'a> = NamedService<'a>;

    fn new(_: &ServiceRequest<'_>) -> Result<Self, MethodError> {
        Ok(Self)
    }

    fn scopes(&self, _: &State) -> Vec<impl Into<Scope>> {
        vec![WatchKey::Services]
    }

    fn estimated_rows(&self, _: &State) -> usize {
        0
    }

    fn rows<'a>(
        &'a self,
        _: &'a State,
        _: &'a Datacenter,
        _: &'a Viewer,
    ) -> impl Iterator<Item = Self::Row<'a>> {
        std::iter::empty()
    }
}

/// Returns the node's service instances that pass the filter of `selection`.
fn services_on<'a>(
    entry: &'a NodeEntry,
    selection: &Selection,
) -> impl Iterator<Item = NodeService<'a>> {
    entry
        .instances()
        .filter(|instance| selection.matches_row(&ServiceRow(&instance.service)))
        .map(|instance| NodeService::new(instance))
}
