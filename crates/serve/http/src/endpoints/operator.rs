//! `/v1/operator`: Raft membership, upgrades, and reports about the servers and their catalogs.

use std::collections::BTreeMap;

use axum::response::{IntoResponse, Response};
use axum::routing::{delete, post};
use serde::Serialize;

use herald_api::Resource;
use herald_api::methods::catalog::ListDatacenters;
use herald_api::methods::operator::{
    FinalizeUpgrade, GetUpgrade, GetUsage, RemovePeerByAddress, RemovePeerById, Summary,
    TransferLeader, TransferResponse, Upgrade, UsageResponse,
};
use herald_api::methods::status::{Configuration, Leader, RaftServers};
use herald_gossip::tags;
use herald_types::{Member, MemberStatus};

use crate::error::{ApiError, ApiResult};
use crate::extract::Call;
use crate::json::Json;
use crate::routes::Routes;

/// Maximum number of servers that a client agent suggests in its error.
const MAX_SUGGESTED_SERVERS: usize = 3;

/// Adds this group's routes.
pub(crate) fn routes(routes: Routes) -> Routes {
    routes
        .read("/v1/operator/raft/configuration", configuration)
        .methods("/v1/operator/raft/peer", delete(remove_peer), "OPTIONS,DELETE")
        .methods("/v1/operator/raft/transfer-leader", post(transfer_leader), "OPTIONS,POST")
        .read("/v1/operator/catalog/digest", digest)
        .read("/v1/operator/summary", summary)
        .read("/v1/operator/upgrade", upgrade)
        .write("/v1/operator/upgrade/finalize", finalize)
        .read("/v1/operator/usage", usage)
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct DigestResponse {
    index: u64,
    digest: String,
}

/// `GET /v1/operator/raft/configuration?dc`: Lists the Raft peers, as seen by one server.
///
/// Answer: object.
///
/// # Errors
/// 500: no server responds.
async fn configuration(call: Call) -> ApiResult<Json<RaftServers>> {
    let servers = call.app.api.lookup::<Configuration>(&call.context).await?;
    Ok(Json(servers))
}

/// `DELETE /v1/operator/raft/peer?dc`: Removes a dead server from the Raft configuration.
///
/// - `id`: ID of the server.
/// - `address`: Address and port of the server, instead of `id`.
/// - `force`: Also removes a server that is alive. The leader adds it back as a learner.
///
/// # Errors
/// 400: the request has neither `id` nor `address`, or both. 500: the cluster has no such server, the
/// server is alive, the others would have no quorum, or there is no leader.
async fn remove_peer(call: Call) -> ApiResult<()> {
    call.authorize(&[Resource::Operator.write("")]).await?;
    let api = &call.app.api;
    let force = call.query.flag("force")?;

    let parameter = |name| call.query.get_non_empty(name).map(str::to_owned);
    match (parameter("id"), parameter("address")) {
        (Some(id), None) => Ok(api.on_leader(&call.context, RemovePeerById { id, force }).await?),
        (None, Some(address)) => {
            Ok(api.on_leader(&call.context, RemovePeerByAddress { address, force }).await?)
        }
        (None, None) => Err(ApiError::bad_request(
            "Bad request: Must specify either ?id with the server's ID or ?address with \
             IP:port of peer to remove",
        )),
        (Some(_), Some(_)) => {
            Err(ApiError::bad_request("Bad request: Must specify only one of ?id or ?address"))
        }
    }
}

/// `POST /v1/operator/raft/transfer-leader?dc`: Makes another server the leader.
///
/// - `id`: ID of the new leader. By default, the voter that is most up to date takes over.
///
/// Answer: object.
///
/// # Errors
/// 500: no such voter responds, or there is no leader.
async fn transfer_leader(call: Call) -> ApiResult<Json<TransferResponse>> {
    let id = call.query.get("id").unwrap_or_default().to_owned();
    let leader = call.app.api.on_leader(&call.context, TransferLeader { id }).await?;
    Ok(Json(TransferResponse { leader, success: true }))
}

/// `GET /v1/operator/summary?dc`: Reports the servers' health, disks, clocks and backups, and the
/// progress of an upgrade.
///
/// The request needs no leader, and waits at most four seconds for servers that do not respond.
///
/// Answer: `Summary`.
async fn summary(call: Call) -> ApiResult<Json<Summary>> {
    Ok(Json(call.app.api.summary(&call.context).await?))
}

/// `GET /v1/operator/upgrade?dc`: Reports whether the servers can still go back to the previous release.
///
/// Answer: `Upgrade`.
///
/// # Errors
/// 500: there is no leader.
async fn upgrade(call: Call) -> ApiResult<Json<Upgrade>> {
    Ok(Json(call.app.api.on_leader(&call.context, GetUpgrade::default()).await?))
}

/// `PUT /v1/operator/upgrade/finalize?dc`: Switches the cluster to the data format of this release.
///
/// Earlier releases cannot run on the servers' data afterwards.
///
/// Answer: `Upgrade`.
///
/// # Errors
/// 400: a server has not been upgraded. 500: there is no leader.
async fn finalize(call: Call) -> ApiResult<Json<Upgrade>> {
    Ok(Json(call.app.api.on_leader(&call.context, FinalizeUpgrade::default()).await?))
}

/// `GET /v1/operator/usage?dc`: Counts the services, instances and nodes of a datacenter.
///
/// - `global`: Counts those of every datacenter.
///
/// Answer: object.
///
/// # Errors
/// 500: the servers of a datacenter do not respond.
async fn usage(call: Call) -> ApiResult<Json<UsageResponse>> {
    let api = &call.app.api;
    let mut context = call.context.clone();
    let requested = api.lookup::<GetUsage>(&context).await?;
    let leader = api.lookup::<Leader>(&context).await?;

    let datacenter = context.datacenter.as_ref().unwrap_or(api.datacenter()).to_string();
    let index = requested.index;
    let mut by_datacenter = BTreeMap::from([(datacenter, requested)]);
    if call.query.flag("global")? {
        for name in api.lookup::<ListDatacenters>(&context).await? {
            context.datacenter = name.parse().ok();
            let usage = api.lookup::<GetUsage>(&context).await?;
            by_datacenter.insert(name, usage);
        }
    }

    // The leader's address is empty if there is no leader.
    let has_leader = !leader.is_empty();
    Ok(Json(UsageResponse { index, has_leader, by_datacenter }))
}

/// `GET /v1/operator/catalog/digest`: Returns a checksum of this server's catalog.
///
/// Servers that have applied the same log entries return the same checksum. The request reads the
/// whole catalog.
///
/// Answer: object.
///
/// # Errors
/// 500: this is a client agent, or the agent is stopping. 503: too many large responses are being
/// encoded.
async fn digest(call: Call) -> ApiResult<Response> {
    // The caller must be able to read everything: the error of a client agent names servers, and
    // the checksum would confirm a guess about any object.
    let needed = [
        Resource::Operator.read(""),
        Resource::Key.read_all(),
        Resource::Node.read_all(),
        Resource::Query.read_all(),
        Resource::Service.read_all(),
        Resource::Session.read_all(),
    ];
    call.authorize(&needed).await?;

    let Call { app, context, .. } = call;
    app.api.require_local(&context)?;
    if !app.control.description().server {
        // `members(false)` lists the LAN pool.
        return Err(ApiError::internal(not_a_server_message(&app.control.members(false))));
    }

    let state = app.api.local_state(&context).await?;
    // Hashing the whole catalog is slow. So it runs on another thread, under the limit on how many
    // large responses are encoded at once.
    let work = move || DigestResponse {
        index: state.applied().0,
        digest: format!("{:016x}", state.digest()),
    };
    Ok(Json(app.encode_limiter.run(work).await?).into_response())
}

/// Builds a client agent's error message, which suggests servers that can handle the request.
fn not_a_server_message(members: &[Member]) -> String {
    let suggested: Vec<_> = members
        .iter()
        .filter_map(tags::Server::from_member)
        .filter(|server| server.status == MemberStatus::Alive)
        .take(MAX_SUGGESTED_SERVERS)
        .map(|server| format!("{} ({})", server.name, server.address.ip()))
        .collect();
    let message = "this agent is a client: send the request to a server";
    match suggested.as_slice() {
        [] => message.to_owned(),
        suggested => format!("{message}, such as {}", suggested.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use herald_types::NodeId;

    use super::*;

    #[test]
    fn raft_configuration_json_matches_consul() {
        let server = herald_api::methods::status::RaftServer {
            id: NodeId::from_u128(1).to_string(),
            node: "s1".to_owned(),
            address: "10.0.0.1:8300".to_owned(),
            is_leader: true,
            protocol_version: "3".to_owned(),
            is_voter: true,
        };
        let shape = RaftServers { servers: vec![server], index: 0 };
        let text = String::from_utf8(crate::json::to_vec(&shape).unwrap()).unwrap();
        assert_eq!(
            text,
            "{\"Servers\":[{\"ID\":\"00000000-0000-0000-0000-000000000001\",\"Node\":\"s1\",\
             \"Address\":\"10.0.0.1:8300\",\"Leader\":true,\"ProtocolVersion\":\"3\",\
             \"Voter\":true}],\"Index\":0}"
        );
    }
}
