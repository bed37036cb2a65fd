//! Turns pending entries (the node, services and checks whose changes are not yet synced) into
//! catalog operations.

use std::collections::BTreeMap;

use herald_store::catalog::{Deregistration, Operation, Registration};
use herald_types::{Check, Node, Service, ServiceId};

use crate::pending::DirtyEntries;
use crate::state::LocalState;

/// Returns the operations that bring the catalog's copies of the pending entries up to date with
/// `state`. A service and its checks form one registration, since the service must never be
/// discoverable without them.
///
/// Checks whose service is not pending come before the pending services. One of these checks may
/// have moved to a new ID because a pending service's check took its old ID. It must be stored
/// under the new ID before the old one is overwritten.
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
    let mut checks_by_service: BTreeMap<Option<ServiceId>, Vec<Check>> = BTreeMap::new();
    let mut check_removals = Vec::new();
    for id in &pending.checks {
        match state.catalog_check(id) {
            Some(check) => {
                let owner = check.service_id.clone();
                checks_by_service.entry(owner).or_default().push(check);
            }
            None => check_removals
                .push(Operation::Deregister(Deregistration::Check(node.name.clone(), id.clone()))),
        }
    }
    let mut service_operations = Vec::with_capacity(pending.services.len());
    for id in &pending.services {
        service_operations.push(match state.service(id) {
            Some(service) => {
                let service_checks =
                    checks_by_service.remove(&Some(id.clone())).unwrap_or_default();
                register(node, true, Some(Service::clone(service)), service_checks)
            }
            None => Operation::Deregister(Deregistration::Service(node.name.clone(), id.clone())),
        });
    }
    let check_lists = checks_by_service.into_values();
    operations.extend(check_lists.map(|checks| register(node, true, None, checks)));
    operations.append(&mut service_operations);
    operations.append(&mut check_removals);
    operations
}

/// Returns a separate registration for each check in `operation`. Returns none if `operation` is
/// not a registration, or has no service and at most one check.
pub(super) fn split_checks(operation: &Operation) -> Vec<Operation> {
    match operation {
        Operation::Register(registration)
            if registration.service.is_some() || registration.checks.len() > 1 =>
        {
            let register_alone =
                |check: &Check| register(&registration.node, true, None, vec![check.clone()]);
            registration.checks.iter().map(register_alone).collect()
        }
        _ => Vec::new(),
    }
}

/// Names the entry of a refused operation for the log. Outside a full sync, this omits the removal
/// of a check, which has usually gone with its service.
pub(super) fn describe(operation: &Operation, is_full_sync: bool) -> Option<String> {
    Some(match operation {
        Operation::Register(it) => match (&it.service, it.checks.first()) {
            (Some(service), _) => format!("service {}", service.id),
            (None, Some(check)) => format!("check {}", check.id),
            (None, None) => "its node, which needs acl.tokens.agent".to_owned(),
        },
        Operation::Deregister(Deregistration::Service(_, id)) => format!("removal of service {id}"),
        Operation::Deregister(Deregistration::Check(_, id)) if is_full_sync => {
            format!("removal of check {id}")
        }
        _ => return None,
    })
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
