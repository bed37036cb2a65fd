//! The state of name conflicts, which `name_conflicts` resolves. A *claim* is an alive message with
//! a known name and a different address. The node at that address is the *claimant*, and the known
//! node is the *holder* of the name.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use super::{Name, Node};
use crate::actions::Time;

/// Maximum number of tracked claims, and also of challenges. Further claimants must try again
/// later.
pub(super) const MAX_CLAIMS: usize = 256;
/// How long a rejected claim is retained.
const CLAIM_TTL: Duration = Duration::from_secs(10 * 60);

/// Identifies a claim.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ClaimKey {
    /// The claimed name.
    pub(super) name: Name,
    /// The claimant's address.
    pub(super) address: SocketAddr,
}

impl ClaimKey {
    pub(super) fn new(claimant: &Node) -> Self {
        Self { name: claimant.name.clone(), address: claimant.address }
    }
}

/// A claim on a name that another node holds.
#[derive(Clone, Debug)]
pub(super) struct Claim {
    /// The claimant.
    pub(super) node: Node,
    pub(super) incarnation: u32,
    /// When the claim was last made.
    pub(super) last_claimed: Time,
    /// When the holder was last pinged.
    pub(super) last_pinged: Time,
    /// The ping to the holder, while it is in flight.
    pub(super) pending_ping: Option<PendingPing>,
    /// Whether the claim was rejected because the holder acked.
    pub(super) rejected: bool,
    /// Whether a node with this name, possibly the claimant, has announced a leave since the claim
    /// was last made. A withdrawn claim is not reconsidered when the holder fails.
    pub(super) withdrawn: bool,
    /// Until this time, conflict notifications are suppressed.
    pub(super) quiet_until: Time,
}

/// A ping, sent over both UDP and TCP, that checks whether the named node is still alive.
#[derive(Clone, Debug)]
pub(super) struct PendingPing {
    pub(super) name: Name,
    pub(super) sequence: u32,
    pub(super) deadline: Time,
}

/// All claims, keyed by name and claimant address, and all challenges, oldest first.
#[derive(Debug, Default)]
pub(super) struct NameClaims {
    pub(super) all: BTreeMap<ClaimKey, Claim>,
    /// A challenge is a ping that checks whether a node is still alive, after another node has
    /// appeared with the same node ID under a different name.
    pub(super) challenges: Vec<PendingPing>,
}

impl NameClaims {
    /// Returns the earliest deadline of any ping in flight.
    pub(super) fn deadline(&self) -> Option<Time> {
        let holder_pings = self.all.values().filter_map(|claim| claim.pending_ping.as_ref());
        holder_pings.chain(&self.challenges).map(|ping| ping.deadline).min()
    }

    /// Extends all running deadlines by `time`.
    pub(super) fn postpone(&mut self, time: Duration) {
        for claim in self.all.values_mut() {
            if let Some(ping) = &mut claim.pending_ping {
                ping.deadline += time;
            }
        }
        for challenge in &mut self.challenges {
            challenge.deadline += time;
        }
    }

    /// Whether a node at `ip` was denied `name` because its holder responds.
    pub(super) fn is_rejected(&self, name: &str, ip: IpAddr) -> bool {
        self.all.values().any(|claim| {
            claim.rejected && *claim.node.name == *name && claim.node.address.ip() == ip
        })
    }

    /// Expires old claims if the table is full. Returns whether another claim fits.
    pub(super) fn ensure_capacity(&mut self, now: Time) -> bool {
        if self.all.len() >= MAX_CLAIMS {
            self.expire(now);
        }
        self.all.len() < MAX_CLAIMS
    }

    /// Removes the claims that are older than [`CLAIM_TTL`] and have no ping in flight.
    pub(super) fn expire(&mut self, now: Time) {
        self.all.retain(|_, claim| {
            claim.pending_ping.is_some() || now.saturating_sub(claim.last_claimed) <= CLAIM_TTL
        });
    }

    /// Returns the key of a claim whose ping in flight satisfies `predicate`.
    pub(super) fn find_by_ping(
        &self,
        predicate: impl Fn(&PendingPing) -> bool,
    ) -> Option<ClaimKey> {
        for (key, claim) in &self.all {
            if let Some(ping) = &claim.pending_ping
                && predicate(ping)
            {
                return Some(key.clone());
            }
        }
        None
    }

    /// Removes the challenge with this ping sequence number and returns the node's name.
    pub(super) fn take_challenge(&mut self, sequence: u32) -> Option<Name> {
        let index = self.challenges.iter().position(|challenge| challenge.sequence == sequence)?;
        Some(self.challenges.remove(index).name)
    }
}
