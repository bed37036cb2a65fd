//! An immutable state of the catalog, as the API reads it. Cloning is O(1).
//!
//! This module defines the data structures and their reads; the module `edit` changes them and
//! keeps them consistent. An index in this file is a Raft log index.
//!
//! **Invariant**: an instance is in its node's set and in its service's set, as the same `Arc`.
//! Likewise, an instance's check is in the instance's list and in its node's set.
//!
//! **Invariant**: every service has at least one instance.
//!
//! **Invariant**: instances refer to their node by name, so changing a node does not rewrite its
//! instances.

use std::net::IpAddr;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};

use herald_types::{
    CheckId, Index, Node, NodeId, NodeName, PassthroughFields, SERF_HEALTH, Service, ServiceId,
    ServiceName, Status,
};

use super::instance::{CheckEntry, CheckSummary, Instance};
use super::keyed::{AddressEntry, ByCheckId, ById, ByNodeAndId, Multiset, lower_bound};
use super::keys::WatchKey;
use super::operation::{Deregistration, Registration};
use super::routing::{Member, Routing};
use super::service_view::ServiceView;
use super::size;
use super::slot::Slot;
use super::totals::Totals;
use super::view::{Eligibility, Exclusion, Health, NodeView, instance_view};

/// The catalog at one log index.
#[derive(Clone, Debug, Default)]
pub struct Catalog {
    pub(super) indexes: TableIndexes,
    pub(super) totals: Totals,
    pub(super) nodes: OrdMap<NodeName, Arc<NodeEntry>>,
    pub(super) ids: OrdMap<NodeId, NodeName>,
    pub(super) services: OrdMap<ServiceName, Arc<ServiceEntry>>,
    /// Nodes by IP address.
    pub(super) node_addresses: OrdSet<AddressEntry<NodeName>>,
    /// Services by the addresses of those instances that have an address of their own.
    pub(super) service_addresses: Multiset<AddressEntry<ServiceName>>,
    /// Tags in use, in ASCII lower case, counted once per service and spelling.
    pub(super) tags: Multiset<Arc<str>>,
    /// Node names that contain dots, in ASCII lower case and reversed, so that names with a common
    /// suffix are adjacent.
    pub(super) dotted_nodes: OrdSet<Box<[u8]>>,
}

/// The index of the last change of each table (nodes, services and checks) as a whole.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct TableIndexes {
    pub(super) nodes: Index,
    pub(super) services: Index,
    pub(super) checks: Index,
    /// The last index at which a node was removed or renamed.
    pub(super) node_extinction: Index,
    /// The last index at which a service lost its last instance.
    pub(super) service_extinction: Index,
    /// The number of log indexes at which service instances changed.
    pub(super) instance_changes: u64,
}

/// A node and everything on it.
#[derive(Clone, Debug)]
pub struct NodeEntry {
    /// The node.
    pub node: Arc<Node>,
    /// Index that created the node.
    pub create_index: Index,
    /// Index that last changed the node itself.
    pub modify_index: Index,
    /// Index that last changed the node or one of its instances.
    pub(super) services_index: Index,
    /// Index that last changed what a read of the node's checks returns.
    pub(super) checks_index: Index,
    pub(super) instances: OrdSet<ById>,
    /// All checks: the node's own and those of its instances.
    pub(super) checks: OrdSet<ByCheckId>,
    /// The node's own checks, which belong to no instance.
    pub(super) node_checks: OrdSet<ByCheckId>,
    /// The combined status of the node's own checks.
    pub(super) check_summary: CheckSummary,
    /// Whether the node's agent is unreachable although gossip has not declared it dead. DNS
    /// answers include an instance on such a node only if its service has no other instance to
    /// offer.
    pub unreachable: bool,
    /// The node's data, prepared for DNS answers.
    pub(super) view: Arc<NodeView>,
    /// The cell in which `view` is published to DNS workers.
    pub(super) slot: Arc<Slot<NodeView>>,
}

impl NodeEntry {
    /// Combines one of this node's instances with the node's view and health, for routing.
    pub(super) fn member<'a>(&'a self, instance: &'a Instance) -> Member<'a> {
        let summary = self.check_summary.combine(CheckSummary::from_checks(&instance.checks));
        Member { instance, node: &self.view, is_unreachable: self.unreachable, summary }
    }

    /// Estimates the bytes of the node itself, or of one service or check on it. The
    /// `Deregistration` only says which of these is meant; nothing is removed. Returns 0 for a
    /// missing entry.
    pub fn entry_bytes(&self, entry: &Deregistration) -> u64 {
        let instance_bytes = |instance: &Arc<Instance>| {
            let tag_bytes: u64 = instance.service.tags.iter().map(|tag| tag.len() as u64).sum();
            size::of_instance(&instance.service) + tag_bytes
        };
        // A read of a check also returns the tags of its service, so count those too.
        let check_bytes = |stored: &Arc<CheckEntry>| {
            size::of_check(&stored.check) + self.owner_of(stored).map_or(0, instance_bytes)
        };
        match entry {
            Deregistration::Node(_) => size::of_node(&self.node),
            Deregistration::Service(_, id) => self.instance(id).map_or(0, instance_bytes),
            Deregistration::Check(_, id) => self.check(id).map_or(0, check_bytes),
        }
    }

    /// Returns by how many bytes the entries of `registration` exceed the entries that they
    /// replace. A new check counts only as far as it exceeds `free_bytes`, so that a full catalog
    /// can still accept a maintenance check.
    pub fn growth(&self, registration: &Registration, free_bytes: u64) -> u64 {
        let mut old_bytes: u64 = 0;
        let mut new_bytes: u64 = 0;
        if !registration.skip_node_update {
            old_bytes += size::of_node(&self.node);
            new_bytes += size::of_node(&registration.node);
        }
        // A new instance is skipped: only replacements are compared here.
        if let Some(service) = &registration.service
            && let Some(stored) = self.instance(&service.id)
        {
            old_bytes += size::of_sole_instance(&stored.service);
            new_bytes += size::of_sole_instance(service);
        }
        for check in &registration.checks {
            let check_bytes = size::of_check(check);
            old_bytes += match self.check(&check.id) {
                Some(stored) => size::of_check(&stored.check),
                None => check_bytes.min(free_bytes),
            };
            new_bytes += check_bytes;
        }
        new_bytes.saturating_sub(old_bytes)
    }

    /// Creates the entry of a node without instances or checks, at `index`.
    pub(super) fn new(node: Node, slot: Arc<Slot<NodeView>>, index: Index) -> Self {
        Self {
            view: Arc::new(NodeView::new(&node)),
            node: Arc::new(node),
            create_index: index,
            modify_index: index,
            services_index: index,
            checks_index: index,
            instances: OrdSet::new(),
            checks: OrdSet::new(),
            node_checks: OrdSet::new(),
            check_summary: CheckSummary::PASSING,
            unreachable: false,
            slot,
        }
    }

    /// Returns the node's DNS view.
    pub fn view(&self) -> &Arc<NodeView> {
        &self.view
    }
    /// Iterates over the node's instances in ID order.
    pub fn instances(&self) -> impl Iterator<Item = &Arc<Instance>> {
        self.instances.iter().map(|ById(instance)| instance)
    }
    /// Returns the instance with this ID.
    pub fn instance(&self, id: &ServiceId) -> Option<&Arc<Instance>> {
        self.instances.get(id).map(|ById(instance)| instance)
    }
    /// Iterates over the checks of the node and of its instances, in ID order.
    pub fn checks(&self) -> impl Iterator<Item = &Arc<CheckEntry>> {
        self.checks.iter().map(|ByCheckId(check)| check)
    }
    /// Iterates over the node's own checks in ID order.
    pub fn node_checks(&self) -> impl Iterator<Item = &Arc<CheckEntry>> {
        self.node_checks.iter().map(|ByCheckId(check)| check)
    }
    /// Returns the instance that a check belongs to, or `None` for a node check.
    pub fn owner_of(&self, entry: &CheckEntry) -> Option<&Arc<Instance>> {
        self.instance(entry.check.service_id.as_ref()?)
    }
    /// Returns whether the node's `serfHealth` check is critical.
    pub fn has_failed(&self) -> bool {
        let health = SERF_HEALTH.parse().ok().and_then(|id| self.check(&id));
        health.is_some_and(|entry| entry.check.status == Status::Critical)
    }
    /// Returns the node check that best explains why the node is not passing.
    pub fn worst_check(&self) -> Option<&CheckEntry> {
        CheckEntry::worst(self.node_checks())
    }
    /// Returns the check that best explains why an instance is not passing. This is the node's
    /// worst check, unless one of the instance's own checks is worse.
    pub fn worst_check_of<'a>(&'a self, instance: &'a Instance) -> Option<&'a CheckEntry> {
        let candidates = [CheckEntry::worst(&instance.checks), self.worst_check()];
        // On a tie, `max_by_key` returns the last candidate, which is the node's check.
        candidates.into_iter().flatten().max_by_key(|entry| entry.check.status)
    }
    /// Returns the check with this ID.
    pub fn check(&self, id: &CheckId) -> Option<&Arc<CheckEntry>> {
        self.checks.get(id).map(|ByCheckId(check)| check)
    }
}

/// All instances of one service name.
#[derive(Clone, Debug)]
pub struct ServiceEntry {
    /// The name, in the spelling of its first registration.
    pub name: ServiceName,
    /// Index that last changed the service's instances or their nodes.
    pub(super) instances_index: Index,
    /// Index that last changed what a read of the instances' checks returns.
    pub(super) checks_index: Index,
    /// Index that last changed the instances, their nodes, or the checks of either.
    pub(super) health_index: Index,
    pub(super) instances: OrdSet<ByNodeAndId>,
    /// Tags as registered, with the number of instances that have each.
    pub(super) tags: Multiset<Arc<str>>,
    /// The cell in which the service's DNS view is published to DNS workers.
    pub(super) slot: Arc<Slot<ServiceView>>,
}

impl ServiceEntry {
    /// Creates a service without instances.
    pub(super) fn new(name: ServiceName, slot: Arc<Slot<ServiceView>>, index: Index) -> Self {
        Self {
            name,
            instances_index: index,
            checks_index: index,
            health_index: index,
            instances: OrdSet::new(),
            tags: Multiset::default(),
            slot,
        }
    }

    /// Builds the service's DNS view. `is_complete` says whether this is a server's catalog, and
    /// not a client agent's cache.
    pub(super) fn build_view<'a>(
        &self,
        find_node: impl Fn(&NodeName) -> Option<&'a Arc<NodeEntry>>,
        is_complete: bool,
    ) -> ServiceView {
        let mut view = self.build_view_without_routing(&find_node);
        let members = self.instances().filter_map(|instance| {
            let node = find_node(&instance.node)?;
            Some(node.member(instance))
        });
        view.routing = Routing::new(&self.name, members, is_complete);
        view
    }

    /// Like [`Self::build_view`], but leaves the routing data empty.
    pub(super) fn build_view_without_routing<'a>(
        &self,
        find_node: impl Fn(&NodeName) -> Option<&'a Arc<NodeEntry>>,
    ) -> ServiceView {
        // The node of an instance always exists, because `edit` removes a node's instances with it.
        let tags_and_eligibility = self.instances().filter_map(|instance| {
            let node = find_node(&instance.node)?;
            Some((&*instance.service.tags, eligibility(node, instance)))
        });
        ServiceView::build(&self.name, self.len(), tags_and_eligibility)
    }

    /// Deduplicates the name and tags of `service` against those already stored, to save memory.
    pub(super) fn intern(&self, service: &mut Service) {
        // Any other instance serves as a sample of the service's tags.
        let sibling = self.instances.get_max();
        self.intern_with(sibling.map(|ByNodeAndId(sibling)| sibling), service);
    }

    /// Makes `service` share the allocations of its name and tags with this entry. If `sibling`,
    /// another instance of the service, has an equal tag list, the whole list is shared.
    pub(super) fn intern_with(&self, sibling: Option<&Arc<Instance>>, service: &mut Service) {
        if self.name.same_spelling(&service.name) {
            service.name = self.name.clone();
        }
        // Passthrough fields are registration fields that herald stores without interpreting them.
        // They tend to be the same for all instances of a service.
        let sibling_fields = sibling.and_then(|sibling| sibling.service.passthrough.as_ref());
        PassthroughFields::share(&mut service.passthrough, sibling_fields);

        if let Some(sibling) = sibling
            && sibling.service.tags == service.tags
        {
            service.tags = Arc::clone(&sibling.service.tags);
        } else {
            let intern = |tag: &Arc<str>| Arc::clone(self.tags.get_key(tag).unwrap_or(tag));
            service.tags = service.tags.iter().map(intern).collect();
        }
    }

    /// Iterates over the instances, ordered by node name and then ID.
    pub fn instances(&self) -> impl Iterator<Item = &Arc<Instance>> {
        self.instances.iter().map(|ByNodeAndId(instance)| instance)
    }
    /// Returns the number of instances.
    pub fn len(&self) -> usize {
        self.instances.len()
    }
    /// Returns whether there are no instances, which is never true in a published state.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
    /// Returns the distinct tags of all instances, sorted and as registered.
    pub fn tags(&self) -> Vec<&str> {
        self.tags.keys().map(|tag| &**tag).collect()
    }
}

impl Catalog {
    /// Returns the last index that changed what a read of `key` can see; at least 1. For a missing
    /// service, this is the last index at which any service was removed (the extinction index). If
    /// no service was ever removed, it is the index of the services table. The same applies to
    /// nodes.
    pub fn index_of(&self, key: &WatchKey) -> Index {
        let tables = &self.indexes;
        let index = match key {
            WatchKey::Nodes => tables.nodes,
            WatchKey::Services => tables.services,
            WatchKey::Checks => tables.checks,
            WatchKey::NodeServices(name) => self.node_index(name, |node| node.services_index),
            WatchKey::NodeChecks(name) => self.node_index(name, |node| node.checks_index),
            WatchKey::ServiceInstances(name) => {
                self.service_index(name, |entry| entry.instances_index)
            }
            WatchKey::ServiceChecks(name) => self.service_index(name, |entry| entry.checks_index),
            WatchKey::ServiceHealth(name) => self.service_index(name, |entry| entry.health_index),
        };
        // A client treats index 0 as "do not block", so returning it would cause a busy loop.
        index.max(Index(1))
    }

    /// Iterates over all nodes in name order.
    pub fn nodes(&self) -> impl Iterator<Item = &Arc<NodeEntry>> {
        self.nodes.values()
    }
    /// Returns the node with this name.
    pub fn node(&self, name: &NodeName) -> Option<&Arc<NodeEntry>> {
        self.nodes.get(name)
    }
    /// Returns the node with this ID.
    pub fn node_by_id(&self, id: NodeId) -> Option<&Arc<NodeEntry>> {
        self.nodes.get(self.ids.get(&id)?)
    }
    /// Iterates over all services in name order.
    pub fn services(&self) -> impl Iterator<Item = &Arc<ServiceEntry>> {
        self.services.values()
    }
    /// Returns the service with this name.
    pub fn service(&self, name: &ServiceName) -> Option<&Arc<ServiceEntry>> {
        self.services.get(name)
    }

    /// Rotates the tags of each service in a listing of all services, so that the listing differs
    /// after every change of any instance.
    ///
    /// Clients that watch the listing compare each response with the previous one, and would miss a
    /// new instance with the same tags as the others. The change count is encoded as a mixed-radix
    /// number: each service is one digit, whose radix is its number of tags and whose value is the
    /// rotation.
    pub fn rotate_tags<K, T>(
        &self,
        services: impl Iterator<Item = (K, Vec<T>)>,
    ) -> impl Iterator<Item = (K, Vec<T>)> {
        let mut change_count = self.indexes.instance_changes;
        services.map(move |(name, mut tags)| {
            let radix = tags.len().max(1) as u64;
            let shift = usize::try_from(change_count % radix).unwrap_or_default();
            tags.rotate_left(shift);
            change_count /= radix;
            (name, tags)
        })
    }

    /// Iterates over the checks with this status, or over all checks, each with its node and
    /// instance. Ordered by node name and then check ID.
    pub fn checks_in(
        &self,
        status: Option<Status>,
    ) -> impl Iterator<Item = (&Arc<NodeEntry>, &Arc<CheckEntry>, Option<&Arc<Instance>>)> {
        self.nodes().flat_map(move |node| {
            let has_status = move |entry: &&Arc<CheckEntry>| {
                status.is_none_or(|status| entry.check.status == status)
            };
            node.checks().filter(has_status).map(move |entry| (node, entry, node.owner_of(entry)))
        })
    }

    /// Returns the owner of an address: the first node by name, or else a service with an instance
    /// at that address. Tagged addresses are not searched, and an IPv4-mapped address counts as
    /// IPv4.
    pub fn owner_of(&self, ip: IpAddr) -> Option<AddressOwner> {
        // The set is ordered by address and then owner, so the next entry is the first owner, if
        // any.
        let node = self.node_addresses.get_next(&lower_bound(ip));
        if let Some(name) = node.and_then(|entry| entry.owner_of(ip)) {
            return Some(AddressOwner::Node(name.clone()));
        }
        let service = self.service_addresses.at_or_after(&lower_bound(ip))?;
        let name = service.owner_of(ip)?;
        Some(AddressOwner::Service(name.clone()))
    }

    /// Returns the number of nodes. O(1), like the other counts.
    pub fn node_count(&self) -> usize {
        self.nodes.len()
    }

    /// Returns the number of service names.
    pub fn service_count(&self) -> usize {
        self.services.len()
    }

    /// Returns the number of service instances.
    pub fn instance_count(&self) -> u64 {
        self.totals.instances
    }

    /// Returns the estimated memory of all entries, in bytes. It is the same on all servers that
    /// have applied the same log.
    pub fn bytes(&self) -> u64 {
        self.totals.bytes
    }

    /// Returns the number of nodes marked unreachable.
    pub fn unreachable_count(&self) -> u64 {
        self.totals.unreachable
    }

    /// Returns the number of checks with this status.
    pub fn check_count(&self, status: Status) -> u64 {
        self.totals.checks_by_status[status as usize]
    }

    fn node_index(&self, name: &NodeName, index: impl Fn(&NodeEntry) -> Index) -> Index {
        // A removed node has no entry to hold its index, and the index must not go backwards.
        let if_missing = match self.indexes.node_extinction {
            Index::ZERO => self.indexes.nodes,
            extinction => extinction,
        };
        self.node(name).map_or(if_missing, |node| index(node))
    }

    fn service_index(&self, name: &ServiceName, index: impl Fn(&ServiceEntry) -> Index) -> Index {
        let if_missing = match self.indexes.service_extinction {
            Index::ZERO => self.indexes.services,
            extinction => extinction,
        };
        self.service(name).map_or(if_missing, |service| index(service))
    }
}

/// The result of a reverse lookup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AddressOwner {
    /// A node has the address.
    Node(NodeName),
    /// An instance of this service has it as its own address.
    Service(ServiceName),
}

/// Builds the DNS view of `instance`, which runs on `node`.
///
/// # Errors
/// The reason why the instance is excluded from answers.
pub fn eligibility(node: &NodeEntry, instance: &Instance) -> Eligibility {
    let instance_summary = CheckSummary::from_checks(&instance.checks);
    let summary = node.check_summary.combine(instance_summary);
    // Maintenance checks are critical too. Test for maintenance first, so that such an instance is
    // not counted as critical.
    if summary.maintenance {
        return Err(Exclusion::Maintenance);
    }
    let has_warning = match summary.worst {
        Status::Passing => false,
        Status::Warning => true,
        Status::Critical => return Err(Exclusion::Critical),
    };
    let health = Health { has_warning, is_unreachable: node.unreachable };
    instance_view(&node.view, &instance.service, health)
}
