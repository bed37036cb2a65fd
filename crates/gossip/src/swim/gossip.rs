//! Builds and sends packets, piggybacking as many broadcasts as fit.

use std::net::{IpAddr, SocketAddr};

use super::delegate::Turn;
use super::members::{Record, Slot};
use super::room::write_payload;
use super::{LeavePhase, Room, State, Swim};
use crate::actions::Time;
use crate::wire::{Message, Versions};

/// The destination of a packet.
#[derive(Clone, Copy, Debug)]
pub(super) struct Receiver {
    pub(super) address: SocketAddr,
    /// Whether the destination is a member. Other addresses may be forged, so they get only the
    /// bare message and this node cannot amplify a flood.
    pub(super) member: bool,
}

impl Receiver {
    pub(super) fn member(address: SocketAddr) -> Self {
        let member = true;
        Self { address, member }
    }
}

impl Swim {
    /// Sends a message. Packets to members also carry as many broadcasts as fit.
    pub(super) fn send(&mut self, turn: &mut Turn<'_>, to: Receiver, message: &Message<'_>) {
        self.buffers.begin(message);
        if to.member {
            self.collect(turn, self.buffers.message.len());
        }
        self.emit(turn, to.address, false);
    }

    /// Sends exactly two messages to a node in one packet, without broadcasts.
    pub(super) fn send_both(
        &mut self,
        turn: &mut Turn<'_>,
        slot: Slot,
        message: &Message<'_>,
        second: &Message<'_>,
    ) {
        let Some(record) = self.members.get(slot) else {
            return;
        };
        let (to, checksum) = (record.node.address, takes_checksums(record));
        self.buffers.begin(message);
        second.encode(&mut self.buffers.riding);
        let length = u16::try_from(self.buffers.riding.len());
        self.buffers.lengths.extend(length);
        self.emit(turn, to, checksum);
    }

    /// Runs a gossip round: sends the pending broadcasts to a few randomly selected nodes.
    pub(super) fn gossip(&mut self, turn: &mut Turn<'_>) {
        if self.leaving == LeavePhase::Telling && !self.members.has_live_others() {
            self.leave_told(turn, true);
        }
        self.choose(turn.now, self.config.gossip_nodes, |_, _| true);
        for place in 0..self.buffers.chosen.len() {
            self.collect(turn, 0);
            if self.buffers.lengths.is_empty() {
                return;
            }
            let chosen = self.buffers.chosen.get(place);
            let Some(record) = chosen.and_then(|&slot| self.members.get(slot)) else {
                continue;
            };
            let (to, checksum) = (record.node.address, takes_checksums(record));
            self.buffers.message.clear();
            self.emit(turn, to, checksum);
        }
    }

    /// Selects up to `count` random alive nodes other than `except`.
    pub(super) fn choose_alive(&mut self, now: Time, count: usize, except: Option<Slot>) {
        self.choose(now, count, |slot, record| {
            record.state() == State::Alive && Some(slot) != except
        });
    }

    /// Selects up to `count` random nodes that satisfy the predicate into `buffers.chosen`.
    fn choose(&mut self, now: Time, count: usize, suits: impl Fn(Slot, &Record) -> bool) {
        let draw = (count, now, self.config.gossip_to_the_dead);
        let chosen = &mut self.buffers.chosen;
        self.members.choose(&mut self.random, draw, chosen, suits);
    }

    /// Normalizes an address. Old peers send port 0 to mean the pool's own port. Returns `None` if
    /// no node can have the address.
    pub(super) fn complete(&self, address: SocketAddr) -> Option<SocketAddr> {
        let ip = address.ip().to_canonical();
        let port = match address.port() {
            0 => self.own().address.port(),
            port => port,
        };
        let nobody = ip.is_unspecified()
            || ip.is_multicast()
            || matches!(ip, IpAddr::V4(v4) if v4.is_broadcast());
        (!nobody).then_some(SocketAddr::new(ip, port))
    }

    /// Collects the broadcasts that fit beside a message of the given size (0 for no message).
    fn collect(&mut self, turn: &mut Turn<'_>, taken: usize) {
        let transmits_max = self.transmits_max();
        let mut room = Room::new(
            self.config.packet_octets_max,
            taken,
            &mut self.buffers.riding,
            &mut self.buffers.lengths,
        );
        let own = &self.members.own().node.name;
        let mut own_told = false;
        self.queue.fill(&mut room, transmits_max, |key| {
            own_told |= key == Some(own);
        });
        turn.delegate.ride_along(&mut room, transmits_max);
        self.leave_told(turn, own_told);
    }

    /// Emits the packet that the buffers hold.
    fn emit(&mut self, turn: &mut Turn<'_>, to: SocketAddr, checksum: bool) {
        let buffers = &self.buffers;
        turn.actions.send(to, checksum, |out| {
            write_payload(out, &buffers.message, &buffers.riding, &buffers.lengths);
        });
    }
}

/// Whether a node is known to understand checksums.
fn takes_checksums(record: &Record) -> bool {
    greatest_version(record) >= 5
}

/// Returns the highest protocol version that a node supports.
pub(super) fn greatest_version(record: &Record) -> u8 {
    let Versions([_, greatest, ..]) = record.node.versions;
    greatest
}
