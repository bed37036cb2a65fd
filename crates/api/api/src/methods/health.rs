//! `Health.*` reads: checks, and instances with the checks that determine their health.

use herald_store::catalog::{CheckEntry, Instance, NodeEntry, WatchKey};
use herald_store::{Scope, State};
use herald_types::{Datacenter, NodeName, ServiceName, Status, StatusError};

use super::redact::{can_read_instance, read_whole_catalog};
use super::select::{ServiceSelector, node_name, node_row_permissions, node_scopes_if_hidden};
use crate::filter::{HealthRow, RowKind, check_row};
use crate::method::Read;
use crate::selection::{HealthFilter, Selection, should_hide_unreachable};
use crate::wire::{CheckServiceNode, HealthCheck, NodeRequest, ServiceRequest, StateRequest};
use crate::{MethodError, Permission, Permissions, Resource, Viewer};

/// Lists the instances of a service with their nodes and checks.
#[derive(Debug)]
pub struct ServiceNodes {
    service: ServiceSelector,
    /// Whether to always return the instances on unreachable nodes: nodes that the servers cannot
    /// reach, although gossip has not declared them dead. herald agents set this.
    ///
    /// If set, those instances are flagged, and each unhealthy instance reports when its worst
    /// check entered its status. If not set, they are returned only if no other instance is
    /// passing.
    include_unreachable: bool,
}

impl Read for ServiceNodes {
    const METHOD: &'static str = "Health.ServiceNodes";
    const FIELD: &'static str = "Nodes";
    type Request<'a> = ServiceRequest<'a>;
    type Row<'a> = CheckServiceNode<'a>;

    fn new(request: &ServiceRequest<'_>) -> Result<Self, MethodError> {
        let mut service = ServiceSelector::new(request, RowKind::Health)?;
        service.selection.health = HealthFilter::from_wire(request.health_filter);
        Ok(Self { service, include_unreachable: request.include_unreachable })
    }

    fn shared_by(&self) -> Option<&'static [Resource]> {
        self.service.selection.shared_by()
    }

    fn row_permissions(&self) -> Vec<Permission<'_>> {
        self.service.row_permissions()
    }

    fn scopes_if_hidden(&self, permissions: &Permissions) -> Option<Vec<Scope>> {
        self.service.scopes_if_hidden(permissions)
    }

    fn scopes(&self, _: &State) -> Vec<impl Into<Scope>> {
        vec![self.service.watch_key(WatchKey::ServiceHealth)]
    }

    fn estimated_rows(&self, state: &State) -> usize {
        self.service.estimated_rows(state)
    }

    fn rows<'a>(
        &'a self,
        state: &'a State,
        datacenter: &'a Datacenter,
        viewer: &'a Viewer,
    ) -> impl Iterator<Item = Self::Row<'a>> {
        let selection = &self.service.selection;
        let matching_instances = || {
            self.service.instances(state).filter(|&(node, instance)| {
                let row = HealthRow { node, instance, datacenter };
                selection.matches_with_health(node, instance) && selection.matches_row(&row)
            })
        };

        // Instances on unreachable nodes are hidden only if another instance is passing. The first
        // pass decides that, among the matching instances that the caller may read. The second pass
        // yields the rows.
        let readable =
            matching_instances().filter(|(_, instance)| can_read_instance(viewer, instance));
        let hides_unreachable =
            !self.include_unreachable && should_hide_unreachable(state, readable);
        let visible =
            matching_instances().filter(move |(node, _)| !(hides_unreachable && node.unreachable));

        let sorted = selection.sort_by_distance(state, viewer, visible, |(node, _)| node);
        sorted.map(|(node, instance)| {
            let mut row = CheckServiceNode::new(node, instance, datacenter);
            if self.include_unreachable {
                add_health_details(&mut row, node, instance);
            }
            row
        })
    }

    fn subscribed_service(&self) -> Option<&ServiceName> {
        // Only servers have the coordinates, and the times at which checks have changed.
        if self.service.selection.near.is_some() || self.include_unreachable {
            return None;
        }
        self.service.name.as_ref()
    }

    /// Filters a forwarded response by health again, because Consul's servers do so only since
    /// 1.19.
    fn retain_forwarded(&self, row: &CheckServiceNode<'_>) -> bool {
        self.service.selection.health.accepts(row.status())
    }
}

/// Sets the fields that herald agents request with `include_unreachable`.
fn add_health_details(row: &mut CheckServiceNode<'_>, node: &NodeEntry, instance: &Instance) {
    row.unreachable = node.unreachable;
    row.never_healthy = instance.never_healthy;

    // Only the check that explains the status gets a timestamp.
    let Some(worst) = node.worst_check_of(instance) else {
        return;
    };
    for check in row.checks.iter_mut().flatten() {
        if check.id == worst.check.id.as_str() {
            check.since = worst.since.0;
        }
    }
}

/// Lists the checks of a node and of its services.
#[derive(Debug)]
pub struct NodeChecks {
    /// `None` if the requested name is invalid, so that no node matches.
    name: Option<NodeName>,
    selection: Selection,
}

impl Read for NodeChecks {
    const METHOD: &'static str = "Health.NodeChecks";
    const FIELD: &'static str = "HealthChecks";
    type Request<'a> = NodeRequest<'a>;
    type Row<'a> = HealthCheck<'a>;

    fn new(request: &NodeRequest<'_>) -> Result<Self, MethodError> {
        Ok(Self {
            name: node_name(request)?,
            selection: Selection::new(&request.options, RowKind::Check)?,
        })
    }

    fn row_permissions(&self) -> Vec<Permission<'_>> {
        node_row_permissions(self.name.as_ref())
    }

    fn scopes_if_hidden(&self, permissions: &Permissions) -> Option<Vec<Scope>> {
        node_scopes_if_hidden(self.name.as_ref()?.as_str(), permissions)
    }

    fn scopes(&self, _: &State) -> Vec<impl Into<Scope>> {
        let name = self.name.clone();
        // A scope is the part of the state from which a response takes its Raft index. An invalid
        // name matches no node, but the response still needs an index, so use the node list.
        vec![name.map_or(WatchKey::Nodes, WatchKey::NodeChecks)]
    }

    fn estimated_rows(&self, state: &State) -> usize {
        let entry = self.name.as_ref().and_then(|name| state.catalog.node(name));
        self.selection.estimate_cost(entry.map_or(0, |entry| entry.checks().count()))
    }

    fn rows<'a>(
        &'a self,
        state: &'a State,
        _: &'a Datacenter,
        viewer: &'a Viewer,
    ) -> impl Iterator<Item = Self::Row<'a>> {
        let node = self.name.iter().filter_map(|name| state.catalog.node(name));
        let checks = node.flat_map(|node| node.checks().map(|check| (&**node, &**check)));
        select(&self.selection, state, viewer, checks)
    }
}

/// Lists the checks of a service's instances, ordered by node and ID.
#[derive(Debug)]
pub struct ServiceChecks(ServiceSelector);

impl Read for ServiceChecks {
    const METHOD: &'static str = "Health.ServiceChecks";
    const FIELD: &'static str = "HealthChecks";
    type Request<'a> = ServiceRequest<'a>;
    type Row<'a> = HealthCheck<'a>;

    fn new(request: &ServiceRequest<'_>) -> Result<Self, MethodError> {
        ServiceSelector::new(request, RowKind::Check).map(Self)
    }

    fn shared_by(&self) -> Option<&'static [Resource]> {
        self.0.selection.shared_by()
    }

    fn row_permissions(&self) -> Vec<Permission<'_>> {
        self.0.row_permissions()
    }

    fn scopes_if_hidden(&self, permissions: &Permissions) -> Option<Vec<Scope>> {
        self.0.scopes_if_hidden(permissions)
    }

    fn scopes(&self, _: &State) -> Vec<impl Into<Scope>> {
        let key = self.0.watch_key(WatchKey::ServiceChecks);
        self.0.selection.watch_keys(key)
    }

    fn estimated_rows(&self, state: &State) -> usize {
        self.0.estimated_rows(state)
    }

    fn rows<'a>(
        &'a self,
        state: &'a State,
        _: &'a Datacenter,
        viewer: &'a Viewer,
    ) -> impl Iterator<Item = Self::Row<'a>> {
        let mut checks: Vec<(&NodeEntry, &CheckEntry)> = Vec::new();
        for (node, instance) in self.0.instances(state) {
            checks.extend(instance.checks.iter().map(|check| (node, &**check)));
        }
        checks.sort_by_key(|&(node, entry)| (&node.node.name, &entry.check.id));
        select(&self.0.selection, state, viewer, checks.into_iter())
    }
}

/// Lists the checks with a given status, or all checks for `any`. An unknown status matches none.
#[derive(Debug)]
pub struct ChecksInState {
    /// `Ok(None)` selects all checks, and an error selects none.
    status: Result<Option<Status>, StatusError>,
    selection: Selection,
}

impl Read for ChecksInState {
    const METHOD: &'static str = "Health.ChecksInState";
    const FIELD: &'static str = "HealthChecks";
    type Request<'a> = StateRequest<'a>;
    type Row<'a> = HealthCheck<'a>;

    fn new(request: &StateRequest<'_>) -> Result<Self, MethodError> {
        Ok(Self {
            status: match &*request.state {
                "any" => Ok(None),
                text => text.parse().map(Some),
            },
            selection: Selection::new(&request.options, RowKind::Check)?
                .with_node_options(request.node_meta.as_ref(), &request.source),
        })
    }

    fn shared_by(&self) -> Option<&'static [Resource]> {
        self.selection.shared_by()
    }

    fn row_permissions(&self) -> Vec<Permission<'_>> {
        read_whole_catalog()
    }

    fn scopes(&self, _: &State) -> Vec<impl Into<Scope>> {
        self.selection.watch_keys(WatchKey::Checks)
    }

    fn estimated_rows(&self, _: &State) -> usize {
        // An unknown status matches nothing. A valid status requires a scan of all checks.
        if self.status.is_err() { 0 } else { usize::MAX }
    }

    fn rows<'a>(
        &'a self,
        state: &'a State,
        _: &'a Datacenter,
        viewer: &'a Viewer,
    ) -> impl Iterator<Item = Self::Row<'a>> {
        // Iterating over the `Result` yields nothing for an unknown status.
        let checks = self
            .status
            .iter()
            .flat_map(|status| state.catalog.checks_in(*status))
            .map(|(node, entry, _)| (&**node, &**entry));
        select(&self.selection, state, viewer, checks)
    }
}

/// Converts the checks that `selection` matches into rows, in the selection's order.
fn select<'a>(
    selection: &'a Selection,
    state: &State,
    viewer: &Viewer,
    checks: impl Iterator<Item = (&'a NodeEntry, &'a CheckEntry)> + 'a,
) -> impl Iterator<Item = HealthCheck<'a>> {
    let matching = checks
        // The owner of a check is its service instance. A node check has none.
        .map(|(node, entry)| (node, entry, node.owner_of(entry).map(AsRef::as_ref)))
        .filter(|(node, entry, owner)| {
            selection.matches_node(&node.node)
                && selection.matches_row(&check_row(node, &entry.check, *owner))
        });
    let sorted = selection.sort_by_distance(state, viewer, matching, |(node, ..)| node);
    sorted.map(|(node, entry, owner)| HealthCheck::new(node, entry, owner))
}
