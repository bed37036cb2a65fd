//! Finds out within about half a second whether a node is reachable, long before it is declared dead.
//!
//! A few nodes of the pool, its servers, are *witnesses*. A node whose probe gets no direct answer
//! asks a witness too for an indirect ping. That request, a suspicion or a closed connection
//! starts an *inquiry*: the witness pings the node every 50 ms (a *beat*), directly and through the
//! other witnesses, and twice over a stream. The first ack ends the inquiry. The node is
//! unreachable if no ack comes and a majority of the witnesses has missed it.
//!
//! A witness also pings *awaited* nodes, which were unreachable before, and reports their first ack.
//!
//! **Invariant**: only memberlist's own messages are sent, and no verdict changes the state of a node.
//! **Invariant**: silence counts only together with a nack, which shows that the witness is not cut off.
//! In a pool of two it never counts.
//! **Invariant**: a witness that did not run for several beats begins its inquiries again.

use std::collections::{HashSet, VecDeque};
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use rand::RngExt;

use super::delegate::Turn;
use super::gossip::{Receiver, greatest_version};
use super::members::{OWN, Slot};
use super::probe::STREAM_PING_SINCE;
use super::{Event, Name, State, Swim, Verdict};
use crate::actions::{Request, Time};
use crate::wire::{IndirectPing, Message, Ping};

/// Beats in one `probe_timeout`, after which a helper sends its nack.
const BEATS_OF_TIMEOUT: u32 = 10;
/// Shortest beat, whatever `probe_timeout` is.
const BEAT_MIN: Duration = Duration::from_millis(50);
/// Beats at which the helpers are asked. Most inquiries end with the direct ping of beat 0.
const HELPER_BEATS: RangeInclusive<u32> = 1..=6;
/// Beats at which a stream is tried: TCP repeats a lost SYN only after the inquiry is over.
const STREAM_BEATS: [u32; 2] = [1, 6];
/// First beat with a verdict. Where 20 % of all packets are lost, the pings until then miss a living
/// node about once in ten million inquiries (three witnesses).
const VERDICT_BEAT: u32 = BEATS_OF_TIMEOUT + 2;
/// Beat at which an inquiry with too few nacks ends without a verdict.
const LAST_BEAT: u32 = 2 * BEATS_OF_TIMEOUT;
/// A beat that is late by this many beats shows that this node was starved of CPU.
const STARVED_BEATS: u32 = 4;
/// Inquiries that run at a time. Each holds two streams, and probes need some too.
const RUNNING_MAX: usize = 32;
/// Inquiries that wait for their turn. Gossip finds further dead nodes by itself.
const QUEUED_MAX: usize = 1_024;
/// Awaited nodes that one beat pings.
const AWAITED_OF_BEAT: usize = 32;
/// Mean beats between two streams to one awaited node, at least.
const AWAITED_STREAM_BEATS: usize = 4;
/// Other nodes that help a witness which is the only one.
const SUBSTITUTES: usize = 2;

/// An input that names the witnesses, or gives one of them work.
#[derive(Clone, Debug)]
pub enum WitnessInput {
    /// These nodes are the witnesses from now on.
    Witnesses(Vec<Name>),
    /// A connection with the named node has closed. If its host refuses a stream too, it is unreachable at
    /// once.
    Disconnected(Name),
    /// These nodes are awaited from now on, each until it answers.
    Await(Vec<Name>),
}

/// A node that is pinged, and the sequence of all direct pings to it.
#[derive(Clone, Debug)]
struct Target {
    name: Name,
    sequence: u32,
}

/// A node that pings the target of an inquiry on behalf of this one.
#[derive(Clone, Copy, Debug)]
struct Helper {
    address: SocketAddr,
    sequence: u32,
    nacked: bool,
}

/// One attempt to reach a node.
#[derive(Debug)]
struct Inquiry {
    target: Target,
    /// Whether a connection of the node has closed.
    disconnected: bool,
    /// The number of its next beat.
    beat: u32,
    helpers: Vec<Helper>,
}

impl Inquiry {
    fn has_sequence(&self, sequence: u32) -> bool {
        self.target.sequence == sequence || self.helpers.iter().any(|it| it.sequence == sequence)
    }

    fn nacks(&self) -> usize {
        self.helpers.iter().filter(|helper| helper.nacked).count()
    }
}

/// The witnesses of the pool, and this node's work as one of them.
#[derive(Debug, Default)]
pub(super) struct WitnessState {
    witnesses: Vec<Name>,
    running: Vec<Inquiry>,
    queued: VecDeque<Inquiry>,
    /// In the order in which they are pinged.
    awaited: VecDeque<Target>,
    /// `None` while there is no work.
    pub(super) next_beat: Option<Time>,
    /// Beats so far; selects whose turn it is.
    beats: usize,
}

impl WitnessState {
    /// Notes that a helper had no answer.
    pub(super) fn nacked(&mut self, sequence: u32) {
        let mut helpers = self.running.iter_mut().flat_map(|it| &mut it.helpers);
        if let Some(helper) = helpers.find(|helper| helper.sequence == sequence) {
            helper.nacked = true;
        }
    }

    /// Ends the inquiry, or the wait, that an ack belongs to.
    pub(super) fn acked(&mut self, turn: &mut Turn<'_>, sequence: u32) {
        self.running.retain(|it| !it.has_sequence(sequence));
        let place = self.awaited.iter().position(|it| it.sequence == sequence);
        if let Some(target) = place.and_then(|place| self.awaited.remove(place)) {
            report(turn, target, true);
        }
    }

    /// Takes a refused stream. It proves nothing without a closed connection: a packet filter of this
    /// host may refuse all streams.
    pub(super) fn refused(&mut self, turn: &mut Turn<'_>, sequence: u32) {
        let proven = |it: &Inquiry| it.disconnected && it.target.sequence == sequence;
        if let Some(place) = self.running.iter().position(proven) {
            report(turn, self.running.remove(place).target, false);
        }
    }

    /// Nacks that make a majority of the witnesses together with this one; at least one.
    fn nacks_needed(&self) -> usize {
        (self.witnesses.len() / 2).max(1)
    }
}

fn report(turn: &mut Turn<'_>, target: Target, reachable: bool) {
    let node = target.name;
    turn.event(Event::Verdict(&Verdict { node, reachable }));
}

impl Swim {
    pub(super) fn witness_input(&mut self, now: Time, input: WitnessInput) {
        match input {
            WitnessInput::Witnesses(names) => self.witnessing.witnesses = names,
            WitnessInput::Disconnected(name) => self.queue_inquiry(now, &name, true),
            WitnessInput::Await(names) => self.await_nodes(now, names),
        }
    }

    /// Starts an inquiry about a node that has missed a ping, if this node is a witness.
    pub(super) fn inquire(&mut self, now: Time, name: &str) {
        // Every suspect has had an inquiry. Further ones must not delay those about new nodes.
        let is_suspect = matches!(self.find(name), Some((_, State::Suspect, _)));
        if !is_suspect || self.witnessing.queued.is_empty() {
            self.queue_inquiry(now, name, false);
        }
    }

    /// Chooses the witness that is told that `target` has missed a ping. `None` if one of the nodes
    /// that are `asked` is a witness, or this node is.
    pub(super) fn witness_to_tell(&self, target: Slot, asked: &[Slot]) -> Option<SocketAddr> {
        let others = self.other_witnesses(target);
        if self.is_witness() || others.iter().any(|slot| asked.contains(slot)) {
            return None;
        }
        // Sequences begin at a random number, which spreads the nodes over the witnesses.
        self.address_in_turn(&others, usize::try_from(self.probes.sequence).ok()?)
    }

    /// Runs a beat if one is due.
    pub(super) fn witness_tick(&mut self, turn: &mut Turn<'_>) {
        let Some(due) = self.witnessing.next_beat.filter(|due| *due <= turn.now) else {
            return;
        };
        let mut running = std::mem::take(&mut self.witnessing.running);
        if turn.now > due + self.beat() * STARVED_BEATS {
            // Acks may still wait in the socket, or the whole host has stood still.
            for inquiry in &mut running {
                inquiry.beat = 0;
            }
        }
        let queued = &mut self.witnessing.queued;
        running.extend(queued.drain(..queued.len().min(RUNNING_MAX - running.len())));
        running.retain_mut(|inquiry| self.advance(turn, inquiry));
        self.ping_awaited(turn);

        let next = turn.now + self.beat();
        let work = &mut self.witnessing;
        let is_idle = running.is_empty() && work.queued.is_empty() && work.awaited.is_empty();
        work.next_beat = (!is_idle).then_some(next);
        work.running = running;
        work.beats = work.beats.wrapping_add(1);
    }

    /// Queues an inquiry about a live node, unless there is one or this node is no witness.
    fn queue_inquiry(&mut self, now: Time, name: &str, disconnected: bool) {
        let Some((slot, record)) = self.members.by_name(name) else {
            return;
        };
        if slot == OWN || !record.is_live() || !self.is_witness() {
            return;
        }
        let work = &mut self.witnessing;
        let mut all = work.running.iter_mut().chain(&mut work.queued);
        if let Some(inquiry) = all.find(|it| *it.target.name == *name) {
            inquiry.disconnected |= disconnected;
            return;
        }
        let inquiry = Inquiry {
            target: Target {
                name: record.node.name.clone(),
                sequence: self.probes.next_sequence(),
            },
            disconnected,
            beat: 0,
            helpers: Vec::new(),
        };
        // A closed connection goes first: its inquiry mostly takes one beat.
        let place = if disconnected { 0 } else { work.queued.len() };
        work.queued.insert(place, inquiry);
        work.queued.truncate(QUEUED_MAX);
        work.next_beat.get_or_insert(now);
    }

    /// Runs one beat of an inquiry. Returns whether the inquiry goes on.
    fn advance(&mut self, turn: &mut Turn<'_>, inquiry: &mut Inquiry) -> bool {
        let beat = inquiry.beat;
        inquiry.beat += 1;
        let Some((slot, address)) = self.locate(&inquiry.target) else {
            return false;
        };
        if beat >= VERDICT_BEAT && inquiry.nacks() >= self.witnessing.nacks_needed() {
            report(turn, inquiry.target.clone(), false);
            return false;
        }
        self.ping(turn, &inquiry.target, address);
        if beat == 0 && inquiry.disconnected {
            // A refusal comes at once. A process that is just dying may accept, and refuse the next stream.
            self.ping_by_stream(turn, &inquiry.target, 1);
        }
        if STREAM_BEATS.contains(&beat) {
            self.ping_by_stream(turn, &inquiry.target, VERDICT_BEAT - beat);
        }
        if beat == *HELPER_BEATS.start() {
            inquiry.helpers = self.choose_helpers(turn.now, slot);
        }
        if HELPER_BEATS.contains(&beat) {
            for helper in &inquiry.helpers {
                let request = IndirectPing {
                    sequence: helper.sequence,
                    nack: true,
                    ..indirect_ping(&inquiry.target, address)
                };
                self.send_bare(turn, helper.address, &Message::IndirectPing(request));
            }
        }
        beat < LAST_BEAT
    }

    fn choose_helpers(&mut self, now: Time, target: Slot) -> Vec<Helper> {
        let mut slots = self.other_witnesses(target);
        if self.witnessing.witnesses.len() == 1 {
            self.choose_alive(now, SUBSTITUTES, Some(target));
            slots.clone_from(&self.buffers.chosen);
        }
        let records = slots.into_iter().filter_map(|slot| self.members.get(slot));
        let helpers = records.map(|record| Helper {
            address: record.node.address,
            sequence: self.probes.next_sequence(),
            nacked: false,
        });
        helpers.collect()
    }

    /// Replaces the awaited nodes. Those that stay keep their turn and their sequence.
    fn await_nodes(&mut self, now: Time, names: Vec<Name>) {
        let work = &mut self.witnessing;
        let mut new: HashSet<Name> = names.iter().cloned().collect();
        work.awaited.retain(|target| new.remove(&target.name));
        for name in names.into_iter().filter(|name| new.contains(name)) {
            let sequence = self.probes.next_sequence();
            work.awaited.push_front(Target { name, sequence });
            work.next_beat.get_or_insert(now);
        }
    }

    /// Pings the awaited nodes whose turn it is, directly and through one other witness.
    fn ping_awaited(&mut self, turn: &mut Turn<'_>) {
        let awaited = &mut self.witnessing.awaited;
        let batch: Vec<_> = awaited.iter().take(AWAITED_OF_BEAT).cloned().collect();
        awaited.rotate_left(batch.len());
        let beats = self.witnessing.beats;
        for target in &batch {
            let Some((slot, address)) = self.locate(target) else {
                continue;
            };
            self.ping(turn, target, address);
            if let Some(helper) = self.address_in_turn(&self.other_witnesses(slot), beats) {
                let request = Message::IndirectPing(indirect_ping(target, address));
                self.send_bare(turn, helper, &request);
            }
        }
        // One stream a beat at most, for nodes that UDP does not reach.
        let lots = batch.len().max(AWAITED_STREAM_BEATS);
        if let Some(target) = batch.get(self.random.random_range(0..lots)) {
            self.ping_by_stream(turn, target, BEATS_OF_TIMEOUT);
        }
    }

    fn ping(&mut self, turn: &mut Turn<'_>, target: &Target, address: SocketAddr) {
        let ping = Ping {
            sequence: target.sequence,
            node: &target.name,
            source: None,
        };
        self.send_bare(turn, address, &Message::Ping(ping));
    }

    fn ping_by_stream(&self, turn: &mut Turn<'_>, target: &Target, beats: u32) {
        if let Some((_, record)) = self.members.by_name(&target.name)
            && greatest_version(record) >= STREAM_PING_SINCE
        {
            turn.actions.requests.push(Request::Ping {
                to: record.node.address,
                node: target.name.clone(),
                sequence: target.sequence,
                deadline: turn.now + self.beat() * beats,
            });
        }
    }

    /// Sends a message without broadcasts: they would use up their transmissions on a dead node.
    fn send_bare(&mut self, turn: &mut Turn<'_>, address: SocketAddr, message: &Message<'_>) {
        let member = false;
        self.send(turn, Receiver { address, member }, message);
    }

    /// Finds a target's slot and present address; `None` once it is dead or has left.
    fn locate(&self, target: &Target) -> Option<(Slot, SocketAddr)> {
        let (slot, record) = self.members.by_name(&target.name)?;
        record.is_live().then_some((slot, record.node.address))
    }

    fn is_witness(&self) -> bool {
        self.witnessing.witnesses.contains(&self.own().name)
    }

    /// Lists the live witnesses but this node and `target`.
    fn other_witnesses(&self, target: Slot) -> Vec<Slot> {
        let names = self.witnessing.witnesses.iter();
        let known = names.filter_map(|name| self.members.by_name(name));
        let others = known.filter(|(slot, it)| ![OWN, target].contains(slot) && it.is_live());
        others.map(|(slot, _)| slot).collect()
    }

    fn address_in_turn(&self, slots: &[Slot], turn: usize) -> Option<SocketAddr> {
        let slot = slots.get(turn.checked_rem(slots.len())?)?;
        Some(self.members.get(*slot)?.node.address)
    }

    fn beat(&self) -> Duration {
        BEAT_MIN.max(self.config.probe_timeout / BEATS_OF_TIMEOUT)
    }
}

/// Makes a witness's request for a ping. It names no source, by which a helper tells it from the
/// request of a probe and starts no inquiry of its own.
fn indirect_ping(target: &Target, address: SocketAddr) -> IndirectPing<'_> {
    IndirectPing {
        sequence: target.sequence,
        target: address,
        node: &target.name,
        nack: false,
        source: None,
    }
}
