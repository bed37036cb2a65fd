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
    if pending.node {
        operations.push(register_node(node));
    }

    let mut checks_by_service: BTreeMap<Option<ServiceId>, Vec<Check>> = BTreeMap::new();
    let mut check_removals = Vec::new();
    for id in &pending.checks {
        if let Some(check) = state.catalog_check(id) {
            let owner = check.service_id.clone();
            checks_by_service.entry(owner).or_default().push(check);
        } else {
            let removal = Deregistration::Check(node.name.clone(), id.clone());
            check_removals.push(Operation::Deregister(removal));
        }
    }

    let mut service_operations = Vec::with_capacity(pending.services.len());
    for id in &pending.services {
        let operation = match state.service(id) {
            Some(service) => {
                let service_checks =
                    checks_by_service.remove(&Some(id.clone())).unwrap_or_default();
                register_entries(node, Some(Service::clone(service)), service_checks)
            }
            None => Operation::Deregister(Deregistration::Service(node.name.clone(), id.clone())),
        };
        service_operations.push(operation);
    }

    let check_lists = checks_by_service.into_values();
    operations.extend(check_lists.map(|checks| register_entries(node, None, checks)));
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
                |check: &Check| register_entries(&registration.node, None, vec![check.clone()]);
            registration.checks.iter().map(register_alone).collect()
        }
        _ => Vec::new(),
    }
}

/// Describes a refused operation for the log, or returns `None` if it should not be logged. The
/// removal of a check is only logged in a full sync, because otherwise the catalog has usually
/// removed the check with its service already.
pub(super) fn describe(operation: &Operation, is_full_sync: bool) -> Option<String> {
    match operation {
        Operation::Register(registration) => Some(describe_registration(registration)),
        Operation::Deregister(Deregistration::Service(_, id)) => {
            Some(format!("removal of service {id}"))
        }
        Operation::Deregister(Deregistration::Check(_, id)) if is_full_sync => {
            Some(format!("removal of check {id}"))
        }
        _ => None,
    }
}

fn describe_registration(registration: &Registration) -> String {
    if let Some(service) = &registration.service {
        format!("service {}", service.id)
    } else if let Some(check) = registration.checks.first() {
        format!("check {}", check.id)
    } else {
        "its node, which needs acl.tokens.agent".to_owned()
    }
}

/// Returns the operation that updates the node itself.
fn register_node(node: &Node) -> Operation {
    Operation::Register(Box::new(Registration {
        node: node.clone(),
        skip_node_update: false,
        service: None,
        checks: Vec::new(),
    }))
}

/// Returns an operation that registers a service or checks without updating their node.
fn register_entries(node: &Node, service: Option<Service>, checks: Vec<Check>) -> Operation {
    Operation::Register(Box::new(Registration {
        node: node.clone(),
        skip_node_update: true,
        service,
        checks,
    }))
}
