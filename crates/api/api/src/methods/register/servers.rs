//! Keeps callers from changing what DNS says about the servers.
//!
//! The leader and a server's own agent write to the catalog directly, so this module does not limit
//! them.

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
pub(crate) fn reject_server_changes(
    registration: &Registration,
    catalog: &Catalog,
) -> Result<(), ManagedByServers> {
    let node = &registration.node;
    let by_name = catalog.node(&node.name);
    // A missing node is created even with `SkipNodeUpdate`. If the registration has the ID of
    // another node, that node is renamed instead.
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
    // The leader would then expect heartbeats from the server, and fail it.
    let disables_gossip = writes_node && node.lacks_gossip();
    if moves_node || disables_gossip || replaces_instance || changes_health {
        return Err(ManagedByServers);
    }
    Ok(())
}

/// Returns whether `entry` is the node of a live server. The node of a dead server needs no
/// protection: it is in no DNS answer, and another machine may take it over.
fn is_live_server(entry: &NodeEntry) -> bool {
    let is_server = entry.instances().any(|instance| instance.service.name.is_servers());
    let is_dead = entry
        .node_checks()
        .any(|stored| stored.check.is_serf_health() && stored.check.status == Status::Critical);
    is_server && !is_dead
}

/// Returns whether `id` is that of a server's own instance of the service `consul`.
fn is_servers_id(id: &ServiceId) -> bool {
    id.as_str().eq_ignore_ascii_case(SERVERS_SERVICE)
}

#[cfg(test)]
mod tests {
    use herald_store::catalog::Operation;
    use herald_store::{Command, open_server};
    use herald_types::{
        Address, Check, CheckType, Index, Meta, NO_GOSSIP_KEY, Node, NodeId, Service,
    };

    use super::*;

    /// Returns a registration of only a node, without an ID.
    fn node(name: &str, address: &str) -> Registration {
        Registration {
            node: Node::new(name.parse().unwrap(), Address::from_text(address)),
            skip_node_update: false,
            service: None,
            checks: Vec::new(),
        }
    }

    fn service(id: &str) -> Service {
        Service::new(id.parse().unwrap(), id.parse().unwrap())
    }

    fn check(id: &str, status: Status) -> Check {
        Check {
            id: id.parse().unwrap(),
            name: id.into(),
            status,
            notes: "".into(),
            output: "".into(),
            service_id: None,
            check_type: CheckType::Unknown,
            definition: None,
            passthrough: None,
        }
    }

    /// Returns the node `s1` at 10.0.0.1 with the ID 1, as the leader registers a server.
    fn server(health: Status) -> Registration {
        let mut server = node("s1", "10.0.0.1");
        server.node.id = Some(NodeId::from_u128(1));
        server.service = Some(service("consul"));
        server.checks = vec![check("serfHealth", health)];
        server
    }

    /// Returns whether `registration` is allowed in a catalog that has only `existing`.
    fn is_allowed_after(existing: Registration, registration: &Registration) -> bool {
        let (mut writer, reader) = open_server();
        let command = Command::new(1, [Operation::from(existing)]);
        writer.apply(vec![(Index(1), command)]).unwrap();
        let state = reader.state();
        assert_eq!(state.catalog.nodes().count(), 1);
        reject_server_changes(registration, &state.catalog).is_ok()
    }

    fn is_allowed(registration: &Registration) -> bool {
        is_allowed_after(server(Status::Passing), registration)
    }

    #[test]
    fn live_server_keeps_its_address() {
        assert!(is_allowed(&node("s1", "10.0.0.1")));
        assert!(is_allowed(&node("other", "10.0.0.2")));
        let moved = node("s1", "10.0.0.2");
        assert!(!is_allowed(&moved));
        assert!(is_allowed(&Registration { skip_node_update: true, ..moved }));
    }

    #[test]
    fn live_server_is_not_renamed_through_its_id_even_if_the_update_is_skipped() {
        for skip_node_update in [false, true] {
            let mut renamed = Registration { skip_node_update, ..node("other", "10.0.0.1") };
            renamed.node.id = Some(NodeId::from_u128(1));
            assert!(!is_allowed(&renamed), "{skip_node_update}");
        }
    }

    #[test]
    fn live_server_takes_any_instance_but_its_own() {
        for (id, expected) in [("web", true), ("consul", false), ("Consul", false)] {
            let registration =
                Registration { service: Some(service(id)), ..node("s1", "10.0.0.1") };
            assert_eq!(is_allowed(&registration), expected, "{id}");
        }
    }

    #[test]
    fn live_server_takes_no_serf_check_and_no_check_of_its_own_instance() {
        let is_check_allowed = |id: &str, service: Option<&str>| {
            let service_id = service.map(|text| text.parse().unwrap());
            let checks = vec![Check { service_id, ..check(id, Status::Critical) }];
            is_allowed(&Registration { checks, ..node("s1", "10.0.0.1") })
        };
        assert!(is_check_allowed("disk", None));
        assert!(is_check_allowed("http", Some("web")));
        assert!(!is_check_allowed("serfHealth", None));
        assert!(!is_check_allowed("http", Some("consul")));
    }

    #[test]
    fn node_may_move_if_it_is_no_server_or_gossip_calls_it_dead() {
        let moved = node("s1", "10.0.0.2");
        assert!(is_allowed_after(server(Status::Critical), &moved));
        let client = Registration { service: Some(service("web")), ..server(Status::Passing) };
        assert!(is_allowed_after(client, &moved));
        let mut with_full_disk = server(Status::Passing);
        with_full_disk.checks.push(check("disk", Status::Critical));
        assert!(!is_allowed_after(with_full_disk, &moved));
    }

    #[test]
    fn server_cannot_be_declared_to_run_without_gossip() {
        let mut registration = node("s1", "10.0.0.1");
        registration.node.id = Some(NodeId::from_u128(1));
        assert!(is_allowed(&registration));

        registration.node.meta = Meta::from_pairs([(NO_GOSSIP_KEY.to_owned(), String::new())]);
        assert!(!is_allowed(&registration));
    }
}
