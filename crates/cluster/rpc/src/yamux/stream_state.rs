//! The state of one stream of a yamux session (a mux): its windows, its buffers, and whether each
//! direction is still open.
//!
//! **Invariant**: these three always add up to one receive window: the unread bytes, the bytes that
//! the peer may still send, and the bytes that have been read but not yet returned to the peer in a
//! window update.
//!
//! This file is long because frames, the handle and the output all change the same few fields.

use std::io;
use std::task::{Context, Poll, Waker};

use tokio::io::ReadBuf;
use tokio_util::sync::CancellationToken;

use super::buffer::{ByteCounter, ByteQueue};
use super::frame::{Flags, Header, Kind, Violation};
use super::wake_list::WakeList;

/// The receive window: how many bytes a side may send on a stream before the other reads any.
pub const WINDOW: u32 = 262_144;

/// Maximum unsent bytes per stream. Further writes wait.
const MAX_UNSENT_BYTES: usize = 65_536;
/// Maximum unsent bytes per stream once the whole mux has [`CONGESTION_THRESHOLD_BYTES`] unsent.
const MAX_UNSENT_BYTES_CONGESTED: usize = 4_096;
/// Unsent bytes across a mux at which the lower per-stream limit takes effect.
const CONGESTION_THRESHOLD_BYTES: usize = 2 << 20;
/// Maximum payload of a frame, so that streams are interleaved fairly.
const MAX_FRAME_BYTES: usize = 16_384;

/// Progress of a stream's opening handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OpenPhase {
    /// We opened the stream and have not sent SYN yet.
    SynPending,
    /// The peer opened the stream and we have not sent ACK yet.
    AckPending,
    /// We have sent SYN, and the peer has not sent ACK yet.
    SynSent,
    /// Both sides know the stream.
    Established,
}

/// The state of our sending half.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SendPhase {
    Open,
    /// FIN will be sent after the remaining data.
    Finishing,
    /// FIN has been sent.
    Finished,
}

/// Whether the stream has been reset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reset {
    No,
    /// We have reset the stream, but have not sent RST yet.
    Pending,
    /// We have sent RST, or have received it from the peer.
    Done,
}

/// What to do with a stream whose handle (the `Stream` through which it is read and written) was
/// dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReleaseAction {
    /// Remove it. Nothing remains to be sent.
    Remove,
    /// Send RST to the peer.
    Reset,
    /// Wait for the peer's FIN. We have sent ours, and the peer may still be reading.
    Linger,
}

/// Byte counts across all streams of a mux.
#[derive(Clone, Debug, Default)]
pub(super) struct BufferTotals {
    /// Unread bytes.
    pub(super) received: ByteCounter,
    /// Bytes to send.
    pub(super) unsent: ByteCounter,
}

/// The state of one stream.
#[derive(Debug)]
pub(super) struct StreamState {
    /// Unread bytes.
    received: ByteQueue,
    /// Bytes to send.
    unsent: ByteQueue,
    /// Bytes that the peer may still send.
    recv_window: u32,
    /// Bytes that have been read, but not yet returned to the peer in a window update.
    consumed: u32,
    /// Bytes that we may still send.
    send_window: u32,
    /// The task that waits for data, or for the peer to accept the stream.
    reader: Option<Waker>,
    /// The task that waits in a write, a flush or a shutdown.
    writer: Option<Waker>,
    /// Cancelled when the stream becomes unusable. Created on demand.
    broken: Option<CancellationToken>,
    opening: OpenPhase,
    sending: SendPhase,
    reset: Reset,
    /// The peer has sent FIN.
    peer_finished: bool,
    /// A handle to the stream still exists.
    pub(super) has_handle: bool,
    /// The stream is in the mux's send queue.
    pub(super) queued: bool,
}

impl StreamState {
    pub(super) fn new(opening: OpenPhase, totals: &BufferTotals) -> Self {
        Self {
            received: ByteQueue::new(totals.received.clone()),
            unsent: ByteQueue::new(totals.unsent.clone()),
            recv_window: WINDOW,
            consumed: 0,
            send_window: WINDOW,
            reader: None,
            writer: None,
            broken: None,
            opening,
            sending: SendPhase::Open,
            reset: Reset::No,
            peer_finished: false,
            has_handle: true,
            queued: false,
        }
    }

    /// Returns whether the handle was dropped and the stream only awaits the peer's FIN.
    pub(super) fn is_lingering(&self) -> bool {
        !self.has_handle && self.reset == Reset::No
    }

    /// Returns whether there is a frame to send.
    pub(super) fn has_output(&self) -> bool {
        match self.reset {
            Reset::Pending => true,
            Reset::Done => false,
            Reset::No => {
                let needs_ack = self.opening == OpenPhase::AckPending;
                let can_send_data = !self.unsent.is_empty() && self.send_window > 0;
                let needs_fin = self.unsent.is_empty() && self.sending == SendPhase::Finishing;
                needs_ack || self.needs_window_update() || can_send_data || needs_fin
            }
        }
    }

    /// Returns whether enough has been read to send a window update.
    fn needs_window_update(&self) -> bool {
        // Wait for half a window, so that small reads do not each cause a frame.
        self.has_handle && self.consumed >= WINDOW / 2 && !self.peer_finished
    }

    /// Resets the stream and frees its buffers.
    fn abort(&mut self, reset: Reset, wakes: &mut WakeList) {
        self.reset = reset;
        self.received.clear();
        self.unsent.clear();
        self.wake_all(wakes);
    }

    fn wake_all(&mut self, wakes: &mut WakeList) {
        wakes.wake(&mut self.reader);
        wakes.wake(&mut self.writer);
        wakes.cancel(&mut self.broken);
    }
}

/// Handling of the peer's frames.
impl StreamState {
    /// Handles the header of a data frame of `length` bytes. Returns whether to accept the payload.
    ///
    /// # Errors
    /// The frame exceeds the receive window.
    pub(super) fn on_data_header(
        &mut self,
        length: u32,
        wakes: &mut WakeList,
    ) -> Result<bool, Violation> {
        // Frames sent before the peer saw our RST may still arrive, and are not a violation.
        if length == 0 || self.reset != Reset::No {
            return Ok(false);
        }
        // Data after FIN resets only this stream, not the mux.
        if self.peer_finished {
            self.abort(Reset::Pending, wakes);
            return Ok(false);
        }

        let window_left = self.recv_window.checked_sub(length);
        self.recv_window = window_left.ok_or(Violation("data exceeds the receive window"))?;
        if !self.has_handle && self.recv_window == 0 {
            // With no reader, the window would never reopen and the peer would block forever.
            self.abort(Reset::Pending, wakes);
        }
        Ok(self.reset == Reset::No)
    }

    /// Buffers payload bytes for the reader. Returns `false` only on an overflow: if the bytes
    /// would raise the mux's unread bytes above `max_unread`, the stream is reset instead.
    pub(super) fn deliver(
        &mut self,
        bytes: &[u8],
        max_unread: usize,
        wakes: &mut WakeList,
    ) -> bool {
        // Nobody will read these bytes. Discarding them is not an overflow.
        if !self.has_handle || self.reset != Reset::No {
            return true;
        }
        if self.received.total_len().saturating_add(bytes.len()) > max_unread {
            self.abort(Reset::Pending, wakes);
            return false;
        }
        self.received.push(bytes);
        wakes.wake(&mut self.reader);
        true
    }

    /// Handles a window update of `delta` bytes.
    pub(super) fn on_window_update(&mut self, delta: u32, wakes: &mut WakeList) {
        match self.send_window.checked_add(delta) {
            Some(window) => self.send_window = window,
            // An overflowing window resets only this stream, not the mux.
            None if self.reset == Reset::No => self.abort(Reset::Pending, wakes),
            None => {}
        }
    }

    /// Handles the peer's ACK.
    pub(super) fn on_ack(&mut self, wakes: &mut WakeList) {
        if self.opening == OpenPhase::SynSent {
            self.opening = OpenPhase::Established;
            wakes.wake(&mut self.reader);
        }
    }

    /// Handles the peer's FIN. Returns whether the stream can be removed.
    pub(super) fn on_fin(&mut self, wakes: &mut WakeList) -> bool {
        self.peer_finished = true;
        wakes.wake(&mut self.reader);
        !self.has_handle && self.sending == SendPhase::Finished && self.reset != Reset::Pending
    }

    /// Handles the peer's RST. Returns whether the stream can be removed.
    pub(super) fn on_reset(&mut self, wakes: &mut WakeList) -> bool {
        self.abort(Reset::Done, wakes);
        !self.has_handle
    }

    /// Handles the closing of the mux. Data already received can still be read.
    pub(super) fn on_mux_closed(&mut self, wakes: &mut WakeList) {
        self.unsent.clear();
        self.wake_all(wakes);
    }
}

/// Operations of the stream's handle.
impl StreamState {
    /// Reads into `buf`, waiting while no data is available.
    pub(super) fn poll_read(
        &mut self,
        cx: &Context<'_>,
        buf: &mut ReadBuf<'_>,
        mux_closed: bool,
    ) -> Poll<io::Result<()>> {
        if self.reset != Reset::No {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        // Check the buffer before FIN and a closed mux, so that buffered data is still delivered.
        if !self.received.is_empty() {
            let limit = buf.remaining();
            let read_len = self.received.take(limit, |part| buf.put_slice(part));
            // At most one window has been received since the last update, so this fits.
            let newly_consumed = u32::try_from(read_len).unwrap_or(WINDOW);
            self.consumed = self.consumed.saturating_add(newly_consumed);
            return Poll::Ready(Ok(()));
        }
        // Returning without filling `buf` signals EOF.
        if self.peer_finished {
            return Poll::Ready(Ok(()));
        }
        // Without FIN the data may be truncated, so this is an error rather than a clean EOF.
        if mux_closed {
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::UnexpectedEof, "EOF")));
        }
        register_waker(&mut self.reader, cx);
        Poll::Pending
    }

    /// Waits until the peer has accepted the stream, or until a read would not wait.
    pub(super) fn poll_accepted(&mut self, cx: &Context<'_>, mux_closed: bool) -> Poll<()> {
        let has_ended = self.peer_finished || self.reset != Reset::No || mux_closed;
        if self.opening == OpenPhase::Established || !self.received.is_empty() || has_ended {
            return Poll::Ready(());
        }
        register_waker(&mut self.reader, cx);
        Poll::Pending
    }

    /// Buffers bytes for sending, waiting while the buffer is full.
    pub(super) fn poll_write(
        &mut self,
        cx: &Context<'_>,
        bytes: &[u8],
        mux_closed: bool,
    ) -> Poll<io::Result<usize>> {
        self.check_writable(mux_closed)?;
        let max_unsent = if self.unsent.total_len() < CONGESTION_THRESHOLD_BYTES {
            MAX_UNSENT_BYTES
        } else {
            // This limit is not zero, so that each stream can continue once its own bytes are sent.
            MAX_UNSENT_BYTES_CONGESTED
        };

        let free_space = max_unsent.saturating_sub(self.unsent.len());
        if free_space == 0 && !bytes.is_empty() {
            register_waker(&mut self.writer, cx);
            return Poll::Pending;
        }
        let accepted_bytes = &bytes[..free_space.min(bytes.len())];
        self.unsent.push(accepted_bytes);
        Poll::Ready(Ok(accepted_bytes.len()))
    }

    fn check_writable(&self, mux_closed: bool) -> io::Result<()> {
        if self.reset != Reset::No {
            return Err(io::ErrorKind::ConnectionReset.into());
        }
        if mux_closed {
            return Err(io::Error::new(io::ErrorKind::BrokenPipe, "session shutdown"));
        }
        if self.sending != SendPhase::Open {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        Ok(())
    }

    /// Waits until all buffered bytes have been handed to the connection.
    pub(super) fn poll_flush(
        &mut self,
        cx: &Context<'_>,
        mux_closed: bool,
    ) -> Poll<io::Result<()>> {
        // FIN follows the last byte, so everything has been sent.
        if self.sending == SendPhase::Finished {
            return Poll::Ready(Ok(()));
        }
        if self.reset != Reset::No || mux_closed {
            // In both cases `check_writable` fails, with the same error as a write.
            return Poll::Ready(self.check_writable(mux_closed));
        }
        if self.unsent.is_empty() {
            return Poll::Ready(Ok(()));
        }
        register_waker(&mut self.writer, cx);
        Poll::Pending
    }

    /// Closes our half, waiting until FIN has been handed to the connection.
    pub(super) fn poll_shutdown(
        &mut self,
        cx: &Context<'_>,
        mux_closed: bool,
    ) -> Poll<io::Result<()>> {
        match self.sending {
            SendPhase::Finished => return Poll::Ready(Ok(())),
            SendPhase::Open => {
                self.check_writable(mux_closed)?;
                if self.opening == OpenPhase::SynPending && self.unsent.is_empty() {
                    // Nothing has been sent, so the peer does not know this stream. Close it
                    // locally, because Consul servers mishandle streams that carry no data.
                    self.sending = SendPhase::Finished;
                    self.peer_finished = true;
                    return Poll::Ready(Ok(()));
                }
                self.sending = SendPhase::Finishing;
            }
            SendPhase::Finishing if self.reset != Reset::No || mux_closed => {
                return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
            }
            SendPhase::Finishing => {}
        }
        register_waker(&mut self.writer, cx);
        Poll::Pending
    }

    /// Returns a token that is cancelled when the stream is reset or dropped, or its mux closes.
    pub(super) fn broken(&mut self, mux_closed: bool) -> CancellationToken {
        if mux_closed || self.reset != Reset::No {
            let token = CancellationToken::new();
            token.cancel();
            return token;
        }
        self.broken.get_or_insert_default().clone()
    }

    /// Releases a stream whose handle was dropped.
    pub(super) fn release(&mut self, wakes: &mut WakeList) -> ReleaseAction {
        self.has_handle = false;
        let has_sent_fin = self.sending == SendPhase::Finished;
        match self.reset {
            Reset::Pending => return ReleaseAction::Reset,
            Reset::Done => return ReleaseAction::Remove,
            Reset::No => {}
        }

        self.wake_all(wakes);
        // The peer never learned of the stream, or both sides have sent FIN: no frame is needed.
        if self.opening == OpenPhase::SynPending || (has_sent_fin && self.peer_finished) {
            return ReleaseAction::Remove;
        }
        if has_sent_fin && self.recv_window > 0 {
            // Wait for the peer's FIN, because a reset could make the peer discard our last data
            // before reading it. A peer that has used up the window may be blocked in a write and
            // never send FIN, so its stream is reset below.
            self.received.clear();
            return ReleaseAction::Linger;
        }
        self.abort(Reset::Pending, wakes);
        ReleaseAction::Reset
    }

    /// Stops waiting for the peer's FIN and resets the stream.
    pub(super) fn stop_lingering(&mut self, wakes: &mut WakeList) {
        self.abort(Reset::Pending, wakes);
    }
}

/// Frame output.
impl StreamState {
    /// Appends pending frames to `out`, with at most [`MAX_FRAME_BYTES`] bytes of payload. Returns
    /// whether the stream can be removed.
    pub(super) fn write_frames(
        &mut self,
        stream: u32,
        out: &mut Vec<u8>,
        wakes: &mut WakeList,
    ) -> bool {
        match self.reset {
            Reset::Pending => {
                self.reset = Reset::Done;
                // Without a SYN the peer does not know the stream, so there is nothing to reset.
                if self.opening != OpenPhase::SynPending {
                    write_update(stream, Flags::RST, 0, out);
                }
                return !self.has_handle;
            }
            Reset::Done => return !self.has_handle,
            Reset::No => {}
        }

        // Write these frames before any data, so that the ACK is the first frame of the stream.
        self.write_window_updates(stream, out);
        self.write_data(stream, out, wakes);
        if self.sending == SendPhase::Finishing && self.unsent.is_empty() {
            self.sending = SendPhase::Finished;
            write_update(stream, Flags::FIN, 0, out);
            wakes.wake(&mut self.writer);
        }
        false
    }

    /// Appends a pending ACK and window update.
    fn write_window_updates(&mut self, stream: u32, out: &mut Vec<u8>) {
        if self.opening == OpenPhase::AckPending {
            self.opening = OpenPhase::Established;
            write_update(stream, Flags::ACK, 0, out);
        }
        if self.needs_window_update() {
            let delta = std::mem::take(&mut self.consumed);
            self.recv_window = self.recv_window.saturating_add(delta);
            write_update(stream, Flags::NONE, delta, out);
        }
    }

    fn write_data(&mut self, stream: u32, out: &mut Vec<u8>, wakes: &mut WakeList) {
        let window = usize::try_from(self.send_window).unwrap_or(usize::MAX);
        let payload_len = self.unsent.len().min(window).min(MAX_FRAME_BYTES);
        if payload_len == 0 {
            return;
        }
        // The payload fits in the window, which is a `u32`.
        let length = u32::try_from(payload_len).unwrap_or(self.send_window);

        // SYN goes with the first data, so that a server never sees an empty stream.
        let flags = if self.opening == OpenPhase::SynPending {
            self.opening = OpenPhase::SynSent;
            Flags::SYN
        } else {
            Flags::NONE
        };
        Header::new(Kind::Data, flags, stream, length).write(out);
        self.send_window = self.send_window.saturating_sub(length);
        self.unsent.take(payload_len, |part| out.extend_from_slice(part));
        wakes.wake(&mut self.writer);
    }

    /// Returns the memory that the buffers use, in bytes.
    #[cfg(test)]
    pub(super) fn memory(&self) -> usize {
        self.received.capacity() + self.unsent.capacity()
    }
}

/// Appends a window update that grows the window by `delta` bytes. With a `delta` of 0, the frame
/// only carries its flags.
fn write_update(stream: u32, flags: Flags, delta: u32, out: &mut Vec<u8>) {
    Header::new(Kind::WindowUpdate, flags, stream, delta).write(out);
}

/// Stores the waker of the current task.
fn register_waker(slot: &mut Option<Waker>, cx: &Context<'_>) {
    match slot {
        Some(waker) => waker.clone_from(cx.waker()),
        None => *slot = Some(cx.waker().clone()),
    }
}
