//! Builds and sends packets, piggybacking as many broadcasts as fit.

use std::net::{IpAddr, SocketAddr};

use super::delegate::StepContext;
use super::members::{NodeRecord, Selection, Slot};
use super::node::Recipient;
use super::packet_budget::write_payload;
use super::{LeavePhase, PacketBudget, Swim, SwimState};
use crate::actions::Time;
use crate::wire::{Message, Versions};

/// The first protocol version that supports checksums.
const CHECKSUM_SINCE: u8 = 5;

impl Swim {
    /// Sends a message. Packets to members also carry as many broadcasts as fit.
    pub(super) fn send(
        &mut self,
        step: &mut StepContext<'_>,
        to: Recipient,
        message: &Message<'_>,
    ) {
        self.buffers.start_packet(message);
        if to.is_member {
            self.collect_broadcasts(step, self.buffers.message.len());
        }
        // A `Recipient` does not say whether its node supports checksums.
        let checksum = false;
        self.emit(step, to.address, checksum);
    }

    /// Sends exactly two messages in one packet, without broadcasts, to the node at `slot` in the
    /// node table.
    pub(super) fn send_pair(
        &mut self,
        step: &mut StepContext<'_>,
        slot: Slot,
        first: &Message<'_>,
        second: &Message<'_>,
    ) {
        let Some(record) = self.members.get(slot) else {
            return;
        };
        let to = record.node.address;
        let checksum = supports_checksums(record);

        self.buffers.start_packet(first);
        // The second message takes the place of the piggybacked broadcasts.
        second.encode(&mut self.buffers.piggyback);
        if let Ok(length) = u16::try_from(self.buffers.piggyback.len()) {
            self.buffers.lengths.push(length);
        }
        self.emit(step, to, checksum);
    }

    /// Runs a gossip round: sends the pending broadcasts to a few randomly selected nodes.
    pub(super) fn gossip(&mut self, step: &mut StepContext<'_>) {
        // If the last peer is gone, this node's leave broadcast might never reach its retransmit
        // limit, so finish the leave now.
        if self.leaving == LeavePhase::Broadcasting && !self.members.has_live_peers() {
            self.finish_leave(step);
        }

        // Recently dead nodes are included, so that they learn that they were declared dead and can
        // refute it. `choose` stores the recipients in `buffers.chosen`.
        self.choose(step.now, self.config.gossip_nodes, |_, _| true);
        for index in 0..self.buffers.chosen.len() {
            // Select the broadcasts again for every recipient, because each packet counts towards
            // the retransmit limit of the broadcasts in it.
            let used_bytes = 0;
            self.collect_broadcasts(step, used_bytes);
            let has_broadcasts = !self.buffers.lengths.is_empty();
            if !has_broadcasts {
                return;
            }

            let Some(record) = self.members.get(self.buffers.chosen[index]) else {
                continue;
            };
            let to = record.node.address;
            let checksum = supports_checksums(record);
            // A gossip packet consists of broadcasts only.
            self.buffers.message.clear();
            self.emit(step, to, checksum);
        }
    }

    /// Fills `buffers.chosen` with up to `count` random alive nodes other than `except`.
    pub(super) fn choose_alive(&mut self, now: Time, count: usize, except: Option<Slot>) {
        self.choose(now, count, |slot, record| {
            record.state() == SwimState::Alive && Some(slot) != except
        });
    }

    /// Fills `buffers.chosen` with up to `count` random nodes that satisfy the predicate.
    fn choose(&mut self, now: Time, count: usize, predicate: impl Fn(Slot, &NodeRecord) -> bool) {
        let selection = Selection { count, now, dead_retention: self.config.gossip_to_the_dead };
        let chosen = &mut self.buffers.chosen;
        self.members.choose(&mut self.random, selection, chosen, predicate);
    }

    /// Normalizes an address, or returns `None` if no node can have it. Old peers send port 0 to
    /// mean the port that this node uses.
    pub(super) fn normalize_address(&self, address: SocketAddr) -> Option<SocketAddr> {
        let ip = address.ip().to_canonical();
        let is_broadcast = matches!(ip, IpAddr::V4(v4) if v4.is_broadcast());
        if ip.is_unspecified() || ip.is_multicast() || is_broadcast {
            return None;
        }

        let port = match address.port() {
            0 => self.own().address.port(),
            port => port,
        };
        Some(SocketAddr::new(ip, port))
    }

    /// Fills `buffers.piggyback` and `buffers.lengths` with the broadcasts that fit beside a
    /// message of `used_bytes` bytes (0 for no message).
    fn collect_broadcasts(&mut self, step: &mut StepContext<'_>, used_bytes: usize) {
        let retransmit_limit = self.config.retransmit_limit(self.len());
        let mut budget = PacketBudget::new(
            self.config.max_packet_bytes,
            used_bytes,
            &mut self.buffers.piggyback,
            &mut self.buffers.lengths,
        );

        // SWIM's own messages get the space first, and the layer above gets the rest.
        let own_name = &self.members.own().node.name;
        let mut own_broadcast_finished = false;
        self.queue.fill(&mut budget, retransmit_limit, |finished_key| {
            if finished_key == Some(own_name) {
                own_broadcast_finished = true;
            }
        });
        step.delegate.piggyback(&mut budget, retransmit_limit);

        // While this node is leaving, the broadcast under its name announces the leave. The leave
        // is complete once that broadcast has reached its retransmit limit.
        if own_broadcast_finished {
            self.finish_leave(step);
        }
    }

    /// Emits the packet that the buffers hold.
    fn emit(&mut self, step: &mut StepContext<'_>, to: SocketAddr, checksum: bool) {
        let buffers = &self.buffers;
        step.actions.send(to, checksum, |out| {
            write_payload(out, &buffers.message, &buffers.piggyback, &buffers.lengths);
        });
    }
}

/// Whether a node is known to understand checksums.
fn supports_checksums(record: &NodeRecord) -> bool {
    max_protocol_version(record) >= CHECKSUM_SINCE
}

/// Returns the highest protocol version that a node supports.
pub(super) fn max_protocol_version(record: &NodeRecord) -> u8 {
    let Versions([_, max, ..]) = record.node.versions;
    max
}
