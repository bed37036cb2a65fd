//! Finds the owners of an address for a caller from whom some nodes and services are hidden.

use std::net::IpAddr;
use std::sync::Arc;

use herald_types::{NodeName, ServiceName};

use super::instance::Instance;
use super::keyed::lower_bound;
use super::state::{AddressOwner, Catalog};

impl Catalog {
    /// Iterates over the names of the nodes that have the address `ip`, in order.
    pub fn nodes_at(&self, ip: IpAddr) -> impl Iterator<Item = &NodeName> {
        let entries = self.node_addresses.range(lower_bound::<NodeName>(ip)..);
        entries.map_while(move |entry| entry.owner_of(ip))
    }

    /// Like [`Catalog::owner_of`], as if only the visible nodes and services existed. It may scan
    /// the instances of a service.
    pub fn visible_owner_of(
        &self,
        ip: IpAddr,
        is_node_visible: impl Fn(&NodeName) -> bool,
        is_service_visible: impl Fn(&ServiceName) -> bool,
    ) -> Option<AddressOwner> {
        if let Some(name) = self.nodes_at(ip).find(|name| is_node_visible(name)) {
            return Some(AddressOwner::Node(name.clone()));
        }
        // `service_addresses` does not say which instance has the address, so the instances are
        // scanned for one that has it and runs on a visible node.
        let is_visible_owner = |instance: &Arc<Instance>| {
            let address = instance.service.address.ip();
            address.is_some_and(|address| address.to_canonical() == ip.to_canonical())
                && is_node_visible(&instance.node)
        };
        let entries = self.service_addresses.keys_from(lower_bound(ip));
        entries
            .map_while(|entry| entry.owner_of(ip))
            .filter_map(|name| self.service(name))
            .find(|service| {
                is_service_visible(&service.name) && service.instances().any(is_visible_owner)
            })
            .map(|service| AddressOwner::Service(service.name.clone()))
    }
}
