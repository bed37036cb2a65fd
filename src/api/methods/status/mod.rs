//! `Status`: the leader and its peers. Answered by every server from what it knows itself, whatever
//! datacenter the request names, also without a leader.

use std::time::Duration;

use crate::api::MethodError;
use crate::api::method::Lookup;
use crate::api::rpc::{Methods, decode, token};
use crate::api::server::Server;
use crate::api::wire::{HeartbeatRequest, QueryMeta, RaftStats, encode};
use crate::rpc::{Call, CallResult};
use crate::store::catalog::WatchKey;
use crate::types::{Consistency, Index, RequestContext, SERVERS_SERVICE};

/// Term of a log that one server orders by itself, and has since its start.
const TERM: u64 = 1;

/// Answers nothing: shows that the server takes calls.
#[derive(Debug)]
pub(crate) struct Ping;

impl Lookup for Ping {
    const METHOD: &'static str = "Status.Ping";
    type Reply = ();

    fn answer(_: &Server) {}
}

/// Gives the leader's address, or an empty text.
#[derive(Debug)]
pub(crate) struct Leader;

impl Lookup for Leader {
    const METHOD: &'static str = "Status.Leader";
    type Reply = String;

    fn answer(server: &Server) -> Self::Reply {
        let address = server.raft.status().leader_address;
        address.map(|it| it.to_string()).unwrap_or_default()
    }
}

/// Lists the addresses of the servers.
#[derive(Debug)]
pub(crate) struct Peers;

impl Lookup for Peers {
    const METHOD: &'static str = "Status.Peers";
    type Reply = Vec<String>;

    fn answer(server: &Server) -> Self::Reply {
        let status = server.raft.status();
        let servers = status.servers.iter();
        servers.map(|it| it.peer.address.to_string()).collect()
    }
}

/// Lists the addresses of the servers that vote. Only herald has this method.
#[derive(Debug)]
pub(crate) struct Voters;

impl Lookup for Voters {
    const METHOD: &'static str = "Status.Voters";
    type Reply = Vec<String>;

    fn answer(server: &Server) -> Self::Reply {
        let status = server.raft.status();
        let voters = status.servers.iter().filter(|it| it.voter);
        voters.map(|it| it.peer.address.to_string()).collect()
    }
}

/// Tells how far this server's log is applied.
#[derive(Debug)]
pub(crate) struct Stats;

impl Lookup for Stats {
    const METHOD: &'static str = "Status.RaftStats";
    type Reply = RaftStats;

    fn answer(server: &Server) -> Self::Reply {
        RaftStats {
            last_contact: "0".to_owned(),
            last_index: server.reader.applied().0,
            last_term: TERM,
        }
    }
}

/// `Status.Heartbeat`: a stale long poll of the service `consul` without its rows. It also ends when
/// this server knows no leader, so an agent may count itself fresh while the call waits.
pub(super) async fn heartbeat(methods: &Methods, call: Call<'_>) -> CallResult {
    let request: HeartbeatRequest = decode(call)?;
    let keys =
        [WatchKey::ServiceHealth(SERVERS_SERVICE.parse().map_err(MethodError::invalid)?).into()];
    let at_once = RequestContext {
        token: token(call),
        consistency: Consistency::Stale,
        ..RequestContext::default()
    };
    let long_poll = RequestContext {
        index: Some(Index(request.index)),
        wait: Some(Duration::from_nanos(request.wait)),
        ..at_once.clone()
    };
    methods.api.authorize(&at_once, &[])?;
    let server = methods.api.server()?;
    let mut status = server.raft.status_changed();
    tokio::select! {
        answer = server.long_poll(&long_poll, &keys) => drop(answer.map_err(MethodError::from)?),
        _ = status.wait_for(|status| status.leader.is_none()) => {}
    }
    let (_, meta) = server
        .long_poll(&at_once, &keys)
        .await
        .map_err(MethodError::from)?;
    Ok(encode(&QueryMeta::from(meta)))
}

#[cfg(test)]
mod tests;
