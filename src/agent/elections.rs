//! Elections, as the agents of a datacenter hear of them.
//!
//! The server that leads tells all of them by an event of the LAN pool. Each agent then compares what
//! it has registered with the catalog: the new leader's state may be another one than the old had.

use tokio::sync::broadcast::error::RecvError;

use herald_base::task::Tasks;
use herald_gossip::membership::NEW_LEADER_EVENT;
use herald_gossip::pool::Pool;
use herald_local::Local;
use herald_raft::Raft;

/// Tells the agents of the LAN pool of each election that this server wins.
pub(super) fn announce(lan: &Pool, raft: &Raft, tasks: &Tasks) {
    let (lan, raft) = (lan.clone(), raft.clone());
    tasks.spawn(async move {
        let mut status = raft.status_changed();
        let mut told = None;
        loop {
            let won = status.wait_for(|status| status.leads() && told != Some(status.term));
            match won.await {
                Ok(status) => told = Some(status.term),
                Err(_) => return,
            }
            let payload = lan.name().as_bytes();
            if let Err(error) = lan.fire(NEW_LEADER_EVENT, payload, false).await {
                tracing::warn!(target: "herald::agent", "cannot tell others that this server leads: {error}");
            }
        }
    });
}

/// Has the catalog compared with what `local` has registered after each election.
pub(super) fn follow(lan: &Pool, local: &Local, tasks: &Tasks) {
    let (mut events, local) = (lan.events(), local.clone());
    tasks.spawn(async move {
        loop {
            match events.recv().await {
                Ok(event) if event.name != NEW_LEADER_EVENT => {}
                // Whatever was missed may have been such an event.
                Ok(_) | Err(RecvError::Lagged(_)) => local.servers_changed(),
                Err(RecvError::Closed) => return,
            }
        }
    });
}
