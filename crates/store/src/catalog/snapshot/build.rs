//! Builds a catalog from the entries of a snapshot, which arrive in order and with their original
//! indexes.
//!
//! Derived data is rebuilt by the same rules as after a change, so the result equals the state that
//! the log produces. Slots are new and empty, since nothing is published yet.

use std::sync::Arc;

use herald_types::{Index, Rest, Service};

use super::gathering::ServiceBuilders;
use crate::catalog::instance::{CheckEntry, CheckSummary, Instance};
use crate::catalog::keyed::{ByCheckId, ById, in_rounds};
use crate::catalog::pace::Pace;
use crate::catalog::state::{Catalog, NodeEntry, ServiceEntry, Tables};
use crate::catalog::tally::Tally;
use crate::change::Broken;

/// An instance without its checks.
#[derive(Debug)]
pub(super) struct InstanceRow {
    pub(super) service: Service,
    pub(super) create_index: Index,
    pub(super) modify_index: Index,
}

/// Collects the instances and checks of a node as they are decoded.
#[derive(Debug)]
pub(super) struct Host {
    entry: NodeEntry,
    instances: Vec<InstanceRow>,
    checks: Vec<CheckEntry>,
}

/// A node whose checks are attached to their instances. It does not depend on the rest of the
/// catalog.
#[derive(Debug)]
pub(crate) struct WholeNode {
    /// The node's entry, without its instances.
    entry: NodeEntry,
    /// Each instance with its own checks.
    instances: Vec<(InstanceRow, Vec<Arc<CheckEntry>>)>,
    pub(super) tally: Tally,
}

impl Host {
    /// Starts a node without instances or checks.
    pub(super) fn new(entry: NodeEntry) -> Self {
        Self {
            entry,
            instances: Vec::new(),
            checks: Vec::new(),
        }
    }

    /// Adds an instance.
    pub(super) fn instance(&mut self, row: InstanceRow) -> Result<(), Broken> {
        let last = self.instances.last();
        if last.is_some_and(|last| last.service.id >= row.service.id) {
            return Err(Broken("instances are not in order"));
        }
        self.instances.push(row);
        Ok(())
    }

    /// Adds a check of the node, or of an instance that may be added later.
    pub(super) fn check(&mut self, row: CheckEntry) -> Result<(), Broken> {
        let last = self.checks.last();
        if last.is_some_and(|last| last.check.id >= row.check.id) {
            return Err(Broken("checks are not in order"));
        }
        self.checks.push(row);
        Ok(())
    }

    /// Completes the node by attaching the checks to their instances.
    pub(super) fn close(self) -> Result<WholeNode, Broken> {
        let (checks, held) = attach(self.checks, &self.instances)?;
        let mut tally = Tally::default();
        for check in &checks {
            tally.count_check(check, true);
        }
        for row in &self.instances {
            tally.count_instance(&row.service, true);
        }
        if self.entry.doubted {
            tally.count_doubted(true);
        }
        let own = checks.iter().filter(|c| c.check.service_id.is_none());
        let own: Vec<_> = own.cloned().collect();
        let entry = NodeEntry {
            standing: CheckSummary::of(&own),
            own_checks: own.into_iter().map(ByCheckId).collect(),
            checks: in_rounds(checks.into_iter().map(ByCheckId)).collect(),
            ..self.entry
        };
        let instances = self.instances.into_iter().zip(held).collect();
        Ok(WholeNode {
            entry,
            instances,
            tally,
        })
    }
}

/// A catalog under construction. Expects all services first and then the nodes, each in key order.
#[derive(Debug, Default)]
pub(super) struct Builder {
    state: Catalog,
    services: ServiceBuilders,
    pace: Pace,
}

impl Builder {
    /// Adds a service whose instances are still to come.
    pub(super) fn service(&mut self, entry: ServiceEntry) -> Result<(), Broken> {
        if !self.state.nodes.is_empty() {
            return Err(Broken("services are not in order"));
        }
        self.services.add(entry)
    }

    /// Adds a node. The services of its instances must have been added.
    pub(super) fn node(&mut self, hosted: WholeNode) -> Result<(), Broken> {
        self.pace.step();
        let mut entry = hosted.entry;
        let node = Arc::clone(&entry.node);
        let last = self.state.nodes.get_max();
        if last.is_some_and(|(name, _)| *name >= node.name) {
            return Err(Broken("nodes are not in order"));
        }
        if node.id.is_some_and(|id| self.state.ids.contains_key(&id)) {
            return Err(Broken("two nodes with one id"));
        }
        let instances = hosted.instances.into_iter().map(|(row, checks)| {
            let instance = self.services.host(row.service, |service| Instance {
                node: node.name.clone(),
                service: Arc::new(service),
                checks: checks.into(),
                create_index: row.create_index,
                modify_index: row.modify_index,
            });
            instance.map(ById)
        });
        let instances = instances.collect::<Result<Vec<_>, Broken>>()?;
        entry.instances = in_rounds(instances).collect();
        self.state.tally.add(hosted.tally);
        self.state.list_node(&node);
        self.state.nodes.insert(node.name.clone(), Arc::new(entry));
        Ok(())
    }

    /// Returns the completed catalog.
    pub(super) fn finish(mut self, tables: Tables) -> Result<Catalog, Broken> {
        self.services.finish(&mut self.state)?;
        self.state.tables = tables;
        Ok(self.state)
    }
}

/// All checks of a node, and those of each instance.
type CheckLists = (Vec<Arc<CheckEntry>>, Vec<Vec<Arc<CheckEntry>>>);

fn attach(checks: Vec<CheckEntry>, instances: &[InstanceRow]) -> Result<CheckLists, Broken> {
    let mut held = vec![Vec::new(); instances.len()];
    let mut all = Vec::with_capacity(checks.len());
    for mut entry in checks {
        let check = &mut entry.check;
        let mut own = None;
        if let Some(id) = &mut check.service_id {
            let place = instances.binary_search_by(|row| row.service.id.cmp(id));
            let place = place.map_err(|_| Broken("a check without its service"))?;
            let owner = &instances[place].service.id;
            if id.same_spelling(owner) {
                // Share the ID's allocation.
                *id = owner.clone();
            }
            own = held.get_mut(place);
        }
        let neighbour = all.last();
        let known = neighbour.and_then(|entry: &Arc<CheckEntry>| entry.check.rest.as_ref());
        Rest::share(&mut check.rest, known);
        let entry = Arc::new(entry);
        if let Some(own) = own {
            own.push(Arc::clone(&entry));
        }
        all.push(entry);
    }
    Ok((all, held))
}
