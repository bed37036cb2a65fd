//! Handles requests from other servers.

use std::cmp::Ordering;
use std::io;
use std::net::IpAddr;
use std::sync::atomic::Ordering::Relaxed;

use async_trait::async_trait;
use bytes::Bytes;
use openraft::alias::SnapshotOf;
use openraft::async_runtime::watch::WatchReceiver;

use herald_base::clock;
use herald_store::Outcome;
use herald_types::{Consistency, Index};

use super::Node;
use crate::core::SubmitError;
use crate::peer::{Answers, Introduction, NodeFailure};
use crate::snapshots::{Image, Kept, PartialSnapshot};
use crate::types::{
    AppendRequest, AppendResponse, LogId, Newest, ServerId, SnapshotMeta, SnapshotResponse,
    TransferRequest, TransferResponse, Types, Vote, VoteRequest, VoteResponse,
};
use crate::{FreshError, ProposeError, lock, proposer};

fn failed(error: impl std::fmt::Display) -> NodeFailure {
    NodeFailure(error.to_string())
}

#[async_trait]
impl Answers for Node {
    async fn append(&self, request: AppendRequest) -> Result<AppendResponse, NodeFailure> {
        self.check_room()?;
        self.validate_entries(&request)?;
        let (vote, committed) = (request.vote, request.leader_commit);
        let answer = self.core.library.append_entries(request).await;
        let answer = answer.map_err(failed)?;
        // A sender with an older vote is not the leader.
        if !matches!(answer, AppendResponse::HigherVote(_)) {
            *lock(&self.core.heard) = Some(clock::now());
            let metrics = self.core.library.metrics();
            let here = metrics.borrow_watched().local_committed;
            // Once the log is complete, this server may stand for election.
            if self.core.recall.hear(&vote, committed, here) {
                self.core.library.runtime_config().elect(true);
            }
        }
        Ok(answer)
    }

    async fn vote(&self, request: VoteRequest, before: bool) -> Result<VoteResponse, NodeFailure> {
        if self.votes_from.is_some_and(|from| clock::now() < from) {
            return Err(failed("this server has started just now"));
        }
        self.check_room()?;
        if !self.core.recall.may_vote(&request) {
            return Err(failed("this server has yet to get what is committed"));
        }
        let library = &self.core.library;
        // A transfer wins votes even from servers that still hear a leader, so only a voter may
        // claim one.
        if request.leadership_transfer && !self.core.is_voter(request.vote.leader_id.node_id) {
            return Err(failed("no voter, to which nobody hands the lead"));
        }
        if before {
            return library.pre_vote(request).await.map_err(failed);
        }
        let answer = library.vote(request).await.map_err(failed)?;
        if answer.vote_granted {
            self.core.begin();
        }
        Ok(answer)
    }

    fn incoming(&self, from: ServerId) -> Result<PartialSnapshot, NodeFailure> {
        let leads = self.log.leader() == Some(from);
        self.kept.incoming(leads).map_err(failed)
    }

    async fn install(
        &self,
        vote: Vote,
        meta: SnapshotMeta,
        image: Image,
    ) -> Result<SnapshotResponse, NodeFailure> {
        let valid = self.validate_snapshot(&vote, &meta, &image).await;
        valid.inspect_err(|_| Kept::discard(&image))?;
        let snapshot = SnapshotOf::<Types, Image> {
            meta,
            snapshot: image.clone(),
        };
        let library = &self.core.library;
        let installed = library.install_full_snapshot(vote, snapshot).await;
        self.kept.forget_checked();
        Kept::discard(&image);
        let installed = installed.map_err(failed)?;
        // A sender with an older vote is not the leader.
        if installed.vote == vote {
            *lock(&self.core.heard) = Some(clock::now());
        }
        Ok(installed)
    }

    async fn transfer(&self, request: TransferRequest) -> Result<TransferResponse, NodeFailure> {
        if !self.core.recall.is_whole() {
            return Err(failed("this server has yet to get what is committed"));
        }
        let answer = self.core.library.handle_transfer_leader(request).await;
        answer.map_err(failed)
    }

    async fn propose(&self, commands: Vec<Bytes>) -> Vec<Result<Outcome, ProposeError>> {
        let limit = self.core.deadline;
        let error = |fate| match fate {
            // The follower will wait for another leader.
            SubmitError::NotLeading | SubmitError::Stopped | SubmitError::NoRoom => {
                ProposeError::NoLeader
            }
            SubmitError::Unknown => ProposeError::Deadline { limit },
        };
        let size = commands.iter().try_for_each(proposer::validate_size);
        if let Err(too_large) = size {
            return vec![Err(too_large); commands.len()];
        }
        let results = self.porter.bring(commands).await;
        results
            .into_iter()
            .map(|result| result.map_err(error))
            .collect()
    }

    async fn read_index(&self, consistency: Consistency) -> Result<Index, FreshError> {
        self.core.read_index(consistency).await
    }

    fn cluster(&self) -> Option<u128> {
        self.log.cluster()
    }

    async fn enter(&self, cluster: u128) -> Result<(), NodeFailure> {
        match self.log.cluster() {
            Some(ours) if ours == cluster => Ok(()),
            Some(_) => Err(failed("this server is in another cluster")),
            None => self.set_cluster(cluster).await.map_err(failed),
        }
    }

    fn is_initialized(&self) -> bool {
        self.log.is_initialized()
    }

    fn introduction(&self) -> Introduction {
        Introduction {
            peer: self.peer.clone(),
            leaving: self.core.leaving.load(Relaxed),
        }
    }

    fn newest(&self) -> Newest {
        self.log.newest()
    }

    fn is_member(&self, address: IpAddr) -> bool {
        let is_there = |ip: IpAddr| ip.to_canonical() == address.to_canonical();
        let status = self.core.status.borrow();
        let mut others = status.servers.iter();
        others.any(|server| server.id != self.core.id && is_there(server.peer.address.ip()))
    }
}

impl Node {
    /// Persists the cluster id, and presents it to other servers from then on.
    pub(super) async fn set_cluster(&self, cluster: u128) -> io::Result<()> {
        self.log.set_cluster(cluster).await?;
        self.cluster.send_replace(Some(cluster));
        Ok(())
    }

    /// Rejects requests while the disk is full. openraft would buffer every message, even an empty
    /// one, until earlier ones are durable, and anything it applied meanwhile would not be on the
    /// local disk.
    fn check_room(&self) -> Result<(), NodeFailure> {
        if self.core.is_full() {
            return Err(failed("the disk of this server is full"));
        }
        Ok(())
    }

    /// Rejects entries that contradict the committed log, since openraft would truncate committed
    /// entries for them.
    fn validate_entries(&self, request: &AppendRequest) -> Result<(), NodeFailure> {
        let metrics = self.core.library.metrics();
        let metrics = metrics.borrow_watched();
        // Validate only the entries of a current leader; openraft itself rejects an older vote.
        let Some(committed) = metrics
            .local_committed
            .filter(|_| request.vote >= metrics.vote)
        else {
            return Ok(());
        };
        let first = request.prev_log_id.iter();
        let mut ids = first.chain(request.entries.iter().map(|entry| &entry.log_id));
        if ids.all(|id| agrees(id, &committed)) {
            return Ok(());
        }
        Err(failed("the entries contradict what is committed"))
    }

    /// Rejects a snapshot that no leader could have, or that cannot be read, since either would
    /// stop openraft permanently.
    async fn validate_snapshot(
        &self,
        vote: &Vote,
        meta: &SnapshotMeta,
        image: &Image,
    ) -> Result<(), NodeFailure> {
        let Some(last) = meta.last_log_id else {
            return Err(failed("the snapshot is of nothing"));
        };
        if last.leader_id > vote.leader_id {
            return Err(failed("the snapshot is newer than its sender"));
        }
        let committed = self.core.library.metrics().borrow_watched().local_committed;
        if committed.is_some_and(|committed| !agrees(&last, &committed)) {
            return Err(failed("the snapshot contradicts what is committed"));
        }
        let (kept, meta, image) = (self.kept.clone(), meta.clone(), image.clone());
        let read = tokio::task::spawn_blocking(move || kept.check(&meta, &image));
        let read = read.await.map_err(failed)?;
        read.map_err(failed)
    }
}

/// Returns whether both ids can be in one log, in which leaders never decrease.
fn agrees(id: &LogId, committed: &LogId) -> bool {
    match id.index.cmp(&committed.index) {
        Ordering::Less => id.leader_id <= committed.leader_id,
        Ordering::Equal => id.leader_id == committed.leader_id,
        Ordering::Greater => id.leader_id >= committed.leader_id,
    }
}
