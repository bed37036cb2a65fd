//! A client agent's partial catalog, assembled from updates about single services and nodes.
//!
//! An update is a server's response about one name. Each is applied as one command, so that no
//! reader sees half of it.
//!
//! Views that share a node may differ in age. For data that both cover (the node, its checks, an
//! instance or check that moved between services), the update with the higher index wins: an update
//! is as new as its index, and nothing in it changed later than that.
//!
//! **Invariant**: a service is cached whole or not at all, and a node only while a view needs it.
//!
//! **Invariant**: nodes are stored without their IDs. DNS does not need them, and two views that
//! see a renamed node under different names must not conflict.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use herald_store::catalog::{
    Catalog, Deregistration, Instance, NodeEntry, Operation, Registration,
};
use herald_store::{Command, Corrupt, Outcome, Refusal, Writer};
use herald_types::{Check, CheckId, Index, Node, NodeName, ServiceId, ServiceName};

/// Failure to apply an update. No state changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum HoldError {
    /// The catalog rejected part of the update.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// An invariant of the catalog is broken.
    #[error(transparent)]
    Corrupt(#[from] Corrupt),
}

/// The partial catalog, with the index at which each part of it was fetched.
#[derive(Debug)]
pub(super) struct ViewCatalog {
    pub(super) writer: Writer,
    /// The cached services, each with the index of its latest update.
    services: BTreeMap<ServiceName, Index>,
    nodes: BTreeMap<NodeName, NodeIndexes>,
}

/// The indexes at which a node and its checks were last updated.
#[derive(Clone, Copy, Debug, Default)]
struct NodeIndexes {
    node: Index,
    checks: Index,
    /// Whether the node has its own view, in addition to the services on it.
    wanted: bool,
}

/// Computes the operations that apply one service update.
struct Change<'a> {
    held: &'a ViewCatalog,
    before: &'a Catalog,
    name: &'a ServiceName,
    index: Index,
    operations: Vec<Operation>,
    told: BTreeMap<NodeName, NodeIndexes>,
}

impl ViewCatalog {
    /// Creates an empty catalog.
    pub(super) fn new(writer: Writer) -> Self {
        Self {
            writer,
            services: BTreeMap::new(),
            nodes: BTreeMap::new(),
        }
    }

    /// Stores a service as a server reported it, replacing any cached version.
    ///
    /// # Errors
    /// [`HoldError`].
    pub(super) fn put_service(
        &mut self,
        name: &ServiceName,
        picture: &Catalog,
        index: Index,
    ) -> Result<(), HoldError> {
        let before = self.writer.catalog();
        let mut change = Change {
            held: self,
            before: &before,
            name,
            index,
            operations: Vec::new(),
            told: BTreeMap::new(),
        };
        change.replace(picture);
        let (operations, told) = (change.operations, change.told);
        self.apply(operations)?;
        self.nodes.extend(told);
        self.services.insert(name.clone(), index);
        self.forget_nodes(&before, name);
        Ok(())
    }

    /// Removes a service.
    ///
    /// # Errors
    /// [`HoldError`].
    pub(super) fn drop_service(&mut self, name: &ServiceName) -> Result<(), HoldError> {
        self.put_service(name, &Catalog::default(), Index(u64::MAX))?;
        self.services.remove(name);
        Ok(())
    }

    /// Stores a node as a server reported it.
    ///
    /// # Errors
    /// [`HoldError`].
    pub(super) fn put_node(&mut self, node: &Node, index: Index) -> Result<(), HoldError> {
        let mut told = self.indexes_of(&node.name);
        if told.node <= index {
            let registration = register_node(node, Vec::new());
            self.apply(vec![registration.into()])?;
            told.node = index;
        }
        told.wanted = true;
        self.nodes.insert(node.name.clone(), told);
        Ok(())
    }

    /// Removes a node, unless a cached service needs it.
    ///
    /// # Errors
    /// [`HoldError`].
    pub(super) fn drop_node(&mut self, name: &NodeName) -> Result<(), HoldError> {
        let Some(told) = self.nodes.get_mut(name) else {
            return Ok(());
        };
        told.wanted = false;
        let state = self.writer.catalog();
        let is_host = state
            .node(name)
            .is_some_and(|it| it.instances().count() > 0);
        if !is_host {
            self.nodes.remove(name);
            let node = Deregistration::Node(name.clone());
            self.apply(vec![Operation::Deregister(node)])?;
        }
        Ok(())
    }

    /// Forgets all indexes, so that the next updates are accepted however old they look. Used after
    /// the servers' indexes were reset.
    pub(super) fn begin_anew(&mut self) {
        self.services
            .values_mut()
            .for_each(|index| *index = Index::ZERO);
        for told in self.nodes.values_mut() {
            (told.node, told.checks) = (Index::ZERO, Index::ZERO);
        }
    }

    fn apply(&mut self, operations: Vec<Operation>) -> Result<(), HoldError> {
        if operations.is_empty() {
            return Ok(());
        }
        let index = Index(self.writer.applied().0 + 1);
        let command = Command::new(0, operations);
        let outcomes = self.writer.apply(vec![(index, command)])?;
        match outcomes.into_iter().next() {
            Some(Outcome::Refused(refusal)) => Err(refusal.into()),
            Some(Outcome::Applied { .. }) | None => Ok(()),
        }
    }

    /// Forgets the indexes of a service's former nodes that are no longer in the catalog.
    fn forget_nodes(&mut self, before: &Catalog, name: &ServiceName) {
        let state = self.writer.catalog();
        for instance in instances_of(before, name) {
            if state.node(&instance.node).is_none() {
                self.nodes.remove(&instance.node);
            }
        }
    }

    fn indexes_of(&self, node: &NodeName) -> NodeIndexes {
        self.nodes.get(node).copied().unwrap_or_default()
    }

    /// Returns the index of the update that this service's instances and checks came from.
    fn index_of(&self, name: &ServiceName) -> Index {
        self.services.get(name).copied().unwrap_or_default()
    }
}

impl Change<'_> {
    /// Adds the operations that turn the cached service into the updated one.
    fn replace(&mut self, picture: &Catalog) {
        let mut rows: BTreeMap<&NodeName, Vec<&Instance>> = BTreeMap::new();
        for instance in instances_of(picture, self.name) {
            rows.entry(&instance.node).or_default().push(instance);
        }
        for (name, instances) in &rows {
            // An instance of a fragment always has its node.
            let Some(entry) = picture.node(name) else {
                continue;
            };
            self.put_node(entry);
            for instance in instances {
                self.put_instance(entry, instance);
            }
        }
        self.remove_gone(picture, &rows);
    }

    /// Updates the node and its own checks, unless newer versions are cached.
    fn put_node(&mut self, entry: &NodeEntry) {
        let name = &entry.node.name;
        let current = self.before.node(name);
        let mut told = self.held.indexes_of(name);
        if told.checks <= self.index {
            told.checks = self.index;
            let checks = entry.node_checks();
            let checks = checks.filter(|it| !self.is_newer(current, &it.check.id, None));
            let checks: Vec<_> = checks.map(|it| it.check.clone()).collect();
            for known in current.into_iter().flat_map(|it| it.node_checks()) {
                if entry.check(&known.check.id).is_none() {
                    let id = known.check.id.clone();
                    self.remove(Deregistration::Check(name.clone(), id));
                }
            }
            let mut registration = register_node(&entry.node, checks);
            registration.skip_node_update = told.node > self.index;
            self.register(registration);
            if current.is_some_and(|it| it.doubted) != entry.doubted {
                let doubt = Operation::Doubt(name.clone(), entry.doubted);
                self.operations.push(doubt);
            }
        } else if told.node <= self.index {
            self.register(register_node(&entry.node, Vec::new()));
        }
        told.node = told.node.max(self.index);
        self.told.insert(name.clone(), told);
    }

    fn put_instance(&mut self, entry: &NodeEntry, instance: &Instance) {
        let current = self.before.node(&instance.node);
        let known = current.and_then(|it| it.instance(&instance.service.id));
        if let Some(known) = known {
            let other = &known.service.name;
            // A newer update has already assigned this instance ID to another service.
            if other != self.name && self.held.index_of(other) > self.index {
                return;
            }
            if other == self.name && known.is_same(instance) {
                return;
            }
            for check in &known.checks {
                if entry.check(&check.check.id).is_none() {
                    let id = check.check.id.clone();
                    self.remove(Deregistration::Check(instance.node.clone(), id));
                }
            }
        }
        let id = Some(&instance.service.id);
        let checks = instance.checks.iter();
        let checks = checks.filter(|it| !self.is_newer(current, &it.check.id, id));
        let checks = checks.map(|it| it.check.clone()).collect();
        self.register(Registration {
            skip_node_update: true,
            service: Some((*instance.service).clone()),
            ..register_node(&entry.node, checks)
        });
    }

    /// Returns whether a newer update has assigned this check to something other than `owner`.
    fn is_newer(
        &self,
        current: Option<&Arc<NodeEntry>>,
        id: &CheckId,
        owner: Option<&ServiceId>,
    ) -> bool {
        let Some(entry) = current else { return false };
        let Some(known) = entry.check(id) else {
            return false;
        };
        if known.check.service_id.as_ref() == owner {
            return false;
        }
        let holder = match entry.owner_of(known) {
            Some(instance) => self.held.index_of(&instance.service.name),
            None => self.held.indexes_of(&entry.node.name).checks,
        };
        holder > self.index
    }

    /// Removes the instances missing from the update, and the nodes that no view needs afterwards.
    fn remove_gone(&mut self, picture: &Catalog, rows: &BTreeMap<&NodeName, Vec<&Instance>>) {
        let mut left: BTreeMap<&NodeName, BTreeSet<&ServiceId>> = BTreeMap::new();
        for instance in instances_of(self.before, self.name) {
            let host = picture.node(&instance.node);
            let stays = host.and_then(|it| it.instance(&instance.service.id));
            if stays.is_none_or(|it| it.service.name != *self.name) {
                let ids = left.entry(&instance.node).or_default();
                ids.insert(&instance.service.id);
            }
        }
        for (node, ids) in left {
            let entry = self.before.node(node);
            let wanted = self.held.nodes.get(node).is_some_and(|told| told.wanted);
            let others = entry.is_some_and(|it| it.instances().count() > ids.len());
            if !wanted && !others && !rows.contains_key(node) {
                self.remove(Deregistration::Node(node.clone()));
                continue;
            }
            for id in ids {
                self.remove(Deregistration::Service(node.clone(), id.clone()));
            }
        }
    }

    fn register(&mut self, registration: Registration) {
        self.operations.push(registration.into());
    }

    fn remove(&mut self, what: Deregistration) {
        self.operations.push(Operation::Deregister(what));
    }
}

fn instances_of<'a>(
    catalog: &'a Catalog,
    name: &ServiceName,
) -> impl Iterator<Item = &'a Arc<Instance>> + use<'a> {
    let service = catalog.service(name).into_iter();
    service.flat_map(|it| it.instances())
}

/// Builds a registration of a node without its ID, with the given checks.
fn register_node(node: &Node, checks: Vec<Check>) -> Registration {
    Registration {
        node: Node {
            id: None,
            ..node.clone()
        },
        skip_node_update: false,
        service: None,
        checks,
    }
}

#[cfg(test)]
mod tests;
