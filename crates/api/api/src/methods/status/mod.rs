//! `Status.*` methods: the leader and its peers. Every server answers from its own knowledge, even
//! without a leader.

use std::time::Duration;

use herald_rpc::{Call, CallResult};
use herald_store::catalog::WatchKey;
use herald_types::{Consistency, Index, NodeId, RequestContext, SERVERS_SERVICE};

use crate::method::Lookup;
use crate::rpc::{RpcService, decode};
use crate::server::Server;
use crate::wire::{HeartbeatRequest, QueryMeta, RaftStats, encode, record};
use crate::{MethodError, Permission, Resource};

/// Returns nothing; shows that the server accepts calls.
#[derive(Debug)]
pub(crate) struct Ping;

impl Lookup for Ping {
    const METHOD: &'static str = "Status.Ping";
    const ROUTED_BY_DATACENTER: bool = false;
    type Reply = ();

    fn respond(_: &Server) {}
}

/// Returns the leader's address, or an empty string.
#[derive(Debug)]
pub struct Leader;

impl Lookup for Leader {
    const METHOD: &'static str = "Status.Leader";
    type Reply = String;

    fn respond(server: &Server) -> Self::Reply {
        let address = server.raft.status().leader_address;
        address.map(|address| address.to_string()).unwrap_or_default()
    }
}

/// Lists the addresses of the servers.
#[derive(Debug)]
pub struct Peers;

impl Lookup for Peers {
    const METHOD: &'static str = "Status.Peers";
    type Reply = Vec<String>;

    fn respond(server: &Server) -> Self::Reply {
        let status = server.raft.status();
        status.servers.iter().map(|member| member.peer.address.to_string()).collect()
    }
}

record! {
    /// The servers of the cluster. `Index` is always 0, because herald does not track the Raft
    /// index of the last membership change.
    RaftServers: Deserialize {
        "Servers" servers: Vec<RaftServer>,
        "Index" index: u64,
    }

    /// A server of the cluster.
    RaftServer: Deserialize {
        "ID" id: String,
        "Node" node: String,
        "Address" address: String,
        "Leader" is_leader: bool,
        "ProtocolVersion" protocol_version: String,
        "Voter" is_voter: bool,
    }
}

/// Lists the servers with their IDs and voting status.
#[derive(Debug)]
pub struct Configuration;

impl Lookup for Configuration {
    const METHOD: &'static str = "Operator.RaftGetConfiguration";
    type Reply = RaftServers;

    fn required_permission() -> Option<Permission<'static>> {
        Some(Resource::Operator.read(""))
    }

    fn respond(server: &Server) -> Self::Reply {
        let status = server.raft.status();
        let servers = status.servers.iter().map(|member| RaftServer {
            id: NodeId::from_u128(member.id.0).to_string(),
            node: member.peer.name.clone(),
            address: member.peer.address.to_string(),
            is_leader: status.leader == Some(member.id),
            protocol_version: "3".to_owned(),
            is_voter: member.voter,
        });
        RaftServers { servers: servers.collect(), index: 0 }
    }
}

/// Lists the addresses of the voters. Only herald has this method.
#[derive(Debug)]
pub struct Voters;

impl Lookup for Voters {
    const METHOD: &'static str = "Status.Voters";
    type Reply = Vec<String>;

    fn respond(server: &Server) -> Self::Reply {
        let status = server.raft.status();
        let voters = status.servers.iter().filter(|member| member.voter);
        voters.map(|voter| voter.peer.address.to_string()).collect()
    }
}

/// Reports how far this server has applied its log.
#[derive(Debug)]
pub(crate) struct Stats;

impl Lookup for Stats {
    const METHOD: &'static str = "Status.RaftStats";
    const ROUTED_BY_DATACENTER: bool = false;
    type Reply = RaftStats;

    fn respond(server: &Server) -> Self::Reply {
        RaftStats {
            last_contact: "0".to_owned(),
            last_index: server.reader.applied().0,
            last_term: server.raft.status().term,
        }
    }
}

/// Serves `Status.Heartbeat`: a blocking query with stale consistency, which watches the `consul`
/// service but returns no rows. The call returns early if this server knows no leader. So while it
/// is pending, the calling agent may assume that its cached data is up to date. Only agents of
/// release 0.2 call this; later ones have a subscription.
pub(super) async fn heartbeat(service: &RpcService, call: Call<'_>) -> CallResult {
    let request: HeartbeatRequest = decode(call)?;
    let servers_service = SERVERS_SERVICE.parse().map_err(MethodError::invalid)?;
    let scopes = [WatchKey::ServiceHealth(servers_service).into()];
    let non_blocking =
        RequestContext { consistency: Consistency::Stale, ..RequestContext::default() };
    let blocking = RequestContext {
        index: Some(Index(request.index)),
        wait: Some(Duration::from_nanos(request.wait)),
        ..non_blocking.clone()
    };

    let server = service.api.server()?;
    let mut status = server.raft.subscribe_status();
    tokio::select! {
        result = server.blocking_query(&blocking, &scopes) => {
            result.map_err(MethodError::from)?;
        }
        _ = status.wait_for(|status| status.leader.is_none()) => {}
    }

    // Read again, so that the metadata is current whichever branch ended the wait.
    let read = server.blocking_query(&non_blocking, &scopes).await;
    let (_, meta) = read.map_err(MethodError::from)?;
    Ok(encode(&QueryMeta::from(meta)).into())
}

#[cfg(test)]
mod tests;
