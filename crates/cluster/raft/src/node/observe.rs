//! Watches openraft, and publishes the status and the metrics. Also compacts the log by size, and
//! hands over the leadership while the disk is full.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::Fatal;
use openraft::{Instant as _, RaftMetrics, ServerState};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::Dispatch;
use tracing::instrument::WithSubscriber as _;

use herald_runtime::clock;
use herald_runtime::metrics::Metrics;
use herald_runtime::task::named;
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
/// Maximum wait for the snapshot that is taken before an idle log is emptied.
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

    let mut observer = Observer {
        core: core.clone(),
        loss: LossDetector::new(core.timers),
        leader_changes: metrics.register(
            "raft_leader_changes",
            "Times that this server has learned of a new leader",
            Counter::default(),
        ),
        elections_started: metrics.register(
            "raft_elections_started",
            "Times that this server has become a candidate",
            Counter::default(),
        ),
        elections_won: metrics.register(
            "raft_elections_won",
            "Times that this server has become the leader",
            Counter::default(),
        ),
        last_state: ServerState::Learner,
        last_term: 0,
        quorum_contact: metrics.register(
            "raft_quorum_contact_seconds",
            "Time since a majority last responded to this server, sampled while it is the leader",
            // From 12.5 ms to 1.6 s.
            Histogram::new(exponential_buckets(0.012_5, 2.0, 8)),
        ),
    };
    // Publish once now, so that the status is valid as soon as this function returns.
    observer.refresh();

    let handle = tokio::runtime::Handle::current();
    drop(handle.spawn(named("raft-status", observer.run())));
    let end_segment = log.end_segment_fn();
    let compacting = compact_by_size(core.clone(), progress, end_segment);
    drop(handle.spawn(named("raft-compaction", compacting)));
    drop(handle.spawn(named("raft-disk-full", step_down_while_disk_full(core.clone()))));
}

/// Transfers leadership to another server while the disk is full.
async fn step_down_while_disk_full(core: Core) {
    let mut log_status = core.log_status.clone();
    // The loop ends when the log drops its sender.
    while log_status.wait_for(|status| *status == LogStatus::DiskFull).await.is_ok() {
        core.try_handover().await;
        // The transfer may have failed, or this server may be elected again, so keep checking.
        tokio::time::sleep(core.timers.max_silence).await;
    }
}

/// Triggers snapshots and log purges based on the number of bytes applied. openraft itself triggers
/// them only based on the number of entries. Also empties a large log once it is idle.
///
/// `end_segment` makes the log write later entries to a new segment file.
async fn compact_by_size(core: Core, progress: ApplyProgress, end_segment: impl Fn()) {
    let raft = &core.openraft;
    loop {
        if let Some(index) = wait_for_check_or_idle_log(&progress).await {
            // Start a new segment. Otherwise a single small write after the snapshot would keep the
            // whole last segment from being deleted.
            end_segment();
            purge_all(&core, index).await;
        }

        let is_snapshot_due = progress.applied_bytes().is_snapshot_due();
        // A trigger fails only once openraft has stopped.
        if is_snapshot_due && raft.trigger().snapshot().await.is_err() {
            return;
        }

        // This need not wait for the snapshot: openraft never purges entries that no snapshot
        // covers, even if asked to.
        let purge_to = progress.applied_bytes().purge_index();
        if let Some(index) = purge_to
            && raft.trigger().purge_log(index.0).await.is_err()
        {
            return;
        }
    }
}

/// Waits for the next compaction check. If the log is large, waits for at most `IDLE_TIME`.
///
/// Returns the last applied index if the log is large and hardly anything was applied in that time,
/// so that the log should be emptied. Otherwise returns `None`.
async fn wait_for_check_or_idle_log(progress: &ApplyProgress) -> Option<Index> {
    let next_check = progress.compaction_check.notified();
    let total_if_large = progress.applied_bytes().total_if_large();
    let Some(total_bytes) = total_if_large else {
        next_check.await;
        return None;
    };
    if tokio::time::timeout(IDLE_TIME, next_check).await.is_ok() {
        return None;
    }
    progress.applied_bytes().take_idle_index(total_bytes)
}

/// Takes a snapshot that covers at least `index`, and then purges all entries that the snapshot
/// covers. The usual compaction retains some of those entries, and they would occupy the disk for
/// as long as the cluster is quiet.
async fn purge_all(core: &Core, index: Index) {
    let raft = &core.openraft;
    // After any failure, the usual compaction purges these entries later.
    drop(raft.trigger().snapshot().await);

    let covers_index = |metrics: &RaftMetrics<Types>| {
        metrics.snapshot.is_some_and(|snapshot| snapshot.index() >= index.0)
    };
    let wait = raft.wait(Some(SNAPSHOT_WAIT));
    let Ok(metrics) = wait.metrics(covers_index, "snapshot").await else {
        return;
    };
    if let Some(snapshot) = metrics.snapshot {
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

/// Derives the status and the election metrics from openraft's metrics.
struct Observer {
    core: Core,
    loss: LossDetector,
    leader_changes: Counter,
    elections_started: Counter,
    elections_won: Counter,
    /// openraft's state at the previous refresh.
    last_state: ServerState,
    /// The term at the previous refresh.
    last_term: u64,
    quorum_contact: Histogram,
}

impl Observer {
    /// Publishes the status until openraft stops.
    async fn run(mut self) {
        let mut all_metrics = self.core.openraft.metrics();
        let mut state_changes = self.core.openraft.server_metrics();
        let mut applied = self.core.applied.subscribe();
        loop {
            // Log indexes and contact times are polled once per heartbeat interval. Three events
            // are published immediately: a new leader (`state_changes`), the confirmation of this
            // server's leadership by a quorum (`all_metrics`), and the first applied entry
            // (`applied`), which reads wait for.
            let is_unconfirmed = self.refresh();
            let nothing_applied = self.core.status.borrow().applied == Index::ZERO;
            let tick = tokio::time::sleep(self.core.timers.heartbeat);
            let has_openraft_ended = tokio::select! {
                changed = state_changes.changed() => changed.is_err(),
                changed = all_metrics.changed(), if is_unconfirmed => changed.is_err(),
                _ = applied.changed(), if nothing_applied => false,
                () = tick => false,
            };
            if has_openraft_ended || self.core.status.borrow().role == Role::Stopped {
                break;
            }
            self.stop_if_log_has_failed().await;
        }

        self.report_stop_reason().await;
        // openraft publishes nothing more, so notify subscribers explicitly that it has stopped.
        let mut status = Status::clone(&self.core.status.borrow());
        status.role = Role::Stopped;
        status.leader = None;
        status.leader_address = None;
        self.publish(status);
    }

    /// openraft stops by itself only when one of its own writes fails. After the failure of another,
    /// such as that of the cluster id, a new server would never get to such a write.
    async fn stop_if_log_has_failed(&self) {
        let log_status = self.core.log_status.borrow().clone();
        if let LogStatus::Failed(reason) = log_status {
            self.core.stop(Problem::Stopped(reason.to_string())).await;
        }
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
        let is_elected = metrics.state == ServerState::Leader;
        if is_elected && let Some(heard) = status.last_heard {
            let since_heard = clock::now().saturating_duration_since(heard);
            self.quorum_contact.observe(since_heard.as_secs_f64());
        }
        self.count_elections(metrics.state, status.term);

        let is_unconfirmed = is_elected && !status.is_leader();
        self.publish(status);
        is_unconfirmed
    }

    /// Counts an election as started or won, if the state or the term is new.
    fn count_elections(&mut self, state: ServerState, term: u64) {
        if state == self.last_state && term == self.last_term {
            return;
        }
        self.last_state = state;
        self.last_term = term;
        if state == ServerState::Candidate {
            self.elections_started.inc();
        } else if state == ServerState::Leader {
            self.elections_won.inc();
        }
    }

    /// Returns the value for [`Status::last_heard`]: when this server last heard from the leader
    /// or, if it is the leader, from a majority.
    fn last_heard(&self, metrics: &RaftMetrics<Types>, now: Instant) -> Option<Instant> {
        if metrics.state != ServerState::Leader {
            return *self.core.last_heard.lock();
        }
        // A single voter is its own majority, and gets no acknowledgements.
        if metrics.membership_config.voter_ids().eq([self.core.id]) {
            return Some(now);
        }
        // openraft has its own instant type, so convert through the elapsed time.
        now.checked_sub(metrics.last_quorum_acked?.elapsed())
    }

    fn build_status(&self, metrics: &RaftMetrics<Types>) -> Status {
        let membership = metrics.membership_config.membership();
        let servers = Server::from_membership(membership);
        let now = clock::now();
        let last_heard = self.last_heard(metrics, now);
        let heard_within = |limit: Duration| last_heard.is_some_and(|then| now < then + limit);

        let role = match metrics.state {
            _ if metrics.running_state.is_err() => Role::Stopped,
            // A leader whose lease has expired counts as a follower, because another leader may
            // have been elected.
            ServerState::Leader if heard_within(self.core.timers.lease) => Role::Leader,
            // Before bootstrap, when there are no servers, openraft calls every server a learner.
            // Such a server counts as a follower.
            ServerState::Learner if !servers.is_empty() => Role::Learner,
            _ => Role::Follower,
        };

        // Name another server as the leader only if it was heard recently. openraft remembers a
        // leader until the next term, however long that leader has been silent.
        let is_following = role != Role::Stopped
            && metrics.state != ServerState::Leader
            && heard_within(self.core.timers.max_silence);
        let leader = if role == Role::Leader {
            Some(self.core.id)
        } else if is_following {
            metrics.current_leader.filter(|leader| *leader != self.core.id)
        } else {
            None
        };
        // Use the leader's address from the Raft log, not the unverified one from gossip, since
        // writes and the secret cluster id are sent there.
        let leader_peer = leader.and_then(|leader| membership.get_node(&leader));
        let leader_address = leader_peer.map(|peer| peer.address);

        let local_commit = metrics.local_committed.map(|id| id.index);
        let cluster_commit = metrics.cluster_committed.map(|id| id.index);
        Status {
            role,
            term: metrics.current_term,
            leader,
            leader_address,
            // `publish` sets this field.
            leader_lost: false,
            last_heard,
            servers,
            log_incomplete: !self.core.vote_guard.is_complete(),
            joint_consensus: membership.get_joint_config().len() > 1,
            last_log: Index(metrics.last_log_index.unwrap_or(0)),
            committed: Index(local_commit.max(cluster_commit).unwrap_or(0)),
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
                self.record_leader_change(&status);
            }
            if let Some(name) = new_leader_name(published, &status) {
                tracing::info!("server {name} is the leader, term {}", status.term);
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

    /// Counts a new leader, or logs that there is none. Elections are rare, and are the first thing
    /// that an operator looks for after writes have failed.
    fn record_leader_change(&self, status: &Status) {
        if status.leader.is_some() {
            self.leader_changes.inc();
            return;
        }
        // Do not warn if Raft has stopped, which `report_stop_reason` logs. Do not warn either if
        // this server is leaving the cluster, because it is then expected to hear from no leader.
        if status.role != Role::Stopped && !self.core.leaving.load(Ordering::Relaxed) {
            tracing::warn!("no leader in term {}: writes fail, DNS is still served", status.term);
        }
    }
}

/// Returns the leader's name if the leader is new, or its name has just become known. A new server
/// hears from the leader before it learns the servers' names.
fn new_leader_name<'a>(previous: &Status, current: &'a Status) -> Option<&'a str> {
    let leader = current.leader?;
    if previous.leader == Some(leader) && previous.servers.iter().any(|server| server.id == leader)
    {
        return None;
    }
    let server = current.servers.iter().find(|server| server.id == leader)?;
    Some(&server.peer.name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Peer, ServerId};

    #[test]
    fn leader_is_logged_once_its_name_is_known() {
        let peer = Peer { name: "s1".to_owned(), address: "10.0.0.1:8300".parse().unwrap() };
        let servers = vec![Server { id: ServerId(1), peer, voter: true }];
        let unnamed = Status { leader: Some(ServerId(1)), ..Status::default() };
        let named = Status { servers, ..unnamed.clone() };
        let leaderless = Status { leader: None, ..named.clone() };

        assert_eq!(new_leader_name(&Status::default(), &unnamed), None);
        assert_eq!(new_leader_name(&unnamed, &named), Some("s1"));
        assert_eq!(new_leader_name(&named, &named), None);
        assert_eq!(new_leader_name(&named, &leaderless), None);
        assert_eq!(new_leader_name(&leaderless, &named), Some("s1"));
    }
}
