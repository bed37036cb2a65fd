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
    ControlMessage, ControlMessageOwned, MsgFlags, MultiHeaders, RecvMsg, SockaddrIn, SockaddrIn6,
    SockaddrLike, recvmmsg, sendmmsg,
};
use nix::sys::time::TimeSpec;
use rustix::net::addr::SocketAddrArg as _;
use rustix::net::{MMsgHdr, SendAncillaryBuffer, SendFlags};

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
        let space = match (socket.is_wildcard(), socket.is_ipv6()) {
            (false, _) => None,
            (true, false) => Some(cmsg_space!(libc::in_pktinfo)),
            (true, true) => Some(cmsg_space!(libc::in6_pktinfo)),
        };
        let outgoing = MultiHeaders::preallocate(BATCH_SIZE, space);
        Self { socket, incoming, outgoing }
    }

    /// Sends the replies whose source address is `local`, starting at slot `from`. Returns the
    /// slots that were attempted and how many of them were sent.
    fn send_group(
        &mut self,
        batch: &Batch,
        from: usize,
        local: Option<LocalAddress>,
    ) -> (SendGroup, usize) {
        let mut group = SendGroup { slots: [0; BATCH_SIZE], length: 0 };
        let mut targets: [Option<A>; BATCH_SIZE] = [None; BATCH_SIZE];
        let mut slices = [[IoSlice::new(&[])]; BATCH_SIZE];
        let replies = batch.entries().enumerate().skip(from);
        let replies = replies.filter(|(_, (slot, _))| slot.reply_length > 0 && slot.local == local);
        let outputs = group.slots.iter_mut().zip(&mut targets).zip(&mut slices);
        for ((index, (slot, bytes)), ((position, target), slice)) in replies.zip(outputs) {
            *position = index;
            *target = A::from_socket_addr(slot.source);
            let reply = bytes.get(..slot.reply_length).unwrap_or_default();
            *slice = [IoSlice::new(reply)];
            group.length += 1;
        }
        let info = local.map(PacketInfo::from);
        let info: Option<ControlMessage> = info.as_ref().map(PacketInfo::control_message);
        let sent = sendmmsg(
            self.socket.socket().as_raw_fd(),
            &mut self.outgoing,
            slices.iter().take(group.length),
            targets,
            info.as_slice(),
            MsgFlags::empty(),
        );
        // An error means that the first datagram was rejected.
        (group, sent.map_or(0, Iterator::count))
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
                has_all_control_messages &= fill_slot(slot, &message, is_wildcard);
                filled += 1;
            }
        }
        batch.set_filled(filled);
        if !has_all_control_messages {
            // In each header, the kernel reduces the length of the control buffer to what the last
            // message used. Allocate new headers to restore the full length.
            self.incoming = receive_headers(&self.socket);
        }
        Ok(())
    }

    fn send(&mut self, batch: &mut Batch) -> u64 {
        if !self.socket.is_wildcard() {
            return send_from_bound_address(&self.socket, batch);
        }
        let mut rejected = 0;
        let mut from = 0;
        let mut pending = [false; BATCH_SIZE];
        for (pending, slot) in pending.iter_mut().zip(batch.slots()) {
            *pending = slot.reply_length > 0;
        }
        // All datagrams of a call share its control messages, so each local address needs its own
        // call. In practice a batch has only one local address.
        while let Some((first, local)) = next_pending(batch, &pending, from) {
            from = first;
            let (group, sent_count) = self.send_group(batch, first, local);
            let tried = group.slots.iter().take(group.length);
            // Slots after the rejected one stay pending for the next call.
            for (order, index) in tried.enumerate().take(sent_count + 1) {
                let (Some(pending), Some(slot)) =
                    (pending.get_mut(*index), batch.slots_mut().get_mut(*index))
                else {
                    continue;
                };
                *pending = false;
                // The call stops at the first datagram that the kernel rejects.
                if order == sent_count {
                    slot.reply_length = 0;
                    rejected += 1;
                }
            }
        }
        rejected
    }
}

/// Implements [`BatchIo::send`] for a socket that is bound to one address. musl's `sendmmsg`, which
/// nix calls, makes a system call for each datagram. rustix makes one in all, but cannot set the
/// source address.
fn send_from_bound_address(socket: &DnsSocket, batch: &mut Batch) -> u64 {
    let mut rejected = ArrayVec::<usize, BATCH_SIZE>::new();
    {
        let mut replies = ArrayVec::<_, BATCH_SIZE>::new();
        for (index, (slot, bytes)) in
            batch.entries().enumerate().filter(|(_, (slot, _))| slot.reply_length > 0)
        {
            let reply = [IoSlice::new(bytes.get(..slot.reply_length).unwrap_or_default())];
            replies.push((index, slot.source.as_any(), reply));
        }
        let mut controls: ArrayVec<_, BATCH_SIZE> =
            replies.iter().map(|_| SendAncillaryBuffer::default()).collect();
        let parts = replies.iter().zip(&mut controls);
        let headers = parts
            .map(|((_, target, reply), control)| MMsgHdr::new_with_addr(target, reply, control));
        let (mut headers, mut done) = (headers.collect::<ArrayVec<_, BATCH_SIZE>>(), 0);
        while let Some(unsent @ [_, ..]) = headers.get_mut(done..) {
            // The call stops at a datagram that the kernel rejects, and fails if that is the first.
            if let Ok(sent @ 1..) =
                rustix::net::sendmmsg(socket.socket(), unsent, SendFlags::empty())
            {
                done += sent;
            } else {
                rejected.extend(replies.get(done).map(|(index, ..)| *index));
                done += 1;
            }
        }
    }
    for index in &rejected {
        batch.slots_mut()[*index].reply_length = 0;
    }
    rejected.len() as u64
}

/// The slots sent by one `sendmmsg` call.
struct SendGroup {
    slots: [usize; BATCH_SIZE],
    length: usize,
}

/// Returns the first unsent slot at or after `from`, with its local address.
fn next_pending(
    batch: &Batch,
    pending: &[bool; BATCH_SIZE],
    from: usize,
) -> Option<(usize, Option<LocalAddress>)> {
    let slots = batch.slots().iter().zip(pending).enumerate().skip(from);
    let mut waiting = slots.filter(|(_, (_, pending))| **pending);
    waiting.next().map(|(index, (slot, _))| (index, slot.local))
}

/// Allocates receive headers, with space for the control messages that `socket` delivers.
fn receive_headers<A: AddressFamily>(socket: &DnsSocket) -> MultiHeaders<A> {
    let space = match (socket.is_wildcard(), socket.is_ipv6()) {
        (false, _) => cmsg_space!(TimeSpec),
        (true, false) => cmsg_space!(TimeSpec, libc::in_pktinfo),
        (true, true) => cmsg_space!(TimeSpec, libc::in6_pktinfo),
    };
    MultiHeaders::preallocate(BATCH_SIZE, Some(space))
}

/// Stores a datagram's metadata in `slot`. Returns whether its control messages were complete.
fn fill_slot<A: AddressFamily>(
    slot: &mut Slot,
    message: &RecvMsg<'_, '_, A>,
    is_wildcard: bool,
) -> bool {
    let source = message.address.map(A::to_socket_addr);
    // A datagram without a source cannot be answered. A length of 0 gets it dropped.
    slot.length = if source.is_some() { message.bytes } else { 0 };
    slot.source = source.unwrap_or(SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), 0));
    slot.reply_length = 0;
    slot.local = None;
    // `MAX` marks a missing timestamp. Such a query appears not to have waited, so it is never shed
    // (discarded under overload).
    slot.received = Duration::MAX;
    for control in message.cmsgs().into_iter().flatten() {
        match control {
            ControlMessageOwned::ScmTimestampns(stamp) => slot.received = stamp.into(),
            ControlMessageOwned::Ipv4PacketInfo(info) => {
                // A datagram queued before the socket options were set carries only its destination
                // address.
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
    slot.received != Duration::MAX && (slot.local.is_some() || !is_wildcard)
}
