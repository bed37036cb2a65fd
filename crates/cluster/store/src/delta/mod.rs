//! The difference between an earlier catalog and the current one, in units of instances.
//!
//! A delta has the current version of each instance that has changed, and the names of those that
//! are gone. So it can be applied to any state between the two, and applying it twice does no harm.

mod log;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use herald_types::{Index, Node, NodeName, ServiceName};

pub use self::log::{Change, ChangeLog, InstanceName, MAX_CHANGES};
use crate::catalog::fragment::{Fragment, FragmentError, RowIndexes};
use crate::catalog::state::AddressOwner;
use crate::catalog::{Catalog, CheckEntry, Instance, NodeEntry, size};
use crate::partial::CatalogKey;
use crate::stored::{Decoder, Encoder, Stored, StoredError, numbered, record};

/// Instances that have changed or gone, as references into a catalog.
#[derive(Debug, Default)]
pub struct Difference<'a> {
    /// The instances that were added or changed, each with its node.
    pub changed: Vec<(&'a NodeEntry, &'a Arc<Instance>)>,
    /// The instances that are gone. Some may have been added after the earlier state.
    pub removed: Vec<&'a InstanceName>,
}

/// A [`Difference`] of one service, in the form in which it is sent.
#[derive(Clone, Debug, Default)]
pub struct ServiceDelta {
    /// Whether `rows` are all instances, so that any other is gone.
    pub is_whole: bool,
    /// The instances that were added or changed.
    pub rows: Vec<InstanceRow>,
    /// The instances that are gone.
    pub removed: Vec<InstanceName>,
}

/// An instance with everything that determines its health.
#[derive(Clone, Debug)]
pub struct InstanceRow {
    instance: Arc<Instance>,
    node: Arc<Node>,
    node_create_index: Index,
    node_modify_index: Index,
    node_checks: Vec<Arc<CheckEntry>>,
    is_unreachable: bool,
}

impl Catalog {
    /// Looks up the instances that a [`ChangeLog`] names, as if only the visible ones had ever
    /// existed. Each is listed once.
    pub fn difference<'a>(
        &'a self,
        names: impl Iterator<Item = &'a InstanceName>,
        is_visible: impl Fn(&NodeName, &ServiceName) -> bool,
    ) -> Difference<'a> {
        // Filter before removing repetitions: names that differ only in case are equal, but one may
        // be visible and the other not.
        let names: BTreeSet<_> =
            names.filter(|name| is_visible(&name.node, &name.service)).collect();

        let mut difference = Difference::default();
        for name in names {
            if let Some(node) = self.node(&name.node)
                && let Some(instance) = node.instance(&name.id)
                && instance.service.name == name.service
                && is_visible(&instance.node, &instance.service.name)
            {
                difference.changed.push((node, instance));
            } else {
                difference.removed.push(name);
            }
        }
        difference
    }
}

impl ServiceDelta {
    /// Returns all visible instances of the service `name`.
    pub fn whole(
        catalog: &Catalog,
        name: &ServiceName,
        is_visible: impl Fn(&NodeName, &ServiceName) -> bool,
    ) -> Self {
        let mut rows = Vec::new();
        for instance in catalog.service(name).into_iter().flat_map(|service| service.instances()) {
            if let Some(node) = catalog.node(&instance.node)
                && is_visible(&instance.node, &instance.service.name)
            {
                rows.push(InstanceRow::new(node, instance));
            }
        }
        Self { is_whole: true, rows, removed: Vec::new() }
    }
}

impl From<Difference<'_>> for ServiceDelta {
    fn from(difference: Difference<'_>) -> Self {
        let changed = difference.changed.into_iter();
        Self {
            is_whole: false,
            rows: changed.map(|(node, instance)| InstanceRow::new(node, instance)).collect(),
            removed: difference.removed.into_iter().cloned().collect(),
        }
    }
}

impl InstanceRow {
    fn new(node: &NodeEntry, instance: &Arc<Instance>) -> Self {
        Self {
            instance: Arc::clone(instance),
            node: Arc::clone(&node.node),
            node_create_index: node.create_index,
            node_modify_index: node.modify_index,
            node_checks: node.node_checks().cloned().collect(),
            is_unreachable: node.unreachable,
        }
    }

    /// Returns the name of the instance.
    pub fn name(&self) -> InstanceName {
        InstanceName::of(&self.instance)
    }

    /// Estimates the memory of the row, in bytes.
    pub fn bytes(&self) -> u64 {
        let check_bytes: u64 = self.checks().map(|entry| size::of_check(&entry.check)).sum();
        size::of_node(&self.node) + size::of_sole_instance(&self.instance.service) + check_bytes
    }

    /// Adds the instance, its node and the checks of both to `fragment`.
    ///
    /// # Errors
    /// [`FragmentError`] if the fragment grows too large.
    pub fn add_to(&self, fragment: &mut Fragment) -> Result<(), FragmentError> {
        let node = &self.node.name;
        let indexes = RowIndexes { create: self.node_create_index, modify: self.node_modify_index };
        fragment.put_node(Node::clone(&self.node), indexes)?;
        if self.is_unreachable {
            fragment.mark_unreachable(node);
        }

        let instance = &self.instance;
        let indexes = RowIndexes { create: instance.create_index, modify: instance.modify_index };
        fragment.put_instance(node, (*instance.service).clone(), indexes)?;
        if instance.never_healthy {
            fragment.mark_never_healthy(node, instance.service.id.clone());
        }

        for entry in self.checks() {
            let indexes = RowIndexes { create: entry.create_index, modify: entry.modify_index };
            fragment.put_check(node, entry.check.clone(), None, indexes)?;
        }
        Ok(())
    }

    fn checks(&self) -> impl Iterator<Item = &Arc<CheckEntry>> {
        self.node_checks.iter().chain(&self.instance.checks)
    }
}

// Agents of other releases read these encodings, so the invariants of `stored` apply.

numbered!(IpAddr, "kind of IP address": 0 = V4(ip), 1 = V6(ip));
numbered!(CatalogKey, "kind of name": 0 = Service(name), 1 = Node(name), 2 = Address(ip));
numbered!(AddressOwner, "kind of owner": 0 = Node(name), 1 = Service(name));

record!(ServiceDelta, "bytes after the last field of a delta" {
    is_whole: required,
    rows: required,
    removed: field,
});

record!(InstanceName, "bytes after the name of an instance" {
    service: required,
    node: required,
    id: required,
});

record!(InstanceRow, "bytes after the last field of an instance's row" {
    instance: required,
    node: required,
    node_create_index: required,
    node_modify_index: required,
    node_checks: required,
    is_unreachable: field,
});

record!(Instance, "bytes after the last field of an instance" {
    node: required,
    service: required,
    checks: required,
    create_index: required,
    modify_index: required,
    never_healthy: field,
});

record!(CheckEntry, "bytes after the last field of a check's entry" {
    check: required,
    create_index: required,
    modify_index: required,
    since: field,
});

#[cfg(test)]
mod tests;
