//! Graceful leave, and the reasons for which an agent exits on its own.
//!
//! **Invariant**: an agent leaves only once; further requests wait for the same leave. A failed
//! leave may be retried.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use herald_base::task::Tasks;
use herald_gossip::membership::Membership;
use herald_http::control::{LeaveError, LeaveFuture};
use herald_raft::{Raft, ServerId, Status};

/// Why an agent exits without having received a signal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum End {
    /// It has left its pools on request.
    Left,
    /// It cannot continue, for the given human-readable reason.
    Failed(String),
}

/// Signals that the agent must exit. Clones share the signal.
#[derive(Clone, Debug)]
pub(super) struct EndSignal(Arc<watch::Sender<Option<End>>>);

impl EndSignal {
    pub(super) fn new() -> Self {
        Self(Arc::new(watch::Sender::new(None)))
    }

    /// Requests the exit. The first reason wins.
    pub(super) fn tell(&self, end: End) {
        self.0.send_if_modified(|told| {
            let first = told.is_none();
            told.get_or_insert(end);
            first
        });
    }

    /// Waits until an exit is requested.
    pub(super) async fn wait(&self) -> End {
        let mut told = self.0.subscribe();
        let end = told.wait_for(Option::is_some).await;
        let end = end.ok().and_then(|end| end.clone());
        end.expect("self holds the sender, and wait_for saw a reason")
    }
}

/// The progress of a leave.
#[derive(Clone, Debug)]
enum Progress {
    Member,
    Leaving,
    Left,
    Failed(LeaveError),
}

/// How long one of two voters waits for its removal, which the other cannot commit without its
/// vote.
const NEEDED: Duration = Duration::from_secs(30);

/// A server's Raft membership, which it gives up when it leaves.
#[derive(Debug)]
pub(super) struct Seat {
    /// The server's Raft ID.
    pub(super) id: ServerId,
    /// The server's Raft handle.
    pub(super) raft: Raft,
    /// How long to wait for the other servers to remove it.
    pub(super) drain: Duration,
}

/// Coordinates the agent's graceful leave.
#[derive(Debug)]
pub(super) struct Leaver {
    membership: Membership,
    /// `None` on a client agent.
    seat: Option<Seat>,
    progress: watch::Sender<Progress>,
    ending: EndSignal,
    tasks: Tasks,
}

impl Leaver {
    pub(super) fn new(
        membership: Membership,
        seat: Option<Seat>,
        ending: EndSignal,
        tasks: Tasks,
    ) -> Arc<Self> {
        Arc::new(Self {
            membership,
            seat,
            progress: watch::Sender::new(Progress::Member),
            ending,
            tasks,
        })
    }

    /// Starts the leave unless it has already started. It continues if the future is dropped, and
    /// makes the agent exit when it is done.
    pub(super) fn begin(self: &Arc<Self>) -> LeaveFuture {
        let mut told = self.progress.subscribe();
        let begins = self.progress.send_if_modified(|progress| {
            let begins = matches!(progress, Progress::Member | Progress::Failed(_));
            if begins {
                *progress = Progress::Leaving;
            }
            begins
        });
        if begins {
            let leaver = Arc::clone(self);
            self.tasks.spawn(async move { leaver.leave().await });
        }
        let stopping = self.tasks.stopping();
        Box::pin(async move {
            let over =
                told.wait_for(|progress| matches!(progress, Progress::Left | Progress::Failed(_)));
            let progress = tokio::select! {
                progress = over => progress.ok().map(|progress| progress.clone()),
                () = stopping.cancelled() => None,
            };
            match progress {
                Some(Progress::Failed(error)) => Err(error),
                Some(_) => Ok(()),
                None => Err(LeaveError {
                    reason: "agent is stopping".to_owned(),
                }),
            }
        })
    }

    /// Gives up leadership, then leaves the WAN pool, then the LAN pool, so that a peer that still
    /// knows this agent in its datacenter can be asked about it. Finally waits for the other
    /// servers to remove it from the cluster, for which they may need its vote.
    async fn leave(&self) {
        if let Some(seat) = &self.seat {
            // The leader will ask this server to confirm the leave that gossip reports.
            seat.raft.announce_leave();
            seat.hand_over().await;
        }
        let wan = self.membership.wan.as_ref();
        let pools = wan.map(|pool| ("WAN", pool)).into_iter();
        for (name, pool) in pools.chain([("LAN", &self.membership.lan)]) {
            if let Err(error) = pool.leave().await {
                let reason = format!("cannot leave the {name} pool: {error}");
                tracing::error!(target: "herald::agent", "{reason}");
                let failed = Progress::Failed(LeaveError { reason });
                drop(self.progress.send_replace(failed));
                return;
            }
            tracing::info!(target: "herald::agent", "left the {name} pool");
        }
        if let Some(seat) = &self.seat {
            seat.stay_until_removed().await;
        }
        drop(self.progress.send_replace(Progress::Left));
        self.ending.tell(End::Left);
    }
}

impl Seat {
    /// Returns whether this server is a voter, and not the only one.
    fn has_others(&self, status: &Status) -> bool {
        let mut voters = status.servers.iter().filter(|server| server.voter);
        votes(self.id, status) && voters.any(|server| server.id != self.id)
    }

    /// Transfers leadership to another server, if this one leads.
    async fn hand_over(&self) {
        let status = self.raft.status();
        if !self.has_others(&status) {
            return;
        }
        if let Some(voters) = without_majority(&status) {
            tracing::warn!(
                target: "herald::agent",
                "leaves a cluster of {voters} servers: those that stay tolerate no failure"
            );
        }
        if status.leads() && !self.raft.step_down().await {
            tracing::warn!(
                target: "herald::agent",
                "no other server takes the lead over: they elect one when this one is gone"
            );
        }
    }

    /// Waits until the other servers have removed this one. Waits longer if they need its vote for
    /// that, since they would otherwise be left without a leader.
    async fn stay_until_removed(&self) {
        let status = self.raft.status();
        if !self.has_others(&status) {
            return;
        }
        let voters = status.servers.iter().filter(|server| server.voter).count();
        let limit = if voters == 2 {
            self.drain.max(NEEDED)
        } else {
            self.drain
        };
        let mut status = self.raft.status_changed();
        // The server votes on its own removal, but may never learn that it was committed.
        let asked = status.wait_for(|status| status.unsettled || !votes(self.id, status));
        let asked = tokio::time::timeout(limit, asked).await.is_ok();
        let removed = status.wait_for(|status| !votes(self.id, status));
        let removed = tokio::time::timeout(self.drain, removed).await.is_ok();
        if !asked && !removed {
            tracing::warn!(
                target: "herald::agent",
                "the other servers have not taken this one out of the cluster within {limit:?}: it \
                 counts as a voter that has failed"
            );
        }
    }
}

fn votes(id: ServerId, status: &Status) -> bool {
    let mut servers = status.servers.iter();
    servers.any(|server| server.id == id && server.voter)
}

/// Returns the number of voters if, with one fewer, the cluster would tolerate no failure.
fn without_majority(status: &Status) -> Option<usize> {
    let voters = status.servers.iter().filter(|server| server.voter).count();
    (2..=3).contains(&voters).then_some(voters)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_first_reason_to_end_is_the_one_that_is_told() {
        let ending = EndSignal::new();
        let (waiting, told) = (ending.clone(), ending.clone());
        let ((), end) = tokio::join!(
            async move {
                told.tell(End::Failed("x".to_owned()));
                told.tell(End::Left);
            },
            waiting.wait()
        );
        assert_eq!(end, End::Failed("x".to_owned()));
        assert_eq!(ending.wait().await, end);
    }
}
