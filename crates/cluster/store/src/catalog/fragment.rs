//! Builds a small catalog, called a fragment, from the rows of a server's response. Code that reads
//! a catalog then works the same way on a client agent as on a server.
//!
//! A fragment contains only what the rows say. A node that has no row of its own has just a name. A
//! check whose service has no row of its own is attached to a placeholder instance built from the
//! check's service fields. The lookup tables that only DNS needs are omitted.
//!
//! **Invariant**: the number of entries is proportional to the number of rows. If the rows exceed
//! the size limit `MAX_WEIGHT`, no catalog is built.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use imbl::OrdSet;

use herald_types::{
    Address, Check, CheckId, Index, Node, NodeName, Service, ServiceId, ServiceName, Timestamp,
};

use super::instance::{CheckEntry, CheckSummary, Instance, distinct_tags};
use super::keyed::{ByCheckId, ById, ByNodeAndId};
use super::state::{Catalog, NodeEntry, ServiceEntry, TableIndexes};

/// Maximum total weight of a fragment's rows. An entry weighs [`ENTRY_WEIGHT`], plus 1 for each tag
/// and key-value pair. This allows about 400,000 entries, or a few hundred megabytes.
pub const MAX_WEIGHT: usize = 3_200_000;
/// Weight of a node, a service, an instance or a check.
pub const ENTRY_WEIGHT: usize = 8;

/// The response has too many rows to hold. The fragment keeps the rows that were added before, and
/// rejects every further row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("response has more than {} entries", MAX_WEIGHT / ENTRY_WEIGHT)]
pub struct FragmentError;

/// The create and modify indexes of a row.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RowIndexes {
    /// The Raft index that created the entry.
    pub create: Index,
    /// The Raft index that last modified the entry.
    pub modify: Index,
}

/// Name and tags of the service that a check belongs to.
#[derive(Clone, Debug)]
pub struct CheckOwner {
    /// The service name.
    pub name: ServiceName,
    /// The service tags.
    pub tags: Vec<Arc<str>>,
}

/// Collects rows into a catalog. Rows may arrive in any order, with one exception: see
/// [`Fragment::put_check`].
#[derive(Debug, Default)]
pub struct Fragment {
    nodes: BTreeMap<NodeName, NodeRow>,
    weight: usize,
    translate_wan: bool,
}

#[derive(Debug, Default)]
struct NodeRow {
    /// `None` while the node is known only by name, from other rows.
    node: Option<(Node, RowIndexes)>,
    instances: BTreeMap<ServiceId, (Service, RowIndexes)>,
    checks: BTreeMap<CheckId, Arc<CheckEntry>>,
    unreachable: bool,
    never_healthy: BTreeSet<ServiceId>,
}

impl Fragment {
    /// Creates an empty fragment, optionally translating the addresses of nodes and instances to
    /// their WAN addresses.
    pub fn with_wan_translation(translate_wan: bool) -> Self {
        Self { translate_wan, ..Self::default() }
    }

    /// Adds a node. If several rows describe the same node, the newest wins.
    ///
    /// # Errors
    /// [`FragmentError`] if the fragment grows too large.
    pub fn put_node(&mut self, mut node: Node, indexes: RowIndexes) -> Result<(), FragmentError> {
        self.add_weight(ENTRY_WEIGHT + node.meta.iter().count() + node.tagged_addresses.len())?;
        if self.translate_wan {
            node.translate_to_wan();
        }
        let row = self.nodes.entry(node.name.clone()).or_default();
        let is_newest = row.node.as_ref().is_none_or(|(_, stored)| stored.modify <= indexes.modify);
        if is_newest {
            row.node = Some((node, indexes));
        }
        Ok(())
    }

    /// Marks a node as unreachable: the servers cannot reach it, but gossip has not declared it
    /// dead.
    pub fn mark_unreachable(&mut self, node: &NodeName) {
        self.nodes.entry(node.clone()).or_default().unreachable = true;
    }

    /// Sets [`Instance::never_healthy`] of an instance.
    pub fn mark_never_healthy(&mut self, node: &NodeName, id: ServiceId) {
        let row = self.nodes.entry(node.clone()).or_default();
        row.never_healthy.insert(id);
    }

    /// Adds an instance to a node.
    ///
    /// # Errors
    /// [`FragmentError`].
    pub fn put_instance(
        &mut self,
        node: &NodeName,
        mut service: Service,
        indexes: RowIndexes,
    ) -> Result<(), FragmentError> {
        self.add_weight(ENTRY_WEIGHT + service.tags.len() + service.meta.iter().count())?;
        if self.translate_wan {
            service.translate_to_wan();
        }
        let instances = &mut self.nodes.entry(node.clone()).or_default().instances;
        instances.insert(service.id.clone(), (service, indexes));
        Ok(())
    }

    /// Adds a check to a node. `owner` holds the service fields of the check's row, and is `None`
    /// if the row has no valid service name. A check with a service ID but no `owner` must be added
    /// after its instance, or it is skipped.
    ///
    /// # Errors
    /// [`FragmentError`].
    pub fn put_check(
        &mut self,
        node: &NodeName,
        check: Check,
        owner: Option<CheckOwner>,
        indexes: RowIndexes,
    ) -> Result<(), FragmentError> {
        let tag_count = owner.as_ref().map_or(0, |owner| owner.tags.len());
        self.add_weight(ENTRY_WEIGHT + tag_count)?;

        let row = self.nodes.entry(node.clone()).or_default();
        match (&check.service_id, owner) {
            (Some(id), Some(owner)) => {
                // A placeholder never overwrites a real instance, but a later `put_instance`
                // replaces the placeholder.
                row.instances.entry(id.clone()).or_insert_with(|| {
                    let mut service = Service::new(id.clone(), owner.name);
                    service.tags = owner.tags.into();
                    (service, RowIndexes::default())
                });
            }
            // No row so far describes the instance, and a placeholder would need a service name.
            // As a node check, the check would count for every other instance on the node.
            (Some(id), None) if !row.instances.contains_key(id) => return Ok(()),
            _ => {}
        }

        let entry = CheckEntry {
            // Rows do not carry the time of the last status change.
            since: Timestamp::default(),
            check,
            create_index: indexes.create,
            modify_index: indexes.modify,
        };
        row.checks.insert(entry.check.id.clone(), Arc::new(entry));
        Ok(())
    }

    /// Builds the catalog. `index` is the Raft index of the response.
    pub fn finish(self, index: Index) -> Catalog {
        let mut state = Catalog {
            indexes: TableIndexes {
                nodes: index,
                services: index,
                checks: index,
                // Rows do not say how often instances changed, but the Raft index advances whenever
                // they do, so it can serve as the counter.
                instance_changes: index.0,
                ..TableIndexes::default()
            },
            ..Catalog::default()
        };
        for (name, row) in self.nodes {
            row.insert_into(name, index, &mut state);
        }
        state
    }

    fn add_weight(&mut self, weight: usize) -> Result<(), FragmentError> {
        self.weight = self.weight.saturating_add(weight);
        if self.weight > MAX_WEIGHT {
            return Err(FragmentError);
        }
        Ok(())
    }
}

impl NodeRow {
    /// Adds the node, its instances and its checks to a catalog that does not contain it yet.
    fn insert_into(self, name: NodeName, index: Index, state: &mut Catalog) {
        let placeholder = || (Node::new(name, Address::None), RowIndexes::default());
        let (node, indexes) = self.node.unwrap_or_else(placeholder);
        state.totals.add_node(&node);

        // Group the checks first, because an instance is built together with its checks.
        let mut instance_checks: BTreeMap<ServiceId, Vec<Arc<CheckEntry>>> = BTreeMap::new();
        let mut all_checks = OrdSet::new();
        let mut node_checks = OrdSet::new();
        for entry in self.checks.into_values() {
            state.totals.add_check(&entry);
            all_checks.insert(ByCheckId(Arc::clone(&entry)));
            if let Some(id) = &entry.check.service_id {
                instance_checks.entry(id.clone()).or_default().push(entry);
            } else {
                node_checks.insert(ByCheckId(entry));
            }
        }

        let mut instances = OrdSet::new();
        for (id, (service, instance_indexes)) in self.instances {
            let instance = Arc::new(Instance {
                node: node.name.clone(),
                service: Arc::new(service),
                checks: instance_checks.remove(&id).unwrap_or_default().into(),
                never_healthy: self.never_healthy.contains(&id),
                create_index: instance_indexes.create,
                modify_index: instance_indexes.modify,
            });
            instances.insert(ById(Arc::clone(&instance)));
            index_by_service(instance, index, state);
        }

        if let Some(id) = node.id {
            state.ids.insert(id, node.name.clone());
        }
        if self.unreachable {
            state.totals.add_unreachable();
        }
        let check_summary =
            CheckSummary::from_checks(node_checks.iter().map(|ByCheckId(check)| check));
        // A slot is the cell in which DNS data is published. A fragment is never published to DNS.
        let unused_slot = Arc::default();
        let entry = NodeEntry {
            create_index: indexes.create,
            modify_index: indexes.modify,
            instances,
            checks: all_checks,
            check_summary,
            unreachable: self.unreachable,
            node_checks,
            ..NodeEntry::new(node, unused_slot, index)
        };
        let name = entry.node.name.clone();
        state.nodes.insert(name, Arc::new(entry));
    }
}

/// Adds an instance to the entry of its service, which is created if necessary.
fn index_by_service(instance: Arc<Instance>, index: Index, state: &mut Catalog) {
    state.totals.add_instance(&instance.service);
    let name = &instance.service.name;
    let shared_entry = state.services.entry(name.clone()).or_insert_with(|| {
        state.totals.add_service(name);
        let unused_slot = Arc::default();
        Arc::new(ServiceEntry::new(name.clone(), unused_slot, index))
    });

    let entry = Arc::make_mut(shared_entry);
    for tag in distinct_tags(&instance.service.tags) {
        let is_new_tag = entry.tags.add(Arc::clone(tag));
        if is_new_tag {
            state.totals.add_tag(tag);
        }
    }
    entry.instances.insert(ByNodeAndId(instance));
}

#[cfg(test)]
mod tests {
    use herald_types::{CheckType, Status};

    use super::*;

    fn critical_check(id: &str, service: Option<&str>) -> Check {
        Check {
            id: id.parse().unwrap(),
            name: id.into(),
            status: Status::Critical,
            notes: "".into(),
            output: "".into(),
            service_id: service.map(|service| service.parse().unwrap()),
            check_type: CheckType::Ttl,
            definition: None,
            passthrough: None,
        }
    }

    #[test]
    fn check_of_a_service_without_a_valid_name_is_skipped() {
        let node: NodeName = "n1".parse().unwrap();
        let mut fragment = Fragment::default();
        for check in [critical_check("disk", None), critical_check("alive", Some("web"))] {
            fragment.put_check(&node, check, None, RowIndexes::default()).unwrap();
        }

        let catalog = fragment.finish(Index(1));

        let checks = catalog.node(&node).unwrap().checks();
        let ids: Vec<&str> = checks.map(|entry| entry.check.id.as_str()).collect();
        assert_eq!(ids, ["disk"]);
    }
}
