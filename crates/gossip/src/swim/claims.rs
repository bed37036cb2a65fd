//! Names that are claimed from another address: a node that was started anew elsewhere, another
//! machine in its place, or a second one that got the name by mistake.
//!
//! The node that is known is asked whether it is still there. If its host refuses, or nothing comes
//! for a second, the claim holds at once. If it answers, the newcomer stays out, and both hear of
//! each other. A refused claim is kept for a while: it is looked at again when the known node no
//! longer answers.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use super::delegate::Turn;
use super::gossip::Receiver;
use super::members::{OWN, Record, Slot};
use super::{Event, Name, Node, Swim};
use crate::actions::{Request, Time};
use crate::wire::{Accusation, Message};

/// Claims that are kept at a time; further ones must be made again later.
const CLAIMS_MAX: usize = 256;
/// Silence of the known node after which a claim holds, at least.
const SILENCE: Duration = Duration::from_secs(1);
/// Shortest time between two questions because of one claim.
const PAUSE: Duration = Duration::from_secs(1);
/// Time since a claim was last made within which it holds as soon as the known node is gone.
const FRESH: Duration = Duration::from_secs(60);
/// Time for which it is remembered that a claim was refused.
const KEPT: Duration = Duration::from_secs(10 * 60);
/// Time between two messages to both sides about one claim.
const QUIET: Duration = Duration::from_secs(60);

/// One claim on a name that another node has.
#[derive(Clone, Debug)]
struct Claim {
    /// What the newcomer says of itself.
    node: Node,
    incarnation: u32,
    /// When it was made last.
    heard: Time,
    /// When the known node was asked last.
    asked: Time,
    /// The ping that is not answered yet, and until when it may be.
    waiting: Option<(u32, Time)>,
    /// Whether the known node has answered.
    refused: bool,
    /// Whether a node of that name has said since that it leaves: perhaps this one.
    withdrawn: bool,
    /// When both sides may be told again.
    quiet_until: Time,
}

/// A node that is asked whether it is still there, though no other node claims its name.
#[derive(Clone, Debug)]
struct Challenge {
    name: Name,
    sequence: u32,
    until: Time,
}

/// All claims, by name and address of the newcomer; and challenges, the oldest first.
#[derive(Debug, Default)]
pub(super) struct Claims {
    all: BTreeMap<(Name, SocketAddr), Claim>,
    challenges: Vec<Challenge>,
}

impl Claims {
    /// When the first known node has been silent for long enough.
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

    /// Whether a node at `ip` was refused `name`, because the node that has it answers.
    pub(super) fn refuses(&self, name: &str, ip: IpAddr) -> bool {
        let mut claims = self.all.values();
        claims.any(|claim| {
            claim.refused && *claim.node.name == *name && claim.node.address.ip() == ip
        })
    }

    /// Makes room for one more: whether there is any.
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

    /// Ends the challenge that a ping was sent for, and returns the node's name.
    fn end_challenge(&mut self, sequence: u32) -> Option<Name> {
        let place =
            (self.challenges.iter()).position(|challenge| challenge.sequence == sequence)?;
        Some(self.challenges.remove(place).name)
    }
}

impl Swim {
    /// Takes the word of a node that has the name of the one in `slot`, but another address. It gets
    /// the name at once if the known node is dead or gone; else that one is asked first.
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

    /// Pings the node that has the name, over a packet and over a stream: one answer is enough.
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

    /// Asks a node that is known whether it is still there: another one has its id.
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

    /// Pings a node over a packet and over a stream. Returns the sequence of the ping, and when the
    /// node has been silent for long enough.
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

    /// A ping was answered that was none of a probe: if it was one because of a claim, the newcomer
    /// stays out, and both sides are told of each other, so that the logs of both name both.
    pub(super) fn known_answered(&mut self, turn: &mut Turn<'_>, sequence: u32) {
        self.claims.end_challenge(sequence);
        let Some(key) = self.claims.find(sequence) else {
            return;
        };
        let known = self.members.by_name(&key.0);
        let known = known.map(|(_, record)| record.clone());
        // Where the node was before, others may still believe it to be: that is no conflict.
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

    /// A stream to the node that has a name was refused: the node is gone.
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

    /// Lets those claims hold whose known node has said nothing for long enough.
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

    /// Whether another node was refused this name lately, and may still go by it.
    pub(super) fn is_disputed(&self, name: &str) -> bool {
        let mut claims = self.claims.all.values();
        claims.any(|claim| claim.refused && *claim.node.name == *name)
    }

    /// Reconsiders the refused claims on the name of a node that does not answer now.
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

    /// Notes that a node leaves that goes by a disputed name: it may be one that was refused it.
    pub(super) fn withdraw(&mut self, name: &str) {
        let claims = self.claims.all.values_mut();
        for claim in claims.filter(|claim| *claim.node.name == *name) {
            claim.withdrawn = true;
        }
    }

    /// Gives a name to the node that claims it.
    fn hand_over(&mut self, turn: &mut Turn<'_>, key: &(Name, SocketAddr)) {
        let lives = (self.members.by_name(&key.0)).is_some_and(|(_, record)| record.is_live());
        if let Some(claim) = self
            .claims
            .all
            .get_mut(key)
            .filter(|it| it.refused && lives)
        {
            // The known node has answered before, so it may only be restarting. Once the pool calls it
            // dead, this claim is looked at again.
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

    /// Puts a node in the place of the one that had its name.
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
            "{} is at {} now: nobody answers at {before} any more",
            node.name,
            node.address
        );
        self.accept_alive(turn, slot, node.clone(), &node.alive(incarnation));
        if incarnation > accused {
            return;
        }
        // What others still say of the old node must not count against the new one: it is accused, and
        // answers with an incarnation above that.
        let own = self.own().name.clone();
        let suspect = Message::Suspect(Accusation {
            incarnation: accused,
            node: &node.name,
            from: &own,
        });
        self.send(turn, Receiver::member(node.address), &suspect);
    }
}
