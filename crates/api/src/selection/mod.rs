//! Which rows a read shows, and in which order: tags, metadata of nodes, health, a filter, and how
//! near they are.

use std::collections::{BTreeMap, BTreeSet};

use herald_store::State;
use herald_store::catalog::{Instance, NodeEntry, WatchKey};
use herald_types::{Datacenter, Node, NodeId, NodeName, ServiceName, Status};

use super::error::MethodError;
use super::wire::{Map, QueryOptions, QuerySource, Text};
use crate::filter::{CatalogRow, Filter, NodeRow, Row, RowKind, ServiceRow};

/// Which instances a read shows by their health. The checks of the node count like their own.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum HealthFilter {
    /// All of them.
    #[default]
    All = 0,
    /// Those without a critical check, as DNS answers them.
    NotCritical = 1,
    /// Those whose checks all pass.
    Passing = 2,
}

impl HealthFilter {
    /// Reads a `HealthFilterType`. An unknown number shows all, as no number does.
    pub fn numbered(number: i64) -> Self {
        [Self::NotCritical, Self::Passing]
            .into_iter()
            .find(|filter| *filter as i64 == number)
            .unwrap_or_default()
    }

    /// Whether an instance with a check in this state is shown.
    pub fn takes(self, status: Status) -> bool {
        match self {
            Self::All => true,
            Self::NotCritical => status != Status::Critical,
            Self::Passing => status == Status::Passing,
        }
    }
}

/// Conditions that all must hold, and the order of what they leave.
#[derive(Clone, Debug, Default)]
pub(crate) struct Selection {
    /// Tags that an instance must have, in any case of letters.
    pub(crate) tags: Vec<String>,
    /// Metadata that a node must have.
    pub(crate) node_meta: Vec<(String, String)>,
    /// How healthy an instance must be.
    pub(crate) health: HealthFilter,
    /// What a row must match.
    pub(crate) filter: Option<Filter>,
    /// Node from which distances count; `None` keeps the order of names.
    pub(crate) near: Option<NodeName>,
}

impl Selection {
    /// Selects by the filter of a request, which is one on rows of this kind.
    pub(crate) fn new(options: &QueryOptions<'_>, rows: RowKind) -> Result<Self, MethodError> {
        let text = Some(&options.filter).filter(|text| !text.is_empty());
        let filter = text
            .map(|text| Filter::parse(text, rows))
            .transpose()
            .map_err(|error| {
                MethodError::Invalid(format!(
                    "Failed to create boolean expression evaluator: {error}"
                ))
            })?;
        Ok(Self {
            filter,
            ..Self::default()
        })
    }

    /// Selects also by the metadata of nodes, and orders by the distance from `source`.
    pub(crate) fn on_nodes(
        self,
        node_meta: Option<&Map<'_, Text<'_>>>,
        source: &QuerySource<'_>,
    ) -> Self {
        let pairs = node_meta.into_iter().flat_map(|map| &map.0);
        let pairs = pairs.map(|(key, value)| (key.to_string(), value.to_string()));
        Self {
            node_meta: pairs.collect(),
            near: source.node.parse().ok(),
            ..self
        }
    }

    /// Estimates the work for so many rows: a regular expression makes each one slow.
    pub(crate) fn weigh(&self, rows: usize) -> usize {
        let is_costly = self.filter.as_ref().is_some_and(Filter::is_costly);
        if is_costly { usize::MAX } else { rows }
    }

    /// Orders `rows` by the round-trip time from `near` to their nodes. The sort is stable, and unknown
    /// distances come last.
    pub(crate) fn in_order<'a, T: 'a>(
        &self,
        state: &State,
        rows: impl Iterator<Item = T> + 'a,
        node: impl Fn(&T) -> &NodeEntry,
    ) -> Box<dyn Iterator<Item = T> + 'a> {
        let Some(round_trip) = self.near.as_ref().and_then(|it| state.round_trips(it)) else {
            return Box::new(rows);
        };
        let mut rows: Vec<_> = rows.collect();
        rows.sort_by_cached_key(|row| {
            let name = &node(row).node.name;
            let distance = round_trip(name);
            // Coordinates may put another node nearer to a node than itself.
            (
                self.near.as_ref() != Some(name),
                distance.is_none(),
                distance,
            )
        });
        Box::new(rows.into_iter())
    }

    /// Whether what is shown depends on the metadata of nodes. A filter does not count: the reads
    /// whose filters see fields of nodes wake for those nodes anyway.
    pub(crate) fn looks_at_nodes(&self) -> bool {
        !self.node_meta.is_empty()
    }

    /// What a read of `key` watches: nodes too, where this looks at them.
    pub(crate) fn keys(&self, key: WatchKey) -> Vec<WatchKey> {
        if self.looks_at_nodes() {
            vec![key, WatchKey::Nodes]
        } else {
            vec![key]
        }
    }

    /// Whether a list of services depends on single instances and their nodes.
    pub(crate) fn looks_at_instances(&self) -> bool {
        self.looks_at_nodes() || self.filter.is_some()
    }

    /// What a list of services watches: nodes too, where this looks at instances.
    pub(crate) fn keys_of_services(&self) -> Vec<WatchKey> {
        if self.looks_at_instances() {
            vec![WatchKey::Services, WatchKey::Nodes]
        } else {
            vec![WatchKey::Services]
        }
    }

    /// Services with an instance that matches, each with the distinct tags of those instances. The
    /// filter is one on rows of `catalog/service`.
    pub(crate) fn tags_of_matches<'a>(
        &self,
        state: &'a State,
        datacenter: &Datacenter,
    ) -> BTreeMap<&'a str, BTreeSet<&'a str>> {
        let mut tags: BTreeMap<&ServiceName, BTreeSet<&str>> = BTreeMap::new();
        let nodes = state
            .catalog
            .nodes()
            .filter(|entry| self.takes_node(&entry.node));
        let instances = nodes.flat_map(|node| node.instances().map(move |it| (node, it)));
        let matches = instances.filter(|(entry, instance)| {
            self.takes_row(&CatalogRow {
                node: NodeRow {
                    node: &entry.node,
                    datacenter,
                },
                service: ServiceRow(&instance.service),
            })
        });
        for (_, instance) in matches {
            let of_service = tags.entry(&instance.service.name).or_default();
            of_service.extend(instance.service.tags.iter().map(|tag| &**tag));
        }
        let tags = tags.into_iter();
        tags.map(|(name, tags)| (name.as_str(), tags)).collect()
    }

    /// Whether the filter, if there is one, takes the row.
    pub(crate) fn takes_row<R: Row>(&self, row: &R) -> bool {
        let filter = self.filter.as_ref();
        filter.is_none_or(|filter| filter.takes(row))
    }

    /// Whether the node has all of the metadata.
    pub(crate) fn takes_node(&self, node: &Node) -> bool {
        self.node_meta
            .iter()
            .all(|(key, value)| node.meta.get(key) == Some(value))
    }

    /// Whether the instance has all of the tags, in any case, and its node the metadata.
    pub(crate) fn takes_instance(&self, node: &Node, instance: &Instance) -> bool {
        self.takes_node(node) && self.tags.iter().all(|tag| instance.service.has_tag(tag))
    }

    /// Also whether the instance is as healthy as is asked for, its node's own checks included.
    pub(crate) fn takes_healthy(&self, node: &NodeEntry, instance: &Instance) -> bool {
        let mut checks = node.node_checks().chain(&instance.checks);
        self.takes_instance(&node.node, instance)
            && (self.health == HealthFilter::All
                || checks.all(|entry| self.health.takes(entry.check.status)))
    }
}

/// Whether the instances of doubted nodes are left out of `rows`: others there pass all checks.
pub(crate) fn hides_doubted<'a>(
    state: &State,
    mut rows: impl Iterator<Item = (&'a NodeEntry, &'a Instance)>,
) -> bool {
    let is_healthy = |(node, instance): (&NodeEntry, &Instance)| {
        let mut checks = node.node_checks().chain(&instance.checks);
        !node.doubted && checks.all(|entry| entry.check.status == Status::Passing)
    };
    state.catalog.doubted_count() > 0 && rows.any(is_healthy)
}

/// The node with this name, else the one with this id.
pub(crate) fn find_node<'a>(state: &'a State, asked: &str) -> Option<&'a NodeEntry> {
    let by_name = asked.parse::<NodeName>().ok();
    let by_name = by_name.and_then(|name| state.catalog.node(&name));
    let by_id = || state.catalog.node_by_id(asked.parse::<NodeId>().ok()?);
    by_name.or_else(by_id).map(|entry| &**entry)
}

/// The instances of a service, each with its node, in the order of lists.
pub(crate) fn instances_of<'a>(
    state: &'a State,
    name: &ServiceName,
) -> impl Iterator<Item = (&'a NodeEntry, &'a Instance)> + use<'a> {
    let entries = state.catalog.service(name).into_iter();
    let instances = entries.flat_map(|entry| entry.instances());
    instances.filter_map(|instance| Some((&**state.catalog.node(&instance.node)?, &**instance)))
}

#[cfg(test)]
mod tests;
