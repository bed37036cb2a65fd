//! Takes commands into a bounded queue, and what has gathered to the leader in one go: into the log
//! here, or in one message to another server.
//!
//! **Invariant**: a command is given away again only if it cannot have been carried out before.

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

/// Batches of other servers that may wait; further ones wait before that.
const BROUGHT_MAX: usize = 64;

/// Octets of one command in its stored form. What is in the log must fit into one message to the
/// other servers, or they would wait for it for ever.
pub(super) const COMMAND_OCTETS_MAX: usize = 4 << 20;

/// Bytes of commands that wait, in the queue or in the log, whether their callers are still there or not.
const MAX_BACKLOG_BYTES: usize = 64 << 20;

/// Bounds of the queue of commands.
#[derive(Clone, Debug, SmartDefault)]
pub struct Bounds {
    /// Commands that may wait; further ones are refused at once. Default 4,096.
    #[default(4_096)]
    pub queue_length_max: usize,
    /// Commands of one server that are given to the leader together. Default 512; the leader adds
    /// what another server has brought.
    #[default(512)]
    pub batch_length_max: usize,
    /// Longest wait for an outcome where the request names no deadline. Default 10 s.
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

/// Commands that had no outcome.
#[derive(Clone, Debug, Default)]
struct Counts {
    refused: Counter,
    late: Counter,
}

/// A command on its way.
#[derive(Debug)]
struct QueuedCommand {
    command: Bytes,
    /// Shared with the caller, which keeps it from one attempt to the next.
    reservation: Arc<Reservation>,
    caller: Caller,
}

/// A caller that waits for an outcome; it gets an answer whatever happens.
#[derive(Debug)]
struct Caller {
    answer: Option<oneshot::Sender<Result<Outcome, SubmitError>>>,
    /// Whether the command was given to a leader, so that it may have been carried out.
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
            // A caller that gave up does not listen any more.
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

/// Commands that another server has brought to this one, since it leads.
#[derive(Debug)]
struct Brought {
    commands: Vec<Bytes>,
    reservation: Arc<Reservation>,
    answer: oneshot::Sender<Vec<Result<Outcome, SubmitError>>>,
}

/// Takes what other servers bring. Clones share the queue.
#[derive(Clone)]
pub(super) struct ForwardInbox {
    queue: mpsc::Sender<Brought>,
    backlog: Share,
}

impl ForwardInbox {
    /// Gives commands to the log, if this server leads, and waits for their outcomes. One result
    /// each.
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

/// Starts the queue on the thread of openraft, with which it ends.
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

/// Shows how many commands wait. Does not keep the queue open.
#[expect(clippy::cast_precision_loss, reason = "a figure to be shown")]
fn show_queue(queue: &mpsc::Sender<QueuedCommand>, metrics: &Metrics) {
    let queue = queue.downgrade();
    metrics.show("raft_queue_length", "Commands that wait", move || {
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
                "Commands refused because too many wait",
            ),
            late: register("raft_commands_late", "Commands not applied in time"),
        }
    }
}

impl Proposer {
    /// Queues `command` and waits for its outcome; while there is no leader, for one, at most
    /// `hold`.
    ///
    /// # Errors
    /// [`ProposeError`]; only after `Deadline` may the command have changed state.
    pub(super) async fn propose(
        &self,
        context: &RequestContext,
        command: Command,
    ) -> Result<Outcome, ProposeError> {
        let limit = context.deadline.unwrap_or(self.core.deadline);
        let start = clock::now();
        let hold_until = start + limit.min(self.core.hold);
        let encoded = stored::encode(&command);
        // Only the encoded form is counted, so the other must not wait with it.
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
                // Room may be made, or another server lead.
                Err(SubmitError::NotLeading | SubmitError::NoRoom) => {
                    let wait = self.core.wait_for_leader();
                    drop(timeout_at(hold_until, wait).await);
                }
            }
        }
    }

    /// One way through the queue.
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
