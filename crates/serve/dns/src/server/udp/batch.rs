//! A UDP worker thread's batch of datagrams. Each datagram has its own slot and buffer, in which
//! the answer overwrites the query.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use memmap2::MmapMut;

use crate::handler::MAX_MESSAGE_BYTES;
use crate::server::socket::LocalAddress;

/// Maximum number of datagrams per system call.
pub(crate) const BATCH_SIZE: usize = 32;

/// Distance in bytes between the buffers of two slots. It is a few cache lines more than a power of
/// two, so that the starts of the buffers do not compete for the same CPU cache sets.
const STRIDE: usize = 65_536 + 3 * 64;

/// Whether to wait for the first datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Wait {
    /// Block until one arrives or the socket's read timeout expires.
    First,
    /// Do not block.
    No,
}

/// Sends and receives batches on one socket.
pub(crate) trait BatchIo {
    /// Fills `batch` with the queued datagrams, oldest first.
    ///
    /// # Errors
    /// `WouldBlock` or `TimedOut` if nothing arrived. After any error the batch is empty.
    fn receive(&mut self, batch: &mut Batch, wait: Wait) -> io::Result<()>;

    /// Sends every reply in `batch` and returns how many the kernel rejected. Sets the
    /// [`Slot::reply_length`] of each rejected reply to 0.
    fn send(&mut self, batch: &mut Batch) -> u64;
}

/// One datagram: the query, later its answer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Slot {
    /// Length of the query.
    pub(crate) length: usize,
    /// Length of the answer, or 0 if there is none.
    pub(crate) reply_length: usize,
    /// The client's address.
    pub(crate) source: SocketAddr,
    /// The destination address of the query, on a wildcard socket.
    pub(crate) local: Option<LocalAddress>,
    /// When the kernel received the query, as time since the Unix epoch.
    pub(crate) received: Duration,
}

/// The slots and their buffers. Memory for large datagrams is reserved, but costs nothing until it
/// is touched.
#[derive(Debug)]
pub(crate) struct Batch {
    /// The memory is mapped rather than allocated, because the allocator might zero, and so touch,
    /// all 2 MiB.
    buffers: MmapMut,
    slots: [Slot; BATCH_SIZE],
    filled: usize,
}

impl Slot {
    const EMPTY: Self = Self {
        length: 0,
        reply_length: 0,
        source: SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0),
        local: None,
        received: Duration::ZERO,
    };
}

impl Batch {
    /// Creates an empty batch.
    pub(crate) fn new() -> Self {
        let bytes =
            MmapMut::map_anon(BATCH_SIZE * STRIDE).expect("memory for a batch is available");
        // One huge page would make the whole mapping resident. Kernels without huge pages reject
        // the advice.
        #[cfg(target_os = "linux")]
        drop(bytes.advise(memmap2::Advice::NoHugePage));
        Self { buffers: bytes, slots: [Slot::EMPTY; BATCH_SIZE], filled: 0 }
    }

    /// Discards all datagrams.
    pub(crate) fn clear(&mut self) {
        self.filled = 0;
    }

    /// Marks the first `filled` slots as holding datagrams.
    pub(crate) fn set_filled(&mut self, filled: usize) {
        self.filled = filled.min(BATCH_SIZE);
    }

    /// Returns the filled slots.
    pub(crate) fn slots(&self) -> &[Slot] {
        self.slots.get(..self.filled).unwrap_or_default()
    }

    /// Returns the filled slots, mutably.
    pub(crate) fn slots_mut(&mut self) -> &mut [Slot] {
        self.slots.get_mut(..self.filled).unwrap_or_default()
    }

    /// Iterates mutably over the filled slots and their buffers, each [`MAX_MESSAGE_BYTES`] long.
    pub(crate) fn entries_mut(&mut self) -> impl Iterator<Item = (&mut Slot, &mut [u8])> {
        let buffers = self.buffers.chunks_exact_mut(STRIDE).map(trim_padding_mut);
        self.slots.iter_mut().take(self.filled).zip(buffers)
    }

    /// Iterates over the filled slots and their buffers.
    pub(crate) fn entries(&self) -> impl Iterator<Item = (&Slot, &[u8])> {
        let buffers = self.buffers.chunks_exact(STRIDE).map(trim_padding);
        self.slots.iter().take(self.filled).zip(buffers)
    }

    /// Returns all slots and buffers, for a receive to fill.
    pub(crate) fn parts_mut(
        &mut self,
    ) -> (&mut [Slot; BATCH_SIZE], impl Iterator<Item = &mut [u8]>) {
        let buffers = self.buffers.chunks_exact_mut(STRIDE).map(trim_padding_mut);
        (&mut self.slots, buffers)
    }
}

fn trim_padding(chunk: &[u8]) -> &[u8] {
    chunk.get(..MAX_MESSAGE_BYTES).unwrap_or_default()
}

fn trim_padding_mut(chunk: &mut [u8]) -> &mut [u8] {
    chunk.get_mut(..MAX_MESSAGE_BYTES).unwrap_or_default()
}
