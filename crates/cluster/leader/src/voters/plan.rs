//! Decides the next change to the Raft configuration, without I/O. The inputs are the members of
//! the gossip pool, the servers in the Raft configuration (the cluster), and the leader's own
//! observations. A probe asks the server at an address for its identity.
//!
//! **Invariant**: gossip alone neither changes a voter's address nor removes the voter. A new
//! address requires proof of identity from the server at that address. A removal requires that the
//! leader itself has lost contact with the server, or that the server confirms its leave.
//!
//! **Invariant**: no removal leaves the alive voters without a majority. Removing dead voters never
//! reduces the number of voters below `min_voters` (the setting `autopilot.min_quorum`), which is
//! at least 3. There is one exception to this minimum. If a server leaves, and the remaining voters
//! would have no majority without its vote, the dead voters are removed together with that server.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use itertools::Itertools as _;

use herald_raft::{ClusterRelation, Identity, MembershipChange, Peer, Server, ServerId};
use herald_types::{Member, MemberStatus};

use super::super::LocalServer;
use crate::members::{GossipServer, other_servers};

/// Number of unanswered probes after which a warning is logged. This leaves a server that is still
/// starting enough time to respond.
const WARN_AFTER_FAILED_PROBES: u32 = 5;
/// Time without contact after which a server counts as dead, provided that gossip does not list it
/// as alive either. Most restarts take less time.
pub(super) const DEAD_AFTER: Duration = Duration::from_secs(5);
/// Time without contact after which a learner is removed. It is added again once it responds.
const LEARNER_TIMEOUT: Duration = Duration::from_secs(60);

/// The leader's observations of one server of the cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Observation {
    /// Time since the server last responded. Zero while it responds.
    pub(super) silent_for: Duration,
    /// How long the server has been caught up with the leader.
    pub(super) caught_up_for: Duration,
    /// Whether an operator has forced the server to leave while gossip does not list it. Gossip
    /// lacks a server that failed before the leader joined the pool.
    pub(super) is_forced_out: bool,
}

/// A server ID and an address, from gossip or from the Raft configuration.
pub(super) type Endpoint = (ServerId, SocketAddr);

/// The result of probing an endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ProbeResult {
    /// The identity of the server that responded.
    Identity(Identity),
    /// This many consecutive probes went unanswered.
    NoResponse(u32),
}

/// The probe results that are still valid, by endpoint.
pub(super) type ProbeResults = BTreeMap<Endpoint, ProbeResult>;

/// A membership change, and its reason for the log.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Decision {
    pub(super) change: MembershipChange,
    pub(super) reason: String,
}

/// The next steps of the leader.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Plan {
    /// The next change to the Raft configuration.
    pub(super) decision: Option<Decision>,
    /// Explanations for changes that gossip calls for but that are rejected.
    pub(super) rejected: Vec<String>,
    /// The endpoints to probe before more can be decided.
    pub(super) probes: BTreeSet<Endpoint>,
    /// Whether the decision may change without any gossip event, so that the leader must evaluate
    /// again soon.
    pub(super) recheck_soon: bool,
}

/// Returns the herald servers of this datacenter, including the local one.
fn gossip_servers(local: &LocalServer, members: &[Member]) -> Vec<GossipServer> {
    // The local server's own configuration overrides whatever gossip says about it.
    let others = other_servers(local, members);
    let this_server = GossipServer {
        id: local.id,
        peer: local.peer.clone(),
        bootstrap: local.bootstrap,
        expect: local.bootstrap_expect,
        may_vote: true,
        status: MemberStatus::Alive,
        newest_kind: None,
    };
    others.chain([this_server]).collect()
}

/// Compares `servers`, the Raft configuration, with the servers among the gossip `members`, and
/// returns the leader's next steps.
pub(super) fn plan(
    local: &LocalServer,
    members: &[Member],
    servers: &[Server],
    observations: &BTreeMap<ServerId, Observation>,
    probe_results: &ProbeResults,
) -> Plan {
    let planner = Planner {
        local,
        servers,
        gossip: gossip_servers(local, members),
        observations,
        probe_results,
    };
    let mut plan = Plan::default();
    // At most one change per round; the order is the priority.
    let decision = planner
        .update_moved(&mut plan)
        .or_else(|| planner.remove_left(&mut plan))
        .or_else(|| planner.remove_dead(&mut plan))
        .or_else(|| planner.remove_silent_learner())
        .or_else(|| planner.add_learner(&mut plan))
        .or_else(|| planner.promote_learners(&mut plan));
    Plan { decision, ..plan }
}

struct Planner<'a> {
    local: &'a LocalServer,
    servers: &'a [Server],
    gossip: Vec<GossipServer>,
    observations: &'a BTreeMap<ServerId, Observation>,
    probe_results: &'a ProbeResults,
}

impl Planner<'_> {
    fn alive(&self) -> impl Iterator<Item = &GossipServer> {
        self.gossip.iter().filter(|member| member.status == MemberStatus::Alive)
    }

    fn silent_for(&self, id: ServerId) -> Duration {
        if id == self.local.id {
            return Duration::ZERO;
        }
        self.observations.get(&id).map_or(Duration::ZERO, |observation| observation.silent_for)
    }

    /// Returns whether gossip lists a member with this ID and status.
    fn has_status(&self, id: ServerId, status: MemberStatus) -> bool {
        self.gossip.iter().any(|member| member.id == id && member.status == status)
    }

    /// Returns whether the leader has lost contact with the server and gossip lists it as neither
    /// alive nor leaving.
    fn is_dead(&self, server: &Server) -> bool {
        self.silent_for(server.id) >= DEAD_AFTER
            && !self.has_status(server.id, MemberStatus::Alive)
            && !self.has_status(server.id, MemberStatus::Leaving)
    }

    fn voters(&self) -> impl Iterator<Item = &Server> {
        self.servers.iter().filter(|server| server.voter)
    }

    fn dead_voters(&self) -> impl Iterator<Item = &Server> {
        self.voters().filter(|voter| self.is_dead(voter))
    }

    /// Returns the identity that a probe found at an endpoint, if any. If the endpoint has no probe
    /// result yet, adds a probe to `plan`.
    fn identity_at(&self, endpoint: Endpoint, plan: &mut Plan) -> Option<&Identity> {
        match self.probe_results.get(&endpoint) {
            Some(ProbeResult::Identity(identity)) => return Some(identity),
            Some(ProbeResult::NoResponse(_)) => {}
            None => {
                plan.probes.insert(endpoint);
            }
        }
        plan.recheck_soon = true;
        None
    }

    /// Updates a server whose address or name has changed.
    fn update_moved(&self, plan: &mut Plan) -> Option<Decision> {
        for server in self.servers {
            let id = server.id;
            let entries = || self.alive().filter(move |member| member.id == id);
            // Gossip may list an ID twice. As long as one of the entries matches the Raft
            // configuration, the server has not moved.
            if entries().any(|member| member.peer == server.peer) {
                continue;
            }
            for member in entries() {
                if self.may_move(server, member, plan) {
                    let reason = describe_update(&server.peer, &member.peer);
                    let change = MembershipChange::Update(server.id, member.peer.clone());
                    return Some(Decision { change, reason });
                }
            }
        }
        None
    }

    /// Returns whether `server` may take the name and address that gossip lists for it in `member`.
    fn may_move(&self, server: &Server, member: &GossipServer, plan: &mut Plan) -> bool {
        // The leader needs no proof of its own address.
        if member.id == self.local.id {
            return true;
        }
        let Peer { name, address } = &member.peer;
        let Some(identity) = self.identity_at((member.id, *address), plan) else {
            return false;
        };
        let is_proven =
            identity.relation == ClusterRelation::SameCluster && identity.peer == member.peer;
        // A learner that never received any of the log cannot prove its identity, so it may move
        // without proof.
        let is_empty_learner = identity.relation == ClusterRelation::NoCluster && !server.voter;
        if is_proven || is_empty_learner {
            return true;
        }

        let old_address = &server.peer.address;
        plan.rejected.push(format!(
            "{name} stays at {old_address}: the server at {address} cannot \
             prove that it is this server. If its log is lost, remove it with \
             `herald operator raft remove-peer -id={}`; it then joins as a new server",
            member.id
        ));
        false
    }

    /// Removes a server that has left. If it still responds, it must confirm the leave.
    fn remove_left(&self, plan: &mut Plan) -> Option<Decision> {
        for server in self.servers {
            let has_status = |status| self.has_status(server.id, status);
            let observation = self.observations.get(&server.id);
            let has_left = has_status(MemberStatus::Left)
                || observation.is_some_and(|observation| observation.is_forced_out);
            // If a server rejoined under another name, gossip lists its ID both as left and as
            // alive.
            if !has_left || has_status(MemberStatus::Alive) {
                continue;
            }

            let name = &server.peer.name;
            // Any member can gossip a leave, so confirm with the server itself unless it is already
            // silent.
            if self.silent_for(server.id) < DEAD_AFTER {
                plan.recheck_soon = true;
                let identity = self.identity_at((server.id, server.peer.address), plan);
                let confirms_leave = identity.is_some_and(|identity| {
                    identity.relation == ClusterRelation::SameCluster && identity.leaving
                });
                if !confirms_leave {
                    continue;
                }
            }

            let mut removed = BTreeSet::from([server.id]);
            if server.voter
                && !self.has_majority_without(&removed)
                && self.local.autopilot.cleanup_dead_servers
            {
                // The remaining voters would have no majority. The leaving server's vote still
                // counts for this change, so use it to remove the dead voters too.
                removed.extend(self.dead_voters().map(|voter| voter.id));
            }
            if server.voter && !self.has_majority_without(&removed) {
                plan.rejected.push(format!(
                    "{name} stays a voter though it has left: without it the voters that are alive \
                     would not be a majority"
                ));
                continue;
            }
            let reason = format!("{name} is removed: it has left");
            return Some(Decision { change: MembershipChange::Remove(removed), reason });
        }
        None
    }

    /// Returns whether a majority of the voters that remain without `removed` are alive in gossip.
    fn has_majority_without(&self, removed: &BTreeSet<ServerId>) -> bool {
        let remaining = self.voters().filter(|voter| !removed.contains(&voter.id));
        let is_alive = |voter: &&Server| self.has_status(voter.id, MemberStatus::Alive);
        let (alive, absent): (Vec<_>, Vec<_>) = remaining.partition(is_alive);
        alive.len() > absent.len()
    }

    /// Removes dead voters if that lowers the quorum. That takes one removal from an even number of
    /// voters, and two from an odd number. Any other dead voter is kept: it does not raise the
    /// quorum, and it can vote again as soon as it returns.
    fn remove_dead(&self, plan: &mut Plan) -> Option<Decision> {
        // A silent voter becomes dead by time alone, without any gossip event.
        if self.voters().any(|voter| !self.is_dead(voter) && !self.silent_for(voter.id).is_zero()) {
            plan.recheck_soon = true;
        }

        let voter_count = self.voters().count();
        let mut dead: Vec<_> = self.dead_voters().collect();
        let removals_needed = if voter_count.is_multiple_of(2) { 1 } else { 2 };
        let autopilot = &self.local.autopilot;
        if !autopilot.cleanup_dead_servers
            || dead.len() < removals_needed
            || voter_count < autopilot.min_voters() + removals_needed
        {
            return None;
        }

        // Prefer servers whose machine was replaced, then those silent the longest. The first key
        // is negated because `false` sorts first.
        dead.sort_by_key(|server| (!self.is_replaced(server), Reverse(self.silent_for(server.id))));
        dead.truncate(removals_needed);
        let names = dead.iter().map(|server| self.display_name(server)).join(" and ");
        let verb = if removals_needed == 1 { "is" } else { "are" };
        let remaining = voter_count - removals_needed;
        let reason = format!(
            "{names} {verb} dead and removed: {remaining} voters remain, of which {} must be alive",
            remaining / 2 + 1
        );
        let ids = dead.iter().map(|server| server.id);
        Some(Decision { change: MembershipChange::Remove(ids.collect()), reason })
    }

    /// Returns a dead server's name for log messages. An alive server may now have the same name.
    fn display_name(&self, server: &Server) -> String {
        let name = &server.peer.name;
        if self.is_replaced(server) { format!("the former {name}") } else { name.clone() }
    }

    /// Returns whether another machine has the server's name.
    fn is_replaced(&self, server: &Server) -> bool {
        self.alive().any(|member| member.id != server.id && same_name(&member.peer, &server.peer))
    }

    /// Removes a learner that does not respond, to make way for others.
    fn remove_silent_learner(&self) -> Option<Decision> {
        let mut learners = self.servers.iter().filter(|server| !server.voter);
        let server = learners.find(|learner| self.silent_for(learner.id) >= LEARNER_TIMEOUT)?;
        let Peer { name, address } = &server.peer;
        let reason = format!("{name} is removed: it has not responded at {address} for a minute");
        Some(Decision { change: MembershipChange::Remove([server.id].into()), reason })
    }

    /// Adds a server that is in the pool but not in the cluster, once it responds at its advertised
    /// address.
    fn add_learner(&self, plan: &mut Plan) -> Option<Decision> {
        for member in self.alive() {
            if self.servers.iter().any(|server| server.id == member.id) {
                continue;
            }
            if !self.may_add(member, plan) {
                continue;
            }
            let Peer { name, address } = &member.peer;
            let reason = format!("{name} at {address} is added as a learner");
            let change = MembershipChange::AddLearner(member.id, member.peer.clone());
            return Some(Decision { change, reason });
        }
        None
    }

    /// Returns whether `member` may join the cluster now. Adds any rejection or probe to `plan`.
    fn may_add(&self, member: &GossipServer, plan: &mut Plan) -> bool {
        let Peer { name, address } = &member.peer;
        if self.local.bootstrap && member.bootstrap {
            plan.rejected.push(format!(
                "{name} is not added: it has bootstrap set, like this server, so each \
                 leads its own cluster; set it on only one server"
            ));
            return false;
        }
        if let Some(format) = &self.local.format
            && let Some(kind) = member.newest_kind
            && kind < format.kind
        {
            plan.rejected.push(format!(
                "{name} is not added: it reads formats up to {kind}, but the cluster has format \
                 {}; it needs herald {} or later",
                format.kind, format.release
            ));
            return false;
        }

        // A rebuilt machine has a new ID under the old name. Wait until the old server is dead.
        let holds_name =
            |server: &&Server| same_name(&server.peer, &member.peer) && !self.is_dead(server);
        if let Some(old) = self.servers.iter().find(holds_name) {
            plan.recheck_soon = true;
            // Warn only if the old server still responds. A silent one may soon count as dead.
            if self.silent_for(old.id).is_zero() {
                plan.rejected.push(format!(
                    "{name} at {address} is not added: the server with id {} has its name, \
                     and responds at {}",
                    old.id, old.peer.address
                ));
            }
            return false;
        }

        let endpoint = (member.id, *address);
        let Some(identity) = self.identity_at(endpoint, plan) else {
            // The server has not responded yet. Warn only after several probes have failed.
            let result = self.probe_results.get(&endpoint);
            if let Some(ProbeResult::NoResponse(WARN_AFTER_FAILED_PROBES..)) = result {
                plan.rejected.push(format!(
                    "{name} is not added: it does not respond at {address}; is that TCP port \
                     open?"
                ));
            }
            return false;
        };
        // A server that was removed from this cluster still has its log, and may return with
        // it.
        let is_returning =
            identity.relation == ClusterRelation::SameCluster && identity.peer == member.peer;
        if !is_returning && identity.relation != ClusterRelation::NoCluster {
            plan.rejected.push(format!(
                "{name} at {address} is not added: it has the log of another cluster. To add \
                 it to this one, stop it, move `raft` out of its data \
                 directory, and start it again"
            ));
            return false;
        }
        true
    }

    /// Promotes stable learners (those that have been caught up for `stabilization_time`) if that
    /// raises the fault tolerance: one if the number of alive voters is even, otherwise two
    /// together.
    fn promote_learners(&self, plan: &mut Plan) -> Option<Decision> {
        let may_vote = |id| self.alive().any(|member| member.id == id && member.may_vote);
        let learners: Vec<_> =
            self.servers.iter().filter(|server| !server.voter && may_vote(server.id)).collect();
        let live_voters = self.voters().filter(|server| !self.is_dead(server)).count();
        // An even number of voters tolerates no more failures than the odd number below it, but
        // needs a larger quorum.
        let promotions_needed = if live_voters.is_multiple_of(2) { 1 } else { 2 };
        if learners.len() < promotions_needed {
            return None;
        }

        // Learners become stable by time alone, without any gossip event.
        plan.recheck_soon = true;
        let stable: Vec<_> = learners
            .iter()
            .filter(|learner| self.is_stable(learner.id))
            .take(promotions_needed)
            .collect();
        if stable.len() < promotions_needed {
            return None;
        }
        let names = stable.iter().map(|server| &*server.peer.name).join(" and ");
        let verb = if promotions_needed == 1 { "has" } else { "have" };
        let reason = format!("{names} {verb} caught up: promoted to voter");
        let ids = stable.iter().map(|server| server.id);
        Some(Decision { change: MembershipChange::Promote(ids.collect()), reason })
    }

    fn is_stable(&self, id: ServerId) -> bool {
        // A server that is elected during its own removal leads as a learner. It has the whole log,
        // but no observation shows that.
        if id == self.local.id {
            return true;
        }
        let required = self.local.autopilot.stabilization_time;
        self.observations.get(&id).is_some_and(|observation| observation.caught_up_for >= required)
    }
}

fn same_name(one: &Peer, other: &Peer) -> bool {
    one.name.eq_ignore_ascii_case(&other.name)
}

/// Describes a change of a server's name, of its address, or of both.
pub(super) fn describe_update(old: &Peer, new: &Peer) -> String {
    let moved = format!("moved from {} to {}", old.address, new.address);
    if old.name == new.name {
        format!("{} {moved}", new.name)
    } else if old.address == new.address {
        format!("{} was renamed to {}", old.name, new.name)
    } else {
        format!("{} was renamed to {} and {moved}", old.name, new.name)
    }
}
