//! Finds out whether the followers can call the leader.
//!
//! Heartbeats use connections that the leader has opened, so they succeed even if a firewall drops
//! everything that is sent to its port. The followers could then forward no write, and would never
//! start an election. So each follower checks in with the leader once a second, with a request on a
//! connection that the follower has opened. If a majority cannot call the leader, the leader hands
//! over its leadership.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use itertools::Itertools as _;
use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::time::{MissedTickBehavior, timeout};

use herald_runtime::task::named;
use herald_types::Index;

use crate::core::Core;
use crate::problem::{Problem, ProblemKind};
use crate::types::ServerId;

/// The interval between check-ins, and their timeout.
const INTERVAL: Duration = Duration::from_secs(1);

/// Spawns the task. It runs on openraft's thread and ends with it.
pub(super) fn start(core: &Core) {
    drop(tokio::runtime::Handle::current().spawn(named("raft-check-in", run(core.clone()))));
}

async fn run(core: Core) {
    let mut ticks = tokio::time::interval(INTERVAL);
    // After a pause of this process, a burst of ticks would count as missed check-ins.
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let blocked = core.callers.count_interval(&expected_callers(&core));
        if blocked.is_empty() {
            core.problems.resolve(ProblemKind::CannotBeCalled);
        } else {
            handle_blocked(&core, &blocked).await;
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

/// Reports the servers that cannot call this one, and hands over if they are a majority.
async fn handle_blocked(core: &Core, blocked: &BTreeSet<ServerId>) {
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
