//! Finds out whether the followers can call the leader.
//!
//! Heartbeats use connections that the leader has opened, so they succeed even if a firewall drops
//! everything that is sent to its port. The followers could then forward no write, and would never
//! start an election. So each follower checks in with the leader once a second, with a request on a
//! connection that the follower has opened. If a majority cannot call the leader, the leader hands
//! over its leadership.
//!
//! If only a minority cannot, the fault may be theirs. It may also be the leader's, if it refuses new
//! connections and the others still have old ones. So the leader hands over then too, but only once in
//! a long time, because its successor may find the same.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use itertools::Itertools as _;
use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::time::{Instant, MissedTickBehavior, timeout};

use herald_runtime::clock;
use herald_runtime::task::named;
use herald_types::Index;

use crate::core::Core;
use crate::problem::{Problem, ProblemKind};
use crate::types::ServerId;

/// The interval between check-ins, and their timeout.
const INTERVAL: Duration = Duration::from_secs(1);
/// How long a minority must have been blocked before the leader hands over.
const MINORITY_DELAY: Duration = Duration::from_secs(5);
/// The least time between two handovers of this server for a minority.
const MINORITY_BACKOFF: Duration = Duration::from_secs(3_600);

/// Decides when to hand over for a minority of blocked servers.
#[derive(Default)]
struct MinorityTimer {
    blocked_since: Option<Instant>,
    handed_over_at: Option<Instant>,
}

impl MinorityTimer {
    /// Records that a minority is blocked at `now`, and returns whether to hand over.
    fn is_due(&mut self, now: Instant) -> bool {
        let blocked_since = *self.blocked_since.get_or_insert(now);
        let is_backing_off = self.handed_over_at.is_some_and(|then| now < then + MINORITY_BACKOFF);
        now >= blocked_since + MINORITY_DELAY && !is_backing_off
    }
}

/// Spawns the task. It runs on openraft's thread and ends with it.
pub(super) fn start(core: &Core) {
    drop(tokio::runtime::Handle::current().spawn(named("raft-check-in", run(core.clone()))));
}

async fn run(core: Core) {
    let mut ticks = tokio::time::interval(INTERVAL);
    // After a pause of this process, a burst of ticks would count as missed check-ins.
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut minority = MinorityTimer::default();
    loop {
        ticks.tick().await;
        let blocked = core.callers.count_interval(&expected_callers(&core));
        if blocked.is_empty() {
            core.problems.resolve(ProblemKind::CannotBeCalled);
            minority.blocked_since = None;
        } else {
            handle_blocked(&core, &blocked, &mut minority).await;
        }
        check_in(&core).await;
    }
}

/// Returns the servers that should check in: those that respond to this server as their leader, and
/// know its address. A server knows that address once it has the latest membership entry.
fn expected_callers(core: &Core) -> BTreeSet<ServerId> {
    let membership_id = *core.openraft.metrics().borrow_watched().membership_config.log_id();
    let membership_index = membership_id.map(|id| Index(id.index));
    core.contacts()
        .into_iter()
        .filter(|(_, contact)| contact.responsive && contact.matched >= membership_index)
        .map(|(id, _)| id)
        .collect()
}

/// Reports the servers that cannot call this one, and hands over if that may help.
async fn handle_blocked(core: &Core, blocked: &BTreeSet<ServerId>, minority: &mut MinorityTimer) {
    let servers = core.status.borrow().servers.clone();
    let blocked_servers: Vec<_> =
        servers.iter().filter(|server| blocked.contains(&server.id)).collect();
    let names = blocked_servers.iter().map(|server| &server.peer.name).join(", ");
    core.problems.report(Problem::CannotBeCalled(names));

    let voters = servers.iter().filter(|server| server.voter).count();
    let blocked_voters = blocked_servers.iter().filter(|server| server.voter).count();
    // The blocked servers cannot get this server's vote, since their vote requests do not arrive
    // here either. So they can elect a successor only if they are a majority by themselves.
    if blocked_voters > voters / 2 {
        tracing::warn!(
            "a majority of the servers cannot call this one: handing over the leadership"
        );
        core.try_handover().await;
        return;
    }

    // Unlike a blocked voter, one that checks in can request votes.
    if minority.is_due(clock::now())
        && let Some(successor) = core.choose_successor(|id| !blocked.contains(&id))
    {
        tracing::warn!("not all servers can call this one: handing over the leadership");
        // A failed attempt counts too, because it also interrupts writes.
        minority.handed_over_at = Some(clock::now());
        core.hand_over(Some(successor)).await;
    }
}

/// Calls the leader, if this server follows one.
async fn check_in(core: &Core) {
    let Some((leader, address)) = remote_leader(core) else {
        return;
    };
    // Ignore a failure: the leader notices the missing check-ins, and reports them.
    drop(timeout(INTERVAL, core.peer_client.check_in(leader, address)).await);
}

/// Returns the id and address of the leader, unless that is unknown or is this server.
fn remote_leader(core: &Core) -> Option<(ServerId, SocketAddr)> {
    let metrics_watch = core.openraft.metrics();
    let metrics = metrics_watch.borrow_watched();
    let leader = metrics.current_leader?;
    if leader == core.id {
        return None;
    }
    let peer = metrics.membership_config.get_node(&leader)?;
    Some((leader, peer.address))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocked_minority_causes_one_handover_in_each_backoff() {
        let mut timer = MinorityTimer::default();
        let start = clock::now();
        assert!(!timer.is_due(start));
        let due = start + MINORITY_DELAY;
        assert!(timer.is_due(due));

        timer.handed_over_at = Some(due);

        assert!(!timer.is_due(due + MINORITY_BACKOFF / 2));
        assert!(timer.is_due(due + MINORITY_BACKOFF));
    }
}
