//! Anti-entropy: finds where the catalog differs from this agent's state.

use herald_api::wire::without_dropped_fields;
use herald_store::catalog::NodeEntry;
use herald_store::catalog::index::NamedPort;
use herald_types::{Check, Node, SERVERS_SERVICE, Service};

use crate::core::Core;
use crate::pending::DirtyEntries;
use crate::state::{LocalState, catalog_id};

/// The name of a maintenance check that an operator has put into the catalog, as the console does for
/// the nodes of other agents.
const CATALOG_MAINTENANCE: &str = "Catalog Maintenance Mode";

/// The program that stores the catalog.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Servers {
    Herald,
    /// At least one server runs Consul, which drops the fields that its release does not know.
    /// Sending those again would change nothing.
    Consul,
}

/// Compares the agent's node, services and checks with `entry`, which is what the catalog has for
/// this node. Returns those that differ or that only one side has. Ignores the service `consul` and
/// the check `serfHealth` if only the catalog has them, because the servers manage those, and
/// likewise a maintenance check named [`CATALOG_MAINTENANCE`].
///
/// A service that allows tag overrides adopts the catalog's tags.
pub(super) fn differences(
    core: &mut Core,
    node: &Node,
    entry: Option<&NodeEntry>,
    servers: Servers,
) -> DirtyEntries {
    // Adopt first, so that overridden tags do not count as a difference.
    adopt_tags(core, entry);

    let mut differences = DirtyEntries::new(usize::MAX);
    differences.node = entry.is_none_or(|entry| !is_same_node(&entry.node, node, servers));
    let state = core.state();
    for service in state.services() {
        let stored = entry.and_then(|entry| entry.instance(&service.id));
        if stored.is_none_or(|stored| !is_same_service(&stored.service, service, servers)) {
            differences.add_service(service.id.clone());
        }
    }
    for local in state.checks() {
        let Some(check) = state.catalog_check(&catalog_id(&local.check.id)) else {
            continue;
        };
        let id = &check.id;
        let stored = entry.and_then(|entry| entry.check(id));
        // If only a check's output changes, its sync is deferred for `check_update_interval`. Such
        // an output is expected to differ, and syncing it here would defeat that setting.
        let ignore_output = core.is_output_deferred(id);
        if stored.is_none_or(|stored| !is_same_check(&stored.check, &check, ignore_output)) {
            differences.add_check(id.clone());
        }
    }

    let Some(entry) = entry else {
        return differences;
    };
    // Now add what only the catalog has. The sync deregisters every ID that the agent does not
    // know.
    for id in entry.instances().map(|instance| &instance.service.id) {
        if state.service(id).is_none() && !id.as_str().eq_ignore_ascii_case(SERVERS_SERVICE) {
            differences.add_service(id.clone());
        }
    }
    for check in entry.checks().map(|stored| &stored.check) {
        let is_managed_elsewhere = check.is_serf_health() || is_catalog_maintenance(check);
        if state.check_for_catalog(&check.id).is_none() && !is_managed_elsewhere {
            differences.add_check(check.id.clone());
        }
    }
    differences
}

/// Protects a maintenance that an operator has put into the catalog. In the catalog, a drain has
/// the same check ID as that maintenance, so syncing the drain would replace or end it. Such checks
/// are removed from `work`.
pub(super) fn preserve_catalog_maintenance(
    work: &mut DirtyEntries,
    state: &LocalState,
    entry: &NodeEntry,
) {
    work.checks.retain(|id| {
        // A manual maintenance at this agent is always synced. It is stored under the catalog's ID,
        // whereas a drain is stored under another ID.
        let is_stored_under_this_id = state.check(id).is_some();
        is_stored_under_this_id
            || !entry.check(id).is_some_and(|stored| is_catalog_maintenance(&stored.check))
    });
}

fn is_catalog_maintenance(check: &Check) -> bool {
    check.is_maintenance() && &*check.name == CATALOG_MAINTENANCE
}

/// Copies the catalog's tags to the services that allow tag overrides.
fn adopt_tags(core: &mut Core, entry: Option<&NodeEntry>) {
    // Collect first, because adopting tags needs the core mutably.
    let overridable: Vec<_> =
        core.state().services().filter(|service| service.enable_tag_override).cloned().collect();
    for service in overridable {
        if let Some(stored) = entry.and_then(|entry| entry.instance(&service.id))
            && stored.service.tags != service.tags
        {
            core.adopt_tags(&service.id, &stored.service.tags);
        }
    }
}

/// Returns whether the catalog's node matches the agent's.
fn is_same_node(stored: &Node, local_entry: &Node, servers: Servers) -> bool {
    if servers == Servers::Consul && stored.locality.is_none() {
        let mut expected = local_entry.clone();
        expected.locality = None;
        return *stored == expected;
    }
    stored == local_entry
}

/// Returns whether the catalog's service matches the agent's.
///
/// Passthrough fields are those that herald stores without interpreting them. If only the catalog's
/// service has any, they are ignored. Named ports among them still count as a difference, because
/// DNS serves those.
fn is_same_service(stored: &Service, local_entry: &Service, servers: Servers) -> bool {
    let as_consul_stores_it;
    let local_entry = if servers == Servers::Consul {
        as_consul_stores_it = without_dropped_fields(local_entry, stored);
        &as_consul_stores_it
    } else {
        local_entry
    };

    let only_catalog_has_passthrough =
        local_entry.passthrough.is_none() && stored.passthrough.is_some();
    if !only_catalog_has_passthrough {
        return stored == local_entry;
    }
    if !NamedPort::list(stored).is_empty() {
        return false;
    }
    let mut comparable = stored.clone();
    comparable.passthrough = None;
    comparable == *local_entry
}

/// Returns whether the catalog's check matches the agent's. Passthrough fields are ignored if only
/// one side has any.
fn is_same_check(stored: &Check, local_entry: &Check, ignore_output: bool) -> bool {
    // Consul's servers before 1.10 do not store a check's interval and timeout.
    let ignore_passthrough = local_entry.passthrough.is_some() != stored.passthrough.is_some();
    let has_ignored_output = ignore_output && stored.output != local_entry.output;
    if !has_ignored_output && !ignore_passthrough {
        return stored == local_entry;
    }

    let mut comparable = stored.clone();
    if ignore_output {
        comparable.output.clone_from(&local_entry.output);
    }
    if ignore_passthrough {
        comparable.passthrough.clone_from(&local_entry.passthrough);
    }
    comparable == *local_entry
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use herald_api::wire::check_schedule;
    use herald_types::{Address, CheckType, Locality, Meta, PassthroughFields, Status};

    use super::*;
    use crate::definition::tests::service;

    /// Returns a service with the msgpack of `{"Ports": [{"Name": "x", "Port": number}]}`.
    fn with_port(number: u8) -> Service {
        let mut fields = b"\x81\xa5Ports\x91\x82\xa4Name\xa1x\xa4Port".to_vec();
        fields.push(number);
        Service { passthrough: PassthroughFields::new(fields), ..service("web", "web") }
    }

    #[test]
    fn only_consul_may_drop_named_ports() {
        let mut stored = service("web", "web");
        assert!(is_same_service(&stored, &with_port(1), Servers::Consul));
        assert!(!is_same_service(&stored, &with_port(1), Servers::Herald));
        stored.port += 1;
        assert!(!is_same_service(&stored, &with_port(1), Servers::Consul));
        assert!(!is_same_service(&with_port(2), &with_port(1), Servers::Consul));
    }

    #[test]
    fn only_consul_may_drop_the_locality_of_the_node() {
        let node = |zone: Option<&str>| Node {
            id: None,
            name: "n1".parse().unwrap(),
            address: Address::from_text("10.0.0.1"),
            tagged_addresses: [].into(),
            meta: Meta::default(),
            locality: zone.map(|zone| {
                let locality = Locality { region: "eu".into(), zone: zone.into() };
                locality.into()
            }),
        };
        let local = node(Some("a"));
        assert!(is_same_node(&node(None), &local, Servers::Consul));
        assert!(!is_same_node(&node(None), &local, Servers::Herald));
        assert!(!is_same_node(&node(Some("b")), &local, Servers::Consul));
    }

    #[test]
    fn deferred_output_does_not_hide_another_interval() {
        let check = |output: &str, interval_seconds: u64| Check {
            id: "c".parse().unwrap(),
            name: "c".into(),
            status: Status::Passing,
            notes: "".into(),
            output: output.into(),
            service_id: None,
            check_type: CheckType::Http,
            definition: None,
            passthrough: check_schedule(
                Duration::from_secs(interval_seconds),
                Duration::from_secs(1),
            ),
        };
        let local = check("new", 10);
        let ignore_output = true;

        assert!(is_same_check(&check("old", 10), &local, ignore_output));
        assert!(!is_same_check(&check("old", 20), &local, ignore_output));
        let without_schedule = Check { passthrough: None, ..check("old", 20) };
        assert!(is_same_check(&without_schedule, &local, ignore_output));
    }
}
