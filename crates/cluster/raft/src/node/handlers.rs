//! Handles requests from other servers.

use std::cmp::Ordering;
use std::error::Error;
use std::io;
use std::net::IpAddr;
use std::sync::atomic::Ordering::Relaxed;

use async_trait::async_trait;
use bytes::Bytes;
use openraft::async_runtime::watch::WatchReceiver;

use herald_runtime::clock;
use herald_runtime::task::spawn_blocking;
use herald_store::Outcome;
use herald_types::{Consistency, Index};

use super::Node;
use crate::core::SubmitError;
use crate::peer::{NodeFailure, PeerService, ServerInfo};
use crate::problem::{Problem, ProblemKind};
use crate::snapshots::{PartialSnapshot, SnapshotImage, SnapshotStore, SnapshotWithMeta};
use crate::types::{
    Admission, AppendRequest, AppendResponse, LogId, LogPosition, ServerId, SnapshotMeta,
    SnapshotResponse, TransferRequest, TransferResponse, Vote, VoteRequest, VoteResponse,
};
use crate::{FreshnessError, ProposeError, proposer};

fn node_failure(error: impl std::fmt::Display) -> NodeFailure {
    NodeFailure::Internal(error.to_string())
}

#[async_trait]
impl PeerService for Node {
    async fn append(&self, request: AppendRequest) -> Result<AppendResponse, NodeFailure> {
        self.ensure_disk_space()?;
        let leader = request.vote;
        let last = request.last_log_id();
        let has_committed = request.leader_commit.is_some();
        if let Err(incarnation) = self.core.vote_guard.check_leader(&leader, has_committed) {
            return Ok(AppendResponse::NotAdmitted(incarnation));
        }
        self.validate_entries(&request).inspect_err(|error| self.report_rejection(error))?;

        let has_entries = !request.entries.is_empty();
        let result = self.core.openraft.append_entries(request).await.map_err(node_failure)?;
        let response = AppendResponse::from(result);

        // A heartbeat succeeds even while entries or snapshots fail, so only accepted entries
        // resolve the problem.
        if has_entries && response == AppendResponse::Success {
            self.core.problems.resolve(ProblemKind::CannotFollow);
        }
        // `HigherVote` means that the sender's vote is outdated, so the sender is not the leader.
        if !matches!(response, AppendResponse::HigherVote(_)) {
            *self.core.last_heard.lock() = Some(clock::now());
        }
        if response == AppendResponse::Success && !self.core.vote_guard.is_complete() {
            self.check_caught_up(&leader, last).await.map_err(node_failure)?;
        }
        Ok(response)
    }

    async fn vote(
        &self,
        request: VoteRequest,
        pre_vote: bool,
    ) -> Result<VoteResponse, NodeFailure> {
        self.ensure_disk_space()?;
        if !self.core.vote_guard.may_vote(&request) {
            return Err(NodeFailure::NotCaughtUp);
        }
        let raft = &self.core.openraft;
        // In a leadership transfer, servers grant their vote even while they still hear from a
        // leader. So only a voter may claim that its request is such a transfer.
        if request.leadership_transfer_from.is_some()
            && !self.core.is_voter(request.vote.leader_id.node_id)
        {
            return Err(NodeFailure::TransferByNonVoter);
        }

        if pre_vote {
            return raft.pre_vote(request).await.map_err(node_failure);
        }
        let response = raft.vote(request).await.map_err(node_failure)?;
        // A server with an incomplete log votes only in a bootstrap election. So if it has granted
        // this vote, it cannot have lost any entries.
        if response.vote_granted && !self.core.vote_guard.is_complete() {
            self.mark_log_complete().await.map_err(node_failure)?;
        }
        Ok(response)
    }

    async fn admit(&self, admission: Admission) -> Result<(), NodeFailure> {
        if !self.core.vote_guard.admit(&admission) {
            return Ok(());
        }
        // Store the proofs here, because every server that joins a recovered cluster is admitted.
        self.log.set_recovery_proofs(admission.recovery_proofs).await.map_err(node_failure)
    }

    fn check_in(&self, from: ServerId) {
        self.core.callers.record(from);
    }

    fn begin_snapshot(&self, from: ServerId) -> Result<PartialSnapshot, NodeFailure> {
        let from_leader = self.log.leader() == Some(from);
        self.snapshots.begin_receive(from_leader).map_err(node_failure)
    }

    async fn install_snapshot(
        &self,
        vote: Vote,
        meta: SnapshotMeta,
        image: SnapshotImage,
    ) -> Result<SnapshotResponse, NodeFailure> {
        if let Err(failure) = self.validate_snapshot(&vote, &meta, &image).await {
            SnapshotStore::discard(&image);
            return Err(failure);
        }

        let snapshot = SnapshotWithMeta { meta, snapshot: image.clone() };
        let result = self.core.openraft.install_full_snapshot(vote, snapshot).await;
        // `validate_snapshot` cached the decoded state, and the image may be a temporary file. Free
        // both, in case openraft has ignored the snapshot.
        self.snapshots.clear_verified();
        SnapshotStore::discard(&image);

        let installed = result.map_err(node_failure)?;
        // The response holds this server's vote. If that differs from the sender's, the sender's
        // vote is outdated, so the sender is not the leader.
        if installed.vote == vote {
            self.core.problems.resolve(ProblemKind::CannotFollow);
            *self.core.last_heard.lock() = Some(clock::now());
        }
        Ok(installed)
    }

    fn report_rejection(&self, error: &dyn Error) {
        self.core.problems.report(Problem::CannotFollow(error.to_string()));
    }

    async fn transfer_leadership(
        &self,
        request: TransferRequest,
    ) -> Result<TransferResponse, NodeFailure> {
        // A transfer starts an election, in which a server with an incomplete log must not stand.
        if !self.core.vote_guard.is_complete() {
            return Err(NodeFailure::NotCaughtUp);
        }
        self.core.openraft.handle_transfer_leader(request).await.map_err(node_failure)
    }

    async fn propose(&self, commands: Vec<Bytes>) -> Vec<Result<Outcome, ProposeError>> {
        let limit = self.core.write_timeout;
        let to_propose_error = |submit_error| match submit_error {
            // The follower will wait for another leader.
            SubmitError::NotLeader | SubmitError::Stopped | SubmitError::DiskFull => {
                ProposeError::NoLeader
            }
            SubmitError::Backlog => proposer::BACKLOG_FULL,
            SubmitError::Unknown => ProposeError::Deadline { limit },
        };

        // An oversized entry could never be replicated, so check the size here, although the
        // follower should already have checked it.
        let size_check = commands.iter().try_for_each(proposer::validate_size);
        if let Err(too_large) = size_check {
            return vec![Err(too_large); commands.len()];
        }

        let results = self.inbox.submit(commands).await;
        // Have the commit index sent without delay, because the follower responds to its callers
        // only once it has applied their commands.
        self.core.lease.await_commit(*self.core.applied.borrow());
        results.into_iter().map(|result| result.map_err(to_propose_error)).collect()
    }

    async fn read_index(&self, consistency: Consistency) -> Result<Index, FreshnessError> {
        let index = self.core.read_index(consistency).await?;
        // Have the commit index sent without delay, because the follower's read waits for it.
        self.core.lease.await_commit(index);
        Ok(index)
    }

    fn cluster_id(&self) -> Option<u128> {
        self.log.cluster_id()
    }

    async fn join_cluster(&self, cluster: u128) -> Result<(), NodeFailure> {
        match self.log.cluster_id() {
            Some(ours) if ours == cluster => Ok(()),
            Some(_) => Err(NodeFailure::OtherCluster),
            None => {
                // Publish first. This call is cancelled if the leader closes its connection during
                // the write, and is then not repeated, because the log has the id.
                self.cluster.send_replace(Some(cluster));
                self.log.set_cluster_id(cluster).await.map_err(node_failure)
            }
        }
    }

    fn is_initialized(&self) -> bool {
        self.log.is_initialized()
    }

    fn server_info(&self) -> ServerInfo {
        ServerInfo { peer: self.peer.clone(), leaving: self.core.leaving.load(Relaxed) }
    }

    fn log_position(&self) -> LogPosition {
        self.log.position()
    }

    fn is_member(&self, address: IpAddr) -> bool {
        // An IPv4 peer of a dual-stack socket appears as an IPv4-mapped address.
        let is_same_ip = |ip: IpAddr| ip.to_canonical() == address.to_canonical();
        let status = self.core.status.borrow();
        let mut others = status.servers.iter().filter(|server| server.id != self.core.id);
        others.any(|server| is_same_ip(server.peer.address.ip()))
    }
}

impl Node {
    /// Marks the log as complete if it has caught up. The caller has verified that the log is
    /// durable and equal to that of `leader` up to `matched`.
    async fn check_caught_up(&self, leader: &Vote, matched: Option<LogId>) -> io::Result<()> {
        let index_of = |id: Option<LogId>| Index(id.map_or(0, |id| id.index));
        let reached = index_of(matched).min(index_of(self.core.local_committed()));
        if self.core.vote_guard.has_caught_up(leader, reached) {
            self.mark_log_complete().await?;
        }
        Ok(())
    }

    /// Records that the log is not missing any entries that this server once acknowledged, and lets
    /// this server vote and stand for election.
    pub(super) async fn mark_log_complete(&self) -> io::Result<()> {
        self.log.set_complete().await?;
        self.core.vote_guard.mark_complete();
        self.core.openraft.runtime_config().elect(true);
        Ok(())
    }

    /// Rejects requests while the disk is full. Otherwise openraft would buffer every message, even
    /// a heartbeat, until earlier entries are durable. openraft could also apply entries that are
    /// not on the local disk.
    fn ensure_disk_space(&self) -> Result<(), NodeFailure> {
        if self.core.is_disk_full() {
            return Err(NodeFailure::DiskFull);
        }
        Ok(())
    }

    /// Rejects entries that contradict the committed log, since openraft would truncate committed
    /// entries for them.
    fn validate_entries(&self, request: &AppendRequest) -> Result<(), NodeFailure> {
        let metrics_watch = self.core.openraft.metrics();
        let metrics = metrics_watch.borrow_watched();
        // Validate only the entries of a current leader; openraft itself rejects an older vote.
        let is_current = request.vote >= metrics.vote;
        if !is_current {
            return Ok(());
        }
        let Some(committed) = metrics.local_committed else {
            return Ok(());
        };

        let previous = request.prev_log_id.iter();
        let mut ids = previous.chain(request.entries.iter().map(|entry| &entry.log_id));
        if ids.all(|id| is_consistent(id, &committed)) {
            return Ok(());
        }
        Err(NodeFailure::ConflictingEntries)
    }

    /// Rejects a snapshot that no correct leader could send, or that cannot be read, since either
    /// would stop openraft permanently. Also rejects any snapshot until the leader has admitted
    /// this server.
    async fn validate_snapshot(
        &self,
        vote: &Vote,
        meta: &SnapshotMeta,
        image: &SnapshotImage,
    ) -> Result<(), NodeFailure> {
        // A server that is not admitted must refuse the snapshot, because accepting it would count
        // as an acknowledgement. The leader learns from the responses to its heartbeats that it
        // must admit this server. A snapshot covers only committed entries, so its sender knows of
        // one.
        let has_committed = true;
        if self.core.vote_guard.check_leader(vote, has_committed).is_err() {
            return Err(NodeFailure::NotAdmitted);
        }
        let Some(last) = meta.last_log_id else {
            return Err(NodeFailure::SnapshotWithoutLogId);
        };
        if last.leader_id > vote.leader_id {
            return Err(NodeFailure::SnapshotTooNew);
        }
        let committed = self.core.local_committed();
        if committed.is_some_and(|committed| !is_consistent(&last, &committed)) {
            return Err(NodeFailure::ConflictingSnapshot);
        }

        let snapshots = self.snapshots.clone();
        let meta = meta.clone();
        let image = image.clone();
        let verification = spawn_blocking(move || snapshots.verify(&meta, &image));
        verification.await.map_err(node_failure)?.map_err(node_failure)
    }
}

/// Returns whether both ids can be in the same log. Leader ids (term and server) never decrease
/// along a log.
fn is_consistent(id: &LogId, committed: &LogId) -> bool {
    match id.index.cmp(&committed.index) {
        Ordering::Less => id.leader_id <= committed.leader_id,
        Ordering::Equal => id.leader_id == committed.leader_id,
        Ordering::Greater => id.leader_id >= committed.leader_id,
    }
}
