//! Builds a catalog from the entries of a snapshot, which arrive in order and with their original
//! Raft indexes.
//!
//! Derived data is rebuilt by the same rules as after a change, so the result equals the state that
//! replaying the Raft log produces. Each node and service gets a new, empty slot, which is the cell
//! that will hold its data for DNS answers.

use std::sync::Arc;

use herald_types::{Index, PassthroughFields, Service};

use super::services::ServiceBuilders;
use crate::catalog::instance::{CheckEntry, CheckSummary, Instance};
use crate::catalog::keyed::{ByCheckId, ById, dense_insert_order};
use crate::catalog::state::{Catalog, NodeEntry, ServiceEntry, TableIndexes};
use crate::catalog::totals::Totals;
use crate::catalog::yielder::Yielder;
use crate::change::InvariantViolation;

/// An instance without its checks.
#[derive(Debug)]
pub(super) struct InstanceRow {
    pub(super) service: Service,
    pub(super) create_index: Index,
    pub(super) modify_index: Index,
    pub(super) never_healthy: bool,
}

/// Collects the instances and checks of a node as they are decoded.
#[derive(Debug)]
pub(super) struct NodeBuilder {
    entry: NodeEntry,
    instances: Vec<InstanceRow>,
    checks: Vec<CheckEntry>,
}

/// A node whose checks have been grouped by instance. It is built without access to the rest of the
/// catalog.
#[derive(Debug)]
pub(crate) struct DecodedNode {
    /// The node's entry, without its instances.
    entry: NodeEntry,
    /// Each instance with its own checks.
    instances: Vec<(InstanceRow, Vec<Arc<CheckEntry>>)>,
    pub(super) totals: Totals,
}

impl NodeBuilder {
    /// Starts a node without instances or checks.
    pub(super) fn new(entry: NodeEntry) -> Self {
        Self { entry, instances: Vec::new(), checks: Vec::new() }
    }

    /// Adds an instance.
    pub(super) fn add_instance(&mut self, row: InstanceRow) -> Result<(), InvariantViolation> {
        let last = self.instances.last();
        // Strict order rules out duplicates, and `attach_checks` relies on it for its binary
        // search.
        if last.is_some_and(|last| last.service.id >= row.service.id) {
            return Err(InvariantViolation("instances are not in order"));
        }
        self.instances.push(row);
        Ok(())
    }

    /// Adds a check of the node, or of an instance that may be added later.
    pub(super) fn add_check(&mut self, row: CheckEntry) -> Result<(), InvariantViolation> {
        let last = self.checks.last();
        if last.is_some_and(|last| last.check.id >= row.check.id) {
            return Err(InvariantViolation("checks are not in order"));
        }
        self.checks.push(row);
        Ok(())
    }

    /// Completes the node by attaching the checks to their instances.
    pub(super) fn finish(self) -> Result<DecodedNode, InvariantViolation> {
        let CheckLists { all: checks, per_instance } = attach_checks(self.checks, &self.instances)?;

        // Count the entries here, so that adding the node to the catalog only has to add up these
        // totals.
        let mut totals = Totals::default();
        for check in &checks {
            totals.add_check(check);
        }
        for row in &self.instances {
            totals.add_instance(&row.service);
        }
        if self.entry.unreachable {
            totals.add_unreachable();
        }

        let node_checks: Vec<_> =
            checks.iter().filter(|entry| entry.check.service_id.is_none()).cloned().collect();
        let entry = NodeEntry {
            check_summary: CheckSummary::from_checks(&node_checks),
            node_checks: node_checks.into_iter().map(ByCheckId).collect(),
            checks: dense_insert_order(checks.into_iter().map(ByCheckId)).collect(),
            ..self.entry
        };
        let instances = self.instances.into_iter().zip(per_instance).collect();
        Ok(DecodedNode { entry, instances, totals })
    }
}

/// A catalog under construction. Expects all services first and then the nodes, each in key order.
#[derive(Debug, Default)]
pub(super) struct CatalogBuilder {
    state: Catalog,
    services: ServiceBuilders,
    yielder: Yielder,
}

impl CatalogBuilder {
    /// Adds a service whose instances are still to come.
    pub(super) fn add_service(&mut self, entry: ServiceEntry) -> Result<(), InvariantViolation> {
        // A node has already been added, so the services section is over.
        if !self.state.nodes.is_empty() {
            return Err(InvariantViolation("services are not in order"));
        }
        self.services.add(entry)
    }

    /// Adds a node. The services of its instances must have been added.
    pub(super) fn add_node(&mut self, decoded: DecodedNode) -> Result<(), InvariantViolation> {
        self.yielder.step();
        let mut entry = decoded.entry;
        let node = Arc::clone(&entry.node);

        // Strict order also rules out two nodes with the same name.
        let last = self.state.nodes.get_max();
        if last.is_some_and(|(name, _)| *name >= node.name) {
            return Err(InvariantViolation("nodes are not in order"));
        }
        if node.id.is_some_and(|id| self.state.ids.contains_key(&id)) {
            return Err(InvariantViolation("two nodes have the same ID"));
        }

        let mut instances = Vec::with_capacity(decoded.instances.len());
        for (row, checks) in decoded.instances {
            let instance = self.services.add_instance(row.service, |service| Instance {
                node: node.name.clone(),
                service: Arc::new(service),
                checks: checks.into(),
                create_index: row.create_index,
                modify_index: row.modify_index,
                never_healthy: row.never_healthy,
            })?;
            instances.push(ById(instance));
        }
        entry.instances = dense_insert_order(instances).collect();

        self.state.totals.merge(decoded.totals);
        self.state.index_node(&node);
        self.state.nodes.insert(node.name.clone(), Arc::new(entry));
        Ok(())
    }

    /// Returns the completed catalog.
    pub(super) fn finish(mut self, tables: TableIndexes) -> Result<Catalog, InvariantViolation> {
        self.services.finish(&mut self.state)?;
        self.state.indexes = tables;
        Ok(self.state)
    }
}

/// The checks of a node and its instances.
struct CheckLists {
    all: Vec<Arc<CheckEntry>>,
    /// The checks of each instance, in the order of the instances.
    per_instance: Vec<Vec<Arc<CheckEntry>>>,
}

/// Groups `checks` by instance. `instances` must be sorted by ID.
fn attach_checks(
    checks: Vec<CheckEntry>,
    instances: &[InstanceRow],
) -> Result<CheckLists, InvariantViolation> {
    let mut per_instance = vec![Vec::new(); instances.len()];
    let mut all_checks: Vec<Arc<CheckEntry>> = Vec::with_capacity(checks.len());
    for mut entry in checks {
        let check = &mut entry.check;
        let mut instance_checks = None;
        if let Some(id) = &mut check.service_id {
            let Ok(position) = instances.binary_search_by(|row| row.service.id.cmp(id)) else {
                return Err(InvariantViolation("a check's service is missing"));
            };
            let owner = &instances[position].service.id;
            if id.same_spelling(owner) {
                // Share the ID's allocation.
                *id = owner.clone();
            }
            instance_checks = per_instance.get_mut(position);
        }

        // Passthrough fields are registration fields that herald stores without interpreting them.
        // They tend to be the same for all checks of an agent, so share their allocation.
        let previous_fields =
            all_checks.last().and_then(|previous| previous.check.passthrough.as_ref());
        PassthroughFields::share(&mut check.passthrough, previous_fields);

        let entry = Arc::new(entry);
        if let Some(instance_checks) = instance_checks {
            instance_checks.push(Arc::clone(&entry));
        }
        all_checks.push(entry);
    }
    Ok(CheckLists { all: all_checks, per_instance })
}
