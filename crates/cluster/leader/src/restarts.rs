//! Ends the grace period of a planned restart if the agent has not returned in time.
//!
//! **Invariant**: a new leader continues a grace period instead of starting it again. Whatever the
//! servers' wall clocks say, no leader waits longer than [`RESTART_GRACE`].

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::Instant;

use herald_raft::Raft;
use herald_runtime::clock;
use herald_store::Reader;
use herald_store::cluster::{Cluster, Operation, RESTART_GRACE, Restart};
use herald_types::Timestamp;

use super::duty::{Duty, MAX_OPERATIONS, RETRY_DELAY, propose};

/// The duty that ends overdue restarts.
pub(super) struct RestartExpiry {
    pub(super) reader: Reader,
    pub(super) raft: Raft,
}

impl Duty for RestartExpiry {
    const NAME: &'static str = "leader-restarts";

    async fn lead(&mut self) {
        let scope = Cluster::restarts_scope().into();
        let mut deadlines = BTreeMap::new();
        loop {
            // Subscribe before reading the state, or a change between the two would be missed.
            let mut watcher = self.reader.watch(&scope);
            deadlines = self.current_deadlines(&deadlines);
            let Some(earliest) = deadlines.values().min().copied() else {
                watcher.changed().await;
                continue;
            };
            tokio::select! {
                () = watcher.changed() => {}
                () = tokio::time::sleep_until(earliest) => self.end_overdue(&deadlines).await,
            }
        }
    }
}

impl RestartExpiry {
    /// Returns the deadline of each restart. A restart that is in `known` keeps its deadline, so
    /// that a later jump of the wall clock cannot move it.
    fn current_deadlines(&self, known: &BTreeMap<Restart, Instant>) -> BTreeMap<Restart, Instant> {
        let state = self.reader.state();
        let mut deadlines = BTreeMap::new();
        for restart in state.cluster.restarts() {
            let deadline = match known.get(restart) {
                Some(deadline) => *deadline,
                None => clock::now() + time_left(restart.until, clock::timestamp()),
            };
            deadlines.insert(restart.clone(), deadline);
        }
        deadlines
    }

    async fn end_overdue(&self, deadlines: &BTreeMap<Restart, Instant>) {
        let now = clock::now();
        let mut proposals = Vec::new();
        for (restart, deadline) in deadlines {
            if *deadline <= now && proposals.len() < MAX_OPERATIONS {
                proposals.push(self.end(restart));
            }
        }
        join_all(proposals).await;
    }

    async fn end(&self, restart: &Restart) {
        let operation = Operation::EndRestart(restart.clone());
        let is_committed = propose(&self.raft, operation.into()).await;
        if !is_committed {
            // The restart is still overdue, so `lead` retries as soon as this returns.
            tokio::time::sleep(RETRY_DELAY).await;
            return;
        }
        tracing::warn!(
            "the agent of node {} has not reported back from its restart within {RESTART_GRACE:?}",
            restart.node
        );
    }
}

/// Returns how much of a grace period is left. `until` comes from the clock of another server.
fn time_left(until: Timestamp, now: Timestamp) -> Duration {
    Duration::from_millis(until.0.saturating_sub(now.0)).min(RESTART_GRACE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grace_continues_and_a_wrong_clock_cannot_extend_it() {
        // Timestamps are in milliseconds.
        let until = Timestamp(100_000);
        assert_eq!(time_left(until, Timestamp(90_000)), Duration::from_secs(10));
        assert_eq!(time_left(until, Timestamp(200_000)), Duration::ZERO);
        assert_eq!(time_left(until, Timestamp(1)), RESTART_GRACE);
    }
}
