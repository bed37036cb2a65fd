//! `Status`: who leads, who there is. Answered by every server from what it knows itself, whatever
//! datacenter the request names, also without a leader.

use std::time::Duration;

use super::{Methods, decode, encode, query_meta, refused};
use crate::api::wire::{HeartbeatRequest, RaftStats, Text};
use crate::catalog::WatchKey;
use crate::rpc::{Answered, Call};
use crate::types::{Consistency, Index, RequestContext, SERVERS_SERVICE};

/// Term of a log that one server orders by itself, and has since its start.
const TERM: u64 = 1;

/// `Status.Leader`: its address, or empty.
pub(super) fn leader(methods: &Methods) -> Answered {
    let leader = methods.api.leader().map_err(refused)?;
    let address = leader.map(|address| address.to_string());
    Ok(encode(&Text::from(address.unwrap_or_default())))
}

/// `Status.Peers`: addresses of the servers.
pub(super) fn peers(methods: &Methods) -> Answered {
    let peers = methods.api.peers().map_err(refused)?;
    let peers = peers.iter().map(|address| Text::from(address.to_string()));
    Ok(encode(&peers.collect::<Vec<_>>()))
}

/// `Status.RaftStats`: how far this server's log is. It leads, so that its last contact with the
/// leader is always now.
#[expect(
    clippy::unnecessary_wraps,
    reason = "all methods answer in the same form"
)]
pub(super) fn raft_stats(methods: &Methods) -> Answered {
    Ok(encode(&RaftStats {
        last_contact: Text::from("0"),
        last_index: methods.api.reader().applied().0,
        last_term: TERM,
    }))
}

/// `Status.Heartbeat`: a stale long poll of the service `consul` without its rows. It also ends when
/// this server knows no leader, so an agent may count itself fresh while the call waits.
pub(super) async fn heartbeat(methods: &Methods, call: Call<'_>) -> Answered {
    let request: HeartbeatRequest = decode(call)?;
    let keys = [WatchKey::ServiceHealth(
        SERVERS_SERVICE.parse().map_err(refused)?,
    )];
    let at_once = RequestContext {
        consistency: Consistency::Stale,
        ..RequestContext::default()
    };
    let long_poll = RequestContext {
        index: Some(Index(request.index)),
        wait: Some(Duration::from_nanos(request.wait)),
        ..at_once.clone()
    };
    let mut status = methods.api.raft().map_err(refused)?.status_changed();
    tokio::select! {
        answer = methods.read(&long_poll, &keys) => drop(answer?),
        _ = status.wait_for(|status| status.leader.is_none()) => {}
    }
    Ok(encode(&query_meta(&methods.read(&at_once, &keys).await?)))
}

#[cfg(test)]
mod tests;
