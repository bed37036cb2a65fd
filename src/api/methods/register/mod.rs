//! `Catalog.Register` and `Catalog.Deregister`.

use std::net::IpAddr;
use std::time::Duration;

use super::{EMPTY, Methods, decode, refused};
use crate::api::warn_of_names;
use crate::api::wire::{NodeService, OwnDeregisterRequest, QueryOptions, RegisterRequest};
use crate::catalog::{Deregistration, Operation, Refusal};
use crate::clock;
use crate::rpc::{Answered, Call, Fault};
use crate::types::{NodeId, NodeName};

/// Longest wait until the pool knows whether a node has taken the place of another one.
const SETTLED: Duration = Duration::from_millis(1_500);
/// Time between two looks whether it does.
const LOOK: Duration = Duration::from_millis(50);

/// `Catalog.Register`: nothing, once the entries are in the catalog.
///
/// # Errors
/// An entry is wrong, or the catalog refuses it; nothing was changed.
pub(super) async fn register(methods: &Methods, call: Call<'_>) -> Answered {
    let request: RegisterRequest<'_> = decode(call)?;
    let options = QueryOptions {
        token: request.token.clone(),
        ..QueryOptions::default()
    };
    let context = methods.context(&request.datacenter, &options, call)?;
    let in_mesh = request
        .service
        .as_ref()
        .is_some_and(NodeService::is_in_mesh);
    let draft = request.into_draft().map_err(refused)?;
    let (_, registration) = draft.check().map_err(refused)?;
    let (node, id) = (&registration.node.name, registration.node.id);
    let own = may_write(methods, call.peer, node, id).await?;
    // A registration that replaces the node asks the same by itself.
    let own = own.filter(|_| registration.skip_node_update);
    let state = methods.api.reader().state();
    warn_of_names(&registration, &state);
    if let Some(service) = registration.service.as_ref().filter(|_| in_mesh)
        && state.service(&service.name).is_none()
    {
        tracing::warn!(
            service = %service.name,
            "what a service says of a mesh (Kind, Proxy, Connect) is kept, but has no effect"
        );
    }
    let operation = Operation::Register(Box::new(registration));
    let operations = own.into_iter().chain([operation]).collect();
    methods.api.write(&context, operations).await?;
    Ok(vec![EMPTY])
}

/// `Catalog.Deregister`: nothing, also where there was nothing to remove.
///
/// # Errors
/// A name is wrong; nothing was changed.
pub(super) async fn deregister(methods: &Methods, call: Call<'_>) -> Answered {
    let OwnDeregisterRequest { node_id, request } = decode(call)?;
    let options = QueryOptions {
        token: request.token.clone(),
        ..QueryOptions::default()
    };
    let context = methods.context(&request.datacenter, &options, call)?;
    let (_, deregistration) = request.into_draft().check().map_err(refused)?;
    let (Deregistration::Node(node)
    | Deregistration::Service(node, _)
    | Deregistration::Check(node, _)) = &deregistration;
    // Agents of the reference do not say who they are.
    let own = may_write(methods, call.peer, node, node_id.parse().ok()).await?;
    let operation = Operation::Deregister(deregistration);
    let operations = own.into_iter().chain([operation]).collect();
    methods.api.write(&context, operations).await?;
    Ok(vec![EMPTY])
}

/// Whether the agent at `peer`, with this id, may write what belongs to `node`; the operation that
/// asks the catalog the same again. An agent that has just taken the place of another one is given
/// the time that the pool needs to find out.
///
/// # Errors
/// The pool has refused the name to an agent at this address: another one has it, and answers.
async fn may_write(
    methods: &Methods,
    peer: IpAddr,
    node: &NodeName,
    id: Option<NodeId>,
) -> Result<Option<Operation>, Fault> {
    let reader = methods.api.reader();
    let until = clock::now() + SETTLED;
    while reader.state().is_taken(node, id) && clock::now() < until {
        tokio::time::sleep(LOOK).await;
    }
    let pool = &methods.membership.lan;
    if pool.refuses(node.as_str(), peer.to_canonical()) {
        let owner = reader.state().node(node).and_then(|entry| entry.node.id);
        return Err(refused(Refusal::NodeNameTaken {
            name: node.to_string(),
            owner: owner.map(|id| id.to_string()).unwrap_or_default(),
        }));
    }
    Ok(id.map(|id| Operation::Own(node.clone(), id)))
}

#[cfg(test)]
mod tests;
