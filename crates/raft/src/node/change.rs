//! Bootstraps the cluster, changes its membership, and transfers leadership.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::{ChangeMembers, Instant as _};
use tokio::time::timeout;

use herald_types::Index;

use super::Node;
use crate::core::Core;
use crate::types::{Contact, LogId, Peer, SERVERS_MAX, ServerId, Types};
use crate::{Change, ChangeError};

/// Maximum wait for a change to be committed.
const CHANGE: Duration = Duration::from_secs(10);
/// Maximum wait for another server to become the leader.
const STEP_DOWN: Duration = Duration::from_secs(5);

impl Node {
    /// Bootstraps the cluster. Must run on openraft's thread.
    pub(crate) async fn found(&self, servers: BTreeMap<ServerId, Peer>) -> Result<(), ChangeError> {
        let held = self.changing.try_lock();
        let _held = held.map_err(|_| ChangeError::UnderWay)?;
        let library = &self.core.library;
        if library.is_initialized().await.map_err(failed)? {
            let what = "this server already has a log, so it belongs to a cluster";
            return Err(failed(what));
        }
        if !servers.contains_key(&self.core.id) {
            let what = "this server is not among the servers that bootstrap the cluster";
            return Err(failed(what));
        }
        if servers.len() > SERVERS_MAX {
            return Err(too_many());
        }
        let alone = servers.len() == 1;
        // The cluster id must exist before any vote is requested, or other servers reject the
        // connection.
        if self.log.cluster().is_none() {
            self.set_cluster(rand::random()).await.map_err(failed)?;
        }
        self.core.begin();
        library.initialize(servers).await.map_err(failed)?;
        if alone {
            let mut status = self.core.status.subscribe();
            let leads = status.wait_for(|status| status.leads());
            let leads = timeout(CHANGE, leads).await;
            leads
                .map_err(|_| failed("this server is not the leader yet"))?
                .map_err(failed)?;
        }
        Ok(())
    }

    /// See [`super::super::Raft::change`]. Continues even if the caller is cancelled.
    pub(crate) async fn change(&self, change: Change) -> Result<(), ChangeError> {
        let held = Arc::clone(&self.changing).try_lock_owned();
        let held = held.map_err(|_| ChangeError::UnderWay)?;
        let core = self.core.clone();
        self.change_on_thread(async move {
            let _held = held;
            core.change(change).await
        })
        .await
    }

    /// Runs `work` on openraft's thread, where it continues even if the caller is cancelled and
    /// uses openraft's clock.
    pub(crate) async fn change_on_thread<T: Send + 'static>(
        &self,
        work: impl Future<Output = Result<T, ChangeError>> + Send + 'static,
    ) -> Result<T, ChangeError> {
        let done = self.on_thread(work).await;
        done.unwrap_or_else(|| Err(failed("this server is shutting down")))
    }

    /// Runs `work` on openraft's thread, using its clock. Returns `None` if that thread has exited.
    pub(crate) async fn on_thread<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Option<T> {
        self.runtime.spawn(work).await.ok()
    }
}

impl Core {
    /// Marks the log as complete and lets this server stand for election.
    pub(super) fn begin(&self) {
        self.recall.begin();
        self.library.runtime_config().elect(true);
    }

    /// See [`super::super::Raft::contacts`].
    pub(crate) fn contacts(&self) -> BTreeMap<ServerId, Contact> {
        let metrics = self.library.metrics();
        let metrics = metrics.borrow_watched();
        let others = metrics.replication.iter().flatten();
        let others = others.filter(|(id, _)| **id != self.id);
        let heartbeats = metrics.heartbeat.as_ref();
        let contact = |(id, matched): (&ServerId, &Option<LogId>)| {
            let answered = heartbeats.and_then(|all| all.get(id)?.as_ref());
            let silent = answered.map(|answered| answered.elapsed());
            let contact = Contact {
                answers: silent.is_some_and(|silent| silent < self.timers.silence),
                silent,
                // A server that was never reached has no match index, rather than index 0.
                matched: matched.as_ref().map(|matched| Index(matched.index)),
            };
            (*id, contact)
        };
        others.map(contact).collect()
    }

    /// Returns whether `id` is already a member, or there is capacity for another.
    fn has_room_for(&self, id: ServerId) -> bool {
        let metrics = self.library.metrics();
        let metrics = metrics.borrow_watched();
        let servers = metrics.membership_config.membership();
        servers.get_node(&id).is_some() || servers.nodes().count() < SERVERS_MAX
    }

    async fn change(&self, change: Change) -> Result<(), ChangeError> {
        let (members, retain) = match change {
            Change::AddLearner(id, _) if !self.has_room_for(id) => return Err(too_many()),
            Change::AddLearner(id, peer) => (ChangeMembers::AddNodes([(id, peer)].into()), true),
            Change::Promote(ids) => (ChangeMembers::AddVoterIds(ids), true),
            Change::Remove(ids) if ids.iter().any(|id| self.is_voter(*id)) => {
                (ChangeMembers::RemoveVoters(ids), false)
            }
            Change::Remove(ids) => (ChangeMembers::RemoveNodes(ids), true),
            Change::Update(id, peer) => (ChangeMembers::SetNodes([(id, peer)].into()), true),
            // An empty change, which only completes the one in progress.
            Change::Settle => (ChangeMembers::AddVoterIds(BTreeSet::new()), true),
        };
        let changed = timeout(CHANGE, self.library.change_membership(members, retain)).await;
        match changed {
            Err(_) => Err(failed(format!("not committed within {CHANGE:?}"))),
            Ok(changed) => changed.map(drop).map_err(refused),
        }
    }

    pub(crate) async fn step_down(&self) -> bool {
        if !self.status.borrow().leads() {
            return true;
        }
        let contacts = self.contacts();
        let status = Arc::clone(&self.status.borrow());
        let voters = status.servers.iter().filter(|server| server.voter);
        // Choose the most up-to-date voter that is responding.
        let others = voters.filter_map(|server| {
            let contact = contacts.get(&server.id).filter(|it| it.answers)?;
            Some((contact.matched?, server.id))
        });
        let Some((_, heir)) = others.max() else {
            return false;
        };
        let asked = self.library.trigger().transfer_leader(heir).await;
        if asked.is_err() {
            return true;
        }
        let mut status = self.status.subscribe();
        let moved = status.wait_for(|status| status.leader.is_some_and(|leader| leader != self.id));
        matches!(timeout(STEP_DOWN, moved).await, Ok(Ok(_)))
    }
}

fn too_many() -> ChangeError {
    failed(format!("a cluster has at most {SERVERS_MAX} servers"))
}

fn failed(error: impl std::fmt::Display) -> ChangeError {
    ChangeError::Failed(error.to_string())
}

fn refused(error: RaftError<Types, ClientWriteError<Types>>) -> ChangeError {
    match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(_)) => ChangeError::NotLeading,
        RaftError::APIError(ClientWriteError::ChangeMembershipError(
            ChangeMembershipError::InProgress(_),
        )) => ChangeError::UnderWay,
        error => failed(error),
    }
}
