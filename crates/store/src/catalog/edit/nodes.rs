//! Nodes: added, replaced, renamed, removed.

use std::sync::Arc;

use herald_types::{Index, Node, NodeName};

use super::{Broken, Edit, NodeEvent, Touch};
use crate::catalog::instance::Instance;
use crate::catalog::keyed::{AddressEntry, ById};
use crate::catalog::keys::WatchKey;
use crate::catalog::slot::Slot;
use crate::catalog::state::{Catalog, NodeEntry};
use crate::catalog::transition::{Transition, Versions};
use crate::catalog::view::NodeView;

impl Edit<'_> {
    /// Adds a node that is not there.
    pub(in crate::catalog) fn add_node(&mut self, node: Node) {
        let name = node.name.clone();
        self.insert_node(None, NodeEntry::new(node, self.slot_of(&name), self.index));
        self.changes.keys.push(WatchKey::NodeChecks(name));
    }

    /// Replaces a stored node of the same name, unless it is equal.
    pub(in crate::catalog) fn replace_node(&mut self, node: Node) -> Result<(), Broken> {
        let name = node.name.clone();
        let entry = self.node(&name)?;
        if *entry.node == node {
            return Ok(());
        }
        let (before, mut entry) = (Arc::clone(&entry.node), NodeEntry::clone(entry));
        self.unlist_node(&entry.node);
        entry.set_node(node, self.index);
        let hosted: Vec<_> = entry.instances().cloned().collect();
        self.insert_node(Some(&before), entry);
        for instance in hosted {
            self.touch_service(&instance.service.name, Touch::instances(false))?;
            self.mark(&instance);
        }
        Ok(())
    }

    /// Gives a stored node another name (or another spelling of it); all that runs on it stays.
    pub(in crate::catalog) fn rename_node(
        &mut self,
        old: &NodeName,
        node: Node,
    ) -> Result<(), Broken> {
        let mut entry = NodeEntry::clone(self.node(old)?);
        let (before, has_checks) = (Arc::clone(&entry.node), !entry.checks.is_empty());
        let (name, other_name) = (node.name.clone(), node.name != *old);
        self.state.nodes.remove(old);
        self.unlist_node(&entry.node);
        if other_name {
            self.leave_name(old);
            entry.slot = self.slot_of(&name);
        }
        if other_name || has_checks {
            entry.checks_index = self.index;
            let checks = WatchKey::NodeChecks(name.clone());
            self.changes.keys.push(checks);
        }
        if has_checks {
            self.touch_check_table();
        }
        self.changes.events.push(NodeEvent::Renamed {
            from: old.clone(),
            to: name.clone(),
        });
        entry.set_node(node, self.index);
        let hosted: Vec<_> = entry.instances().cloned().collect();
        let moved: Vec<_> = hosted.iter().map(|old| renamed(old, &name)).collect();
        entry.instances = moved.iter().cloned().map(ById).collect();
        self.insert_node(Some(&before), entry);
        for (old, new) in hosted.iter().zip(&moved) {
            let touch = Touch::instances(!old.checks.is_empty());
            self.exchange(Some(old), Some(new), touch)?;
        }
        Ok(())
    }

    /// Removes a node with everything on it.
    pub(in crate::catalog) fn remove_node(&mut self, name: &NodeName) -> Result<(), Broken> {
        let entry = Arc::clone(self.node(name)?);
        for instance in entry.instances() {
            self.remove_instance(&entry.node.name, &instance.service.id)?;
        }
        // Those of the instances have gone with them.
        for check in entry.node_checks() {
            self.state.tally.count_check(check, false);
            // The member has left. Other checks go untold: a maintenance does not end here.
            if check.check.is_serf_health() {
                let versions = Versions::new(Some(check), None);
                self.record(Transition::Check(entry.node.name.clone(), None, versions));
            }
        }
        self.record(Transition::Node(Versions::new(Some(&entry.node), None)));
        if entry.doubted {
            self.state.tally.count_doubted(false);
        }
        if !entry.checks.is_empty() {
            self.touch_check_table();
        }
        self.state.nodes.remove(name);
        self.unlist_node(&entry.node);
        self.leave_name(&entry.node.name);
        self.changes.events.push(NodeEvent::Removed(name.clone()));
        Ok(())
    }

    /// Says whether a stored node is doubted. Only reads of health may see a difference.
    pub(in crate::catalog) fn doubt_node(
        &mut self,
        name: &NodeName,
        doubted: bool,
    ) -> Result<(), Broken> {
        if self.node(name)?.doubted == doubted {
            return Ok(());
        }
        self.state.tally.count_doubted(doubted);
        let entry = self.node_mut(name)?;
        entry.doubted = doubted;
        let hosted: Vec<_> = entry.instances().cloned().collect();
        // A doubt also ends when the node has failed, which the history has told.
        if !entry.has_failed() {
            let transition = Transition::Doubt(entry.node.name.clone(), doubted);
            self.record(transition);
        }
        for instance in hosted {
            self.touch_service(&instance.service.name, Touch::HEALTH)?;
            self.mark(&instance);
        }
        Ok(())
    }

    /// Gives the slot that readers know for a name, or a new one.
    fn slot_of(&self, name: &NodeName) -> Arc<Slot<NodeView>> {
        let known = self.published.nodes.get(name);
        known.map_or_else(Arc::default, |entry| Arc::clone(&entry.slot))
    }

    fn insert_node(&mut self, before: Option<&Arc<Node>>, entry: NodeEntry) {
        let node = Arc::clone(&entry.node);
        self.record(Transition::Node(Versions::new(before, Some(&node))));
        self.state.list_node(&node);
        // An equal key in another spelling would stay.
        self.state.nodes.remove(&node.name);
        self.state.nodes.insert(node.name.clone(), Arc::new(entry));
        self.touch_node(&node.name);
    }

    /// Counts a node no more, and removes what leads to it: its id, address and name's end.
    fn unlist_node(&mut self, node: &Node) {
        self.state.tally.count_node(node, false);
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

    fn leave_name(&mut self, name: &NodeName) {
        self.state.tables.node_extinction = self.index;
        self.touch_node(name);
        self.changes.keys.push(WatchKey::NodeChecks(name.clone()));
    }
}

impl NodeEntry {
    fn set_node(&mut self, node: Node, index: Index) {
        (self.modify_index, self.services_index) = (index, index);
        self.view = Arc::new(NodeView::new(&node));
        self.node = Arc::new(node);
    }
}

impl Catalog {
    /// Counts a node, and adds what leads to it: its id, address and name's end.
    pub(in crate::catalog) fn list_node(&mut self, node: &Node) {
        self.tally.count_node(node, true);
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

fn renamed(old: &Instance, node: &NodeName) -> Arc<Instance> {
    Arc::new(Instance {
        node: node.clone(),
        ..old.clone()
    })
}

/// A name with dots, in ASCII lower case, from its end to its start.
fn reversed_if_dotted(name: &NodeName) -> Option<Box<[u8]>> {
    let mut folded = name.folded();
    folded.reverse();
    folded.contains(&b'.').then_some(folded)
}
