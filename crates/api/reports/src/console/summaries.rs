//! Aggregates catalog rows into the formats of Consul's UI, which other dashboards also read.
//!
//! The agent that receives the request does the aggregation, so this also works with Consul
//! servers.

use std::collections::{BTreeMap, BTreeSet};

use herald_types::Status;
use herald_wire::{CheckServiceNode, Map, NodeInfo, Text, non_empty, record};

// In `record!`, each field starts with its name on the wire. `=> omit_zero` leaves a field out of
// the JSON if it is zero or empty.
record! {
    /// A service with its check counts. A node check counts once for each instance on that node.
    ServiceSummary<'a> {
        "Name" name: Text<'a>,
        "Tags" tags: Option<Vec<Text<'a>>>,
        "Nodes" nodes: Vec<Text<'a>>,
        "InstanceCount" instances: u64,
        "ChecksPassing" passing: u64,
        "ChecksWarning" warning: u64,
        "ChecksCritical" critical: u64,
        "ExternalSources" sources: Option<Vec<Text<'a>>>,
        "GatewayConfig" gateway: Map<'a, Text<'a>>,
    }

    /// Health counts for all nodes together, for each service's instances, and for each check name.
    CatalogSummary<'a> {
        "Nodes" nodes: Option<Vec<HealthSummary<'a>>>,
        "Services" services: Option<Vec<HealthSummary<'a>>>,
        "Checks" checks: Option<Vec<HealthSummary<'a>>>,
    }

    /// Counts entries by status. A node or an instance has the worst status of its own checks.
    HealthSummary<'a> {
        "Name" name: Text<'a> => omit_zero,
        "Total" total: u64,
        "Passing" passing: u64,
        "Warning" warning: u64,
        "Critical" critical: u64,
    }
}

type SummariesByName<'a> = BTreeMap<Text<'a>, HealthSummary<'a>>;

/// Accumulates a [`ServiceSummary`] one instance at a time.
#[derive(Default)]
struct ServiceAccumulator<'a> {
    checks: HealthSummary<'a>,
    nodes: Vec<Text<'a>>,
    tags: BTreeSet<Text<'a>>,
    sources: BTreeSet<Text<'a>>,
}

impl<'a> ServiceSummary<'a> {
    /// Aggregates instances by service, ordered by name.
    pub fn all(rows: impl Iterator<Item = CheckServiceNode<'a>>) -> impl Iterator<Item = Self> {
        let mut services: BTreeMap<_, ServiceAccumulator<'_>> = BTreeMap::new();
        for row in rows {
            let node = row.node.unwrap_or_default();
            let service = row.service.unwrap_or_default();
            let accumulator = services.entry(service.service).or_default();
            accumulator.nodes.push(node.node);
            accumulator.tags.extend(service.tags.into_iter().flatten());
            let meta = service.meta.into_iter().flat_map(|meta| meta.0);
            for (key, value) in meta {
                if key == herald_types::source::META_KEY && !value.is_empty() {
                    accumulator.sources.insert(value);
                }
            }
            for check in row.checks.iter().flatten() {
                accumulator.checks.add(check.status());
            }
        }

        services.into_iter().map(|(name, mut accumulator)| {
            accumulator.nodes.sort();
            Self {
                name,
                tags: non_empty(accumulator.tags.into_iter().collect()),
                instances: accumulator.nodes.len() as u64,
                nodes: accumulator.nodes,
                passing: accumulator.checks.passing,
                warning: accumulator.checks.warning,
                critical: accumulator.checks.critical,
                sources: non_empty(accumulator.sources.into_iter().collect()),
                gateway: Map::default(),
            }
        })
    }
}

impl<'a> CatalogSummary<'a> {
    /// Aggregates nodes with their services and checks.
    pub fn from_nodes(rows: impl Iterator<Item = NodeInfo<'a>>) -> Self {
        let mut nodes = SummariesByName::new();
        let mut services = SummariesByName::new();
        let mut checks = SummariesByName::new();
        for row in rows {
            // Keyed by instance ID, which is empty for the node's own checks.
            let mut worst_by_instance = BTreeMap::new();
            for check in row.checks.into_iter().flatten() {
                let status = check.status();
                checks.entry(check.name).or_default().add(status);
                let current = worst_by_instance.entry(check.service_id).or_insert(status);
                *current = status.max(*current);
            }

            // An instance or a node without checks counts as passing.
            let status_of =
                |id: &str| worst_by_instance.get(id).copied().unwrap_or(Status::Passing);
            // All nodes share one unnamed summary.
            let node_status = status_of("");
            nodes.entry(Text::default()).or_default().add(node_status);
            for instance in row.services.into_iter().flatten() {
                let summary = services.entry(instance.service).or_default();
                summary.add(status_of(&instance.id));
            }
        }
        Self { nodes: to_list(nodes), services: to_list(services), checks: to_list(checks) }
    }
}

impl HealthSummary<'_> {
    /// Counts one entry with this status.
    fn add(&mut self, status: Status) {
        self.total += 1;
        match status {
            Status::Passing => self.passing += 1,
            Status::Warning => self.warning += 1,
            Status::Critical => self.critical += 1,
        }
    }
}

/// Lists the summaries with their names filled in, or returns `None` if there are none.
fn to_list(summaries: SummariesByName<'_>) -> Option<Vec<HealthSummary<'_>>> {
    let named = summaries.into_iter().map(|(name, summary)| HealthSummary { name, ..summary });
    non_empty(named.collect())
}
