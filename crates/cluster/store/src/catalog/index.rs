//! The name index that DNS reads. It has one slot per service and node. A slot is a cell that holds
//! the latest view of its name: immutable data that is ready to be copied into an answer. A slot is
//! linked while the index maps its name to it.
//!
//! A DNS worker caches the `Arc<Slot>`s that it has looked up, so in the steady state a query takes
//! one atomic load and no lock. An empty slot has been unlinked: drop it and look the name up
//! again.
//!
//! This module owns the slots and the maps that lead to them. Only the module `publish` fills them.
//!
//! **Invariant**: a slot is never replaced while linked. Removal first empties the slot, then
//! unlinks it; a name that comes back gets a new slot.
//!
//! **Invariant**: a name's linked slot is also stored in its entry of the published [`Catalog`]. A
//! lookup that finds a map shard locked goes through the catalog instead of waiting for the writer.

use std::net::IpAddr;
use std::str::FromStr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use arc_swap::{ArcSwap, Guard};
use dashmap::DashMap;
use dashmap::try_result::TryResult;
use imbl::OrdMap;
use smart_default::SmartDefault;

use herald_types::{Locality, NodeName, ServiceName};

use super::service_view::with_reversed_suffix;
use super::slot::set_flag;
use super::state::{AddressOwner, Catalog};

pub use super::routing::{
    Guard as GuardedInstances, GuardReason, NamedPort, RouteKey, RoutePolicy, Routes, Routing,
};
pub use super::sequence::{Iter, Sequence};
pub use super::service_view::ServiceView;
pub use super::slot::Slot;
pub use super::state::eligibility;
pub use super::subset::{Eligible, Subset};
pub use super::view::{Eligibility, Exclusion, Family, InstanceView, NodeView, Target};

/// Maximum number of nodes that a DNS worker examines to find a visible one with a suffix.
const MAX_SUFFIX_SCAN: usize = 64;
/// Maximum number of a node's instances that a DNS worker examines to find a locality. The limit
/// keeps a node with many services from delaying the worker.
const MAX_LOCALITY_SCAN: usize = 16;

/// Lookups by name for DNS workers.
#[derive(Debug, Default)]
pub struct DnsIndex {
    pub(super) services: SlotMap<ServiceView>,
    pub(super) nodes: SlotMap<NodeView>,
    pub(super) state: ArcSwap<Catalog>,
    /// The owners of addresses, for reverse lookups on a client agent, whose partial catalog may
    /// not contain the true owner. `None` on a server.
    owners: Option<ArcSwap<Owners>>,
    /// A cache of finished answers that must be told when views change. Unset if there is no such
    /// cache.
    pub copies: OnceLock<Arc<dyn AnswerCopies>>,
}

/// Cached copies of DNS answers, which must be invalidated before the views that they were built
/// from change.
pub trait AnswerCopies: std::fmt::Debug + Send + Sync {
    /// Removes the copies that depend on the services and nodes with these lowercase names, or all
    /// copies if `names` is `None`. Then calls `change`, and makes no new copy until `change` has
    /// returned.
    fn invalidate(&self, names: Option<&[Box<[u8]>]>, change: Box<dyn FnOnce() + '_>);
}

/// Addresses whose owner a server has reported.
type Owners = OrdMap<IpAddr, Arc<CachedOwner>>;

#[derive(Debug)]
struct CachedOwner {
    owner: AddressOwner,
    /// Whether the address was looked up since the last call of `take_owner_used`.
    used: AtomicBool,
}

impl DnsIndex {
    /// Returns the slot of a service, given its name in ASCII lower case. Never blocks: if the
    /// shard is being written, it falls back to a slower lookup in the catalog.
    pub fn service(&self, lowercase: &[u8]) -> Option<Arc<Slot<ServiceView>>> {
        self.services.get(lowercase, || {
            let name = parse::<ServiceName>(lowercase)?;
            let state = self.state.load();
            state.services.get(&name).map(|entry| entry.slot.clone())
        })
    }

    /// Returns the slot of a node, given its full name (with dots) in ASCII lower case.
    pub fn node(&self, lowercase: &[u8]) -> Option<Arc<Slot<NodeView>>> {
        self.nodes.get(lowercase, || {
            let name = parse::<NodeName>(lowercase)?;
            let state = self.state.load();
            state.nodes.get(&name).map(|entry| entry.slot.clone())
        })
    }

    /// Returns whether some node name ends in a dot followed by the given lowercase suffix, which
    /// makes the suffix an empty non-terminal of `node.<domain>`.
    pub fn is_node_suffix(&self, lowercase: &[u8]) -> bool {
        with_reversed_suffix(lowercase, |reversed_suffix| {
            // Names are stored reversed, which turns the suffix search into a prefix search.
            let state = self.state.load();
            let next = state.dotted_nodes.get_next(reversed_suffix);
            next.is_some_and(|name| name.starts_with(reversed_suffix))
        })
    }

    /// Like [`DnsIndex::is_node_suffix`], as if only the visible nodes existed. Only the first
    /// `MAX_SUFFIX_SCAN` nodes with the suffix are examined, so a visible node behind them is
    /// missed.
    pub fn is_suffix_of_visible_node(
        &self,
        lowercase: &[u8],
        is_visible: impl Fn(&NodeName) -> bool,
    ) -> bool {
        with_reversed_suffix(lowercase, |reversed_suffix| {
            let state = self.state.load();
            let names = state.dotted_nodes.range(Box::<[u8]>::from(reversed_suffix)..);
            names
                .take_while(|reversed| reversed.starts_with(reversed_suffix))
                .take(MAX_SUFFIX_SCAN)
                .filter_map(|reversed| {
                    let folded: Vec<u8> = reversed.iter().rev().copied().collect();
                    state.node(&parse(&folded)?)
                })
                .any(|entry| is_visible(&entry.node.name))
        })
    }

    /// Returns whether any instance of any service has this tag (ASCII lower case).
    pub fn is_tag(&self, lowercase: &[u8]) -> bool {
        let tag = std::str::from_utf8(lowercase).ok();
        tag.is_some_and(|tag| self.state.load().tags.get_key(tag).is_some())
    }

    /// Returns the owner of an address, if it is known locally. Does not allocate.
    pub fn owner_of(&self, ip: IpAddr) -> Option<AddressOwner> {
        let Some(owners) = &self.owners else {
            return self.state.load().owner_of(ip);
        };
        let owners = owners.load();
        let cached = owners.get(&ip)?;
        // `take_owner_used` reads this flag to report whether the address is still being queried.
        set_flag(&cached.used);
        Some(cached.owner.clone())
    }

    /// Like [`DnsIndex::owner_of`] on a client agent, but does not count as a use of the address.
    pub fn cached_owner_of(&self, ip: IpAddr) -> Option<AddressOwner> {
        self.owners.as_ref()?.load().get(&ip).map(|cached| cached.owner.clone())
    }

    /// Returns the locality of the node or the instance with this address. A client agent knows
    /// only the nodes and instances that it has cached.
    pub fn locality_of(&self, ip: IpAddr) -> Option<Arc<Locality>> {
        let state = self.state.load();
        match state.owner_of(ip)? {
            AddressOwner::Service(name) => locality_in_service(&state, &name, ip),
            AddressOwner::Node(name) => {
                let node = state.node(&name)?;
                if let Some(locality) = &node.view.locality {
                    return Some(Arc::clone(locality));
                }
                // The node has no locality, but an instance that uses its address may have one.
                node.instances()
                    .take(MAX_LOCALITY_SCAN)
                    .find_map(|instance| locality_in_service(&state, &instance.service.name, ip))
            }
        }
    }

    /// Returns the current views of all services.
    pub fn service_views(&self) -> Vec<Arc<ServiceView>> {
        self.state.load().services().filter_map(|service| service.slot.load().clone()).collect()
    }

    /// Returns whether the owner of an address was looked up since the last call. Always returns
    /// `false` on a server.
    pub fn take_owner_used(&self, ip: IpAddr) -> bool {
        let Some(owners) = &self.owners else {
            return false;
        };
        owners.load().get(&ip).is_some_and(|cached| cached.used.swap(false, Ordering::Relaxed))
    }

    /// Creates the name index of a client agent, which holds only part of the catalog.
    pub(super) fn partial() -> Self {
        Self { owners: Some(ArcSwap::default()), ..Self::default() }
    }

    /// Returns whether this is a server's index. Only a client agent has `owners`.
    pub(crate) fn is_complete(&self) -> bool {
        self.owners.is_none()
    }

    /// Sets or clears the owner of an address. Only the single writer calls this.
    pub(super) fn set_owner(&self, ip: IpAddr, owner: Option<AddressOwner>) {
        let Some(owners) = &self.owners else { return };
        // With a single writer, load, modify and store need no compare-and-swap.
        let mut new_owners = Owners::clone(&owners.load());
        if let Some(owner) = owner {
            // Keep the existing entry, so that its `used` flag survives.
            if new_owners.get(&ip).is_some_and(|cached| cached.owner == owner) {
                return;
            }
            new_owners.insert(ip, Arc::new(CachedOwner { owner, used: AtomicBool::new(false) }));
        } else {
            new_owners.remove(&ip);
        }
        owners.store(Arc::new(new_owners));
    }

    /// Returns the latest catalog, for reverse lookups and other rare queries. Lock-free.
    pub fn state(&self) -> Guard<Arc<Catalog>> {
        self.state.load()
    }
}

/// Returns the locality of an instance of the service `name` that has the address `ip`.
fn locality_in_service(catalog: &Catalog, name: &ServiceName, ip: IpAddr) -> Option<Arc<Locality>> {
    let view = catalog.service(name)?.slot.load();
    view.as_ref()?.locality_of(ip).cloned()
}

fn parse<N: FromStr>(lowercase: &[u8]) -> Option<N> {
    std::str::from_utf8(lowercase).ok()?.parse().ok()
}

/// Slots by name in ASCII lower case.
#[derive(Debug, SmartDefault)]
pub(super) struct SlotMap<V>(DashMap<Box<[u8]>, Arc<Slot<V>>>);

impl<V> SlotMap<V> {
    /// Returns the linked slot, using the fallback if the writer holds the shard's lock.
    fn get(
        &self,
        lowercase: &[u8],
        fallback: impl FnOnce() -> Option<Arc<Slot<V>>>,
    ) -> Option<Arc<Slot<V>>> {
        match self.0.try_get(lowercase) {
            TryResult::Present(slot) => Some(Arc::clone(&slot)),
            TryResult::Absent => None,
            // The catalog may not include the batch that is being published. If its slot is already
            // empty, that batch has removed the name.
            TryResult::Locked => fallback().filter(|slot| slot.load().is_some()),
        }
    }

    /// Links a slot that already holds a view.
    pub(super) fn link(&self, lowercase: Box<[u8]>, slot: Arc<Slot<V>>) {
        self.0.insert(lowercase, slot);
    }

    /// Unlinks a slot that is already empty.
    pub(super) fn unlink(&self, lowercase: &[u8]) {
        self.0.remove(lowercase);
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    /// Locks the shard of a linked name, as the writer does while linking.
    #[cfg(test)]
    pub(super) fn lock_shard(&self, lowercase: &[u8]) -> impl Sized {
        self.0.get_mut(lowercase).unwrap()
    }
}
