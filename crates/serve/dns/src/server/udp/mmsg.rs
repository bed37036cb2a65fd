//! Sends and receives each batch of UDP datagrams with one system call: `recvmmsg` and `sendmmsg`
//! (Linux).
//!
//! **Invariant**: nothing here allocates after construction, unless the kernel changes which
//! control messages it sends, which no known kernel does.

use std::io::{self, IoSlice, IoSliceMut};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::time::Duration;

use arrayvec::ArrayVec;
use nix::cmsg_space;
use nix::libc;
use nix::sys::socket::{
    ControlMessageOwned, MsgFlags, MultiHeaders, RecvMsg, SockaddrIn, SockaddrIn6, SockaddrLike,
    recvmmsg, sendmmsg,
};
use nix::sys::time::TimeSpec;
use rustix::net::addr::SocketAddrArg as _;
use rustix::net::{MMsgHdr, SendAncillaryBuffer, SendFlags, SocketAddrAny};

use super::batch::{BATCH_SIZE, Batch, BatchIo, Slot, Wait};
use crate::server::socket::system::PacketInfo;
use crate::server::socket::{DnsSocket, LocalAddress};

/// A socket with the message headers that its system calls need.
#[derive(Debug)]
pub(crate) enum MmsgSocket {
    /// An IPv4 socket.
    V4(Headers<SockaddrIn>),
    /// An IPv6 socket.
    V6(Headers<SockaddrIn6>),
}

/// The message headers of a socket. They are sized for one address family instead of for any
/// address, because addresses are copied several times per datagram.
#[derive(Debug)]
pub(crate) struct Headers<A> {
    socket: Arc<DnsSocket>,
    // Each direction has its own headers, because sending leaves pointers in the headers, and a
    // later receive would write through those pointers.
    incoming: MultiHeaders<A>,
    outgoing: MultiHeaders<A>,
}

/// A socket address of one family.
pub(crate) trait AddressFamily: SockaddrLike + Copy {
    /// Converts `address`, or returns `None` if it belongs to the other family.
    fn from_socket_addr(address: SocketAddr) -> Option<Self>;

    /// Converts to a `SocketAddr`.
    fn to_socket_addr(self) -> SocketAddr;
}

impl AddressFamily for SockaddrIn {
    fn from_socket_addr(address: SocketAddr) -> Option<Self> {
        match address {
            SocketAddr::V4(address) => Some(address.into()),
            SocketAddr::V6(_) => None,
        }
    }

    fn to_socket_addr(self) -> SocketAddr {
        SocketAddr::V4(self.into())
    }
}

impl AddressFamily for SockaddrIn6 {
    fn from_socket_addr(address: SocketAddr) -> Option<Self> {
        match address {
            SocketAddr::V4(_) => None,
            SocketAddr::V6(address) => Some(address.into()),
        }
    }

    fn to_socket_addr(self) -> SocketAddr {
        SocketAddr::V6(self.into())
    }
}

impl MmsgSocket {
    /// Allocates the headers for `socket`.
    pub(crate) fn new(socket: Arc<DnsSocket>) -> Self {
        if socket.is_ipv6() {
            Self::V6(Headers::new(socket))
        } else {
            Self::V4(Headers::new(socket))
        }
    }
}

impl BatchIo for MmsgSocket {
    fn receive(&mut self, batch: &mut Batch, wait: Wait) -> io::Result<()> {
        match self {
            Self::V4(headers) => headers.receive(batch, wait),
            Self::V6(headers) => headers.receive(batch, wait),
        }
    }

    fn send(&mut self, batch: &mut Batch) -> u64 {
        match self {
            Self::V4(headers) => headers.send(batch),
            Self::V6(headers) => headers.send(batch),
        }
    }
}

impl<A: AddressFamily> Headers<A> {
    fn new(socket: Arc<DnsSocket>) -> Self {
        let incoming = receive_headers(&socket);
        // Only a wildcard socket sends a control message, to set the source address.
        let space = if !socket.is_wildcard() {
            None
        } else if socket.is_ipv6() {
            Some(cmsg_space!(libc::in6_pktinfo))
        } else {
            Some(cmsg_space!(libc::in_pktinfo))
        };
        let outgoing = MultiHeaders::preallocate(BATCH_SIZE, space);
        Self { socket, incoming, outgoing }
    }

    /// Sends the reply in slot `first`, and all later replies with the same local address.
    fn send_group(&mut self, batch: &Batch, first: usize) -> SendGroup {
        let local = batch.slots()[first].local;
        let mut slot_indexes = ArrayVec::<usize, BATCH_SIZE>::new();
        let mut targets: [Option<A>; BATCH_SIZE] = [None; BATCH_SIZE];
        let mut slices = [[IoSlice::new(&[])]; BATCH_SIZE];
        for (index, (slot, bytes)) in batch.entries().enumerate().skip(first) {
            if slot.reply_length == 0 || slot.local != local {
                continue;
            }
            let position = slot_indexes.len();
            targets[position] = A::from_socket_addr(slot.source);
            slices[position] = [IoSlice::new(bytes.get(..slot.reply_length).unwrap_or_default())];
            slot_indexes.push(index);
        }

        let packet_info = local.map(PacketInfo::from);
        let control = packet_info.as_ref().map(PacketInfo::control_message);
        let result = sendmmsg(
            self.socket.socket().as_raw_fd(),
            &mut self.outgoing,
            slices.iter().take(slot_indexes.len()),
            targets,
            control.as_slice(),
            MsgFlags::empty(),
        );
        // An error means that the first datagram was rejected.
        let sent_count = result.map_or(0, Iterator::count);
        SendGroup { slot_indexes, sent_count }
    }

    fn receive(&mut self, batch: &mut Batch, wait: Wait) -> io::Result<()> {
        batch.clear();
        let flags = match wait {
            // Without this flag, `recvmmsg` would block until the whole batch is full.
            Wait::First => MsgFlags::MSG_WAITFORONE,
            Wait::No => MsgFlags::MSG_DONTWAIT,
        };

        let mut has_all_control_messages = true;
        let mut filled = 0;
        {
            let (slots, mut buffers) = batch.parts_mut();
            let mut slices: [[IoSliceMut; 1]; BATCH_SIZE] =
                std::array::from_fn(|_| [IoSliceMut::new(buffers.next().unwrap_or_default())]);
            let fd = self.socket.socket().as_raw_fd();
            let messages = recvmmsg(fd, &mut self.incoming, slices.iter_mut(), flags, None)?;
            let is_wildcard = self.socket.is_wildcard();
            for (slot, message) in slots.iter_mut().zip(messages) {
                fill_slot(slot, &message);
                has_all_control_messages &= has_control_messages(slot, is_wildcard);
                filled += 1;
            }
        }
        batch.set_filled(filled);

        if !has_all_control_messages {
            // The kernel reduces the length of each header's control buffer to what the last
            // datagram used. After a datagram that lacked a control message, the buffer would be
            // too short for the next one, so allocate new headers.
            self.incoming = receive_headers(&self.socket);
        }
        Ok(())
    }

    fn send(&mut self, batch: &mut Batch) -> u64 {
        if !self.socket.is_wildcard() {
            return send_from_bound_address(&self.socket, batch);
        }

        let mut is_pending = [false; BATCH_SIZE];
        for (index, slot) in batch.slots().iter().enumerate() {
            is_pending[index] = slot.reply_length > 0;
        }

        // All datagrams of a call share its control messages, so each local address needs its own
        // call. In practice a batch has only one local address.
        let mut rejected = 0;
        for first in 0..batch.slots().len() {
            if !is_pending[first] {
                continue;
            }
            let group = self.send_group(batch, first);
            for &index in group.slot_indexes.iter().take(group.sent_count) {
                is_pending[index] = false;
            }
            // The call stops at the first datagram that the kernel rejects. The slots after that
            // one stay pending for the next call.
            if let Some(&index) = group.slot_indexes.get(group.sent_count) {
                is_pending[index] = false;
                batch.slots_mut()[index].reply_length = 0;
                rejected += 1;
            }
        }
        rejected
    }
}

/// Implements [`BatchIo::send`] for a socket that is bound to one address. It uses rustix, which
/// makes one system call for the whole batch, whereas nix calls musl's `sendmmsg`, which makes one
/// for each datagram. Wildcard sockets still need nix, because rustix cannot set the source
/// address.
fn send_from_bound_address(socket: &DnsSocket, batch: &mut Batch) -> u64 {
    let rejected = send_replies(socket, batch);
    for index in &rejected {
        batch.slots_mut()[*index].reply_length = 0;
    }
    rejected.len() as u64
}

/// Sends every reply in `batch`, and returns the slots whose replies the kernel rejected.
fn send_replies(socket: &DnsSocket, batch: &Batch) -> ArrayVec<usize, BATCH_SIZE> {
    let mut replies = ArrayVec::<Reply<'_>, BATCH_SIZE>::new();
    for (slot_index, (slot, bytes)) in batch.entries().enumerate() {
        if slot.reply_length > 0 {
            let data = [IoSlice::new(bytes.get(..slot.reply_length).unwrap_or_default())];
            replies.push(Reply { slot_index, target: slot.source.as_any(), data });
        }
    }
    // Each header needs a buffer for control messages, even though none are sent.
    let mut controls: ArrayVec<_, BATCH_SIZE> =
        replies.iter().map(|_| SendAncillaryBuffer::default()).collect();
    let mut headers: ArrayVec<_, BATCH_SIZE> = replies
        .iter()
        .zip(&mut controls)
        .map(|(reply, control)| MMsgHdr::new_with_addr(&reply.target, &reply.data, control))
        .collect();

    let mut rejected = ArrayVec::new();
    let mut done = 0;
    while done < headers.len() {
        // The call stops at a datagram that the kernel rejects, and returns an error only if that
        // datagram is the first. So the next iteration finds and skips a rejected datagram.
        match rustix::net::sendmmsg(socket.socket(), &mut headers[done..], SendFlags::empty()) {
            Ok(0) | Err(_) => {
                rejected.push(replies[done].slot_index);
                done += 1;
            }
            Ok(sent) => done += sent,
        }
    }
    rejected
}

/// The outcome of one `sendmmsg` call.
struct SendGroup {
    /// The slots whose replies were passed to the call, in order.
    slot_indexes: ArrayVec<usize, BATCH_SIZE>,
    /// How many of them the kernel accepted, counted from the first.
    sent_count: usize,
}

/// The parts of a reply that its message header points to.
struct Reply<'a> {
    slot_index: usize,
    target: SocketAddrAny,
    data: [IoSlice<'a>; 1],
}

/// Allocates receive headers, with space for the control messages that `socket` delivers.
fn receive_headers<A: AddressFamily>(socket: &DnsSocket) -> MultiHeaders<A> {
    let space = if !socket.is_wildcard() {
        cmsg_space!(TimeSpec)
    } else if socket.is_ipv6() {
        cmsg_space!(TimeSpec, libc::in6_pktinfo)
    } else {
        cmsg_space!(TimeSpec, libc::in_pktinfo)
    };
    MultiHeaders::preallocate(BATCH_SIZE, Some(space))
}

/// Stores a datagram's metadata in `slot`.
fn fill_slot<A: AddressFamily>(slot: &mut Slot, message: &RecvMsg<'_, '_, A>) {
    let source = message.address.map(A::to_socket_addr);
    // A datagram without a source cannot be answered. Its length is set to 0, so that the worker
    // drops it as too short.
    slot.length = if source.is_some() { message.bytes } else { 0 };
    slot.source = source.unwrap_or(SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), 0));
    slot.reply_length = 0;
    slot.local = None;
    // `MAX` marks a missing timestamp. Such a query appears not to have waited, so it is never shed
    // (discarded under overload).
    slot.received = Duration::MAX;

    let Ok(controls) = message.cmsgs() else {
        return;
    };
    for control in controls {
        match control {
            ControlMessageOwned::ScmTimestampns(stamp) => slot.received = stamp.into(),
            ControlMessageOwned::Ipv4PacketInfo(info) => {
                // `ipi_spec_dst` is the local address to reply from. It is 0 for a datagram that
                // was queued before the socket options were set; then use `ipi_addr`, the
                // destination in the IP header.
                let local = match info.ipi_spec_dst.s_addr {
                    0 => info.ipi_addr,
                    _ => info.ipi_spec_dst,
                };
                let bytes = local.s_addr.to_ne_bytes();
                slot.local = Some(LocalAddress::V4(Ipv4Addr::from(bytes)));
            }
            ControlMessageOwned::Ipv6PacketInfo(info) => {
                let address = Ipv6Addr::from(info.ipi6_addr.s6_addr);
                slot.local = Some(LocalAddress::v6(address, info.ipi6_ifindex));
            }
            _ => {}
        }
    }
}

/// Returns whether the datagram in `slot` came with all control messages that its socket requests.
fn has_control_messages(slot: &Slot, is_wildcard: bool) -> bool {
    slot.received != Duration::MAX && (slot.local.is_some() || !is_wildcard)
}
