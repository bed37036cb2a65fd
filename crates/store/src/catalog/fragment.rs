//! Builds a small catalog from the rows of a server's response, so that readers need not know where
//! a catalog came from.
//!
//! A fragment contains only what the rows say. A node that is merely mentioned has just a name. A
//! check whose service has no row of its own is attached to a placeholder instance built from the
//! check's service fields. The indexes that only DNS needs are omitted.
//!
//! **Invariant**: the number of entries is proportional to the rows; above `WEIGHT_MAX` no catalog
//! is built.

use std::collections::BTreeMap;
use std::sync::Arc;

use imbl::OrdSet;

use herald_types::{
    Address, Check, CheckId, Index, Node, NodeName, Service, ServiceId, ServiceName, Timestamp,
};

use super::instance::{CheckEntry, CheckSummary, Instance, distinct};
use super::keyed::{ByCheckId, ById, ByOwner};
use super::state::{Catalog, NodeEntry, ServiceEntry, Tables};

/// Maximum total weight of a fragment's rows. An entry weighs [`ENTRY_WEIGHT`], plus 1 for each tag
/// and key-value pair. This allows about 400,000 entries, or a few hundred megabytes.
pub const WEIGHT_MAX: usize = 3_200_000;
/// Weight of a node, a service, an instance or a check.
pub const ENTRY_WEIGHT: usize = 8;

/// The response has too many rows to hold. Nothing was changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("answer has more than {} entries", WEIGHT_MAX / ENTRY_WEIGHT)]
pub struct FragmentError;

/// The create and modify indexes of a row.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stamps {
    /// The index that created the entry.
    pub create: Index,
    /// The index that last modified the entry.
    pub modify: Index,
}

/// Name and tags of the service that a check belongs to.
#[derive(Clone, Debug)]
pub struct Owner {
    /// The service name.
    pub name: ServiceName,
    /// The service tags.
    pub tags: Vec<Arc<str>>,
}

/// Collects rows, in any order, into a catalog.
#[derive(Debug, Default)]
pub struct Fragment {
    nodes: BTreeMap<NodeName, NodeRow>,
    weight: usize,
    translates: bool,
}

#[derive(Debug, Default)]
struct NodeRow {
    node: Option<(Node, Stamps)>,
    instances: BTreeMap<ServiceId, (Service, Stamps)>,
    checks: BTreeMap<CheckId, Arc<CheckEntry>>,
    doubted: bool,
}

impl Fragment {
    /// Creates an empty fragment, optionally translating the addresses of nodes and instances to
    /// their WAN addresses.
    pub fn translating(translates: bool) -> Self {
        Self {
            translates,
            ..Self::default()
        }
    }

    /// Adds a node. If several rows describe the same node, the newest wins.
    ///
    /// # Errors
    /// [`FragmentError`] if the fragment grows too large.
    pub fn put_node(&mut self, mut node: Node, stamps: Stamps) -> Result<(), FragmentError> {
        self.weigh(ENTRY_WEIGHT + node.meta.iter().count() + node.tagged_addresses.len())?;
        if self.translates {
            node.translate();
        }
        let row = self.nodes.entry(node.name.clone()).or_default();
        let known = row.node.as_ref().map(|(_, known)| known.modify);
        if known.is_none_or(|known| known <= stamps.modify) {
            row.node = Some((node, stamps));
        }
        Ok(())
    }

    /// Marks a node as unreachable.
    pub fn doubt(&mut self, node: &NodeName) {
        self.nodes.entry(node.clone()).or_default().doubted = true;
    }

    /// Adds an instance to a node.
    ///
    /// # Errors
    /// [`FragmentError`].
    pub fn put_instance(
        &mut self,
        node: &NodeName,
        mut service: Service,
        stamps: Stamps,
    ) -> Result<(), FragmentError> {
        self.weigh(ENTRY_WEIGHT + service.tags.len() + service.meta.iter().count())?;
        if self.translates {
            service.translate();
        }
        let instances = &mut self.nodes.entry(node.clone()).or_default().instances;
        instances.insert(service.id.clone(), (service, stamps));
        Ok(())
    }

    /// Adds a check to a node, with the service fields of its row.
    ///
    /// # Errors
    /// [`FragmentError`].
    pub fn put_check(
        &mut self,
        node: &NodeName,
        mut check: Check,
        owner: Option<Owner>,
        stamps: Stamps,
    ) -> Result<(), FragmentError> {
        let tags = owner.as_ref().map_or(0, |owner| owner.tags.len());
        self.weigh(ENTRY_WEIGHT + tags)?;
        let row = self.nodes.entry(node.clone()).or_default();
        match (&check.service_id, owner) {
            (Some(id), Some(owner)) => {
                let known = row.instances.entry(id.clone());
                known.or_insert_with(|| {
                    let mut service = Service::new(id.clone(), owner.name);
                    service.tags = owner.tags.into();
                    (service, Stamps::default())
                });
            }
            // A check whose service appears in no row becomes a node check.
            (Some(id), None) if !row.instances.contains_key(id) => check.service_id = None,
            _ => {}
        }
        let entry = CheckEntry {
            since: Timestamp::default(),
            check,
            create_index: stamps.create,
            modify_index: stamps.modify,
        };
        row.checks.insert(entry.check.id.clone(), Arc::new(entry));
        Ok(())
    }

    /// Builds the catalog, at the index of the response.
    pub fn finish(self, index: Index) -> Catalog {
        let mut state = Catalog {
            tables: Tables {
                nodes: index,
                services: index,
                checks: index,
                // Rows do not say how often instances changed, but the index advances whenever they
                // do.
                instance_changes: index.0,
                ..Tables::default()
            },
            ..Catalog::default()
        };
        for (name, row) in self.nodes {
            row.enter(name, index, &mut state);
        }
        state
    }

    fn weigh(&mut self, weight: usize) -> Result<(), FragmentError> {
        self.weight = self.weight.saturating_add(weight);
        if self.weight > WEIGHT_MAX {
            return Err(FragmentError);
        }
        Ok(())
    }
}

impl NodeRow {
    /// Adds the node, its instances and its checks to a catalog that does not contain it yet.
    fn enter(self, name: NodeName, index: Index, state: &mut Catalog) {
        let mentioned = |name| (Node::new(name, Address::None), Stamps::default());
        let (node, stamps) = self.node.unwrap_or_else(|| mentioned(name));
        state.tally.count_node(&node, true);
        let mut of_instance: BTreeMap<ServiceId, Vec<Arc<CheckEntry>>> = BTreeMap::new();
        let (mut checks, mut own_checks) = (OrdSet::new(), OrdSet::new());
        for entry in self.checks.into_values() {
            state.tally.count_check(&entry, true);
            checks.insert(ByCheckId(Arc::clone(&entry)));
            match &entry.check.service_id {
                Some(id) => of_instance.entry(id.clone()).or_default().push(entry),
                None => drop(own_checks.insert(ByCheckId(entry))),
            }
        }
        let mut instances = OrdSet::new();
        for (id, (service, stamps)) in self.instances {
            let checks = of_instance.remove(&id).unwrap_or_default();
            let instance = Arc::new(Instance {
                node: node.name.clone(),
                service: Arc::new(service),
                checks: checks.into(),
                create_index: stamps.create,
                modify_index: stamps.modify,
            });
            instances.insert(ById(Arc::clone(&instance)));
            enter_service(instance, index, state);
        }
        if let Some(id) = node.id {
            state.ids.insert(id, node.name.clone());
        }
        if self.doubted {
            state.tally.count_doubted(true);
        }
        let entry = NodeEntry {
            create_index: stamps.create,
            modify_index: stamps.modify,
            instances,
            checks,
            standing: CheckSummary::of(own_checks.iter().map(|ByCheckId(check)| check)),
            doubted: self.doubted,
            own_checks,
            ..NodeEntry::new(node, Arc::default(), index)
        };
        let name = entry.node.name.clone();
        state.nodes.insert(name, Arc::new(entry));
    }
}

fn enter_service(instance: Arc<Instance>, index: Index, state: &mut Catalog) {
    state.tally.count_instance(&instance.service, true);
    let name = &instance.service.name;
    let (services, tally) = (&mut state.services, &mut state.tally);
    let entry = services.entry(name.clone());
    let entry = entry.or_insert_with(|| {
        tally.count_service(name, true);
        Arc::new(ServiceEntry::new(name.clone(), Arc::default(), index))
    });
    let entry = Arc::make_mut(entry);
    for tag in distinct(&instance.service.tags) {
        if entry.tags.add(Arc::clone(tag)) {
            state.tally.count_tag(tag, true);
        }
    }
    entry.instances.insert(ByOwner(instance));
}
