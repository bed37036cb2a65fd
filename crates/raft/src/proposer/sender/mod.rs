//! The consumer of the proposal queue: collects commands into batches and passes them to the
//! leader.
//!
//! The cost of a batch (syncs on three disks, and about twenty hand-offs between threads on three
//! servers) does not depend on its length. So few batches are in flight at once, and whatever
//! arrives meanwhile forms the next. A lone command never waits.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::mpsc;
use tokio::time::timeout;

use herald_base::conn_limit::shares::Reservation;
use herald_store::Outcome;

use super::{Brought, Caller, QueuedCommand};
use crate::ProposeError;
use crate::core::{Core, Destination, SubmitError};
use crate::peer::AskError;
use crate::status::Role;
use crate::types::ServerId;

/// Maximum batches in flight, to all current and former leaders together.
const BATCHES_MAX: usize = 64;
/// Maximum unapplied batches in the log while this server is the leader.
const HERE_MAX: usize = 1;
/// Maximum batches in flight to a remote leader. More than one, so that the next has arrived when
/// the leader is ready for it.
const THERE_MAX: usize = 4;
/// After another server has applied a command, the maximum wait for it to be applied locally.
pub const APPLIED_HERE: Duration = Duration::from_millis(100);

type Outcomes = Vec<Result<Outcome, SubmitError>>;

pub(super) struct Sender {
    core: Core,
    batch_length_max: usize,
    /// The leader when the last batch was sent.
    leader: Option<ServerId>,
    /// Incremented at each change of leader.
    epoch: u64,
    /// The number of batches in flight to that leader.
    to_leader: usize,
}

/// Commands that are sent to the leader together.
#[derive(Default)]
struct Batch {
    own: Vec<QueuedCommand>,
    brought: Vec<Brought>,
}

/// The outcomes for this server's own callers.
struct OwnOutcomes {
    epoch: u64,
    own: Vec<(Caller, Result<Outcome, SubmitError>)>,
}

impl Batch {
    fn len(&self) -> usize {
        let brought = self.brought.iter().map(|brought| brought.commands.len());
        self.own.len() + brought.sum::<usize>()
    }

    /// Drops commands whose caller has timed out, since it may have retried on another server.
    fn forget_gone(&mut self) {
        self.own.retain(|queued| !queued.caller.has_gone());
        self.brought.retain(|brought| !brought.answer.is_closed());
    }
}

impl Sender {
    pub(super) fn new(core: Core, batch_length_max: usize) -> Self {
        Self {
            core,
            batch_length_max,
            leader: None,
            epoch: 0,
            to_leader: 0,
        }
    }

    /// Runs until the last proposer is dropped.
    pub(super) async fn run(
        mut self,
        mut queued: mpsc::Receiver<QueuedCommand>,
        mut brought: mpsc::Receiver<Brought>,
    ) {
        let core = self.core.clone();
        let (mut under_way, mut committed) = (FuturesUnordered::new(), FuturesUnordered::new());
        let mut status = core.status.subscribe();
        let mut batch = Batch::default();
        loop {
            let takes = self.has_room() && under_way.len() < BATCHES_MAX;
            tokio::select! {
                Some(answered) = under_way.next() => {
                    let answered: OwnOutcomes = answered;
                    if answered.epoch == self.epoch {
                        self.to_leader -= 1;
                    }
                    committed.push(answer(&core, answered.own));
                    continue;
                }
                Some(()) = committed.next() => continue,
                // Wake at a change of leader, so that batches stuck with the old one do not block
                // the new one.
                _ = status.changed() => continue,
                count = queued.recv_many(&mut batch.own, self.batch_length_max), if takes => {
                    if count == 0 {
                        break;
                    }
                }
                Some(one) = brought.recv(), if takes => batch.brought.push(one),
            }
            // Callers that were answered together return together, so let them queue first.
            tokio::task::yield_now().await;
            self.gather(&mut batch, &mut queued, &mut brought);
            batch.forget_gone();
            if batch.len() == 0 {
                continue;
            }
            self.to_leader += 1;
            let batch = std::mem::take(&mut batch);
            under_way.push(send(&core, self.epoch, batch));
        }
    }

    /// Returns whether another batch may be sent, resetting the count if the leader has changed.
    fn has_room(&mut self) -> bool {
        let (leader, most) = match self.core.way() {
            Destination::Here => (Some(self.core.id), HERE_MAX),
            Destination::There(leader, _) => (Some(leader), THERE_MAX),
            Destination::Nowhere => (None, BATCHES_MAX),
        };
        if leader != self.leader {
            self.leader = leader;
            self.epoch += 1;
            self.to_leader = 0;
        }
        self.to_leader < most
    }

    /// Fills the batch with whatever else is queued.
    fn gather(
        &self,
        batch: &mut Batch,
        queued: &mut mpsc::Receiver<QueuedCommand>,
        brought: &mut mpsc::Receiver<Brought>,
    ) {
        while batch.len() < self.batch_length_max
            && let Ok(more) = brought.try_recv()
        {
            batch.brought.push(more);
        }
        while batch.len() < self.batch_length_max
            && let Ok(more) = queued.try_recv()
        {
            batch.own.push(more);
        }
    }
}

/// Returns outcomes to their callers, after waiting briefly for their writes to be readable
/// locally.
async fn answer(core: &Core, answered: Vec<(Caller, Result<Outcome, SubmitError>)>) {
    let index = |(_, result): &(_, Result<Outcome, SubmitError>)| match result {
        Ok(Outcome::Applied { index, .. }) => Some(*index),
        _ => None,
    };
    if let Some(last) = answered.iter().filter_map(index).max() {
        drop(timeout(APPLIED_HERE, core.wait_applied(last)).await);
    }
    for (caller, result) in answered {
        caller.answer(result);
    }
}

/// Sends a batch to the leader, and returns the outcomes of forwarded commands to their followers.
async fn send(core: &Core, epoch: u64, mut batch: Batch) -> OwnOutcomes {
    let way = core.way();
    let stays = |it: &mut QueuedCommand| it.caller.leader_only && !matches!(way, Destination::Here);
    for queued in batch.own.extract_if(.., stays) {
        queued.caller.answer(Err(SubmitError::NotLeading));
    }
    let sent = !matches!(way, Destination::Nowhere);
    let mut reservations = Vec::with_capacity(batch.own.len() + batch.brought.len());
    let split = |queued: QueuedCommand| {
        reservations.push(queued.reservation);
        let mut caller = queued.caller;
        caller.sent = sent;
        (queued.command, caller)
    };
    let (mut commands, callers): (Vec<_>, Vec<_>) = batch.own.into_iter().map(split).unzip();
    let mut waiting = Vec::with_capacity(batch.brought.len());
    for brought in batch.brought {
        if matches!(way, Destination::Here) {
            waiting.push((brought.commands.len(), brought.answer));
            commands.extend(brought.commands);
            reservations.push(brought.reservation);
        } else {
            // This server is no longer the leader, and never forwards a second time.
            let refused = vec![Err(SubmitError::NotLeading); brought.commands.len()];
            drop(brought.answer.send(refused));
        }
    }
    let count = commands.len();
    let mut results = carry_out(core, way, commands, reservations).await;
    // Any command without a result has an unknown outcome.
    results.resize(count, Err(SubmitError::Unknown));
    let mut results = results.into_iter();
    let own = callers.into_iter().zip(results.by_ref()).collect();
    for (count, answer) in waiting {
        // The follower may have timed out.
        drop(answer.send(results.by_ref().take(count).collect()));
    }
    OwnOutcomes { epoch, own }
}

async fn carry_out(
    core: &Core,
    way: Destination,
    commands: Vec<Bytes>,
    reservations: Vec<Arc<Reservation>>,
) -> Outcomes {
    let count = commands.len();
    match way {
        Destination::Here => core.submit(commands, reservations).await,
        Destination::There(leader, address) if count > 0 => {
            let asked = core.asks.propose(leader, address, commands);
            match timeout(core.deadline, asked).await {
                Ok(Ok(results)) => results.into_iter().map(fate).collect(),
                Ok(Err(AskError::NotSent(_))) => vec![Err(SubmitError::NotLeading); count],
                Ok(Err(AskError::Unknown(_))) | Err(_) => Vec::new(),
            }
        }
        Destination::Nowhere if core.status.borrow().role == Role::Stopped => {
            vec![Err(SubmitError::Stopped); count]
        }
        Destination::There(..) | Destination::Nowhere => vec![Err(SubmitError::NotLeading); count],
    }
}

/// Converts a remote leader's result. An error is retried only if it shows that the command was not
/// applied.
fn fate(result: Result<Outcome, ProposeError>) -> Result<Outcome, SubmitError> {
    result.map_err(|error| match error {
        ProposeError::NoLeader
        | ProposeError::Busy { .. }
        | ProposeError::Backlog { .. }
        | ProposeError::NoRoom => SubmitError::NotLeading,
        // This server has already validated the size, so the leader must have a different limit.
        ProposeError::Deadline { .. } | ProposeError::TooLarge { .. } => SubmitError::Unknown,
    })
}

#[cfg(test)]
mod tests;
