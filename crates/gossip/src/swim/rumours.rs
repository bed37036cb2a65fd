//! Handles alive, suspect and dead messages. The highest incarnation wins, and only a node itself
//! may increase its incarnation.

use std::sync::Arc;

use super::delegate::Turn;
use super::members::{OWN, Record, Slot};
use super::suspicion::Suspicion;
use super::{Bounds, Event, InputError, LeavePhase, META_OCTETS_MAX, Node, State, Swim};
use crate::actions::Time;
use crate::wire::{Accusation, Alive, Message, Versions, is_name};

/// The range of incarnations reserved above anything a peer may claim freely, so that a node can
/// refute even the highest claim.
const ROOM: u32 = 1 << 20;

/// The highest incarnation that a peer may claim for a node. Lower claims are refuted however far
/// ahead they are, because others may believe them and would consider the node dead.
const CLAIM_MAX: u32 = u32::MAX - ROOM;

/// How far a claim within the reserved range may exceed the known incarnation. Only an attack leads
/// there, and the node itself advances in steps of one.
const STEP_MAX: u32 = 1_024;

/// The worst Lifeguard local health score.
const SCORE_MAX: u32 = 7;

impl Swim {
    /// Handles an alive message.
    pub(super) fn alive(&mut self, turn: &mut Turn<'_>, alive: &Alive<'_>) {
        let Some(address) = self.usable(alive) else {
            return;
        };
        let alive = Alive { address, ..*alive };
        let known = self.members.by_name(alive.node);
        let own = known.is_some_and(|(slot, _)| slot == OWN);
        if own && self.leaving != LeavePhase::No {
            return;
        }
        let mut moved = false;
        if let Some((_, record)) = known {
            moved = record.node.address != address;
            if !moved && !own && alive.incarnation <= record.incarnation {
                return; // Nothing new. This is the most common case.
            }
        } else if alive.incarnation == 0 || alive.incarnation > CLAIM_MAX {
            return;
        }
        if let Some((slot, _)) = known
            && !self.is_plausible(turn.now, slot, "alive", alive.incarnation)
        {
            return;
        }
        let known = self.members.by_name(alive.node);
        if own {
            return self.alive_own(turn, &alive, moved);
        }
        let node = Node {
            name: known.map_or_else(|| alive.node.into(), |(_, r)| r.node.name.clone()),
            address,
            // Share the stored meta if it is unchanged.
            meta: known
                .map(|(_, record)| &record.node.meta)
                .filter(|meta| ***meta == *alive.meta)
                .map_or_else(|| alive.meta.into(), Arc::clone),
            versions: alive.versions,
        };
        let known = known.map(|(slot, _)| slot);
        if let Err(refusal) = turn.delegate.may_enter(&node, State::Alive) {
            turn.event(Event::Refused {
                node: alive.node,
                address,
                refusal: &refusal,
            });
            return;
        }
        if let Some(slot) = known
            && moved
        {
            return self.claim(turn, slot, node, alive.incarnation);
        }
        let Some(slot) = known.or_else(|| self.enter(turn.now, &node)) else {
            return;
        };
        self.accept_alive(turn, slot, node, &alive);
    }

    /// Validates an alive message and returns its address; `None` if it is unusable.
    fn usable(&self, alive: &Alive<'_>) -> Option<std::net::SocketAddr> {
        let Versions([least, greatest, ..]) = alive.versions;
        let address = self.complete(alive.address)?;
        let valid = is_name(alive.node)
            && alive.meta.len() <= META_OCTETS_MAX
            && least != 0
            && least <= greatest;
        valid.then_some(address)
    }

    /// Handles an alive message about this node. Unless it is an echo, it comes from an earlier run
    /// or from another node and must be contested.
    fn alive_own(&mut self, turn: &mut Turn<'_>, alive: &Alive<'_>, moved: bool) {
        let own = self.members.own();
        if moved {
            turn.event(Event::Conflict {
                known: &own.node,
                other: alive.address,
            });
            return;
        }
        // Peers are gossiping this node's own address under its name.
        self.displaced = false;
        let same = *own.node.meta == *alive.meta && own.node.versions == alive.versions;
        if alive.incarnation < own.incarnation || (alive.incarnation == own.incarnation && same) {
            return;
        }
        self.refute(alive.incarnation);
    }

    /// Inserts a new node, evicting a dead or left one if needed. Returns `None` if the table is
    /// full of live nodes.
    fn enter(&mut self, now: Time, node: &Node) -> Option<Slot> {
        if self.members.len() >= self.config.nodes_max && !self.members.remove_oldest_gone() {
            if self.may_log(now) {
                let limit = self.config.nodes_max;
                tracing::warn!(node = %node.name, limit, "the pool is full: node ignored");
            }
            return None;
        }
        Some(self.members.insert(node.clone(), now, &mut self.random))
    }

    pub(super) fn accept_alive(
        &mut self,
        turn: &mut Turn<'_>,
        slot: Slot,
        node: Node,
        alive: &Alive<'_>,
    ) {
        let Some(record) = self.members.get_mut(slot) else {
            return;
        };
        let was_live = record.is_live();
        let moved = record.node.address != node.address;
        let updated = moved || record.node.meta != node.meta;
        if moved {
            record.before = Some(Box::new(record.node.address));
        }
        record.incarnation = alive.incarnation;
        record.node = node;
        self.members.set_state(slot, State::Alive, turn.now);
        self.tell(slot, &Message::Alive(*alive));
        if let Some(record) = self.members.get(slot) {
            match (was_live, updated) {
                (false, _) => turn.event(Event::Joined(&record.node)),
                (true, true) => turn.event(Event::Updated(&record.node)),
                (true, false) => {}
            }
        }
    }

    /// Handles a suspect message.
    pub(super) fn suspect(&mut self, turn: &mut Turn<'_>, accusation: &Accusation<'_>) {
        let Some((slot, record)) = self.accused(turn.now, "suspect", accusation) else {
            return;
        };
        let state = record.state();
        match self.members.confirm(slot, accusation.from) {
            Some(true) => return self.tell(slot, &Message::Suspect(*accusation)),
            Some(false) => return,
            None if state != State::Alive => return,
            None if slot == OWN => return self.refute(accusation.incarnation),
            None => {}
        }
        self.troubles.suspicions += 1;
        self.inquire(turn.now, accusation.node);
        self.tell(slot, &Message::Suspect(*accusation));
        if let Some(record) = self.members.get_mut(slot) {
            record.incarnation = accusation.incarnation;
        }
        let bounds = Bounds::new(&self.config, self.members.len());
        let from = self.name_of(accusation.from);
        let suspicion = Suspicion::new(turn.now, from, bounds);
        self.members.suspect(slot, suspicion, turn.now);
        self.reconsider(turn, slot);
    }

    /// Handles a dead message. It is a leave if the node sent it about itself.
    pub(super) fn dead(&mut self, turn: &mut Turn<'_>, accusation: &Accusation<'_>) {
        let Some((slot, record)) = self.accused(turn.now, "dead", accusation) else {
            return;
        };
        if !record.is_live() {
            return;
        }
        let leaves = accusation.from == accusation.node;
        if leaves && slot != OWN && self.is_disputed(accusation.node) {
            // This may come from the rejected claimant. Probes will soon detect a real leave.
            return self.withdraw(accusation.node);
        }
        if slot == OWN && self.leaving == LeavePhase::No {
            return self.refute(accusation.incarnation);
        }
        self.tell(slot, &Message::Dead(*accusation));
        if let Some(record) = self.members.get_mut(slot) {
            record.incarnation = accusation.incarnation;
        }
        let state = if leaves { State::Left } else { State::Dead };
        self.members.set_state(slot, state, turn.now);
        if let Some(record) = self.members.get(slot).filter(|_| slot != OWN) {
            turn.event(Event::Left(&record.node));
            self.reconsider(turn, slot);
        }
    }

    /// Broadcasts that a node is dead, or that this node is leaving. A live node will refute it.
    pub(super) fn declare_dead(&mut self, turn: &mut Turn<'_>, slot: Slot) {
        let Some(record) = self.members.get(slot) else {
            return;
        };
        let (name, own) = (record.node.name.clone(), self.own().name.clone());
        let accusation = Accusation {
            incarnation: record.incarnation,
            node: &name,
            from: &own,
        };
        self.dead(turn, &accusation);
    }

    /// Returns the accused node, unless it is unknown or the accusation is stale or invalid.
    fn accused(
        &mut self,
        now: Time,
        what: &'static str,
        accusation: &Accusation<'_>,
    ) -> Option<(Slot, &Record)> {
        let (slot, record) = self.members.by_name(accusation.node)?;
        if accusation.incarnation < record.incarnation
            || !is_name(accusation.from)
            || !self.is_plausible(now, slot, what, accusation.incarnation)
        {
            return None;
        }
        Some((slot, self.members.get(slot)?))
    }

    /// Whether an incarnation is plausible. All nodes must use the same rule: a claim that peers
    /// accept but the accused node ignores would never be refuted.
    fn is_plausible(&mut self, now: Time, slot: Slot, what: &'static str, said: u32) -> bool {
        let Some(record) = self.members.get(slot) else {
            return false;
        };
        let limit = CLAIM_MAX.max(record.incarnation.saturating_add(STEP_MAX));
        if said > limit {
            let name = record.node.name.clone();
            if self.may_log(now) {
                tracing::warn!(node = %name, said, limit, "incarnation of {what} ignored");
            }
            return false;
        }
        true
    }

    /// Broadcasts an alive message with an incarnation above the accused one.
    fn refute(&mut self, accused: u32) {
        self.worsen(1);
        let own = self.members.own().incarnation;
        self.say_alive(own.max(accused));
    }

    /// Advances this node's incarnation to one above `after` and broadcasts its state.
    pub(super) fn say_alive(&mut self, after: u32) {
        let incarnation = after.saturating_add(1);
        if let Some(record) = self.members.get_mut(OWN) {
            record.incarnation = incarnation;
        }
        let own = self.own().clone();
        self.tell(OWN, &Message::Alive(own.alive(incarnation)));
    }

    /// Replaces this node's meta and broadcasts it.
    pub(super) fn update(&mut self, meta: Arc<[u8]>) -> Result<(), InputError> {
        if meta.len() > META_OCTETS_MAX {
            let octets = meta.len();
            return Err(InputError::Meta { octets });
        }
        if self.leaving != LeavePhase::No {
            return Ok(());
        }
        if let Some(record) = self.members.get_mut(OWN) {
            record.node.meta = meta;
        }
        self.say_alive(self.members.own().incarnation);
        Ok(())
    }

    /// Starts this node's departure.
    pub(super) fn leave(&mut self, turn: &mut Turn<'_>) {
        if self.leaving != LeavePhase::No {
            return;
        }
        self.leaving = LeavePhase::Telling;
        self.declare_dead(turn, OWN);
        self.leave_told(turn, !self.members.has_live_others());
    }

    /// Completes the departure if its broadcast has finished.
    pub(super) fn leave_told(&mut self, turn: &mut Turn<'_>, told: bool) {
        if told && self.leaving == LeavePhase::Telling {
            self.leaving = LeavePhase::Told;
            turn.event(Event::LeaveSpread);
        }
    }

    /// Queues a broadcast about a node, replacing the previous one.
    fn tell(&mut self, slot: Slot, message: &Message<'_>) {
        let Some(record) = self.members.get(slot) else {
            return;
        };
        let (name, buffer) = (record.node.name.clone(), &mut self.buffers.message);
        buffer.clear();
        message.encode(buffer);
        self.queue.push(Some(name), buffer.as_slice().into());
    }

    /// Returns the table's shared copy of `name` if there is one, to avoid an allocation.
    fn name_of(&self, name: &str) -> super::Name {
        let known = self.members.by_name(name);
        known.map_or_else(|| name.into(), |(_, record)| record.node.name.clone())
    }

    /// Worsens the local health score.
    pub(super) fn worsen(&mut self, by: u32) {
        self.score = self.score.saturating_add(by).min(SCORE_MAX);
    }
}
