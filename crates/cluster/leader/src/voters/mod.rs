//! Autopilot: on the leader, keeps the Raft membership in line with the servers in gossip.
//!
//! The submodule `plan` decides without I/O, and `observations` tracks what the leader itself has
//! seen of each server. Changes are made one at a time. A new server starts as a learner (a
//! non-voter), and is promoted once it has kept up with the log and its vote raises the cluster's
//! fault tolerance. A server that has left is removed. A dead server is removed only if that lowers
//! the quorum. In a cluster of three or five servers with no spare server, a restart therefore
//! never removes a voter.
//!
//! **Invariant**: servers that do not run herald, or belong to another datacenter, are never
//! touched.

mod observations;
mod plan;

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use herald_raft::{MembershipChange, Raft};
use herald_runtime::clock;
use herald_runtime::retry::Backoff;
use herald_store::Reader;

use self::observations::{ContactHistory, ProbeCache};
use self::plan::{Decision, plan};
use super::duty::Duty;
use super::members::changed;
use super::{LocalServer, MemberSource};

/// Interval between evaluations while the decision may change without any gossip event, such as
/// when a timeout expires.
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between evaluations otherwise.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum interval between two changes.
const MIN_CHANGE_INTERVAL: Duration = Duration::from_millis(100);
/// The delays after failed changes.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(5));
/// Timeout for committing a change.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of rejections (membership changes that gossip calls for but that the leader
/// refuses) that are logged per minute. The limit is needed because any gossip member can announce
/// many servers with invented names.
const MAX_REJECTIONS_PER_MINUTE: usize = 10;
/// The window in which [`MAX_REJECTIONS_PER_MINUTE`] applies.
const REJECTION_WINDOW: Duration = Duration::from_secs(60);
/// Interval at which a rejection that still applies is logged again.
const REPEAT_INTERVAL: Duration = Duration::from_secs(600);

/// The duty (a task that runs only on the leader) that adds, promotes and removes servers.
pub(super) struct VoterReconciler<M> {
    pub(super) local: LocalServer,
    pub(super) members: M,
    pub(super) reader: Reader,
    pub(super) raft: Raft,
}

impl<M: MemberSource> Duty for VoterReconciler<M> {
    const NAME: &'static str = "leader-voters";

    async fn lead(&mut self) {
        let raft = &self.raft;
        let mut local = self.local.clone();
        let mut changes = self.members.members_changed();
        let mut history = ContactHistory::default();
        let mut probes = ProbeCache::default();
        let mut rejections = RejectionLog::default();
        let mut backoff = BACKOFF;
        loop {
            // Mark the current members as seen first, so that a change during this round triggers
            // another one.
            changes.borrow_and_update();
            let status = raft.status();
            let servers = &status.servers;
            // Raft allows no other change while it is in joint consensus (between two
            // configurations).
            if status.joint_consensus {
                let reason = "completing the membership change of a previous leader";
                apply_change(raft, MembershipChange::LeaveJoint, reason).await;
                tokio::time::sleep(MIN_CHANGE_INTERVAL).await;
                continue;
            }

            let now = clock::now();
            let ids = servers.iter().map(|server| server.id);
            let mut observations = history.update(ids, &raft.contacts(), status.last_log, now);
            for server in servers {
                if self.members.was_forced_out(server.peer.name.as_str()) {
                    observations.entry(server.id).or_default().is_forced_out = true;
                }
            }
            let probe_results = probes.fresh_results(now);
            let gossip = self.members.members();
            // The stored settings and the format can change at any time, so read them in every
            // round.
            self.reader.peek(|state| {
                local.autopilot = state.cluster.autopilot_or(&self.local.autopilot);
                local.format = state.cluster.format().cloned();
            });

            let plan = plan(&local, &gossip, servers, &observations, &probe_results);
            rejections.log(plan.rejected, now);
            if let Some(Decision { change, reason }) = plan.decision {
                if apply_change(raft, change, &reason).await {
                    backoff.reset();
                    tokio::time::sleep(MIN_CHANGE_INTERVAL).await;
                } else {
                    tokio::time::sleep(backoff.next_delay()).await;
                }
                // Plan again from the new membership, so that only one change is in flight.
                continue;
            }
            // The plan needs to know which servers respond at these addresses.
            if !plan.probes.is_empty() {
                probes.probe(raft, plan.probes).await;
                tokio::time::sleep(MIN_CHANGE_INTERVAL).await;
                continue;
            }

            let interval = if plan.recheck_soon { FAST_POLL_INTERVAL } else { POLL_INTERVAL };
            // Always wait the minimum, so that a burst of gossip is handled in one round.
            tokio::time::sleep(MIN_CHANGE_INTERVAL).await;
            tokio::select! {
                () = tokio::time::sleep(interval) => {}
                () = changed(&mut changes) => {}
            }
        }
    }
}

/// Rate-limits the logging of rejected membership changes.
#[derive(Debug, Default)]
struct RejectionLog {
    /// When each message was last logged.
    last_logged: BTreeMap<String, Instant>,
    /// The start of the current one-minute window.
    window_start: Option<Instant>,
    /// The number of rejections in that window.
    window_count: usize,
}

impl RejectionLog {
    /// Logs the rejections that are new, and returns how many were logged.
    fn log(&mut self, rejected: Vec<String>, now: Instant) -> usize {
        self.last_logged.retain(|_, logged_at| now < *logged_at + REPEAT_INTERVAL);
        let logged_before = self.last_logged.len();
        for text in rejected {
            if self.last_logged.contains_key(&text) {
                continue;
            }
            let count = self.count(now);
            if count <= MAX_REJECTIONS_PER_MINUTE {
                tracing::warn!("servers: {text}");
                self.last_logged.insert(text, now);
            } else if count == MAX_REJECTIONS_PER_MINUTE + 1 {
                // Announce the suppression once per window. Suppressed rejections are not added to
                // `last_logged`, so they are logged in a later window.
                tracing::warn!("servers: more were rejected; they will be logged next minute");
            }
        }
        self.last_logged.len() - logged_before
    }

    /// Counts a rejection, and returns its number within the current minute.
    fn count(&mut self, now: Instant) -> usize {
        if self.window_start.is_none_or(|start| start + REJECTION_WINDOW <= now) {
            self.window_start = Some(now);
            self.window_count = 0;
        }
        self.window_count += 1;
        self.window_count
    }
}

/// Applies a membership change. Returns whether it was committed in time.
async fn apply_change(raft: &Raft, change: MembershipChange, reason: &str) -> bool {
    let is_removal = matches!(change, MembershipChange::Remove(_));
    match tokio::time::timeout(CHANGE_TIMEOUT, raft.change_membership(change)).await {
        // Warn, because the smaller cluster may tolerate fewer failures than the operator expects.
        Ok(Ok(())) if is_removal => {
            tracing::warn!("servers: {reason}");
            true
        }
        Ok(Ok(())) => {
            tracing::info!("servers: {reason}");
            true
        }
        Ok(Err(error)) => {
            tracing::warn!("servers: membership change failed, retrying ({reason}): {error}");
            false
        }
        Err(_) => {
            tracing::warn!(
                "servers: membership change not committed within {CHANGE_TIMEOUT:?} ({reason})"
            );
            false
        }
    }
}

#[cfg(test)]
mod tests;
