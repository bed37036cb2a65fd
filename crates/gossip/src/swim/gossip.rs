//! Fills and sends packets, with the broadcasts that fit.

use std::net::{IpAddr, SocketAddr};

use super::delegate::Turn;
use super::members::{Record, Slot};
use super::room::write_payload;
use super::{LeavePhase, Room, State, Swim};
use crate::actions::Time;
use crate::wire::{Message, Versions};

/// The receiver of a packet.
#[derive(Clone, Copy, Debug)]
pub(super) struct Receiver {
    pub(super) address: SocketAddr,
    /// Whether it is a member. Other addresses may be forged and get the bare message, so that this
    /// node amplifies no flood.
    pub(super) member: bool,
}

impl Receiver {
    pub(super) fn member(address: SocketAddr) -> Self {
        let member = true;
        Self { address, member }
    }
}

impl Swim {
    /// Sends a message, and with it what fits.
    pub(super) fn send(&mut self, turn: &mut Turn<'_>, to: Receiver, message: &Message<'_>) {
        self.buffers.begin(message);
        if to.member {
            self.collect(turn, self.buffers.message.len());
        }
        self.emit(turn, to.address, false);
    }

    /// Sends a message and a second one, and nothing else, to a node.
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

    /// A round of gossip: some nodes, drawn anew each time, get a packet of what there is to tell.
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

    /// Draws up to `count` nodes that are alive, but not `except`.
    pub(super) fn choose_alive(&mut self, now: Time, count: usize, except: Option<Slot>) {
        self.choose(now, count, |slot, record| {
            record.state() == State::Alive && Some(slot) != except
        });
    }

    /// Draws up to `count` nodes that suit into `buffers.chosen`.
    fn choose(&mut self, now: Time, count: usize, suits: impl Fn(Slot, &Record) -> bool) {
        let draw = (count, now, self.config.gossip_to_the_dead);
        let chosen = &mut self.buffers.chosen;
        self.members.choose(&mut self.random, draw, chosen, suits);
    }

    /// An address as it is meant: old peers say port 0 where they mean the pool's own port. `None`
    /// if no node can have it.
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

    /// Collects what rides along with a message of `taken` octets (0 for none).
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

/// Greatest version of the protocol that a node understands.
pub(super) fn greatest_version(record: &Record) -> u8 {
    let Versions([_, greatest, ..]) = record.node.versions;
    greatest
}
