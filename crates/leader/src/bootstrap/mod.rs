//! Cluster bootstrap: a server without a log creates a cluster, alone or with the servers it sees
//! in gossip.
//!
//! `decide` is pure; `run` queries the peers it needs and executes its decision. Of the servers
//! that wait for each other exactly one bootstraps, because all choose the same one when they see
//! the same members.
//!
//! **Invariant**: a server that has a log never bootstraps, whatever its configuration.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use itertools::Itertools as _;
use tokio::time::Instant;

use herald_base::clock;
use herald_raft::{Peer, Raft, ServerId, Status};
use herald_types::{Member, MemberStatus};

use super::members::{GossipServer, changed, other_servers};
use super::{Members, OwnServer};

/// Interval at which peers are queried again while nothing changes.
const LOOK: Duration = Duration::from_secs(1);
/// How long the set of servers must be stable before one bootstraps. Gossip reveals every server
/// that started with them within this time.
const SETTLE: Duration = Duration::from_millis(500);
/// How long a server with both `bootstrap` and join addresses first looks for an existing cluster:
/// its host may have been rebuilt while the others kept running.
const LOOK_FOR_OTHERS: Duration = Duration::from_secs(5);
/// Timeout of a query to another server.
const ANSWER: Duration = Duration::from_secs(2);

/// Whether another server is in a cluster, according to its response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PeerAnswer {
    /// The server is in no cluster.
    Free,
    /// The server is already in a cluster.
    InCluster,
    /// The query failed.
    Silent,
}

/// The next step of the bootstrap.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Decision {
    /// Nothing to do: this server is in a cluster.
    Member,
    /// Wait for what the message describes.
    Wait(String),
    /// An error in the servers' configuration prevents the bootstrap.
    Mistake(String),
    /// Query this server first.
    Ask(ServerId, SocketAddr),
    /// Bootstrap the cluster with these servers.
    Found(BTreeMap<ServerId, Peer>),
}

/// Returns the other herald servers in this datacenter that are alive and may vote.
fn candidates(own: &OwnServer, members: &[Member]) -> Vec<GossipServer> {
    other_servers(own, members)
        .filter(|it| it.status == MemberStatus::Alive && it.may_vote)
        .filter(|it| it.peer.name != own.peer.name)
        .collect()
}

/// Decides the next step. `responses` holds the peers' responses so far; `discovering` is true
/// while other servers may still appear.
fn decide(
    own: &OwnServer,
    members: &[Member],
    status: &Status,
    asked: &BTreeMap<ServerId, PeerAnswer>,
    early: bool,
) -> Decision {
    if status.is_initialized() {
        return Decision::Member;
    }
    let alone = BTreeMap::from([(own.id, own.peer.clone())]);
    let others = candidates(own, members);
    if own.bootstrap {
        if others.is_empty() && own.joins && early {
            return Decision::Wait("the servers that it is to join".to_owned());
        }
        return wait_for_answers(&others, asked).unwrap_or(Decision::Found(alone));
    }
    if own.expect == 0 {
        return Decision::Wait("a server of the cluster to take this one in".to_owned());
    }
    if let Some(mistake) = mistake(own, &others) {
        return Decision::Mistake(mistake);
    }
    let (here, expected) = (others.len() + 1, own.expect);
    if u32::try_from(here).unwrap_or(u32::MAX) < expected {
        return Decision::Wait(format!("{expected} servers, {here} here"));
    }
    if let Some(wait) = wait_for_answers(&others, asked) {
        return wait;
    }
    // Of the servers that expect the same count, the one with the smallest ID bootstraps.
    let founders = others.iter().filter(|other| other.expect == expected);
    if let Some(first) = founders.min_by_key(|other| other.id)
        && first.id < own.id
    {
        return Decision::Wait(format!("{} to bootstrap the cluster", first.peer.name));
    }
    let others = others.into_iter().map(|other| (other.id, other.peer));
    Decision::Found(alone.into_iter().chain(others).collect())
}

/// Describes a conflict between the servers' bootstrap settings, if there is one.
fn mistake(own: &OwnServer, others: &[GossipServer]) -> Option<String> {
    let expected = own.expect;
    others.iter().find_map(|other| {
        let name = &other.peer.name;
        if other.expect != 0 && other.expect != expected {
            let theirs = other.expect;
            Some(format!(
                "{name} has bootstrap_expect {theirs}, this server {expected}: all servers must \
                 have the same"
            ))
        } else if other.bootstrap {
            Some(format!(
                "{name} has bootstrap set, so that it leads a cluster of its own: this server does \
                 not bootstrap one with bootstrap_expect {expected}"
            ))
        } else {
            None
        }
    })
}

/// Returns the next server to query, or a reason to wait: no cluster is bootstrapped while a peer
/// is in one or unreachable.
fn wait_for_answers(
    others: &[GossipServer],
    asked: &BTreeMap<ServerId, PeerAnswer>,
) -> Option<Decision> {
    let said = |answer| others.iter().find(|it| asked.get(&it.id) == Some(&answer));
    if let Some(member) = said(PeerAnswer::InCluster) {
        let name = &member.peer.name;
        let text = format!("the cluster of {name} to take this server in");
        return Some(Decision::Wait(text));
    }
    if let Some(silent) = said(PeerAnswer::Silent) {
        let Peer { name, address } = &silent.peer;
        let text = format!("{name} to say at {address} whether it is in a cluster");
        return Some(Decision::Wait(text));
    }
    let unasked = others.iter().find(|other| !asked.contains_key(&other.id))?;
    Some(Decision::Ask(unasked.id, unasked.peer.address))
}

/// Bootstraps a cluster if so configured. Returns once this server is in one.
pub(super) async fn run(own: OwnServer, members: impl Members, raft: Raft) {
    if raft.status().is_initialized() {
        if own.bootstrap || own.expect > 0 {
            tracing::info!(
                "this server is in a cluster already: bootstrap and bootstrap_expect are ignored"
            );
        }
        return;
    }
    let driver = Driver {
        own,
        members,
        raft,
        until: clock::now() + LOOK_FOR_OTHERS,
        said: String::new(),
    };
    driver.run().await;
}

struct Driver<M> {
    own: OwnServer,
    members: M,
    raft: Raft,
    /// The time until which other servers may still appear.
    until: Instant,
    /// The last message logged, to avoid repeating it.
    said: String,
}

impl<M: Members> Driver<M> {
    async fn run(mut self) {
        let mut changes = self.members.members_changed();
        let mut status = self.raft.status_changed();
        let mut seen = None;
        loop {
            changes.borrow_and_update();
            status.borrow_and_update();
            let pause = match self.look().await {
                Decision::Member => return,
                Decision::Found(servers) => match settled(&mut seen, &servers, clock::now()) {
                    None => {
                        self.found(servers).await;
                        LOOK
                    }
                    Some(pause) => pause,
                },
                Decision::Mistake(mistake) => {
                    seen = None;
                    self.say(mistake, |text| tracing::error!("cannot bootstrap: {text}"));
                    LOOK
                }
                Decision::Wait(text) => {
                    seen = None;
                    self.say(text, |text| {
                        tracing::info!("no cluster yet, waiting for {text}");
                    });
                    LOOK
                }
                // `evaluate` has already queried all servers.
                Decision::Ask(..) => LOOK,
            };
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                () = changed(&mut changes) => {}
                () = changed(&mut status) => {}
            }
        }
    }

    /// Decides from scratch, querying other servers as needed.
    async fn look(&self) -> Decision {
        let members = self.members.members();
        let mut asked = BTreeMap::new();
        loop {
            let early = clock::now() < self.until;
            match decide(&self.own, &members, &self.raft.status(), &asked, early) {
                Decision::Ask(id, address) => {
                    asked.insert(id, self.ask(address).await);
                }
                decision => return decision,
            }
        }
    }

    async fn ask(&self, address: SocketAddr) -> PeerAnswer {
        match tokio::time::timeout(ANSWER, self.raft.is_in_cluster(address)).await {
            Ok(Ok(true)) => PeerAnswer::InCluster,
            Ok(Ok(false)) => PeerAnswer::Free,
            Ok(Err(_)) | Err(_) => PeerAnswer::Silent,
        }
    }

    async fn found(&mut self, servers: BTreeMap<ServerId, Peer>) {
        let names = servers.values().map(|peer| &peer.name).join(", ");
        match self.raft.bootstrap(servers).await {
            Ok(()) => tracing::info!("bootstrapped a cluster of {names}"),
            Err(error) => self.say(error.to_string(), |text| {
                tracing::error!("cannot bootstrap a cluster of {names}: {text}");
            }),
        }
    }

    /// Logs `text` unless it repeats the last message.
    fn say(&mut self, text: String, log: impl FnOnce(&str)) {
        if text != self.said {
            log(&text);
            self.said = text;
        }
    }
}

/// Returns how much longer the set of servers must stay stable, or `None` once it has settled. A
/// server that bootstraps alone does not wait.
fn settled(
    seen: &mut Option<(BTreeMap<ServerId, Peer>, Instant)>,
    servers: &BTreeMap<ServerId, Peer>,
    now: Instant,
) -> Option<Duration> {
    let since = match seen {
        Some((same, since)) if same == servers => *since,
        _ => {
            *seen = Some((servers.clone(), now));
            now
        }
    };
    let rest = SETTLE.saturating_sub(now.saturating_duration_since(since));
    (servers.len() > 1 && !rest.is_zero()).then_some(rest)
}

#[cfg(test)]
mod tests;
