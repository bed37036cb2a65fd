//! Watches openraft, and publishes the status and the metrics.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::Fatal;
use openraft::{Instant as _, RaftMetrics, ServerState};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use tokio::sync::watch;
use tracing::Dispatch;
use tracing::instrument::WithSubscriber as _;

use herald_runtime::clock;
use herald_runtime::metrics::Metrics;
use herald_types::Index;

use super::loss::LossDetector;
use crate::core::Core;
use crate::log_store::{LogStatus, LogStore};
use crate::problem::Problem;
use crate::state_machine::ApplyProgress;
use crate::status::{Role, Server, Status};
use crate::types::Types;

/// How long a large log must be nearly idle before it is emptied.
const IDLE_TIME: Duration = Duration::from_secs(5);
/// How long the snapshot for that may take.
const SNAPSHOT_WAIT: Duration = Duration::from_secs(60);

/// Spawns the tasks that publish the status, compact the log, and step down on a full disk. They
/// run on openraft's thread and end with it.
pub(super) fn start(core: &Core, progress: ApplyProgress, log: &LogStore, metrics: &Metrics) {
    register_gauges(&core.status, metrics);
    let log_status = core.log_status.clone();
    metrics.register_gauge_fn(
        "raft_log_full",
        "1 while the Raft log cannot be written because the disk is full, else 0",
        move || f64::from(u8::from(*log_status.borrow() == LogStatus::DiskFull)),
    );
    let help = "Times that this server has learned of a new leader";
    let leader_changes = metrics.register("raft_leader_changes", help, Counter::default());
    let mut observer = Observer {
        core: core.clone(),
        loss: LossDetector::new(core.timers),
        leader_changes,
        started: metrics.register(
            "raft_elections_started",
            "Times that this server has become a candidate",
            Counter::default(),
        ),
        won: metrics.register(
            "raft_elections_won",
            "Times that this server has become the leader",
            Counter::default(),
        ),
        role: (ServerState::Learner, 0),
        quorum_contact: metrics.register(
            "raft_quorum_contact_seconds",
            "Time since a majority last responded to this server, sampled while it is the leader",
            Histogram::new(exponential_buckets(0.012_5, 2.0, 8)),
        ),
    };
    // Publish once now, so that the status is valid as soon as this function returns.
    observer.refresh();
    let handle = tokio::runtime::Handle::current();
    drop(handle.spawn(observer.run()));
    let end_segment = log.end_segment_fn();
    drop(handle.spawn(compact_by_size(core.clone(), progress, end_segment)));
    drop(handle.spawn(step_down_while_disk_full(core.clone())));
}

/// Transfers leadership to another server while the disk is full.
async fn step_down_while_disk_full(core: Core) {
    let mut log_status = core.log_status.clone();
    // The loop ends when the log drops its sender.
    while { log_status.wait_for(|status| *status == LogStatus::DiskFull).await }.is_ok() {
        core.try_handover().await;
        // The transfer may have failed, or this server may be elected again, so keep checking.
        tokio::time::sleep(core.timers.max_silence).await;
    }
}

/// Triggers snapshots and log purges based on the number of bytes applied. openraft itself triggers
/// them only based on the number of entries. Also empties a large log once it is idle.
async fn compact_by_size(core: Core, progress: ApplyProgress, end_segment: impl Fn()) {
    let raft = &core.openraft;
    loop {
        let (total, checked) =
            (progress.applied_bytes().total_if_large(), progress.compaction_check.notified());
        if let Some(total) = total {
            let has_waited = tokio::time::timeout(IDLE_TIME, checked).await.is_err();
            let idle_index =
                has_waited.then(|| progress.applied_bytes().take_idle_index(total)).flatten();
            if let Some(index) = idle_index {
                // Otherwise one small write after the snapshot would keep the whole last segment.
                end_segment();
                purge_all(&core, index).await;
            }
        } else {
            checked.await;
        }
        // A trigger fails only once openraft has stopped.
        if progress.applied_bytes().is_snapshot_due() && raft.trigger().snapshot().await.is_err() {
            return;
        }
        // openraft does not purge entries that no snapshot covers, even if asked to.
        let purge_to = progress.applied_bytes().purge_index();
        if let Some(index) = purge_to
            && raft.trigger().purge_log(index.0).await.is_err()
        {
            return;
        }
    }
}

/// Takes a snapshot, and then purges the log up to it, which is at least up to `index`. Otherwise the
/// entries that the log retains would occupy the disk for as long as the cluster is quiet.
async fn purge_all(core: &Core, index: Index) {
    let raft = &core.openraft;
    // After any failure, the usual compaction purges these entries later.
    drop(raft.trigger().snapshot().await);
    let wait = raft.wait(Some(SNAPSHOT_WAIT));
    let metrics =
        wait.metrics(|it| it.snapshot.as_ref().is_some_and(|it| it.index() >= index.0), "snapshot");
    if let Some(snapshot) = metrics.await.ok().and_then(|it| it.snapshot) {
        drop(raft.trigger().purge_log(snapshot.index()).await);
    }
}

#[expect(clippy::cast_precision_loss, reason = "metrics are floats")]
fn register_gauges(status: &watch::Sender<Arc<Status>>, metrics: &Metrics) {
    let register_gauge = |name, help, read: fn(&Status) -> u64| {
        let status = status.subscribe();
        metrics.register_gauge_fn(name, help, move || read(&status.borrow()) as f64);
    };
    let help = "Current Raft term";
    register_gauge("raft_term", help, |status| status.term);
    let help = "Index of the last log entry";
    register_gauge("raft_last_log_index", help, |status| status.last_log.0);
    let help = "Index of the last committed entry";
    register_gauge("raft_commit_index", help, |status| status.committed.0);
    let help = "Index of the last applied entry";
    register_gauge("raft_applied_index", help, |status| status.applied.0);
    let help = "1 while this server is the leader, else 0";
    register_gauge("raft_is_leader", help, |status| u64::from(status.is_leader()));
    let help = "1 if Raft has stopped on this server, which then serves only reads, else 0";
    register_gauge("raft_stopped", help, |status| u64::from(status.role == Role::Stopped));
}

struct Observer {
    core: Core,
    loss: LossDetector,
    leader_changes: Counter,
    started: Counter,
    won: Counter,
    /// The last state and term.
    role: (ServerState, u64),
    quorum_contact: Histogram,
}

impl Observer {
    /// Publishes the status until openraft stops.
    async fn run(mut self) {
        let mut all_metrics = self.core.openraft.metrics();
        let mut state_changes = self.core.openraft.server_metrics();
        let mut applied = self.core.applied.subscribe();
        loop {
            // Log indexes and contact times are polled once per heartbeat interval, but three
            // things are published immediately: a new leader, the confirmation of this server's
            // leadership by a quorum, and the first applied entry, which reads wait for. To see the
            // confirmation, an unconfirmed leader refreshes at every change of the metrics.
            let is_unconfirmed = self.refresh();
            let nothing_applied = self.core.status.borrow().applied == Index::ZERO;
            let tick = tokio::time::sleep(self.core.timers.heartbeat);
            let ended = tokio::select! {
                changed = state_changes.changed() => changed.is_err(),
                changed = all_metrics.changed(), if is_unconfirmed => changed.is_err(),
                _ = applied.changed(), if nothing_applied => false,
                () = tick => false,
            };
            if ended || self.core.status.borrow().role == Role::Stopped {
                break;
            }
        }
        self.report_stop_reason().await;
        // openraft publishes nothing more, so notify subscribers explicitly that it has stopped.
        let mut status = Status::clone(&self.core.status.borrow());
        status.role = Role::Stopped;
        (status.leader, status.leader_address) = (None, None);
        self.publish(status);
    }

    /// Reports why openraft stopped, unless the stop was requested.
    async fn report_stop_reason(&self) {
        // openraft's metrics no longer update, but any request to it fails with the cause. Logging
        // is disabled for the request, since openraft would log the failure as a separate error.
        let probe = self.core.openraft.is_initialized();
        let Err(cause) = probe.with_subscriber(Dispatch::none()).await else {
            return;
        };
        if cause != Fatal::Stopped {
            self.core.problems.report(Problem::Stopped(cause.to_string()));
        }
    }

    /// Publishes openraft's current state. Returns whether this server is a leader that no quorum
    /// has confirmed.
    fn refresh(&mut self) -> bool {
        let metrics = self.core.openraft.metrics().borrow_watched().clone();
        let status = self.build_status(&metrics);
        if let (ServerState::Leader, Some(heard)) = (metrics.state, status.last_heard) {
            self.quorum_contact
                .observe(clock::now().saturating_duration_since(heard).as_secs_f64());
        }
        let role = (metrics.state, status.term);
        match (std::mem::replace(&mut self.role, role) != role, metrics.state) {
            (true, ServerState::Candidate) => drop(self.started.inc()),
            (true, ServerState::Leader) => drop(self.won.inc()),
            _ => {}
        }
        let unconfirmed = metrics.state == ServerState::Leader && !status.is_leader();
        self.publish(status);
        unconfirmed
    }

    fn build_status(&self, metrics: &RaftMetrics<Types>) -> Status {
        let membership = metrics.membership_config.membership();
        let servers = Server::from_membership(membership);
        let now = clock::now();
        // openraft has its own instant type, so convert through the elapsed time.
        let since_quorum_ack = metrics.last_quorum_acked.map(|acked| acked.elapsed());
        let quorum_acked_at = since_quorum_ack.and_then(|ago| now.checked_sub(ago));
        let is_single = membership.voter_ids().eq([self.core.id]);
        let last_heard = match metrics.state {
            // A single voter is its own majority, and gets no acknowledgements.
            ServerState::Leader if is_single => Some(now),
            ServerState::Leader => quorum_acked_at,
            _ => *self.core.last_heard.lock(),
        };
        let heard_within = |limit: Duration| last_heard.is_some_and(|then| now < then + limit);
        let (role, leader) = match metrics.state {
            _ if metrics.running_state.is_err() => (Role::Stopped, None),
            ServerState::Leader if heard_within(self.core.timers.lease) => {
                (Role::Leader, Some(self.core.id))
            }
            // The lease has expired, so another leader may have been elected.
            ServerState::Leader => (Role::Follower, None),
            state => {
                let leader = metrics.current_leader;
                // openraft remembers a leader until the next term, however long it has been silent.
                let leader = leader.filter(|_| heard_within(self.core.timers.max_silence));
                // Before bootstrap, openraft calls every server a learner.
                let is_learner = state == ServerState::Learner && !servers.is_empty();
                let role = if is_learner { Role::Learner } else { Role::Follower };
                (role, leader.filter(|leader| *leader != self.core.id))
            }
        };
        // Use the leader's address from the Raft log, not the unverified one from gossip, since
        // writes and the secret cluster id are sent there.
        let leader_peer = leader.and_then(|leader| membership.get_node(&leader));
        let address = leader_peer.map(|peer| peer.address);
        let index = |id: Option<u64>| Index(id.unwrap_or(0));
        let local_commit = metrics.local_committed.map(|id| id.index);
        let cluster_commit = metrics.cluster_committed.map(|id| id.index);
        Status {
            role,
            term: metrics.current_term,
            leader,
            leader_address: address,
            // `publish` sets this field.
            leader_lost: false,
            last_heard,
            servers,
            log_incomplete: !self.core.vote_guard.is_complete(),
            joint_consensus: membership.get_joint_config().len() > 1,
            last_log: index(metrics.last_log_index),
            committed: index(local_commit.max(cluster_commit)),
            applied: *self.core.applied.borrow(),
        }
    }

    /// Publishes the status. Subscribers are not woken if only log indexes or the contact time have
    /// changed, unless the first entry has just been applied.
    fn publish(&mut self, mut status: Status) {
        status.leader_lost = self.loss.update(&status, clock::now());
        self.core.status.send_if_modified(|published| {
            // Leaders and followers measure the time of the last contact differently. A server that
            // has just changed role has no new measurement yet, so keep the previous one.
            status.last_heard = status.last_heard.max(published.last_heard);
            if let Some(since) = *self.core.stuck_since.borrow() {
                status.mark_stuck(since);
            }
            if status.leader != published.leader {
                self.log_leader(&status);
            }
            let is_unchanged = status.role == published.role
                && status.term == published.term
                && status.leader == published.leader
                && status.leader_address == published.leader_address
                && status.leader_lost == published.leader_lost
                && status.servers == published.servers
                && status.joint_consensus == published.joint_consensus
                && status.log_incomplete == published.log_incomplete
                && (status.applied == Index::ZERO) == (published.applied == Index::ZERO);
            // Always store it, so that readers see fresh indexes even without a notification.
            *published = Arc::new(status);
            !is_unchanged
        });
    }

    /// Logs a change of leader. Elections are rare, and are the first thing that an operator looks
    /// for after writes have failed.
    fn log_leader(&self, status: &Status) {
        let term = status.term;
        let Some(leader) = status.leader else {
            // Do not warn if Raft has stopped, which `report_stop_reason` logs. Do not warn either if
            // this server is leaving the cluster, because it is then expected to hear from no
            // leader.
            if status.role != Role::Stopped && !self.core.leaving.load(Ordering::Relaxed) {
                tracing::warn!("no leader in term {term}: writes fail, DNS is still served");
            }
            return;
        };
        self.leader_changes.inc();
        let leader_entry = status.servers.iter().find(|server| server.id == leader);
        // A new server hears from the leader before it learns the servers' names.
        let name =
            leader_entry.map_or_else(|| leader.to_string(), |server| server.peer.name.clone());
        tracing::info!("server {name} is the leader, term {term}");
    }
}
