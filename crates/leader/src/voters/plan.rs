//! Decides the next membership change, without I/O, from the pool's members, the cluster's servers
//! and the leader's own observations.
//!
//! **Invariant**: gossip alone neither moves a voter nor removes it. A move requires proof of
//! identity from the server at the new address. A removal requires that the leader itself has lost
//! contact with the server, or that the server confirms its leave.
//! **Invariant**: no removal leaves the alive voters without a majority. Dead voters are never
//! removed below `min_quorum`, which is at least 3, unless a server leaves that the others need for
//! a majority.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use itertools::Itertools as _;

use herald_raft::{Change, ClusterRelation, Identity, Peer, Server, ServerId};
use herald_types::{Member, MemberStatus};

use super::super::OwnServer;
use crate::members::{GossipServer, other_servers};

/// Unanswered probes before a warning is logged. By then a starting server has started.
const CALLS_IN_VAIN: u32 = 5;
/// Time without contact after which a server that is also absent in gossip is dead. Most restarts
/// take less.
pub(super) const DEAD_AFTER: Duration = Duration::from_secs(5);
/// Time without contact after which a learner is removed. It is added again once it responds.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(60);

/// The leader's observations of one server of the cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Record {
    /// Time since the server last responded. Zero while it responds.
    pub(super) silent: Duration,
    /// How long the server has been caught up with the leader.
    pub(super) close: Duration,
}

/// A server ID and an address, from gossip or the log.
pub(super) type Place = (ServerId, SocketAddr);

/// The result of probing an endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Answer {
    /// The identity of the server that responded.
    Identity(Identity),
    /// This many consecutive probes went unanswered.
    Silence(u32),
}

/// The probe results that are still valid, by endpoint.
pub(super) type Calls = BTreeMap<Place, Answer>;

/// The next steps of the leader.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Plan {
    /// The next change, and its reason.
    pub(super) change: Option<(Change, String)>,
    /// Explanations for changes that gossip calls for but that are rejected.
    pub(super) refused: Vec<String>,
    /// The endpoints to probe before more can be decided.
    pub(super) calls: BTreeSet<Place>,
    /// Whether the passing of time alone may change the decision.
    pub(super) soon: bool,
}

fn seen(own: &OwnServer, members: &[Member]) -> Vec<GossipServer> {
    // The local server's own configuration overrides whatever gossip says about it.
    let others = other_servers(own, members);
    let own = GossipServer {
        id: own.id,
        peer: own.peer.clone(),
        bootstrap: own.bootstrap,
        expect: own.expect,
        may_vote: true,
        status: MemberStatus::Alive,
    };
    others.chain([own]).collect()
}

/// Compares the servers of the cluster with those of the pool.
pub(super) fn plan(
    own: &OwnServer,
    members: &[Member],
    servers: &[Server],
    records: &BTreeMap<ServerId, Record>,
    calls: &Calls,
) -> Plan {
    let planner = Planner {
        own,
        servers,
        seen: seen(own, members),
        records,
        calls,
    };
    let mut plan = Plan::default();
    // At most one change per round; the order is the priority.
    let change = planner
        .moved(&mut plan)
        .or_else(|| planner.left(&mut plan))
        .or_else(|| planner.dead(&mut plan))
        .or_else(|| planner.forgotten())
        .or_else(|| planner.added(&mut plan))
        .or_else(|| planner.promoted(&mut plan));
    Plan { change, ..plan }
}

type Decision = Option<(Change, String)>;

struct Planner<'a> {
    own: &'a OwnServer,
    servers: &'a [Server],
    seen: Vec<GossipServer>,
    records: &'a BTreeMap<ServerId, Record>,
    calls: &'a Calls,
}

impl Planner<'_> {
    fn alive(&self) -> impl Iterator<Item = &GossipServer> {
        let alive = |seen: &&GossipServer| seen.status == MemberStatus::Alive;
        self.seen.iter().filter(alive)
    }

    fn silent(&self, id: ServerId) -> Duration {
        let record = self.records.get(&id).filter(|_| id != self.own.id);
        record.map_or(Duration::ZERO, |record| record.silent)
    }

    /// Returns whether the server is absent both for the leader and in gossip.
    fn is_dead(&self, server: &Server) -> bool {
        let is_there = |seen: &GossipServer| {
            seen.id == server.id
                && matches!(seen.status, MemberStatus::Alive | MemberStatus::Leaving)
        };
        self.silent(server.id) >= DEAD_AFTER && !self.seen.iter().any(is_there)
    }

    fn voters(&self) -> impl Iterator<Item = &Server> {
        self.servers.iter().filter(|server| server.voter)
    }

    /// Returns the identity of the server at an endpoint, or schedules a probe of it.
    fn call(&self, place: Place, plan: &mut Plan) -> Option<&Identity> {
        let called = self.calls.get(&place);
        if called.is_none() {
            plan.calls.insert(place);
        }
        if let Some(Answer::Identity(identity)) = called {
            return Some(identity);
        }
        plan.soon = true;
        None
    }

    /// Updates a server whose address or name has changed.
    fn moved(&self, plan: &mut Plan) -> Decision {
        for server in self.servers {
            let id = server.id;
            let places = || self.alive().filter(move |seen| seen.id == id);
            if places().any(|seen| seen.peer == server.peer) {
                continue;
            }
            for seen in places() {
                let Peer { name, address } = &seen.peer;
                let was = &server.peer.address;
                if seen.id != self.own.id {
                    let Some(identity) = self.call((seen.id, *address), plan) else {
                        continue;
                    };
                    let proven =
                        identity.standing == ClusterRelation::Proven && identity.peer == seen.peer;
                    // A learner that never received any of the log cannot prove its identity.
                    let free = identity.standing == ClusterRelation::Free && !server.voter;
                    if !(proven || free) {
                        plan.refused.push(format!(
                            "{name} keeps its place at {was}: what answers at {address} cannot \
                             prove that it is this server. If its log is lost, remove it with \
                             `herald operator raft remove-peer -id={}`; it then enters as new",
                            seen.id
                        ));
                        continue;
                    }
                }
                let text = format!("{name} is at {address} now, it was at {was}");
                return Some((Change::Update(server.id, seen.peer.clone()), text));
            }
        }
        None
    }

    /// Removes a server that has left. If it still responds, it must confirm the leave.
    fn left(&self, plan: &mut Plan) -> Decision {
        for server in self.servers {
            let of = |status: MemberStatus| {
                let mut seen = self.seen.iter();
                seen.any(|seen| seen.id == server.id && seen.status == status)
            };
            if !of(MemberStatus::Left) || of(MemberStatus::Alive) {
                continue;
            }
            let name = &server.peer.name;
            if self.silent(server.id) < DEAD_AFTER {
                plan.soon = true;
                let identity = self.call((server.id, server.peer.address), plan);
                let confirmed =
                    |it: &Identity| it.standing == ClusterRelation::Proven && it.leaving;
                if !identity.is_some_and(confirmed) {
                    continue;
                }
            }
            let mut gone = BTreeSet::from([server.id]);
            if server.voter && !self.majority_without(&gone) && self.own.autopilot.removes_dead {
                // Its vote still counts, so use it to remove the dead voters in the same change.
                gone.extend(self.voters().filter(|it| self.is_dead(it)).map(|it| it.id));
            }
            if server.voter && !self.majority_without(&gone) {
                plan.refused.push(format!(
                    "{name} stays a voter though it has left: without it the voters that are alive \
                     would not be a majority"
                ));
                continue;
            }
            let text = format!("{name} is removed: it has left");
            return Some((Change::Remove(gone), text));
        }
        None
    }

    fn majority_without(&self, gone: &BTreeSet<ServerId>) -> bool {
        let voters: Vec<_> = self.voters().filter(|it| !gone.contains(&it.id)).collect();
        let alive = voters.iter().filter(|it| {
            let mut seen = self.alive();
            seen.any(|seen| seen.id == it.id)
        });
        alive.count() > voters.len() / 2
    }

    /// Removes dead voters if that lowers the quorum: one from an even number, two from an odd one.
    /// Otherwise a dead voter costs nothing, and helps as soon as it returns.
    fn dead(&self, plan: &mut Plan) -> Decision {
        let count = self.voters().count();
        let mut dead: Vec<_> = self.voters().filter(|it| self.is_dead(it)).collect();
        let dying = |it: &Server| !self.is_dead(it) && self.silent(it.id) > Duration::ZERO;
        plan.soon |= self.voters().any(dying);
        let surplus = if count.is_multiple_of(2) { 1 } else { 2 };
        let rules = self.own.autopilot;
        if !rules.removes_dead || dead.len() < surplus || count < rules.voters_min + surplus {
            return None;
        }
        // Prefer servers whose machine was replaced, then those silent the longest.
        dead.sort_by_key(|it| (!self.is_replaced(it), std::cmp::Reverse(self.silent(it.id))));
        dead.truncate(surplus);
        let names = dead.iter().map(|it| self.name(it)).join(" and ");
        let (verb, left) = (if surplus == 1 { "goes" } else { "go" }, count - surplus);
        let text = format!(
            "{names} {verb}, dead: {left} servers vote now, of which {} must be alive",
            left / 2 + 1
        );
        let ids = dead.iter().map(|server| server.id);
        Some((Change::Remove(ids.collect()), text))
    }

    /// Returns a dead server's name for log messages. An alive server may now have the same name.
    fn name(&self, server: &Server) -> String {
        let name = &server.peer.name;
        if self.is_replaced(server) {
            format!("the former {name}")
        } else {
            name.clone()
        }
    }

    /// Returns whether another machine has the server's name.
    fn is_replaced(&self, server: &Server) -> bool {
        let mut alive = self.alive();
        alive.any(|seen| seen.id != server.id && same_name(&seen.peer, &server.peer))
    }

    /// Removes a learner that does not respond, to make way for others.
    fn forgotten(&self) -> Decision {
        let mut learners = self.servers.iter().filter(|server| !server.voter);
        let server = learners.find(|it| self.silent(it.id) >= FORGOTTEN_AFTER)?;
        let Peer { name, address } = &server.peer;
        let text = format!("{name} is removed: it has not answered at {address} for a minute");
        Some((Change::Remove([server.id].into()), text))
    }

    /// Adds a server that is in the pool but not in the cluster, once it responds at its advertised
    /// address.
    fn added(&self, plan: &mut Plan) -> Decision {
        for seen in self.alive() {
            if self.servers.iter().any(|server| server.id == seen.id) {
                continue;
            }
            let Peer { name, address } = &seen.peer;
            if self.own.bootstrap && seen.bootstrap {
                plan.refused.push(format!(
                    "{name} is not added: it has bootstrap set, as this server has, so that each \
                     leads a cluster of its own; only one may have it"
                ));
                continue;
            }
            let namesake = |it: &&Server| same_name(&it.peer, &seen.peer) && !self.is_dead(it);
            if let Some(old) = self.servers.iter().find(namesake) {
                plan.soon = true;
                if self.silent(old.id).is_zero() {
                    plan.refused.push(format!(
                        "{name} at {address} is not added: the server with id {} has its name, \
                         and answers at {}",
                        old.id, old.peer.address
                    ));
                }
                continue;
            }
            let place = (seen.id, *address);
            let Some(identity) = self.call(place, plan) else {
                let called = self.calls.get(&place);
                if matches!(called, Some(Answer::Silence(calls)) if *calls >= CALLS_IN_VAIN) {
                    plan.refused.push(format!(
                        "{name} is not added: it does not answer at {address}; is TCP let through \
                         there?"
                    ));
                }
                continue;
            };
            let returns =
                identity.standing == ClusterRelation::Proven && identity.peer == seen.peer;
            if !returns && identity.standing != ClusterRelation::Free {
                plan.refused.push(format!(
                    "{name} at {address} is not added: it has the log of another cluster. If it \
                     is to be a part of this one, stop it, move the directory `raft` of its data \
                     directory away, and start it again"
                ));
                continue;
            }
            let text = format!("{name} at {address} is added as a learner");
            return Some((Change::AddLearner(seen.id, seen.peer.clone()), text));
        }
        None
    }

    /// Promotes stable learners if that raises the fault tolerance: one if the number of alive
    /// voters is even, otherwise two together.
    fn promoted(&self, plan: &mut Plan) -> Decision {
        let may_vote = |server: &&Server| {
            let mut alive = self.alive();
            !server.voter && alive.any(|seen| seen.id == server.id && seen.may_vote)
        };
        let learners: Vec<_> = self.servers.iter().filter(may_vote).collect();
        let alive = self.voters().filter(|server| !self.is_dead(server)).count();
        let wanted = if alive.is_multiple_of(2) { 1 } else { 2 };
        if learners.len() < wanted {
            return None;
        }
        plan.soon = true;
        let steady = learners.iter().filter(|server| {
            let record = self.records.get(&server.id);
            record.is_some_and(|record| record.close >= self.own.autopilot.stabilization)
        });
        let steady: Vec<_> = steady.take(wanted).collect();
        if steady.len() < wanted {
            return None;
        }
        let names = steady.iter().map(|server| &*server.peer.name).join(" and ");
        let verb = if wanted == 1 { "has" } else { "have" };
        let text = format!("{names} {verb} caught up: votes from now on");
        let ids = steady.iter().map(|server| server.id);
        Some((Change::Promote(ids.collect()), text))
    }
}

fn same_name(one: &Peer, other: &Peer) -> bool {
    one.name.eq_ignore_ascii_case(&other.name)
}
