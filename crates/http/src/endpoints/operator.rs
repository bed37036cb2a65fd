//! `/v1/operator/raft` and `/v1/operator/catalog`: Raft membership, and a digest for comparing the
//! servers' catalogs.

use axum::response::{IntoResponse, Response};
use axum::routing::delete;
use serde::Serialize;

use herald_api::Resource;
use herald_api::methods::status::{Configuration, RaftServers};
use herald_gossip::tags;
use herald_types::{Member, MemberStatus, NodeId};

use crate::App;
use crate::control::ClusterServer;
use crate::error::{ApiError, ApiResult};
use crate::extract::Call;
use crate::json::Json;
use crate::query::{Query, quote_truncated};
use crate::routes::Routes;

/// Maximum number of servers that a client agent suggests in its error.
const MAX_SUGGESTED_SERVERS: usize = 3;

/// Adds this group's routes.
pub(crate) fn routes(routes: Routes) -> Routes {
    let peer = delete(remove_peer);
    routes
        .read("/v1/operator/raft/configuration", configuration)
        .methods("/v1/operator/raft/peer", peer, "OPTIONS,DELETE")
        .read("/v1/operator/catalog/digest", digest)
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

/// `DELETE /v1/operator/raft/peer`: Removes a server from the Raft configuration.
///
/// The leader adds the server back if it is still alive in the gossip pool.
///
/// - `id`: ID of the server.
/// - `address`: Address and port of the server, instead of `id`.
///
/// # Errors
/// 400: the request has neither `id` nor `address`, or both. 500: the cluster has no such server,
/// or this server is not the leader.
async fn remove_peer(call: Call) -> ApiResult<()> {
    call.authorize(&[Resource::Operator.write("")]).await?;
    call.app.api.require_local(&call.context)?;
    let selector = PeerSelector::from_query(&call.query)?;
    let id = selector.find(&cluster_servers(&call.app)?)?;
    Ok(call.app.control.remove_server(id).await?)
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
    // The error of a client agent names servers.
    call.authorize(&[Resource::Operator.read("")]).await?;
    let Call { app, context, .. } = call;
    app.api.require_local(&context)?;
    // The list of servers is not needed. This call fails on a client agent, which rejects the
    // request.
    cluster_servers(&app)?;
    let state = app.api.local_state(&context).await?;
    // Hashing the whole catalog is slow. So it runs on another thread, under the limit on how many
    // large responses are encoded at once.
    let work = move || DigestResponse {
        index: state.applied().0,
        digest: format!("{:016x}", state.digest()),
    };
    Ok(Json(app.encode_limiter.run(work).await?).into_response())
}

/// Selects a server by ID or address.
#[derive(Debug, PartialEq, Eq)]
enum PeerSelector {
    Id(String),
    Address(String),
}

impl PeerSelector {
    /// Parses `?id=` or `?address=`.
    ///
    /// # Errors
    /// 400: neither or both are given.
    fn from_query(query: &Query) -> ApiResult<Self> {
        match (query.get_non_empty("id"), query.get_non_empty("address")) {
            (Some(id), None) => Ok(Self::Id(id.to_owned())),
            (None, Some(address)) => Ok(Self::Address(address.to_owned())),
            (None, None) => Err(ApiError::bad_request(
                "Bad request: Must specify either ?id with the server's ID or ?address with \
                 IP:port of peer to remove",
            )),
            (Some(_), Some(_)) => Err(ApiError::bad_request(
                "Bad request: Must specify only one of ?id or ?address",
            )),
        }
    }

    /// Returns the ID of the selected server.
    ///
    /// # Errors
    /// 500, as in Consul: there is no such server.
    fn find(&self, servers: &[ClusterServer]) -> ApiResult<NodeId> {
        let (what, text) = match self {
            Self::Id(text) => ("id", text),
            Self::Address(text) => ("address", text),
        };
        let mut servers = servers.iter();
        let selected = servers.find(|server| match self {
            // UUIDs are case-insensitive.
            Self::Id(id) => server.id.to_string().eq_ignore_ascii_case(id),
            Self::Address(address) => server.address.to_string() == *address,
        });
        selected.map(|server| server.id).ok_or_else(|| {
            let text = quote_truncated(text);
            ApiError::internal(format!(
                "{what} {text} was not found in the Raft configuration"
            ))
        })
    }
}

/// Returns the servers of the cluster.
///
/// # Errors
/// 500: this is a client agent.
fn cluster_servers(app: &App) -> ApiResult<Vec<ClusterServer>> {
    // `members(false)` lists the LAN pool.
    let not_a_server = || ApiError::internal(not_a_server_message(&app.control.members(false)));
    app.control.servers().ok_or_else(not_a_server)
}

/// Builds a client agent's error message, which suggests servers that can handle the request.
fn not_a_server_message(members: &[Member]) -> String {
    let servers = members.iter().filter_map(tags::Server::from_member);
    let alive = servers.filter(|server| server.status == MemberStatus::Alive);
    let suggested = alive.map(|server| format!("{} ({})", server.name, server.address.ip()));
    let suggested: Vec<_> = suggested.take(MAX_SUGGESTED_SERVERS).collect();
    let message = "this agent is a client: send the request to a server";
    match suggested.as_slice() {
        [] => message.to_owned(),
        suggested => format!("{message}, such as {}", suggested.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn server(number: u8) -> ClusterServer {
        ClusterServer {
            id: NodeId::from_u128(number.into()),
            address: ([10, 0, 0, number], 8300).into(),
        }
    }

    /// Selects server 1 or 2 by a query string. The error is the response's status and text.
    fn select(query: &str) -> Result<NodeId, (u16, String)> {
        let to_pair = |error: ApiError| (error.status().as_u16(), error.text().to_owned());
        let selector = PeerSelector::from_query(&Query::parse(query).unwrap()).map_err(to_pair)?;
        selector.find(&[server(1), server(2)]).map_err(to_pair)
    }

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
        let shape = RaftServers {
            servers: vec![server],
            index: 0,
        };
        let text = String::from_utf8(crate::json::to_vec(&shape).unwrap()).unwrap();
        assert_eq!(
            text,
            "{\"Servers\":[{\"ID\":\"00000000-0000-0000-0000-000000000001\",\"Node\":\"s1\",\
             \"Address\":\"10.0.0.1:8300\",\"Leader\":true,\"ProtocolVersion\":\"3\",\
             \"Voter\":true}],\"Index\":0}"
        );
    }

    #[test]
    fn peer_is_selected_by_id_or_address() {
        let second = NodeId::from_u128(2);
        assert_eq!(select("address=10.0.0.2:8300"), Ok(second));
        assert_eq!(select(&format!("id={second}")), Ok(second));
    }

    #[test]
    fn missing_ambiguous_or_unknown_peer_is_rejected() {
        let rejected = |query| select(query).unwrap_err();
        let (status, text) = rejected("");
        assert_eq!(status, 400);
        assert!(
            text.starts_with("Bad request: Must specify either ?id"),
            "{text}"
        );
        let both = "Bad request: Must specify only one of ?id or ?address";
        assert_eq!(rejected("id=a&address=b"), (400, both.to_owned()));
        let not_found = "address \"x\" was not found in the Raft configuration";
        assert_eq!(rejected("address=x"), (500, not_found.to_owned()));
        let not_found = "id \"x\" was not found in the Raft configuration";
        assert_eq!(rejected("id=x"), (500, not_found.to_owned()));
    }
}
