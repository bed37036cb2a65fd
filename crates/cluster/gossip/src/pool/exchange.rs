//! Outbound TCP streams: inspections, push/pulls, and the streams that the gossip protocol asks for
//! with a `StreamRequest`.
//!
//! A push/pull is an exchange of the full member state with one peer. An inspection is a push/pull
//! that precedes a join. In it this node sends no state, so that the peer learns nothing about this
//! node.

use std::net::SocketAddr;
use std::sync::Arc;

use super::config::is_allowed;
use super::error::JoinFailure;
use super::liveness::{candidates, decode_tags, unresponsive_blockers};
use super::outgoing::{dial_and_exchange, ping};
use super::shared::{Command, RemoteState, Shared};
use crate::actions::StreamRequest;
use crate::serf::Input;
use crate::wire::{PushPull, StreamMessage};

/// Maximum number of characters retained from a peer's error message.
const MAX_REMOTE_ERROR_CHARS: usize = 256;

/// How a push/pull that this node starts is run.
#[derive(Clone, Copy, Debug)]
pub(super) struct PushPullOptions {
    /// Whether the exchange is part of a join.
    pub(super) join: bool,
    /// Whether to skip user events from before the join.
    pub(super) ignore_old: bool,
}

/// Fetches the state of the pool that `to` belongs to, without revealing this node, and checks
/// whether the admission rules allow joining that pool.
///
/// # Errors
/// The peer is unreachable, or the pool may not be joined.
pub(super) async fn inspect_pool(shared: &Shared, to: SocketAddr) -> Result<(), JoinFailure> {
    let content = shared.inspection_request().await.ok_or(JoinFailure::Stopped)?;
    let response = dial_and_exchange(shared, to, &content).await?;
    let mut remote = decode_push_pull(to, &response)?;

    // A member that has just stopped is still listed as alive, and must not block the join. So ping
    // the members that the admission rules would reject, and treat the silent ones as dead.
    let unresponsive = unresponsive_blockers(shared, &remote.nodes).await;
    remote.mark_dead(&unresponsive);

    let tags = decode_tags(&remote.nodes);
    let candidates = candidates(&remote.nodes, &tags, shared.address.port());
    shared.admission.check_join(&candidates).map_err(JoinFailure::NotAdmitted)
}

/// Exchanges state with the peer at `to` and merges the peer's state.
///
/// # Errors
/// The peer is unreachable, or its state is rejected.
pub(super) async fn push_pull(
    shared: &Shared,
    to: SocketAddr,
    options: PushPullOptions,
) -> Result<(), JoinFailure> {
    let PushPullOptions { join, ignore_old } = options;
    let content = shared.local_state(join).await.ok_or(JoinFailure::Stopped)?;
    let response = dial_and_exchange(shared, to, &content).await?;
    let remote = decode_push_pull(to, &response)?;

    // On a join, the admission rules check the remote pool as a whole, so a member that has just
    // stopped but is still listed as alive could block the join. Pinging finds such members. A
    // periodic push/pull has no such check, and needs no pings.
    let unresponsive =
        if join { unresponsive_blockers(shared, &remote.nodes).await } else { Vec::new() };

    let remote_state = RemoteState { from: to, content: response, unresponsive, ignore_old };
    shared.call(|reply| Command::Merge(remote_state, reply)).await.ok_or(JoinFailure::Stopped)?
}

/// Spawns a task for a stream that the protocol requested. Drops the request if too many streams
/// are open.
pub(super) fn spawn_request(shared: &Arc<Shared>, request: StreamRequest) {
    let (StreamRequest::Ping { to, .. } | StreamRequest::PushPull { to, .. }) = request;
    // The address was learned from peers, so it may be outside the allowed networks.
    if !is_allowed(&shared.allowed_networks, to.ip()) {
        return;
    }
    let Ok(permit) = Arc::clone(&shared.outbound_permits).try_acquire_owned() else {
        tracing::debug!("not opening a stream to {to}: too many are open");
        return;
    };

    let task_shared = Arc::clone(shared);
    shared.spawn(async move {
        run_request(&task_shared, request).await;
        // Naming the permit here moves it into the task, which holds it until the stream has ended.
        drop(permit);
    });
}

/// Opens the stream that the protocol requested, and passes the result back to the protocol.
async fn run_request(shared: &Shared, request: StreamRequest) {
    match request {
        StreamRequest::Ping { to, node, sequence, deadline } => {
            // The deadline counts from the start of the pool. Part of the time may have passed
            // before this task runs.
            let time_limit = deadline.saturating_sub(shared.now());
            if let Some(input) = ping(shared, to, &node, sequence, time_limit).await {
                shared.feed(Input::Swim(input)).await;
            }
        }
        StreamRequest::PushPull { to, join } => {
            let options = PushPullOptions { join, ignore_old: false };
            if let Err(error) = push_pull(shared, to, options).await {
                tracing::debug!("push/pull with {to} failed: {error}");
            }
        }
    }
}

/// Decodes the response of the peer at `to`, which must be its side of a push/pull.
fn decode_push_pull(to: SocketAddr, response: &[u8]) -> Result<PushPull<'_>, JoinFailure> {
    match StreamMessage::decode(response) {
        Ok(StreamMessage::PushPull(remote)) => Ok(remote),
        Ok(StreamMessage::Error(error)) => {
            // The text comes from the peer and ends up in logs, so bound it.
            Err(JoinFailure::Remote(error.chars().take(MAX_REMOTE_ERROR_CHARS).collect()))
        }
        Ok(_) => Err(JoinFailure::UnexpectedType(to)),
        Err(error) => Err(JoinFailure::Malformed(to, error)),
    }
}
