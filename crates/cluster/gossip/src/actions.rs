//! Output of the gossip protocol layers (SWIM and serf): packets to send, streams to open, and
//! notices for the agent. [`super::serf::Serf::handle`] produces it, and the task that drives the
//! gossip pool executes it.

use std::net::SocketAddr;
use std::time::Duration;

use super::node::Name;
use super::notice::Notice;

/// Time since the pool started. This is the only clock that the protocol layers see.
pub type Time = Duration;

/// A request to open a TCP stream to a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamRequest {
    /// Ping `node` over TCP, because UDP packets to it seem to be lost. An ack comes back as
    /// `swim::Input::StreamAck` with the same sequence number, and a refused connection as
    /// `StreamRefused`. A timeout produces no input.
    Ping {
        /// The target's address.
        to: SocketAddr,
        /// The target's name.
        node: Name,
        /// The sequence number of the ping.
        sequence: u32,
        /// The time after which an ack is useless.
        deadline: Time,
    },
    /// Run a push/pull, in which this node and the peer at `to` exchange their full state. The
    /// peer's state comes back as `serf::Input::PushPull`.
    PushPull {
        /// The peer's address.
        to: SocketAddr,
        /// Whether the exchange counts as a join. It does when reconnecting to a failed member.
        join: bool,
    },
}

/// One packet to send.
#[derive(Clone, Copy, Debug)]
pub struct OutgoingPacket<'a> {
    /// The destination.
    pub to: SocketAddr,
    /// Whether to add a checksum.
    pub checksum: bool,
    /// The encoded messages.
    pub payload: &'a [u8],
}

/// A queued packet, whose payload is in the buffer of [`Actions`].
#[derive(Clone, Debug)]
struct Packet {
    to: SocketAddr,
    checksum: bool,
    range: std::ops::Range<usize>,
}

/// The packets, stream requests and notices that the protocol layers have produced. One `Actions`
/// value is reused for every call to the layers, so [`Actions::clear`] keeps the allocated buffers.
#[derive(Debug, Default)]
pub struct Actions {
    bytes: Vec<u8>,
    packets: Vec<Packet>,
    /// Streams to open.
    pub requests: Vec<StreamRequest>,
    /// Notices for the rest of the agent, in order.
    pub notices: Vec<Notice>,
}

impl Actions {
    /// Creates an empty set of actions.
    pub fn new() -> Self {
        Self::default()
    }

    /// Queues a packet whose payload `write` appends to the given buffer. Set `checksum` if the
    /// receiver is known to support checksums, as memberlist does from protocol version 5.
    pub fn send(&mut self, to: SocketAddr, checksum: bool, write: impl FnOnce(&mut Vec<u8>)) {
        let start = self.bytes.len();
        write(&mut self.bytes);
        let range = start..self.bytes.len();
        self.packets.push(Packet { to, checksum, range });
    }

    /// Iterates over the queued packets in order.
    pub fn packets(&self) -> impl Iterator<Item = OutgoingPacket<'_>> {
        self.packets.iter().map(|packet| {
            let payload = self.bytes.get(packet.range.clone()).unwrap_or_default();
            OutgoingPacket { to: packet.to, checksum: packet.checksum, payload }
        })
    }

    /// Removes all actions but retains the allocations.
    pub fn clear(&mut self) {
        self.bytes.clear();
        self.packets.clear();
        self.requests.clear();
        self.notices.clear();
    }
}
