//! Builds new DNS views for what a batch of commands changed, and publishes them in the slots of
//! the name index (`DnsIndex`). A view is the immutable data from which the answers for one name
//! are built. A slot is the cell that holds the current view of a name. The slot is linked while
//! the index maps the name to it.
//!
//! **Invariant**: only [`DnsIndex::commit`] writes and links slots, so a slot's view always matches
//! the published state.
//!
//! **Invariant**: a batch builds at most one new view per slot.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use herald_types::{NodeName, ServiceId, ServiceName};

use super::edit::{Changes, InvariantViolation};
use super::index::{DnsIndex, SlotMap};
use super::instance::Instance;
use super::parallel;
use super::service_view::ServiceView;
use super::slot::Slot;
use super::state::{Catalog, NodeEntry, ServiceEntry, eligibility};
use super::view::NodeView;
use super::yielder::Yielder;

/// Up to this number of changed instances, a view is always patched: only those instances are
/// replaced.
const MAX_ALWAYS_PATCHED: usize = 8;
/// With more changes, the view is rebuilt from scratch if over `1 / REBUILD_DIVISOR` of its
/// instances changed.
const REBUILD_DIVISOR: usize = 8;

impl DnsIndex {
    /// Publishes the views of `new` that differ from those of `old`. On error, nothing is
    /// published.
    pub(crate) fn publish_changes(
        &self,
        old: &Catalog,
        new: &Arc<Catalog>,
        changes: &Changes,
    ) -> Result<(), InvariantViolation> {
        let copies = self.copies.get();
        // The names are collected only if there is a cache of answers (`copies`) to invalidate.
        let mut changed_names = Vec::new();

        // Build every update before storing any, so that an error leaves DNS untouched.
        let mut nodes = Vec::new();
        for name in &changes.dirty.nodes {
            if let Some(update) = node_update(old, new, name) {
                nodes.push(update);
                if copies.is_some() {
                    changed_names.push(name.folded());
                }
            }
        }
        let mut services = Vec::with_capacity(changes.dirty.instances.len());
        let mut yielder = Yielder::default();
        for (name, instance_keys) in &changes.dirty.instances {
            yielder.step();
            if let Some(update) = service_update(old, new, name, instance_keys, self.is_complete())?
            {
                services.push(update);
                if copies.is_some() {
                    changed_names.push(name.folded());
                }
            }
        }

        let commit = || self.commit(nodes, services, new);
        match copies {
            Some(copies) if !changed_names.is_empty() => {
                copies.invalidate(Some(&changed_names), Box::new(commit));
            }
            _ => commit(),
        }
        Ok(())
    }

    /// Publishes all views of `catalog`. The name index must be empty.
    pub(crate) fn publish_all(&self, catalog: &Arc<Catalog>) {
        let nodes = catalog.nodes().map(|entry| link_node(entry)).collect();
        // Every instance looks up its node, and a hash map is faster for that than the catalog's
        // ordered map.
        let nodes_by_name: HashMap<_, _> =
            catalog.nodes().map(|entry| (&entry.node.name, entry)).collect();
        let service_entries: Vec<_> = catalog.services().collect();
        let services = parallel::map(&service_entries, |entry| {
            link_service(entry, |name| nodes_by_name.get(name).copied(), self.is_complete())
        });
        self.commit(nodes, services, catalog);
    }

    /// Applies the updates. A slot is filled before it is linked, and emptied before it is
    /// unlinked.
    fn commit(
        &self,
        nodes: Vec<Update<NodeView>>,
        services: Vec<Update<ServiceView>>,
        catalog: &Arc<Catalog>,
    ) {
        apply_updates(&self.nodes, nodes);
        apply_updates(&self.services, services);
        self.state.store(Arc::clone(catalog));
    }
}

/// A change of one slot.
#[derive(Debug)]
enum Update<V> {
    /// A name is added.
    Link(Box<[u8]>, Arc<Slot<V>>, Arc<V>),
    /// A linked slot gets a newer view.
    Store(Arc<Slot<V>>, Arc<V>),
    /// A name is removed.
    Unlink(Box<[u8]>, Arc<Slot<V>>),
}

fn apply_updates<V>(slots: &SlotMap<V>, updates: Vec<Update<V>>) {
    let mut yielder = Yielder::default();
    for update in updates {
        yielder.step();
        match update {
            Update::Store(slot, view) => slot.store(Some(view)),
            Update::Link(name, slot, view) => {
                slot.store(Some(view));
                slots.link(name, slot);
            }
            Update::Unlink(name, slot) => {
                slot.store(None);
                slots.unlink(&name);
            }
        }
    }
}

/// Returns the update for the node `name`, or `None` if its view stays the same.
fn node_update(old: &Catalog, new: &Catalog, name: &NodeName) -> Option<Update<NodeView>> {
    match (old.nodes.get(name), new.nodes.get(name)) {
        (None, None) => None,
        (None, Some(entry)) => Some(link_node(entry)),
        // A node gets a new view only when it changes, so comparing pointers is enough.
        (Some(old_entry), Some(entry)) if Arc::ptr_eq(&old_entry.view, &entry.view) => None,
        (Some(_), Some(entry)) => {
            Some(Update::Store(Arc::clone(&entry.slot), Arc::clone(&entry.view)))
        }
        (Some(old_entry), None) => Some(Update::Unlink(name.folded(), Arc::clone(&old_entry.slot))),
    }
}

fn link_node(entry: &NodeEntry) -> Update<NodeView> {
    let name = entry.node.name.folded();
    Update::Link(name, Arc::clone(&entry.slot), Arc::clone(&entry.view))
}

fn link_service<'a>(
    entry: &ServiceEntry,
    find_node: impl Fn(&NodeName) -> Option<&'a Arc<NodeEntry>>,
    is_complete: bool,
) -> Update<ServiceView> {
    let view = Arc::new(entry.build_view(find_node, is_complete));
    Update::Link(entry.name.folded(), Arc::clone(&entry.slot), view)
}

/// Returns the update for a service whose instances `instance_keys` may have changed, or `None` if
/// its view stays the same.
fn service_update(
    old: &Catalog,
    new: &Catalog,
    name: &ServiceName,
    instance_keys: &BTreeSet<(NodeName, ServiceId)>,
    is_complete: bool,
) -> Result<Option<Update<ServiceView>>, InvariantViolation> {
    let Some(entry) = new.services.get(name) else {
        let old_entry = old.services.get(name);
        return Ok(old_entry.map(|entry| Update::Unlink(name.folded(), Arc::clone(&entry.slot))));
    };
    let slot = Arc::clone(&entry.slot);
    // An empty slot belongs to a service that has not been published yet.
    let Some(current) = slot.load().as_ref().map(Arc::clone) else {
        return Ok(Some(link_service(entry, |name| new.nodes.get(name), is_complete)));
    };

    let changed_view = if should_rebuild(entry, instance_keys.len()) {
        Some(entry.build_view_without_routing(|name| new.nodes.get(name)))
    } else {
        patch_view(&current, old, new, entry, instance_keys)?
    };

    // The routing data is patched even if the view was rebuilt, because only the current data knows
    // when each instance failed.
    let mut routing = current.routing.clone();
    let mut routing_changed = false;
    for key in instance_keys {
        let before = find_instance(old, name, key).map(|found| found.node.member(found.instance));
        let after = find_instance(new, name, key).map(|found| found.node.member(found.instance));
        routing_changed |= routing.replace(name, key, before, after);
    }

    let mut view = match changed_view {
        Some(view) => view,
        None if routing_changed => ServiceView::clone(&current),
        None => return Ok(None),
    };
    view.routing = routing;
    Ok(Some(Update::Store(slot, Arc::new(view))))
}

/// Returns whether so many instances changed that rebuilding the view is cheaper than patching it.
fn should_rebuild(entry: &ServiceEntry, changed_count: usize) -> bool {
    changed_count > MAX_ALWAYS_PATCHED && changed_count > entry.len() / REBUILD_DIVISOR
}

/// Returns the current view with the changed instances replaced, or `None` if nothing differs.
fn patch_view(
    current: &ServiceView,
    old: &Catalog,
    new: &Catalog,
    entry: &ServiceEntry,
    instance_keys: &BTreeSet<(NodeName, ServiceId)>,
) -> Result<Option<ServiceView>, InvariantViolation> {
    // This clone is cheap, because the view's collections are persistent. Readers keep the old
    // version.
    let mut view = current.clone();
    let mut changed = !view.name.same_spelling(&entry.name);
    view.name = entry.name.clone();

    for instance_key in instance_keys {
        // The old version gives the sort position at which the instance is currently stored.
        let [before, after] = [old, new].map(|catalog| {
            let InstanceOnNode { node, instance } =
                find_instance(catalog, &entry.name, instance_key)?;
            Some((&*instance.service, eligibility(node, instance)))
        });
        let missing = InvariantViolation("an instance is not in its service's view");
        changed |= view.replace(before, after).ok_or(missing)?;
    }
    Ok(changed.then_some(view))
}

/// An instance and the node on which it runs.
struct InstanceOnNode<'a> {
    node: &'a NodeEntry,
    instance: &'a Instance,
}

/// Returns the instance `key` if it exists and belongs to the service `name`.
fn find_instance<'a>(
    catalog: &'a Catalog,
    name: &ServiceName,
    key: &(NodeName, ServiceId),
) -> Option<InstanceOnNode<'a>> {
    let (node_name, id) = key;
    let node = catalog.nodes.get(node_name)?;
    let instance = node.instance(id)?;
    if instance.service.name != *name {
        return None;
    }
    Some(InstanceOnNode { node, instance })
}
