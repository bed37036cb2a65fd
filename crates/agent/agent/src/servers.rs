//! Connects a server to its cluster: peer addresses for Raft, bootstrap, and the staleness of the
//! state that DNS serves.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use itertools::Itertools as _;

use herald_api::Api;
use herald_config::Config;
use herald_dns::Freshness;
use herald_gossip::membership::Membership;
use herald_gossip::pool::Pool;
use herald_gossip::tags;
use herald_leader::{self as leader, LocalServer};
use herald_operator::recovery;
use herald_raft::{AddressHints, Raft, RecoveryProof, Role, ServerId, Status};
use herald_runtime::clock;
use herald_runtime::task::Tasks;
use herald_store::{Phase, Reader};
use herald_types::MemberStatus;

use super::leave::RaftMembership;

/// How often DNS is told the time of the last contact with the leader. This interval is much
/// shorter than the age at which an answer counts as stale.
const FRESHNESS_INTERVAL: Duration = Duration::from_millis(200);
/// How often `track_supported_kinds` recomputes the newest allowed kind while no member changes.
const KIND_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long startup waits for a server that bootstraps alone to become the leader.
const LEADERSHIP_TIMEOUT: Duration = Duration::from_secs(2);

/// Resolves server IDs to their addresses in gossip.
struct GossipPeers(Pool);

impl AddressHints for GossipPeers {
    fn address(&self, id: ServerId) -> Option<SocketAddr> {
        let members = self.0.members();
        let matching: Vec<_> = members
            .iter()
            .filter_map(tags::Server::from_member)
            .filter(|server| server.id.map(ServerId::from) == Some(id))
            .collect();
        // A renamed machine has two members with the same ID; prefer the alive one.
        let alive = matching.iter().find(|server| server.status == MemberStatus::Alive);
        alive.or(matching.first()).map(|server| server.address)
    }
}

/// Returns the address resolver for Raft.
pub(super) fn peers(lan: &Pool) -> Arc<dyn AddressHints> {
    Arc::new(GossipPeers(lan.clone()))
}

/// Builds the local server's cluster settings.
fn local_server(config: &Config) -> LocalServer {
    let identity = &config.identity;
    let join = &config.gossip.lan.join;
    LocalServer {
        id: config.raft.id,
        peer: config.raft.peer.clone(),
        datacenter: identity.datacenter.clone(),
        bootstrap: identity.bootstrap || identity.development,
        bootstrap_expect: identity.bootstrap_expect,
        has_join_addresses: !join.start.is_empty() || !join.retry.is_empty(),
        autopilot: config.api.autopilot.clone(),
        // The leader fills this in from the replicated state.
        format: None,
    }
}

/// Starts cluster bootstrap and autopilot. If this server bootstraps alone, waits until it is the
/// leader, so that the components that start later find a leader.
pub(super) async fn start(
    config: &Config,
    lan: &Pool,
    reader: &Reader,
    raft: &Raft,
    tasks: &Tasks,
) {
    let local = local_server(config);
    // A server with join addresses first looks for an existing cluster. Startup does not wait for
    // that search.
    let bootstraps_alone =
        local.bootstrap && !local.has_join_addresses && !raft.status().is_initialized();
    leader::start_servers(local, lan.clone(), reader.clone(), raft, tasks);
    if bootstraps_alone {
        let mut status = raft.subscribe_status();
        let leads = status.wait_for(|status| status.is_leader());
        // After a timeout the server keeps trying. Until it succeeds, requests that need a leader
        // fail.
        drop(tokio::time::timeout(LEADERSHIP_TIMEOUT, leads).await);
    }
}

/// Restricts writes to the kinds of Raft log operation that every server of the datacenter can
/// apply. The kinds are numbered, and each server advertises in gossip the newest kind that it
/// knows.
pub(super) fn track_supported_kinds(lan: &Pool, raft: &Raft, api: &Api, tasks: &Tasks) {
    let mut changed = lan.members_changed();
    let lan = lan.clone();
    let raft = raft.clone();
    let api = api.clone();
    let update = move || {
        let kind = leader::newest_kind(api.datacenter(), &raft.status(), &lan.members());
        api.set_max_operation_kind(kind);
    };
    // Set the newest allowed kind before returning, so that it applies to the first client write.
    update();
    tasks.spawn_named("operation-kinds", async move {
        loop {
            // Poll for changes to the set of Raft servers. A subscription to the Raft status would
            // wake this task on every write.
            let wakeup = tokio::time::timeout(KIND_POLL_INTERVAL, changed.changed()).await;
            let has_pool_stopped = matches!(wakeup, Ok(Err(_)));
            if has_pool_stopped {
                return;
            }
            update();
        }
    });
}

/// Sets a gossip tag on this server if its Raft stops because of a failure. The server stays alive
/// in gossip, so other agents could not detect the failure otherwise. `tasks` must stop before
/// Raft's own tasks, or a normal shutdown would set the tag.
pub(super) fn announce_stop(membership: &Membership, raft: &Raft, tasks: &Tasks) {
    let membership = membership.clone();
    let mut status = raft.subscribe_status();
    tasks.spawn_named("raft-stop", async move {
        if status.wait_for(|status| status.role == Role::Stopped).await.is_err() {
            return;
        }
        announce(&membership, tags::RAFT_STOPPED, "1").await;
    });
}

/// Stops this server's Raft for good if the cluster has been recovered from `peers.json` without
/// it.
///
/// Each recovery leaves a *proof* that it has replaced the previous cluster. This server announces
/// its own cluster's proofs in a gossip tag, and checks the proofs that other members announce.
pub(super) fn watch_recoveries(membership: &Membership, raft: &Raft, tasks: &Tasks) {
    let membership = membership.clone();
    let raft = raft.clone();
    let mut members_changed = membership.lan.members_changed();
    let mut status = raft.subscribe_status();
    tasks.spawn_named("recoveries", async move {
        let mut announced = Vec::new();
        let mut proofs_in_pool = distinct_proofs(&membership.lan);
        while !raft.is_left_out() {
            // A new server gets the proofs just before its first log entries. Those entries change
            // the Raft status, so waking on the status is enough to notice new proofs.
            let proofs = raft.recovery_proofs();
            if proofs != announced {
                announce(&membership, tags::RECOVERED, &proofs.iter().join(",")).await;
                announced = proofs;
            }
            for &proof in &proofs_in_pool {
                raft.stand_down_if_replaced(proof).await;
            }
            // The status changes with every write, which is too often to scan the members.
            tokio::select! {
                Ok(()) = members_changed.changed() => {
                    proofs_in_pool = distinct_proofs(&membership.lan);
                }
                Ok(()) = status.changed() => {}
                else => return,
            }
        }
        announce(&membership, tags::LEFT_OUT, "1").await;
    });
}

/// Returns the recovery proofs that the members of `pool` announce, whether they are alive or not.
fn distinct_proofs(pool: &Pool) -> Vec<RecoveryProof> {
    let mut proofs = Vec::new();
    for proof in pool.members().iter().flat_map(recovery::announced_proofs) {
        // All servers of a cluster announce the same few.
        if !proofs.contains(&proof) {
            proofs.push(proof);
        }
    }
    proofs
}

async fn announce(membership: &Membership, tag: &str, value: &str) {
    if let Err(error) = membership.set_tag(tag, value).await {
        tracing::warn!("cannot set the gossip tag {tag}: {error}");
    }
}

/// Returns the server's Raft membership, which it gives up when it leaves.
pub(super) fn raft_membership(config: &Config, raft: Option<&Raft>) -> Option<RaftMembership> {
    raft.map(|raft| RaftMembership {
        id: config.raft.id,
        raft: raft.clone(),
        drain_timeout: config.leave.drain,
    })
}

/// Keeps `freshness`, the staleness of the state that DNS serves, up to date.
pub(super) fn track_freshness(
    local: ServerId,
    raft: &Raft,
    reader: &Reader,
    freshness: &Arc<Freshness>,
    tasks: &Tasks,
) {
    // Update once before returning, so that the first query sees the current state.
    update_freshness(local, &raft.status(), reader.phase(), freshness);

    let raft = raft.clone();
    let freshness = Arc::clone(freshness);
    let mut phase = reader.subscribe_phase();
    tasks.spawn_named("dns-freshness", async move {
        let mut status = raft.subscribe_status();
        loop {
            update_freshness(local, &raft.status(), *phase.borrow_and_update(), &freshness);
            tokio::select! {
                () = tokio::time::sleep(FRESHNESS_INTERVAL) => {}
                // Once the sender is gone, only the timer wakes this loop.
                Ok(()) = status.changed() => {}
                Ok(()) = phase.changed() => {}
            }
        }
    });
}

fn update_freshness(local: ServerId, status: &Status, phase: Phase, freshness: &Freshness) {
    if status.has_state(local) && phase != Phase::Importing {
        freshness.set_loaded();
    }
    if status.is_leader() {
        freshness.set_leader();
    } else {
        // A server that has never heard from a leader is as stale as possible.
        freshness.set_last_contact(status.last_contact(clock::now()).unwrap_or(Duration::MAX));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use herald_raft::{Peer, Server};
    use herald_types::Index;

    /// Builds the Raft status of server 1, the only server in its configuration. `applied` is its
    /// last applied log index.
    fn status(role: Role, voter: bool, applied: u64) -> Status {
        Status {
            role,
            servers: vec![Server {
                id: ServerId(1),
                peer: Peer { name: "s1".to_owned(), address: ([127, 0, 0, 1], 8300).into() },
                voter,
            }],
            applied: Index(applied),
            ..Status::default()
        }
    }

    #[test]
    fn new_server_has_state_once_caught_up() {
        // A server "has state" if it holds a copy of the replicated state, even an outdated one.
        let has_state = |status: &Status| status.has_state(ServerId(1));
        // This builds a learner that has applied the log up to index 7. `log_incomplete` is true if
        // the server started without a log and has not caught up yet.
        let learner = |log_incomplete, committed| Status {
            log_incomplete,
            committed: Index(committed),
            ..status(Role::Learner, false, 7)
        };
        assert!(!has_state(&Status::default()));
        // The log is incomplete.
        assert!(!has_state(&learner(true, 7)));
        // Entry 8 is committed, but has not been applied.
        assert!(!has_state(&learner(false, 8)));
        // The server need not be a voter. The number of voters is kept odd, so a fourth server
        // stays a learner until a fifth arrives.
        assert!(has_state(&learner(false, 7)));
        // A voter must have applied at least one entry, unless it is the leader.
        assert!(!has_state(&status(Role::Follower, true, 0)));
        assert!(has_state(&status(Role::Follower, true, 1)));
        assert!(has_state(&status(Role::Leader, true, 0)));
    }

    #[tokio::test(start_paused = true)]
    async fn state_is_fresh_on_the_leader_and_stale_without_leader_contact() {
        let freshness = Freshness::new();
        let update =
            |status: &Status, phase| update_freshness(ServerId(1), status, phase, &freshness);
        update(&status(Role::Leader, true, 1), Phase::Importing);
        assert!(!freshness.is_loaded());
        update(&status(Role::Leader, true, 1), Phase::Ready);
        assert!(freshness.is_leader() && freshness.is_loaded());
        update(&status(Role::Follower, true, 1), Phase::Ready);
        assert!(freshness.age() >= Freshness::MAX_AGE);
        let heard = Status { last_heard: Some(clock::now()), ..status(Role::Follower, true, 1) };
        update(&heard, Phase::Ready);
        assert!(freshness.age() < FRESHNESS_INTERVAL && !freshness.is_leader());
    }
}
