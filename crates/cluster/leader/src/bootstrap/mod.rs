//! Cluster bootstrap: a server without a Raft log creates a cluster, alone or with the servers that
//! it sees in gossip.
//!
//! `decide` chooses the next step without I/O. `run` queries the peers that `decide` asks for, and
//! executes the decision. When several servers wait for each other, exactly one of them bootstraps,
//! because they all choose the same server when they see the same members.
//!
//! **Invariant**: a server that has a log never bootstraps, whatever its configuration.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use itertools::Itertools as _;
use tokio::time::Instant;

use herald_raft::{Peer, Raft, ServerId, Status};
use herald_runtime::clock;
use herald_runtime::retry::FailureLog;
use herald_types::{Member, MemberStatus};

use super::members::{GossipServer, changed, other_servers};
use super::{LocalServer, MemberSource};

/// Interval at which peers are queried again while nothing changes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long the set of servers must be unchanged before one of them bootstraps. Within this time,
/// gossip reveals all servers that were started together.
const SETTLE_TIME: Duration = Duration::from_millis(500);
/// How long a server that has both the setting `bootstrap` and join addresses looks for an existing
/// cluster before it bootstraps. Its host may have been rebuilt while the other servers kept
/// running.
const DISCOVERY_TIME: Duration = Duration::from_secs(5);
/// Timeout of a query to another server.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether another server is in a cluster, according to its response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PeerState {
    /// The server is in no cluster.
    NoCluster,
    /// The server is already in a cluster.
    InCluster,
    /// The query failed.
    Unreachable,
}

/// The next step of the bootstrap.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Decision {
    /// Nothing to do: this server is in a cluster.
    AlreadyMember,
    /// Wait for what the message describes.
    Wait(String),
    /// An error in the servers' configuration prevents the bootstrap.
    Misconfigured(String),
    /// Query this server first.
    Query(ServerId, SocketAddr),
    /// Bootstrap the cluster with these servers.
    Bootstrap(BTreeMap<ServerId, Peer>),
}

/// Returns the other herald servers in this datacenter that are alive and may vote.
fn candidates(local: &LocalServer, members: &[Member]) -> Vec<GossipServer> {
    other_servers(local, members)
        .filter(|server| server.status == MemberStatus::Alive && server.may_vote)
        // `other_servers` compares IDs. Gossip may still list this server's name with another ID,
        // for example that of the host before it was rebuilt.
        .filter(|server| server.peer.name != local.peer.name)
        .collect()
}

/// Decides the next step. `responses` holds the peers' responses so far; `discovering` is true
/// while other servers may still appear.
fn decide(
    local: &LocalServer,
    members: &[Member],
    status: &Status,
    responses: &BTreeMap<ServerId, PeerState>,
    discovering: bool,
) -> Decision {
    if status.is_initialized() {
        return Decision::AlreadyMember;
    }

    let only_this_server = BTreeMap::from([(local.id, local.peer.clone())]);
    let others = candidates(local, members);
    if local.bootstrap {
        // This may be a rebuilt host. Bootstrapping before the join would create a second cluster.
        if others.is_empty() && local.has_join_addresses && discovering {
            return Decision::Wait("the servers at the join addresses".to_owned());
        }
        return step_before_bootstrap(&others, responses)
            .unwrap_or(Decision::Bootstrap(only_this_server));
    }

    if local.bootstrap_expect == 0 {
        return Decision::Wait("a cluster leader to add this server".to_owned());
    }
    if let Some(conflict) = find_config_conflict(local, &others) {
        return Decision::Misconfigured(conflict);
    }
    let present = others.len() + 1;
    let expected = local.bootstrap_expect;
    if u32::try_from(present).unwrap_or(u32::MAX) < expected {
        return Decision::Wait(format!("{expected} servers, {present} here"));
    }
    // Servers that lost their logs must not replace a cluster that still exists.
    if let Some(step) = step_before_bootstrap(&others, responses) {
        return step;
    }

    // Of the servers that expect the same count, the one with the smallest ID bootstraps.
    let eligible = others.iter().filter(|other| other.expect == expected);
    if let Some(first) = eligible.min_by_key(|other| other.id)
        && first.id < local.id
    {
        return Decision::Wait(format!("{} to bootstrap the cluster", first.peer.name));
    }
    let mut servers = only_this_server;
    servers.extend(others.into_iter().map(|other| (other.id, other.peer)));
    Decision::Bootstrap(servers)
}

/// Describes a conflict between the servers' bootstrap settings, if there is one.
fn find_config_conflict(local: &LocalServer, others: &[GossipServer]) -> Option<String> {
    let expected = local.bootstrap_expect;
    for other in others {
        let name = &other.peer.name;
        // A server without `bootstrap_expect` accepts any count.
        if other.expect != 0 && other.expect != expected {
            let theirs = other.expect;
            return Some(format!(
                "{name} has bootstrap_expect {theirs}, this server {expected}: all servers must \
                 use the same value"
            ));
        }
        if other.bootstrap {
            return Some(format!(
                "{name} has bootstrap set, so it leads its own cluster: this server will \
                 not bootstrap one with bootstrap_expect {expected}"
            ));
        }
    }
    None
}

/// Returns the next server to query, or a reason to wait: no cluster is bootstrapped while a peer
/// is already in a cluster or is unreachable. Returns `None` if every peer has reported that it is
/// in no cluster.
fn step_before_bootstrap(
    others: &[GossipServer],
    responses: &BTreeMap<ServerId, PeerState>,
) -> Option<Decision> {
    let find_in_state =
        |state: PeerState| others.iter().find(|other| responses.get(&other.id) == Some(&state));
    if let Some(member) = find_in_state(PeerState::InCluster) {
        let name = &member.peer.name;
        let text = format!("the cluster of {name} to add this server");
        return Some(Decision::Wait(text));
    }
    if let Some(unreachable) = find_in_state(PeerState::Unreachable) {
        let Peer { name, address } = &unreachable.peer;
        let text = format!("{name} at {address} to report whether it is in a cluster");
        return Some(Decision::Wait(text));
    }
    let unqueried = others.iter().find(|other| !responses.contains_key(&other.id))?;
    Some(Decision::Query(unqueried.id, unqueried.peer.address))
}

/// Bootstraps a cluster if so configured. Returns once this server is in one.
pub(super) async fn run(local: LocalServer, members: impl MemberSource, raft: Raft) {
    if raft.status().is_initialized() {
        if local.bootstrap || local.bootstrap_expect > 0 {
            tracing::info!(
                "this server is already in a cluster: bootstrap and bootstrap_expect are ignored"
            );
        }
        return;
    }
    let driver = Driver {
        local,
        members,
        raft,
        discovery_deadline: clock::now() + DISCOVERY_TIME,
        failure_log: FailureLog::default(),
    };
    driver.run().await;
}

/// Runs `decide` repeatedly and executes its decisions, until this server is in a cluster.
struct Driver<M> {
    local: LocalServer,
    members: M,
    raft: Raft,
    /// The time until which other servers may still appear.
    discovery_deadline: Instant,
    /// Logs why there is no cluster yet, whenever the reason changes.
    failure_log: FailureLog,
}

impl<M: MemberSource> Driver<M> {
    async fn run(mut self) {
        let mut changes = self.members.members_changed();
        let mut status = self.raft.subscribe_status();
        // The servers that this one would bootstrap with. They must stay the same for
        // `SETTLE_TIME`.
        let mut settling_servers = None;
        loop {
            // Mark both watch channels as seen first, so that a change during the evaluation
            // triggers another evaluation.
            changes.borrow_and_update();
            status.borrow_and_update();
            let delay = match self.evaluate().await {
                Decision::AlreadyMember => return,
                Decision::Bootstrap(servers) => {
                    let now = clock::now();
                    if let Some(remaining) =
                        remaining_settle_time(&mut settling_servers, &servers, now)
                    {
                        remaining
                    } else {
                        self.bootstrap(servers).await;
                        POLL_INTERVAL
                    }
                }
                Decision::Misconfigured(conflict) => {
                    // Any decision other than `Bootstrap` restarts the settle time.
                    settling_servers = None;
                    self.failure_log.failed_with(&conflict, || {
                        tracing::error!("cannot bootstrap: {conflict}");
                    });
                    POLL_INTERVAL
                }
                Decision::Wait(text) => {
                    settling_servers = None;
                    self.failure_log.failed_with(&text, || {
                        tracing::info!("no cluster yet, waiting for {text}");
                    });
                    POLL_INTERVAL
                }
                // `evaluate` runs the queries itself, and never returns this decision.
                Decision::Query(..) => POLL_INTERVAL,
            };
            tokio::select! {
                () = tokio::time::sleep(delay) => {}
                () = changed(&mut changes) => {}
                () = changed(&mut status) => {}
            }
        }
    }

    /// Decides from scratch, querying other servers as needed.
    async fn evaluate(&self) -> Decision {
        let members = self.members.members();
        // Responses are not cached across evaluations, since a peer may join a cluster at any time.
        let mut responses = BTreeMap::new();
        loop {
            let discovering = clock::now() < self.discovery_deadline;
            let status = self.raft.status();
            match decide(&self.local, &members, &status, &responses, discovering) {
                Decision::Query(id, address) => {
                    responses.insert(id, self.query_peer(address).await);
                }
                decision => return decision,
            }
        }
    }

    async fn query_peer(&self, address: SocketAddr) -> PeerState {
        match tokio::time::timeout(QUERY_TIMEOUT, self.raft.is_in_cluster(address)).await {
            Ok(Ok(true)) => PeerState::InCluster,
            Ok(Ok(false)) => PeerState::NoCluster,
            Ok(Err(_)) | Err(_) => PeerState::Unreachable,
        }
    }

    async fn bootstrap(&mut self, servers: BTreeMap<ServerId, Peer>) {
        let names = servers.values().map(|peer| &peer.name).join(", ");
        match self.raft.bootstrap(servers).await {
            Ok(()) => tracing::info!("bootstrapped a cluster of {names}"),
            Err(error) => self.failure_log.failed_with(&error, || {
                tracing::error!("cannot bootstrap a cluster of {names}: {error}");
            }),
        }
    }
}

/// The servers of the last `Bootstrap` decision, and since when the decisions have named the same
/// servers.
struct SettlingServers {
    servers: BTreeMap<ServerId, Peer>,
    unchanged_since: Instant,
}

/// Records `servers` in `settling`. Returns how much longer they must stay unchanged, or `None`
/// once they have settled. A server that bootstraps alone does not wait.
fn remaining_settle_time(
    settling: &mut Option<SettlingServers>,
    servers: &BTreeMap<ServerId, Peer>,
    now: Instant,
) -> Option<Duration> {
    let unchanged_since = match settling {
        Some(previous) if previous.servers == *servers => previous.unchanged_since,
        _ => {
            *settling = Some(SettlingServers { servers: servers.clone(), unchanged_since: now });
            now
        }
    };
    let remaining = SETTLE_TIME.saturating_sub(now.saturating_duration_since(unchanged_since));
    if servers.len() <= 1 || remaining.is_zero() {
        return None;
    }
    Some(remaining)
}

#[cfg(test)]
mod tests;
