//! Fast probing: determines within about half a second whether a node is reachable, long before
//! SWIM declares it dead.
//!
//! The servers of the pool act as *probers*. When any node's direct ping times out, that node also
//! requests an indirect ping from a prober. The prober starts a *probe round* for the target on
//! such a request, when the target becomes suspect, or when a connection to the target closes.
//!
//! During a round, the prober pings the target every 50 ms (one *beat*), both directly and through
//! the other probers (its *helpers*), and twice per round over TCP. The first ack ends the round. A
//! helper that gets no ack sends a nack. The target is unreachable if no ack arrives and a majority
//! of the probers has failed to reach it.
//!
//! A prober also pings *watched* nodes, which were unreachable before, and reports their first ack.
//!
//! **Invariant**: only standard memberlist messages are sent, and no result changes a node's SWIM
//! state.
//!
//! **Invariant**: missing acks make a node unreachable only if a helper has sent a nack, which
//! shows that the prober itself is not partitioned. A pool of two has no helper, so missing acks
//! are never enough there.
//!
//! **Invariant**: a prober that was stalled for several beats restarts its probe rounds.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use rand::RngExt;

use super::delegate::StepContext;
use super::fast_prober::{FastProbeInput, Helper, ProbeRound, Target, report_unreachable};
use super::gossip::max_protocol_version;
use super::members::{LOCAL_SLOT, Slot};
use super::node::Recipient;
use super::probe::STREAM_PING_SINCE;
use super::{Name, Swim, SwimState};
use crate::actions::{StreamRequest, Time};
use crate::wire::{IndirectPing, Message, Ping};

/// Number of beats in one `probe_timeout`, which is how long a helper waits before it sends its
/// nack.
const BEATS_PER_TIMEOUT: u32 = 10;
/// Minimum beat interval, regardless of `probe_timeout`.
const MIN_BEAT_INTERVAL: Duration = Duration::from_millis(50);
/// The beats at which a round sends indirect pings. Most rounds end with the direct ping of beat 0.
const HELPER_BEATS: RangeInclusive<u32> = 1..=6;
/// The beats at which a round tries a TCP ping. There are two because TCP retransmits a lost SYN
/// only after the round is over.
const STREAM_BEATS: [u32; 2] = [1, 6];
/// The first beat that can report a node unreachable. The helpers are first asked at beat 1 and
/// nack one timeout later, and this is the beat after that. With 20 % packet loss and three
/// probers, all pings before this beat are lost in about one of ten million rounds.
const DECISION_BEAT: u32 = BEATS_PER_TIMEOUT + 2;
/// The beat at which a round with too few nacks ends without a result.
const LAST_BEAT: u32 = 2 * BEATS_PER_TIMEOUT;
/// If a beat runs more than this many beat intervals late, this node was starved of CPU.
const STARVED_BEATS: u32 = 4;
/// Maximum number of concurrent rounds. Each round opens two TCP streams, and the rounds must not
/// use up the pool's limit on open streams, which regular probes need too.
const MAX_RUNNING_ROUNDS: usize = 32;
/// Maximum number of queued rounds. Regular gossip detects any further dead nodes.
const MAX_QUEUED_ROUNDS: usize = 1_024;
/// Number of watched nodes pinged per beat.
const WATCHED_PER_BEAT: usize = 32;
/// Minimum average number of beats between two TCP pings to one watched node.
const WATCHED_STREAM_BEATS: usize = 4;
/// Number of ordinary nodes used as helpers if there is only one prober.
const FALLBACK_HELPERS: usize = 2;

/// Why a probe round is requested.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RoundCause {
    /// The node has missed a ping.
    MissedPing,
    /// A connection to the node has closed.
    Disconnect,
}

impl Swim {
    pub(super) fn handle_fast_probe_input(&mut self, now: Time, input: FastProbeInput) {
        match input {
            FastProbeInput::SetProbers(names) => self.fast_prober.probers = names,
            FastProbeInput::Disconnected(name) => {
                self.queue_round(now, &name, RoundCause::Disconnect);
            }
            FastProbeInput::Watch(names) => self.set_watched(now, names),
        }
    }

    /// Starts a probe round for a node that has missed a ping, if this node is a prober.
    pub(super) fn request_probe_round(&mut self, now: Time, name: &str) {
        // A suspect node has already had a round. Give the node another round only if the queue is
        // empty.
        let is_suspect = self.find(name).is_some_and(|known| known.state == SwimState::Suspect);
        if !is_suspect || self.fast_prober.queued.is_empty() {
            self.queue_round(now, name, RoundCause::MissedPing);
        }
    }

    /// Chooses the prober to notify that `target` has missed a regular SWIM ping. `helpers` are the
    /// nodes that SWIM already asks for an indirect ping. Returns `None` if this node or a helper
    /// is a prober, because a prober then learns of the missed ping anyway.
    pub(super) fn prober_to_notify(&self, target: Slot, helpers: &[Slot]) -> Option<SocketAddr> {
        let others = self.other_probers(target);
        if self.is_prober() || others.iter().any(|slot| helpers.contains(slot)) {
            return None;
        }
        // Use the ping sequence number to pick a prober. It starts at a random value on each node,
        // which spreads the nodes across the probers.
        let turn = usize::try_from(self.probes.sequence).ok()?;
        self.round_robin_address(&others, turn)
    }

    /// Runs a beat if one is due.
    pub(super) fn fast_probe_tick(&mut self, step: &mut StepContext<'_>) {
        let Some(due) = self.fast_prober.next_beat else {
            return;
        };
        if due > step.now {
            return;
        }

        // Take the rounds out, because advancing one needs all of `self`.
        let mut running = std::mem::take(&mut self.fast_prober.running);
        if step.now > due + self.beat_interval() * STARVED_BEATS {
            // This node was stalled. Restart the rounds, because acks may still be waiting in the
            // socket, or the whole host may have been paused.
            for round in &mut running {
                round.beat = 0;
            }
        }

        let queued = &mut self.fast_prober.queued;
        let rounds_to_start = queued.len().min(MAX_RUNNING_ROUNDS - running.len());
        running.extend(queued.drain(..rounds_to_start));
        running.retain_mut(|round| self.advance_round(step, round));
        self.ping_watched(step);

        let next_beat = step.now + self.beat_interval();
        let prober = &mut self.fast_prober;
        let is_idle = running.is_empty() && prober.queued.is_empty() && prober.watched.is_empty();
        // An idle prober has no timer. New work sets it again.
        prober.next_beat = if is_idle { None } else { Some(next_beat) };
        prober.running = running;
        prober.beats = prober.beats.wrapping_add(1);
    }

    /// Queues a round for a live node, unless that node already has a round or the local node is
    /// not a prober.
    fn queue_round(&mut self, now: Time, name: &str, cause: RoundCause) {
        let Some((slot, record)) = self.members.by_name(name) else {
            return;
        };
        if slot == LOCAL_SLOT || !record.is_live() || !self.is_prober() {
            return;
        }

        let disconnected = cause == RoundCause::Disconnect;
        let prober = &mut self.fast_prober;
        let mut rounds = prober.running.iter_mut().chain(&mut prober.queued);
        if let Some(round) = rounds.find(|round| *round.target.name == *name) {
            // Record the closed connection in the existing round, so that a refused TCP ping is
            // enough to report the node unreachable.
            round.disconnected |= disconnected;
            return;
        }

        let round = ProbeRound {
            target: Target {
                name: record.node.name.clone(),
                sequence: self.probes.next_sequence(),
            },
            disconnected,
            beat: 0,
            helpers: Vec::new(),
        };
        // Rounds caused by a closed connection go first, because they usually take a single beat.
        match cause {
            RoundCause::Disconnect => prober.queued.push_front(round),
            RoundCause::MissedPing => prober.queued.push_back(round),
        }
        prober.queued.truncate(MAX_QUEUED_ROUNDS);
        prober.next_beat.get_or_insert(now);
    }

    /// Runs one beat of a round. Returns whether the round continues.
    fn advance_round(&mut self, step: &mut StepContext<'_>, round: &mut ProbeRound) -> bool {
        let beat = round.beat;
        round.beat += 1;

        // SWIM has declared the node dead in the meantime, so a result would add nothing.
        let Some((slot, address)) = self.locate(&round.target) else {
            return false;
        };
        if beat >= DECISION_BEAT && round.nacks() >= self.fast_prober.nacks_needed() {
            report_unreachable(step, round.target.name.clone());
            return false;
        }

        self.ping_directly(step, &round.target, address);
        if beat == 0 && round.disconnected {
            // Try TCP right away, because a refused connection gives an immediate result. A dying
            // process may still accept this connection, but then the TCP ping of the next beat is
            // refused.
            let timeout_beats = 1;
            self.ping_by_stream(step, &round.target, timeout_beats);
        }
        if STREAM_BEATS.contains(&beat) {
            // An ack after the decision would be useless, so the stream's deadline is the deciding
            // beat.
            self.ping_by_stream(step, &round.target, DECISION_BEAT - beat);
        }

        if beat == *HELPER_BEATS.start() {
            round.helpers = self.choose_helpers(step.now, slot);
        }
        if HELPER_BEATS.contains(&beat) {
            for helper in &round.helpers {
                let request = Message::IndirectPing(IndirectPing {
                    sequence: helper.sequence,
                    nack: true,
                    ..indirect_ping(&round.target, address)
                });
                self.send(step, Recipient::bare(helper.address), &request);
            }
        }
        beat < LAST_BEAT
    }

    /// Chooses the helpers of a round for `target`, normally the other probers.
    fn choose_helpers(&mut self, now: Time, target: Slot) -> Vec<Helper> {
        let mut slots = self.other_probers(target);
        // A single prober has no other prober to ask, but still needs nacks to show that it is not
        // partitioned. It asks random nodes, which `choose_alive` leaves in `buffers.chosen`.
        if self.fast_prober.probers.len() == 1 {
            self.choose_alive(now, FALLBACK_HELPERS, Some(target));
            slots.clone_from(&self.buffers.chosen);
        }

        let mut helpers = Vec::new();
        for record in slots.into_iter().filter_map(|slot| self.members.get(slot)) {
            // A nack does not name its sender, so each helper gets its own sequence number.
            let sequence = self.probes.next_sequence();
            helpers.push(Helper { address: record.node.address, sequence, nacked: false });
        }
        helpers
    }

    /// Replaces the watched nodes. Those that remain keep their position and sequence number.
    fn set_watched(&mut self, now: Time, names: Vec<Name>) {
        let prober = &mut self.fast_prober;
        let mut new_names: HashSet<Name> = names.iter().cloned().collect();
        // This keeps the nodes that are still wanted, and leaves only the new names in `new_names`.
        prober.watched.retain(|target| new_names.remove(&target.name));

        for name in names.into_iter().filter(|name| new_names.contains(name)) {
            let sequence = self.probes.next_sequence();
            // Newly watched nodes go first, so that they are pinged on the next beat.
            prober.watched.push_front(Target { name, sequence });
            prober.next_beat.get_or_insert(now);
        }
    }

    /// Pings the next batch of watched nodes, directly and through one other prober.
    fn ping_watched(&mut self, step: &mut StepContext<'_>) {
        let watched = &mut self.fast_prober.watched;
        let batch: Vec<_> = watched.iter().take(WATCHED_PER_BEAT).cloned().collect();
        // Rotate, so that silent nodes do not starve the rest of the list.
        watched.rotate_left(batch.len());

        let beats = self.fast_prober.beats;
        for target in &batch {
            let Some((slot, address)) = self.locate(target) else {
                continue;
            };
            self.ping_directly(step, target, address);
            let other_probers = self.other_probers(slot);
            if let Some(helper) = self.round_robin_address(&other_probers, beats) {
                let request = Message::IndirectPing(indirect_ping(target, address));
                self.send(step, Recipient::bare(helper), &request);
            }
        }

        // Also ping at most one random watched node per beat over TCP, in case UDP does not reach
        // that node. In a short batch the index may be past the end on purpose: this beat then has
        // no TCP ping, so that a few nodes are not pinged over TCP on every beat.
        let index = self.random.random_range(0..batch.len().max(WATCHED_STREAM_BEATS));
        if let Some(target) = batch.get(index) {
            self.ping_by_stream(step, target, BEATS_PER_TIMEOUT);
        }
    }

    /// Sends a UDP ping. Like all fast probes, the ping carries no broadcasts: a broadcast is sent
    /// only a few times, and would be wasted on a node that is probably dead.
    fn ping_directly(&mut self, step: &mut StepContext<'_>, target: &Target, address: SocketAddr) {
        let ping = Ping { sequence: target.sequence, node: &target.name, source: None };
        self.send(step, Recipient::bare(address), &Message::Ping(ping));
    }

    /// Requests a TCP ping that times out after `timeout_beats` beats, if the target supports TCP
    /// pings.
    fn ping_by_stream(&self, step: &mut StepContext<'_>, target: &Target, timeout_beats: u32) {
        if let Some((_, record)) = self.members.by_name(&target.name)
            && max_protocol_version(record) >= STREAM_PING_SINCE
        {
            step.actions.requests.push(StreamRequest::Ping {
                to: record.node.address,
                node: target.name.clone(),
                sequence: target.sequence,
                deadline: step.now + self.beat_interval() * timeout_beats,
            });
        }
    }

    /// Returns a target's slot and current address, or `None` once it is dead or has left.
    fn locate(&self, target: &Target) -> Option<(Slot, SocketAddr)> {
        let (slot, record) = self.members.by_name(&target.name)?;
        record.is_live().then_some((slot, record.node.address))
    }

    fn is_prober(&self) -> bool {
        self.fast_prober.probers.contains(&self.own().name)
    }

    /// Returns the live probers other than this node and `target`.
    fn other_probers(&self, target: Slot) -> Vec<Slot> {
        self.fast_prober
            .probers
            .iter()
            .filter_map(|name| self.members.by_name(name))
            .filter(|(slot, record)| *slot != LOCAL_SLOT && *slot != target && record.is_live())
            .map(|(slot, _)| slot)
            .collect()
    }

    /// Returns the address of the node at index `turn` in `slots`, wrapping around.
    fn round_robin_address(&self, slots: &[Slot], turn: usize) -> Option<SocketAddr> {
        if slots.is_empty() {
            return None;
        }
        let record = self.members.get(slots[turn % slots.len()])?;
        Some(record.node.address)
    }

    fn beat_interval(&self) -> Duration {
        MIN_BEAT_INTERVAL.max(self.config.probe_timeout / BEATS_PER_TIMEOUT)
    }
}

/// Builds a prober's indirect ping. The request names no source. A helper thus knows that the
/// request is not part of a regular probe, and starts no round of its own.
fn indirect_ping(target: &Target, address: SocketAddr) -> IndirectPing<'_> {
    IndirectPing {
        sequence: target.sequence,
        target: address,
        node: &target.name,
        nack: false,
        source: None,
    }
}
