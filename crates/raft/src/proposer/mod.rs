//! Queues commands, with limits, and passes them to the leader in batches: into the local log, or
//! in one message to another server.
//!
//! **Invariant**: a command is retried only if it cannot have been committed.

mod sender;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prometheus_client::metrics::counter::Counter;
use smart_default::SmartDefault;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout_at};

use herald_base::clock;
use herald_base::conn_limit::shares::{Reservation, Share};
use herald_base::metrics::Metrics;
use herald_store::{Command, Outcome, stored};
use herald_types::RequestContext;

use super::core::{Core, SubmitError};
use super::error::ProposeError;
pub use sender::APPLIED_HERE;
use sender::Sender;

/// Maximum queued batches from other servers. Further ones wait.
const BROUGHT_MAX: usize = 64;

/// Maximum size of an encoded command. Every log entry must fit in one message, or the other
/// servers would wait for it forever.
pub(super) const COMMAND_OCTETS_MAX: usize = 4 << 20;

/// Maximum bytes of pending commands, in the queue or in the log, whether or not their callers are
/// still waiting.
const MAX_BACKLOG_BYTES: usize = 64 << 20;

/// Limits of the proposal queue.
#[derive(Clone, Debug, SmartDefault)]
pub struct Bounds {
    /// Maximum queued commands. Further ones are rejected immediately. Default 4,096.
    #[default(4_096)]
    pub queue_length_max: usize,
    /// Maximum commands from one server in a batch. Default 512. The leader adds those that other
    /// servers have forwarded.
    #[default(512)]
    pub batch_length_max: usize,
    /// How long to wait for an outcome if the request has no deadline. Default 10 s.
    #[default(Duration::from_secs(10))]
    pub deadline: Duration,
}

/// Queues commands. Clones share the queue.
#[derive(Clone)]
pub(super) struct Proposer {
    queue: mpsc::Sender<QueuedCommand>,
    queue_length_max: usize,
    backlog: Share,
    core: Core,
    counts: Counts,
}

/// Counts the commands that had no outcome.
#[derive(Clone, Debug, Default)]
struct Counts {
    refused: Counter,
    late: Counter,
}

/// A command in the queue.
#[derive(Debug)]
struct QueuedCommand {
    command: Bytes,
    /// Shared with the caller, which holds it across retries.
    reservation: Arc<Reservation>,
    caller: Caller,
}

/// A caller waiting for an outcome. It gets a result even if this is dropped.
#[derive(Debug)]
struct Caller {
    answer: Option<oneshot::Sender<Result<Outcome, SubmitError>>>,
    /// Whether the command was passed to a leader, and so may have been applied.
    sent: bool,
    /// See [`RequestContext::leader_only`].
    leader_only: bool,
}

impl Caller {
    fn has_gone(&self) -> bool {
        self.answer.as_ref().is_none_or(oneshot::Sender::is_closed)
    }

    fn answer(mut self, result: Result<Outcome, SubmitError>) {
        if let Some(answer) = self.answer.take() {
            // The caller may have been cancelled.
            drop(answer.send(result));
        }
    }
}

impl Drop for Caller {
    fn drop(&mut self) {
        let fate = if self.sent {
            SubmitError::Unknown
        } else {
            SubmitError::Stopped
        };
        if let Some(answer) = self.answer.take() {
            drop(answer.send(Err(fate)));
        }
    }
}

/// Commands that a follower has forwarded to this server as its leader.
#[derive(Debug)]
struct Brought {
    commands: Vec<Bytes>,
    reservation: Arc<Reservation>,
    answer: oneshot::Sender<Vec<Result<Outcome, SubmitError>>>,
}

/// Receives commands forwarded by other servers. Clones share the queue.
#[derive(Clone)]
pub(super) struct ForwardInbox {
    queue: mpsc::Sender<Brought>,
    backlog: Share,
}

impl ForwardInbox {
    /// Appends commands to the log if this server is the leader, and waits for their outcomes.
    /// Returns one result per command.
    pub(super) async fn bring(&self, commands: Vec<Bytes>) -> Vec<Result<Outcome, SubmitError>> {
        let count = commands.len();
        let (answer, outcomes) = oneshot::channel();
        let bytes: usize = commands.iter().map(Bytes::len).sum();
        let Some(reservation) = self.backlog.try_hold(bytes).map(Arc::new) else {
            return vec![Err(SubmitError::NoRoom); count];
        };
        let brought = Brought {
            commands,
            reservation,
            answer,
        };
        if self.queue.send(brought).await.is_err() {
            return vec![Err(SubmitError::Stopped); count];
        }
        let outcomes = outcomes.await;
        outcomes.unwrap_or_else(|_| vec![Err(SubmitError::Unknown); count])
    }
}

/// Spawns the queue's task on openraft's thread, with which it ends.
pub(super) fn start(bounds: &Bounds, core: Core, metrics: &Metrics) -> (Proposer, ForwardInbox) {
    let (queue, queued) = mpsc::channel(bounds.queue_length_max);
    let (porter, brought) = mpsc::channel(BROUGHT_MAX);
    show_queue(&queue, metrics);
    let sender = Sender::new(core.clone(), bounds.batch_length_max);
    drop(tokio::runtime::Handle::current().spawn(sender.run(queued, brought)));
    let backlog = Share::new(MAX_BACKLOG_BYTES);
    let proposer = Proposer {
        queue,
        queue_length_max: bounds.queue_length_max,
        backlog: backlog.clone(),
        core,
        counts: Counts::new(metrics),
    };
    (
        proposer,
        ForwardInbox {
            queue: porter,
            backlog,
        },
    )
}

/// Registers the queue length gauge. It holds only a weak sender, so that the queue can close.
#[expect(clippy::cast_precision_loss, reason = "metrics are floats")]
fn show_queue(queue: &mpsc::Sender<QueuedCommand>, metrics: &Metrics) {
    let queue = queue.downgrade();
    metrics.show("raft_queue_length", "Queued commands", move || {
        let queue = queue.upgrade();
        queue.map_or(0, |queue| queue.max_capacity() - queue.capacity()) as f64
    });
}

impl Counts {
    fn new(metrics: &Metrics) -> Self {
        let register = |name, help| metrics.register(name, help, Counter::default());
        Self {
            refused: register(
                "raft_commands_refused",
                "Commands rejected because too many were queued",
            ),
            late: register("raft_commands_late", "Commands not applied in time"),
        }
    }
}

impl Proposer {
    /// Queues `command` and waits for its outcome. If there is no leader, waits for one up to the
    /// hold timeout.
    ///
    /// # Errors
    /// [`ProposeError`]. The command may have changed state only after `Deadline`.
    pub(super) async fn propose(
        &self,
        context: &RequestContext,
        command: Command,
    ) -> Result<Outcome, ProposeError> {
        let limit = context.deadline.unwrap_or(self.core.deadline);
        let start = clock::now();
        let hold_until = start + limit.min(self.core.hold);
        let encoded = stored::encode(&command);
        // Only the encoded form counts towards the backlog, so free the original before waiting.
        drop(command);
        validate_size(&encoded)?;
        let Some(reservation) = self.backlog.try_hold(encoded.len()).map(Arc::new) else {
            self.counts.refused.inc();
            return Err(ProposeError::Backlog {
                max_bytes: MAX_BACKLOG_BYTES,
            });
        };
        loop {
            match self
                .try_once(
                    context,
                    encoded.clone(),
                    Arc::clone(&reservation),
                    start + limit,
                )
                .await?
            {
                Ok(outcome) => return Ok(outcome),
                Err(SubmitError::Unknown) => return Err(self.late(limit)),
                Err(SubmitError::Stopped) => return Err(ProposeError::NoLeader),
                Err(SubmitError::NotLeading) if self.core.is_full() => {
                    return Err(ProposeError::NoRoom);
                }
                Err(SubmitError::NotLeading)
                    if context.leader_only || clock::now() >= hold_until =>
                {
                    return Err(ProposeError::NoLeader);
                }
                Err(SubmitError::NoRoom) if clock::now() >= hold_until => {
                    return Err(ProposeError::NoRoom);
                }
                // Disk space may be freed, or another server may become the leader.
                Err(SubmitError::NotLeading | SubmitError::NoRoom) => {
                    let wait = self.core.wait_for_leader();
                    drop(timeout_at(hold_until, wait).await);
                }
            }
        }
    }

    /// Makes one attempt through the queue.
    async fn try_once(
        &self,
        context: &RequestContext,
        command: Bytes,
        reservation: Arc<Reservation>,
        until: Instant,
    ) -> Result<Result<Outcome, SubmitError>, ProposeError> {
        let (answer, outcome) = oneshot::channel();
        let caller = Caller {
            answer: Some(answer),
            sent: false,
            leader_only: context.leader_only,
        };
        let queued = self.queue.try_send(QueuedCommand {
            command,
            reservation,
            caller,
        });
        queued.map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => {
                self.counts.refused.inc();
                ProposeError::Busy {
                    limit: self.queue_length_max,
                }
            }
            mpsc::error::TrySendError::Closed(_) => ProposeError::NoLeader,
        })?;
        let answered = timeout_at(until, outcome).await;
        Ok(answered.map_or(Err(SubmitError::Unknown), |answer| {
            answer.unwrap_or(Err(SubmitError::Unknown))
        }))
    }

    fn late(&self, limit: Duration) -> ProposeError {
        self.counts.late.inc();
        ProposeError::Deadline { limit }
    }
}

/// Checks that an encoded command fits in one log entry.
///
/// # Errors
/// [`ProposeError::TooLarge`].
pub(super) fn validate_size(command: &Bytes) -> Result<(), ProposeError> {
    match command.len() {
        ..=COMMAND_OCTETS_MAX => Ok(()),
        octets => Err(ProposeError::TooLarge {
            octets,
            limit: COMMAND_OCTETS_MAX,
        }),
    }
}

#[cfg(test)]
mod tests;
