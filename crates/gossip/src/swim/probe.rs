//! Failure detection. Nodes are pinged in round-robin order. If one does not ack, indirect pings
//! and a TCP ping are tried before it is suspected. This module also acks pings and relays indirect
//! pings for other nodes.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use super::delegate::Turn;
use super::gossip::{Receiver, greatest_version};
use super::{Event, Name, State, Swim};
use crate::actions::{Request, Time};
use crate::wire::{Accusation, Ack, IndirectPing, Message, Ping, Source};

/// Maximum number of relayed pings in flight. The oldest is evicted for a new one.
const ASKED_MAX: usize = 1_024;

/// Number of consecutive TCP-only acks before a warning is logged. A single packet may just be
/// lost, or delayed by a busy machine.
const STREAMS_TOLD: u8 = 3;

/// The first protocol version that supports TCP pings, and below the first that supports nacks.
pub(super) const STREAM_PING_SINCE: u8 = 3;
const NACK_SINCE: u8 = 4;

/// The probe in flight.
#[derive(Clone, Debug)]
struct Probe {
    name: Name,
    sequence: u32,
    sent: Time,
    /// When to send the indirect pings; `None` once they have been sent.
    ask_at: Option<Time>,
    /// Number of nacks that the helpers should send. `nacks` counts those received.
    nacks_expected: u32,
    nacks: u32,
}

/// A ping sent on behalf of another node.
#[derive(Clone, Copy, Debug)]
struct RelayedPing {
    /// The sequence number of this node's ping.
    sequence: u32,
    /// The requester's sequence number, which it expects in the ack.
    theirs: u32,
    answer_to: Receiver,
    /// Whether the requester wants a nack on failure.
    nack: bool,
    answered: bool,
    expires: Time,
}

/// The probe schedule and the pings in flight.
#[derive(Debug)]
pub(super) struct Probes {
    running: Option<Probe>,
    /// The node and sequence number of the last probe that was acked over TCP.
    streamed: Option<(Name, u32)>,
    /// When the current probe ends and the next one starts.
    pub(super) next: Time,
    /// Oldest first. All have the same timeout, and their sequence numbers increase.
    asked: VecDeque<RelayedPing>,
    pub(super) sequence: u32,
}

impl Probes {
    pub(super) fn new(first: Time, sequence: u32) -> Self {
        Self {
            running: None,
            streamed: None,
            next: first,
            asked: VecDeque::new(),
            sequence,
        }
    }

    pub(super) fn deadline(&self) -> Time {
        let ask_at = self.running.as_ref().and_then(|probe| probe.ask_at);
        let expires = self.asked.front().map(|asked| asked.expires);
        [ask_at, expires]
            .into_iter()
            .flatten()
            .fold(self.next, Time::min)
    }

    /// Extends all running deadlines by `time`.
    pub(super) fn postpone(&mut self, time: Duration) {
        self.next += time;
        if let Some(ask_at) = self
            .running
            .as_mut()
            .and_then(|probe| probe.ask_at.as_mut())
        {
            *ask_at += time;
        }
        for asked in &mut self.asked {
            asked.expires += time;
        }
    }

    /// Counts a helper's nack, which shows that the path to the helper works.
    pub(super) fn nacked(&mut self, sequence: u32) {
        if let Some(probe) = &mut self.running
            && probe.sequence == sequence
            && probe.nacks < probe.nacks_expected
        {
            probe.nacks += 1;
        }
    }

    /// Returns the target and sequence number of the probe in flight.
    #[cfg(test)]
    pub(super) fn running(&self) -> Option<(Name, u32)> {
        let running = self.running.as_ref();
        running.map(|probe| (probe.name.clone(), probe.sequence))
    }

    /// Returns the number of relayed pings in flight.
    #[cfg(test)]
    pub(super) fn waiting(&self) -> usize {
        self.asked.len()
    }

    /// Takes the probe in flight if it has this sequence number.
    fn finish(&mut self, sequence: u32) -> Option<Probe> {
        self.running.take_if(|probe| probe.sequence == sequence)
    }

    pub(super) fn next_sequence(&mut self) -> u32 {
        self.sequence = self.sequence.wrapping_add(1);
        self.sequence
    }

    /// Marks a relayed ping as acked, and returns the requester's sequence number and address.
    /// Returns `None` for a duplicate or late ack.
    fn answer(&mut self, sequence: u32) -> Option<(u32, Receiver)> {
        let first = self.asked.front()?.sequence;
        // Sequence numbers wrap, so search by distance from the oldest.
        let distance = sequence.wrapping_sub(first);
        let place = (self.asked)
            .binary_search_by_key(&distance, |asked| asked.sequence.wrapping_sub(first))
            .ok()?;
        let asked = self.asked.get_mut(place).filter(|asked| !asked.answered)?;
        asked.answered = true;
        Some((asked.theirs, asked.answer_to))
    }
}

impl Swim {
    /// Runs the probe timers that are due.
    pub(super) fn probe_tick(&mut self, turn: &mut Turn<'_>) {
        while let Some(&asked) = self.probes.asked.front().filter(|a| a.expires <= turn.now) {
            self.probes.asked.pop_front();
            if asked.nack && !asked.answered {
                let sequence = asked.theirs;
                self.send(turn, asked.answer_to, &Message::Nack { sequence });
            }
        }
        if self.probes.next <= turn.now {
            if let Some(probe) = self.probes.running.take() {
                self.probe_failed(turn, &probe);
            }
            self.begin_probe(turn);
        } else if let Some(probe) = &mut self.probes.running
            && probe.ask_at.is_some_and(|due| due <= turn.now)
        {
            probe.ask_at = None;
            self.ask_others(turn);
        }
    }

    /// Pings the next node in the probe order.
    fn begin_probe(&mut self, turn: &mut Turn<'_>) {
        // Lifeguard: an unhealthy node gives its peers more time and itself less work.
        let interval = self.config.probe_interval * (self.score + 1);
        self.probes.next = turn.now + interval;
        let dead_for = self.config.gossip_to_the_dead;
        let next = self.members.next_turn(&mut self.random, turn.now, dead_for);
        let Some((slot, record)) = next.and_then(|slot| Some((slot, self.members.get(slot)?)))
        else {
            return;
        };
        let (node, state, incarnation) = (record.node.clone(), record.state(), record.incarnation);
        let sequence = self.probes.next_sequence();
        self.probes.running = Some(Probe {
            name: node.name.clone(),
            sequence,
            sent: turn.now,
            ask_at: Some(turn.now + self.config.probe_timeout),
            nacks_expected: 0,
            nacks: 0,
        });
        let own = self.own().clone();
        let ping = own.ping(&node.name, sequence);
        if state == State::Alive {
            return self.send(turn, Receiver::member(node.address), &ping);
        }
        // Send a suspect the suspicion with the ping, so that it can refute immediately.
        let suspect = Message::Suspect(Accusation {
            incarnation,
            node: &node.name,
            from: &own.name,
        });
        self.send_both(turn, slot, &ping, &suspect);
    }

    /// Sends indirect pings and a TCP ping after the direct ping has timed out.
    fn ask_others(&mut self, turn: &mut Turn<'_>) {
        let Some(probe) = &self.probes.running else {
            return;
        };
        let (name, sequence) = (probe.name.clone(), probe.sequence);
        let Some((slot, record)) = self.members.by_name(&name) else {
            return;
        };
        let target = record.node.address;
        if greatest_version(record) >= STREAM_PING_SINCE {
            turn.actions.requests.push(Request::Ping {
                to: target,
                node: name.clone(),
                sequence,
                deadline: self.probes.next,
            });
        }
        let own = self.own().clone();
        self.choose_alive(turn.now, self.config.indirect_checks, Some(slot));
        let chosen = &self.buffers.chosen;
        let peers = chosen.iter().filter_map(|&slot| self.members.get(slot));
        let peers = peers.map(|peer| (peer.node.address, greatest_version(peer) >= NACK_SINCE));
        // Do not ask the fast prober for a nack: a busy server must not worsen every node's health
        // score.
        let witness = self.witness_to_tell(slot, chosen).map(|it| (it, false));
        let peers: Vec<_> = peers.chain(witness).collect();
        let mut expected = 0;
        for (address, nack) in peers {
            expected += u32::from(nack);
            let ask = Message::IndirectPing(IndirectPing {
                sequence,
                target,
                node: &name,
                nack,
                source: Some(own.source()),
            });
            self.send(turn, Receiver::member(address), &ask);
        }
        self.inquire(turn.now, &name);
        if let Some(probe) = &mut self.probes.running {
            probe.nacks_expected = expected;
        }
    }

    /// Handles a probe that got neither a direct nor an indirect ack.
    fn probe_failed(&mut self, turn: &mut Turn<'_>, probe: &Probe) {
        self.troubles.probes_failed += 1;
        // Missing nacks suggest that the problem is local.
        self.worsen(match probe.nacks_expected {
            0 => 1,
            expected => expected.saturating_sub(probe.nacks),
        });
        self.suspect_probed(turn, &probe.name);
    }

    /// Suspects the node that was probed.
    fn suspect_probed(&mut self, turn: &mut Turn<'_>, name: &Name) {
        let Some((_, record)) = self.members.by_name(name) else {
            return;
        };
        let own = self.own().name.clone();
        let accusation = Accusation {
            incarnation: record.incarnation,
            node: name,
            from: &own,
        };
        self.suspect(turn, &accusation);
    }

    /// Handles an ack for the current probe, a relayed ping, a name claim or the fast prober.
    pub(super) fn acked(&mut self, turn: &mut Turn<'_>, ack: &Ack<'_>) {
        let running = self.probes.finish(ack.sequence);
        // A UDP ack that lost the race against the TCP ack still shows that UDP works.
        let late = (self.probes.streamed).take_if(|(_, sequence)| *sequence == ack.sequence);
        let name = running.as_ref().map(|probe| &probe.name);
        if let Some(name) = name.or(late.as_ref().map(|(name, _)| name)) {
            self.count_streams(name, |_| 0);
        }
        if let Some(probe) = running {
            self.score = self.score.saturating_sub(1);
            // Once indirect pings are out, the ack may have been relayed, so it is not a round-trip
            // sample.
            if probe.ask_at.is_some()
                && let Some((_, record)) = self.members.by_name(&probe.name)
            {
                turn.event(Event::RoundTrip {
                    node: &record.node,
                    time: turn.now.saturating_sub(probe.sent),
                    payload: ack.payload,
                });
            }
        } else if let Some((sequence, answer_to)) = self.probes.answer(ack.sequence) {
            let payload = &[];
            self.send(turn, answer_to, &Message::Ack(Ack { sequence, payload }));
        } else {
            self.known_answered(turn, ack.sequence);
            self.witnessing.acked(turn, ack.sequence);
        }
    }

    /// Handles the ack of a TCP ping.
    pub(super) fn stream_acked(&mut self, turn: &mut Turn<'_>, sequence: u32) {
        if let Some(probe) = self.probes.finish(sequence) {
            self.score = self.score.saturating_sub(1);
            let count = self.count_streams(&probe.name, |count| count.saturating_add(1));
            if count == STREAMS_TOLD {
                tracing::warn!(
                    node = %probe.name,
                    "node responds over TCP but not UDP: check that UDP is not blocked"
                );
            }
            self.probes.streamed = Some((probe.name, sequence));
        } else {
            self.known_answered(turn, sequence);
            self.witnessing.acked(turn, sequence);
        }
    }

    /// Updates a node's count of consecutive TCP-only acks and returns the new count.
    fn count_streams(&mut self, name: &str, change: impl FnOnce(u8) -> u8) -> u8 {
        let slot = self.members.find(name);
        let Some(record) = slot.and_then(|slot| self.members.get_mut(slot)) else {
            return 0;
        };
        record.streams_only = change(record.streams_only);
        record.streams_only
    }

    /// Handles a refused TCP ping, which means that no process listens at the node's address. No
    /// ack will follow, so the node is suspected immediately. If it is only restarting, it has the
    /// usual time to refute. The host responded, so the local health score is not affected.
    pub(super) fn stream_refused(&mut self, turn: &mut Turn<'_>, sequence: u32) {
        if let Some(probe) = self.probes.finish(sequence) {
            self.troubles.probes_failed += 1;
            self.suspect_probed(turn, &probe.name);
        } else {
            self.known_refused(turn, sequence);
            self.witnessing.refused(turn, sequence);
        }
    }

    /// Acks a ping.
    pub(super) fn pinged(&mut self, turn: &mut Turn<'_>, from: SocketAddr, ping: &Ping<'_>) {
        if !ping.node.is_empty() && *ping.node != *self.own().name {
            return;
        }
        let answer_to = self.answer_to(from, ping.source);
        let mut payload = std::mem::take(&mut self.buffers.payload);
        payload.clear();
        turn.delegate.write_ack_payload(&mut payload);
        let ack = Ack {
            sequence: ping.sequence,
            payload: &payload,
        };
        self.send(turn, answer_to, &Message::Ack(ack));
        self.buffers.payload = payload;
    }

    /// Pings a node on behalf of another.
    pub(super) fn asked(&mut self, turn: &mut Turn<'_>, from: SocketAddr, ask: &IndirectPing<'_>) {
        let Some(address) = self.complete(ask.target) else {
            return;
        };
        let sequence = self.probes.next_sequence();
        if self.probes.asked.len() >= ASKED_MAX {
            self.probes.asked.pop_front();
        }
        let answer_to = self.answer_to(from, ask.source);
        self.probes.asked.push_back(RelayedPing {
            sequence,
            theirs: ask.sequence,
            answer_to,
            nack: ask.nack,
            answered: false,
            expires: turn.now + self.config.probe_timeout,
        });
        let own = self.own().clone();
        let ping = own.ping(ask.node, sequence);
        // Only a regular probe names its source. A fast prober's frequent requests get no
        // broadcasts and start no probe round, or the probers would trigger each other forever.
        let member = answer_to.member && self.is_at(ask.node, address);
        self.send(turn, Receiver { address, member }, &ping);
        if member {
            self.inquire(turn.now, ask.node);
        }
    }

    /// Chooses where to reply: the source that the sender names if it is a member, otherwise the
    /// packet's origin. A forged source thus cannot direct acks at a third party.
    fn answer_to(&self, from: SocketAddr, source: Option<Source<'_>>) -> Receiver {
        let named = source.and_then(|source| {
            let address = self.complete(source.address)?;
            self.is_at(source.node, address).then_some(address)
        });
        Receiver {
            address: named.unwrap_or(from),
            member: named.is_some(),
        }
    }

    /// Whether the member with this name has this address.
    fn is_at(&self, name: &str, address: SocketAddr) -> bool {
        let known = self.members.by_name(name);
        known.is_some_and(|(_, record)| record.node.address == address)
    }
}
