//! The parts of the catalog that a client agent holds, assembled from entries: cached copies of
//! single services and nodes.
//!
//! An update is a server's response about one name. Each is applied as one command, so that no
//! reader sees half of it.
//!
//! Two entries of different ages can cover the same data: a node that they share, that node's
//! checks, or an instance or check that has moved from one service to another. For such data, the
//! update with the higher Raft index wins, because nothing in an update changed later than its
//! index.
//!
//! **Invariant**: a service is cached completely or not at all. A node is cached only while an entry
//! needs it.
//!
//! **Invariant**: nodes are stored without their IDs. DNS does not need them, and two entries that
//! see a renamed node under different names must not conflict.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use herald_store::catalog::fragment::FragmentError;
use herald_store::catalog::{
    Catalog, Deregistration, Instance, NodeEntry, Operation, Registration,
};
use herald_store::delta::InstanceName;
use herald_store::{Command, CorruptState, Outcome, StoreError, Writer};
use herald_types::{Check, CheckId, Index, Node, NodeName, ServiceId, ServiceName, Status};

/// Failure to apply an update. No state changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum UpdateError {
    /// The catalog rejected part of the update.
    #[error(transparent)]
    Rejected(#[from] StoreError),
    /// The update is about a node although the name is a service's, or the like.
    #[error("the update is for another kind of name")]
    WrongKind,
    /// The update has too many instances.
    #[error(transparent)]
    TooLarge(#[from] FragmentError),
    /// An invariant of the catalog is broken.
    #[error(transparent)]
    Corrupt(#[from] CorruptState),
}

/// The cached parts of the catalog, each with the Raft index at which it was fetched.
#[derive(Debug)]
pub(super) struct PartialCatalog {
    pub(super) writer: Writer,
    /// The cached services, each with the Raft index of its latest update.
    services: BTreeMap<ServiceName, Index>,
    nodes: BTreeMap<NodeName, NodeIndexes>,
}

/// The Raft indexes at which a node and its checks were last updated.
#[derive(Clone, Copy, Debug, Default)]
struct NodeIndexes {
    node: Index,
    checks: Index,
    /// Whether the node has its own entry. Otherwise it is cached only for the services on it.
    has_entry: bool,
}

/// Computes the operations that apply one service update.
struct ServiceDiff<'a> {
    /// The catalog with the indexes recorded so far.
    cache: &'a PartialCatalog,
    /// The cached catalog before this update.
    before: &'a Catalog,
    name: &'a ServiceName,
    /// The Raft index of the update.
    index: Index,
    operations: Vec<Operation>,
    /// The indexes to record once the operations have been applied.
    node_indexes: BTreeMap<NodeName, NodeIndexes>,
}

impl PartialCatalog {
    /// Creates an empty catalog.
    pub(super) fn new(writer: Writer) -> Self {
        Self { writer, services: BTreeMap::new(), nodes: BTreeMap::new() }
    }

    /// Stores a service as a server reported it, replacing any cached version.
    ///
    /// # Errors
    /// [`UpdateError`].
    pub(super) fn put_service(
        &mut self,
        name: &ServiceName,
        update: &Catalog,
        index: Index,
    ) -> Result<(), UpdateError> {
        let mut removed = Vec::new();
        for instance in instances_of(&self.writer.catalog(), name) {
            let cached = InstanceName::of(instance);
            if !has_instance(update, &cached) {
                removed.push(cached);
            }
        }
        self.change_service(name, update, &removed, index)
    }

    /// Stores the `changed` instances of a service, and drops the `removed` ones. The time that
    /// this takes does not depend on the other instances.
    ///
    /// # Errors
    /// [`UpdateError`].
    pub(super) fn change_service(
        &mut self,
        name: &ServiceName,
        changed: &Catalog,
        removed: &[InstanceName],
        index: Index,
    ) -> Result<(), UpdateError> {
        let old_catalog = self.writer.catalog();
        let mut diff = ServiceDiff {
            cache: self,
            before: &old_catalog,
            name,
            index,
            operations: Vec::new(),
            node_indexes: BTreeMap::new(),
        };
        diff.put_instances(changed);
        diff.remove_instances(removed, changed);
        let ServiceDiff { operations, node_indexes, .. } = diff;
        self.apply(operations)?;

        // Record the indexes only after the command has succeeded, so that a failure changes
        // nothing.
        self.nodes.extend(node_indexes);
        self.services.insert(name.clone(), index);
        self.forget_nodes(removed);
        Ok(())
    }

    /// Removes a service.
    ///
    /// # Errors
    /// [`UpdateError`].
    pub(super) fn drop_service(&mut self, name: &ServiceName) -> Result<(), UpdateError> {
        // An empty update with the highest index removes every instance.
        self.put_service(name, &Catalog::default(), Index(u64::MAX))?;
        self.services.remove(name);
        Ok(())
    }

    /// Stores a node as a server reported it.
    ///
    /// # Errors
    /// [`UpdateError`].
    pub(super) fn put_node(&mut self, node: &Node, index: Index) -> Result<(), UpdateError> {
        let mut indexes = self.indexes_of(&node.name);
        // A service update may already have brought a newer version of the node.
        if indexes.node <= index {
            let registration = register_node(node, Vec::new());
            self.apply(vec![registration.into()])?;
            indexes.node = index;
        }
        indexes.has_entry = true;
        self.nodes.insert(node.name.clone(), indexes);
        Ok(())
    }

    /// Removes a node, unless a cached service needs it.
    ///
    /// # Errors
    /// [`UpdateError`].
    pub(super) fn drop_node(&mut self, name: &NodeName) -> Result<(), UpdateError> {
        let Some(indexes) = self.nodes.get_mut(name) else {
            return Ok(());
        };
        indexes.has_entry = false;
        let catalog = self.writer.catalog();
        let has_instances = catalog.node(name).is_some_and(|node| node.instances().count() > 0);
        if !has_instances {
            self.nodes.remove(name);
            let node = Deregistration::Node(name.clone());
            self.apply(vec![Operation::Deregister(node)])?;
        }
        Ok(())
    }

    /// Forgets all recorded Raft indexes, so that the next updates are accepted however old they
    /// look. Call this after the servers' indexes were reset.
    pub(super) fn reset_indexes(&mut self) {
        for index in self.services.values_mut() {
            *index = Index::ZERO;
        }
        for indexes in self.nodes.values_mut() {
            indexes.node = Index::ZERO;
            indexes.checks = Index::ZERO;
        }
    }

    fn apply(&mut self, operations: Vec<Operation>) -> Result<(), UpdateError> {
        if operations.is_empty() {
            return Ok(());
        }
        // This catalog numbers its commands itself; the numbers are unrelated to the servers' Raft
        // indexes.
        let index = Index(self.writer.applied().0 + 1);
        let request_id = 0;
        let command = Command::new(request_id, operations);
        let outcomes = self.writer.apply(vec![(index, command)])?;
        match outcomes.into_iter().next() {
            Some(Outcome::Refused(error)) => Err(error.into()),
            Some(Outcome::Applied { .. }) | None => Ok(()),
        }
    }

    /// Forgets the indexes of the nodes that have left the catalog with the `removed` instances.
    fn forget_nodes(&mut self, removed: &[InstanceName]) {
        let new_catalog = self.writer.catalog();
        for instance in removed {
            if new_catalog.node(&instance.node).is_none() {
                self.nodes.remove(&instance.node);
            }
        }
    }

    fn indexes_of(&self, node: &NodeName) -> NodeIndexes {
        self.nodes.get(node).copied().unwrap_or_default()
    }

    /// Returns the index of the update that this service's instances and checks came from, or zero
    /// if the service is not cached.
    fn index_of(&self, name: &ServiceName) -> Index {
        self.services.get(name).copied().unwrap_or_default()
    }
}

impl ServiceDiff<'_> {
    /// Adds the operations that store the instances of `update`.
    fn put_instances(&mut self, update: &Catalog) {
        let mut instances_by_node: BTreeMap<&NodeName, Vec<&Instance>> = BTreeMap::new();
        for instance in instances_of(update, self.name) {
            instances_by_node.entry(&instance.node).or_default().push(instance);
        }
        for (name, instances) in &instances_by_node {
            // An update always contains the node of each of its instances.
            let Some(updated_node) = update.node(name) else {
                continue;
            };
            self.put_node(updated_node);
            for instance in instances {
                self.put_instance(updated_node, instance);
            }
        }
    }

    /// Updates the node and its own checks, unless newer versions are cached.
    fn put_node(&mut self, updated_node: &NodeEntry) {
        let name = &updated_node.node.name;
        let cached_node = self.before.node(name);
        let mut indexes = self.cache.indexes_of(name);
        // The node's checks have their own index, because the node's own cache entry updates the
        // node without them.
        if indexes.checks <= self.index {
            indexes.checks = self.index;
            if let Some(cached_node) = cached_node {
                self.remove_missing_node_checks(cached_node, updated_node);
            }

            let checks = updated_node
                .node_checks()
                .filter(|stored| !self.has_newer_owner(cached_node, &stored.check.id, None))
                .map(|stored| stored.check.clone())
                .collect();
            let mut registration = register_node(&updated_node.node, checks);
            // The node's own cache entry may have stored a newer version of the node, even though
            // these checks are the newest.
            registration.skip_node_update = indexes.node > self.index;
            self.register(registration);

            let was_unreachable = cached_node.is_some_and(|node| node.unreachable);
            if was_unreachable != updated_node.unreachable {
                let mark = Operation::SetUnreachable(name.clone(), updated_node.unreachable);
                self.operations.push(mark);
            }
        } else if indexes.node <= self.index {
            // Newer checks are cached, so update only the node.
            self.register(register_node(&updated_node.node, Vec::new()));
        }

        indexes.node = indexes.node.max(self.index);
        self.node_indexes.insert(name.clone(), indexes);
    }

    /// Removes the node's own checks that are cached but missing from the update.
    fn remove_missing_node_checks(&mut self, cached_node: &NodeEntry, updated_node: &NodeEntry) {
        for cached in cached_node.node_checks() {
            if updated_node.check(&cached.check.id).is_none() {
                let id = cached.check.id.clone();
                self.remove(Deregistration::Check(updated_node.node.name.clone(), id));
            }
        }
    }

    /// Updates an instance and its checks, unless a newer version is cached.
    fn put_instance(&mut self, updated_node: &NodeEntry, instance: &Instance) {
        let cached_node = self.before.node(&instance.node);
        let cached = cached_node.and_then(|node| node.instance(&instance.service.id));
        if let Some(cached) = cached {
            let cached_service = &cached.service.name;
            // A newer update has already assigned this instance ID to another service.
            if cached_service != self.name && self.cache.index_of(cached_service) > self.index {
                return;
            }
            // Skip unchanged instances: most updates change only a few.
            let has_same_history = cached.never_healthy == instance.never_healthy;
            if cached_service == self.name && cached.is_same(instance) && has_same_history {
                return;
            }
            // A catalog derives `never_healthy` from an instance's history. Unless only the checks of
            // a once healthy instance change, start without a history.
            if instance.never_healthy || cached.never_healthy || cached.service != instance.service
            {
                let id = instance.service.id.clone();
                self.remove(Deregistration::Service(instance.node.clone(), id));
            }
            // A registration only adds checks, so remove those that have disappeared.
            for check in &cached.checks {
                if updated_node.check(&check.check.id).is_none() {
                    let id = check.check.id.clone();
                    self.remove(Deregistration::Check(instance.node.clone(), id));
                }
            }
        }

        let owner = Some(&instance.service.id);
        let checks = instance
            .checks
            .iter()
            .filter(|stored| !self.has_newer_owner(cached_node, &stored.check.id, owner))
            .map(|stored| stored.check.clone())
            .collect();
        let registration = Registration {
            // `put_node` has already decided whether to update the node.
            skip_node_update: true,
            service: Some((*instance.service).clone()),
            ..register_node(&updated_node.node, checks)
        };

        // Only an instance whose checks are all new counts as never healthy.
        if instance.never_healthy {
            for check in &registration.checks {
                self.remove(Deregistration::Check(instance.node.clone(), check.id.clone()));
            }
        }

        // Make the cached `never_healthy` match the servers'. A catalog derives that flag from the
        // changes that it sees, and this catalog may have missed the time when the instance was
        // healthy. So register the instance as healthy first. Readers see only the state at the end
        // of the command.
        if instance.has_critical_check() && !instance.never_healthy {
            let mut healthy = registration.clone();
            for check in &mut healthy.checks {
                check.status = Status::Passing;
            }
            self.register(healthy);
        }
        self.register(registration);
    }

    /// Returns whether a newer update has assigned this check to an owner other than `owner`. The
    /// owner of a check is a service instance, or the node itself (`None`).
    fn has_newer_owner(
        &self,
        cached_node: Option<&Arc<NodeEntry>>,
        id: &CheckId,
        owner: Option<&ServiceId>,
    ) -> bool {
        let Some(cached_node) = cached_node else {
            return false;
        };
        let Some(cached) = cached_node.check(id) else {
            return false;
        };
        if cached.check.service_id.as_ref() == owner {
            return false;
        }
        let owner_index = match cached_node.owner_of(cached) {
            Some(instance) => self.cache.index_of(&instance.service.name),
            None => self.cache.indexes_of(&cached_node.node.name).checks,
        };
        owner_index > self.index
    }

    /// Removes instances, and the nodes that no entry needs afterwards. `changed` holds the
    /// instances that the same update stores.
    fn remove_instances(&mut self, instances: &[InstanceName], changed: &Catalog) {
        let mut removed: BTreeMap<&NodeName, BTreeSet<&ServiceId>> = BTreeMap::new();
        // An instance may never have been cached, or its ID may belong to another service by now.
        for instance in instances.iter().filter(|instance| has_instance(self.before, instance)) {
            removed.entry(&instance.node).or_default().insert(&instance.id);
        }

        for (node, ids) in removed {
            let cached_node = self.before.node(node);
            let has_entry = self.cache.indexes_of(node).has_entry;
            let has_other_instances =
                cached_node.is_some_and(|cached| cached.instances().nth(ids.len()).is_some());
            // Removing the node removes its instances too.
            if !has_entry && !has_other_instances && changed.node(node).is_none() {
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

    fn remove(&mut self, target: Deregistration) {
        self.operations.push(Operation::Deregister(target));
    }
}

fn has_instance(catalog: &Catalog, name: &InstanceName) -> bool {
    let instance = catalog.node(&name.node).and_then(|node| node.instance(&name.id));
    instance.is_some_and(|instance| instance.service.name == name.service)
}

fn instances_of<'a>(
    catalog: &'a Catalog,
    name: &ServiceName,
) -> impl Iterator<Item = &'a Arc<Instance>> + use<'a> {
    catalog.service(name).into_iter().flat_map(|service| service.instances())
}

/// Builds a registration of a node without its ID, with the given checks.
fn register_node(node: &Node, checks: Vec<Check>) -> Registration {
    Registration {
        node: Node { id: None, ..node.clone() },
        skip_node_update: false,
        service: None,
        checks,
    }
}

#[cfg(test)]
pub(crate) mod tests;
