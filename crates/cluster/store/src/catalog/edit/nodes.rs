//! Adding, replacing, renaming and removing nodes.
//!
//! The `touch_*` methods advance the Raft indexes of the reads that a change affects, or record
//! which blocking queries to wake. `Affects` says which reads of a service see the change.
//! `mark_dirty` records that an instance's DNS data must be rebuilt.

use std::sync::Arc;

use herald_types::{Index, Node, NodeName};

use super::{Affects, EditResult, Editor, NodeEvent};
use crate::catalog::instance::Instance;
use crate::catalog::keyed::{AddressEntry, ById};
use crate::catalog::keys::WatchKey;
use crate::catalog::slot::Slot;
use crate::catalog::state::{Catalog, NodeEntry};
use crate::catalog::transition::{Transition, Versions};
use crate::catalog::view::NodeView;

impl Editor<'_> {
    /// Adds a node that does not exist yet.
    pub(crate) fn add_node(&mut self, node: Node) {
        let name = node.name.clone();
        let mut entry = NodeEntry::new(node, self.node_slot(&name), self.index);
        entry.create_index = self.create_index();
        self.insert_node(None, entry);
        // Reads of the node's checks get a new Raft index too: until now they returned the index
        // that all missing nodes share.
        self.touch_key(WatchKey::NodeChecks(name));
    }

    /// Replaces a stored node of the same name, unless it is equal.
    pub(crate) fn replace_node(&mut self, node: Node) -> EditResult {
        let name = node.name.clone();
        let old_entry = self.node(&name)?;
        // Every registration includes its node, and an unchanged node must not wake blocking
        // queries.
        if *old_entry.node == node {
            return Ok(());
        }

        let old_node = Arc::clone(&old_entry.node);
        let mut entry = NodeEntry::clone(old_entry);
        self.unindex_node(&entry.node);

        // Instances without an address of their own move with the node. Wake the readers of their
        // checks, for the reason given in `put_instance`.
        let has_moved = old_node.address != node.address;
        let affects_checks = |instance: &Instance| has_moved && !instance.checks.is_empty();
        entry.set_node(node, self.index);
        let node_instances: Vec<_> = entry.instances().cloned().collect();
        if node_instances.iter().any(|instance| affects_checks(instance)) {
            entry.checks_index = self.index;
            self.touch_check_keys(&name);
        }
        self.insert_node(Some(&old_node), entry);

        // Reads of a service include the node's fields. Also, the DNS view of an instance (the data
        // from which its answers are built) points to the DNS view of its node.
        for instance in node_instances {
            let affects = Affects::instances(affects_checks(&instance));
            self.touch_service(&instance.service.name, affects)?;
            self.mark_dirty(&instance);
        }
        Ok(())
    }

    /// Renames a node, or changes the letter case of its name. Its instances and checks are
    /// retained.
    pub(crate) fn rename_node(&mut self, old: &NodeName, node: Node) -> EditResult {
        let mut entry = NodeEntry::clone(self.node(old)?);
        let old_node = Arc::clone(&entry.node);
        let has_checks = !entry.checks.is_empty();
        let name = node.name.clone();
        // Names compare case-insensitively, so this is false for a change of case alone.
        let name_changed = name != *old;

        self.state.nodes.remove(old);
        self.unindex_node(&entry.node);
        // The slot is the cell that holds the node's DNS view. A change of case alone keeps it,
        // because slots are keyed by the lowercase name.
        if name_changed {
            self.retire_name(old);
            entry.slot = self.node_slot(&name);
        }

        // Reads of checks include the node's name. A new name gets a new index even without checks,
        // as in `add_node`.
        if name_changed || has_checks {
            entry.checks_index = self.index;
            self.touch_key(WatchKey::NodeChecks(name.clone()));
        }
        if has_checks {
            self.touch_check_table();
        }
        self.changes.events.push(NodeEvent::Renamed { from: old.clone(), to: name.clone() });
        entry.set_node(node, self.index);

        // Instances store their node's name, which is also part of their key in the service.
        let old_instances: Vec<_> = entry.instances().cloned().collect();
        let renamed_instances: Vec<_> =
            old_instances.iter().map(|instance| with_node_name(instance, &name)).collect();
        entry.instances = renamed_instances.iter().cloned().map(ById).collect();
        self.insert_node(Some(&old_node), entry);
        for (before, after) in old_instances.iter().zip(&renamed_instances) {
            let affects = Affects::instances(!before.checks.is_empty());
            self.replace_in_service(Some(before), Some(after), affects)?;
        }
        Ok(())
    }

    /// Removes a node with everything on it.
    pub(crate) fn remove_node(&mut self, name: &NodeName) -> EditResult {
        // Hold on to the old entry, because the removals below modify the stored one.
        let entry = Arc::clone(self.node(name)?);
        for instance in entry.instances() {
            self.remove_instance(&entry.node.name, &instance.service.id)?;
        }

        // The checks of the instances were removed with them.
        for check in entry.node_checks() {
            self.state.totals.remove_check(check);
            // Record the removal of `serfHealth`, which the catalog's change history shows as the
            // member leaving. The removal of other checks is not recorded, because it would look
            // like the end of a maintenance.
            if check.check.is_serf_health() {
                let versions = Versions::new(Some(check), None);
                self.record(Transition::Check(entry.node.name.clone(), None, versions));
            }
        }

        self.record(Transition::Node(Versions::new(Some(&entry.node), None)));
        if entry.unreachable {
            self.state.totals.remove_unreachable();
        }
        if !entry.checks.is_empty() {
            self.touch_check_table();
        }

        self.state.nodes.remove(name);
        self.unindex_node(&entry.node);
        self.retire_name(&entry.node.name);
        self.changes.events.push(NodeEvent::Removed(name.clone()));
        Ok(())
    }

    /// Sets or clears the unreachable mark of an existing node. The mark means that the servers
    /// cannot reach the node although gossip has not declared it dead. Of the API's reads, only
    /// health reads are affected.
    pub(crate) fn set_unreachable(&mut self, name: &NodeName, unreachable: bool) -> EditResult {
        if self.node(name)?.unreachable == unreachable {
            return Ok(());
        }

        if unreachable {
            self.state.totals.add_unreachable();
        } else {
            self.state.totals.remove_unreachable();
        }
        let entry = self.node_mut(name)?;
        entry.unreachable = unreachable;
        let node_instances: Vec<_> = entry.instances().cloned().collect();

        // The mark is also cleared when the node fails. The change history already shows that
        // failure, and must not then show the node as reachable.
        if !entry.has_failed() {
            let transition = Transition::Unreachable(entry.node.name.clone(), unreachable);
            self.record(transition);
        }

        for instance in node_instances {
            self.touch_service(&instance.service.name, Affects::HEALTH)?;
            self.mark_dirty(&instance);
        }
        Ok(())
    }

    /// Returns the published slot of a name, or a new slot. A slot is the cell that holds the
    /// node's DNS view.
    fn node_slot(&self, name: &NodeName) -> Arc<Slot<NodeView>> {
        let published_entry = self.published.nodes.get(name);
        published_entry.map_or_else(Arc::default, |entry| Arc::clone(&entry.slot))
    }

    /// Stores `entry`, adds it to the lookup tables, and records the change. `before` is the node
    /// that it replaces, if any.
    fn insert_node(&mut self, before: Option<&Arc<Node>>, entry: NodeEntry) {
        let node = Arc::clone(&entry.node);
        self.record(Transition::Node(Versions::new(before, Some(&node))));
        self.state.index_node(&node);
        self.log_address(&node.address);
        // Remove first, or the map would keep the old spelling of the key.
        self.state.nodes.remove(&node.name);
        self.state.nodes.insert(node.name.clone(), Arc::new(entry));
        self.touch_node(&node.name);
    }

    /// Removes a node from the totals and from the lookup tables by ID, address and name suffix.
    fn unindex_node(&mut self, node: &Node) {
        self.state.totals.remove_node(node);
        self.log_address(&node.address);
        if let Some(id) = node.id {
            self.state.ids.remove(&id);
        }
        if let Some(ip) = node.address.ip() {
            let owner = AddressEntry::new(ip, node.name.clone());
            self.state.node_addresses.remove(&owner);
        }
        if let Some(reversed) = reversed_if_dotted(&node.name) {
            self.state.dotted_nodes.remove(&reversed);
        }
    }

    /// Records that no node has this name any more, after a removal or a rename.
    fn retire_name(&mut self, name: &NodeName) {
        self.state.indexes.node_extinction = self.index;
        self.touch_node(name);
        self.touch_key(WatchKey::NodeChecks(name.clone()));
    }
}

impl NodeEntry {
    fn set_node(&mut self, node: Node, index: Index) {
        self.modify_index = index;
        self.services_index = index;
        self.view = Arc::new(NodeView::new(&node));
        self.node = Arc::new(node);
    }
}

impl Catalog {
    /// Adds a node to the totals and to the lookup tables by ID, address and name suffix.
    pub(in crate::catalog) fn index_node(&mut self, node: &Node) {
        self.totals.add_node(node);
        if let Some(id) = node.id {
            self.ids.insert(id, node.name.clone());
        }
        if let Some(ip) = node.address.ip() {
            let owner = AddressEntry::new(ip, node.name.clone());
            self.node_addresses.insert(owner);
        }
        if let Some(reversed) = reversed_if_dotted(&node.name) {
            self.dotted_nodes.insert(reversed);
        }
    }
}

fn with_node_name(old: &Instance, node: &NodeName) -> Arc<Instance> {
    Arc::new(Instance { node: node.clone(), ..old.clone() })
}

/// Returns the name reversed and in ASCII lower case, if it contains a dot. Reversed names with a
/// common suffix sort next to each other.
fn reversed_if_dotted(name: &NodeName) -> Option<Box<[u8]>> {
    let mut folded = name.folded();
    folded.reverse();
    folded.contains(&b'.').then_some(folded)
}
