//! Keeps callers from changing what DNS says about the servers.
//!
//! The leader and a server's own agent write to the catalog directly, so this does not limit them.

use herald_store::catalog::{Catalog, NodeEntry, Registration};
use herald_types::{SERVERS_SERVICE, ServiceId, Status};

/// A registration would change a live server's entries. No state changed.
#[derive(Debug, thiserror::Error)]
#[error(
    "Invalid registration: the name, address and serfHealth check of a server's node, and its instance of the \
     service consul, are managed by the servers"
)]
pub(crate) struct ManagedByServers;

/// Checks that `registration` leaves the entries of live servers as they are.
///
/// # Errors
/// [`ManagedByServers`].
pub(crate) fn spare_servers(
    registration: &Registration,
    catalog: &Catalog,
) -> Result<(), ManagedByServers> {
    let node = &registration.node;
    let by_name = catalog.node(&node.name);
    // A missing node is created even with `SkipNodeUpdate`, and a known ID then renames another one.
    let writes_node = by_name.is_none() || !registration.skip_node_update;
    let mut targets = Vec::from_iter(by_name);
    if writes_node {
        targets.extend(node.id.and_then(|id| catalog.node_by_id(id)));
    }
    let Some(server) = targets.into_iter().find(|entry| is_live_server(entry)) else {
        return Ok(());
    };
    let moves_node =
        writes_node && (server.node.name != node.name || server.node.address != node.address);
    let replaces_instance =
        registration.service.as_ref().is_some_and(|service| is_servers_id(&service.id));
    let changes_health = registration.checks.iter().any(|check| {
        check.is_serf_health() || check.service_id.as_ref().is_some_and(is_servers_id)
    });
    if moves_node || replaces_instance || changes_health {
        return Err(ManagedByServers);
    }
    Ok(())
}

/// Returns whether `entry` is the node of a live server. That of a dead one is in no answer, and another
/// machine may take it over.
fn is_live_server(entry: &NodeEntry) -> bool {
    let is_server = entry.instances().any(|instance| instance.service.name.is_servers());
    let is_dead = entry
        .node_checks()
        .any(|stored| stored.check.is_serf_health() && stored.check.status == Status::Critical);
    is_server && !is_dead
}

fn is_servers_id(id: &ServiceId) -> bool {
    id.as_str().eq_ignore_ascii_case(SERVERS_SERVICE)
}
