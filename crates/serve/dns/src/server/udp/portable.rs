//! Sends and receives one datagram at a time, for systems without batched calls.
//!
//! There are no kernel receive timestamps here: a query counts as received when it is read, so none
//! is ever discarded for having waited too long. On a wildcard address, the routing table picks the
//! source address of replies.

use std::io;
use std::sync::Arc;

use herald_runtime::clock;

use super::batch::{Batch, BatchIo, Wait};
use crate::server::socket::DnsSocket;

/// A socket driven with portable system calls.
#[derive(Debug)]
pub(crate) struct PortableSocket {
    socket: Arc<DnsSocket>,
    /// The socket's current mode, remembered to save a system call for each receive.
    blocking: bool,
}

impl PortableSocket {
    /// Wraps `socket`, which must be in blocking mode.
    pub(crate) fn new(socket: Arc<DnsSocket>) -> Self {
        Self { socket, blocking: true }
    }

    fn set_blocking(&mut self, blocking: bool) -> io::Result<()> {
        if self.blocking != blocking {
            self.socket.socket().set_nonblocking(!blocking)?;
            self.blocking = blocking;
        }
        Ok(())
    }
}

impl BatchIo for PortableSocket {
    fn receive(&mut self, batch: &mut Batch, wait: Wait) -> io::Result<()> {
        batch.clear();
        self.set_blocking(wait == Wait::First)?;

        let (slots, mut buffers) = batch.parts_mut();
        let [slot, ..] = slots;
        let buffer = buffers.next().unwrap_or_default();
        let (length, source) = self.socket.socket().recv_from(buffer)?;
        slot.length = length;
        slot.source = source;
        slot.reply_length = 0;
        slot.local = None;
        slot.received = clock::since_epoch();

        // End the iterator's borrow of `batch`.
        drop(buffers);
        batch.set_filled(1);
        Ok(())
    }

    fn send(&mut self, batch: &mut Batch) -> u64 {
        let mut rejected = 0;
        for (slot, bytes) in batch.entries_mut() {
            let reply = bytes.get(..slot.reply_length).unwrap_or_default();
            if !reply.is_empty() && self.socket.socket().send_to(reply, slot.source).is_err() {
                slot.reply_length = 0;
                rejected += 1;
            }
        }
        rejected
    }
}
