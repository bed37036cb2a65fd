//! A Raft-replicated log of commands, which every server applies in the same order.
//!
//! This crate owns the log, snapshots, elections and the server-to-server protocol on port 8300. It
//! is built on openraft, which runs on its own thread; `Raft` is the handle that other crates use.
//! `herald_store` defines what commands mean, and `herald_leader` decides which servers are
//! members.
//!
//! # A write
//!
//! 1. `Proposer` encodes the command and adds it to a bounded queue, with a deadline.
//! 2. `Batcher` collects queued commands. The leader submits a batch to openraft; a follower
//!    forwards it to the leader. A command is retried only if it cannot have been committed.
//! 3. `LogStore` syncs the batch to disk, and `network` replicates it to the other servers.
//! 4. Once a majority has it, `StateMachine` passes it to the store's `Writer`, and the outcome
//!    returns to the caller.
//!
//! # A read
//!
//! `Raft::wait_until_fresh` obtains a read index from the leader, and waits until the log is
//! applied locally up to that index. The leader answers either under its lease (the time during
//! which no other leader can be elected) or after a majority has confirmed its leadership.
//! Concurrent reads share one request for the read index. On the leader, a read under the lease
//! needs no request at all (`Lease`).
//!
//! # Startup and recovery
//!
//! 1. `Storage::open` locks the directory, verifies the log and loads the latest snapshot.
//! 2. `start` applies the committed entries after the snapshot, and publishes the state once.
//! 3. If a server is not at the address that the log records for it, it is dialled at its address
//!    in gossip (`AddressHints`). The server that answers there must prove that it knows the
//!    cluster id before it is sent anything.
//! 4. If a majority is lost for good, `StoppedServer` makes one server the only voter of a new
//!    cluster. The new cluster rejects the servers that still have the old log. These are "left
//!    out", and stand down (stop Raft for good) once they see the new cluster's [`RecoveryProof`].
//!
//! # Invariants
//!
//! - An acknowledged command is durable on a majority and applied on this server.
//! - openraft never sees `ENOSPC`: the log store blocks until there is space.
//! - openraft never sees a snapshot error, as long as the log is intact: the operation is retried.
//! - A server that lost its log acknowledges nothing until a leader admits it. To do so, the leader
//!   must first be confirmed by a majority that does not include that server. The server also votes
//!   for nobody until it has caught up (`VoteGuard`).
//! - An error that a retry does not cure is logged, and reported as a [`Problem`] while it lasts.
//! - No other crate uses openraft.
//!
//! This file is long because it has the whole public interface of `Raft`.

mod codec;
mod commit_times;
mod config;
mod core;
mod error;
mod hints;
mod lease;
mod log_store;
mod network;
mod node;
mod peer;
mod problem;
mod proposer;
mod recover;
mod recovery_proof;
mod signals;
mod snapshots;
mod startup;
mod state_machine;
pub mod status;
#[cfg(test)]
mod tests;
pub mod types;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use ring::hmac;
use tokio::sync::watch;

use herald_rpc::ConnectionHandler;
use herald_store::{Command, Outcome};
use herald_types::{Consistency, Index, RequestContext};

pub use error::{ChangeError, FreshnessError, ProposeError, StartError};
#[cfg(fuzzing)]
pub use log_store::reencode_entry;

pub use config::{CompactionConfig, Config, QueueLimits};
pub use hints::AddressHints;
pub use node::{Storage, start};
pub use problem::Problem;
pub use proposer::LOCAL_APPLY_TIMEOUT;
pub use recover::{RecoverError, StoppedServer};
pub use recovery_proof::RecoveryProof;
#[cfg(fuzzing)]
pub use snapshots::reencode_header;
pub use startup::{start_single_node, start_single_node_at};
pub use status::{Role, Server, Status};
pub use types::{ClusterRelation, Contact, Identity, Peer, ServerId};

/// `()` gives no hints, so only the addresses in the log are used.
impl AddressHints for () {
    fn address(&self, _: ServerId) -> Option<SocketAddr> {
        None
    }
}

/// A change to the cluster's membership. Only the leader can make one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MembershipChange {
    /// Adds a server as a learner, without a vote.
    AddLearner(ServerId, Peer),
    /// Promotes learners to voters, in one step.
    Promote(BTreeSet<ServerId>),
    /// Removes servers. Voters first lose their votes, together.
    Remove(BTreeSet<ServerId>),
    /// Updates the name or address of a server.
    Update(ServerId, Peer),
    /// Completes an interrupted change of voters by leaving Raft's joint consensus. See
    /// [`Status::joint_consensus`].
    LeaveJoint,
}

/// A handle to this server's Raft node. The node stops when the last clone is dropped.
#[derive(Clone, derive_more::Debug)]
#[debug("Raft {{ .. }}")]
pub struct Raft {
    node: Arc<node::Node>,
    proposer: Arc<proposer::Proposer>,
    status: watch::Receiver<Arc<Status>>,
    handler: Arc<dyn ConnectionHandler>,
    commit_times: commit_times::CommitTimes,
}

impl Raft {
    /// Returns the id of this server.
    pub fn id(&self) -> ServerId {
        self.node.core.id
    }

    /// Returns this server's current view of the cluster.
    pub fn status(&self) -> Arc<Status> {
        Arc::clone(&self.status.borrow())
    }

    /// Subscribes to the status. A change that affects only the time of the last contact or the log
    /// indexes sends no notification, except when this server applies its first log entry.
    pub fn subscribe_status(&self) -> watch::Receiver<Arc<Status>> {
        self.status.clone()
    }

    /// Appends `command` to the log, forwarding it to the leader if necessary, and waits until it
    /// is applied locally. If there is no leader, waits for one for at most `Config::hold_timeout`.
    ///
    /// # Errors
    /// [`ProposeError`]. After `ProposeError::Deadline`, the command may have been applied. After
    /// any other error, it was not.
    pub async fn propose(
        &self,
        context: &RequestContext,
        command: Command,
    ) -> Result<Outcome, ProposeError> {
        self.propose_with_guard(context, command, ()).await
    }

    /// Like [`Raft::propose`], but keeps `guard` alive until the proposal has finished, even if the
    /// caller is cancelled first.
    ///
    /// # Errors
    /// As [`Raft::propose`].
    pub async fn propose_with_guard(
        &self,
        context: &RequestContext,
        command: Command,
        guard: impl Send + 'static,
    ) -> Result<Outcome, ProposeError> {
        let proposer = Arc::clone(&self.proposer);
        let record_commit_time = self.commit_times.start(&command);
        let limit = context.deadline.unwrap_or(self.node.core.write_timeout);
        let context = context.clone();

        // The Raft thread sets this flag when it starts the proposal, and the caller sets it when
        // it gives up waiting. The first to set it decides whether the command is proposed.
        let is_claimed = Arc::new(AtomicBool::new(false));
        let claim = Arc::clone(&is_claimed);
        let proposal = async move {
            let is_abandoned = claim.swap(true, Ordering::Relaxed);
            if is_abandoned {
                // The caller has been told that nothing changed.
                return Err(ProposeError::NoLeader);
            }
            let outcome = proposer.propose(&context, command).await;
            // The guard is dropped here, on the Raft thread, so that cancelling the caller does not
            // drop it early.
            drop(guard);
            outcome
        };
        let finished = self.node.run_on_raft_thread(proposal).await;
        record_commit_time();
        if let Some(outcome) = finished {
            return outcome;
        }

        // The Raft thread stopped or got stuck before the proposal finished.
        let has_started = is_claimed.swap(true, Ordering::Relaxed);
        if has_started {
            // A proposal that was dropped part-way may already be in the log.
            Err(ProposeError::Deadline { limit })
        } else {
            Err(ProposeError::NoLeader)
        }
    }

    /// Sets the predicate that decides whether this server, while it is the leader, adds a
    /// timestamp to commands. `rule` should return true only if all servers can decode timestamps.
    /// Only the first call has any effect. Until then, commands have no timestamp.
    pub fn set_timestamp_rule(&self, rule: impl Fn(&Status) -> bool + Send + Sync + 'static) {
        self.node.core.timestamp_rule.get_or_init(|| Box::new(rule));
    }

    /// Returns whether the predicate from [`Raft::set_timestamp_rule`] currently allows timestamps.
    pub fn timestamps_enabled(&self) -> bool {
        self.node.core.timestamps_enabled()
    }

    /// Waits until the local state is as fresh as `consistency` requires, and returns a Raft index
    /// that is applied locally.
    ///
    /// Stale reads return immediately. Default reads wait for an index that the leader reports
    /// under its lease. Consistent reads wait for an index that the leader reports after a majority
    /// has confirmed its leadership.
    ///
    /// # Errors
    /// [`FreshnessError`].
    pub async fn wait_until_fresh(
        &self,
        consistency: Consistency,
    ) -> Result<Index, FreshnessError> {
        // Stale reads and reads under the lease are answered here, which saves a task on the Raft
        // thread. A stale read must also work while that thread is stuck.
        if consistency == Consistency::Stale {
            return Ok(*self.node.core.applied.borrow());
        }
        if let Some(index) = self.node.try_lease_read(consistency).await {
            return Ok(index);
        }

        let node = Arc::clone(&self.node);
        let wait = async move { node.wait_until_fresh(consistency).await };
        // A stopped server has no leader.
        self.node.run_on_raft_thread(wait).await.unwrap_or(Err(FreshnessError::NoLeader))
    }

    /// Returns a Raft index that is applied locally, if this server can serve a default read at
    /// once: it holds the leader's lease, and has applied all that it has reported as committed.
    pub fn leased_read_index(&self) -> Option<Index> {
        self.node.core.leased_read_index()
    }

    /// Returns whether the log is waiting for space on the disk.
    pub fn is_disk_full(&self) -> bool {
        *self.node.core.log_status.borrow() == log_store::LogStatus::DiskFull
    }

    /// Returns a hash of the cluster's ID, or `None` if this server has no cluster yet. Unlike the
    /// ID, it is no secret. It changes with a recovery, which may lose entries of the log.
    pub fn cluster_fingerprint(&self) -> Option<u64> {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &self.node.log.cluster_id()?.to_be_bytes());
        let tag = hmac::sign(&key, b"herald cluster fingerprint");
        tag.as_ref().first_chunk().copied().map(u64::from_be_bytes)
    }

    /// Returns the proofs of the latest recoveries that have led to this server's cluster.
    pub fn recovery_proofs(&self) -> Vec<RecoveryProof> {
        let mut proofs = self.node.log.recovery_proofs();
        // A recovery stores its proof before the new cluster id. If it was interrupted in between,
        // the proof names the current cluster, which has not been replaced. Withhold that proof.
        if let Some(cluster) = self.node.log.cluster_id() {
            let premature = RecoveryProof::replacing(cluster);
            proofs.retain(|proof| *proof != premature);
        }
        proofs
    }

    /// Stops Raft for good if `proof` shows that a recovery has replaced this server's cluster. The
    /// log is kept. It records that this server is left out, so the server also stands down after a
    /// restart.
    pub async fn stand_down_if_replaced(&self, proof: RecoveryProof) {
        let expected_proof = self.node.log.cluster_id().map(RecoveryProof::replacing);
        if expected_proof != Some(proof) || self.is_left_out() {
            return;
        }

        // These run concurrently, so that a full disk delays only the write to the log, and not the
        // stop of Raft.
        let (recorded, ()) =
            tokio::join!(self.node.log.set_left_out(true), self.node.core.stand_down());
        if let Err(error) = recorded {
            tracing::warn!("cannot record that a recovery has left this server out: {error}");
        }
    }

    /// Returns whether this server has stood down because a recovery has left it out.
    pub fn is_left_out(&self) -> bool {
        self.node.log.is_left_out()
    }

    /// Returns whether the `Writer` or the Raft thread is stuck, that is, makes no progress and has
    /// no reason to wait. Waiting for the disk, a restore or a quorum does not count, and neither
    /// does a stop after an error.
    pub fn is_stuck(&self) -> bool {
        self.node.core.problems.has(problem::ProblemKind::Stuck)
    }

    /// Returns the persistent problems that this server currently has.
    pub fn problems(&self) -> Vec<Problem> {
        self.node.core.problems.list()
    }

    /// Waits until [`Status::leader_lost`] is true.
    pub async fn leader_lost(&self) {
        self.node.core.leader_lost().await;
    }

    /// Bootstraps the cluster with `servers` as voters. Fails if this server already has a log.
    ///
    /// # Errors
    /// [`ChangeError`].
    pub async fn bootstrap(&self, servers: BTreeMap<ServerId, Peer>) -> Result<(), ChangeError> {
        let node = Arc::clone(&self.node);
        let bootstrap = async move { node.bootstrap(servers).await };
        self.node.run_change(bootstrap).await
    }

    /// Returns the interval at which the leader sends heartbeats.
    pub fn heartbeat_interval(&self) -> Duration {
        self.node.core.timers.heartbeat
    }

    /// Returns whether the server at `address` already belongs to a cluster.
    ///
    /// # Errors
    /// The server is unreachable or does not respond.
    pub async fn is_in_cluster(&self, address: SocketAddr) -> std::io::Result<bool> {
        self.node.core.peer_client.is_in_cluster(address).await
    }

    /// Requests the identity of the server at `address`, without revealing this server's cluster
    /// id.
    ///
    /// # Errors
    /// The server is unreachable or does not respond, or a different server is at that address.
    pub async fn identify(&self, id: ServerId, address: SocketAddr) -> std::io::Result<Identity> {
        self.node.core.peer_client.identify(id, address).await
    }

    /// Changes the membership and returns once the change is committed. A new learner may not have
    /// caught up yet.
    ///
    /// # Errors
    /// [`ChangeError`].
    pub async fn change_membership(&self, change: MembershipChange) -> Result<(), ChangeError> {
        self.node.change_membership(change).await
    }

    /// Returns how responsive and up to date each other server is, as seen by the leader. Empty if
    /// this server is not the leader.
    pub fn contacts(&self) -> BTreeMap<ServerId, Contact> {
        self.node.core.contacts()
    }

    /// Marks this server as leaving the cluster permanently. The leader learns this the next time
    /// that it requests this server's identity.
    pub fn mark_as_leaving(&self) {
        self.node.core.leaving.store(true, Ordering::Relaxed);
    }

    /// Prepares this server for stopping. If it is the leader, it transfers leadership to another
    /// voter, retrying for a few seconds, and then responds to forwarded writes until the followers
    /// send no more. Returns whether this server is no longer the leader.
    pub async fn step_down(&self) -> bool {
        let node = Arc::clone(&self.node);
        let step_down = async move { node.step_down().await };
        // A stopped server is not the leader.
        self.node.run_on_raft_thread(step_down).await.unwrap_or(true)
    }

    /// If this server is the leader, makes one attempt to transfer leadership to `target`, or else
    /// to any voter. Waits a few seconds at most. Returns whether this server is no longer the
    /// leader.
    pub async fn transfer_leadership(&self, target: Option<ServerId>) -> bool {
        let core = self.node.core.clone();
        let transfer = async move { core.transfer_leadership(target).await };
        // A stopped server is not the leader.
        self.node.run_on_raft_thread(transfer).await.unwrap_or(true)
    }

    /// Returns the handler for connections from other servers (protocol byte 0x48).
    pub fn handler(&self) -> Arc<dyn ConnectionHandler> {
        Arc::clone(&self.handler)
    }
}
