//! Replaces the published catalog as a whole, as when a snapshot is installed.
//!
//! This module computes the difference between two unrelated catalogs, which `publish` then
//! applies. Unchanged entries keep their views, so only what differs is rebuilt.
//!
//! **Invariant**: a name that is in both catalogs keeps its slot, so a linked slot is never
//! replaced.

use std::sync::Arc;

use super::edit::Changes;
use super::instance::{CheckSummary, Instance, is_same_service};
use super::pace::Pace;
use super::state::{Catalog, NodeEntry};

/// Prepares `new` to replace the published catalog `old`, reusing its slots and its unchanged
/// views. Returns the changes that DNS may see.
pub(crate) fn succeed(old: &Catalog, new: &mut Catalog) -> Changes {
    let mut changes = Changes::default();
    keep_services(old, new, &mut changes);
    keep_nodes(old, new, &mut changes);
    let mut pace = Pace::default();
    let present = new.nodes().map(|it| (old.node(&it.node.name), Some(it)));
    let gone = old.nodes().filter(|it| new.node(&it.node.name).is_none());
    for (before, after) in present.chain(gone.map(|it| (Some(it), None))) {
        pace.step();
        for instance in differing(after, before).chain(differing(before, after)) {
            let name = &instance.service.name;
            let owners = changes.marks.instances.entry(name.clone()).or_default();
            // A service that is in only one of the catalogs is added or removed as a whole.
            if old.services.contains_key(name) && new.services.contains_key(name) {
                owners.insert((instance.node.clone(), instance.service.id.clone()));
            }
        }
    }
    changes
}

fn keep_services(old: &Catalog, new: &mut Catalog, changes: &mut Changes) {
    for known in old.services() {
        let Some(entry) = new.services.get_mut(&known.name) else {
            continue;
        };
        let entry = Arc::make_mut(entry);
        entry.slot = Arc::clone(&known.slot);
        if !entry.name.same_spelling(&known.name) {
            changes
                .marks
                .instances
                .entry(entry.name.clone())
                .or_default();
        }
    }
}

fn keep_nodes(old: &Catalog, new: &mut Catalog, changes: &mut Changes) {
    for known in old.nodes() {
        let Some(entry) = new.nodes.get_mut(&known.node.name) else {
            changes.marks.nodes.insert(known.node.name.clone());
            continue;
        };
        let entry = Arc::make_mut(entry);
        entry.slot = Arc::clone(&known.slot);
        if entry.node.name.same_spelling(&known.node.name) && entry.node == known.node {
            entry.view = Arc::clone(&known.view);
        } else {
            changes.marks.nodes.insert(entry.node.name.clone());
        }
    }
    for entry in new.nodes() {
        if !old.nodes.contains_key(&entry.node.name) {
            changes.marks.nodes.insert(entry.node.name.clone());
        }
    }
}

/// Returns the instances of `node` that are missing from its `other` version, or that look
/// different to DNS there.
fn differing<'a>(
    node: Option<&'a Arc<NodeEntry>>,
    other: Option<&'a Arc<NodeEntry>>,
) -> impl Iterator<Item = &'a Arc<Instance>> {
    let same_host = node.zip(other).filter(|(node, other)| {
        Arc::ptr_eq(&node.view, &other.view)
            && (node.standing, node.doubted) == (other.standing, other.doubted)
    });
    let instances = node.into_iter().flat_map(|entry| entry.instances());
    instances.filter(move |instance| {
        let other = same_host.and_then(|(_, other)| other.instance(&instance.service.id));
        !other.is_some_and(|other| {
            is_same_service(&instance.service, &other.service)
                && CheckSummary::of(&instance.checks) == CheckSummary::of(&other.checks)
        })
    })
}
