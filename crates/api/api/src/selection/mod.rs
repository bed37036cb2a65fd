//! Selects and orders the rows of a read: by tags, node metadata, health, filter expression and
//! distance.

use std::collections::{BTreeMap, BTreeSet};

use herald_store::State;
use herald_store::catalog::{Instance, NodeEntry, WatchKey};
use herald_types::{Datacenter, Node, NodeId, NodeName, ServiceName, Status};

use super::error::MethodError;
use super::wire::{Map, QueryOptions, QuerySource, Text};
use crate::filter::{CatalogRow, Filter, NodeRow, Row, RowKind, ServiceRow};
use crate::{Permissions, Resource};

/// Selects instances by health. Node checks count as checks of each instance on the node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, strum::FromRepr)]
#[repr(i64)]
pub enum HealthFilter {
    /// All instances.
    #[default]
    All = 0,
    /// Instances without a critical check, as in DNS.
    NotCritical = 1,
    /// Instances whose checks are all passing.
    Passing = 2,
}

impl HealthFilter {
    /// Converts the value of the `HealthFilterType` field of a request. An unknown value selects
    /// all instances, as does an absent field.
    pub fn from_wire(number: i64) -> Self {
        Self::from_repr(number).unwrap_or_default()
    }

    /// Returns whether an instance with a check in this status is selected.
    pub fn accepts(self, status: Status) -> bool {
        match self {
            Self::All => true,
            Self::NotCritical => status != Status::Critical,
            Self::Passing => status == Status::Passing,
        }
    }
}

/// The conditions that a row must meet, and the order of the selected rows.
#[derive(Clone, Debug, Default)]
pub(crate) struct Selection {
    /// Tags that an instance must have, ignoring case.
    pub(crate) tags: Vec<String>,
    /// Metadata that a node must have.
    pub(crate) node_meta: Vec<(String, String)>,
    /// The health that an instance must have.
    pub(crate) health: HealthFilter,
    /// The filter expression that a row must match.
    pub(crate) filter: Option<Filter>,
    /// The node from which distances are measured. With `None`, rows stay in name order.
    pub(crate) near: Option<NodeName>,
}

impl Selection {
    /// Creates a selection from a request's filter, compiled for the given kind of row.
    pub(crate) fn new(options: &QueryOptions<'_>, row_kind: RowKind) -> Result<Self, MethodError> {
        if options.filter.is_empty() {
            return Ok(Self::default());
        }
        let filter = Filter::parse(&options.filter, row_kind)
            .map_err(|error| MethodError::Invalid(error.to_response_text()))?;
        Ok(Self { filter: Some(filter), ..Self::default() })
    }

    /// Adds node metadata conditions, and ordering by distance from `source`.
    pub(crate) fn with_node_options(
        self,
        node_meta: Option<&Map<'_, Text<'_>>>,
        source: &QuerySource<'_>,
    ) -> Self {
        let pairs = node_meta
            .into_iter()
            .flat_map(|map| &map.0)
            .map(|(key, value)| (key.to_string(), value.to_string()));
        Self { node_meta: pairs.collect(), near: source.node.parse().ok(), ..self }
    }

    /// Estimates the cost of selecting from `rows` rows, expressed as a number of rows. Returns
    /// `usize::MAX` if the filter has a regular expression, so that the response is treated as
    /// large.
    pub(crate) fn estimate_cost(&self, rows: usize) -> usize {
        let is_expensive = self.filter.as_ref().is_some_and(Filter::is_expensive);
        if is_expensive { usize::MAX } else { rows }
    }

    /// Orders `rows` by the round-trip time from the origin (the node `self.near`) to each row's
    /// node. The sort is stable, and unknown distances come last.
    pub(crate) fn sort_by_distance<'a, T: 'a>(
        &self,
        state: &State,
        permissions: &Permissions,
        rows: impl Iterator<Item = T> + 'a,
        node_of: impl Fn(&T) -> &NodeEntry,
    ) -> Box<dyn Iterator<Item = T> + 'a> {
        // As in Consul, an origin without a coordinate leaves the order unchanged. So does an
        // origin that the caller may not read, since the order would reveal that the node exists,
        // and where it is.
        let origin = self.near.as_ref().and_then(|name| state.catalog.node(name));
        let round_trip = origin
            .map(|entry| &entry.node.name)
            .filter(|name| permissions.allows(Resource::Node.read(name.as_str())))
            .and_then(|name| state.rtt_estimator(name));
        let Some(round_trip) = round_trip else {
            return Box::new(rows);
        };

        let mut rows: Vec<_> = rows.collect();
        rows.sort_by_cached_key(|row| {
            let name = &node_of(row).node.name;
            let distance = round_trip(name);
            // Put the origin first: by their coordinates, other nodes can appear even nearer.
            let is_origin = self.near.as_ref() == Some(name);
            // `false` sorts before `true`.
            (!is_origin, distance.is_none(), distance)
        });
        Box::new(rows.into_iter())
    }

    /// Implements [`Read::shared_by`](crate::Read::shared_by) for a read of the catalog.
    pub(crate) fn shared_by(&self) -> Option<&'static [Resource]> {
        // A read that is sorted by distance is not cached, because coordinates change the order
        // without raising the read's index.
        self.near.is_none().then_some(&[Resource::Node, Resource::Service])
    }

    /// Returns whether the result depends on node metadata. The filter expression is not
    /// considered: a read whose filter can refer to node fields already watches those nodes.
    pub(crate) fn depends_on_nodes(&self) -> bool {
        !self.node_meta.is_empty()
    }

    /// Returns the watch keys (the parts of the catalog whose changes wake a blocking query) for a
    /// read of `key`. They include the nodes if the selection depends on node metadata.
    pub(crate) fn watch_keys(&self, key: WatchKey) -> Vec<WatchKey> {
        if self.depends_on_nodes() { vec![key, WatchKey::Nodes] } else { vec![key] }
    }

    /// Returns whether the list of service names and tags depends on individual instances and their
    /// nodes.
    pub(crate) fn depends_on_instances(&self) -> bool {
        self.depends_on_nodes() || self.filter.is_some()
    }

    /// Returns the watch keys for a read of the list of services. They include the nodes if the
    /// list depends on individual instances.
    pub(crate) fn service_list_watch_keys(&self) -> Vec<WatchKey> {
        if self.depends_on_instances() {
            vec![WatchKey::Services, WatchKey::Nodes]
        } else {
            vec![WatchKey::Services]
        }
    }

    /// Returns the services that have a matching instance, each with the distinct tags of those
    /// instances. The filter sees each instance as a row of `/v1/catalog/service`. Only
    /// readable nodes match: the result names no nodes, so redaction could not remove the others.
    pub(crate) fn matching_service_tags<'a>(
        &self,
        state: &'a State,
        datacenter: &Datacenter,
        permissions: &Permissions,
    ) -> BTreeMap<&'a str, BTreeSet<&'a str>> {
        let mut tags_by_service: BTreeMap<&ServiceName, BTreeSet<&str>> = BTreeMap::new();
        for entry in state.catalog.nodes() {
            let is_readable = permissions.allows(Resource::Node.read(entry.node.name.as_str()));
            if !is_readable || !self.matches_node(&entry.node) {
                continue;
            }
            for instance in entry.instances() {
                let row = CatalogRow {
                    node: NodeRow { node: &entry.node, datacenter },
                    service: ServiceRow(&instance.service),
                };
                if self.matches_row(&row) {
                    let service_tags = tags_by_service.entry(&instance.service.name).or_default();
                    service_tags.extend(instance.service.tags.iter().map(|tag| &**tag));
                }
            }
        }
        tags_by_service.into_iter().map(|(name, tags)| (name.as_str(), tags)).collect()
    }

    /// Returns whether the row passes the filter, if there is one.
    pub(crate) fn matches_row<R: Row>(&self, row: &R) -> bool {
        self.filter.as_ref().is_none_or(|filter| filter.matches(row))
    }

    /// Returns whether the node has all of the required metadata.
    pub(crate) fn matches_node(&self, node: &Node) -> bool {
        self.node_meta.iter().all(|(key, value)| node.meta.get(key) == Some(value))
    }

    /// Returns whether the instance has all required tags, ignoring case, and its node has the
    /// required metadata.
    pub(crate) fn matches_instance(&self, node: &Node, instance: &Instance) -> bool {
        self.matches_node(node) && self.tags.iter().all(|tag| instance.service.has_tag(tag))
    }

    /// Returns whether the instance matches and also has the required health, including its node's
    /// checks.
    pub(crate) fn matches_with_health(&self, node: &NodeEntry, instance: &Instance) -> bool {
        let mut checks = node.node_checks().chain(&instance.checks);
        self.matches_instance(&node.node, instance)
            && (self.health == HealthFilter::All
                || checks.all(|entry| self.health.accepts(entry.check.status)))
    }
}

/// Returns whether instances on unreachable nodes (nodes that the servers cannot reach, although
/// gossip has not declared them dead) should be dropped from `rows`. They are dropped only if some
/// instance on a reachable node passes all its checks.
pub(crate) fn should_hide_unreachable<'a>(
    state: &State,
    mut rows: impl Iterator<Item = (&'a NodeEntry, &'a Instance)>,
) -> bool {
    let is_healthy = |(node, instance): (&NodeEntry, &Instance)| {
        let mut checks = node.node_checks().chain(&instance.checks);
        !node.unreachable && checks.all(|entry| entry.check.status == Status::Passing)
    };
    // Check the count first, to skip the scan in the usual case.
    state.catalog.unreachable_count() > 0 && rows.any(is_healthy)
}

/// Finds a node by name, or else by ID.
pub(crate) fn find_node<'a>(state: &'a State, name_or_id: &str) -> Option<&'a NodeEntry> {
    if let Ok(name) = name_or_id.parse::<NodeName>()
        && let Some(entry) = state.catalog.node(&name)
    {
        return Some(&**entry);
    }
    let id = name_or_id.parse::<NodeId>().ok()?;
    state.catalog.node_by_id(id).map(|entry| &**entry)
}

/// Returns the instances of a service with their nodes, in the catalog's order.
pub fn instances_of<'a>(
    state: &'a State,
    name: &ServiceName,
) -> impl Iterator<Item = (&'a NodeEntry, &'a Instance)> + use<'a> {
    let instances = state.catalog.service(name).into_iter().flat_map(|entry| entry.instances());
    instances.filter_map(|instance| {
        let node = state.catalog.node(&instance.node)?;
        Some((&**node, &**instance))
    })
}

#[cfg(test)]
mod tests;
