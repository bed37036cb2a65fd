//! The other end of the queue: gathers commands into batches, and gives them to the leader.
//!
//! The cost of a batch (a sync of three disks, and some twenty hand-overs between threads of three
//! servers) does not depend on its length. So few are under way at once: what comes meanwhile is the
//! next one. A single command never waits.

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

/// Batches that may be on their way at once, to all leaders together.
const BATCHES_MAX: usize = 64;
/// Batches of this server in the log that are not applied yet, while it leads.
const HERE_MAX: usize = 1;
/// Batches on their way to another server that leads. More than one, so that the next is there when
/// that server takes it.
const THERE_MAX: usize = 4;
/// Longest wait, after another server has carried a command out, until it is applied here too.
pub const APPLIED_HERE: Duration = Duration::from_millis(100);

type Outcomes = Vec<Result<Outcome, SubmitError>>;

pub(super) struct Sender {
    core: Core,
    batch_length_max: usize,
    /// The leader when the last batch went.
    leader: Option<ServerId>,
    /// How often that has changed.
    epoch: u64,
    /// Batches that are under way to that leader.
    to_leader: usize,
}

/// Commands that go to the leader together.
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

    /// Drops commands whose caller has timed out: it may have retried at another server.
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

    /// Runs until the last proposer is gone.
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
                // Batches that are lost with a leader do not keep others from the next one.
                _ = status.changed() => continue,
                count = queued.recv_many(&mut batch.own, self.batch_length_max), if takes => {
                    if count == 0 {
                        break;
                    }
                }
                Some(one) = brought.recv(), if takes => batch.brought.push(one),
            }
            // Callers that were answered together come back together: let them queue first.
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

    /// Whether another batch may be under way.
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

    /// Takes what else waits.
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

/// Gives callers their outcomes, once they find here what they have written.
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

/// Gives a batch to the leader. Followers get the outcomes of their forwarded commands.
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
            // Brought to this server, since it led.
            let refused = vec![Err(SubmitError::NotLeading); brought.commands.len()];
            drop(brought.answer.send(refused));
        }
    }
    let count = commands.len();
    let mut results = carry_out(core, way, commands, reservations).await;
    results.resize(count, Err(SubmitError::Unknown));
    let mut results = results.into_iter();
    let own = callers.into_iter().zip(results.by_ref()).collect();
    for (count, answer) in waiting {
        // The follower may have given up.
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

/// What another server says of a command. It has done nothing unless it says so, or does not know.
fn fate(result: Result<Outcome, ProposeError>) -> Result<Outcome, SubmitError> {
    result.map_err(|error| match error {
        ProposeError::NoLeader
        | ProposeError::Busy { .. }
        | ProposeError::Backlog { .. }
        | ProposeError::NoRoom => SubmitError::NotLeading,
        // This server has validated the size, so the leader has another limit.
        ProposeError::Deadline { .. } | ProposeError::TooLarge { .. } => SubmitError::Unknown,
    })
}

#[cfg(test)]
mod tests;
