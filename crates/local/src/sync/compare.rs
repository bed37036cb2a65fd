//! Anti-entropy: finds where the catalog differs from this agent's state.

use herald_store::catalog::NodeEntry;
use herald_store::catalog::index::NamedPort;
use herald_types::{Check, Node, SERVERS_SERVICE, Service};

use crate::core::Core;
use crate::pending::DirtyEntries;
use crate::state::{LocalState, catalog_id};

/// The name of a maintenance check that an operator has put into the catalog, as the console does for
/// the nodes of other agents.
const CATALOG_MAINTENANCE: &str = "Catalog Maintenance Mode";

/// Compares the agent's node, services and checks with `entry`, which is what the catalog has for
/// this node. Returns those that differ or that only one side has. Ignores the service `consul` and
/// the check `serfHealth` if only the catalog has them, because the servers manage those, and
/// likewise a maintenance check named [`CATALOG_MAINTENANCE`].
///
/// A service that allows tag overrides adopts the catalog's tags.
pub(super) fn differences(core: &mut Core, node: &Node, entry: Option<&NodeEntry>) -> DirtyEntries {
    // Adopt first, so that overridden tags do not count as a difference.
    adopt_tags(core, entry);
    let mut differences = DirtyEntries::new(usize::MAX);
    differences.node = entry.is_none_or(|entry| *entry.node != *node);
    let state = core.state();
    for service in state.services() {
        let stored = entry.and_then(|entry| entry.instance(&service.id));
        if stored.is_none_or(|stored| !is_same_service(&stored.service, service)) {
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
        let is_foreign = check.is_serf_health() || is_catalog_maintenance(check);
        if state.check_for_catalog(&check.id).is_none() && !is_foreign {
            differences.add_check(check.id.clone());
        }
    }
    differences
}

/// Removes from `work` the drains that would replace or end an operator's maintenance in the catalog,
/// which has the same check ID.
pub(super) fn spare_catalog_maintenance(
    work: &mut DirtyEntries,
    state: &LocalState,
    entry: &NodeEntry,
) {
    work.checks.retain(|id| {
        let stored = entry.check(id);
        state.check(id).is_some()
            || !stored.is_some_and(|stored| is_catalog_maintenance(&stored.check))
    });
}

fn is_catalog_maintenance(check: &Check) -> bool {
    check.is_maintenance() && &*check.name == CATALOG_MAINTENANCE
}

fn adopt_tags(core: &mut Core, entry: Option<&NodeEntry>) {
    // Collect first, because adopting tags needs the core mutably.
    let services = core.state().services();
    let overridable = services.filter(|service| service.enable_tag_override);
    let overridable: Vec<_> = overridable.cloned().collect();
    for service in overridable {
        if let Some(stored) = entry.and_then(|entry| entry.instance(&service.id))
            && stored.service.tags != service.tags
        {
            core.adopt_tags(&service.id, &stored.service.tags);
        }
    }
}

/// Returns whether the catalog's service matches the agent's. Passthrough fields, which herald
/// stores without interpreting them, are ignored if only the catalog's service has any, unless
/// they include named ports, which DNS serves.
fn is_same_service(stored: &Service, local_entry: &Service) -> bool {
    if local_entry.passthrough.is_none() && stored.passthrough.is_some() {
        if !NamedPort::list(stored).is_empty() {
            return false;
        }
        let mut stored = stored.clone();
        stored.passthrough = None;
        stored == *local_entry
    } else {
        stored == local_entry
    }
}

/// Returns whether the catalog's check matches the agent's. Passthrough fields are treated as in
/// `is_same_service`.
fn is_same_check(stored: &Check, local_entry: &Check, ignore_output: bool) -> bool {
    // Consul's servers before 1.10 do not store a check's interval and timeout.
    let ignore_passthrough = local_entry.passthrough.is_some() != stored.passthrough.is_some();
    if (ignore_output && stored.output != local_entry.output) || ignore_passthrough {
        let mut stored = stored.clone();
        if ignore_output {
            stored.output.clone_from(&local_entry.output);
        }
        stored.passthrough.clone_from(&local_entry.passthrough);
        stored == *local_entry
    } else {
        stored == local_entry
    }
}
