//! `Catalog.Register`, `Catalog.Deregister` and `Catalog.Remove`.

mod consul_agents;
mod remove;
mod servers;

use std::time::Duration;

use herald_runtime::clock;
use herald_store::catalog::{
    Catalog, CatalogError, Deregistration, NodeEntry, Operation, Registration,
};
use herald_store::{State, StoreError};
use herald_types::{
    Address, Check, CheckType, Failover, Node, NodeId, NodeName, RequestContext, ServiceId, Status,
    is_dns_label,
};

pub(super) use self::consul_agents::REGISTER;
pub use self::remove::Remove;
pub(super) use self::servers::reject_server_changes;
use crate::method::Write;
use crate::server::Server;
use crate::wire::{
    AgentDeregisterRequest, DeregisterRequest, NodeService, RegisterRequest, encode, text_or_empty,
};
use crate::{MethodError, Permission, Resource};

/// How long a registration waits for gossip to determine whether the agent that owns the node name
/// has gone.
const NAME_CONFLICT_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Polling interval during that wait.
const NAME_CONFLICT_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Adds or replaces a node, optionally with a service and checks.
#[derive(Debug)]
pub struct Register {
    registration: Box<Registration>,
    /// Whether the request came from an agent, which must not write to another agent's node.
    by_agent: bool,
    /// Whether the service has service mesh fields, which herald stores but does not act on.
    in_mesh: bool,
}

impl From<Registration> for Register {
    fn from(registration: Registration) -> Self {
        Self { registration: Box::new(registration), by_agent: false, in_mesh: false }
    }
}

impl Write for Register {
    const METHOD: &'static str = "Catalog.Register";
    type Request<'a> = RegisterRequest<'a>;
    type Reply = ();

    fn new(request: RegisterRequest<'_>) -> Result<Self, MethodError> {
        let service = request.service.as_ref();
        let in_mesh = service.is_some_and(NodeService::is_in_mesh);
        let (_, registration) = request.validate().map_err(MethodError::invalid)?;
        Ok(Self { by_agent: true, in_mesh, ..registration.into() })
    }

    fn encode_request(&self) -> Vec<u8> {
        encode(&RegisterRequest::new(&self.registration))
    }

    /// Leaves out `Port` if the server has refused it beside `Ports`. The first attempt has both,
    /// because Consul's servers before 1.22 ignore `Ports` and need `Port`.
    fn encode_alternative(&self, error: &MethodError) -> Option<Vec<u8>> {
        if !error.is_port_with_ports() {
            return None;
        }
        let mut request = RegisterRequest::new(&self.registration);
        request.service.as_mut()?.port = 0;
        Some(encode(&request))
    }

    fn required_permissions<'a>(&'a self, state: &'a State) -> Vec<Permission<'a>> {
        register_permissions(&self.registration, state)
    }

    fn machine_permissions(&self) -> Vec<Permission<'_>> {
        vec![Resource::Node.write(self.registration.node.name.as_str())]
    }

    async fn run(self, server: &Server, context: &RequestContext) -> Result<(), MethodError> {
        let mut registration = self.registration;
        let mut operations = Vec::new();
        if self.by_agent {
            let node = &registration.node;
            let ownership_check = claim_node(server, context, &node.name, node.id).await?;
            // A registration that updates the node performs the same ownership check by itself.
            if registration.skip_node_update {
                operations.extend(ownership_check);
            }
        }

        // Only with ACLs does a write have an author.
        if context.author.is_some() {
            // Authorize again: the node may have been removed while `claim_node` waited, and
            // creating it needs other permissions.
            let state = server.reader.state();
            let needed = register_permissions(&registration, &state);
            server.authorize(context, &needed).await?;
            // A registration that changes nothing needs only read permissions. Keep it out of the
            // Raft log, which any reader could otherwise fill.
            if !needed.iter().any(Permission::is_write) {
                return Ok(());
            }
            // With `SkipNodeUpdate`, the node's fields in the request were not authorized. Yet if
            // the node is removed before the command is applied, the store creates it from them,
            // and the ID of another node would rename that node. So replace them with the stored
            // fields.
            if registration.skip_node_update
                && let Some(entry) = state.catalog.node(&registration.node.name)
            {
                registration.node = Node::clone(&entry.node);
            }
        }

        reject_server_changes(&registration, &server.reader.catalog())
            .map_err(MethodError::invalid)?;
        warn_about_names(&registration, &server.reader.catalog());
        // Warn only for a new service, or every anti-entropy sync would log it again.
        if self.in_mesh
            && let Some(service) = &registration.service
            && server.reader.catalog().service(&service.name).is_none()
        {
            tracing::warn!(
                service = %service.name,
                "service mesh fields (Kind, Proxy, Connect) are stored, but have no effect"
            );
        }

        operations.push(Operation::Register(registration));
        commit(server, context, operations).await
    }
}

/// Removes a node, a service or a check. A missing entry is not an error.
#[derive(Debug)]
pub struct Deregister {
    target: Deregistration,
    /// The node ID of the agent that is removing its own entry. Consul agents do not send it.
    node_id: Option<NodeId>,
    /// Whether the request came from an agent, which must not write to another agent's node.
    by_agent: bool,
}

impl Deregister {
    /// Creates a deregistration. With a `node_id`, the deregistration applies only while the node
    /// has that ID.
    pub fn with_owner(node_id: Option<NodeId>, target: Deregistration) -> Self {
        Self { target, node_id, by_agent: node_id.is_some() }
    }
}

impl Write for Deregister {
    const METHOD: &'static str = "Catalog.Deregister";
    type Request<'a> = AgentDeregisterRequest<'a>;
    type Reply = ();

    fn new(request: AgentDeregisterRequest<'_>) -> Result<Self, MethodError> {
        let AgentDeregisterRequest { node_id, request } = request;
        let (_, target) = request.validate().map_err(MethodError::invalid)?;
        Ok(Self { target, node_id: node_id.parse().ok(), by_agent: true })
    }

    fn encode_request(&self) -> Vec<u8> {
        encode(&AgentDeregisterRequest {
            node_id: text_or_empty(self.node_id),
            request: DeregisterRequest::new(&self.target),
        })
    }

    fn required_permissions<'a>(&'a self, state: &'a State) -> Vec<Permission<'a>> {
        deregister_permissions(&self.target, state)
    }

    fn machine_permissions(&self) -> Vec<Permission<'_>> {
        vec![Resource::Node.write(self.target.node().as_str())]
    }

    fn subject(&self, _: &State) -> String {
        match &self.target {
            Deregistration::Node(node) => format!("node {node}"),
            Deregistration::Service(node, id) => format!("service {id} on {node}"),
            Deregistration::Check(node, id) => format!("check {id} on {node}"),
        }
    }

    async fn run(self, server: &Server, context: &RequestContext) -> Result<(), MethodError> {
        let mut operations = Vec::new();
        if self.by_agent {
            // The ownership check goes into the same command, so that it is atomic with the
            // removal.
            operations.extend(claim_node(server, context, self.target.node(), self.node_id).await?);
        }
        operations.push(Operation::Deregister(self.target));
        commit(server, context, operations).await
    }
}

/// Returns the permissions needed for everything that a registration writes or replaces.
///
/// A refusal names the first missing permission, and must not reveal an entry that the caller may
/// not read. So the permissions that follow from the request alone come first. Those whose names
/// come from the catalog are marked with `stored` or `stored_on`, which makes a refusal omit a
/// hidden name.
pub(crate) fn register_permissions<'a>(
    registration: &'a Registration,
    state: &'a State,
) -> Vec<Permission<'a>> {
    let node = &registration.node;
    let service = registration.service.as_ref();
    let mut permissions = Vec::new();
    if let Some(service) = service {
        permissions.push(Resource::Service.write(service.name.as_str()));
    }

    let mut node_entry = state.catalog.node(&node.name);
    permissions.extend(session_permissions(registration, node_entry.map(|entry| &*entry.node)));
    if let Some(entry) = node_entry
        && leaves_node_unchanged(registration, entry)
    {
        // The node is not written, but success would confirm that the caller has guessed its
        // fields, so require permission to read it. With `SkipNodeUpdate` the fields are ignored,
        // but a request without anything to write would still confirm the node's name.
        if !registration.skip_node_update || (service.is_none() && registration.checks.is_empty()) {
            let read = Resource::Node.read(entry.node.name.as_str());
            permissions.push(read.stored_on(node.name.as_str()));
        }
    } else {
        // The node is changed or missing. A missing node is created even with `SkipNodeUpdate`.
        permissions.push(Resource::Node.write(node.name.as_str()));
        // Rules distinguish upper and lower case, but the catalog does not. So the stored spelling
        // of the name needs the permission too.
        if let Some(entry) = node_entry {
            permissions.push(write_permission(entry, None).stored());
        }
        // A known ID with a new name renames that node.
        if let Some(entry) = node.id.and_then(|id| state.catalog.node_by_id(id)) {
            permissions.push(write_permission(entry, None).stored());
            node_entry = Some(entry);
        }
    }

    // The service's name may be stored in another spelling too.
    if let Some(existing) = service.and_then(|service| state.catalog.service(&service.name)) {
        permissions.push(Resource::Service.write(existing.name.as_str()).stored());
    }

    // A node that does not exist yet has no instances or checks to replace.
    let Some(node_entry) = node_entry else {
        return permissions;
    };
    // Reusing an instance ID overwrites that instance, which may belong to another service.
    if let Some(service) = service
        && node_entry.instance(&service.id).is_some()
    {
        permissions.push(write_permission(node_entry, Some(&service.id)).stored());
    }
    for check in &registration.checks {
        add_check_permissions(&mut permissions, check, registration, node_entry);
    }
    permissions
}

/// Returns whether `registration` leaves the fields of the existing node `entry` as they are.
fn leaves_node_unchanged(registration: &Registration, entry: &NodeEntry) -> bool {
    let node = &registration.node;
    registration.skip_node_update
        || (*entry.node == *node && entry.node.name.same_spelling(&node.name))
}

/// Adds the permissions needed for one check of `registration`, whose node is `node_entry`.
fn add_check_permissions<'a>(
    permissions: &mut Vec<Permission<'a>>,
    check: &Check,
    registration: &'a Registration,
    node_entry: &'a NodeEntry,
) {
    let replaced_check = node_entry.check(&check.id).map(|entry| &entry.check);
    // Permission to write the node is enough for two changes to the check of an instance. The first
    // is an update, because such a token could remove the check anyway. An agent relies on that
    // after the token of the check's service has been deleted.
    let is_update = replaced_check.is_some_and(|old| old.service_id == check.service_id);
    // The second is a new maintenance check, which takes the instance out of service. Such a token
    // could remove the instance anyway.
    let is_maintenance =
        replaced_check.is_none() && check.is_maintenance() && check.status == Status::Critical;

    let new_instance_id = registration.service.as_ref().map(|service| &service.id);
    // A check needs permission on both its old and its new owner, which is an instance or else the
    // node.
    for version in replaced_check.into_iter().chain([check]) {
        let owner = version.service_id.as_ref();
        // The service being registered is already covered.
        if owner.is_some() && owner == new_instance_id {
            continue;
        }
        let mut needed = write_permission(node_entry, owner);
        if is_update || is_maintenance {
            needed = needed.or_node(node_entry.node.name.as_str());
        }
        permissions.push(needed.stored_on(registration.node.name.as_str()));
    }
}

/// Returns the permissions needed to register a check of the type `session`. The status of such a
/// check reveals whether the node has a session with a given name. `stored` is the node as the
/// catalog has it.
fn session_permissions<'a>(
    registration: &'a Registration,
    stored: Option<&'a Node>,
) -> Vec<Permission<'a>> {
    let mut checks = registration.checks.iter();
    if !checks.any(|check| check.check_type == CheckType::Session) {
        return Vec::new();
    }
    let mut permissions = vec![Resource::Session.read(registration.node.name.as_str())];
    // As in `register_permissions`, the stored spelling of the name needs the permission too.
    if let Some(node) = stored {
        permissions.push(Resource::Session.read(node.name.as_str()).stored());
    }
    permissions
}

/// Returns the permissions needed for a deregistration.
pub(crate) fn deregister_permissions<'a>(
    target: &'a Deregistration,
    state: &'a State,
) -> Vec<Permission<'a>> {
    let Some(node_entry) = state.catalog.node(target.node()) else {
        return vec![Resource::Node.write(target.node().as_str())];
    };
    let owner = match target {
        Deregistration::Node(_) => None,
        Deregistration::Service(_, id) => Some(id),
        Deregistration::Check(_, id) => {
            node_entry.check(id).and_then(|entry| entry.check.service_id.as_ref())
        }
    };
    let needed = write_permission(node_entry, owner).or_node(node_entry.node.name.as_str());
    vec![needed.stored_on(target.node().as_str())]
}

/// Returns the permission to change an instance on `node_entry`, or the node itself if there is no
/// such instance.
fn write_permission<'a>(node_entry: &'a NodeEntry, instance: Option<&ServiceId>) -> Permission<'a> {
    match instance.and_then(|id| node_entry.instance(id)) {
        Some(instance) => Resource::Service.write(instance.service.name.as_str()),
        None => Resource::Node.write(node_entry.node.name.as_str()),
    }
}

/// Builds the operation that asserts that `node` belongs to the calling agent, whose node ID is
/// `id`. Returns `None` if the agent sent no ID.
///
/// # Errors
/// Fails if gossip has refused this node name to an agent at the caller's address, because another
/// live agent has the name.
async fn claim_node(
    server: &Server,
    context: &RequestContext,
    node: &NodeName,
    id: Option<NodeId>,
) -> Result<Option<Operation>, MethodError> {
    // The caller may have just replaced another agent of the same name. Give gossip time to detect
    // that the old agent is gone.
    let deadline = clock::now() + NAME_CONFLICT_TIMEOUT;
    while server.reader.catalog().is_name_taken(node, id) && clock::now() < deadline {
        tokio::time::sleep(NAME_CONFLICT_POLL_INTERVAL).await;
    }

    // Consul agents do not always send their node ID, so also identify the caller by its address.
    if let Some(membership) = &server.membership
        && let Some(source) = context.source
        && membership.lan.rejected_name_claim(node.as_str(), source)
    {
        return Err(name_taken(server, context, node));
    }
    Ok(id.map(|id| Operation::CheckOwnership(node.clone(), id)))
}

/// Commits a registration or a deregistration.
async fn commit(
    server: &Server,
    context: &RequestContext,
    operations: Vec<Operation>,
) -> Result<(), MethodError> {
    let Err(error) = server.commit(context, operations).await else {
        return Ok(());
    };
    // The store's error has the ID of the agent that owns the name. Not every caller may read that
    // ID, so build the error again for this caller.
    if let MethodError::Rejected(StoreError::Catalog(CatalogError::NodeNameTaken { name, .. })) =
        &error
        && let Ok(node) = name.parse()
    {
        return Err(name_taken(server, context, &node));
    }
    Err(error)
}

/// Returns the error that another agent has the name `node`. The error includes that agent's ID
/// only if the caller may read the node.
fn name_taken(server: &Server, context: &RequestContext, node: &NodeName) -> MethodError {
    let permissions = server.try_authorize(context, &[]);
    let catalog = server.reader.catalog();
    let mut owner_id = None;
    if let Some(entry) = catalog.node(node)
        && let Some(permissions) = permissions
        && permissions.would_allow(Resource::Node.read(entry.node.name.as_str()))
    {
        owner_id = entry.node.id;
    }
    let error = CatalogError::NodeNameTaken {
        name: node.to_string(),
        owner: text_or_empty(owner_id).into(),
    };
    MethodError::Rejected(error.into())
}

/// Warns about names and addresses in a registration that DNS cannot serve well, and about invalid
/// failover settings in the service's metadata. Only entries that are not yet in `catalog` are
/// logged, so that each is reported once rather than on every write.
fn warn_about_names(registration: &Registration, catalog: &Catalog) {
    let node = &registration.node.name;
    if catalog.node(node).is_none() && !node.as_str().split('.').all(is_dns_label) {
        tracing::warn!(
            %node,
            "node name is hard to look up over DNS: use a-z, 0-9, - and ."
        );
    }

    let node_entry = catalog.node(node);
    let address = &registration.node.address;
    let is_new_address = node_entry
        .is_none_or(|entry| !registration.skip_node_update && entry.node.address != *address);
    if is_new_address
        && let Some(host) = address.host()
        && let Err(error) = host.parse::<Address>()
    {
        tracing::warn!(%node, "the node's address is left out of DNS answers: {error}");
    }

    let Some(service) = &registration.service else {
        return;
    };
    if let Err(error) = Failover::from_meta(&service.meta)
        && node_entry.is_none_or(|entry| entry.instance(&service.id).is_none())
    {
        // Only warn: a Consul agent has already accepted this invalid failover setting, and
        // rejecting it here would keep the instance out of the catalog.
        tracing::warn!(service = %service.name, "{error}; it has no effect");
    }
    if catalog.service(&service.name).is_none() && !is_dns_label(service.name.as_str()) {
        tracing::warn!(
            service = %service.name,
            "service name is hard to look up over DNS: use a-z, 0-9 and -"
        );
    }
}

#[cfg(test)]
mod tests;
