//! Anti-entropy: finds where the catalog differs from this agent's state.

use herald_store::catalog::NodeEntry;
use herald_types::{Check, Node, SERF_HEALTH, SERVERS_SERVICE, Service};

use crate::core::Core;
use crate::pending::DirtyEntries;

/// Returns this node's entries that are missing from the catalog's `entry`, differ from it, or are
/// unknown to the agent. Ignores other nodes, and the entries that the servers manage on every
/// node.
///
/// A service that allows tag overrides adopts the catalog's tags.
pub(super) fn differences(core: &mut Core, node: &Node, entry: Option<&NodeEntry>) -> DirtyEntries {
    adopt_tags(core, entry);
    let mut differences = DirtyEntries::new(usize::MAX);
    differences.node = entry.is_none_or(|entry| *entry.node != *node);
    let state = core.state();
    for service in state.services() {
        let stored = entry.and_then(|entry| entry.instance(&service.id));
        if stored.is_none_or(|stored| !is_same_service(&stored.service, service)) {
            differences.service(service.id.clone());
        }
    }
    for local in state.checks() {
        let id = &local.check.id;
        let stored = entry.and_then(|entry| entry.check(id));
        let any_output = core.output_waits(id);
        if stored.is_none_or(|stored| !is_same(&stored.check, &local.check, any_output)) {
            differences.check(id.clone());
        }
    }
    let Some(entry) = entry else {
        return differences;
    };
    for id in entry.instances().map(|instance| &instance.service.id) {
        if state.service(id).is_none() && !id.as_str().eq_ignore_ascii_case(SERVERS_SERVICE) {
            differences.service(id.clone());
        }
    }
    for id in entry.checks().map(|stored| &stored.check.id) {
        if state.check(id).is_none() && !id.as_str().eq_ignore_ascii_case(SERF_HEALTH) {
            differences.check(id.clone());
        }
    }
    differences
}

fn adopt_tags(core: &mut Core, entry: Option<&NodeEntry>) {
    let open: Vec<_> = core
        .state()
        .services()
        .filter(|service| service.enable_tag_override)
        .cloned()
        .collect();
    for service in open {
        if let Some(stored) = entry.and_then(|entry| entry.instance(&service.id))
            && stored.service.tags != service.tags
        {
            core.adopt_tags(&service.id, &stored.service.tags);
        }
    }
}

/// Returns whether the catalog's service matches the agent's. Passthrough fields that a server
/// added are ignored if the agent has none.
fn is_same_service(stored: &Service, own: &Service) -> bool {
    if own.rest.is_none() && stored.rest.is_some() {
        let mut stored = stored.clone();
        stored.rest = None;
        stored == *own
    } else {
        stored == own
    }
}

fn is_same(stored: &Check, own: &Check, any_output: bool) -> bool {
    let any_rest = own.rest.is_none() && stored.rest.is_some();
    if (any_output && stored.output != own.output) || any_rest {
        let mut stored = stored.clone();
        if any_output {
            stored.output.clone_from(&own.output);
        }
        stored.rest.clone_from(&own.rest);
        stored == *own
    } else {
        stored == own
    }
}
