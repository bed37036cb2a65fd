//! Announces leader elections to the agents of a datacenter.
//!
//! A new leader fires an event in the LAN pool. Each agent then syncs its registrations with the
//! catalog, since the new leader's state may differ from the old one's.

use std::time::Duration;

use tokio::sync::broadcast::error::RecvError;

use herald_gossip::membership::NEW_LEADER_EVENT;
use herald_gossip::pool::Pool;
use herald_local::Local;
use herald_raft::Raft;
use herald_runtime::task::Tasks;
use herald_store::{Phase, Reader};

/// How often the announcement is repeated. A Consul agent syncs within 3 s of each announcement.
const REPEAT_INTERVAL: Duration = Duration::from_secs(4);

/// Announces each election that this server wins to the LAN pool.
pub(super) fn announce(lan: &Pool, raft: &Raft, tasks: &Tasks) {
    let lan = lan.clone();
    let raft = raft.clone();
    tasks.spawn_named("election-events", async move {
        let mut status = raft.subscribe_status();
        let mut announced_term = None;
        loop {
            // Compare terms, so that a re-election is announced even if the step-down was never
            // observed.
            let won =
                status.wait_for(|status| status.is_leader() && announced_term != Some(status.term));
            match won.await {
                Ok(status) => announced_term = Some(status.term),
                Err(_) => return,
            }
            fire_event(&lan).await;
        }
    });
}

/// Repeats the leader's announcement while a new cluster waits for its agents to register.
///
/// A Consul agent retries a failed sync only after 15 to 30 s. By then the servers would have
/// stopped waiting, and would answer that the agent's services do not exist.
pub(super) fn repeat_while_registering(lan: &Pool, raft: &Raft, reader: &Reader, tasks: &Tasks) {
    let lan = lan.clone();
    let raft = raft.clone();
    let mut phase = reader.subscribe_phase();
    tasks.spawn_named("election-repeats", async move {
        while phase.wait_for(|current| *current == Phase::Registering).await.is_ok() {
            tokio::time::sleep(REPEAT_INTERVAL).await;
            if *phase.borrow() == Phase::Registering && raft.status().is_leader() {
                fire_event(&lan).await;
            }
        }
    });
}

async fn fire_event(lan: &Pool) {
    let payload = lan.name().as_bytes();
    // Coalescing would merge this event with others of the same name.
    let coalesce = false;
    if let Err(error) = lan.fire_event(NEW_LEADER_EVENT, payload, coalesce).await {
        tracing::warn!("cannot announce the new leader: {error}");
    }
}

/// Triggers a sync of `local` with the catalog after each election.
pub(super) fn sync_on_election(lan: &Pool, local: &Local, tasks: &Tasks) {
    let mut events = lan.subscribe_events();
    let local = local.clone();
    tasks.spawn_named("election-sync", async move {
        loop {
            match events.recv().await {
                Ok(event) if event.name != NEW_LEADER_EVENT => {}
                // A missed event may have been an election.
                Ok(_) | Err(RecvError::Lagged(_)) => local.servers_changed(),
                Err(RecvError::Closed) => return,
            }
        }
    });
}
