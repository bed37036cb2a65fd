//! Validates catalog operations and translates them into calls of `edit`, which makes the changes.

use herald_types::{Check, Index, NodeId, NodeName, Service};

use super::edit::{Broken, Changes, Edit};
use super::operation::{Deregistration, Operation, Refusal, Registration};
use super::state::{Catalog, NodeEntry};

type Stop = crate::change::Stop<Refusal>;

impl From<Refusal> for Stop {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

impl Catalog {
    /// Returns whether the name `node` belongs to another machine that is still alive.
    pub fn is_taken(&self, node: &NodeName, id: Option<NodeId>) -> bool {
        let owner = self.nodes.get(node);
        owner.is_some_and(|owner| validate_owner(owner, node, id, false).is_err())
    }

    /// Applies one operation. Names that exist in `published` keep their slots.
    pub fn apply(
        &mut self,
        operation: Operation,
        index: Index,
        published: &Self,
        changes: &mut Changes,
    ) -> Result<(), Stop> {
        let edit = &mut Edit {
            state: self,
            published,
            changes,
            index,
        };
        match operation {
            Operation::Register(registration) => register(edit, *registration),
            Operation::Deregister(what) => deregister(edit, &what),
            Operation::Own(node, id) => match edit.state.node(&node) {
                Some(owner) => Ok(validate_owner(owner, &node, Some(id), false)?),
                None => Ok(()),
            },
            // The node may have been removed while a server was probing it.
            Operation::Doubt(node, _) if edit.state.node(&node).is_none() => Ok(()),
            Operation::Doubt(node, doubted) => Ok(edit.doubt_node(&node, doubted)?),
        }
    }
}

/// The effect of a registration on its node.
enum NodePlan {
    Keep,
    Add,
    Replace,
    /// Renames the node that currently has the given name.
    Rename(NodeName),
}

fn register(edit: &mut Edit<'_>, registration: Registration) -> Result<(), Stop> {
    // Validate everything before the first edit: a rejected operation must change nothing.
    let plan = plan(edit.state, &registration)?;
    validate_services(edit.state, &plan, &registration)?;
    let Registration {
        node,
        service,
        checks,
        ..
    } = registration;
    let name = node.name.clone();
    match plan {
        NodePlan::Keep => {}
        NodePlan::Add => edit.add_node(node),
        NodePlan::Replace => edit.replace_node(node)?,
        NodePlan::Rename(old) => {
            // After validation, only a dead node can still hold the new name.
            if old != name && edit.state.nodes.contains_key(&name) {
                edit.remove_node(&name)?;
            }
            edit.rename_node(&old, node)?;
        }
    }
    let checks = match service {
        Some(service) => put_service(edit, &name, service, checks)?,
        None => checks,
    };
    for check in checks {
        edit.put_check(&name, check)?;
    }
    Ok(())
}

/// Adds or updates an instance. A new instance is added together with its own checks. Returns the
/// checks that remain to be added.
fn put_service(
    edit: &mut Edit<'_>,
    node: &NodeName,
    service: Service,
    checks: Vec<Check>,
) -> Result<Vec<Check>, Broken> {
    if !is_new(edit.state, node, &service, &checks) {
        edit.put_instance(node, service)?;
        return Ok(checks);
    }
    let is_own = |check: &Check| check.service_id.as_ref() == Some(&service.id);
    let (own, others) = checks.into_iter().partition(is_own);
    edit.add_instance(node, service, own)?;
    Ok(others)
}

/// Returns whether the service and all checks are new to the node, and no check ID is repeated.
fn is_new(state: &Catalog, node: &NodeName, service: &Service, checks: &[Check]) -> bool {
    let Some(host) = state.nodes.get(node) else {
        return false;
    };
    let mut ids: Vec<_> = checks.iter().map(|check| &check.id).collect();
    ids.sort_unstable();
    host.instance(&service.id).is_none()
        && ids.windows(2).all(|pair| pair.first() != pair.last())
        && ids.into_iter().all(|id| host.check(id).is_none())
}

fn plan(state: &Catalog, registration: &Registration) -> Result<NodePlan, Refusal> {
    let node = &registration.node;
    let by_name = state.nodes.get(&node.name);
    if registration.skip_node_update && by_name.is_some() {
        return Ok(NodePlan::Keep);
    }
    let by_id = node.id.and_then(|id| state.node_by_id(id));
    let elsewhere = by_id.filter(|entry| entry.node.name != node.name);
    if let Some(owner) = by_name {
        validate_owner(owner, &node.name, node.id, elsewhere.is_some())?;
    }
    Ok(match elsewhere.or(by_name) {
        None => NodePlan::Add,
        Some(entry) if entry.node.name.same_spelling(&node.name) => NodePlan::Replace,
        Some(entry) => NodePlan::Rename(entry.node.name.clone()),
    })
}

/// Checks that the machine with `id` may take the name of `owner`. It may if it is the owner
/// itself, if the owner has no ID (unless this is a rename), or if the owner's agent is dead.
fn validate_owner(
    owner: &NodeEntry,
    name: &NodeName,
    id: Option<NodeId>,
    renames: bool,
) -> Result<(), Refusal> {
    let itself = id.is_none() || owner.node.id == id;
    let nameless = owner.node.id.is_none() && !renames;
    if itself || nameless || owner.has_failed() {
        return Ok(());
    }
    Err(Refusal::NodeNameTaken {
        name: name.to_string(),
        owner: owner.node.id.map(|id| id.to_string()).unwrap_or_default(),
    })
}

/// Checks that each check's service already exists or is part of the same registration.
fn validate_services(
    state: &Catalog,
    plan: &NodePlan,
    registration: &Registration,
) -> Result<(), Refusal> {
    let host = || match plan {
        NodePlan::Keep | NodePlan::Replace => state.nodes.get(&registration.node.name),
        NodePlan::Rename(old) => state.nodes.get(old),
        NodePlan::Add => None,
    };
    let Registration {
        service, checks, ..
    } = registration;
    let mut named = checks.iter().filter_map(|c| c.service_id.as_ref());
    let all_there = named.all(|id| {
        let comes = service.as_ref().is_some_and(|new| new.id == *id);
        comes || host().is_some_and(|host| host.instance(id).is_some())
    });
    if all_there {
        return Ok(());
    }
    Err(Refusal::MissingService {
        node: registration.node.name.to_string(),
    })
}

fn deregister(edit: &mut Edit<'_>, what: &Deregistration) -> Result<(), Stop> {
    if !edit.state.nodes.contains_key(what.node()) {
        return Ok(());
    }
    match what {
        Deregistration::Node(name) => edit.remove_node(name)?,
        Deregistration::Service(name, id) => edit.remove_instance(name, id)?,
        Deregistration::Check(name, id) => edit.remove_check(name, id)?,
    }
    Ok(())
}
