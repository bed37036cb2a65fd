//! Validated requests that several reads share: a request for one service, and one for one node.

use herald_store::catalog::{Instance, NodeEntry, WatchKey};
use herald_store::history::History;
use herald_store::{Scope, State};
use herald_types::{NodeId, NodeName, SERVERS_SERVICE, ServiceName};

use crate::filter::RowKind;
use crate::selection::{Selection, find_node, instances_of};
use crate::wire::{NodeRequest, ServiceRequest};
use crate::{MethodError, Permission, Permissions, Resource};

/// A request for instances of one service.
#[derive(Debug)]
pub(super) struct ServiceSelector {
    /// `None` if no instance can match.
    pub(super) name: Option<ServiceName>,
    /// Whether the request is for the service's proxies or gateways, which herald does not have.
    pub(super) is_mesh_request: bool,
    pub(super) selection: Selection,
}

impl ServiceSelector {
    /// Validates a request that must name a service.
    pub(super) fn new(
        request: &ServiceRequest<'_>,
        row_kind: RowKind,
    ) -> Result<Self, MethodError> {
        if request.service_name.is_empty() {
            return Err(MethodError::invalid("Must provide service name"));
        }
        Self::with_optional_name(request, row_kind)
    }

    /// Validates a request that need not name a service.
    pub(super) fn with_optional_name(
        request: &ServiceRequest<'_>,
        row_kind: RowKind,
    ) -> Result<Self, MethodError> {
        let mut selection = Selection::new(&request.options, row_kind)?
            .with_node_options(request.node_meta.as_ref(), &request.source);
        // As in Consul, the tags are ignored unless `TagFilter` is set.
        if request.tag_filter {
            // Agents before Consul 1.3 send a single tag in a separate field.
            let tags = if request.service_tag.is_empty() {
                request.service_tags.as_deref().unwrap_or_default()
            } else {
                std::slice::from_ref(&request.service_tag)
            };
            selection.tags =
                tags.iter().filter(|tag| !tag.is_empty()).map(ToString::to_string).collect();
        }

        let is_mesh_request = request.connect || request.ingress;
        // An invalid name is not an error: no such service can exist, so the result is empty.
        let name = if is_mesh_request { None } else { request.service_name.parse().ok() };
        Ok(Self { name, is_mesh_request, selection })
    }

    /// Returns the read's watch key: the part of the catalog that the read depends on. `to_key`
    /// builds the key from the service name. If no instance can match, returns the key of the
    /// service list, because every read needs a watch key from which to take its Raft index.
    pub(super) fn watch_key(&self, to_key: fn(ServiceName) -> WatchKey) -> WatchKey {
        self.name.clone().map_or(WatchKey::Services, to_key)
    }

    pub(super) fn row_permissions(&self) -> Vec<Permission<'_>> {
        match &self.name {
            Some(name) => vec![Resource::Service.read(name.as_str()), Resource::Node.read_all()],
            None => Vec::new(),
        }
    }

    /// Implements [`Read::scopes_if_hidden`](crate::Read::scopes_if_hidden). A service is hidden if
    /// the caller may not learn that it exists. The index of the service's own watch key would
    /// reveal that, so the read then depends on [`health_scopes`], which are the same for every
    /// service.
    pub(super) fn scopes_if_hidden(&self, permissions: &Permissions) -> Option<Vec<Scope>> {
        let name = self.name.as_ref()?.as_str();
        // The servers' service is never hidden, because everyone knows that it exists. Every client
        // agent watches it, whatever the agent's DNS token may read, and must not wake on every
        // change of the catalog.
        let is_visible =
            permissions.may_observe(Resource::Service, name) || name == SERVERS_SERVICE;
        (!is_visible).then(health_scopes)
    }

    /// Estimates the work of the read, expressed as a number of rows.
    pub(super) fn estimated_rows(&self, state: &State) -> usize {
        let name = self.name.as_ref();
        let entry = name.and_then(|name| state.catalog.service(name));
        let instances = entry.map_or(0, |entry| entry.len());
        self.selection.estimate_cost(instances)
    }

    /// Returns all instances of the service with their nodes, before the selection is applied.
    pub(super) fn instances<'a>(
        &'a self,
        state: &'a State,
    ) -> impl Iterator<Item = (&'a NodeEntry, &'a Instance)> {
        self.name.iter().flat_map(|name| instances_of(state, name))
    }
}

/// A request for the services on one node, identified by name or ID.
#[derive(Debug)]
pub(super) struct NodeSelector {
    name_or_id: String,
    pub(super) selection: Selection,
}

impl NodeSelector {
    pub(super) fn new(request: &NodeRequest<'_>) -> Result<Self, MethodError> {
        let selection = Selection::new(&request.options, RowKind::Service)?;
        // Call this only to reject an empty string. The value need not be a valid name, since it
        // may be a node ID.
        node_name(request)?;
        Ok(Self { name_or_id: request.node.to_string(), selection })
    }

    pub(super) fn find<'a>(&self, state: &'a State) -> Option<&'a NodeEntry> {
        find_node(state, &self.name_or_id)
    }

    pub(super) fn watch_keys(&self, state: &State) -> Vec<WatchKey> {
        let registered_name = self.find(state).map(|entry| entry.node.name.clone());
        // Watch a missing node by name, so that its registration wakes the query.
        let name = registered_name.or_else(|| self.name_or_id.parse().ok());
        vec![name.map_or(WatchKey::Nodes, WatchKey::NodeServices)]
    }

    pub(super) fn row_permissions(&self) -> Vec<Permission<'_>> {
        vec![self.node_permission(), Resource::Service.read_all()]
    }

    pub(super) fn scopes_if_hidden(&self, permissions: &Permissions) -> Option<Vec<Scope>> {
        let needed = self.node_permission();
        // Only a request by ID needs the permission for all nodes.
        let is_by_id = needed.is_tree;
        if is_by_id {
            // `may_observe` judges a single name, so it cannot be used for all nodes.
            return (!permissions.would_allow(needed)).then(health_scopes);
        }
        node_scopes_if_hidden(&self.name_or_id, permissions)
    }

    /// Returns the permission to read the node. An ID could belong to any node, so it requires
    /// permission on all nodes.
    fn node_permission(&self) -> Permission<'_> {
        match self.name_or_id.parse::<NodeId>() {
            Ok(_) => Resource::Node.read_all(),
            Err(_) => Resource::Node.read(&self.name_or_id),
        }
    }

    /// Estimates the work of the read, expressed as a number of rows.
    pub(super) fn estimated_rows(&self, state: &State) -> usize {
        let entry = self.find(state);
        let instances = entry.map_or(0, |entry| entry.instances().count());
        self.selection.estimate_cost(instances)
    }
}

/// Returns the request's node name, or `None` if it is not a valid name. Fails if it is empty.
pub(super) fn node_name(request: &NodeRequest<'_>) -> Result<Option<NodeName>, MethodError> {
    if request.node.is_empty() {
        return Err(MethodError::invalid("Must provide node"));
    }
    Ok(request.node.parse().ok())
}

/// Returns the permissions to read the node `name` with everything on it.
pub(super) fn node_row_permissions(name: Option<&NodeName>) -> Vec<Permission<'_>> {
    match name {
        Some(name) => vec![Resource::Node.read(name.as_str()), Resource::Service.read_all()],
        None => Vec::new(),
    }
}

/// Implements [`Read::scopes_if_hidden`](crate::Read::scopes_if_hidden) for a read of the node `name`.
pub(super) fn node_scopes_if_hidden(name: &str, permissions: &Permissions) -> Option<Vec<Scope>> {
    (!permissions.may_observe(Resource::Node, name)).then(health_scopes)
}

/// Returns the watch keys with which a blocking query wakes on any change to nodes, services or
/// checks.
pub(super) fn all_catalog_keys() -> Vec<WatchKey> {
    vec![WatchKey::Nodes, WatchKey::Services, WatchKey::Checks]
}

/// Returns all scopes (parts of the state) that health depends on. The history scope is included
/// because it is the only one that changes when the servers find a node unreachable.
pub fn health_scopes() -> Vec<Scope> {
    let catalog = all_catalog_keys().into_iter().map(Scope::from);
    catalog.chain([History::scope().into()]).collect()
}

/// Returns every instance with its node, ordered by node and ID.
pub(super) fn all_instances(state: &State) -> impl Iterator<Item = (&NodeEntry, &Instance)> {
    let nodes = state.catalog.nodes();
    nodes.flat_map(|node| node.instances().map(|instance| (&**node, &**instance)))
}
