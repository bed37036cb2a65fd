//! Replaces the published catalog as a whole, as when a snapshot is installed.
//!
//! This module computes the difference between two unrelated catalogs, which the module `publish`
//! then applies. Unchanged entries keep their DNS views (the immutable data from which answers are
//! built), so only what differs is rebuilt.
//!
//! **Invariant**: a name that is in both catalogs keeps its slot (the cell that holds its current
//! DNS view), because DNS workers cache slots.

use std::sync::Arc;

use herald_types::Index;

use super::edit::Changes;
use super::instance::{CheckSummary, Instance, is_same_service};
use super::state::{Catalog, NodeEntry};
use super::yielder::Yielder;

/// Prepares `new` to replace the published catalog `old`, reusing the slots and unchanged views of
/// `old`. Returns the changes that affect DNS.
pub(crate) fn take_over(old: &Catalog, new: &mut Catalog) -> Changes {
    let mut changes = Changes::default();
    // Reuse slots and views first, because `changed_instances` compares node views by pointer.
    reuse_service_slots(old, new, &mut changes);
    reuse_node_slots(old, new, &mut changes);

    // Pair the old and the new version of each node.
    let current_nodes = new.nodes().map(|entry| (old.node(&entry.node.name), Some(entry)));
    let removed_nodes = old
        .nodes()
        .filter(|entry| new.node(&entry.node.name).is_none())
        .map(|entry| (Some(entry), None));

    let mut yielder = Yielder::default();
    for (before, after) in current_nodes.chain(removed_nodes) {
        yielder.step();
        // Compare in both directions, to find added as well as removed instances.
        for instance in changed_instances(after, before).chain(changed_instances(before, after)) {
            let name = &instance.service.name;
            let instance_keys = changes.dirty.mark_service(name.clone());
            // A service that is in only one of the catalogs is added or removed as a whole, so
            // marking it is enough and its instances need not be listed.
            if old.services.contains_key(name) && new.services.contains_key(name) {
                instance_keys.insert((instance.node.clone(), instance.service.id.clone()));
            }
        }
    }
    changes
}

fn reuse_service_slots(old: &Catalog, new: &mut Catalog, changes: &mut Changes) {
    for old_entry in old.services() {
        let Some(entry) = new.services.get_mut(&old_entry.name) else {
            continue;
        };
        let entry = Arc::make_mut(entry);
        entry.slot = Arc::clone(&old_entry.slot);
        // The view holds the name as spelled, so a change of case marks the service as dirty (its
        // view must be rebuilt) even if no instance changed.
        if !entry.name.same_spelling(&old_entry.name) {
            changes.dirty.mark_service(entry.name.clone());
        }
    }
}

fn reuse_node_slots(old: &Catalog, new: &mut Catalog, changes: &mut Changes) {
    for old_entry in old.nodes() {
        let Some(entry) = new.nodes.get_mut(&old_entry.node.name) else {
            changes.dirty.nodes.insert(old_entry.node.name.clone());
            continue;
        };
        let entry = Arc::make_mut(entry);
        entry.slot = Arc::clone(&old_entry.slot);
        if entry.node.name.same_spelling(&old_entry.node.name) && entry.node == old_entry.node {
            entry.view = Arc::clone(&old_entry.view);
        } else {
            changes.dirty.nodes.insert(entry.node.name.clone());
        }
    }

    // Added nodes were not visited above. Mark them as dirty, so that DNS learns their names.
    for entry in new.nodes() {
        if !old.nodes.contains_key(&entry.node.name) {
            changes.dirty.nodes.insert(entry.node.name.clone());
        }
    }
}

/// Returns the instances of `node` that are missing from `other` or have different DNS data there.
/// Both are versions of the same node, and `None` means that the node does not exist in that
/// version.
fn changed_instances<'a>(
    node: Option<&'a Arc<NodeEntry>>,
    other: Option<&'a Arc<NodeEntry>>,
) -> impl Iterator<Item = &'a Arc<Instance>> {
    // If the node's view or health differs, all of its instances count as changed.
    let unchanged_node = match (node, other) {
        (Some(node), Some(other)) if is_same_node_for_dns(node, other) => Some(other),
        _ => None,
    };
    let instances = node.into_iter().flat_map(|entry| entry.instances());
    instances.filter(move |instance| {
        let counterpart = unchanged_node.and_then(|entry| entry.instance(&instance.service.id));
        counterpart.is_none_or(|counterpart| !is_same_instance_for_dns(instance, counterpart))
    })
}

fn is_same_node_for_dns(left: &NodeEntry, right: &NodeEntry) -> bool {
    Arc::ptr_eq(&left.view, &right.view)
        && left.check_summary == right.check_summary
        && left.unreachable == right.unreachable
}

fn is_same_instance_for_dns(left: &Instance, right: &Instance) -> bool {
    is_same_service(&left.service, &right.service)
        && left.never_healthy == right.never_healthy
        && CheckSummary::from_checks(&left.checks) == CheckSummary::from_checks(&right.checks)
}

impl Catalog {
    /// Returns the index of the last change of any node, instance or check. It scans the services.
    pub(crate) fn last_change(&self) -> Index {
        let tables = &self.indexes;
        let of_tables = tables.nodes.max(tables.services).max(tables.checks);
        // An unreachable mark changes no table's index.
        self.services().map(|service| service.health_index).fold(of_tables, Index::max)
    }
}
