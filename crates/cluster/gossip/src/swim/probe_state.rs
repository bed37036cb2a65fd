//! The state of the probes in flight. A node that is asked for an indirect ping (a *helper*) sends
//! a *nack* if the target does not ack.

use std::collections::VecDeque;
use std::time::Duration;

use super::Name;
use super::node::Recipient;
use crate::actions::Time;

/// The probe in flight.
#[derive(Clone, Debug)]
pub(super) struct Probe {
    /// The name of the probed node.
    pub(super) name: Name,
    pub(super) sequence: u32,
    pub(super) sent_at: Time,
    /// When to send the indirect pings; `None` once they have been sent.
    pub(super) indirect_at: Option<Time>,
    /// Number of nacks expected from the helpers.
    pub(super) nacks_expected: u32,
    /// Number of nacks received.
    pub(super) nacks: u32,
}

/// A ping sent on behalf of another node.
#[derive(Clone, Copy, Debug)]
pub(super) struct RelayedPing {
    /// The sequence number of this node's ping.
    pub(super) sequence: u32,
    /// The sequence number that the requester expects in the ack.
    pub(super) requester_sequence: u32,
    pub(super) reply_to: Recipient,
    /// Whether the requester wants a nack on failure.
    pub(super) nack: bool,
    pub(super) acked: bool,
    pub(super) expires: Time,
}

/// The probe schedule and the pings in flight.
#[derive(Debug)]
pub(super) struct Probes {
    pub(super) running: Option<Probe>,
    /// The node and sequence number of the last probe that was acked over TCP, so that a late UDP
    /// ack of the same probe can be recognized.
    pub(super) last_tcp_ack: Option<(Name, u32)>,
    /// Number of probes that were acked since a ping last arrived.
    pub(super) acked_since_pinged: u32,
    /// When the current probe ends and the next one starts.
    pub(super) next: Time,
    /// The pings relayed for other nodes, oldest first. All have the same timeout and increasing
    /// sequence numbers, so the queue is sorted by both.
    pub(super) relayed: VecDeque<RelayedPing>,
    /// The last sequence number used, by any kind of ping.
    pub(super) sequence: u32,
}

impl Probes {
    /// Creates a schedule whose first probe is at `first`. Sequence numbers continue after
    /// `sequence`.
    pub(super) fn new(first: Time, sequence: u32) -> Self {
        Self {
            running: None,
            last_tcp_ack: None,
            acked_since_pinged: 0,
            next: first,
            relayed: VecDeque::new(),
            sequence,
        }
    }

    /// Returns when `Swim::probe_tick` next has work to do.
    pub(super) fn deadline(&self) -> Time {
        let indirect_at = self.running.as_ref().and_then(|probe| probe.indirect_at);
        let expires = self.relayed.front().map(|relayed| relayed.expires);
        [indirect_at, expires].into_iter().flatten().fold(self.next, Time::min)
    }

    /// Extends all running deadlines by `time`.
    pub(super) fn postpone(&mut self, time: Duration) {
        self.next += time;
        if let Some(probe) = &mut self.running
            && let Some(indirect_at) = &mut probe.indirect_at
        {
            *indirect_at += time;
        }
        for relayed in &mut self.relayed {
            relayed.expires += time;
        }
    }

    /// Counts a helper's nack, which shows that the path to the helper works.
    pub(super) fn on_nack(&mut self, sequence: u32) {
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
        self.running.as_ref().map(|probe| (probe.name.clone(), probe.sequence))
    }

    /// Returns the number of relayed pings in flight.
    #[cfg(test)]
    pub(super) fn relayed_count(&self) -> usize {
        self.relayed.len()
    }

    /// Takes the probe in flight if it has this sequence number.
    pub(super) fn finish(&mut self, sequence: u32) -> Option<Probe> {
        self.running.take_if(|probe| probe.sequence == sequence)
    }

    /// Takes the name of the node whose probe was last acked over TCP, if that probe had this
    /// sequence number.
    pub(super) fn take_tcp_ack(&mut self, sequence: u32) -> Option<Name> {
        let (name, _) = self.last_tcp_ack.take_if(|(_, acked)| *acked == sequence)?;
        Some(name)
    }

    pub(super) fn next_sequence(&mut self) -> u32 {
        self.sequence = self.sequence.wrapping_add(1);
        self.sequence
    }

    /// Marks a relayed ping as acked and returns it. Returns `None` for a duplicate or late ack.
    pub(super) fn complete_relay(&mut self, sequence: u32) -> Option<RelayedPing> {
        // Sequence numbers wrap, so search by distance from the oldest.
        let oldest = self.relayed.front()?.sequence;
        let distance = sequence.wrapping_sub(oldest);
        let distance_of = |relayed: &RelayedPing| relayed.sequence.wrapping_sub(oldest);
        let index = self.relayed.binary_search_by_key(&distance, distance_of).ok()?;

        let relayed = self.relayed.get_mut(index)?;
        if relayed.acked {
            return None;
        }
        relayed.acked = true;
        Some(*relayed)
    }
}
