//! The commands that wait to be passed to the leader, and their callers.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::oneshot;

use herald_runtime::conn_limit::quota::Reservation;
use herald_store::Outcome;

use crate::core::SubmitError;

/// A command in the queue.
#[derive(Debug)]
pub(super) struct QueuedCommand {
    pub(super) command: Bytes,
    /// The command's share of the backlog quota. `Proposer::propose` also holds the reservation, so
    /// that it lasts across retries.
    pub(super) reservation: Arc<Reservation>,
    pub(super) caller: Caller,
}

/// A caller waiting for an outcome. If this value is dropped without a response, the caller is sent
/// an error.
#[derive(Debug)]
pub(super) struct Caller {
    /// `None` once the response has been sent.
    pub(super) responder: Option<oneshot::Sender<Result<Outcome, SubmitError>>>,
    /// Whether the command was passed to a leader, and so may have been applied.
    pub(super) sent: bool,
    /// Whether the command must fail instead of being forwarded if this server is not the leader.
    /// See `RequestContext::leader_only`.
    pub(super) leader_only: bool,
}

impl Caller {
    pub(super) fn is_cancelled(&self) -> bool {
        self.responder.as_ref().is_none_or(oneshot::Sender::is_closed)
    }

    pub(super) fn respond(mut self, result: Result<Outcome, SubmitError>) {
        if let Some(responder) = self.responder.take() {
            // The caller may have been cancelled.
            drop(responder.send(result));
        }
    }
}

impl Drop for Caller {
    fn drop(&mut self) {
        let error = if self.sent { SubmitError::Unknown } else { SubmitError::Stopped };
        if let Some(responder) = self.responder.take() {
            drop(responder.send(Err(error)));
        }
    }
}

/// Commands that a follower has forwarded to this server as its leader.
#[derive(Debug)]
pub(super) struct ForwardedBatch {
    pub(super) commands: Vec<Bytes>,
    pub(super) reservation: Arc<Reservation>,
    pub(super) responder: oneshot::Sender<Vec<Result<Outcome, SubmitError>>>,
}
