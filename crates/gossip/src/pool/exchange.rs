//! Streams that go out: looks, push/pulls, and the requests of the protocol.
//!
//! A look is a push/pull before a join that shows nothing of this node.

use std::net::SocketAddr;
use std::sync::Arc;

use super::config::is_allowed;
use super::outgoing::{JoinFailure, ping, round};
use super::presence::{absent, candidates, tags_of};
use super::shared::{Command, RemoteState, Shared};
use crate::actions::Request;
use crate::serf::Input;
use crate::wire::{PushPull, StreamMessage};

/// Letters of the other side's complaint that are passed on.
const REMOTE_ERROR_LETTERS_MAX: usize = 256;

/// Looks at the pool that `to` is in, without showing anything of this node, and asks the
/// admission whether it may be joined.
///
/// # Errors
/// It was not reached, or may not be joined.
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

/// Exchanges state with `to` and takes in what it knows.
///
/// # Errors
/// It was not reached, or its state is refused.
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

/// Does what the protocol asks for, unless as much is under way as may be.
pub(super) fn carry_out(shared: &Arc<Shared>, request: Request) {
    let (Request::Ping { to, .. } | Request::Exchange { to, .. }) = request;
    if !is_allowed(&shared.allowed, to.ip()) {
        return;
    }
    let Ok(place) = Arc::clone(&shared.outgoing).try_acquire_owned() else {
        tracing::debug!("no stream to {to}: too many are open");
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
                    tracing::debug!("no exchange with {to}: {error}");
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
            // It is shown to people and kept in logs.
            let shown: String = error.chars().take(REMOTE_ERROR_LETTERS_MAX).collect();
            Err(format!("remote error: {}", shown.escape_debug()))
        }
        Ok(_) => Err(format!("{to} answered with another message")),
        Err(malformed) => Err(format!("{to} answered with no message: {malformed}")),
    }
}
