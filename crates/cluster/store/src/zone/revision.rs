//! The previous state of the nodes and instances that changed since an earlier serial of the DNS
//! zone. A view (`NodeView`, `InstanceView`) is the data from which the DNS records of a node or an
//! instance are built.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use herald_types::{NodeName, RoutingHints, ServiceName};

use super::Settings;
use crate::catalog::index::{InstanceView, NodeView, eligibility};
use crate::catalog::{Catalog, DirtySet, Instance, InstanceKey};

/// The instances of one service by node and ID; `None` for one that was not in the zone.
type Instances = BTreeMap<InstanceKey, Option<Arc<InstanceView>>>;

/// A node or an instance as it was before a command; `None` if it was not in the zone.
#[derive(Debug)]
pub(super) enum PreviousState {
    Node(NodeName, Option<Arc<NodeView>>),
    Instance(ServiceName, InstanceKey, Option<Arc<InstanceView>>),
    /// The shortest TTL that a service's instances stated in their `dns-ttl` metadata, in seconds.
    Ttl(ServiceName, Option<u32>),
}

impl PreviousState {
    /// Returns the previous state of the nodes and instances that differ between the zones of `old`
    /// and `new`. Only those in `dirty`, which a command has touched, are compared.
    pub(super) fn diff(
        old: &Catalog,
        new: &Catalog,
        dirty: &DirtySet,
        settings: &Settings,
    ) -> Vec<Self> {
        let mut previous_states = Vec::new();
        for name in &dirty.nodes {
            let before = settings.find_node(old, name);
            let after = settings.find_node(new, name);
            if before.map(|view| addresses(view)) != after.map(|view| addresses(view)) {
                previous_states.push(Self::Node(name.clone(), before.cloned()));
            }
        }

        for (service, instance_keys) in &dirty.instances {
            if settings.max_service_ttl.is_some()
                && may_change_ttl(old, new, service, instance_keys)
            {
                let before = settings.stated_ttl(old, service);
                let after = settings.stated_ttl(new, service);
                if before != after {
                    previous_states.push(Self::Ttl(service.clone(), before));
                }
            }
            for key in instance_keys {
                let before = settings.find_instance(old, service, key);
                let after = settings.find_instance(new, service, key);
                if before.as_deref().map(content) != after.as_deref().map(content) {
                    previous_states.push(Self::Instance(service.clone(), key.clone(), before));
                }
            }
        }
        previous_states
    }
}

/// The changes to undo to get from the current serial back to an earlier one.
#[derive(Clone, Debug, Default)]
pub struct Revision {
    nodes: BTreeMap<NodeName, Option<Arc<NodeView>>>,
    services: BTreeMap<ServiceName, Instances>,
    ttls: BTreeMap<ServiceName, Option<u32>>,
}

impl Revision {
    /// Merges the previous states from the zone's journal of changes, keeping the oldest state of
    /// each node and instance.
    pub(super) fn from_journal<'a>(oldest_first: impl Iterator<Item = &'a PreviousState>) -> Self {
        let mut revision = Self::default();
        for previous in oldest_first {
            match previous {
                PreviousState::Node(name, view) => {
                    let node = revision.nodes.entry(name.clone());
                    node.or_insert_with(|| view.clone());
                }
                PreviousState::Ttl(service, ttl) => {
                    // List the service as changed, even if none of its instances is.
                    revision.services.entry(service.clone()).or_default();
                    revision.ttls.entry(service.clone()).or_insert(*ttl);
                }
                PreviousState::Instance(service, instance_key, view) => {
                    let instances = revision.services.entry(service.clone()).or_default();
                    let instance = instances.entry(instance_key.clone());
                    instance.or_insert_with(|| view.clone());
                }
            }
        }
        revision
    }

    /// Iterates over the changed nodes, as they were.
    pub fn nodes(&self) -> impl Iterator<Item = (&NodeName, Option<&NodeView>)> {
        self.nodes.iter().map(|(name, view)| (name, view.as_deref()))
    }

    /// Iterates over the changed services.
    pub fn services(&self) -> impl Iterator<Item = &ServiceName> {
        self.services.keys()
    }

    /// Returns the TTL that a service stated at the earlier serial, given the one that it states `now`.
    pub fn undo_ttl(&self, service: &ServiceName, now: Option<u32>) -> Option<u32> {
        self.ttls.get(service).copied().unwrap_or(now)
    }

    /// Returns the instances that a service had at the earlier serial, given those that it has
    /// `now`.
    pub fn undo(&self, service: &ServiceName, now: &[Arc<InstanceView>]) -> Vec<Arc<InstanceView>> {
        let Some(changed) = self.services.get(service) else {
            return now.to_vec();
        };
        let unchanged = now.iter().filter(|view| {
            let key = (view.node.name.clone(), view.id.clone());
            !changed.contains_key(&key)
        });
        // Changed instances are replaced by their earlier views. An instance that was not in the
        // zone at the earlier serial has no such view and is omitted.
        let earlier = changed.values().flatten();
        unchanged.chain(earlier).cloned().collect()
    }
}

impl Settings {
    /// Returns the shortest `dns-ttl` of a service's instances, healthy or not, capped at
    /// `max_service_ttl`. Returns `None` if that limit is not set, or no instance states a TTL.
    pub fn stated_ttl(&self, catalog: &Catalog, service: &ServiceName) -> Option<u32> {
        let limit = self.max_service_ttl?;
        let instances = catalog.service(service)?.instances();
        let shortest = instances.filter_map(|instance| ttl_hint(instance)).min()?;
        Some(shortest.min(limit))
    }

    /// Returns the instances of a service that are in the zone.
    pub fn instances(&self, catalog: &Catalog, service: &ServiceName) -> Vec<Arc<InstanceView>> {
        let Some(entry) = catalog.service(service) else {
            return Vec::new();
        };
        entry.instances().filter_map(|instance| self.view(catalog, instance)).collect()
    }

    /// Returns the view of a node, or `None` if the node is not in the zone.
    fn find_node<'a>(&self, catalog: &'a Catalog, name: &NodeName) -> Option<&'a Arc<NodeView>> {
        let view = catalog.node(name)?.view();
        self.shows_node(&view.name).then_some(view)
    }

    /// Returns the view of an instance of `service`, or `None` if the instance is not in the zone.
    fn find_instance(
        &self,
        catalog: &Catalog,
        service: &ServiceName,
        key: &InstanceKey,
    ) -> Option<Arc<InstanceView>> {
        let instance = instance_of_service(catalog, service, key)?;
        self.view(catalog, instance)
    }

    /// Returns the data that the instance's records are built from, or `None` if it is not in the
    /// zone.
    fn view(&self, catalog: &Catalog, instance: &Instance) -> Option<Arc<InstanceView>> {
        let node = catalog.node(&instance.node)?;
        let view = eligibility(node, instance).ok()?;

        if let Some(visibility) = &self.visibility
            && !visibility.services.allows(instance.service.name.as_str())
        {
            return None;
        }
        if !self.shows_node(&view.node.name) {
            return None;
        }
        if self.only_passing && view.warning {
            return None;
        }
        Some(view)
    }
}

/// Finds an instance of `service`. One that has moved to another service counts as absent.
fn instance_of_service<'a>(
    catalog: &'a Catalog,
    service: &ServiceName,
    key: &InstanceKey,
) -> Option<&'a Instance> {
    let (node, id) = key;
    let instance = catalog.node(node)?.instance(id)?;
    if instance.service.name != *service {
        return None;
    }
    Some(instance)
}

/// Returns the `dns-ttl` in the metadata of an instance, in seconds.
fn ttl_hint(instance: &Instance) -> Option<u32> {
    RoutingHints::from_meta(&instance.service.meta).ttl
}

/// Returns the fields of a node that its records are built from.
fn addresses(node: &NodeView) -> impl PartialEq {
    (node.v4, node.v6, &node.host)
}

/// Returns the fields of an instance that its records are built from.
fn content(view: &InstanceView) -> impl PartialEq {
    let addresses = (view.v4, view.v6, &view.target, addresses(&view.node));
    let srv_fields = (view.port, view.weight);
    (addresses, srv_fields, &view.tags, view.unreachable)
}

/// Returns whether changes to the instances `keys` may change the shortest `dns-ttl` of `service`.
/// If not, the caller skips its scans of the service, which a rollout would otherwise repeat for
/// each of many instances.
fn may_change_ttl(
    old: &Catalog,
    new: &Catalog,
    service: &ServiceName,
    keys: &BTreeSet<InstanceKey>,
) -> bool {
    // For each instance whose TTL has changed, take the shorter of its old and its new TTL.
    let changed_ttls = keys.iter().filter_map(|key| {
        let before = instance_of_service(old, service, key).and_then(ttl_hint);
        let after = instance_of_service(new, service, key).and_then(ttl_hint);
        if before == after {
            return None;
        }
        before.into_iter().chain(after).min()
    });
    let Some(shortest_changed) = changed_ttls.min() else {
        return false;
    };
    // If the service is gone, so is its TTL.
    let Some(entry) = new.service(service) else {
        return true;
    };

    // An untouched instance whose TTL is at least as short determines the minimum in both catalogs.
    // The minimum can therefore change only if there is no such instance.
    entry
        .instances()
        .filter(|instance| !keys.contains(&(instance.node.clone(), instance.service.id.clone())))
        .filter_map(|instance| ttl_hint(instance))
        .all(|ttl| ttl > shortest_changed)
}
