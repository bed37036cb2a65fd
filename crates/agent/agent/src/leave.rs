//! Graceful leave, and the reasons for which an agent exits on its own.
//!
//! **Invariant**: an agent leaves only once; further requests wait for the same leave. A failed
//! leave may be retried.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;

use herald_api::methods::register::Deregister;
use herald_api::{Api, TokenKind};
use herald_gossip::membership::Membership;
use herald_http::control::{LeaveError, LeaveFuture};
use herald_local::Local;
use herald_raft::{Raft, ServerId, Status};
use herald_runtime::task::Tasks;
use herald_store::catalog::Deregistration;

/// Why an agent exits without having received a signal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExitReason {
    /// It has left its pools on request.
    Left,
    /// It cannot continue, for the given human-readable reason.
    Failed(String),
}

/// Signals that the agent must exit. Clones share the signal.
#[derive(Clone, Debug, Default)]
pub(super) struct ExitSignal(Arc<watch::Sender<Option<ExitReason>>>);

impl ExitSignal {
    /// Requests the exit. The first reason wins.
    pub(super) fn trigger(&self, reason: ExitReason) {
        self.0.send_if_modified(|current| {
            if current.is_some() {
                return false;
            }
            *current = Some(reason);
            true
        });
    }

    /// Waits until an exit is requested.
    pub(super) async fn wait(&self) -> ExitReason {
        let mut current = self.0.subscribe();
        let reason =
            current.wait_for(Option::is_some).await.expect("self holds the sender").clone();
        reason.expect("wait_for saw a reason")
    }
}

/// The progress of a leave.
#[derive(Clone, Debug)]
enum LeaveState {
    /// No leave has been requested.
    Member,
    Leaving,
    Left,
    Failed(LeaveError),
}

/// How long a leaving server waits for its removal in a cluster of two voters. The other server
/// cannot commit the removal without the leaving server's vote.
const TWO_VOTER_REMOVAL_TIMEOUT: Duration = Duration::from_secs(30);

/// A server's Raft membership, which it gives up when it leaves.
#[derive(Debug)]
pub(super) struct RaftMembership {
    /// The server's Raft ID.
    pub(super) id: ServerId,
    /// The server's Raft handle.
    pub(super) raft: Raft,
    /// How long to wait for the other servers to remove this server.
    pub(super) drain_timeout: Duration,
}

/// How an agent tells the cluster that it leaves.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "an agent has one")]
pub(super) enum Departure {
    /// It leaves its pools, and the leader removes its node.
    Gossip(Membership),
    /// It removes its node itself.
    Catalog { api: Api, local: Local },
}

/// Coordinates the agent's graceful leave.
#[derive(Debug)]
pub(super) struct LeaveCoordinator {
    departure: Departure,
    /// `None` on a client agent.
    raft_membership: Option<RaftMembership>,
    progress: watch::Sender<LeaveState>,
    exit: ExitSignal,
    tasks: Tasks,
}

impl LeaveCoordinator {
    pub(super) fn new(
        departure: Departure,
        raft_membership: Option<RaftMembership>,
        exit: ExitSignal,
        tasks: Tasks,
    ) -> Arc<Self> {
        Arc::new(Self {
            departure,
            raft_membership,
            progress: watch::Sender::new(LeaveState::Member),
            exit,
            tasks,
        })
    }

    /// Starts the leave unless it has already started. The leave continues if the future is
    /// dropped. When it is complete, the agent exits.
    pub(super) fn start(self: &Arc<Self>) -> LeaveFuture {
        let mut progress_updates = self.progress.subscribe();
        // Check and set atomically, so that concurrent requests start only one leave.
        let should_start = self.progress.send_if_modified(|progress| {
            let should_start = matches!(progress, LeaveState::Member | LeaveState::Failed(_));
            if should_start {
                *progress = LeaveState::Leaving;
            }
            should_start
        });
        if should_start {
            let leaver = Arc::clone(self);
            self.tasks.spawn(async move { leaver.leave().await });
        }

        let stopping = self.tasks.stopping();
        Box::pin(async move {
            let finished = progress_updates
                .wait_for(|progress| matches!(progress, LeaveState::Left | LeaveState::Failed(_)));
            let progress = tokio::select! {
                progress = finished => progress.ok().map(|progress| progress.clone()),
                // Stopping the agent cancels the leave task, so its result would never arrive.
                () = stopping.cancelled() => None,
            };
            match progress {
                Some(LeaveState::Failed(error)) => Err(error),
                Some(_) => Ok(()),
                None => Err(LeaveError { reason: "agent is stopping".to_owned() }),
            }
        })
    }

    /// Gives up leadership, leaves the pools, and then waits for the other servers to remove this
    /// server from the Raft configuration. They may need this server's vote to commit the removal.
    async fn leave(&self) {
        if let Some(raft_membership) = &self.raft_membership {
            // The leader hears of the leave through gossip, and then asks this server whether it is
            // really leaving. This server confirms only if it is marked as leaving.
            raft_membership.raft.mark_as_leaving();
            raft_membership.transfer_leadership().await;
        }

        let result = match &self.departure {
            Departure::Gossip(membership) => leave_pools(membership).await,
            Departure::Catalog { api, local } => deregister(api, local).await,
        };
        if let Err(error) = result {
            tracing::error!("{}", error.reason);
            drop(self.progress.send_replace(LeaveState::Failed(error)));
            return;
        }

        if let Some(raft_membership) = &self.raft_membership {
            raft_membership.wait_for_removal().await;
        }
        drop(self.progress.send_replace(LeaveState::Left));
        self.exit.trigger(ExitReason::Left);
    }
}

/// Leaves the WAN pool first, and stays in the LAN pool until that is done.
async fn leave_pools(membership: &Membership) -> Result<(), LeaveError> {
    let mut pools = Vec::new();
    if let Some(wan) = &membership.wan {
        pools.push(("WAN", wan));
    }
    pools.push(("LAN", &membership.lan));
    for (name, pool) in pools {
        if let Err(error) = pool.leave().await {
            return Err(LeaveError { reason: format!("cannot leave the {name} pool: {error}") });
        }
        tracing::info!("left the {name} pool");
    }
    Ok(())
}

/// Removes the node of an agent without gossip from the catalog.
async fn deregister(api: &Api, local: &Local) -> Result<(), LeaveError> {
    let pause = local.pause_sync().await;
    let node = local.node();
    let request = Deregister::with_owner(node.id, Deregistration::Node(node.name.clone()));
    if let Err(error) = api.write(&api.own_context(TokenKind::Agent), request).await {
        return Err(LeaveError {
            reason: format!("cannot remove this node from the catalog: {error}"),
        });
    }
    // The sync stays paused for good, or it would register the node again.
    std::mem::forget(pause);
    tracing::info!("removed this node from the catalog");
    Ok(())
}

impl RaftMembership {
    /// Returns whether this server is a voter, and not the only one.
    fn is_one_of_several_voters(&self, status: &Status) -> bool {
        let mut voters = status.servers.iter().filter(|server| server.voter);
        is_voter(self.id, status) && voters.any(|server| server.id != self.id)
    }

    /// Transfers leadership to another server, if this one leads.
    async fn transfer_leadership(&self) {
        let status = self.raft.status();
        if !self.is_one_of_several_voters(&status) {
            return;
        }
        let voters = voter_count(&status);
        if (2..=3).contains(&voters) {
            tracing::warn!(
                "leaving a cluster of {voters} servers: the remaining ones cannot tolerate a failure"
            );
        }
        if !self.raft.step_down().await {
            tracing::warn!(
                "leadership transfer failed: the other servers will elect a leader once this one is gone"
            );
        }
    }

    /// Waits until the other servers have removed this server. With only two voters it waits
    /// longer, because the other server needs this server's vote for the removal and would
    /// otherwise be left without a leader.
    async fn wait_for_removal(&self) {
        let status = self.raft.status();
        if !self.is_one_of_several_voters(&status) {
            return;
        }
        let proposal_timeout = if voter_count(&status) == 2 {
            self.drain_timeout.max(TWO_VOTER_REMOVAL_TIMEOUT)
        } else {
            self.drain_timeout
        };
        let mut status = self.raft.subscribe_status();
        // This server votes on its own removal, but may never learn that the removal was committed.
        // So first wait until the removal is proposed, which shows as joint consensus. Then wait at
        // most `drain_timeout` until it is complete.
        let proposal =
            status.wait_for(|status| status.joint_consensus || !is_voter(self.id, status));
        let is_proposed = timeout(proposal_timeout, proposal).await.is_ok();
        let removal = status.wait_for(|status| !is_voter(self.id, status));
        let is_removed = timeout(self.drain_timeout, removal).await.is_ok();
        if !is_proposed && !is_removed {
            tracing::warn!(
                "the other servers have not removed this one from the cluster within \
                 {proposal_timeout:?}: it now counts as a failed voter"
            );
        }
    }
}

fn is_voter(id: ServerId, status: &Status) -> bool {
    status.servers.iter().any(|server| server.id == id && server.voter)
}

fn voter_count(status: &Status) -> usize {
    status.servers.iter().filter(|server| server.voter).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn first_exit_reason_wins() {
        let exit = ExitSignal::default();
        let waiting = exit.clone();
        let triggering = exit.clone();
        let trigger_twice = async move {
            triggering.trigger(ExitReason::Failed("x".to_owned()));
            triggering.trigger(ExitReason::Left);
        };

        let ((), reason) = tokio::join!(trigger_twice, waiting.wait());

        assert_eq!(reason, ExitReason::Failed("x".to_owned()));
        assert_eq!(exit.wait().await, reason);
    }
}
