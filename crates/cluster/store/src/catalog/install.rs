//! Replaces the published catalog as a whole, as when a snapshot is installed.
//!
//! This module computes the difference between two unrelated catalogs, which the module `publish`
//! then applies. Unchanged entries keep their DNS views (the immutable data from which answers are
//! built), so only what differs is rebuilt.
//!
//! **Invariant**: a name that is in both catalogs keeps its slot (the cell that holds its current
//! DNS view), because DNS workers cache slots.

use std::sync::Arc;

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
    let mut yielder = Yielder::default();
    let in_new_catalog = new.nodes().map(|it| (old.node(&it.node.name), Some(it)));
    let removed = old.nodes().filter(|it| new.node(&it.node.name).is_none());
    for (before, after) in in_new_catalog.chain(removed.map(|it| (Some(it), None))) {
        yielder.step();
        // Compare in both directions, to find added as well as removed instances.
        for instance in changed_instances(after, before).chain(changed_instances(before, after)) {
            let name = &instance.service.name;
            let instance_keys = changes.dirty.mark_service(name.clone());
            // A service that is in only one of the catalogs is added or removed as a whole.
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

/// Returns the instances of `node` that are missing from `other`, which is another version of the
/// same node, or whose DNS data differs there.
fn changed_instances<'a>(
    node: Option<&'a Arc<NodeEntry>>,
    other: Option<&'a Arc<NodeEntry>>,
) -> impl Iterator<Item = &'a Arc<Instance>> {
    // If the node's view or health differs, all of its instances count as changed.
    let unchanged_node = node.zip(other).filter(|(node, other)| {
        Arc::ptr_eq(&node.view, &other.view)
            && (node.check_summary, node.unreachable) == (other.check_summary, other.unreachable)
    });
    let instances = node.into_iter().flat_map(|entry| entry.instances());
    instances.filter(move |instance| {
        let other = unchanged_node.and_then(|(_, other)| other.instance(&instance.service.id));
        !other.is_some_and(|other| {
            is_same_service(&instance.service, &other.service)
                && instance.never_healthy == other.never_healthy
                && CheckSummary::from_checks(&instance.checks)
                    == CheckSummary::from_checks(&other.checks)
        })
    })
}
