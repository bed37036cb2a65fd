//! Resolves claims on a known name from a different address. The claimant may be the same node
//! restarted elsewhere, a replacement machine, or a second node given the name by mistake.
//!
//! The current holder is pinged. If its host refuses the connection, or nothing arrives for a
//! second, the claim succeeds immediately. If it acks, the claimant is rejected and each side is
//! told about the other. A rejected claim is retained for a while, and reconsidered when the holder
//! stops responding.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use super::delegate::Turn;
use super::gossip::Receiver;
use super::members::{OWN, Record, Slot};
use super::{Event, Name, Node, Swim};
use crate::actions::{Request, Time};
use crate::wire::{Accusation, Message};

/// Maximum number of tracked claims. Further claimants must try again later.
const CLAIMS_MAX: usize = 256;
/// Minimum time to wait for the holder's ack before a claim succeeds.
const SILENCE: Duration = Duration::from_secs(1);
/// Minimum interval between pings of the holder for one claim.
const PAUSE: Duration = Duration::from_secs(1);
/// A claim renewed within this time succeeds as soon as the holder is gone.
const FRESH: Duration = Duration::from_secs(60);
/// How long a rejected claim is retained.
const KEPT: Duration = Duration::from_secs(10 * 60);
/// Minimum interval between conflict notifications for one claim.
const QUIET: Duration = Duration::from_secs(60);

/// A claim on a name that another node holds.
#[derive(Clone, Debug)]
struct Claim {
    /// The claimant.
    node: Node,
    incarnation: u32,
    /// When the claim was last made.
    heard: Time,
    /// When the holder was last pinged.
    asked: Time,
    /// The sequence number and deadline of the ping in flight.
    waiting: Option<(u32, Time)>,
    /// Whether the holder has acked.
    refused: bool,
    /// Whether a node with this name, possibly the claimant, has since announced a leave.
    withdrawn: bool,
    /// Suppresses conflict notifications until this time.
    quiet_until: Time,
}

/// A liveness check of a node whose ID, rather than its name, is now used by another.
#[derive(Clone, Debug)]
struct Challenge {
    name: Name,
    sequence: u32,
    until: Time,
}

/// All claims, keyed by name and claimant address, and all challenges, oldest first.
#[derive(Debug, Default)]
pub(super) struct Claims {
    all: BTreeMap<(Name, SocketAddr), Claim>,
    challenges: Vec<Challenge>,
}

impl Claims {
    /// Returns the earliest deadline of any ping in flight.
    pub(super) fn deadline(&self) -> Option<Time> {
        let waiting = self.all.values().filter_map(|claim| claim.waiting);
        let challenges = self.challenges.iter().map(|challenge| challenge.until);
        waiting.map(|(_, until)| until).chain(challenges).min()
    }

    /// Extends all running deadlines by `time`.
    pub(super) fn postpone(&mut self, time: Duration) {
        let waiting = self.all.values_mut().filter_map(|it| it.waiting.as_mut());
        let challenges = self
            .challenges
            .iter_mut()
            .map(|challenge| &mut challenge.until);
        for until in waiting.map(|(_, until)| until).chain(challenges) {
            *until += time;
        }
    }

    /// Whether a node at `ip` was denied `name` because its holder responds.
    pub(super) fn refuses(&self, name: &str, ip: IpAddr) -> bool {
        let mut claims = self.all.values();
        claims.any(|claim| {
            claim.refused && *claim.node.name == *name && claim.node.address.ip() == ip
        })
    }

    /// Expires old claims if the table is full. Returns whether another claim fits.
    fn has_room(&mut self, now: Time) -> bool {
        if self.all.len() >= CLAIMS_MAX {
            self.expire(now);
        }
        self.all.len() < CLAIMS_MAX
    }

    fn expire(&mut self, now: Time) {
        self.all
            .retain(|_, claim| claim.waiting.is_some() || now.saturating_sub(claim.heard) <= KEPT);
    }

    fn find(&self, sequence: u32) -> Option<(Name, SocketAddr)> {
        let waits = |claim: &Claim| claim.waiting.is_some_and(|(it, _)| it == sequence);
        let mut claims = self.all.iter();
        claims.find_map(|(key, claim)| waits(claim).then(|| key.clone()))
    }

    /// Removes the challenge with this ping sequence number and returns the node's name.
    fn end_challenge(&mut self, sequence: u32) -> Option<Name> {
        let place =
            (self.challenges.iter()).position(|challenge| challenge.sequence == sequence)?;
        Some(self.challenges.remove(place).name)
    }
}

impl Swim {
    /// Handles a node that claims the name in `slot` from a different address. It gets the name
    /// immediately if the holder is dead or has left. Otherwise the holder is pinged first.
    pub(super) fn claim(&mut self, turn: &mut Turn<'_>, slot: Slot, node: Node, incarnation: u32) {
        if !self.members.get(slot).is_some_and(Record::is_live) {
            return self.replace(turn, slot, &node, incarnation);
        }
        let key = (node.name.clone(), node.address);
        let now = turn.now;
        if let Some(claim) = self.claims.all.get_mut(&key) {
            claim.node = node;
            claim.incarnation = incarnation;
            claim.heard = now;
            claim.withdrawn = false;
            if claim.waiting.is_some() || now.saturating_sub(claim.asked) < PAUSE {
                return;
            }
        } else if self.claims.has_room(now) {
            let claim = Claim {
                node,
                incarnation,
                heard: now,
                asked: now,
                waiting: None,
                refused: false,
                withdrawn: false,
                quiet_until: now,
            };
            self.claims.all.insert(key.clone(), claim);
        } else {
            return;
        }
        self.ask_known(turn, slot, &key);
    }

    /// Pings the holder of the name over UDP and TCP. Either ack is enough.
    fn ask_known(&mut self, turn: &mut Turn<'_>, slot: Slot, key: &(Name, SocketAddr)) {
        let Some(record) = self.members.get(slot) else {
            return;
        };
        let (name, address) = (record.node.name.clone(), record.node.address);
        let (sequence, until) = self.ask(turn, &name, address);
        if let Some(claim) = self.claims.all.get_mut(key) {
            claim.asked = turn.now;
            claim.waiting = Some((sequence, until));
        }
    }

    /// Checks whether a known node is still alive, because another node now has its ID.
    pub(super) fn challenge(&mut self, turn: &mut Turn<'_>, name: &str) {
        let known = self.members.by_name(name);
        let Some((slot, record)) = known.filter(|(_, record)| record.is_live()) else {
            return;
        };
        if slot == OWN || self.claims.challenges.len() >= CLAIMS_MAX {
            return;
        }
        let (name, address) = (record.node.name.clone(), record.node.address);
        let (sequence, until) = self.ask(turn, &name, address);
        let challenge = Challenge {
            name,
            sequence,
            until,
        };
        self.claims.challenges.push(challenge);
    }

    /// Pings a node over UDP and TCP. Returns the ping's sequence number and deadline.
    fn ask(&mut self, turn: &mut Turn<'_>, name: &Name, address: SocketAddr) -> (u32, Time) {
        let sequence = self.probes.next_sequence();
        let deadline = turn.now + SILENCE.max(self.config.probe_timeout * 2);
        turn.actions.requests.push(Request::Ping {
            to: address,
            node: name.clone(),
            sequence,
            deadline,
        });
        let own = self.own().clone();
        self.send(turn, Receiver::member(address), &own.ping(name, sequence));
        (sequence, deadline)
    }

    /// Handles an ack that belongs to no probe. If it is from the holder of a claimed name, rejects
    /// the claim and tells each side about the other, so that both log the conflict.
    pub(super) fn known_answered(&mut self, turn: &mut Turn<'_>, sequence: u32) {
        self.claims.end_challenge(sequence);
        let Some(key) = self.claims.find(sequence) else {
            return;
        };
        let known = self.members.by_name(&key.0);
        let known = known.map(|(_, record)| record.clone());
        // Peers may still gossip the node's previous address, which is not a conflict.
        let Some(known) = known.filter(|known| known.before.as_deref() != Some(&key.1)) else {
            self.claims.all.remove(&key);
            return;
        };
        let Some(claim) = self.claims.all.get_mut(&key) else {
            return;
        };
        claim.waiting = None;
        claim.refused = true;
        if claim.quiet_until > turn.now {
            return;
        }
        claim.quiet_until = turn.now + QUIET;
        let claim = claim.clone();
        turn.event(Event::Conflict {
            known: &known.node,
            other: claim.node.address,
        });
        for (address, node, incarnation) in [
            (known.node.address, &claim.node, claim.incarnation),
            (claim.node.address, &known.node, known.incarnation),
        ] {
            let member = false;
            let alive = Message::Alive(node.alive(incarnation));
            self.send(turn, Receiver { address, member }, &alive);
        }
    }

    /// Handles a refused TCP connection to a name's holder or a challenged node, which means that
    /// it is gone.
    pub(super) fn known_refused(&mut self, turn: &mut Turn<'_>, sequence: u32) {
        if let Some(key) = self.claims.find(sequence) {
            self.hand_over(turn, &key);
        } else if let Some(name) = self.claims.end_challenge(sequence) {
            self.challenge_failed(turn, &name);
        }
    }

    /// Declares a challenged node dead.
    fn challenge_failed(&mut self, turn: &mut Turn<'_>, name: &Name) {
        if let Some(slot) = self.members.find(name) {
            self.declare_dead(turn, slot);
        }
    }

    /// Resolves the claims and challenges whose pings have timed out.
    pub(super) fn claim_tick(&mut self, turn: &mut Turn<'_>) {
        self.claims.expire(turn.now);
        while let Some(key) = (self.claims.all.iter()).find_map(|(key, claim)| {
            let silent = claim.waiting.is_some_and(|(_, until)| until <= turn.now);
            silent.then(|| key.clone())
        }) {
            self.hand_over(turn, &key);
        }
        while let Some(challenge) =
            (self.claims.challenges.first()).filter(|it| it.until <= turn.now)
        {
            let name = challenge.name.clone();
            self.claims.challenges.remove(0);
            self.challenge_failed(turn, &name);
        }
    }

    /// Whether another node was recently denied this name and may still be using it.
    pub(super) fn is_disputed(&self, name: &str) -> bool {
        let mut claims = self.claims.all.values();
        claims.any(|claim| claim.refused && *claim.node.name == *name)
    }

    /// Reconsiders the rejected claims on the name of a node that has stopped responding.
    pub(super) fn reconsider(&mut self, turn: &mut Turn<'_>, slot: Slot) {
        let Some(record) = self.members.get(slot) else {
            return;
        };
        let (name, live) = (record.node.name.clone(), record.is_live());
        let fresh = |claim: &Claim| turn.now.saturating_sub(claim.heard) <= FRESH;
        let newest = (self.claims.all.iter())
            .filter(|((claimed, _), claim)| {
                *claimed == name && claim.waiting.is_none() && !claim.withdrawn && fresh(claim)
            })
            .max_by_key(|(_, claim)| claim.heard)
            .map(|(key, _)| key.clone());
        match newest {
            Some(key) if live => self.ask_known(turn, slot, &key),
            Some(key) => self.hand_over(turn, &key),
            None => {}
        }
    }

    /// Withdraws all claims on a disputed name after a leave, which may have come from a rejected
    /// claimant.
    pub(super) fn withdraw(&mut self, name: &str) {
        let claims = self.claims.all.values_mut();
        for claim in claims.filter(|claim| *claim.node.name == *name) {
            claim.withdrawn = true;
        }
    }

    /// Transfers a name to its claimant.
    fn hand_over(&mut self, turn: &mut Turn<'_>, key: &(Name, SocketAddr)) {
        let lives = (self.members.by_name(&key.0)).is_some_and(|(_, record)| record.is_live());
        if let Some(claim) = self
            .claims
            .all
            .get_mut(key)
            .filter(|it| it.refused && lives)
        {
            // The holder acked earlier, so it may only be restarting. The claim is reconsidered
            // once the pool declares it dead.
            claim.waiting = None;
            return;
        }
        let Some(claim) = self.claims.all.remove(key) else {
            return;
        };
        if let Some(slot) = self.members.find(&key.0) {
            self.replace(turn, slot, &claim.node, claim.incarnation);
        }
    }

    /// Replaces the holder of a name with `node`.
    fn replace(&mut self, turn: &mut Turn<'_>, slot: Slot, node: &Node, incarnation: u32) {
        let Some(known) = self.members.get(slot) else {
            return;
        };
        let (before, accused) = (known.node.address, known.incarnation);
        self.claims.all.remove(&(node.name.clone(), node.address));
        if before == node.address {
            return;
        }
        tracing::info!(
            "{} moved to {}: its old address {before} no longer responds",
            node.name,
            node.address
        );
        self.accept_alive(turn, slot, node.clone(), &node.alive(incarnation));
        if incarnation > accused {
            return;
        }
        // Stale gossip about the old node must not count against the new one. Suspect it at the old
        // incarnation, so that it refutes with a higher one.
        let own = self.own().name.clone();
        let suspect = Message::Suspect(Accusation {
            incarnation: accused,
            node: &node.name,
            from: &own,
        });
        self.send(turn, Receiver::member(node.address), &suspect);
    }
}
