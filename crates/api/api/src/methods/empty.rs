//! Returns empty results for the objects that this server never has: those of a service mesh, and
//! ACL objects while ACLs are disabled.
//!
//! If such a call fails, a Consul agent, or the leader of a secondary datacenter, retries it forever
//! and logs each failure. An empty result prevents that.
//!
//! Source: `tests/vectors/wan/secondary.json` and the recorded calls in `tests/vectors/rpc`.

use herald_rpc::{Call, CallResult};
use herald_types::{Consistency, RequestContext};

use crate::rpc::{RpcService, token};
use crate::wire::{Map, QueryMeta, Text, encode, with_header};
use crate::{MethodError, Resource};

/// The write with which a secondary datacenter reports its mesh gateways. The request names no
/// datacenter.
const FEDERATION_STATE_APPLY: &str = "FederationState.Apply";

/// The encoding of an empty result.
#[derive(Clone, Copy)]
enum Shape {
    /// The query metadata, with an empty list in this field.
    List(&'static str),
    /// The query metadata, with a list of one empty list in this field.
    Nested(&'static str),
    /// A byte string that holds these msgpack values, followed by the query metadata.
    Wrapped(&'static [u8]),
    /// An empty string.
    Text,
}

/// The reads with which a secondary datacenter replicates. Replication always allows stale results.
/// If one of these reads does not, it comes from a user, who should learn that the feature is
/// unsupported.
const REPLICATION: [(&str, Shape); 7] = [
    ("FederationState.List", Shape::List("States")),
    // The number of entries, 0.
    ("ConfigEntry.ListAll", Shape::Wrapped(&[0])),
    ("ACL.TokenList", Shape::List("Tokens")),
    ("ACL.TokenBatchRead", Shape::List("Tokens")),
    ("ACL.PolicyList", Shape::List("Policies")),
    ("ACL.PolicyBatchRead", Shape::List("Policies")),
    ("ACL.RoleList", Shape::List("Roles")),
];

/// The reads of client agents and of their web UI.
const AGENT_READS: [(&str, Shape); 9] = [
    ("Catalog.VirtualIPForService", Shape::Text),
    // The number of entries, 0, and their kind as an empty string (`0xa0`).
    ("ConfigEntry.List", Shape::Wrapped(&[0, 0xa0])),
    ("ConfigEntry.ResolveServiceConfig", Shape::Wrapped(&[])),
    ("Intention.List", Shape::List("Intentions")),
    ("Intention.Match", Shape::Nested("Matches")),
    ("Internal.CatalogOverview", Shape::List("Nodes")),
    ("Internal.ExportedServicesForPeer", Shape::List("Services")),
    ("Internal.GatewayIntentions", Shape::List("Intentions")),
    ("Internal.GatewayServiceDump", Shape::List("Dump")),
];

/// Handles a call that has an empty result. Returns `None` for any other call.
pub(super) async fn handle(service: &RpcService, call: Call<'_>) -> Option<CallResult> {
    let context = RequestContext { token: token(call), ..RequestContext::default() };
    if call.method == FEDERATION_STATE_APPLY {
        let authorization = service.api.authorize(&context, &[Resource::Operator.write("")]).await;
        // Acknowledge and discard the report, so that the secondary stops retrying.
        return Some(authorization.map(|_| encode(&true).into()).map_err(Into::into));
    }

    let (shape, context) = match find_shape(&AGENT_READS, call.method) {
        // Only `Catalog.VirtualIPForService` has this shape. Agents name no datacenter in that
        // call, so `service.context` would reject it.
        Some(Shape::Text) => (Shape::Text, context),
        Some(shape) => (shape, service.context(call).ok()?),
        None => {
            let shape = find_shape(&REPLICATION, call.method)?;
            let context = service.context(call).ok()?;
            if context.consistency != Consistency::Stale {
                return None;
            }
            (shape, context)
        }
    };
    // Do not answer for another datacenter, which may run Consul and have such objects.
    if service.api.is_remote(&context) {
        return None;
    }

    match respond(service, &context, shape).await {
        Ok(response) => Some(Ok(response.into())),
        Err(error) => Some(Err(error.into())),
    }
}

fn find_shape(table: &[(&str, Shape)], method: &str) -> Option<Shape> {
    let (_, shape) = table.iter().find(|(name, _)| *name == method)?;
    Some(*shape)
}

/// Returns the empty result. A blocking query first waits for its timeout.
async fn respond(
    service: &RpcService,
    context: &RequestContext,
    shape: Shape,
) -> Result<Vec<u8>, MethodError> {
    // No permission is required, but the token must exist.
    service.api.authorize(context, &[]).await?;
    // The empty slice means that the read depends on no part of the state, so nothing but the
    // timeout or a lost leader ends the wait.
    let (_, meta) = service.api.server()?.blocking_query(context, &[]).await?;
    let meta = QueryMeta::from(meta);

    let with_list = |field: &str, list: Vec<Vec<u64>>| {
        with_header(&encode(&Map(vec![(field.into(), list)])), &meta)
    };
    Ok(match shape {
        Shape::List(field) => with_list(field, Vec::new())?,
        Shape::Nested(field) => with_list(field, vec![Vec::new()])?,
        Shape::Wrapped(values) => {
            let mut bytes = values.to_vec();
            bytes.extend(encode(&meta));
            encode(&bytes.as_slice())
        }
        Shape::Text => encode(&Text::default()),
    })
}
