//! The state of one stream: its windows, its buffers, and the phase of each half.
//!
//! **Invariant**: unread bytes, bytes that the peer may still send, and bytes read but not yet
//! granted back add up to one window.

use std::io;
use std::task::{Context, Poll, Waker};

use tokio::io::ReadBuf;
use tokio_util::sync::CancellationToken;

use super::WINDOW;
use super::frame::{Flags, Header, Kind, Violation};
use super::octets::{Octets, Tally};
use super::wakes::Wakes;

/// Maximum unsent bytes per stream. Further writes wait.
const UNSENT_OCTETS_MAX: usize = 65_536;
/// Maximum unsent bytes per stream once the whole mux has [`UNSENT_OCTETS_MANY`] unsent.
const UNSENT_OCTETS_MIN: usize = 4_096;
/// Unsent bytes across a mux at which the lower per-stream limit takes effect.
const UNSENT_OCTETS_MANY: usize = 2 << 20;
/// Maximum payload of a frame, so that streams are interleaved fairly.
const FRAME_OCTETS_MAX: usize = 16_384;

/// Progress of a stream's opening handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OpenPhase {
    /// We opened the stream and have not sent SYN yet.
    Unsaid,
    /// The peer opened the stream and we have not sent ACK yet.
    Unanswered,
    /// Both sides know the stream.
    Said,
}

/// The state of our sending half.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SendPhase {
    Open,
    /// FIN will be sent after the remaining data.
    Finishing,
    Finished,
}

/// Whether the stream has been reset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reset {
    No,
    /// Reset locally. RST has not been sent yet.
    Due,
    Done,
}

/// What to do with a stream whose handle was dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReleaseAction {
    /// Remove it. Nothing remains to be sent.
    Gone,
    /// Send RST to the peer.
    Reset,
    /// Wait for the peer's FIN. We have sent ours, and the peer may still be reading.
    Abandoned,
}

/// Byte counts across all streams of a mux.
#[derive(Clone, Debug, Default)]
pub(super) struct Tallies {
    /// Unread octets.
    pub(super) received: Tally,
    /// Octets to send.
    pub(super) unsent: Tally,
}

/// The state of one stream.
#[derive(Debug)]
pub(super) struct Entry {
    /// Unread octets.
    received: Octets,
    /// Octets to send.
    unsent: Octets,
    /// Bytes that the peer may still send.
    credit: u32,
    /// Bytes read but not yet granted back in a window update.
    consumed: u32,
    /// Bytes that we may still send.
    window: u32,
    reader: Option<Waker>,
    writer: Option<Waker>,
    /// Cancelled when the stream becomes unusable. Created on demand.
    broken: Option<CancellationToken>,
    opening: OpenPhase,
    sending: SendPhase,
    reset: Reset,
    /// The peer has sent FIN.
    peer_finished: bool,
    /// A handle to the stream still exists.
    pub(super) held: bool,
    /// The stream is in the mux's send queue.
    pub(super) queued: bool,
}

impl Entry {
    pub(super) fn new(opening: OpenPhase, tallies: &Tallies) -> Self {
        Self {
            received: Octets::new(tallies.received.clone()),
            unsent: Octets::new(tallies.unsent.clone()),
            credit: WINDOW,
            consumed: 0,
            window: WINDOW,
            reader: None,
            writer: None,
            broken: None,
            opening,
            sending: SendPhase::Open,
            reset: Reset::No,
            peer_finished: false,
            held: true,
            queued: false,
        }
    }

    /// Returns whether the handle was dropped and the stream only awaits the peer's FIN.
    pub(super) fn is_abandoned(&self) -> bool {
        !self.held && self.reset == Reset::No
    }

    /// Returns whether there is a frame to send.
    pub(super) fn has_output(&self) -> bool {
        match self.reset {
            Reset::Due => true,
            Reset::Done => false,
            Reset::No => {
                self.opening == OpenPhase::Unanswered
                    || self.owes_window()
                    || (!self.unsent.is_empty() && self.window > 0)
                    || (self.unsent.is_empty() && self.sending == SendPhase::Finishing)
            }
        }
    }

    /// Returns whether enough has been read to send a window update.
    fn owes_window(&self) -> bool {
        self.held && self.consumed >= WINDOW / 2 && !self.peer_finished
    }

    /// Resets the stream and frees its buffers.
    fn void(&mut self, reset: Reset, wakes: &mut Wakes) {
        self.reset = reset;
        self.received.clear();
        self.unsent.clear();
        self.wake_all(wakes);
    }

    fn wake_all(&mut self, wakes: &mut Wakes) {
        wakes.wake(&mut self.reader);
        wakes.wake(&mut self.writer);
        wakes.cancel(&mut self.broken);
    }
}

/// Handling of the peer's frames.
impl Entry {
    /// Handles the header of a data frame of `length` bytes. Returns whether to accept the payload.
    ///
    /// # Errors
    /// The frame exceeds the receive window.
    pub(super) fn announce(&mut self, length: u32, wakes: &mut Wakes) -> Result<bool, Violation> {
        if length == 0 || self.reset != Reset::No {
            return Ok(false);
        }
        // Data after FIN resets only this stream, not the mux.
        if self.peer_finished {
            self.void(Reset::Due, wakes);
            return Ok(false);
        }
        let left = self.credit.checked_sub(length);
        self.credit = left.ok_or(Violation("octets beyond the window"))?;
        if !self.held && self.credit == 0 {
            // With no reader, the window would never reopen and the peer would block forever.
            self.void(Reset::Due, wakes);
        }
        Ok(self.reset == Reset::No)
    }

    /// Buffers payload bytes. If that would exceed the mux's limit on unread bytes, resets the
    /// stream instead and returns `false`.
    pub(super) fn deliver(&mut self, octets: &[u8], unread_max: usize, wakes: &mut Wakes) -> bool {
        if !self.held || self.reset != Reset::No {
            return true;
        }
        if self.received.len_of_all().saturating_add(octets.len()) > unread_max {
            self.void(Reset::Due, wakes);
            return false;
        }
        self.received.push(octets);
        wakes.wake(&mut self.reader);
        true
    }

    /// Handles a window update of `delta` bytes.
    pub(super) fn grant(&mut self, delta: u32, wakes: &mut Wakes) {
        match self.window.checked_add(delta) {
            Some(window) => self.window = window,
            None if self.reset == Reset::No => self.void(Reset::Due, wakes),
            None => {}
        }
    }

    /// Handles the peer's FIN. Returns whether the stream can be removed.
    pub(super) fn finish_peer(&mut self, wakes: &mut Wakes) -> bool {
        self.peer_finished = true;
        wakes.wake(&mut self.reader);
        !self.held && self.sending == SendPhase::Finished && self.reset != Reset::Due
    }

    /// Handles the peer's RST. Returns whether the stream can be removed.
    pub(super) fn reset_by_peer(&mut self, wakes: &mut Wakes) -> bool {
        self.void(Reset::Done, wakes);
        !self.held
    }

    /// Handles the closing of the mux. Data already received can still be read.
    pub(super) fn end(&mut self, wakes: &mut Wakes) {
        self.unsent.clear();
        self.wake_all(wakes);
    }
}

/// Operations of the stream's handle.
impl Entry {
    /// Reads into `buf`, waiting while no data is available.
    pub(super) fn poll_read(
        &mut self,
        cx: &Context<'_>,
        buf: &mut ReadBuf<'_>,
        ended: bool,
    ) -> Poll<io::Result<()>> {
        if self.reset != Reset::No {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        if !self.received.is_empty() {
            let taken = self
                .received
                .take(buf.remaining(), |part| buf.put_slice(part));
            // At most one window has been received since the last update, so this fits.
            let taken = u32::try_from(taken).unwrap_or(WINDOW);
            self.consumed = self.consumed.saturating_add(taken);
            return Poll::Ready(Ok(()));
        }
        if self.peer_finished {
            return Poll::Ready(Ok(()));
        }
        if ended {
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::UnexpectedEof, "EOF")));
        }
        park(&mut self.reader, cx);
        Poll::Pending
    }

    /// Buffers bytes for sending, waiting while the buffer is full.
    pub(super) fn poll_write(
        &mut self,
        cx: &Context<'_>,
        octets: &[u8],
        ended: bool,
    ) -> Poll<io::Result<usize>> {
        self.check_writable(ended)?;
        let unsent_max = if self.unsent.len_of_all() < UNSENT_OCTETS_MANY {
            UNSENT_OCTETS_MAX
        } else {
            // Never zero, so that each stream can continue once its own bytes are sent.
            UNSENT_OCTETS_MIN
        };
        let room = unsent_max.saturating_sub(self.unsent.len());
        if room == 0 && !octets.is_empty() {
            park(&mut self.writer, cx);
            return Poll::Pending;
        }
        let taken = octets.get(..room.min(octets.len())).unwrap_or_default();
        self.unsent.push(taken);
        Poll::Ready(Ok(taken.len()))
    }

    fn check_writable(&self, ended: bool) -> io::Result<()> {
        if self.reset != Reset::No {
            return Err(io::ErrorKind::ConnectionReset.into());
        }
        if ended {
            return Err(io::Error::new(
                io::ErrorKind::BrokenPipe,
                "session shutdown",
            ));
        }
        if self.sending != SendPhase::Open {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        Ok(())
    }

    /// Waits until all buffered bytes have been handed to the connection.
    pub(super) fn poll_flush(&mut self, cx: &Context<'_>, ended: bool) -> Poll<io::Result<()>> {
        if self.sending == SendPhase::Finished {
            return Poll::Ready(Ok(()));
        }
        if self.reset != Reset::No || ended {
            return Poll::Ready(self.check_writable(ended));
        }
        if self.unsent.is_empty() {
            return Poll::Ready(Ok(()));
        }
        park(&mut self.writer, cx);
        Poll::Pending
    }

    /// Closes our half, waiting until FIN has been handed to the connection.
    pub(super) fn poll_shutdown(&mut self, cx: &Context<'_>, ended: bool) -> Poll<io::Result<()>> {
        match self.sending {
            SendPhase::Finished => return Poll::Ready(Ok(())),
            SendPhase::Open => {
                self.check_writable(ended)?;
                if self.opening == OpenPhase::Unsaid && self.unsent.is_empty() {
                    // The peer does not know this stream, and should not: Consul servers mishandle
                    // streams that carry no data.
                    self.sending = SendPhase::Finished;
                    self.peer_finished = true;
                    return Poll::Ready(Ok(()));
                }
                self.sending = SendPhase::Finishing;
            }
            SendPhase::Finishing if self.reset != Reset::No || ended => {
                let kind = io::ErrorKind::ConnectionReset;
                return Poll::Ready(Err(kind.into()));
            }
            SendPhase::Finishing => {}
        }
        park(&mut self.writer, cx);
        Poll::Pending
    }

    /// Returns a token that is cancelled when the stream is reset or dropped, or its mux closes.
    pub(super) fn broken(&mut self, ended: bool) -> CancellationToken {
        if ended || self.reset != Reset::No {
            let token = CancellationToken::new();
            token.cancel();
            return token;
        }
        self.broken.get_or_insert_default().clone()
    }

    /// Releases a stream whose handle was dropped.
    pub(super) fn release(&mut self, wakes: &mut Wakes) -> ReleaseAction {
        self.held = false;
        let finished = self.sending == SendPhase::Finished;
        match self.reset {
            Reset::Due => return ReleaseAction::Reset,
            Reset::Done => return ReleaseAction::Gone,
            Reset::No => {}
        }
        self.wake_all(wakes);
        if self.opening == OpenPhase::Unsaid || (finished && self.peer_finished) {
            return ReleaseAction::Gone;
        }
        if finished && self.credit > 0 {
            // A reset could make the peer discard our last data before reading it.
            self.received.clear();
            return ReleaseAction::Abandoned;
        }
        self.void(Reset::Due, wakes);
        ReleaseAction::Reset
    }

    /// Stops waiting for the peer's FIN and resets the stream.
    pub(super) fn give_up(&mut self, wakes: &mut Wakes) {
        self.void(Reset::Due, wakes);
    }
}

/// Frame output.
impl Entry {
    /// Appends pending frames to `out`, with at most [`FRAME_OCTETS_MAX`] bytes of payload. Returns
    /// whether the stream can be removed.
    pub(super) fn fill(&mut self, stream: u32, out: &mut Vec<u8>, wakes: &mut Wakes) -> bool {
        match self.reset {
            Reset::Due => {
                self.reset = Reset::Done;
                if self.opening != OpenPhase::Unsaid {
                    write_update(stream, Flags::RST, 0, out);
                }
                return !self.held;
            }
            Reset::Done => return !self.held,
            Reset::No => {}
        }
        self.fill_window(stream, out);
        self.fill_data(stream, out, wakes);
        if self.sending == SendPhase::Finishing && self.unsent.is_empty() {
            self.sending = SendPhase::Finished;
            write_update(stream, Flags::FIN, 0, out);
            wakes.wake(&mut self.writer);
        }
        false
    }

    /// Appends a pending ACK and window update.
    fn fill_window(&mut self, stream: u32, out: &mut Vec<u8>) {
        if self.opening == OpenPhase::Unanswered {
            self.opening = OpenPhase::Said;
            write_update(stream, Flags::ACK, 0, out);
        }
        if self.owes_window() {
            let delta = std::mem::take(&mut self.consumed);
            self.credit = self.credit.saturating_add(delta);
            write_update(stream, Flags::NONE, delta, out);
        }
    }

    fn fill_data(&mut self, stream: u32, out: &mut Vec<u8>, wakes: &mut Wakes) {
        let window = usize::try_from(self.window).unwrap_or(usize::MAX);
        let octets = self.unsent.len().min(window).min(FRAME_OCTETS_MAX);
        let Ok(length @ 1..) = u32::try_from(octets) else {
            return;
        };
        let flags = match self.opening {
            OpenPhase::Unsaid => Flags::SYN,
            OpenPhase::Unanswered | OpenPhase::Said => Flags::NONE,
        };
        Header::new(Kind::Data, flags, stream, length).write(out);
        self.opening = OpenPhase::Said;
        self.window = self.window.saturating_sub(length);
        self.unsent.take(octets, |part| out.extend_from_slice(part));
        wakes.wake(&mut self.writer);
    }

    /// Returns the memory that the buffers use, in bytes.
    #[cfg(test)]
    pub(super) fn memory(&self) -> usize {
        self.received.capacity() + self.unsent.capacity()
    }
}

fn write_update(stream: u32, flags: Flags, length: u32, out: &mut Vec<u8>) {
    Header::new(Kind::WindowUpdate, flags, stream, length).write(out);
}

/// Stores the waker of the current task.
fn park(slot: &mut Option<Waker>, cx: &Context<'_>) {
    match slot {
        Some(waker) => waker.clone_from(cx.waker()),
        None => *slot = Some(cx.waker().clone()),
    }
}
