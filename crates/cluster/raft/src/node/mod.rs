//! One server's Raft node: openraft with its log, its state machine and its thread.
//!
//! This module starts and stops all of them. The submodule `observe` publishes the status, using
//! `loss` to detect a lost leader. `handlers` serves other servers, `reads` finds the Raft index up
//! to which the log must be applied before a read, and `membership` changes the set of servers.
//! `admission` lets servers without a log take part, `check_in` notices a leader that its followers
//! cannot connect to, `repair` replaces a damaged snapshot, and `monitor` looks for problems that
//! last.
//!
//! **Invariant**: openraft runs on its own thread, the *Raft thread*. A runtime that is busy with
//! HTTP would send heartbeats late, which would cause elections. The OS scheduler gives a separate
//! thread its share of the CPU, however many other threads are busy.

mod admission;
mod check_in;
mod handlers;
mod loss;
mod membership;
mod monitor;
mod observe;
mod reads;
mod repair;
mod start;
mod storage;

use std::sync::Arc;

use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::DropGuard;

use herald_runtime::clock;
use herald_types::{Consistency, Index};

use super::FreshnessError;
use super::core::{Core, Destination};
use super::log_store::LogStore;
use super::proposer::ForwardInbox;
use super::snapshots::SnapshotStore;
use super::types::Peer;

pub use start::start;
pub use storage::Storage;

/// One server's Raft node.
pub(super) struct Node {
    pub(super) core: Core,
    /// The queue for commands that followers forward to this server.
    inbox: ForwardInbox,
    pub(super) log: LogStore,
    /// Publishes this server's cluster id to the network.
    cluster: watch::Sender<Option<u128>>,
    /// The name and address of this server.
    peer: Peer,
    snapshots: SnapshotStore,
    reads: reads::ReadQueues,
    /// The runtime on openraft's thread.
    pub(super) runtime: tokio::runtime::Handle,
    /// Held during a membership change.
    membership_lock: Arc<tokio::sync::Mutex<()>>,
    /// Stops openraft and its thread when dropped.
    shutdown_guard: DropGuard,
}

impl Node {
    /// The fast path for default reads on the leader. It spawns no task and starts no timer. It
    /// uses the lease, or else joins one round: a request for a read index that concurrent reads
    /// share (see `reads`). Returns `None` if the read must wait or retry.
    pub(crate) async fn try_lease_read(&self, consistency: Consistency) -> Option<Index> {
        if consistency != Consistency::Default || !self.core.status.borrow().is_leader() {
            return None;
        }
        if let Some(index) = self.core.leased_read_index() {
            return Some(index);
        }

        let (sender, response) = oneshot::channel();
        // Any failure falls back to `wait_until_fresh`, which retries and picks the error.
        self.reads.leased.try_send(sender).ok()?;
        let Some(Ok(Ok(index))) = self.core.unless_stuck(response).await else {
            return None;
        };
        let applied = *self.core.applied.borrow();
        (index <= applied).then_some(index)
    }

    /// Waits until the local state is as fresh as `consistency` requires, and returns a Raft index
    /// that is applied locally.
    pub(crate) async fn wait_until_fresh(
        &self,
        consistency: Consistency,
    ) -> Result<Index, FreshnessError> {
        let queue = match consistency {
            Consistency::Stale | Consistency::Default => &self.reads.leased,
            Consistency::Consistent => &self.reads.confirmed,
        };
        let deadline = clock::now() + self.core.hold_timeout;
        loop {
            let (sender, response) = oneshot::channel();
            // Reject the read if the queue is full, so that pending reads stay bounded.
            queue.try_send(sender).map_err(|error| match error {
                mpsc::error::TrySendError::Full(_) => FreshnessError::NotReady,
                mpsc::error::TrySendError::Closed(_) => FreshnessError::NoLeader,
            })?;

            let round = async {
                let index = response.await.unwrap_or(Err(FreshnessError::NoLeader))?;
                self.core.wait_applied(index).await;
                Ok(index)
            };
            let result = tokio::select! {
                biased;
                // Fail at once if the leader is lost; the wait until `deadline` is only meant to
                // outlast an election. If this server is partitioned, the other servers keep
                // writing. The caller must find that out in time to query another server or to give
                // up a lock that it holds.
                () = self.core.leader_lost() => return Err(FreshnessError::NoLeader),
                result = tokio::time::timeout_at(deadline, round) => result,
            };
            // The outer `Err` is the timeout at `deadline`; the inner one is the round's error.
            let error = match result {
                Ok(Ok(index)) => return Ok(index),
                Ok(Err(error)) => error,
                Err(_) if matches!(self.core.destination(), Destination::NoLeader) => {
                    FreshnessError::NoLeader
                }
                Err(_) => FreshnessError::NotReady,
            };

            // With a full disk this server cannot follow any leader, so retrying is pointless.
            if self.core.is_disk_full() || clock::now() >= deadline {
                return Err(error);
            }
            self.core.wait_for_leader().await;
        }
    }
}
