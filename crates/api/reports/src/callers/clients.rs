//! A client's queries, and what the catalog has at its address.

use std::collections::BTreeSet;
use std::net::IpAddr;

use herald_api::{Permissions, Resource};
use herald_store::catalog::state::{AddressOwner, Catalog};
use herald_types::{NodeName, ServiceName};

/// Identifies one client's queries for one name, at all agents.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SumKey<'a> {
    pub(super) name: &'a str,
    pub(super) client: IpAddr,
    /// The reporting agent, if the client runs on that agent's own machine. Such clients have the
    /// same loopback address at every agent, and must not be added up.
    pub(super) local_agent: Option<&'a NodeName>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct QueryCount {
    pub(super) queries: u64,
    /// The time of the last query, in milliseconds since the Unix epoch.
    pub(super) last_seen: u64,
}

fn can_read_node(permissions: &Permissions, name: &NodeName) -> bool {
    permissions.allows(Resource::Node.read(name.as_str()))
}

pub(super) fn can_read_service(permissions: &Permissions, name: &ServiceName) -> bool {
    permissions.allows(Resource::Service.read(name.as_str()))
}

pub(super) fn owner_of(
    catalog: &Catalog,
    ip: IpAddr,
    permissions: &Permissions,
) -> Option<AddressOwner> {
    catalog.visible_owner_of(
        ip,
        |name| can_read_node(permissions, name),
        |name| can_read_service(permissions, name),
    )
}

/// Returns the node of a client, and the services that may have sent its queries, as far as they are
/// readable with `permissions`. `agent` is set for a client on that agent's own machine.
pub(super) fn identify(
    catalog: &Catalog,
    client: IpAddr,
    agent: Option<&NodeName>,
    permissions: &Permissions,
) -> (Option<String>, BTreeSet<String>) {
    let owner = match agent {
        Some(name) => can_read_node(permissions, name).then(|| AddressOwner::Node(name.clone())),
        None => owner_of(catalog, client, permissions),
    };
    match owner {
        Some(AddressOwner::Service(name)) => {
            let node = catalog
                .service(&name)
                .into_iter()
                .flat_map(|service| service.instances())
                .filter(|instance| instance.service.address.ip() == Some(client))
                .find(|instance| can_read_node(permissions, &instance.node))
                .map(|instance| instance.node.to_string());
            (node, [name.to_string()].into())
        }
        Some(AddressOwner::Node(name)) => {
            let services = catalog
                .node(&name)
                .into_iter()
                .flat_map(|node| node.instances())
                .filter(|instance| can_read_service(permissions, &instance.service.name))
                .map(|instance| instance.service.name.to_string());
            (Some(name.to_string()), services.collect())
        }
        None => (None, BTreeSet::new()),
    }
}
