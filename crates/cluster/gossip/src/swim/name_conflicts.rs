//! Resolves claims on a known name from a different address. The claimant may be the same node
//! restarted elsewhere, a replacement machine, or a second node given the name by mistake.
//!
//! The current holder is pinged. If its host refuses the connection, or nothing arrives for a
//! second, the claim succeeds immediately. If it acks, the claimant is rejected and each side is
//! notified of the other. A rejected claim is retained for a while, and reconsidered when the
//! holder stops responding.

use std::net::SocketAddr;
use std::time::Duration;

use super::delegate::StepContext;
use super::members::{LOCAL_SLOT, NodeRecord, Slot};
use super::name_claims::{Claim, MAX_CLAIMS, PendingPing};
use super::node::Recipient;
use super::{Event, Name, Node, Swim};
use crate::actions::StreamRequest;
use crate::wire::{Accusation, Message};
/// Minimum time to wait for the holder's ack before a claim succeeds.
const MIN_HOLDER_TIMEOUT: Duration = Duration::from_secs(1);
/// Minimum interval between pings of the holder for one claim.
const MIN_PING_INTERVAL: Duration = Duration::from_secs(1);
/// When the holder is gone, a rejected claim succeeds only if the claimant last made it within this
/// time.
const FRESH_CLAIM_AGE: Duration = Duration::from_secs(60);
/// Minimum interval between conflict notifications for one claim.
const NOTIFY_INTERVAL: Duration = Duration::from_secs(60);

impl Swim {
    /// Handles a node that claims, from a different address, the name of the node at `slot` in the
    /// node table. The claimant gets the name immediately if the holder is dead or has left.
    /// Otherwise the holder is pinged first.
    pub(super) fn on_name_claim(
        &mut self,
        step: &mut StepContext<'_>,
        slot: Slot,
        node: Node,
        incarnation: u32,
    ) {
        if !self.members.get(slot).is_some_and(NodeRecord::is_live) {
            return self.replace_holder(step, slot, &node, incarnation);
        }
        let key = (node.name.clone(), node.address);
        let now = step.now;
        if let Some(claim) = self.name_claims.all.get_mut(&key) {
            claim.node = node;
            claim.incarnation = incarnation;
            claim.last_claimed = now;
            claim.withdrawn = false;
            // Gossip repeats a claim many times. Do not ping the holder for each copy.
            if claim.pending_ping.is_some()
                || now.saturating_sub(claim.last_pinged) < MIN_PING_INTERVAL
            {
                return;
            }
        } else if self.name_claims.ensure_capacity(now) {
            let claim = Claim {
                node,
                incarnation,
                last_claimed: now,
                last_pinged: now,
                pending_ping: None,
                rejected: false,
                withdrawn: false,
                quiet_until: now,
            };
            self.name_claims.all.insert(key.clone(), claim);
        } else {
            return;
        }
        self.ping_holder(step, slot, &key);
    }

    /// Pings the holder of the name over UDP and TCP. Either ack is enough.
    fn ping_holder(&mut self, step: &mut StepContext<'_>, slot: Slot, key: &(Name, SocketAddr)) {
        if let Some(ping) = self.ping_udp_and_tcp(step, slot)
            && let Some(claim) = self.name_claims.all.get_mut(key)
        {
            claim.last_pinged = step.now;
            claim.pending_ping = Some((ping.sequence, ping.deadline));
        }
    }

    /// Checks whether a known node is still alive, because another node now has its ID.
    pub(super) fn challenge(&mut self, step: &mut StepContext<'_>, name: &str) {
        if let Some((slot, record)) = self.members.by_name(name)
            && record.is_live()
            && slot != LOCAL_SLOT
            && self.name_claims.challenges.len() < MAX_CLAIMS
            && let Some(ping) = self.ping_udp_and_tcp(step, slot)
        {
            self.name_claims.challenges.push(ping);
        }
    }

    /// Pings the node in `slot` over UDP and TCP. Returns `None` if the slot is empty.
    fn ping_udp_and_tcp(&mut self, step: &mut StepContext<'_>, slot: Slot) -> Option<PendingPing> {
        let node = &self.members.get(slot)?.node;
        let (name, address) = (node.name.clone(), node.address);
        let sequence = self.probes.next_sequence();
        let deadline = step.now + MIN_HOLDER_TIMEOUT.max(self.config.probe_timeout * 2);
        step.actions.requests.push(StreamRequest::Ping {
            to: address,
            node: name.clone(),
            sequence,
            deadline,
        });
        let own = self.own().clone();
        self.send(step, Recipient::member(address), &own.ping(&name, sequence));
        Some(PendingPing { name, sequence, deadline })
    }

    /// Handles an ack that belongs to no regular probe. If it is from the holder of a claimed name,
    /// rejects the claim and tells the holder and the claimant about each other, so that both log
    /// the conflict.
    pub(super) fn on_holder_ack(&mut self, step: &mut StepContext<'_>, sequence: u32) {
        // For a challenge, an ack needs no further action: the node is alive.
        self.name_claims.take_challenge(sequence);
        let Some(key) = self.name_claims.find_by_ping(|sent, _| sent == sequence) else {
            return;
        };
        // The key is the claimed name and the claimant's address.
        let known = self.members.by_name(&key.0);
        let known = known.map(|(_, record)| record.clone());
        // Peers may still gossip the node's previous address, which is not a conflict.
        let Some(known) = known.filter(|known| known.previous_address.as_deref() != Some(&key.1))
        else {
            self.name_claims.all.remove(&key);
            return;
        };
        let Some(claim) = self.name_claims.all.get_mut(&key) else {
            return;
        };
        claim.pending_ping = None;
        claim.rejected = true;
        if claim.quiet_until > step.now {
            return;
        }
        claim.quiet_until = step.now + NOTIFY_INTERVAL;
        let claim = claim.clone();
        step.notify(Event::Conflict { known: &known.node, other: claim.node.address });
        for (address, node, incarnation) in [
            (known.node.address, &claim.node, claim.incarnation),
            (claim.node.address, &known.node, known.incarnation),
        ] {
            // The claimant's address is unverified, so send no broadcasts with these messages.
            let alive = Message::Alive(node.alive(incarnation));
            self.send(step, Recipient::bare(address), &alive);
        }
    }

    /// Handles a refused TCP connection to a name's holder or to a challenged node. The refusal
    /// means that the pinged node is gone.
    pub(super) fn on_holder_refused(&mut self, step: &mut StepContext<'_>, sequence: u32) {
        if let Some(key) = self.name_claims.find_by_ping(|sent, _| sent == sequence) {
            self.grant_claim(step, &key);
        } else if let Some(name) = self.name_claims.take_challenge(sequence) {
            self.challenge_failed(step, &name);
        }
    }

    /// Declares a challenged node dead.
    fn challenge_failed(&mut self, step: &mut StepContext<'_>, name: &Name) {
        if let Some(slot) = self.members.find(name) {
            self.declare_dead(step, slot);
        }
    }

    /// Resolves the claims and challenges whose pings have timed out.
    pub(super) fn claim_tick(&mut self, step: &mut StepContext<'_>) {
        let now = step.now;
        self.name_claims.expire(now);
        while let Some(key) = self.name_claims.find_by_ping(|_, deadline| deadline <= now) {
            self.grant_claim(step, &key);
        }
        // All challenges have the same timeout, so the oldest expires first.
        while let Some(challenge) =
            (self.name_claims.challenges.first()).filter(|it| it.deadline <= step.now)
        {
            let name = challenge.name.clone();
            self.name_claims.challenges.remove(0);
            self.challenge_failed(step, &name);
        }
    }

    /// Whether another node was recently denied this name and may still be using it.
    pub(super) fn is_disputed(&self, name: &str) -> bool {
        let mut claims = self.name_claims.all.values();
        claims.any(|claim| claim.rejected && *claim.node.name == *name)
    }

    /// Reconsiders the rejected claims on the name of a node that has stopped responding.
    pub(super) fn reconsider_claims(&mut self, step: &mut StepContext<'_>, slot: Slot) {
        let Some(record) = self.members.get(slot) else {
            return;
        };
        let (name, is_live) = (record.node.name.clone(), record.is_live());
        let is_fresh =
            |claim: &Claim| step.now.saturating_sub(claim.last_claimed) <= FRESH_CLAIM_AGE;
        let newest = (self.name_claims.all.iter())
            .filter(|((claimed, _), claim)| {
                *claimed == name
                    && claim.pending_ping.is_none()
                    && !claim.withdrawn
                    && is_fresh(claim)
            })
            .max_by_key(|(_, claim)| claim.last_claimed)
            .map(|(key, _)| key.clone());
        // A suspect holder gets one more ping. A dead one loses the name immediately.
        match newest {
            Some(key) if is_live => self.ping_holder(step, slot, &key),
            Some(key) => self.grant_claim(step, &key),
            None => {}
        }
    }

    /// Withdraws all claims on a disputed name after a leave, which may have come from a rejected
    /// claimant.
    pub(super) fn withdraw_claims(&mut self, name: &str) {
        let claims = self.name_claims.all.values_mut();
        for claim in claims.filter(|claim| *claim.node.name == *name) {
            claim.withdrawn = true;
        }
    }

    /// Transfers a name to its claimant. The holder keeps the name if it acked an earlier ping for
    /// this claim and has not been declared dead since.
    fn grant_claim(&mut self, step: &mut StepContext<'_>, key: &(Name, SocketAddr)) {
        let holder_is_live =
            (self.members.by_name(&key.0)).is_some_and(|(_, record)| record.is_live());
        if let Some(claim) = self.name_claims.all.get_mut(key)
            && claim.rejected
            && holder_is_live
        {
            // The holder acked earlier, so it may only be restarting. The claim is reconsidered
            // once the pool declares the holder dead.
            claim.pending_ping = None;
            return;
        }
        let Some(claim) = self.name_claims.all.remove(key) else {
            return;
        };
        if let Some(slot) = self.members.find(&key.0) {
            self.replace_holder(step, slot, &claim.node, claim.incarnation);
        }
    }

    /// Replaces the holder of a name with `node`.
    fn replace_holder(
        &mut self,
        step: &mut StepContext<'_>,
        slot: Slot,
        node: &Node,
        incarnation: u32,
    ) {
        let Some(known) = self.members.get(slot) else {
            return;
        };
        let (old_address, old_incarnation) = (known.node.address, known.incarnation);
        let (name, address) = (&node.name, node.address);
        self.name_claims.all.remove(&(name.clone(), address));
        // Another claim from this address has already succeeded.
        if old_address == address {
            return;
        }
        tracing::info!(
            "{name} moved to {address}: its old address {old_address} no longer responds"
        );
        self.accept_alive(step, slot, node.clone(), &node.alive(incarnation));
        if incarnation > old_incarnation {
            return;
        }
        // Stale gossip about the old holder must not count against the new one. Send the new holder
        // a suspicion at the old incarnation, so that it refutes with a higher one.
        let own_name = self.own().name.clone();
        let suspect = Message::Suspect(Accusation {
            incarnation: old_incarnation,
            node: &node.name,
            from: &own_name,
        });
        self.send(step, Recipient::member(node.address), &suspect);
    }
}
