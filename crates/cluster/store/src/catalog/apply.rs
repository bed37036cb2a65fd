//! Validates catalog operations and translates them into calls to the module `edit`, which makes
//! the changes.

use herald_types::{Check, Index, NodeId, NodeName, Service};

use super::edit::{Changes, Editor, InvariantViolation};
use super::operation::{CatalogError, Deregistration, Operation, Registration};
use super::state::{Catalog, NodeEntry};

type ApplyError = crate::change::ApplyError<CatalogError>;

impl From<CatalogError> for ApplyError {
    fn from(error: CatalogError) -> Self {
        Self::Rejected(error)
    }
}

impl Catalog {
    /// Returns whether the name `node` belongs to another machine that is still alive.
    pub fn is_name_taken(&self, node: &NodeName, id: Option<NodeId>) -> bool {
        let owner = self.nodes.get(node);
        owner.is_some_and(|owner| validate_owner(owner, node, id, NameClaim::Direct).is_err())
    }

    /// Applies one operation. Nodes and services that exist in `published`, the catalog that
    /// readers currently see, keep their DNS slots (the cells in which their DNS data is
    /// published).
    ///
    /// # Errors
    /// `Rejected` if the operation is refused, which changes nothing. `Invariant` if the catalog is
    /// inconsistent, in which case it may be partly changed.
    pub fn apply(
        &mut self,
        operation: Operation,
        index: Index,
        published: &Self,
        changes: &mut Changes,
    ) -> Result<(), ApplyError> {
        let edit = &mut Editor { state: self, published, changes, index };
        match operation {
            Operation::Register(registration) => register(edit, *registration),
            Operation::Deregister(target) => deregister(edit, &target),
            Operation::CheckOwnership(node, id) => match edit.state.node(&node) {
                Some(owner) => Ok(validate_owner(owner, &node, Some(id), NameClaim::Direct)?),
                None => Ok(()),
            },
            // The node may have been removed while a server was testing whether it is reachable.
            Operation::SetUnreachable(node, _) if edit.state.node(&node).is_none() => Ok(()),
            Operation::SetUnreachable(node, unreachable) => {
                Ok(edit.set_unreachable(&node, unreachable)?)
            }
        }
    }
}

/// The effect of a registration on its node.
enum NodePlan {
    /// Leaves the existing node unchanged.
    Keep,
    Add,
    /// Replaces the fields of the node with the same name.
    Replace,
    /// Renames the node. Holds its current name.
    Rename(NodeName),
}

/// How a machine comes to claim a node name.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NameClaim {
    /// No node is renamed.
    Direct,
    /// The machine is registered under another name, so its node would be renamed.
    Rename,
}

fn register(edit: &mut Editor<'_>, registration: Registration) -> Result<(), ApplyError> {
    // Validate everything before the first edit: a rejected operation must change nothing.
    let plan = plan_node(edit.state, &registration)?;
    validate_services(edit.state, &plan, &registration)?;

    let Registration { node, service, checks, .. } = registration;
    let name = node.name.clone();
    match plan {
        NodePlan::Keep => {}
        NodePlan::Add => edit.add_node(node),
        NodePlan::Replace => edit.replace_node(node)?,
        NodePlan::Rename(old_name) => {
            // If another node holds the new name, validation has shown that it is dead, so remove
            // it. Names that differ only in case are equal, and belong to the same node.
            if old_name != name && edit.state.nodes.contains_key(&name) {
                edit.remove_node(&name)?;
            }
            edit.rename_node(&old_name, node)?;
        }
    }

    // The service goes first, because its checks refer to it.
    let remaining_checks = match service {
        Some(service) => put_service(edit, &name, service, checks)?,
        None => checks,
    };
    for check in remaining_checks {
        edit.put_check(&name, check)?;
    }
    Ok(())
}

/// Adds or updates an instance. A new instance is added together with its own checks. Returns the
/// checks that remain to be added.
fn put_service(
    edit: &mut Editor<'_>,
    node: &NodeName,
    service: Service,
    checks: Vec<Check>,
) -> Result<Vec<Check>, InvariantViolation> {
    if !is_all_new(edit.state, node, &service, &checks) {
        edit.put_instance(node, service)?;
        return Ok(checks);
    }
    let is_service_check = |check: &Check| check.service_id.as_ref() == Some(&service.id);
    let (service_checks, others) = checks.into_iter().partition(is_service_check);
    edit.add_instance(node, service, service_checks)?;
    Ok(others)
}

/// Returns whether the service and all checks are new to the node, and no check ID is repeated.
fn is_all_new(state: &Catalog, node: &NodeName, service: &Service, checks: &[Check]) -> bool {
    let Some(node_entry) = state.nodes.get(node) else {
        return false;
    };
    // Sort, so that duplicate IDs are adjacent.
    let mut ids: Vec<_> = checks.iter().map(|check| &check.id).collect();
    ids.sort_unstable();
    let has_repeated_id = ids.windows(2).any(|pair| pair[0] == pair[1]);

    !has_repeated_id
        && node_entry.instance(&service.id).is_none()
        && ids.into_iter().all(|id| node_entry.check(id).is_none())
}

/// Decides what a registration does to its node.
fn plan_node(state: &Catalog, registration: &Registration) -> Result<NodePlan, CatalogError> {
    let node = &registration.node;
    let by_name = state.nodes.get(&node.name);
    // Consul's `SkipNodeUpdate` flag protects only an existing node; a missing one is still added.
    if registration.skip_node_update && by_name.is_some() {
        return Ok(NodePlan::Keep);
    }

    // A known ID under another name means that the machine was renamed, as in Consul.
    let by_id = node.id.and_then(|id| state.node_by_id(id));
    let renamed = by_id.filter(|entry| entry.node.name != node.name);
    if let Some(owner) = by_name {
        let claim = if renamed.is_some() { NameClaim::Rename } else { NameClaim::Direct };
        validate_owner(owner, &node.name, node.id, claim)?;
    }

    Ok(match renamed.or(by_name) {
        None => NodePlan::Add,
        Some(entry) if entry.node.name.same_spelling(&node.name) => NodePlan::Replace,
        // A change of case alone is also a rename, because instances store the node's spelling.
        Some(entry) => NodePlan::Rename(entry.node.name.clone()),
    })
}

/// Checks that the machine with `id` may take the name of `owner`, the node that has it now. This
/// is allowed if `id` is missing or is the owner's ID, or if the owner's agent is dead. It is also
/// allowed if the owner has no ID, unless another node is being renamed to this name.
fn validate_owner(
    owner: &NodeEntry,
    name: &NodeName,
    id: Option<NodeId>,
    claim: NameClaim,
) -> Result<(), CatalogError> {
    let is_same_node = id.is_none() || owner.node.id == id;
    let is_unclaimed = owner.node.id.is_none() && claim == NameClaim::Direct;
    if is_same_node || is_unclaimed || owner.has_failed() {
        return Ok(());
    }
    Err(CatalogError::NodeNameTaken {
        name: name.to_string(),
        owner: owner.node.id.map(|id| id.to_string()).unwrap_or_default(),
    })
}

/// Checks that each check's service already exists or is part of the same registration.
fn validate_services(
    state: &Catalog,
    plan: &NodePlan,
    registration: &Registration,
) -> Result<(), CatalogError> {
    let node_entry = || match plan {
        NodePlan::Keep | NodePlan::Replace => state.nodes.get(&registration.node.name),
        // The instances are still under the old name: validation runs before the rename.
        NodePlan::Rename(old) => state.nodes.get(old),
        NodePlan::Add => None,
    };

    for id in registration.checks.iter().filter_map(|check| check.service_id.as_ref()) {
        let is_in_registration =
            registration.service.as_ref().is_some_and(|service| service.id == *id);
        if is_in_registration {
            continue;
        }
        if node_entry().and_then(|entry| entry.instance(id)).is_none() {
            return Err(CatalogError::MissingService { node: registration.node.name.to_string() });
        }
    }
    Ok(())
}

fn deregister(edit: &mut Editor<'_>, target: &Deregistration) -> Result<(), ApplyError> {
    // Deregistration is idempotent, so a missing node is not an error.
    if !edit.state.nodes.contains_key(target.node()) {
        return Ok(());
    }
    match target {
        Deregistration::Node(name) => edit.remove_node(name)?,
        Deregistration::Service(name, id) => edit.remove_instance(name, id)?,
        Deregistration::Check(name, id) => edit.remove_check(name, id)?,
    }
    Ok(())
}
