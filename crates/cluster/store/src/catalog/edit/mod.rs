//! Changes the catalog one entry at a time and keeps everything derived from it consistent: the
//! node and service sets, the lookup tables for addresses and tags, and the Raft indexes of the
//! last changes.
//!
//! This module maintains the invariants of the module `state`; the module `apply` decides what a
//! command means.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use herald_types::{Address, CheckId, Index, NodeName, ServiceId, ServiceName, Timestamp};

use super::instance::Instance;
use super::keys::WatchKey;
use super::state::{Catalog, NodeEntry, ServiceEntry};
use super::transition::Transition;
use crate::delta::{Change, InstanceName};

mod checks;
mod instances;
mod nodes;

pub(super) use crate::change::InvariantViolation;

/// The result of an edit, which only fails if the catalog is inconsistent.
type EditResult<T = ()> = Result<T, InvariantViolation>;

/// What a batch of commands has touched. Whatever is not listed here is the same as in the
/// published state, which readers see.
#[derive(Debug, Default)]
pub struct Changes {
    /// Events of the last operation, which the other tables have yet to react to.
    pub(crate) events: Vec<NodeEvent>,
    /// The timestamp of the current command, if it has one.
    pub(crate) time: Timestamp,
    /// During an import, the create index that the new entries had in their original cluster.
    /// Otherwise `None`.
    pub(crate) created: Option<Index>,
    /// Changes of the last operation that have yet to be recorded in the store's change history.
    pub(crate) transitions: Vec<Transition>,
    /// The keys of the blocking queries whose results may have changed, possibly with duplicates.
    pub(crate) watch_keys: Vec<WatchKey>,
    pub(crate) dirty: DirtySet,
    /// What the current command adds to the change log.
    pub(crate) logged: Vec<Change>,
}

/// Identifies a service instance by its node and its ID.
pub(crate) type InstanceKey = (NodeName, ServiceId);

/// The nodes and instances whose DNS views (the data from which answers are built) may have
/// changed.
#[derive(Debug, Default)]
pub(crate) struct DirtySet {
    /// Nodes added, changed or removed.
    pub(crate) nodes: BTreeSet<NodeName>,
    /// The changed instances of each service, identified by node name and instance ID.
    pub(crate) instances: BTreeMap<ServiceName, BTreeSet<InstanceKey>>,
}

impl DirtySet {
    /// Marks a service as dirty, and returns the set of its dirty instances.
    pub(crate) fn mark_service(&mut self, name: ServiceName) -> &mut BTreeSet<InstanceKey> {
        self.instances.entry(name).or_default()
    }

    pub(crate) fn extend(&mut self, other: Self) {
        self.nodes.extend(other.nodes);
        for (service, instance_keys) in other.instances {
            self.mark_service(service).extend(instance_keys);
        }
    }
}

/// A change of a node that other tables react to.
#[derive(Debug)]
pub(crate) enum NodeEvent {
    Removed(NodeName),
    /// The node's name changed, possibly only in letter case.
    Renamed {
        from: NodeName,
        to: NodeName,
    },
    /// A check of the node has turned critical, or was removed.
    CheckLost(NodeName, CheckId),
}

/// Edits the catalog at one log index.
#[derive(Debug)]
pub(super) struct Editor<'a> {
    pub(super) state: &'a mut Catalog,
    /// The catalog that readers see. If a node or service is removed and added again before the
    /// next publication, it gets its slot back from here. A slot is the cell in which a DNS view is
    /// published.
    pub(super) published: &'a Catalog,
    pub(super) changes: &'a mut Changes,
    /// The Raft index of the command that is being applied.
    pub(super) index: Index,
}

/// Which reads of a service see a change: reads of its instances, of its checks, or both. Health
/// reads see every change.
#[derive(Clone, Copy, Debug)]
struct Affects {
    instances: bool,
    checks: bool,
}

impl Editor<'_> {
    /// Returns the create index of an entry that is added now.
    fn create_index(&self) -> Index {
        self.changes.created.unwrap_or(self.index)
    }

    fn node(&self, name: &NodeName) -> EditResult<&Arc<NodeEntry>> {
        let entry = self.state.nodes.get(name);
        entry.ok_or(InvariantViolation("an expected node is missing"))
    }

    fn node_mut(&mut self, name: &NodeName) -> EditResult<&mut NodeEntry> {
        let entry = self.state.nodes.get_mut(name).map(Arc::make_mut);
        entry.ok_or(InvariantViolation("an expected node is missing"))
    }

    /// Records that the blocking queries on `key` may have to be woken.
    fn touch_key(&mut self, key: WatchKey) {
        self.changes.watch_keys.push(key);
    }

    /// Records that a node was added, changed or removed.
    fn touch_node(&mut self, name: &NodeName) {
        self.state.indexes.nodes = self.index;
        self.changes.dirty.nodes.insert(name.clone());
        self.changes.logged.push(Change::Node(name.clone()));
        self.touch_key(WatchKey::Nodes);
        self.touch_key(WatchKey::NodeServices(name.clone()));
    }

    /// Records that an instance on `node` changed, and returns the node's entry. `affects_checks`
    /// says whether reads of the node's checks see the change too.
    fn touch_node_services(
        &mut self,
        node: &NodeName,
        affects_checks: bool,
    ) -> EditResult<&mut NodeEntry> {
        let index = self.index;
        self.touch_key(WatchKey::NodeServices(node.clone()));
        if affects_checks {
            self.touch_check_keys(node);
        }
        let entry = self.node_mut(node)?;
        entry.services_index = index;
        if affects_checks {
            entry.checks_index = index;
        }
        Ok(entry)
    }

    /// Records that a check on `node` changed. The caller must advance the node's `checks_index`.
    fn touch_check_keys(&mut self, node: &NodeName) {
        self.touch_key(WatchKey::NodeChecks(node.clone()));
        self.touch_check_table();
    }

    fn emit_check_lost(&mut self, node: &NodeName, id: &CheckId) {
        let event = NodeEvent::CheckLost(node.clone(), id.clone());
        self.changes.events.push(event);
    }

    /// Records a change for the history, if the command has a timestamp.
    fn record(&mut self, transition: Transition) {
        if self.changes.time.known().is_some() {
            self.changes.transitions.push(transition);
        }
    }

    fn touch_check_table(&mut self) {
        self.state.indexes.checks = self.index;
        self.touch_key(WatchKey::Checks);
    }

    /// Advances the Raft indexes of the affected reads of a service, and records their watch keys.
    fn touch_service(&mut self, name: &ServiceName, affects: Affects) -> EditResult {
        let Some(entry) = self.state.services.get_mut(name) else {
            return Err(InvariantViolation("an expected service is missing"));
        };
        Arc::make_mut(entry).touch(self.index, affects);
        self.add_watch_keys(name, affects);
        Ok(())
    }

    /// Records the watch keys that a change of a service wakes.
    fn add_watch_keys(&mut self, name: &ServiceName, affects: Affects) {
        let keys = &mut self.changes.watch_keys;
        keys.push(WatchKey::ServiceHealth(name.clone()));
        if affects.instances {
            keys.push(WatchKey::ServiceInstances(name.clone()));
        }
        if affects.checks {
            keys.push(WatchKey::ServiceChecks(name.clone()));
        }
    }

    /// Records for the change log that an instance, or anything that affects its health, changed.
    fn log_instance(&mut self, instance: &Instance) {
        self.changes.logged.push(Change::Instance(InstanceName::of(instance)));
    }

    /// Records for the change log that a node or an instance has got or lost `address`.
    fn log_address(&mut self, address: &Address) {
        if let Some(ip) = address.ip() {
            self.changes.logged.push(Change::Address(ip.to_canonical()));
        }
    }

    /// Marks the DNS view of an instance as out of date, and logs its change.
    fn mark_dirty(&mut self, instance: &Instance) {
        self.log_instance(instance);
        let name = instance.service.name.clone();
        let instance_key = (instance.node.clone(), instance.service.id.clone());
        self.changes.dirty.mark_service(name).insert(instance_key);
    }
}

impl Affects {
    const ALL: Self = Self { instances: true, checks: true };
    const CHECKS: Self = Self { instances: false, checks: true };
    /// A change that only health reads see, such as a new status of a node check.
    const HEALTH: Self = Self { instances: false, checks: false };

    /// A change of instances. Reads of their checks see it too if `checks` is set.
    fn instances(checks: bool) -> Self {
        Self { instances: true, checks }
    }
}

impl ServiceEntry {
    fn touch(&mut self, index: Index, affects: Affects) {
        self.health_index = index;
        if affects.instances {
            self.instances_index = index;
        }
        if affects.checks {
            self.checks_index = index;
        }
    }
}
