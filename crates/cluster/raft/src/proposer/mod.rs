//! Queues commands, within limits, and passes them to the leader in batches. On the leader, a batch
//! is appended to the local log. A follower forwards it to the leader.
//!
//! **Invariant**: a command is retried only if it cannot have been committed.
//! **Invariant**: some capacity is reserved for this server's own commands, and API callers cannot
//! use it up. With such commands the leader changes a node's health or expires a session, for
//! example.

mod queue;
mod sender;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prometheus_client::metrics::counter::Counter;
use queue::{Caller, ForwardedBatch, QueuedCommand};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout_at};
use tokio_util::task::TaskTracker;

use herald_runtime::clock;
use herald_runtime::conn_limit::quota::{Quota, Reservation};
use herald_runtime::metrics::{Metrics, metrics};
use herald_runtime::simulation::rare_branch;
use herald_runtime::task::named;
use herald_store::{Command, Outcome, stored};
use herald_types::RequestContext;

use super::config::QueueLimits;
use super::core::{Core, SubmitError};
use super::error::ProposeError;
use sender::Batcher;
pub use sender::LOCAL_APPLY_TIMEOUT;

/// Maximum queued batches from other servers. Further ones wait.
const MAX_FORWARDED_BATCHES: usize = 64;

/// Maximum size of an encoded command. Every log entry must fit in one message, or the other
/// servers would wait for it forever.
pub(super) const MAX_COMMAND_BYTES: usize = 4 << 20;

/// Maximum size of the backlog: the pending commands in the queue or in the log, whether or not
/// their callers are still waiting.
const MAX_BACKLOG_BYTES: usize = 64 << 20;

/// Additional bytes of backlog for this server's own commands. See [`RequestContext::is_own`].
const RESERVED_BACKLOG_BYTES: usize = 4 * MAX_COMMAND_BYTES;
/// Additional queue capacity for this server's own commands.
const RESERVED_QUEUE_LENGTH: usize = 256;

/// The error for a command that does not fit in the backlog.
pub(super) const BACKLOG_FULL: ProposeError =
    ProposeError::Backlog { max_bytes: MAX_BACKLOG_BYTES };

/// Queues commands.
pub(super) struct Proposer {
    queue: mpsc::Sender<QueuedCommand>,
    /// The configured limit, without `RESERVED_QUEUE_LENGTH`.
    max_queue_length: usize,
    /// The bytes of pending commands. The [`ForwardInbox`] shares this quota.
    backlog: Quota,
    /// Further bytes that only this server's own commands may use, once `backlog` is full.
    reserved_backlog: Quota,
    core: Core,
    metrics: ProposerMetrics,
}

metrics! {
    /// Counts the commands that were rejected or timed out.
    #[derive(Default)]
    struct ProposerMetrics {
        rejected: Counter = "raft_commands_rejected",
            "Commands rejected because too many were queued";
        timeouts: Counter = "raft_command_timeouts", "Commands not applied in time";
    }
}

/// Receives commands forwarded by other servers. Clones share the queue.
#[derive(Clone)]
pub(super) struct ForwardInbox {
    queue: mpsc::Sender<ForwardedBatch>,
    backlog: Quota,
    /// Counts the batches that have no outcomes yet.
    in_flight: TaskTracker,
}

impl ForwardInbox {
    /// Appends commands to the log if this server is the leader, and waits for their outcomes.
    /// Returns one result per command.
    pub(super) async fn submit(&self, commands: Vec<Bytes>) -> Vec<Result<Outcome, SubmitError>> {
        let _in_flight = self.in_flight.token();
        let count = commands.len();
        if rare_branch("the leader's backlog is full") {
            return vec![Err(SubmitError::Backlog); count];
        }
        let bytes: usize = commands.iter().map(Bytes::len).sum();
        let Some(reservation) = self.backlog.try_reserve(bytes).map(Arc::new) else {
            return vec![Err(SubmitError::Backlog); count];
        };

        let (responder, outcomes) = oneshot::channel();
        let forwarded = ForwardedBatch { commands, reservation, responder };
        if self.queue.send(forwarded).await.is_err() {
            return vec![Err(SubmitError::Stopped); count];
        }
        // An error means that the batch was dropped after it was queued, so it may be in the log.
        outcomes.await.unwrap_or_else(|_| vec![Err(SubmitError::Unknown); count])
    }

    /// Waits until all submitted commands have their outcomes.
    pub(super) async fn wait_until_idle(&self) {
        // A `TaskTracker` must be closed before its `wait` can end. Closing it does not reject
        // later commands.
        self.in_flight.close();
        self.in_flight.wait().await;
    }
}

/// Spawns the task that drains the queues. It runs on openraft's thread and ends with it.
pub(super) fn start(
    limits: &QueueLimits,
    core: Core,
    metrics: &Metrics,
) -> (Proposer, ForwardInbox) {
    let (queue, queued) = mpsc::channel(limits.max_queue_length + RESERVED_QUEUE_LENGTH);
    let (inbox_queue, forwarded) = mpsc::channel(MAX_FORWARDED_BATCHES);
    register_queue_gauge(&queue, metrics);
    let batcher = Batcher::new(core.clone(), limits.max_batch_length);
    let batching = named("raft-proposer", batcher.run(queued, forwarded));
    drop(tokio::runtime::Handle::current().spawn(batching));

    let backlog = Quota::new(MAX_BACKLOG_BYTES);
    let proposer = Proposer {
        queue,
        max_queue_length: limits.max_queue_length,
        backlog: backlog.clone(),
        reserved_backlog: Quota::new(RESERVED_BACKLOG_BYTES),
        core,
        metrics: ProposerMetrics::new(metrics),
    };
    let inbox = ForwardInbox { queue: inbox_queue, backlog, in_flight: TaskTracker::new() };
    (proposer, inbox)
}

/// Registers the queue length gauge. It holds only a weak sender, so that the queue can close.
#[expect(clippy::cast_precision_loss, reason = "metrics are floats")]
fn register_queue_gauge(queue: &mpsc::Sender<QueuedCommand>, metrics: &Metrics) {
    let weak_queue = queue.downgrade();
    let help = "Commands waiting to be passed to the leader";
    metrics.register_gauge_fn("raft_queue_length", help, move || match weak_queue.upgrade() {
        Some(queue) => (queue.max_capacity() - queue.capacity()) as f64,
        None => 0.0,
    });
}

impl Proposer {
    /// Queues `command` and waits for its outcome. While there is no leader, retries for at most
    /// `Core::hold_timeout` (the setting `performance.rpc_hold_timeout`).
    ///
    /// # Errors
    /// [`ProposeError`]. After `ProposeError::Deadline`, the command may have been applied. After
    /// any other error, it was not.
    pub(super) async fn propose(
        &self,
        context: &RequestContext,
        command: Command,
    ) -> Result<Outcome, ProposeError> {
        // Despite its name, `context.deadline` is a duration.
        let timeout = context.deadline.unwrap_or(self.core.write_timeout);
        let start = clock::now();
        let deadline = start + timeout;
        // Until this time, the command is retried if there is no leader to take it.
        let hold_until = start + timeout.min(self.core.hold_timeout);

        let encoded = stored::encode(&command);
        // Only the encoded form counts towards the backlog, so free the original before waiting.
        drop(command);
        validate_size(&encoded)?;
        let Some(reservation) = self.reserve_backlog(context, encoded.len()).map(Arc::new) else {
            return Err(self.backlog_full());
        };

        loop {
            let attempt =
                self.try_once(context, encoded.clone(), Arc::clone(&reservation), deadline);
            // A command that cannot be queued fails at once.
            let submitted = attempt.await?;
            match submitted {
                Ok(outcome) => return Ok(outcome),
                // The command may be in the log, so a retry could apply it twice.
                Err(SubmitError::Unknown) => return Err(self.timed_out(timeout)),
                Err(SubmitError::Stopped) => return Err(ProposeError::NoLeader),
                // Sending the command again would only add to the load.
                Err(SubmitError::Backlog) => return Err(self.backlog_full()),
                // With a full disk this server cannot follow a new leader, so fail immediately and
                // let the caller try another server.
                Err(SubmitError::NotLeader) if self.core.is_disk_full() => {
                    return Err(ProposeError::DiskFull);
                }
                // A leader-only command is valid only while this server leads, so it must not wait
                // for another leader. Other commands wait for a leader until `hold_until`.
                Err(SubmitError::NotLeader)
                    if context.leader_only || clock::now() >= hold_until =>
                {
                    return Err(ProposeError::NoLeader);
                }
                Err(SubmitError::DiskFull) if clock::now() >= hold_until => {
                    return Err(ProposeError::DiskFull);
                }
                // Disk space may be freed, or another server may become the leader.
                Err(SubmitError::NotLeader | SubmitError::DiskFull) => {
                    let wait = self.core.wait_for_leader();
                    drop(timeout_at(hold_until, wait).await);
                }
            }
        }
    }

    /// Reserves `bytes` for a command in the backlog. Returns `None` if the backlog is full.
    fn reserve_backlog(&self, context: &RequestContext, bytes: usize) -> Option<Reservation> {
        let reservation = self.backlog.try_reserve(bytes);
        if reservation.is_none() && context.is_own {
            return self.reserved_backlog.try_reserve(bytes);
        }
        reservation
    }

    /// Queues the command once and waits for the result. The outer error means that the command
    /// could not be queued. The inner error says why a queued command has no outcome.
    async fn try_once(
        &self,
        context: &RequestContext,
        command: Bytes,
        reservation: Arc<Reservation>,
        deadline: Instant,
    ) -> Result<Result<Outcome, SubmitError>, ProposeError> {
        // The last free slots of the queue are for this server's own commands.
        let has_only_reserved_slots = self.queue.capacity() <= RESERVED_QUEUE_LENGTH;
        if (has_only_reserved_slots && !context.is_own) || rare_branch("the proposal queue is full")
        {
            return Err(self.queue_full());
        }

        let (responder, outcome) = oneshot::channel();
        let caller =
            Caller { responder: Some(responder), sent: false, leader_only: context.leader_only };
        // Reject rather than wait, so that overload reaches the caller as an error.
        let queued = self.queue.try_send(QueuedCommand { command, reservation, caller });
        queued.map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => self.queue_full(),
            mpsc::error::TrySendError::Closed(_) => ProposeError::NoLeader,
        })?;

        match timeout_at(deadline, outcome).await {
            Ok(Ok(result)) => Ok(result),
            // The responder was dropped, or the deadline has passed. In both cases the command may
            // already be on its way to the log.
            Ok(Err(_)) | Err(_) => Ok(Err(SubmitError::Unknown)),
        }
    }

    fn queue_full(&self) -> ProposeError {
        self.metrics.rejected.inc();
        ProposeError::Busy { limit: self.max_queue_length }
    }

    fn backlog_full(&self) -> ProposeError {
        self.metrics.rejected.inc();
        BACKLOG_FULL
    }

    fn timed_out(&self, limit: Duration) -> ProposeError {
        self.metrics.timeouts.inc();
        ProposeError::Deadline { limit }
    }
}

/// Checks that an encoded command fits in one log entry.
///
/// # Errors
/// [`ProposeError::TooLarge`].
pub(super) fn validate_size(command: &Bytes) -> Result<(), ProposeError> {
    let bytes = command.len();
    if bytes > MAX_COMMAND_BYTES {
        return Err(ProposeError::TooLarge { bytes, limit: MAX_COMMAND_BYTES });
    }
    Ok(())
}

#[cfg(test)]
mod tests;
