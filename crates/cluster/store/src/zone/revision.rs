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
    /// The TTL that a service's instances stated.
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
            let [before, after] = [old, new].map(|catalog| {
                let view = catalog.node(name).map(|node| node.view());
                view.filter(|it| settings.shows_node(&it.name))
            });
            if before.map(|it| addresses(it)) != after.map(|it| addresses(it)) {
                previous_states.push(Self::Node(name.clone(), before.cloned()));
            }
        }
        for (service, instance_keys) in &dirty.instances {
            if settings.max_service_ttl.is_some()
                && may_change_ttl([old, new], service, instance_keys)
            {
                let [before, after] = [old, new].map(|it| settings.stated_ttl(it, service));
                previous_states
                    .extend((before != after).then(|| Self::Ttl(service.clone(), before)));
            }
            for key @ (node, id) in instance_keys {
                // An instance that moved to another service counts as absent from this one.
                let [before, after] = [old, new].map(|catalog| {
                    let instance = catalog.node(node)?.instance(id)?;
                    let view = settings.view(catalog, instance);
                    view.filter(|_| instance.service.name == *service)
                });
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
        self.nodes.iter().map(|(name, it)| (name, it.as_deref()))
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
        let is_unchanged =
            |it: &&Arc<InstanceView>| !changed.contains_key(&(it.node.name.clone(), it.id.clone()));
        let unchanged = now.iter().filter(is_unchanged);
        // Changed instances are replaced by their earlier views. An instance that was not in the
        // zone at the earlier serial has no such view and is omitted.
        let earlier = changed.values().flatten();
        unchanged.chain(earlier).cloned().collect()
    }
}

impl Settings {
    /// Returns the shortest `dns-ttl` of a service's instances, healthy or not, within the limit.
    pub fn stated_ttl(&self, catalog: &Catalog, service: &ServiceName) -> Option<u32> {
        let limit = self.max_service_ttl?;
        let stated = catalog
            .service(service)?
            .instances()
            .filter_map(|it| RoutingHints::from_meta(&it.service.meta).ttl);
        Some(stated.min()?.min(limit))
    }

    /// Returns the instances of a service that are in the zone.
    pub fn instances(&self, catalog: &Catalog, service: &ServiceName) -> Vec<Arc<InstanceView>> {
        let entry = catalog.service(service);
        let all = entry.into_iter().flat_map(|it| it.instances());
        all.filter_map(|it| self.view(catalog, it)).collect()
    }

    /// Returns the data that the instance's records are built from, or `None` if it is not in the
    /// zone.
    fn view(&self, catalog: &Catalog, instance: &Instance) -> Option<Arc<InstanceView>> {
        let view = eligibility(catalog.node(&instance.node)?, instance).ok();
        let service = instance.service.name.as_str();
        let is_visible = (self.visibility.as_ref()).is_none_or(|it| it.services.allows(service));
        view.filter(|view| {
            is_visible && self.shows_node(&view.node.name) && !(self.only_passing && view.warning)
        })
    }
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

/// Returns whether changes to the instances `keys` may change the shortest `dns-ttl` of `service`. This
/// spares a rollout of many instances a scan of the service for each.
fn may_change_ttl(
    versions: [&Catalog; 2],
    service: &ServiceName,
    keys: &BTreeSet<InstanceKey>,
) -> bool {
    let ttl = |instance: &Instance| RoutingHints::from_meta(&instance.service.meta).ttl;
    let stated = |catalog: &Catalog, (node, id): &InstanceKey| {
        ttl(catalog.node(node)?.instance(id).filter(|it| it.service.name == *service)?)
    };
    let changed =
        keys.iter().map(|key| versions.map(|it| stated(it, key))).filter(|[old, new]| old != new);
    let Some(shortest) = changed.flatten().flatten().min() else {
        return false;
    };
    let instances = versions[1].service(service).into_iter().flat_map(|it| it.instances());
    let mut others =
        instances.filter(|it| !keys.contains(&(it.node.clone(), it.service.id.clone())));
    !others.any(|it| ttl(it).is_some_and(|it| it <= shortest))
}
