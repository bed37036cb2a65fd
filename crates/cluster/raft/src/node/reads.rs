//! Obtains the read index from the leader: the Raft index up to which this server must apply the
//! log before it serves a read.
//!
//! Reads are batched into rounds. Each round makes one request to the leader.
//!
//! **Invariant**: a round serves only the reads that arrived before it started. Later reads share
//! the next round.

use std::time::{Duration, Instant};

use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{LinearizableReadError, RaftError};
use openraft::{Instant as _, ReadPolicy};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use herald_runtime::clock;
use herald_runtime::task::named;
use herald_types::{Consistency, Index};

use crate::FreshnessError;
use crate::core::{Core, Destination};
use crate::lease::Clocks;

/// Maximum reads waiting for a round.
const MAX_PENDING_READS: usize = 8_192;
/// How much longer a follower waits for a read index than the leader does, so that the leader's
/// error arrives first.
const REMOTE_TIMEOUT_MARGIN: Duration = Duration::from_secs(1);

/// A read that waits for a round. The round sends it the read index.
type PendingRead = oneshot::Sender<Result<Index, FreshnessError>>;

/// The queues of reads waiting for a round, by consistency mode.
#[derive(Debug)]
pub(super) struct ReadQueues {
    /// Reads with the default consistency. They rely on the leader's lease, the time during which
    /// no other leader can be elected.
    pub(super) leased: mpsc::Sender<PendingRead>,
    /// Consistent reads, for which a majority confirms the leadership.
    pub(super) confirmed: mpsc::Sender<PendingRead>,
}

impl ReadQueues {
    /// Spawns one task per queue. The tasks run on openraft's thread and end with it.
    pub(super) fn start(core: &Core) -> Self {
        let start = |consistency| {
            let (queue, waiting) = mpsc::channel(MAX_PENDING_READS);
            let handle = tokio::runtime::Handle::current();
            drop(handle.spawn(named("raft-reads", run_rounds(core.clone(), consistency, waiting))));
            queue
        };
        Self { leased: start(Consistency::Default), confirmed: start(Consistency::Consistent) }
    }
}

async fn run_rounds(core: Core, consistency: Consistency, mut queue: mpsc::Receiver<PendingRead>) {
    let mut waiting = Vec::new();
    while queue.recv_many(&mut waiting, MAX_PENDING_READS).await > 0 {
        // One request serves every read taken above, since all of them arrived before it.
        let index = core.fetch_read_index(consistency).await;
        for sender in waiting.drain(..) {
            // The caller may have been cancelled.
            drop(sender.send(index.clone()));
        }
    }
}

impl Core {
    /// Requests the read index from the leader, once.
    async fn fetch_read_index(&self, consistency: Consistency) -> Result<Index, FreshnessError> {
        match self.destination() {
            Destination::Local => self.read_index(consistency).await,
            Destination::Remote(leader, address) => {
                let request = self.peer_client.read_index(leader, address, consistency);
                let limit = self.timers.max_silence + REMOTE_TIMEOUT_MARGIN;
                match timeout(limit, request).await {
                    Ok(Ok(response)) => response,
                    Ok(Err(error)) => {
                        tracing::debug!("cannot get a read index from the leader: {error}");
                        Err(FreshnessError::NoLeader)
                    }
                    Err(_) => Err(FreshnessError::NotReady),
                }
            }
            Destination::NoLeader => Err(FreshnessError::NoLeader),
        }
    }

    /// See [`Raft::leased_read_index`](crate::Raft::leased_read_index).
    pub(crate) fn leased_read_index(&self) -> Option<Index> {
        let needed = self.lease.read_index(clock::since_boot())?;
        // The lease may still be valid after Raft has stopped. A blocking query ends when the
        // leader is lost, and must then fail instead of being served under that lease.
        if self.status.borrow().leader_lost {
            return None;
        }
        // Return the applied index rather than `needed`. `needed` covers the commits that were
        // announced to followers; the applied index also covers the later ones.
        let applied = *self.applied.borrow();
        (applied >= needed).then_some(applied)
    }

    /// Returns the time at which this server sent the latest request that a majority has
    /// acknowledged, or `None` if there is no such request.
    fn quorum_acked_at(&self, now: Instant) -> Option<Instant> {
        let metrics_watch = self.openraft.metrics();
        let metrics = metrics_watch.borrow_watched();
        // A single voter is its own majority, and gets no acknowledgements.
        if metrics.membership_config.voter_ids().eq([self.id]) {
            return Some(now);
        }
        // openraft has its own instant type, so convert through the elapsed time. `now` was read
        // before `elapsed`, so the result is slightly too early, which only shortens the lease.
        now.checked_sub(metrics.last_quorum_acked?.elapsed())
    }

    /// Returns the index that a read must see, if this server is the leader. A consistent read
    /// first has a majority confirm the leadership. Other reads rely on the leader's lease.
    pub(super) async fn read_index(
        &self,
        consistency: Consistency,
    ) -> Result<Index, FreshnessError> {
        if !self.status.borrow().is_leader() {
            return Err(FreshnessError::NoLeader);
        }
        if consistency != Consistency::Consistent
            && let Some(index) = self.leased_read_index()
        {
            return Ok(index);
        }

        let now = Clocks::now();
        let renewal = self.lease.begin_renewal(now, self.quorum_acked_at(now.monotonic));
        // openraft's own lease can last too long (see `Lease`), so rely on it only while this
        // server's `Lease` holds too. With `ReadIndex`, a majority confirms the leadership.
        let policy = if consistency == Consistency::Consistent || !renewal.is_within_lease() {
            ReadPolicy::ReadIndex
        } else {
            ReadPolicy::LeaseRead
        };

        let request = self.openraft.get_read_linearizer(policy);
        match timeout(self.timers.max_silence, request).await {
            Ok(Ok(linearizer)) => {
                let index = Index(linearizer.read_log_id().index());
                self.lease.renew(renewal, index);
                Ok(index)
            }
            Ok(Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(_)))) => {
                Err(FreshnessError::NoLeader)
            }
            Ok(Err(RaftError::Fatal(_))) => Err(FreshnessError::NoLeader),
            Ok(Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_)))) | Err(_) => {
                Err(FreshnessError::NotReady)
            }
        }
    }
}
