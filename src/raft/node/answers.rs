//! What other servers get to hear from this one.

use bytes::Bytes;
use openraft::alias::{LogIdOf, SnapshotMetaOf, SnapshotOf, VoteOf};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use std::cmp::Ordering;
use std::io;
use std::net::IpAddr;
use std::sync::atomic::Ordering::Relaxed;

use crate::clock;
use crate::raft::peer::{Answers, Introduction, Newest, NodeFailure};
use crate::raft::proposer;
use crate::raft::snapshots::{Image, Kept, PartialSnapshot};
use crate::raft::types::{ServerId, Types};
use crate::raft::{FreshError, ProposeError};
use crate::rpc::BoxFuture;
use crate::store::Outcome;
use crate::types::{Consistency, Index};

use super::{Node, SubmitError};

fn failed(error: impl std::fmt::Display) -> NodeFailure {
    NodeFailure(error.to_string())
}

impl Answers for Node {
    fn append(
        &self,
        request: AppendEntriesRequest<Types>,
    ) -> BoxFuture<'_, Result<AppendEntriesResponse<Types>, NodeFailure>> {
        Box::pin(async move {
            self.check_room()?;
            self.validate_entries(&request)?;
            let (vote, committed) = (request.vote, request.leader_commit);
            let answer = self.core.library.append_entries(request).await;
            let answer = answer.map_err(failed)?;
            // Whoever is outdated is no leader.
            if !matches!(answer, AppendEntriesResponse::HigherVote(_)) {
                self.heard.stamp();
                let metrics = self.core.library.metrics();
                let here = metrics.borrow_watched().local_committed;
                if self.core.recall.hear(&vote, committed, here) {
                    self.core.library.runtime_config().elect(true);
                }
            }
            Ok(answer)
        })
    }

    fn vote(
        &self,
        request: VoteRequest<Types>,
        before: bool,
    ) -> BoxFuture<'_, Result<VoteResponse<Types>, NodeFailure>> {
        Box::pin(async move {
            if self.votes_from.is_some_and(|from| clock::now() < from) {
                return Err(NodeFailure("this server has started just now".to_owned()));
            }
            self.check_room()?;
            if !self.core.recall.may_vote(&request) {
                return Err(NodeFailure(
                    "this server has yet to get what is committed".to_owned(),
                ));
            }
            let library = &self.core.library;
            // It would get the votes of those who hear a leader.
            if request.leadership_transfer && !self.is_voter(request.vote.leader_id.node_id) {
                return Err(NodeFailure(
                    "no voter, to which nobody hands the lead".to_owned(),
                ));
            }
            if before {
                return library.pre_vote(request).await.map_err(failed);
            }
            let answer = library.vote(request).await.map_err(failed)?;
            if answer.vote_granted {
                self.core.begin();
            }
            Ok(answer)
        })
    }

    fn incoming(&self, from: ServerId) -> Result<PartialSnapshot, NodeFailure> {
        let leads = self.log.leader() == Some(from);
        self.kept.incoming(leads).map_err(failed)
    }

    fn install(
        &self,
        vote: VoteOf<Types>,
        meta: SnapshotMetaOf<Types>,
        image: Image,
    ) -> BoxFuture<'_, Result<SnapshotResponse<Types>, NodeFailure>> {
        Box::pin(async move {
            let checked = self.validate_snapshot(&vote, &meta, &image).await;
            if let Err(failed) = checked {
                Kept::discard(&image);
                return Err(failed);
            }
            let snapshot = SnapshotOf::<Types, Image> {
                meta,
                snapshot: image.clone(),
            };
            let installed = self
                .core
                .library
                .install_full_snapshot(vote, snapshot)
                .await;
            self.kept.forget_checked();
            Kept::discard(&image);
            let installed = installed.map_err(failed)?;
            // Whoever is outdated is no leader.
            if installed.vote == vote {
                self.heard.stamp();
            }
            Ok(installed)
        })
    }

    fn transfer(
        &self,
        request: TransferLeaderRequest<Types>,
    ) -> BoxFuture<'_, Result<TransferLeaderResponse<Types>, NodeFailure>> {
        Box::pin(async move {
            if !self.core.recall.is_whole() {
                return Err(NodeFailure(
                    "this server has yet to get what is committed".to_owned(),
                ));
            }
            let answer = self.core.library.handle_transfer_leader(request).await;
            answer.map_err(failed)
        })
    }

    fn propose(&self, commands: Vec<Bytes>) -> BoxFuture<'_, Vec<Result<Outcome, ProposeError>>> {
        Box::pin(async move {
            let limit = self.core.deadline;
            let error = |fate| match fate {
                // Whoever asks waits for another leader.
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
        })
    }

    fn read_index(&self, consistency: Consistency) -> BoxFuture<'_, Result<Index, FreshError>> {
        Box::pin(self.core.read_index(consistency))
    }

    fn cluster(&self) -> Option<u128> {
        self.log.cluster()
    }

    fn enter(&self, cluster: u128) -> BoxFuture<'_, Result<(), NodeFailure>> {
        Box::pin(async move {
            match self.log.cluster() {
                Some(ours) if ours == cluster => Ok(()),
                Some(_) => Err(NodeFailure("this server is in another cluster".to_owned())),
                None => self.set_cluster(cluster).await.map_err(failed),
            }
        })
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
        let (term, index) = self.log.newest();
        Newest { term, index }
    }

    fn is_member(&self, address: IpAddr) -> bool {
        let is_there = |ip: IpAddr| ip.to_canonical() == address.to_canonical();
        let status = self.core.status.borrow();
        let mut others = status.servers.iter();
        others.any(|server| server.id != self.core.id && is_there(server.peer.address.ip()))
    }
}

impl Node {
    fn is_voter(&self, id: ServerId) -> bool {
        let metrics = self.core.library.metrics();
        let metrics = metrics.borrow_watched();
        let mut voters = metrics.membership_config.voter_ids();
        voters.any(|voter| voter == id)
    }

    /// Keeps in which cluster this server is, and says so to others from then on.
    pub(super) async fn set_cluster(&self, cluster: u128) -> io::Result<()> {
        self.log.set_cluster(cluster).await?;
        self.cluster.send_replace(Some(cluster));
        Ok(())
    }

    /// While the disk is full nothing new is taken in. The library would keep each message, also one
    /// without entries, until what came before it lasts; and what it applies meanwhile would be on
    /// no disk here.
    fn check_room(&self) -> Result<(), NodeFailure> {
        if self.core.is_full() {
            return Err(NodeFailure("the disk of this server is full".to_owned()));
        }
        Ok(())
    }

    /// The library takes entries that no leader can have for a reason to cut off what is committed.
    fn validate_entries(&self, request: &AppendEntriesRequest<Types>) -> Result<(), NodeFailure> {
        let metrics = self.core.library.metrics();
        let metrics = metrics.borrow_watched();
        // Whoever is outdated is told so, and not what is wrong with the entries.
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
        let text = "the entries contradict what is committed";
        Err(NodeFailure(text.to_owned()))
    }

    /// The library takes a snapshot that no leader can have for a reason to stop for good, and one
    /// that cannot be read when it is installed as well.
    async fn validate_snapshot(
        &self,
        vote: &VoteOf<Types>,
        meta: &SnapshotMetaOf<Types>,
        image: &Image,
    ) -> Result<(), NodeFailure> {
        let Some(last) = meta.last_log_id else {
            return Err(NodeFailure("the snapshot is of nothing".to_owned()));
        };
        if last.leader_id > vote.leader_id {
            return Err(NodeFailure(
                "the snapshot is newer than its sender".to_owned(),
            ));
        }
        let committed = self.core.library.metrics().borrow_watched().local_committed;
        if committed.is_some_and(|committed| !agrees(&last, &committed)) {
            let text = "the snapshot contradicts what is committed";
            return Err(NodeFailure(text.to_owned()));
        }
        let (kept, meta, image) = (self.kept.clone(), meta.clone(), image.clone());
        let read = tokio::task::spawn_blocking(move || kept.check(&meta, &image));
        let read = read.await.map_err(failed)?;
        read.map_err(failed)
    }
}

/// Whether both positions may be in one log: leaders do not go back in it.
fn agrees(id: &LogIdOf<Types>, committed: &LogIdOf<Types>) -> bool {
    match id.index.cmp(&committed.index) {
        Ordering::Less => id.leader_id <= committed.leader_id,
        Ordering::Equal => id.leader_id == committed.leader_id,
        Ordering::Greater => id.leader_id >= committed.leader_id,
    }
}
