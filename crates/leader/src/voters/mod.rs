//! Autopilot: on the leader, keeps the Raft membership in line with the servers in gossip.
//!
//! `plan` decides without I/O; `records` holds the leader's own observations. Changes are made one
//! at a time. A new server starts as a learner, and is promoted once it has kept up and its vote
//! raises the cluster's fault tolerance. A server that has left is removed, and a dead one if that
//! lowers the quorum. So a restart never costs a vote in a cluster of three or five without a
//! spare.
//!
//! **Invariant**: servers that are not herald, or belong to another datacenter, are never touched.

mod plan;
mod records;

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use herald_base::clock;
use herald_raft::{Change, Raft, Status};

use self::plan::plan;
use self::records::{CallHistory, History};
use super::duty::Duty;
use super::members::changed;
use super::{Members, OwnServer};

/// Interval between evaluations while the passing of time may change the decision.
const LOOK_SOON: Duration = Duration::from_millis(500);
/// Interval between evaluations otherwise.
const LOOK: Duration = Duration::from_secs(10);
/// Minimum interval between two changes.
const PACE: Duration = Duration::from_millis(100);
/// Maximum backoff after a failed change. The backoff starts at [`PACE`].
const RETRY_MAX: Duration = Duration::from_secs(5);
/// Timeout for committing a change.
const CHANGE: Duration = Duration::from_secs(10);
/// Maximum rejections logged per minute, since any member can invent many names.
const REFUSALS_MAX: usize = 10;
/// Interval at which a rejection that still applies is logged again.
const REMIND: Duration = Duration::from_secs(600);

/// The duty that adds, promotes and removes servers.
pub(super) struct Voters<M> {
    pub(super) own: OwnServer,
    pub(super) members: M,
    pub(super) raft: Raft,
}

impl<M: Members> Duty for Voters<M> {
    async fn lead(&mut self) {
        let Self { own, members, raft } = &*self;
        let mut changes = members.members_changed();
        let (mut history, mut called) = (History::default(), CallHistory::default());
        let (mut refusals, mut retry) = (Refusals::default(), PACE);
        loop {
            changes.borrow_and_update();
            let status = raft.status();
            let Status {
                servers, last_log, ..
            } = &*status;
            if status.unsettled {
                let why = "the change that another leader had begun is finished";
                carry_out(raft, Change::Settle, why).await;
                tokio::time::sleep(PACE).await;
                continue;
            }
            let now = clock::now();
            let ids = servers.iter().map(|server| server.id);
            let records = history.update(ids, &raft.contacts(), *last_log, now);
            let calls = called.answers(now);
            let plan = plan(own, &members.members(), servers, &records, &calls);
            refusals.log(plan.refused, now);
            if let Some((change, why)) = plan.change {
                let done = carry_out(raft, change, &why).await;
                retry = if done {
                    PACE
                } else {
                    (retry * 2).min(RETRY_MAX)
                };
                tokio::time::sleep(retry).await;
                continue;
            }
            if !plan.calls.is_empty() {
                called.call(raft, plan.calls).await;
                tokio::time::sleep(PACE).await;
                continue;
            }
            let look = if plan.soon { LOOK_SOON } else { LOOK };
            tokio::time::sleep(PACE).await;
            tokio::select! {
                () = tokio::time::sleep(look) => {}
                () = changed(&mut changes) => {}
            }
        }
    }
}

/// Rate-limits the logging of rejected membership changes.
#[derive(Debug, Default)]
struct Refusals {
    told: BTreeMap<String, Instant>,
    /// The start of the current one-minute window, and the number of rejections in it.
    logged: Option<(Instant, usize)>,
}

impl Refusals {
    /// Logs the rejections that are new, and returns how many were logged.
    fn log(&mut self, refused: Vec<String>, now: Instant) -> usize {
        self.told.retain(|_, told| now < *told + REMIND);
        let before = self.told.len();
        for text in refused {
            if self.told.contains_key(&text) {
                continue;
            }
            match self.count(now) {
                1..=REFUSALS_MAX => {
                    tracing::warn!("servers: {text}");
                    self.told.insert(text, now);
                }
                count if count == REFUSALS_MAX + 1 => {
                    tracing::warn!("servers: more were rejected; they will be logged next minute");
                }
                _ => {}
            }
        }
        self.told.len() - before
    }

    /// Counts a rejection, and returns its number within the current minute.
    fn count(&mut self, now: Instant) -> usize {
        let minute = Duration::from_secs(60);
        let recent = self.logged.filter(|(from, _)| now < *from + minute);
        let (from, count) = recent.unwrap_or((now, 0));
        self.logged = Some((from, count + 1));
        count + 1
    }
}

/// Applies a membership change. Returns whether it was committed in time.
async fn carry_out(raft: &Raft, change: Change, why: &str) -> bool {
    match tokio::time::timeout(CHANGE, raft.change(change)).await {
        Ok(Ok(())) => {
            tracing::info!("servers: {why}");
            true
        }
        Ok(Err(error)) => {
            tracing::warn!("servers: a change failed and is tried again ({why}): {error}");
            false
        }
        Err(_) => {
            tracing::warn!("servers: not committed within {CHANGE:?} that {why}");
            false
        }
    }
}

#[cfg(test)]
mod tests;
