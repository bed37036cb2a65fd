//! Turns pending entries (the node, services and checks whose changes are not yet synced) into
//! catalog operations.

use std::collections::BTreeMap;

use herald_store::catalog::{Deregistration, Operation, Registration};
use herald_types::{Check, Node, Service, ServiceId};

use crate::pending::DirtyEntries;
use crate::state::LocalState;

/// Returns the operations that bring the catalog's copies of the pending entries up to date with
/// `state`. A service and its checks form one registration, since the service must never be
/// discoverable without them. Checks of existing services come before new services, because a new
/// service's check may have taken over the former ID of an existing check.
///
/// Checks are removed last, because a client agent sends the operations one by one. If a critical
/// check were removed before its service is updated, the instance would briefly appear in DNS
/// answers with its old address.
pub(super) fn operations(
    node: &Node,
    state: &LocalState,
    pending: &DirtyEntries,
) -> Vec<Operation> {
    let mut operations = Vec::with_capacity(pending.len() + 1);
    // Only this operation updates the node; all others set `skip_node_update`.
    if pending.node {
        operations.push(register(node, false, None, Vec::new()));
    }
    let mut checks: BTreeMap<Option<&ServiceId>, Vec<Check>> = BTreeMap::new();
    let mut removals = Vec::new();
    for id in &pending.checks {
        match state.check(id) {
            Some(local) => {
                let owner = local.check.service_id.as_ref();
                checks.entry(owner).or_default().push(local.check.clone());
            }
            None => removals.push(Operation::Deregister(Deregistration::Check(
                node.name.clone(),
                id.clone(),
            ))),
        }
    }
    let mut services = Vec::with_capacity(pending.services.len());
    for id in &pending.services {
        services.push(match state.service(id) {
            Some(service) => {
                let service_checks = checks.remove(&Some(id)).unwrap_or_default();
                register(node, true, Some(Service::clone(service)), service_checks)
            }
            None => Operation::Deregister(Deregistration::Service(node.name.clone(), id.clone())),
        });
    }
    let check_lists = checks.into_values();
    operations.extend(check_lists.map(|checks| register(node, true, None, checks)));
    operations.append(&mut services);
    operations.append(&mut removals);
    operations
}

/// Returns a separate registration for each check in `operation`. Returns none if `operation` is
/// not a registration, or has no service and at most one check.
pub(super) fn split_checks(operation: &Operation) -> Vec<Operation> {
    match operation {
        Operation::Register(registration)
            if registration.service.is_some() || registration.checks.len() > 1 =>
        {
            let single =
                |check: &Check| register(&registration.node, true, None, vec![check.clone()]);
            registration.checks.iter().map(single).collect()
        }
        _ => Vec::new(),
    }
}

fn register(
    node: &Node,
    skip_node_update: bool,
    service: Option<Service>,
    checks: Vec<Check>,
) -> Operation {
    Operation::Register(Box::new(Registration {
        node: node.clone(),
        skip_node_update,
        service,
        checks,
    }))
}
