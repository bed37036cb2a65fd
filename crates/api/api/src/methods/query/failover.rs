//! Executes a prepared query in other datacenters, one at a time, when no local instance is
//! eligible.

use std::time::Duration;

use itertools::Itertools as _;

use herald_types::{Datacenter, RequestContext};

use super::messages::{ExecuteRemoteRequest, QueryResult};
use crate::server::Server;
use crate::wire::stored::query::QueryFailover;
use crate::wire::{DecodeError, QueryMeta, Text, encode, record, response_field, with_header};
use crate::{MethodError, ReadMeta, RemoteError};

/// The agent RPC method name.
pub(crate) const EXECUTE_REMOTE: &str = "PreparedQuery.ExecuteRemote";
/// Timeout for one datacenter.
const TIMEOUT: Duration = Duration::from_secs(1);

record! {
    /// Reports how many failover targets were tried.
    Attempts {
        "Failovers" count: u64,
    }
}

/// A failover destination.
#[derive(Clone, PartialEq, Eq, Hash)]
enum Destination<'a> {
    Datacenter(Datacenter),
    /// A peered cluster. herald has no peering, so a peer counts as a target that was tried and had
    /// no instances.
    Peer(Text<'a>),
}

/// Returns the encoded result of the first datacenter that has instances, or else an empty result.
pub(super) async fn fail_over(
    server: &Server,
    context: &RequestContext,
    request: &ExecuteRemoteRequest<'_>,
    meta: ReadMeta,
) -> Result<Vec<u8>, MethodError> {
    let mut empty_result = QueryResult::empty(&request.query, &server.config.datacenter);
    // The first datacenter is the local one.
    let remote_datacenters = server.datacenters().split_off(1);
    for destination in destinations(&request.query.service.failover, &remote_datacenters) {
        empty_result.failovers += 1;
        let datacenter = match destination {
            Destination::Datacenter(datacenter) => datacenter,
            Destination::Peer(peer) => {
                empty_result.datacenter = Text::default();
                empty_result.peer = peer;
                continue;
            }
        };
        match execute_remote(server, context, &datacenter, request).await {
            Ok(Some(bytes)) => {
                let count = empty_result.failovers;
                return Ok(with_header(&bytes, &Attempts { count })?);
            }
            Ok(None) => {
                // As in Consul, an empty result names the last datacenter that was tried.
                empty_result.datacenter = datacenter.to_string().into();
                empty_result.peer = Text::default();
            }
            // One failing datacenter must not fail the query while others remain.
            Err(error) => tracing::debug!("prepared query failover skips {datacenter}: {error}"),
        }
    }
    Ok(with_header(&encode(&empty_result), &QueryMeta::from(meta))?)
}

/// Lists the nearest datacenters and then the named targets, omitting duplicates and unknown
/// datacenters.
fn destinations<'a>(
    failover: &QueryFailover<'a>,
    remote_datacenters: &[Datacenter],
) -> Vec<Destination<'a>> {
    // A negative count means none.
    let nearest_count = failover.nearest.try_into().unwrap_or(0);
    let nearest =
        remote_datacenters.iter().take(nearest_count).cloned().map(Destination::Datacenter);
    let named = failover.targets().filter_map(|target| {
        if !target.peer.is_empty() {
            return Some(Destination::Peer(target.peer));
        }
        let datacenter: Datacenter = target.datacenter.parse().ok()?;
        let is_known = remote_datacenters.contains(&datacenter);
        is_known.then_some(Destination::Datacenter(datacenter))
    });
    nearest.chain(named).unique().collect()
}

/// Returns the encoded result of one datacenter, or `None` if it has no instances.
async fn execute_remote(
    server: &Server,
    context: &RequestContext,
    datacenter: &Datacenter,
    request: &ExecuteRemoteRequest<'_>,
) -> Result<Option<Vec<u8>>, MethodError> {
    // Skip a datacenter that is known to be unreachable, or every query would wait for the timeout.
    if let Some(wan) = &server.wan_router
        && wan.is_unreachable(datacenter, context.consistency)
    {
        let reason = "the datacenter is known to be unreachable".to_owned();
        return Err(RemoteError::Unavailable(reason).into());
    }

    let context = RequestContext {
        datacenter: Some(datacenter.clone()),
        deadline: Some(TIMEOUT),
        ..context.clone()
    };
    let forwarder = server.remote(datacenter)?;
    let encoded = encode(request);
    let response = forwarder.read(&context, EXECUTE_REMOTE, &encoded).await;
    // Remember the failure, so that the next queries skip this datacenter without waiting for a
    // timeout.
    if response.as_ref().is_err_and(|error| !error.is_rejection()) {
        forwarder.servers.record_failure(context.consistency);
    }
    let bytes = response?;

    // Read only the number of rows; the rows are passed on without being decoded.
    let mut reader = response_field(&bytes, "Nodes")?;
    let row_count = reader.array().map_err(DecodeError::from)?;
    Ok((row_count > 0).then_some(bytes))
}
