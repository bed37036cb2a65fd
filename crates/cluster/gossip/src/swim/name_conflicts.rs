//! Resolves claims on a known name from a different address. The claimant may be the same node
//! restarted elsewhere, a replacement machine, or a second node given the name by mistake.
//!
//! The *holder*, the node that has the name now, is pinged. If its host refuses the connection, or
//! the ping times out (after a second in a LAN pool), the claim succeeds. If the holder acks, the
//! claim is rejected and each side is notified of the other. A rejected claim is retained for a
//! while, and reconsidered when the holder stops responding.

use std::time::Duration;

use super::delegate::StepContext;
use super::members::{LOCAL_SLOT, NodeRecord, Slot};
use super::name_claims::{Claim, ClaimKey, MAX_CLAIMS, PendingPing};
use super::node::Recipient;
use super::{Event, Name, Node, Swim};
use crate::actions::{StreamRequest, Time};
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
    /// Handles the claim of `node` on the name of the node in `slot`, which has a different
    /// address. The claimant gets the name immediately if the holder is dead or has left. Otherwise
    /// the holder is pinged first.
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

        let key = ClaimKey::new(&node);
        let now = step.now;
        if let Some(claim) = self.name_claims.all.get_mut(&key) {
            claim.node = node;
            claim.incarnation = incarnation;
            claim.last_claimed = now;
            claim.withdrawn = false;
            // Gossip repeats a claim many times. Do not ping the holder for each copy.
            let was_pinged_recently = now.saturating_sub(claim.last_pinged) < MIN_PING_INTERVAL;
            if claim.pending_ping.is_some() || was_pinged_recently {
                return;
            }
        } else {
            if !self.name_claims.ensure_capacity(now) {
                return;
            }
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
        }

        self.ping_holder(step, slot, &key);
    }

    /// Pings the holder of the name over UDP and TCP. Either ack is enough.
    fn ping_holder(&mut self, step: &mut StepContext<'_>, slot: Slot, key: &ClaimKey) {
        if let Some(ping) = self.ping_udp_and_tcp(step, slot)
            && let Some(claim) = self.name_claims.all.get_mut(key)
        {
            claim.last_pinged = step.now;
            claim.pending_ping = Some(ping);
        }
    }

    /// Starts a *challenge*: pings the node `name`, whose node ID another node now uses. The pinged
    /// node is declared dead unless it acks.
    pub(super) fn challenge(&mut self, step: &mut StepContext<'_>, name: &str) {
        let Some((slot, record)) = self.members.by_name(name) else {
            return;
        };
        if !record.is_live()
            || slot == LOCAL_SLOT
            || self.name_claims.challenges.len() >= MAX_CLAIMS
        {
            return;
        }

        if let Some(ping) = self.ping_udp_and_tcp(step, slot) {
            self.name_claims.challenges.push(ping);
        }
    }

    /// Pings the node in `slot` over UDP and TCP. Returns `None` if the slot is empty.
    fn ping_udp_and_tcp(&mut self, step: &mut StepContext<'_>, slot: Slot) -> Option<PendingPing> {
        let node = &self.members.get(slot)?.node;
        let name = node.name.clone();
        let address = node.address;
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

    /// Handles an ack that belongs to no regular probe. An ack from the holder of a claimed name
    /// rejects the claim. The holder and the claimant are then told about each other, so that both
    /// log the conflict.
    pub(super) fn on_holder_ack(&mut self, step: &mut StepContext<'_>, sequence: u32) {
        // For a challenge, an ack needs no further action: the node is alive.
        self.name_claims.take_challenge(sequence);
        let Some(key) = self.name_claims.find_by_ping(|ping| ping.sequence == sequence) else {
            return;
        };

        let holder = match self.members.by_name(&key.name) {
            Some((_, record)) if record.previous_address.as_deref() != Some(&key.address) => {
                record.clone()
            }
            // There is no conflict if the holder is no longer known, or if the claim is only stale
            // gossip about the holder's previous address.
            _ => {
                self.name_claims.all.remove(&key);
                return;
            }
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

        let claimant = claim.node.clone();
        let claimant_alive = Message::Alive(claimant.alive(claim.incarnation));
        let holder_alive = Message::Alive(holder.node.alive(holder.incarnation));
        step.notify(Event::Conflict { known: &holder.node, other: claimant.address });
        // The claimant's address is unverified, so send no broadcasts with these messages.
        self.send(step, Recipient::bare(holder.node.address), &claimant_alive);
        self.send(step, Recipient::bare(claimant.address), &holder_alive);
    }

    /// Handles a refused TCP connection to a name's holder or to a challenged node. The refusal
    /// means that the pinged node is gone.
    pub(super) fn on_holder_refused(&mut self, step: &mut StepContext<'_>, sequence: u32) {
        if let Some(key) = self.name_claims.find_by_ping(|ping| ping.sequence == sequence) {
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
        while let Some(key) = self.name_claims.find_by_ping(|ping| ping.deadline <= now) {
            self.grant_claim(step, &key);
        }

        // All challenges have the same timeout, so the oldest expires first.
        while let Some(oldest) = self.name_claims.challenges.first()
            && oldest.deadline <= now
        {
            let expired = self.name_claims.challenges.remove(0);
            self.challenge_failed(step, &expired.name);
        }
    }

    /// Whether a claim on this name was recently rejected, so that two nodes may be using the name.
    pub(super) fn is_disputed(&self, name: &str) -> bool {
        self.name_claims.all.values().any(|claim| claim.rejected && *claim.node.name == *name)
    }

    /// Reconsiders the newest rejected claim on the name of the node in `slot`, which has become
    /// suspect, has died or has left.
    pub(super) fn reconsider_claims(&mut self, step: &mut StepContext<'_>, slot: Slot) {
        let Some(record) = self.members.get(slot) else {
            return;
        };
        let Some(key) = self.newest_open_claim(step.now, &record.node.name) else {
            return;
        };

        // A suspect holder gets one more ping. A holder that is dead or has left loses the name
        // immediately.
        if record.is_live() {
            self.ping_holder(step, slot, &key);
        } else {
            self.grant_claim(step, &key);
        }
    }

    /// Returns the newest claim on `name` that is fresh, not withdrawn and not waiting for a ping.
    fn newest_open_claim(&self, now: Time, name: &str) -> Option<ClaimKey> {
        let is_open = |claim: &Claim| {
            let is_fresh = now.saturating_sub(claim.last_claimed) <= FRESH_CLAIM_AGE;
            is_fresh && !claim.withdrawn && claim.pending_ping.is_none()
        };
        self.name_claims
            .all
            .iter()
            .filter(|(key, claim)| *key.name == *name && is_open(claim))
            .max_by_key(|(_, claim)| claim.last_claimed)
            .map(|(key, _)| key.clone())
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
    fn grant_claim(&mut self, step: &mut StepContext<'_>, key: &ClaimKey) {
        let holder = self.members.by_name(&key.name);
        let holder_is_live = holder.is_some_and(|(_, record)| record.is_live());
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
        if let Some(slot) = self.members.find(&key.name) {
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
        let Some(holder) = self.members.get(slot) else {
            return;
        };
        let old_address = holder.node.address;
        let old_incarnation = holder.incarnation;

        self.name_claims.all.remove(&ClaimKey::new(node));
        // Another claim from this address has already succeeded.
        if old_address == node.address {
            return;
        }

        let Node { name, address, .. } = node;
        tracing::info!(
            "{name} moved to {address}: its old address {old_address} no longer responds"
        );
        self.accept_alive(step, slot, node.clone(), &node.alive(incarnation));
        // With a higher incarnation, the new holder already outranks all gossip about the old one.
        if incarnation > old_incarnation {
            return;
        }

        // Stale gossip about the old holder must not count against the new holder. Send the new
        // holder a suspicion at the old incarnation, so that it refutes with a higher incarnation.
        let own_name = self.own().name.clone();
        let suspect = Message::Suspect(Accusation {
            incarnation: old_incarnation,
            node: &node.name,
            from: &own_name,
        });
        self.send(step, Recipient::member(node.address), &suspect);
    }
}
