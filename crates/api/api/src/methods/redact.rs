//! Removes from catalog rows what the caller may not read, and replaces their addresses with WAN
//! addresses for callers in other datacenters.

use herald_store::catalog::Instance;
use herald_types::find_wan_address;

use crate::method::Row;
use crate::wire::{
    CheckServiceNode, HealthCheck, Map, NamedService, Node, NodeInfo, NodeService, NodeServiceList,
    NodeServices, ServiceAddress, ServiceNode, Text,
};
use crate::{Permission, Permissions, Resource, Viewer};

impl Row for Node<'_> {
    fn redact(&mut self, permissions: &Viewer) -> bool {
        can_read_node(permissions, &self.node)
    }

    fn translate(&mut self) {
        translate_node(&mut self.address, self.tagged_addresses.as_ref());
    }
}

impl Row for NamedService<'_> {
    fn redact(&mut self, permissions: &Viewer) -> bool {
        can_read_service(permissions, &self.name)
    }
}

impl Row for NodeService<'_> {
    fn redact(&mut self, permissions: &Viewer) -> bool {
        can_read_service(permissions, &self.service)
    }

    fn translate(&mut self) {
        let tagged = self.tagged_addresses.as_ref();
        translate_service(&mut self.address, &mut self.port, tagged);
    }
}

impl Row for ServiceNode<'_> {
    fn redact(&mut self, permissions: &Viewer) -> bool {
        can_read_node(permissions, &self.node) && can_read_service(permissions, &self.service_name)
    }

    fn translate(&mut self) {
        translate_node(&mut self.address, self.tagged_addresses.as_ref());
        let tagged = self.service_tagged_addresses.as_ref();
        translate_service(&mut self.service_address, &mut self.service_port, tagged);
    }
}

impl Row for HealthCheck<'_> {
    fn redact(&mut self, permissions: &Viewer) -> bool {
        can_read_node(permissions, &self.node)
            // A node check has no service, so permission on the node is enough.
            && (self.service_id.is_empty() || can_read_service(permissions, &self.service_name))
    }
}

impl Row for CheckServiceNode<'_> {
    fn redact(&mut self, permissions: &Viewer) -> bool {
        self.node.redact(permissions) && self.service.redact(permissions)
    }

    fn translate(&mut self) {
        self.node.translate();
        self.service.translate();
    }
}

/// The response of `Catalog.ListServices`, which omits the hidden services itself.
impl Row for Map<'_, Vec<Text<'_>>> {}

impl Row for NodeServices<'_> {
    fn redact(&mut self, permissions: &Viewer) -> bool {
        if let Some(Map(services)) = &mut self.services {
            services.retain_mut(|(_, service)| service.redact(permissions));
        }
        self.node.redact(permissions)
    }

    fn translate(&mut self) {
        self.node.translate();
        for (_, service) in self.services.iter_mut().flat_map(|map| &mut map.0) {
            service.translate();
        }
    }
}

impl Row for NodeServiceList<'_> {
    fn redact(&mut self, permissions: &Viewer) -> bool {
        if !self.node.redact(permissions) {
            // A hidden node must be indistinguishable from a missing one.
            *self = Self::default();
        }
        redact_list(&mut self.services, permissions);
        true
    }

    fn translate(&mut self) {
        self.node.translate();
        self.services.translate();
    }
}

impl Row for NodeInfo<'_> {
    fn redact(&mut self, permissions: &Viewer) -> bool {
        if !can_read_node(permissions, &self.node) {
            return false;
        }
        redact_list(&mut self.services, permissions);
        redact_list(&mut self.checks, permissions);
        true
    }
}

impl<T: Row> Row for Option<T> {
    fn redact(&mut self, permissions: &Viewer) -> bool {
        self.as_mut().is_none_or(|row| row.redact(permissions))
    }

    fn translate(&mut self) {
        self.iter_mut().for_each(T::translate);
    }
}

impl<T: Row> Row for Vec<T> {
    fn redact(&mut self, permissions: &Viewer) -> bool {
        self.retain_mut(|row| row.redact(permissions));
        true
    }

    fn translate(&mut self) {
        self.iter_mut().for_each(T::translate);
    }
}

/// Redacts a list, and makes it nil if that removes its last row. A list without rows is nil on the
/// wire, so an empty list would show that rows were removed.
fn redact_list<T: Row>(list: &mut Option<Vec<T>>, permissions: &Viewer) {
    let had_rows = list.as_ref().is_some_and(|rows| !rows.is_empty());
    list.redact(permissions);
    if had_rows {
        list.take_if(|rows| rows.is_empty());
    }
}

/// Replaces a node's address with the WAN address among its `tagged` addresses, if it has one.
fn translate_node<'a>(address: &mut Text<'a>, tagged: Option<&Map<'a, Text<'a>>>) {
    if let Some(wan) = find_wan_address(|tag| find(tagged, tag).filter(|text| !text.is_empty())) {
        address.clone_from(wan);
    }
}

/// Replaces an instance's address and port with those of the WAN entry among its `tagged`
/// addresses, if it has one.
fn translate_service<'a>(
    address: &mut Text<'a>,
    port: &mut i64,
    tagged: Option<&Map<'a, ServiceAddress<'a>>>,
) {
    let Some(wan) = find_wan_address(|tag| find(tagged, tag)) else {
        return;
    };
    // The WAN entry may override only the address or only the port.
    if !wan.address.is_empty() {
        address.clone_from(&wan.address);
    }
    if wan.port != 0 {
        *port = wan.port;
    }
}

fn find<'m, T>(map: Option<&'m Map<'_, T>>, key: &str) -> Option<&'m T> {
    let pair = map?.0.iter().find(|(name, _)| name == key);
    pair.map(|(_, value)| value)
}

/// Returns whether `permissions` allow reading the node `name`.
pub fn can_read_node(permissions: &Permissions, name: &str) -> bool {
    permissions.allows(Resource::Node.read(name))
}

/// Returns whether `permissions` allow reading the service `name`.
pub fn can_read_service(permissions: &Permissions, name: &str) -> bool {
    permissions.allows(Resource::Service.read(name))
}

/// Returns whether `permissions` allow reading both the instance's node and its service.
pub fn can_read_instance(permissions: &Permissions, instance: &Instance) -> bool {
    can_read_node(permissions, instance.node.as_str())
        && can_read_service(permissions, instance.service.name.as_str())
}

/// Returns the permissions to read all nodes and services.
pub fn read_whole_catalog() -> Vec<Permission<'static>> {
    vec![Resource::Service.read_all(), Resource::Node.read_all()]
}
