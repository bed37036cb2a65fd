//! Changes the state entry by entry, and keeps everything that refers to an entry in line: the sets
//! of nodes and services, the address and tag indexes, the indexes of what was changed.
//!
//! Owns the invariants of `state`; `apply` decides what a command means.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use herald_types::{CheckId, Index, NodeName, ServiceId, ServiceName, Timestamp};

use super::instance::Instance;
use super::keys::WatchKey;
use super::state::{Catalog, NodeEntry, ServiceEntry};
use super::transition::Transition;

mod checks;
mod instances;
mod nodes;

pub(super) use crate::change::Broken;

/// What a batch has touched: nothing outside of it differs from the published state.
#[derive(Debug, Default)]
pub struct Changes {
    /// Events of the last operation, to which the other tables have yet to react.
    pub(crate) events: Vec<NodeEvent>,
    /// Time of the command in hand, if it has one.
    pub(crate) time: Timestamp,
    /// Changes of the last operation that the history has yet to take.
    pub(crate) transitions: Vec<Transition>,
    /// Reads that may see something new, some of them several times.
    pub(crate) keys: Vec<WatchKey>,
    pub(crate) marks: Marks,
}

/// The nodes and instances that DNS may see differently.
#[derive(Debug, Default)]
pub(crate) struct Marks {
    /// Nodes added, changed or removed.
    pub(crate) nodes: BTreeSet<NodeName>,
    /// Instances by service, as node and id.
    pub(crate) instances: BTreeMap<ServiceName, BTreeSet<(NodeName, ServiceId)>>,
}

impl Marks {
    pub(crate) fn extend(&mut self, other: Self) {
        self.nodes.extend(other.nodes);
        for (service, owners) in other.instances {
            self.instances.entry(service).or_default().extend(owners);
        }
    }
}

/// A change of a node that other tables follow.
#[derive(Debug)]
pub(crate) enum NodeEvent {
    Removed(NodeName),
    /// The node has another name, or another spelling of it.
    Renamed {
        from: NodeName,
        to: NodeName,
    },
    /// A check of the node has turned critical, or was removed.
    CheckLost(NodeName, CheckId),
}

/// Changes `state` at `index`.
#[derive(Debug)]
pub(super) struct Edit<'a> {
    pub(super) state: &'a mut Catalog,
    /// What readers see: a name that they know keeps its slot.
    pub(super) published: &'a Catalog,
    pub(super) changes: &'a mut Changes,
    pub(super) index: Index,
}

/// Which reads of a service see a change; those of its health see every one.
#[derive(Clone, Copy, Debug)]
struct Touch {
    instances: bool,
    checks: bool,
}

impl Edit<'_> {
    fn node(&self, name: &NodeName) -> Result<&Arc<NodeEntry>, Broken> {
        let entry = self.state.nodes.get(name);
        entry.ok_or(Broken("a node that should exist does not"))
    }

    fn node_mut(&mut self, name: &NodeName) -> Result<&mut NodeEntry, Broken> {
        let entry = self.state.nodes.get_mut(name).map(Arc::make_mut);
        entry.ok_or(Broken("a node that should exist does not"))
    }

    fn touch_node(&mut self, name: &NodeName) {
        self.state.tables.nodes = self.index;
        self.changes.marks.nodes.insert(name.clone());
        self.changes.keys.push(WatchKey::Nodes);
        self.changes.keys.push(WatchKey::NodeServices(name.clone()));
    }

    /// An instance on a node changes, and the looks of its checks if `checks`.
    fn touch_host(&mut self, node: &NodeName, checks: bool) -> Result<&mut NodeEntry, Broken> {
        let (index, keys) = (self.index, &mut self.changes.keys);
        keys.push(WatchKey::NodeServices(node.clone()));
        if checks {
            self.touch_check_keys(node);
        }
        let entry = self.node_mut(node)?;
        entry.services_index = index;
        if checks {
            entry.checks_index = index;
        }
        Ok(entry)
    }

    fn touch_check_keys(&mut self, node: &NodeName) {
        self.changes.keys.push(WatchKey::NodeChecks(node.clone()));
        self.touch_check_table();
    }

    fn lose_check(&mut self, node: &NodeName, id: &CheckId) {
        let event = NodeEvent::CheckLost(node.clone(), id.clone());
        self.changes.events.push(event);
    }

    /// Tells the history of a change, unless the command has no time.
    fn record(&mut self, transition: Transition) {
        if self.changes.time.known().is_some() {
            self.changes.transitions.push(transition);
        }
    }

    fn touch_check_table(&mut self) {
        self.state.tables.checks = self.index;
        self.changes.keys.push(WatchKey::Checks);
    }

    fn touch_service(&mut self, name: &ServiceName, touch: Touch) -> Result<(), Broken> {
        let entry = self.state.services.get_mut(name).map(Arc::make_mut);
        let entry = entry.ok_or(Broken("a service that should exist does not"))?;
        entry.touch(self.index, touch);
        self.announce(name, touch);
        Ok(())
    }

    /// Notes the long polls that a change of a service wakes.
    fn announce(&mut self, name: &ServiceName, touch: Touch) {
        let keys = &mut self.changes.keys;
        keys.push(WatchKey::ServiceHealth(name.clone()));
        if touch.instances {
            keys.push(WatchKey::ServiceInstances(name.clone()));
        }
        if touch.checks {
            keys.push(WatchKey::ServiceChecks(name.clone()));
        }
    }

    /// Notes that DNS may see an instance differently.
    fn mark(&mut self, instance: &Instance) {
        let owners = self
            .changes
            .marks
            .instances
            .entry(instance.service.name.clone());
        let owner = (instance.node.clone(), instance.service.id.clone());
        owners.or_default().insert(owner);
    }
}

impl Touch {
    const CHECKS: Self = Self {
        instances: false,
        checks: true,
    };
    const HEALTH: Self = Self {
        instances: false,
        checks: false,
    };

    /// A change of instances, which reads of their checks see too if `checks`.
    fn instances(checks: bool) -> Self {
        Self {
            instances: true,
            checks,
        }
    }
}

impl ServiceEntry {
    fn touch(&mut self, index: Index, touch: Touch) {
        self.health_index = index;
        if touch.instances {
            self.instances_index = index;
        }
        if touch.checks {
            self.checks_index = index;
        }
    }
}
