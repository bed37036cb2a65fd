//! Handles alive, suspect and dead messages. The highest incarnation wins, and only a node itself
//! may increase its incarnation.
//!
//! Suspect and dead messages are *accusations*. A node *refutes* an accusation by broadcasting an
//! alive message with a higher incarnation.

use std::net::SocketAddr;
use std::sync::Arc;

use super::delegate::StepContext;
use super::members::{Confirmation, LOCAL_SLOT, NodeRecord, Slot};
use super::suspicion::Suspicion;
use super::{
    Event, LeavePhase, MAX_META_BYTES, Name, Node, SuspicionBounds, Swim, SwimError, SwimState,
};
use crate::actions::Time;
use crate::wire::{Accusation, Alive, Message, Versions, is_valid_name};

/// Number of incarnations reserved above `MAX_CLAIMED_INCARNATION`, so that a node can refute even
/// a message with that incarnation.
const INCARNATION_HEADROOM: u32 = 1 << 20;

/// The highest incarnation that a message may claim for a node, regardless of the node's known
/// incarnation. A node refutes every false message up to this value, however far ahead the message
/// is, because other nodes may believe the message and consider the node dead.
const MAX_CLAIMED_INCARNATION: u32 = u32::MAX - INCARNATION_HEADROOM;

/// How far a claimed incarnation above `MAX_CLAIMED_INCARNATION` may exceed the known incarnation.
/// Only an attack pushes an incarnation that high, and the node itself advances in steps of one.
const MAX_INCARNATION_STEP: u32 = 1_024;

/// The worst local health score. In SWIM's Lifeguard extensions, this score rises when this node
/// itself seems slow.
const MAX_HEALTH_SCORE: u32 = 7;

impl Swim {
    /// Handles an alive message.
    pub(super) fn on_alive(&mut self, step: &mut StepContext<'_>, alive: &Alive<'_>) {
        let Some(address) = self.validate_alive(alive) else {
            return;
        };
        let alive = Alive { address, ..*alive };
        match self.members.find(alive.node) {
            Some(LOCAL_SLOT) => self.on_alive_about_self(step, &alive),
            Some(slot) => self.on_alive_about_peer(step, slot, &alive),
            None => self.on_alive_about_new_node(step, &alive),
        }
    }

    /// Validates an alive message. Returns its normalized address, or `None` if the message is
    /// invalid.
    fn validate_alive(&self, alive: &Alive<'_>) -> Option<SocketAddr> {
        let Versions([min_version, max_version, ..]) = alive.versions;
        let address = self.normalize_address(alive.address)?;
        let valid = is_valid_name(alive.node)
            && alive.meta.len() <= MAX_META_BYTES
            && min_version != 0
            && min_version <= max_version;
        valid.then_some(address)
    }

    /// Handles an alive message about this node. A message with another address comes from another
    /// node with the same name, and is reported as a conflict. A message that is newer than this
    /// node's own announcement, or contradicts it, comes from an earlier run and is refuted.
    fn on_alive_about_self(&mut self, step: &mut StepContext<'_>, alive: &Alive<'_>) {
        // A delayed alive message must not make a leaving node refute its own departure.
        if self.leaving != LeavePhase::NotLeaving {
            return;
        }
        if !self.is_plausible(step.now, LOCAL_SLOT, "alive", alive.incarnation) {
            return;
        }

        let own = self.members.own();
        if own.node.address != alive.address {
            step.notify(Event::Conflict { known: &own.node, other: alive.address });
            return;
        }
        // Peers are gossiping this node's own address under its name, so no other node has taken
        // the name from it.
        self.displaced = false;

        // At the same incarnation, different meta comes from an earlier run and must be superseded.
        let is_unchanged = *own.node.meta == *alive.meta && own.node.versions == alive.versions;
        let is_stale = alive.incarnation < own.incarnation;
        let is_echo = alive.incarnation == own.incarnation && is_unchanged;
        if !is_stale && !is_echo {
            self.refute(alive.incarnation);
        }
    }

    /// Handles an alive message about the known node in `slot`.
    fn on_alive_about_peer(&mut self, step: &mut StepContext<'_>, slot: Slot, alive: &Alive<'_>) {
        let Some(record) = self.members.get(slot) else {
            return;
        };
        let has_moved = record.node.address != alive.address;
        if !has_moved && alive.incarnation <= record.incarnation {
            return; // Nothing new. This is the most common case.
        }

        // Reuse the stored `meta` (serf's encoded tags) if it is unchanged, to avoid an allocation.
        let meta: Arc<[u8]> = if *record.node.meta == *alive.meta {
            Arc::clone(&record.node.meta)
        } else {
            alive.meta.into()
        };
        let node = Node {
            name: record.node.name.clone(),
            address: alive.address,
            meta,
            versions: alive.versions,
        };

        if !self.is_plausible(step.now, slot, "alive", alive.incarnation) {
            return;
        }
        // Check admission before the name conflict, so that a rejected node cannot claim a name.
        if !check_admission(step, &node) {
            return;
        }

        if has_moved {
            // Another address may mean another node with the same name. Incarnations of different
            // nodes are not comparable, so `on_name_claim` decides by pinging the known address.
            self.on_name_claim(step, slot, node, alive.incarnation);
        } else {
            self.accept_alive(step, slot, node, alive);
        }
    }

    /// Handles an alive message about a node that is not in the table.
    fn on_alive_about_new_node(&mut self, step: &mut StepContext<'_>, alive: &Alive<'_>) {
        // A node starts at incarnation 1, and the highest incarnations must stay free for its
        // refutations.
        if alive.incarnation == 0 || alive.incarnation > MAX_CLAIMED_INCARNATION {
            return;
        }

        let node = Node {
            name: alive.node.into(),
            address: alive.address,
            meta: alive.meta.into(),
            versions: alive.versions,
        };
        if !check_admission(step, &node) {
            return;
        }

        if let Some(slot) = self.insert_node(step.now, &node) {
            self.accept_alive(step, slot, node, alive);
        }
    }

    /// Inserts a new node, evicting a dead or left one if needed. Returns `None` if the table is
    /// full of live nodes.
    fn insert_node(&mut self, now: Time, node: &Node) -> Option<Slot> {
        let limit = self.config.max_nodes;
        if self.members.len() >= limit {
            let has_evicted = self.members.remove_oldest_gone();
            if !has_evicted {
                if self.may_log(now) {
                    tracing::warn!(node = %node.name, limit, "the pool is full: node ignored");
                }
                return None;
            }
        }
        Some(self.members.insert(node.clone(), now, &mut self.random))
    }

    /// Stores `node` as alive in `slot`, rebroadcasts `alive`, and notifies the layer above of a
    /// join or an update.
    pub(super) fn accept_alive(
        &mut self,
        step: &mut StepContext<'_>,
        slot: Slot,
        node: Node,
        alive: &Alive<'_>,
    ) {
        let Some(record) = self.members.get_mut(slot) else {
            return;
        };
        let was_live = record.is_live();
        let has_moved = record.node.address != node.address;
        let has_changed = has_moved || record.node.meta != node.meta;

        if has_moved {
            // Remember the old address, so that stale gossip about it is not reported as a
            // conflict.
            record.previous_address = Some(Box::new(record.node.address));
        }
        record.incarnation = alive.incarnation;
        record.node = node;
        self.members.set_state(slot, SwimState::Alive, step.now);
        self.broadcast(slot, &Message::Alive(*alive));

        let Some(record) = self.members.get(slot) else {
            return;
        };
        // A refuted suspicion causes neither event, so it is invisible to the layer above.
        if !was_live {
            step.notify(Event::Joined(&record.node));
        } else if has_changed {
            step.notify(Event::Updated(&record.node));
        }
    }

    /// Handles a suspect message.
    pub(super) fn on_suspect(&mut self, step: &mut StepContext<'_>, accusation: &Accusation<'_>) {
        let Some((slot, record)) = self.accused_record(step.now, "suspect", accusation) else {
            return;
        };
        let state = record.state();

        match self.members.confirm(slot, accusation.from) {
            // Rebroadcast each new confirmation, so that other nodes shorten their timeouts too.
            Confirmation::Counted => self.broadcast(slot, &Message::Suspect(*accusation)),
            Confirmation::NotSuspect if state == SwimState::Alive => {
                if slot == LOCAL_SLOT {
                    self.refute(accusation.incarnation);
                } else {
                    self.start_suspicion(step, slot, accusation);
                }
            }
            // Here, `NotSuspect` means that the node is already dead or has left.
            Confirmation::Redundant | Confirmation::NotSuspect => {}
        }
    }

    /// Marks the alive peer in `slot` as suspect and rebroadcasts the accusation.
    fn start_suspicion(
        &mut self,
        step: &mut StepContext<'_>,
        slot: Slot,
        accusation: &Accusation<'_>,
    ) {
        self.failures.suspicions += 1;
        // Request a fast probe round (the servers' quick reachability check) before changing the
        // state, because `request_probe_round` may ignore a node that is already suspect.
        self.request_probe_round(step.now, accusation.node);
        self.broadcast(slot, &Message::Suspect(*accusation));

        self.members.set_incarnation(slot, accusation.incarnation);
        let bounds = SuspicionBounds::new(&self.config, self.members.len());
        let from = self.intern_name(accusation.from);
        let suspicion = Suspicion::new(step.now, from, bounds);
        self.members.suspect(slot, suspicion, step.now);

        // Another node may be waiting to take over the suspect's name.
        self.reconsider_claims(step, slot);
    }

    /// Handles a dead message. The message announces a leave if the accuser is the node itself.
    pub(super) fn on_dead(&mut self, step: &mut StepContext<'_>, accusation: &Accusation<'_>) {
        let Some((slot, record)) = self.accused_record(step.now, "dead", accusation) else {
            return;
        };
        // Do not rebroadcast a death that is already known, or it would circulate forever.
        if !record.is_live() {
            return;
        }

        let is_leave = accusation.from == accusation.node;
        if is_leave && slot != LOCAL_SLOT && self.is_disputed(accusation.node) {
            // Two nodes use this name, and the leave may come from the node whose claim was
            // rejected. If the holder of the name has really left, probes will soon detect that.
            return self.withdraw_claims(accusation.node);
        }
        if slot == LOCAL_SLOT && self.leaving == LeavePhase::NotLeaving {
            return self.refute(accusation.incarnation);
        }

        self.broadcast(slot, &Message::Dead(*accusation));
        self.members.set_incarnation(slot, accusation.incarnation);
        let state = if is_leave { SwimState::Left } else { SwimState::Dead };
        self.members.set_state(slot, state, step.now);

        // The layer above needs no event for this node's own leave, which it already tracks.
        if slot != LOCAL_SLOT
            && let Some(record) = self.members.get(slot)
        {
            step.notify(Event::Left(&record.node));
            self.reconsider_claims(step, slot);
        }
    }

    /// Marks the node in `slot` as dead and broadcasts that. A node that is alive will refute the
    /// broadcast. For `LOCAL_SLOT`, the broadcast announces that this node is leaving.
    pub(super) fn declare_dead(&mut self, step: &mut StepContext<'_>, slot: Slot) {
        let Some(record) = self.members.get(slot) else {
            return;
        };
        let name = record.node.name.clone();
        let own_name = self.own().name.clone();
        let accusation =
            Accusation { incarnation: record.incarnation, node: &name, from: &own_name };
        self.on_dead(step, &accusation);
    }

    /// Returns the accused node, unless that node is unknown or the accusation is stale or invalid.
    /// `message_type` is used only for logging.
    fn accused_record(
        &mut self,
        now: Time,
        message_type: &'static str,
        accusation: &Accusation<'_>,
    ) -> Option<(Slot, &NodeRecord)> {
        let (slot, record) = self.members.by_name(accusation.node)?;
        if accusation.incarnation < record.incarnation
            || !is_valid_name(accusation.from)
            || !self.is_plausible(now, slot, message_type, accusation.incarnation)
        {
            return None;
        }
        Some((slot, self.members.get(slot)?))
    }

    /// Whether a message may claim the incarnation `claimed` for the node in `slot`. All nodes must
    /// use the same rule: a claim that peers accept but the accused node ignores would never be
    /// refuted.
    fn is_plausible(
        &mut self,
        now: Time,
        slot: Slot,
        message_type: &'static str,
        claimed: u32,
    ) -> bool {
        let Some(record) = self.members.get(slot) else {
            return false;
        };
        let limit =
            MAX_CLAIMED_INCARNATION.max(record.incarnation.saturating_add(MAX_INCARNATION_STEP));
        if claimed <= limit {
            return true;
        }

        let name = record.node.name.clone();
        if self.may_log(now) {
            tracing::warn!(
                node = %name,
                claimed,
                limit,
                "ignoring {message_type} message with an implausible incarnation"
            );
        }
        false
    }

    /// Broadcasts an alive message with an incarnation above both `claimed` and this node's current
    /// incarnation.
    fn refute(&mut self, claimed: u32) {
        // Lifeguard: being accused suggests that this node is slow to respond.
        self.degrade_health(1);
        let own_incarnation = self.members.own().incarnation;
        self.broadcast_alive(own_incarnation.max(claimed));
    }

    /// Sets this node's incarnation to one above `previous`, and broadcasts an alive message.
    pub(super) fn broadcast_alive(&mut self, previous: u32) {
        let incarnation = previous.saturating_add(1);
        self.members.set_incarnation(LOCAL_SLOT, incarnation);
        let own = self.own().clone();
        self.broadcast(LOCAL_SLOT, &Message::Alive(own.alive(incarnation)));
    }

    /// Replaces this node's meta and broadcasts it.
    pub(super) fn update_meta(&mut self, meta: Arc<[u8]>) -> Result<(), SwimError> {
        if meta.len() > MAX_META_BYTES {
            return Err(SwimError::MetaTooLarge { bytes: meta.len() });
        }
        if self.leaving != LeavePhase::NotLeaving {
            return Ok(());
        }

        if let Some(record) = self.members.get_mut(LOCAL_SLOT) {
            record.node.meta = meta;
        }
        self.broadcast_alive(self.members.own().incarnation);
        Ok(())
    }

    /// Starts this node's departure.
    pub(super) fn leave(&mut self, step: &mut StepContext<'_>) {
        if self.leaving != LeavePhase::NotLeaving {
            return;
        }
        self.leaving = LeavePhase::Broadcasting;
        self.declare_dead(step, LOCAL_SLOT);
        // Without live peers, nobody would ever receive the broadcast.
        if !self.members.has_live_peers() {
            self.finish_leave(step);
        }
    }

    /// Completes this node's departure if it is being broadcast.
    pub(super) fn finish_leave(&mut self, step: &mut StepContext<'_>) {
        if self.leaving == LeavePhase::Broadcasting {
            self.leaving = LeavePhase::Done;
            step.notify(Event::LeaveBroadcastDone);
        }
    }

    /// Queues a broadcast about the node in `slot`, replacing any earlier broadcast about that
    /// node.
    fn broadcast(&mut self, slot: Slot, message: &Message<'_>) {
        let Some(record) = self.members.get(slot) else {
            return;
        };
        let name = record.node.name.clone();
        let buffer = &mut self.buffers.message;
        buffer.clear();
        message.encode(buffer);
        self.queue.push(Some(name), buffer.as_slice().into());
    }

    /// Returns the table's shared copy of `name` if there is one, to avoid an allocation.
    fn intern_name(&self, name: &str) -> Name {
        match self.members.by_name(name) {
            Some((_, record)) => record.node.name.clone(),
            None => name.into(),
        }
    }

    /// Worsens the local health score.
    pub(super) fn degrade_health(&mut self, delta: u32) {
        let score = self.health_score.saturating_add(delta);
        self.health_score = score.min(MAX_HEALTH_SCORE);
    }
}

/// Returns whether the layer above admits `node` as alive. A rejection is also reported to that
/// layer as an event.
fn check_admission(step: &mut StepContext<'_>, node: &Node) -> bool {
    let Err(reason) = step.delegate.check_node(node, SwimState::Alive) else {
        return true;
    };
    step.notify(Event::Rejected { node: &node.name, address: node.address, reason: &reason });
    false
}
