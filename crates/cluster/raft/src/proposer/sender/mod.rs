//! The consumer of the proposal queue: collects commands into batches and passes them to the
//! leader.
//!
//! Each batch has a fixed cost, whatever its length: a sync on each server's disk and, with three
//! servers, about twenty hand-offs between threads. So only a few batches are in flight at once,
//! and the commands that arrive meanwhile form the next batch. A command never waits for a batch to
//! fill up.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use herald_runtime::conn_limit::quota::Reservation;
use herald_store::Outcome;

use super::queue::{Caller, ForwardedBatch, QueuedCommand};
use crate::ProposeError;
use crate::core::{Core, Destination, SubmitError};
use crate::peer::PeerError;
use crate::status::Role;
use crate::types::ServerId;

/// Maximum batches in flight, to all current and former leaders together.
const MAX_BATCHES: usize = 64;
/// Maximum batches in flight while this server is the leader. Such a batch is in flight from its
/// append to the log until it is applied.
const MAX_LOCAL_BATCHES: usize = 1;
/// Maximum batches in flight to a remote leader. It is more than one, so that the next batch has
/// already arrived when the leader is ready for it.
const MAX_REMOTE_BATCHES: usize = 4;
/// After a remote leader has applied a command, the maximum wait for this server to apply it too.
pub const LOCAL_APPLY_TIMEOUT: Duration = Duration::from_millis(100);

type Outcomes = Vec<Result<Outcome, SubmitError>>;

/// Collects queued commands into batches, and limits how many batches are in flight.
pub(super) struct Batcher {
    core: Core,
    max_batch_length: usize,
    /// The leader when the last batch was sent.
    leader: Option<ServerId>,
    /// Incremented at each change of leader. A batch from an earlier epoch does not count towards
    /// `in_flight`.
    epoch: u64,
    /// The number of batches in flight to `leader`.
    in_flight: usize,
}

/// Commands that are sent to the leader together.
#[derive(Default)]
struct Batch {
    /// Commands that were proposed on this server.
    local: Vec<QueuedCommand>,
    /// Commands that followers have forwarded to this server.
    forwarded: Vec<ForwardedBatch>,
}

/// The outcomes of the commands in a batch that were proposed on this server.
struct LocalOutcomes {
    /// The value of `Batcher::epoch` when the batch was sent.
    epoch: u64,
    local: Vec<FinishedCommand>,
}

/// The result of a command, with the caller that has yet to receive it.
struct FinishedCommand {
    caller: Caller,
    result: Result<Outcome, SubmitError>,
}

/// A follower that waits for the outcomes of the commands that it has forwarded.
struct WaitingFollower {
    command_count: usize,
    responder: oneshot::Sender<Outcomes>,
}

impl Batch {
    fn len(&self) -> usize {
        let forwarded = self.forwarded.iter().map(|batch| batch.commands.len());
        self.local.len() + forwarded.sum::<usize>()
    }

    /// Drops the commands whose caller is no longer waiting, since the caller may have retried them
    /// on another server.
    fn drop_cancelled(&mut self) {
        self.local.retain(|queued| !queued.caller.is_cancelled());
        self.forwarded.retain(|forwarded| !forwarded.responder.is_closed());
    }

    /// Rejects and removes the commands that must not be forwarded to another server.
    fn reject_unforwardable(&mut self) {
        // Leader-only commands, such as those of the leader's background tasks, are valid only
        // while this server leads.
        for queued in self.local.extract_if(.., |queued| queued.caller.leader_only) {
            queued.caller.respond(Err(SubmitError::NotLeader));
        }
        // A forwarded command is never forwarded a second time.
        for forwarded in self.forwarded.drain(..) {
            let rejected = vec![Err(SubmitError::NotLeader); forwarded.commands.len()];
            drop(forwarded.responder.send(rejected));
        }
    }
}

impl Batcher {
    pub(super) fn new(core: Core, max_batch_length: usize) -> Self {
        Self { core, max_batch_length, leader: None, epoch: 0, in_flight: 0 }
    }

    /// Runs until the last proposer is dropped.
    pub(super) async fn run(
        mut self,
        mut queued: mpsc::Receiver<QueuedCommand>,
        mut forwarded: mpsc::Receiver<ForwardedBatch>,
    ) {
        let core = self.core.clone();
        let mut batches = FuturesUnordered::new();
        // Finished batches whose callers get their outcomes once the writes are applied locally.
        let mut responding = FuturesUnordered::new();
        let mut status = core.status.subscribe();
        let mut batch = Batch::default();
        loop {
            let max_in_flight = self.track_leader();
            let can_send = self.in_flight < max_in_flight && batches.len() < MAX_BATCHES;
            tokio::select! {
                Some(finished) = batches.next() => {
                    let finished: LocalOutcomes = finished;
                    if finished.epoch == self.epoch {
                        self.in_flight -= 1;
                    }
                    responding.push(respond_after_apply(&core, finished.local));
                    continue;
                }
                Some(()) = responding.next() => continue,
                // Wake up when the leader changes, so that batches that are stuck with the old
                // leader do not block batches for the new one.
                _ = status.changed() => continue,
                count = queued.recv_many(&mut batch.local, self.max_batch_length), if can_send => {
                    // The queue is closed, because the last proposer has been dropped.
                    if count == 0 {
                        break;
                    }
                }
                Some(forwarded_batch) = forwarded.recv(), if can_send => {
                    batch.forwarded.push(forwarded_batch);
                }
            }

            // Callers that were answered together tend to send their next commands together. Yield,
            // so that they can all join this batch.
            tokio::task::yield_now().await;
            self.fill_batch(&mut batch, &mut queued, &mut forwarded);
            batch.drop_cancelled();
            if batch.len() == 0 {
                continue;
            }
            self.in_flight += 1;
            batches.push(send_batch(&core, self.epoch, std::mem::take(&mut batch)));
        }
    }

    /// Starts a new epoch if the leader has changed. Returns how many batches may be in flight to
    /// the current leader.
    fn track_leader(&mut self) -> usize {
        let (leader, limit) = match self.core.destination() {
            Destination::Local => (Some(self.core.id), MAX_LOCAL_BATCHES),
            Destination::Remote(leader, _) => (Some(leader), MAX_REMOTE_BATCHES),
            // Without a leader, a batch is rejected at once, so it needs no lower limit.
            Destination::NoLeader => (None, MAX_BATCHES),
        };
        if leader != self.leader {
            self.leader = leader;
            self.epoch += 1;
            self.in_flight = 0;
        }
        limit
    }

    /// Fills the batch with whatever else is queued.
    fn fill_batch(
        &self,
        batch: &mut Batch,
        queued: &mut mpsc::Receiver<QueuedCommand>,
        forwarded: &mut mpsc::Receiver<ForwardedBatch>,
    ) {
        while batch.len() < self.max_batch_length
            && let Ok(forwarded_batch) = forwarded.try_recv()
        {
            batch.forwarded.push(forwarded_batch);
        }
        while batch.len() < self.max_batch_length
            && let Ok(command) = queued.try_recv()
        {
            batch.local.push(command);
        }
    }
}

/// Returns outcomes to their callers, after waiting briefly for their writes to be readable
/// locally.
async fn respond_after_apply(core: &Core, finished: Vec<FinishedCommand>) {
    let applied_index = |command: &FinishedCommand| match &command.result {
        Ok(Outcome::Applied { index, .. }) => Some(*index),
        _ => None,
    };
    if let Some(last) = finished.iter().filter_map(applied_index).max() {
        // The wait may time out. The write is committed anyway, and the caller only loses the
        // guarantee that it can read its own write on this server.
        drop(timeout(LOCAL_APPLY_TIMEOUT, core.wait_applied(last)).await);
    }
    for FinishedCommand { caller, result } in finished {
        caller.respond(result);
    }
}

/// Sends a batch to the leader. Responds to the followers that forwarded commands, and returns the
/// outcomes of the commands that were proposed on this server.
async fn send_batch(core: &Core, epoch: u64, mut batch: Batch) -> LocalOutcomes {
    let destination = core.destination();
    if !matches!(destination, Destination::Local) {
        batch.reject_unforwardable();
    }

    let count = batch.len();
    let mut commands = Vec::with_capacity(count);
    let mut reservations = Vec::with_capacity(batch.local.len() + batch.forwarded.len());
    let mut callers = Vec::with_capacity(batch.local.len());
    for QueuedCommand { command, reservation, mut caller } in batch.local {
        // `sent` is recorded before sending, so that a dropped batch reports an unknown outcome.
        caller.sent = !matches!(destination, Destination::NoLeader);
        callers.push(caller);
        commands.push(command);
        reservations.push(reservation);
    }
    let mut followers = Vec::with_capacity(batch.forwarded.len());
    for forwarded in batch.forwarded {
        let command_count = forwarded.commands.len();
        followers.push(WaitingFollower { command_count, responder: forwarded.responder });
        commands.extend(forwarded.commands);
        reservations.push(forwarded.reservation);
    }

    let mut results = submit_to(core, destination, commands, reservations).await;
    // Any command without a result has an unknown outcome.
    results.resize(count, Err(SubmitError::Unknown));

    // Results are in command order: local commands first, then each forwarded batch.
    let mut remaining = results.into_iter();
    let local = callers
        .into_iter()
        .zip(remaining.by_ref())
        .map(|(caller, result)| FinishedCommand { caller, result })
        .collect();
    for WaitingFollower { command_count, responder } in followers {
        let outcomes: Outcomes = remaining.by_ref().take(command_count).collect();
        // The follower may have timed out.
        drop(responder.send(outcomes));
    }
    LocalOutcomes { epoch, local }
}

/// Appends the commands to the local log, or forwards them. May return fewer results than commands.
async fn submit_to(
    core: &Core,
    destination: Destination,
    commands: Vec<Bytes>,
    reservations: Vec<Arc<Reservation>>,
) -> Outcomes {
    let count = commands.len();
    match destination {
        Destination::Local => core.submit(commands, reservations).await,
        Destination::Remote(leader, address) if count > 0 => {
            let request = core.peer_client.propose(leader, address, commands);
            match timeout(core.write_timeout, request).await {
                Ok(Ok(results)) => results.into_iter().map(from_remote_result).collect(),
                // Nothing was sent, so the commands are safe to retry.
                Ok(Err(PeerError::NotSent(_))) => vec![Err(SubmitError::NotLeader); count],
                // `send_batch` treats the missing results as unknown outcomes.
                Ok(Err(PeerError::Unknown(_))) | Err(_) => Vec::new(),
            }
        }
        Destination::NoLeader if core.status.borrow().role == Role::Stopped => {
            vec![Err(SubmitError::Stopped); count]
        }
        // `Remote` gets here only if `reject_unforwardable` has left no command to send.
        Destination::Remote(..) | Destination::NoLeader => vec![Err(SubmitError::NotLeader); count],
    }
}

/// Converts a remote leader's result. Errors after which the command should be retried become
/// `NotLeader`, since the proposer retries on that error.
fn from_remote_result(result: Result<Outcome, ProposeError>) -> Result<Outcome, SubmitError> {
    result.map_err(|error| match error {
        ProposeError::NoLeader | ProposeError::DiskFull => SubmitError::NotLeader,
        ProposeError::Busy { .. } | ProposeError::Backlog { .. } => SubmitError::Backlog,
        // `TooLarge` is unexpected: this server has already validated the size, so the leader must
        // have a different limit.
        ProposeError::Deadline { .. } | ProposeError::TooLarge { .. } => SubmitError::Unknown,
    })
}

#[cfg(test)]
mod tests;
