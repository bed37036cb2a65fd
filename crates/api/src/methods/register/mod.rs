//! `Catalog.Register` and `Catalog.Deregister`.

use std::time::Duration;

use herald_base::clock;
use herald_store::State;
use herald_store::catalog::{Catalog, Deregistration, NodeEntry, Operation, Refusal, Registration};
use herald_types::{Failover, NodeId, NodeName, RequestContext, ServiceId, is_dns_label};

use crate::method::Write;
use crate::server::Server;
use crate::wire::{DeregisterRequest, NodeService, OwnDeregisterRequest, RegisterRequest, encode};
use crate::{MethodError, Resource, Right};

/// Maximum wait for gossip to determine whether a node has replaced another one.
const SETTLED: Duration = Duration::from_millis(1_500);
/// Polling interval during that wait.
const LOOK: Duration = Duration::from_millis(50);

/// Adds or replaces a node, optionally with a service and checks.
#[derive(Debug)]
pub struct Register {
    registration: Box<Registration>,
    /// Whether the request came from an agent, which must not write to another agent's node.
    by_agent: bool,
    in_mesh: bool,
}

impl From<Registration> for Register {
    fn from(registration: Registration) -> Self {
        Self {
            registration: Box::new(registration),
            by_agent: false,
            in_mesh: false,
        }
    }
}

impl Write for Register {
    const METHOD: &'static str = "Catalog.Register";
    type Request<'a> = RegisterRequest<'a>;
    type Reply = ();

    fn new(request: RegisterRequest<'_>) -> Result<Self, MethodError> {
        let in_mesh = request
            .service
            .as_ref()
            .is_some_and(NodeService::is_in_mesh);
        let (_, registration) = request.validate().map_err(MethodError::invalid)?;
        Ok(Self {
            by_agent: true,
            in_mesh,
            ..registration.into()
        })
    }

    fn request(&self) -> Vec<u8> {
        encode(&RegisterRequest::new(&self.registration))
    }

    fn rights<'a>(&'a self, state: &'a State) -> Vec<Right<'a>> {
        rights_to_register(&self.registration, state)
    }

    async fn run(self, server: &Server, context: &RequestContext) -> Result<(), MethodError> {
        let (registration, mut operations) = (self.registration, Vec::new());
        if self.by_agent {
            let own = claim(
                server,
                context,
                &registration.node.name,
                registration.node.id,
            )
            .await?;
            // A registration that updates the node performs the same ownership check by itself.
            operations.extend(own.filter(|_| registration.skip_node_update));
        }
        warn_of_names(&registration, &server.reader.catalog());
        if let Some(service) = registration.service.as_ref().filter(|_| self.in_mesh)
            && server.reader.catalog().service(&service.name).is_none()
        {
            tracing::warn!(
                service = %service.name,
                "service mesh fields (Kind, Proxy, Connect) are stored, but have no effect"
            );
        }
        operations.push(Operation::Register(registration));
        server.commit(context, operations).await.map(drop)
    }
}

/// Removes a node, a service or a check. A missing entry is not an error.
#[derive(Debug)]
pub struct Deregister {
    what: Deregistration,
    /// The node ID of the agent that is removing its own entry. Consul agents do not send it.
    machine: Option<NodeId>,
    by_agent: bool,
}

impl Deregister {
    /// Creates a deregistration. If a node ID is given, it applies only while the node has that ID.
    pub fn by(machine: Option<NodeId>, what: Deregistration) -> Self {
        Self {
            what,
            machine,
            by_agent: machine.is_some(),
        }
    }
}

impl Write for Deregister {
    const METHOD: &'static str = "Catalog.Deregister";
    type Request<'a> = OwnDeregisterRequest<'a>;
    type Reply = ();

    fn new(own: OwnDeregisterRequest<'_>) -> Result<Self, MethodError> {
        let (_, what) = own.request.validate().map_err(MethodError::invalid)?;
        Ok(Self {
            what,
            machine: own.node_id.parse().ok(),
            by_agent: true,
        })
    }

    fn request(&self) -> Vec<u8> {
        encode(&OwnDeregisterRequest {
            node_id: self
                .machine
                .map(|id| id.to_string().into())
                .unwrap_or_default(),
            request: DeregisterRequest::new(&self.what),
        })
    }

    fn rights<'a>(&'a self, state: &'a State) -> Vec<Right<'a>> {
        rights_to_deregister(&self.what, state)
    }

    async fn run(self, server: &Server, context: &RequestContext) -> Result<(), MethodError> {
        let mut operations = Vec::new();
        if self.by_agent {
            operations.extend(claim(server, context, self.what.node(), self.machine).await?);
        }
        operations.push(Operation::Deregister(self.what));
        server.commit(context, operations).await.map(drop)
    }
}

/// Returns the permissions needed for everything that a registration writes or replaces.
pub(crate) fn rights_to_register<'a>(
    registration: &'a Registration,
    state: &'a State,
) -> Vec<Right<'a>> {
    let (node, service) = (&registration.node, registration.service.as_ref());
    let (mut host, mut rights) = (state.catalog.node(&node.name), Vec::new());
    if !registration.skip_node_update || host.is_none() {
        rights.push(Resource::NODE.write(node.name.as_str()));
        // A known ID with a new name renames that node.
        let renamed = node.id.and_then(|id| state.catalog.node_by_id(id));
        rights.extend(renamed.map(|entry| right_to_change(entry, None)));
        host = renamed.or(host);
    }
    rights.extend(service.map(|service| Resource::SERVICE.write(service.name.as_str())));
    let Some(host) = host else { return rights };
    let new = service.map(|service| &service.id);
    let replaced = new.filter(|id| host.instance(id).is_some());
    rights.extend(replaced.map(|id| right_to_change(host, Some(id))));
    for check in &registration.checks {
        let replaced = host.check(&check.id).map(|entry| &entry.check);
        let owners = replaced
            .into_iter()
            .chain([check])
            .map(|it| it.service_id.as_ref());
        let others = owners.filter(|owner| owner.is_none() || *owner != new);
        rights.extend(others.map(|owner| right_to_change(host, owner)));
    }
    rights
}

/// Returns the permissions needed for a deregistration.
pub(crate) fn rights_to_deregister<'a>(
    what: &'a Deregistration,
    state: &'a State,
) -> Vec<Right<'a>> {
    let Some(host) = state.catalog.node(what.node()) else {
        return vec![Resource::NODE.write(what.node().as_str())];
    };
    let owner = match what {
        Deregistration::Node(_) => None,
        Deregistration::Service(_, id) => Some(id),
        Deregistration::Check(_, id) => host.check(id).and_then(|it| it.check.service_id.as_ref()),
    };
    vec![right_to_change(host, owner)]
}

/// Returns the permission to change an instance on `host`, or the node itself if there is no such
/// instance.
fn right_to_change<'a>(host: &'a NodeEntry, instance: Option<&ServiceId>) -> Right<'a> {
    match instance.and_then(|id| host.instance(id)) {
        Some(instance) => Resource::SERVICE.write(instance.service.name.as_str()),
        None => Resource::NODE.write(host.node.name.as_str()),
    }
}

/// Builds the operation that asserts that `node` belongs to the calling agent, whose node ID is
/// `id`.
///
/// # Errors
/// Fails if gossip has rejected the name for an agent at the caller's address, because another live
/// agent has it.
async fn claim(
    server: &Server,
    context: &RequestContext,
    node: &NodeName,
    id: Option<NodeId>,
) -> Result<Option<Operation>, MethodError> {
    // The agent may have just replaced another one, so give gossip time to find out.
    let until = clock::now() + SETTLED;
    while server.reader.catalog().is_taken(node, id) && clock::now() < until {
        tokio::time::sleep(LOOK).await;
    }
    if let (Some(pools), Some(source)) = (&server.membership, context.source)
        && pools.lan.refuses(node.as_str(), source)
    {
        let owner = server
            .reader
            .catalog()
            .node(node)
            .and_then(|entry| entry.node.id);
        let refusal = Refusal::NodeNameTaken {
            name: node.to_string(),
            owner: owner.map(|id| id.to_string()).unwrap_or_default(),
        };
        return Err(MethodError::Refused(refusal.into()));
    }
    Ok(id.map(|id| Operation::Own(node.clone(), id)))
}

/// Warns about names in a registration that will cause trouble for clients. Only names missing from
/// the `known` catalog are logged, so that each is reported once rather than on every write.
fn warn_of_names(registration: &Registration, known: &Catalog) {
    let node = &registration.node.name;
    if known.node(node).is_none() && !node.as_str().split('.').all(is_dns_label) {
        tracing::warn!(
            %node,
            "node name is hard to look up over DNS: use a-z, 0-9, - and ."
        );
    }
    if let Some(service) = &registration.service
        && let Err(error) = Failover::of(&service.meta)
        && known
            .node(node)
            .is_none_or(|it| it.instance(&service.id).is_none())
    {
        // A Consul agent has accepted the value, and the instance must not be lost because of it.
        tracing::warn!(service = %service.name, "{error}; it has no effect");
    }
    if let Some(service) = &registration.service
        && known.service(&service.name).is_none()
        && !is_dns_label(service.name.as_str())
    {
        tracing::warn!(
            service = %service.name,
            "service name is hard to look up over DNS: use a-z, 0-9 and -"
        );
    }
}

#[cfg(test)]
mod tests;
