//! Outbound streams: pre-join inspections, push/pulls, and streams requested by the protocol.
//!
//! An inspection is a push/pull before a join that reveals nothing about this node.

use std::net::SocketAddr;
use std::sync::Arc;

use super::config::is_allowed;
use super::outgoing::{JoinFailure, ping, round};
use super::presence::{absent, candidates, tags_of};
use super::shared::{Command, RemoteState, Shared};
use crate::actions::Request;
use crate::serf::Input;
use crate::wire::{PushPull, StreamMessage};

/// Maximum number of characters kept from a peer's error message.
const REMOTE_ERROR_LETTERS_MAX: usize = 256;

/// Fetches the state of the pool that `to` belongs to, without revealing this node, and checks
/// whether admission allows joining it.
///
/// # Errors
/// The peer is unreachable, or the pool may not be joined.
pub(super) async fn look(shared: &Shared, to: SocketAddr) -> Result<(), JoinFailure> {
    let content = state(shared, false, false).await?;
    let answer = round(shared, to, &content).await?;
    let mut remote = push_pull_of(to, &answer).map_err(JoinFailure::Join)?;
    let absent = absent(shared, &remote.nodes).await;
    remote.set_dead(&absent);
    let tags = tags_of(&remote.nodes);
    let candidates = candidates(&remote.nodes, &tags, shared.address.port());
    shared
        .admission
        .may_join(&candidates)
        .map_err(|refusal| JoinFailure::Join(refusal.0))
}

/// Exchanges state with `to` and merges what it sends.
///
/// # Errors
/// The peer is unreachable, or its state is rejected.
pub(super) async fn push_pull(
    shared: &Shared,
    to: SocketAddr,
    join: bool,
    ignore_old: bool,
) -> Result<(), JoinFailure> {
    let content = state(shared, join, true).await?;
    let answer = round(shared, to, &content).await?;
    let remote = push_pull_of(to, &answer).map_err(JoinFailure::Join)?;
    let absent = if join {
        absent(shared, &remote.nodes).await
    } else {
        Vec::new()
    };
    let theirs = RemoteState {
        from: to,
        content: answer,
        absent,
        ignore_old,
    };
    let merged = shared.ask(|reply| Command::Merge(theirs, reply)).await;
    merged.ok_or_else(stopped)?.map_err(JoinFailure::Join)
}

/// Spawns a task for a stream that the protocol requested. Drops the request if too many streams
/// are open.
pub(super) fn carry_out(shared: &Arc<Shared>, request: Request) {
    let (Request::Ping { to, .. } | Request::Exchange { to, .. }) = request;
    if !is_allowed(&shared.allowed, to.ip()) {
        return;
    }
    let Ok(place) = Arc::clone(&shared.outgoing).try_acquire_owned() else {
        tracing::debug!("not opening a stream to {to}: too many are open");
        return;
    };
    let of_task = Arc::clone(shared);
    shared.spawn(async move {
        match request {
            Request::Ping {
                to,
                node,
                sequence,
                deadline,
            } => {
                let limit = deadline.saturating_sub(of_task.now());
                if let Some(input) = ping(&of_task, to, &node, sequence, limit).await {
                    of_task.feed(Input::Swim(input)).await;
                }
            }
            Request::Exchange { to, join } => {
                if let Err(error) = push_pull(&of_task, to, join, false).await {
                    tracing::debug!("push/pull with {to} failed: {error}");
                }
            }
        }
        drop(place);
    });
}

async fn state(shared: &Shared, join: bool, offer: bool) -> Result<Vec<u8>, JoinFailure> {
    let command = |reply| Command::State { join, offer, reply };
    shared.ask(command).await.ok_or_else(stopped)
}

fn stopped() -> JoinFailure {
    JoinFailure::Join("the agent is stopping".to_owned())
}

fn push_pull_of(to: SocketAddr, answer: &[u8]) -> Result<PushPull<'_>, String> {
    match StreamMessage::decode(answer) {
        Ok(StreamMessage::PushPull(remote)) => Ok(remote),
        Ok(StreamMessage::Error(error)) => {
            // The text comes from the peer and ends up in logs, so bound and escape it.
            let shown: String = error.chars().take(REMOTE_ERROR_LETTERS_MAX).collect();
            Err(format!("remote error: {}", shown.escape_debug()))
        }
        Ok(_) => Err(format!("{to} sent an unexpected message type")),
        Err(malformed) => Err(format!("{to} sent a malformed message: {malformed}")),
    }
}
