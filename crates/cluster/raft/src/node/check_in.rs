//! Finds out whether the followers can call the leader.
//!
//! Heartbeats use connections that the leader has opened, so they succeed even if a firewall drops
//! everything that is sent to its port. The followers could then forward no write, and would never
//! start an election. So each follower checks in with the leader once a second, and a leader that a
//! majority cannot call hands over.

use std::collections::BTreeSet;
use std::time::Duration;

use itertools::Itertools as _;
use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::time::{MissedTickBehavior, timeout};

use herald_types::Index;

use crate::core::Core;
use crate::problem::{Problem, ProblemKind};
use crate::types::ServerId;

/// The interval between check-ins, and their timeout.
const INTERVAL: Duration = Duration::from_secs(1);

/// Spawns the task. It runs on openraft's thread and ends with it.
pub(super) fn start(core: &Core) {
    drop(tokio::runtime::Handle::current().spawn(run(core.clone())));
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

/// Returns the servers that respond to this server as their leader, and know its address.
fn expected_callers(core: &Core) -> BTreeSet<ServerId> {
    let membership_id = *core.openraft.metrics().borrow_watched().membership_config.log_id();
    let membership_index = membership_id.map(|id| Index(id.index));
    let contacts = core.contacts().into_iter();
    contacts
        .filter(|(_, contact)| contact.responsive && contact.matched >= membership_index)
        .map(|(id, _)| id)
        .collect()
}

async fn handle_blocked(core: &Core, blocked: &BTreeSet<ServerId>) {
    let servers = core.status.borrow().servers.clone();
    let blocked = || servers.iter().filter(|server| blocked.contains(&server.id));
    let names = blocked().map(|server| &server.peer.name).join(", ");
    core.problems.report(Problem::CannotBeCalled(names));
    // Fewer could not elect a successor, since their requests for votes do not arrive here either.
    let voters = servers.iter().filter(|server| server.voter).count();
    if blocked().filter(|server| server.voter).count() > voters / 2 {
        tracing::warn!(
            "a majority of the servers cannot call this one: handing over the leadership"
        );
        core.try_handover().await;
    }
}

/// Calls the leader, if this server follows one.
async fn check_in(core: &Core) {
    let (leader, address) = {
        let metrics = core.openraft.metrics();
        let metrics = metrics.borrow_watched();
        let Some(leader) = metrics.current_leader.filter(|leader| *leader != core.id) else {
            return;
        };
        let Some(peer) = metrics.membership_config.get_node(&leader) else {
            return;
        };
        (leader, peer.address)
    };
    // It is the leader that notices a failure, and reports it.
    drop(timeout(INTERVAL, core.peer_client.check_in(leader, address)).await);
}
