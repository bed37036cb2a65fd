//! Bootstraps the cluster, changes its membership, and transfers leadership.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::type_config::TypeConfigExt as _;
use openraft::{ChangeMembers, Instant as _, RaftMetrics};
use tokio::time::{sleep, timeout};

use herald_types::Index;

use super::Node;
use crate::core::Core;
use crate::status::Server;
use crate::types::{Contact, LogId, MAX_SERVERS, Peer, ServerId, Types};
use crate::{ChangeError, MembershipChange};

/// Maximum wait for a change to be committed.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum wait for the voters that a removal leaves to respond.
const REMAINING_VOTERS_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum wait for another server to become the leader.
const STEP_DOWN_TIMEOUT: Duration = Duration::from_secs(5);

impl Node {
    /// See [`Raft::step_down`](crate::Raft::step_down). Must run on openraft's thread.
    pub(crate) async fn step_down(&self) -> bool {
        let core = &self.core;
        // Ask openraft for the role instead of reading the published status. That status shows a
        // follower whenever the lease has lapsed, for example after a slow sync. The other servers
        // still send their writes here in that case.
        if !core.openraft.metrics().borrow_watched().state.is_leader() {
            return true;
        }
        // Without another voter, there is no server to hand over to.
        let is_other_voter = |server: &Server| server.voter && server.id != core.id;
        if !core.status.borrow().servers.iter().any(is_other_voter) {
            return false;
        }

        let handover = timeout(STEP_DOWN_TIMEOUT, core.retry_handover());
        if handover.await.is_err() {
            return false;
        }

        // Keep running until no follower sends writes here. A follower that has not heard of the
        // successor yet retries its writes here, until it has had no heartbeat for `max_silence`.
        // If the connection closed during such a write, the outcome of the write would be unknown.
        sleep(core.timers.max_silence + core.timers.heartbeat).await;
        // Wait for the responses to the forwarded writes that were in flight. This server can
        // respond only after the successor has committed those writes.
        drop(timeout(STEP_DOWN_TIMEOUT, self.inbox.wait_until_idle()).await);
        true
    }

    /// Bootstraps the cluster. Must run on openraft's thread.
    pub(crate) async fn bootstrap(
        &self,
        servers: BTreeMap<ServerId, Peer>,
    ) -> Result<(), ChangeError> {
        let _guard = self.membership_lock.try_lock().map_err(|_| ChangeError::InProgress)?;
        let raft = &self.core.openraft;
        if raft.is_initialized().await.map_err(change_failed)? {
            return Err(ChangeError::AlreadyInitialized);
        }
        if !servers.contains_key(&self.core.id) {
            return Err(ChangeError::NotAmongVoters);
        }
        if servers.len() > MAX_SERVERS {
            return Err(ChangeError::TooManyServers);
        }

        let is_single = servers.len() == 1;
        // The cluster id must exist before any vote is requested, or other servers reject the
        // connection.
        if self.log.cluster_id().is_none() {
            let cluster = rand::random();
            // Persist first, so that other servers never see an id that a crash could lose.
            self.log.set_cluster_id(cluster).await.map_err(change_failed)?;
            self.cluster.send_replace(Some(cluster));
        }
        // A server that starts without a log does not stand for election, in case it has lost
        // entries. A bootstrapping server has lost nothing, so lift that restriction.
        self.mark_log_complete().await.map_err(change_failed)?;
        raft.initialize(servers).await.map_err(change_failed)?;

        // A single server elects itself. Wait for that, so that the caller can rely on a leader.
        // With more servers, the election needs the votes of the others.
        if is_single {
            let mut status = self.core.status.subscribe();
            let elected = status.wait_for(|status| status.is_leader());
            timeout(CHANGE_TIMEOUT, elected)
                .await
                .map_err(|_| ChangeError::NotElected)?
                .map_err(change_failed)?;
        }
        Ok(())
    }

    /// Changes the membership and returns once the change is committed. The change continues even
    /// if the caller is cancelled.
    pub(crate) async fn change_membership(
        &self,
        change: MembershipChange,
    ) -> Result<(), ChangeError> {
        let lock = Arc::clone(&self.membership_lock);
        let guard = lock.try_lock_owned().map_err(|_| ChangeError::InProgress)?;
        let core = self.core.clone();
        self.run_change(async move {
            // The guard moves into the task, so that the lock is held until the change ends, even
            // if the caller is cancelled.
            let _guard = guard;
            core.change_membership(change).await
        })
        .await
    }

    /// Runs `work` on openraft's thread, where it uses openraft's clock and continues even if the
    /// caller is cancelled.
    pub(crate) async fn run_change<T: Send + 'static>(
        &self,
        work: impl Future<Output = Result<T, ChangeError>> + Send + 'static,
    ) -> Result<T, ChangeError> {
        let done = self.run_on_raft_thread(work).await;
        done.unwrap_or(Err(ChangeError::Stopped))
    }

    /// Runs `work` on openraft's thread, using its clock. Returns `None` if that thread has exited,
    /// or this server is stuck.
    pub(crate) fn run_on_raft_thread<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> impl Future<Output = Option<T>> {
        // Spawn nothing on a stuck thread, where tasks would accumulate. Otherwise spawn here,
        // outside the returned future, so that `work`, which can be large, does not become part of
        // the caller's future.
        let is_stuck = self.core.stuck_since.borrow().is_some();
        let task = if is_stuck { None } else { Some(self.runtime.spawn(work)) };
        async {
            let joined = self.core.unless_stuck(task?).await?;
            joined.ok()
        }
    }
}

impl Core {
    /// Returns how responsive and up to date each other server is, as seen by the leader.
    pub(crate) fn contacts(&self) -> BTreeMap<ServerId, Contact> {
        let metrics_watch = self.openraft.metrics();
        let metrics = metrics_watch.borrow_watched();
        let heartbeats = metrics.heartbeat.as_ref();

        let mut contacts = BTreeMap::new();
        for (id, matched) in metrics.replication.iter().flatten() {
            if *id == self.id {
                continue;
            }
            let last_response = heartbeats.and_then(|by_server| by_server.get(id)?.as_ref());
            let since_response = last_response.map(|last_response| last_response.elapsed());
            let contact = Contact {
                responsive: since_response.is_some_and(|since| since < self.timers.max_silence),
                since_response,
                // A server that was never reached has no match index, rather than index 0.
                matched: matched.as_ref().map(|matched| Index(matched.index)),
                cannot_call: self.callers.is_blocked(*id),
            };
            contacts.insert(*id, contact);
        }
        contacts
    }

    /// Returns whether `id` is already a member, or the cluster has fewer than `MAX_SERVERS`
    /// servers.
    fn can_add(&self, id: ServerId) -> bool {
        let metrics_watch = self.openraft.metrics();
        let metrics = metrics_watch.borrow_watched();
        let servers = metrics.membership_config.membership();
        servers.get_node(&id).is_some() || servers.nodes().count() < MAX_SERVERS
    }

    /// Waits until each learner in `ids` has acknowledged entries, which shows that it has been
    /// admitted (see `core::vote_guard`). This must precede the promotion: an admission needs a
    /// majority without the new servers, and once they are voters, there may be no such majority.
    async fn wait_until_admitted(&self, ids: &BTreeSet<ServerId>) -> Result<(), ChangeError> {
        let are_admitted = |metrics: &RaftMetrics<Types>| {
            // Only a leader has replication metrics. Do not wait if this server is not the leader,
            // or for an unknown learner: openraft rejects the change in both cases.
            let Some(replication) = &metrics.replication else {
                return true;
            };
            let has_acknowledged_nothing = |id: &ServerId| replication.get(id) == Some(&None);
            !ids.iter().any(has_acknowledged_nothing)
        };
        let wait = self.openraft.wait(Some(CHANGE_TIMEOUT));
        if wait.metrics(are_admitted, "the learners are admitted").await.is_err() {
            return Err(ChangeError::NotAdmitted);
        }
        Ok(())
    }

    /// Waits until a majority of the voters other than `removed` has acknowledged a new request.
    ///
    /// A removal takes effect before it is committed, so without that majority nothing more could be
    /// committed. That includes the admission of a voter that has lost its log, which gossip lists as
    /// alive.
    async fn confirm_majority_without(
        &self,
        removed: &BTreeSet<ServerId>,
    ) -> Result<(), ChangeError> {
        let start = Types::now();
        let is_confirmed = |metrics: &RaftMetrics<Types>| {
            // openraft itself rejects a change at a follower, and one that leaves no voter.
            let Some(heartbeats) = &metrics.heartbeat else {
                return true;
            };
            let voters = metrics.membership_config.voter_ids();
            let remaining: Vec<_> = voters.filter(|id| !removed.contains(id)).collect();
            let has_responded = |id: ServerId| {
                let acknowledged = heartbeats.get(&id).and_then(Option::as_ref);
                id == self.id || acknowledged.is_some_and(|sent_at| **sent_at >= start)
            };
            let responses = remaining.iter().filter(|id| has_responded(**id)).count();
            remaining.is_empty() || responses > remaining.len() / 2
        };
        let wait = self.openraft.wait(Some(REMAINING_VOTERS_TIMEOUT));
        if wait.metrics(is_confirmed, "the remaining voters respond").await.is_err() {
            return Err(ChangeError::NoMajorityLeft);
        }
        Ok(())
    }

    async fn change_membership(&self, change: MembershipChange) -> Result<(), ChangeError> {
        let members = match change {
            MembershipChange::AddLearner(id, _) if !self.can_add(id) => {
                return Err(ChangeError::TooManyServers);
            }
            MembershipChange::AddLearner(id, peer) => ChangeMembers::AddNodes([(id, peer)].into()),
            MembershipChange::Promote(ids) => {
                self.wait_until_admitted(&ids).await?;
                ChangeMembers::AddVoterIds(ids)
            }
            MembershipChange::Remove(ids) => {
                if ids.iter().any(|id| self.is_voter(*id)) {
                    self.confirm_majority_without(&ids).await?;
                    self.demote(&ids).await?;
                }
                ChangeMembers::RemoveNodes(ids)
            }
            MembershipChange::Update(id, peer) => ChangeMembers::SetNodes([(id, peer)].into()),
            // This is an empty change, which only makes openraft leave joint consensus.
            MembershipChange::LeaveJoint => ChangeMembers::AddVoterIds(BTreeSet::new()),
        };
        self.commit_change(members).await?;
        Ok(())
    }

    /// Turns the voters in `ids` into learners, and waits briefly until the responsive ones have
    /// the entry that demotes them.
    ///
    /// A server that is leaving waits until it sees that it has lost its vote. It can see that only
    /// from this entry, because a server never receives the entry that removes it.
    async fn demote(&self, ids: &BTreeSet<ServerId>) -> Result<(), ChangeError> {
        let entry = self.commit_change(ChangeMembers::RemoveVoters(ids.clone())).await?;

        let mut responding = self.contacts();
        responding.retain(|id, contact| ids.contains(id) && contact.responsive);
        let have_entry = |metrics: &RaftMetrics<Types>| {
            let mut servers = metrics.replication.iter().flatten();
            servers.all(|(id, matched)| !responding.contains_key(id) || *matched >= Some(entry))
        };
        let wait = self.openraft.wait(Some(self.timers.max_silence));
        drop(wait.metrics(have_entry, "the former voters have the entry").await);
        Ok(())
    }

    /// Makes the change and waits until it is committed. Returns the id of the change's last entry.
    async fn commit_change(
        &self,
        members: ChangeMembers<ServerId, Peer>,
    ) -> Result<LogId, ChangeError> {
        // A server that loses its vote stays a learner.
        let retain_as_learner = true;
        let change = self.openraft.change_membership(members, retain_as_learner);
        match timeout(CHANGE_TIMEOUT, change).await {
            Ok(Ok(response)) => Ok(response.log_id),
            Ok(Err(error)) => Err(to_change_error(error)),
            Err(_) => Err(ChangeError::Timeout(CHANGE_TIMEOUT)),
        }
    }

    /// Transfers leadership to another voter if this server is the leader. Returns whether this
    /// server is no longer the leader.
    pub(crate) async fn try_handover(&self) -> bool {
        self.transfer_leadership(None).await
    }

    /// Retries the transfer of leadership until another server is the leader, however long that
    /// takes.
    async fn retry_handover(&self) {
        let mut status = self.status.subscribe();
        loop {
            // The wait cannot fail, because `self` owns the sender.
            drop(status.wait_for(|status| status.leader.is_some()).await);
            let leader = status.borrow().leader;
            if leader.is_some_and(|leader| leader != self.id) {
                return;
            }
            // A transfer can fail: its request can be lost, or this server can win the election
            // that follows.
            match timeout(self.timers.max_silence, self.hand_over(None)).await {
                Ok(true) => return,
                Ok(false) => sleep(self.timers.heartbeat).await,
                // The timeout has already served as the pause before the next attempt.
                Err(_) => {}
            }
        }
    }

    /// Like [`Core::try_handover`], but only to `target`, if that is given.
    pub(crate) async fn transfer_leadership(&self, target: Option<ServerId>) -> bool {
        if !self.status.borrow().is_leader() {
            return true;
        }
        self.hand_over(target).await
    }

    /// Like [`Core::transfer_leadership`], but also acts if the published status does not show this
    /// server as the leader, as when its lease has lapsed or it is stuck.
    pub(super) async fn hand_over(&self, target: Option<ServerId>) -> bool {
        let is_eligible = |id| target.is_none_or(|target| target == id);
        let Some(successor) = self.choose_successor(is_eligible) else {
            return false;
        };
        let requested = self.openraft.trigger().transfer_leader(successor).await;
        // An error means that openraft has stopped, so this server is no longer the leader.
        if requested.is_err() {
            return true;
        }

        let mut status = self.status.subscribe();
        // Wait until another server is known to be the leader. Having no leader may only mean that
        // an election is in progress.
        let transferred =
            status.wait_for(|status| status.leader.is_some_and(|leader| leader != self.id));
        matches!(timeout(STEP_DOWN_TIMEOUT, transferred).await, Ok(Ok(_)))
    }

    /// Returns the most up-to-date voter that is responding, and that `is_eligible`.
    pub(super) fn choose_successor(
        &self,
        is_eligible: impl Fn(ServerId) -> bool,
    ) -> Option<ServerId> {
        let contacts = self.contacts();
        let status = Arc::clone(&self.status.borrow());

        let mut candidates = Vec::new();
        for server in &status.servers {
            if server.voter
                && is_eligible(server.id)
                && let Some(contact) = contacts.get(&server.id)
                && contact.responsive
                && let Some(matched) = contact.matched
            {
                candidates.push((matched, server.id));
            }
        }
        // Tuples compare by their first field, so this picks the highest replicated index.
        let (_, successor) = candidates.into_iter().max()?;
        Some(successor)
    }
}

fn change_failed(error: impl std::fmt::Display) -> ChangeError {
    ChangeError::Failed(error.to_string())
}

fn to_change_error(error: RaftError<Types, ClientWriteError<Types>>) -> ChangeError {
    match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(_)) => ChangeError::NotLeader,
        RaftError::APIError(ClientWriteError::ChangeMembershipError(
            ChangeMembershipError::InProgress(_),
        )) => ChangeError::InProgress,
        error => change_failed(error),
    }
}
