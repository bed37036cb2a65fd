//! Fast probing: determines within about half a second whether a node is reachable, long before
//! SWIM declares it dead.
//!
//! The servers of the pool act as *probers*. A node whose direct ping times out also asks a prober
//! for an indirect ping. That request, a suspicion or a closed connection starts a *probe round*:
//! the prober pings the node every 50 ms (a *beat*), both directly and through the other probers,
//! and twice over TCP. The first ack ends the round. The node is unreachable if no ack arrives and
//! a majority of the probers has failed to reach it.
//!
//! A prober also pings *watched* nodes, which were unreachable before, and reports their first ack.
//!
//! **Invariant**: only standard memberlist messages are sent, and no result changes a node's SWIM
//! state.
//!
//! **Invariant**: silence counts only together with a nack, which shows that the prober is not
//! partitioned. In a pool of two it never counts.
//!
//! **Invariant**: a prober that was stalled for several beats restarts its probe rounds.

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

/// Number of beats in one `probe_timeout`, after which a helper sends its nack.
const BEATS_OF_TIMEOUT: u32 = 10;
/// Minimum beat interval, regardless of `probe_timeout`.
const BEAT_MIN: Duration = Duration::from_millis(50);
/// Beats that send indirect pings. Most rounds end with the direct ping of beat 0.
const HELPER_BEATS: RangeInclusive<u32> = 1..=6;
/// Beats that try a TCP ping. There are two because TCP retransmits a lost SYN only after the round
/// is over.
const STREAM_BEATS: [u32; 2] = [1, 6];
/// The first beat that can report a node unreachable. With 20 % packet loss and three probers, all
/// earlier pings miss a live node about once in ten million rounds.
const VERDICT_BEAT: u32 = BEATS_OF_TIMEOUT + 2;
/// The beat at which a round with too few nacks ends without a result.
const LAST_BEAT: u32 = 2 * BEATS_OF_TIMEOUT;
/// A beat that is this many intervals late shows that this node was starved of CPU.
const STARVED_BEATS: u32 = 4;
/// Maximum number of concurrent rounds. Each holds two streams, and regular probes need some too.
const RUNNING_MAX: usize = 32;
/// Maximum number of queued rounds. Regular gossip detects any further dead nodes.
const QUEUED_MAX: usize = 1_024;
/// Number of watched nodes pinged per beat.
const AWAITED_OF_BEAT: usize = 32;
/// Minimum average number of beats between two TCP pings to one watched node.
const AWAITED_STREAM_BEATS: usize = 4;
/// Number of ordinary nodes used as helpers if there is only one prober.
const SUBSTITUTES: usize = 2;

/// An input to the fast prober.
#[derive(Clone, Debug)]
pub enum WitnessInput {
    /// Replace the set of probers.
    Witnesses(Vec<Name>),
    /// A connection to the named node has closed. If its host also refuses a TCP ping, it is
    /// immediately unreachable.
    Disconnected(Name),
    /// Replace the set of watched nodes. Each is pinged until it acks.
    Await(Vec<Name>),
}

/// A node being pinged, and the sequence number shared by all direct pings to it.
#[derive(Clone, Debug)]
struct Target {
    name: Name,
    sequence: u32,
}

/// A node that pings the target of a round on behalf of this one.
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
    /// Whether a connection to the node has closed.
    disconnected: bool,
    /// The number of the round's next beat.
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

/// The probers of the pool, and this node's work if it is one of them.
#[derive(Debug, Default)]
pub(super) struct WitnessState {
    witnesses: Vec<Name>,
    running: Vec<Inquiry>,
    queued: VecDeque<Inquiry>,
    /// Watched nodes, in the order in which they are pinged.
    awaited: VecDeque<Target>,
    /// `None` while there is no work.
    pub(super) next_beat: Option<Time>,
    /// Number of beats so far, used to rotate through the helpers.
    beats: usize,
}

impl WitnessState {
    /// Records a helper's nack.
    pub(super) fn nacked(&mut self, sequence: u32) {
        let mut helpers = self.running.iter_mut().flat_map(|it| &mut it.helpers);
        if let Some(helper) = helpers.find(|helper| helper.sequence == sequence) {
            helper.nacked = true;
        }
    }

    /// Ends the probe round or the watch that an ack belongs to.
    pub(super) fn acked(&mut self, turn: &mut Turn<'_>, sequence: u32) {
        self.running.retain(|it| !it.has_sequence(sequence));
        let place = self.awaited.iter().position(|it| it.sequence == sequence);
        if let Some(target) = place.and_then(|place| self.awaited.remove(place)) {
            report(turn, target, true);
        }
    }

    /// Handles a refused TCP ping. Without a closed connection it proves nothing, because a local
    /// packet filter may refuse all streams.
    pub(super) fn refused(&mut self, turn: &mut Turn<'_>, sequence: u32) {
        let proven = |it: &Inquiry| it.disconnected && it.target.sequence == sequence;
        if let Some(place) = self.running.iter().position(proven) {
            report(turn, self.running.remove(place).target, false);
        }
    }

    /// Returns how many nacks form a majority of the probers together with this one; at least one.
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

    /// Starts a probe round for a node that has missed a ping, if this node is a prober.
    pub(super) fn inquire(&mut self, now: Time, name: &str) {
        // Every suspect has had a round already. Repeats must not delay the rounds for other nodes.
        let is_suspect = matches!(self.find(name), Some((_, State::Suspect, _)));
        if !is_suspect || self.witnessing.queued.is_empty() {
            self.queue_inquiry(now, name, false);
        }
    }

    /// Chooses the prober to notify that `target` has missed a ping. Returns `None` if this node or
    /// one of the helpers already chosen is a prober.
    pub(super) fn witness_to_tell(&self, target: Slot, asked: &[Slot]) -> Option<SocketAddr> {
        let others = self.other_witnesses(target);
        if self.is_witness() || others.iter().any(|slot| asked.contains(slot)) {
            return None;
        }
        // Sequence numbers start at a random value, which spreads the nodes across the probers.
        self.address_in_turn(&others, usize::try_from(self.probes.sequence).ok()?)
    }

    /// Runs a beat if one is due.
    pub(super) fn witness_tick(&mut self, turn: &mut Turn<'_>) {
        let Some(due) = self.witnessing.next_beat.filter(|due| *due <= turn.now) else {
            return;
        };
        let mut running = std::mem::take(&mut self.witnessing.running);
        if turn.now > due + self.beat() * STARVED_BEATS {
            // Restart the rounds: acks may still be in the socket, or the whole host may have been
            // paused.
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

    /// Queues a round for a live node, unless it already has one or this node is not a prober.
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
        // Closed connections go first, because their rounds usually take a single beat.
        let place = if disconnected { 0 } else { work.queued.len() };
        work.queued.insert(place, inquiry);
        work.queued.truncate(QUEUED_MAX);
        work.next_beat.get_or_insert(now);
    }

    /// Runs one beat of a round. Returns whether the round continues.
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
            // A refusal is immediate. A dying process may still accept this stream and refuse the
            // next.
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

    /// Replaces the watched nodes. Those that remain keep their position and sequence number.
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

    /// Pings the next batch of watched nodes, directly and through one other prober.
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
        // Open at most one stream per beat, for nodes that UDP does not reach.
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

    /// Sends a message without broadcasts, which would waste their retransmits on a dead node.
    fn send_bare(&mut self, turn: &mut Turn<'_>, address: SocketAddr, message: &Message<'_>) {
        let member = false;
        self.send(turn, Receiver { address, member }, message);
    }

    /// Returns a target's slot and current address, or `None` once it is dead or has left.
    fn locate(&self, target: &Target) -> Option<(Slot, SocketAddr)> {
        let (slot, record) = self.members.by_name(&target.name)?;
        record.is_live().then_some((slot, record.node.address))
    }

    fn is_witness(&self) -> bool {
        self.witnessing.witnesses.contains(&self.own().name)
    }

    /// Returns the live probers other than this node and `target`.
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

/// Builds a prober's indirect ping. It names no source, which is how a helper distinguishes it from
/// a regular probe and avoids starting a round of its own.
fn indirect_ping(target: &Target, address: SocketAddr) -> IndirectPing<'_> {
    IndirectPing {
        sequence: target.sequence,
        target: address,
        node: &target.name,
        nack: false,
        source: None,
    }
}
