//! Which rows a read shows, and in which order: tags, metadata of nodes, health, a filter, and how
//! near they are.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::catalog::{CheckEntry, Instance, NodeEntry, State, WatchKey};
use crate::filter::{CatalogRow, Filter, NodeRow, Row, ServiceRow};
use crate::types::{Coordinate, Datacenter, Node, NodeId, NodeName, ServiceName, Status};

/// What `near` calls the agent that is asked.
const OWN_NODE: &str = "_agent";

/// Which instances a read shows by their health. The checks of the node count like their own.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum HealthFilter {
    /// All of them.
    #[default]
    All,
    /// Those without a critical check, as DNS answers them.
    NotCritical,
    /// Those whose checks all pass.
    Passing,
}

impl HealthFilter {
    /// Whether an instance with a check in this state is shown.
    fn takes(self, status: Status) -> bool {
        match self {
            Self::All => true,
            Self::NotCritical => status != Status::Critical,
            Self::Passing => status == Status::Passing,
        }
    }
}

/// Conditions that all must hold, and the order of what they leave.
#[derive(Clone, Debug, Default)]
pub struct Selection {
    /// Tags that an instance must have, in any case of letters.
    pub tags: Vec<String>,
    /// Metadata that a node must have.
    pub node_meta: Vec<(String, String)>,
    /// How healthy an instance must be.
    pub health: HealthFilter,
    /// What a row must match.
    pub filter: Option<Filter>,
    /// Node from which distances count, `_agent` for the own one; `None` keeps the order of names.
    pub near: Option<String>,
}

impl Selection {
    /// Orders `rows` by the estimated round-trip time between their nodes and the one that `near`
    /// names, `own` for `_agent` where that means one. Rows of equal distance keep their order, and
    /// those of nodes that nobody knows where they are come last. All keep their order where there is
    /// no such node, or nobody knows where it is.
    pub fn in_order<'a, T>(
        &self,
        state: &State,
        own: Option<&NodeName>,
        rows: impl Iterator<Item = T> + 'a,
        node: impl Fn(&T) -> &NodeEntry,
    ) -> Box<dyn Iterator<Item = T> + 'a>
    where
        T: 'a,
    {
        let Some(origin) = self.origin(state, own) else {
            return Box::new(rows);
        };
        let measured = rows.map(|row| {
            let location = node(&row).location.as_ref();
            let distance = location.map(|found| origin.distance(&found.coordinate));
            ((distance.is_none(), distance), row)
        });
        let mut measured: Vec<_> = measured.collect();
        measured.sort_by_key(|(distance, _)| *distance);
        Box::new(measured.into_iter().map(|(_, row)| row))
    }

    /// Where rows are measured from.
    fn origin(&self, state: &State, own: Option<&NodeName>) -> Option<Coordinate> {
        let near = self.near.as_deref()?;
        let location = |name: &NodeName| {
            let entry = state.node(name)?;
            entry.location.as_ref().map(|found| found.coordinate)
        };
        if near == OWN_NODE {
            return location(own?);
        }
        location(&near.parse().ok()?)
    }

    /// Whether what is shown depends on the metadata of nodes. A filter does not count: the reads
    /// whose filters see fields of nodes wake for those nodes anyway.
    pub fn looks_at_nodes(&self) -> bool {
        !self.node_meta.is_empty()
    }

    /// What a read of `key` watches: nodes too, where this looks at them.
    pub fn keys(&self, key: WatchKey) -> Vec<WatchKey> {
        if self.looks_at_nodes() {
            vec![key, WatchKey::Nodes]
        } else {
            vec![key]
        }
    }

    /// Whether looking at a row takes long.
    pub fn is_costly(&self) -> bool {
        self.filter.as_ref().is_some_and(Filter::is_costly)
    }

    /// Whether a list of services depends on single instances and their nodes.
    pub fn looks_at_instances(&self) -> bool {
        self.looks_at_nodes() || self.filter.is_some()
    }

    /// What a list of services watches: nodes too, where this looks at instances.
    pub fn keys_of_services(&self) -> Vec<WatchKey> {
        if self.looks_at_instances() {
            vec![WatchKey::Services, WatchKey::Nodes]
        } else {
            vec![WatchKey::Services]
        }
    }

    /// Services with an instance that matches, each with the distinct tags of those instances. The
    /// filter is one on rows of `catalog/service`.
    pub fn tags_of_matches<'a>(
        &self,
        state: &'a State,
        datacenter: &Datacenter,
    ) -> BTreeMap<&'a str, BTreeSet<&'a str>> {
        let mut tags: BTreeMap<&ServiceName, BTreeSet<&str>> = BTreeMap::new();
        let nodes = state.nodes().filter(|entry| self.takes_node(&entry.node));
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
    pub fn takes_row<R: Row>(&self, row: &R) -> bool {
        let filter = self.filter.as_ref();
        filter.is_none_or(|filter| filter.takes(row))
    }

    /// Whether the node has all of the metadata.
    pub fn takes_node(&self, node: &Node) -> bool {
        self.node_meta
            .iter()
            .all(|(key, value)| node.meta.get(key) == Some(value))
    }

    /// Whether the instance has all of the tags, in any case, and its node the metadata.
    pub fn takes_instance(&self, node: &Node, instance: &Instance) -> bool {
        self.takes_node(node) && self.tags.iter().all(|tag| instance.service.has_tag(tag))
    }

    /// Also whether the instance is as healthy as is asked for, its node's own checks included.
    pub fn takes_healthy(&self, node: &NodeEntry, instance: &Instance) -> bool {
        let mut checks = node.node_checks().chain(&instance.checks);
        self.takes_instance(&node.node, instance)
            && (self.health == HealthFilter::All
                || checks.all(|entry| self.health.takes(entry.check.status)))
    }
}

/// Whether the instances of doubted nodes are left out of `rows`: others there pass all checks.
pub fn hides_doubted<'a>(
    state: &State,
    mut rows: impl Iterator<Item = (&'a NodeEntry, &'a Instance)>,
) -> bool {
    let is_healthy = |(node, instance): (&NodeEntry, &Instance)| {
        let mut checks = node.node_checks().chain(&instance.checks);
        !node.doubted && checks.all(|entry| entry.check.status == Status::Passing)
    };
    state.doubted_count() > 0 && rows.any(is_healthy)
}

/// The node with this name, else the one with this id.
pub fn find_node<'a>(state: &'a State, asked: &str) -> Option<&'a NodeEntry> {
    let by_name = asked.parse::<NodeName>().ok();
    let by_name = by_name.and_then(|name| state.node(&name));
    let by_id = || state.node_by_id(asked.parse::<NodeId>().ok()?);
    by_name.or_else(by_id).map(|entry| &**entry)
}

/// The checks of a service by node and id, as they are listed; they come by instance.
pub fn by_check<T>(
    rows: impl Iterator<Item = T>,
    check: impl Fn(&T) -> (&NodeEntry, &CheckEntry),
) -> impl Iterator<Item = T> {
    let mut rows: Vec<T> = rows.collect();
    rows.sort_by(|left, right| {
        let ((left_node, left), (right_node, right)) = (check(left), check(right));
        let nodes = left_node.node.name.cmp(&right_node.node.name);
        nodes.then_with(|| left.check.id.cmp(&right.check.id))
    });
    rows.into_iter()
}

/// The instances of a service, each with its node, in the order of lists.
pub fn instances_of<'a>(
    state: &'a State,
    name: &ServiceName,
) -> impl Iterator<Item = (&'a Arc<NodeEntry>, &'a Arc<Instance>)> {
    let entries = state.service(name).into_iter();
    let instances = entries.flat_map(|entry| entry.instances());
    instances.filter_map(|instance| Some((state.node(&instance.node)?, instance)))
}

#[cfg(test)]
mod tests;
