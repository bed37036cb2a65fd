//! The state machine of a yamux session (a mux), without I/O: it handles frames and stream
//! operations, and decides which frames to send. The driver is the task that does the I/O. An
//! opener is an object with which streams are opened. A stream's handle is the `Stream` through
//! which it is read and written.
//!
//! **Invariant**: a stream stays in the table while it has a handle or a frame to send. After that
//! it stays only if it is waiting for the peer's FIN, and at most [`MAX_LINGERING_STREAMS`] such
//! streams are kept.
//! **Invariant**: the total of unread bytes is bounded.
//! **Invariant**: pending frames are bounded by the number of streams, plus [`MAX_CONTROL_FRAMES`] and
//! whatever one read of the connection can trigger.

mod sending;

use std::collections::{HashMap, VecDeque};
use std::io;
use std::task::{Poll, Waker};

use prometheus_client::metrics::counter::Counter;
use tokio_util::sync::CancellationToken;

use super::control::Control;
use super::frame::{Flags, Header, Kind, MUX_ID, Violation};
use super::stream_state::{BufferTotals, OpenPhase, ReleaseAction, StreamState};
use super::wake_list::WakeList;

/// Reading pauses once this many pongs and stream rejections are queued.
const MAX_CONTROL_FRAMES: usize = 64;
/// Maximum streams that only await the peer's FIN. Beyond this, the oldest is reset.
const MAX_LINGERING_STREAMS: usize = 256;
/// Collections smaller than this are not worth shrinking.
const MIN_SHRINK_CAPACITY: usize = 64;

/// Which side opens streams.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub(super) enum Side {
    /// The peer opens streams, up to a limit.
    Accepting {
        /// Maximum open streams. Further ones are reset.
        max_streams: usize,
    },
    /// We open streams. Any that the peer opens are reset.
    #[default]
    Opening,
}

/// The payload of the frame being received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Body {
    /// The stream that receives it, or `None` to discard it.
    pub(super) stream: Option<u32>,
    /// Bytes still to come.
    pub(super) remaining: u32,
    /// Whether the frame carries FIN.
    pub(super) fin: bool,
}

/// The result of collecting frames to send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Output {
    /// Frames were written.
    Frames,
    /// There is nothing to send right now.
    Idle,
    /// There will be nothing more: all openers and streams have been dropped.
    Done,
}

/// The state of a mux.
#[derive(Debug, Default)]
pub(super) struct MuxState {
    side: Side,
    /// Maximum unread bytes across all streams.
    max_unread: usize,
    totals: BufferTotals,
    /// Counts the streams that were reset for exceeding `max_unread`.
    overflows: Counter,
    streams: HashMap<u32, StreamState>,
    /// The lingering streams, oldest first. Their handle is gone, and they only await the peer's
    /// FIN.
    lingering: VecDeque<u32>,
    /// Round-robin queue of streams with something to send. May include removed streams.
    ready: VecDeque<u32>,
    control: VecDeque<Control>,
    /// The number of streams that have a handle.
    handles: usize,
    /// The ID of the next stream we open, or `None` if no more can be opened.
    next_id: Option<u32>,
    /// An opener still exists. On the accepting side, which has no openers, this stays `true`, so
    /// that the mux remains open without any streams.
    has_openers: bool,
    /// The token for our next ping.
    next_ping_token: u32,
    /// The token of the unanswered ping.
    pending_ping: Option<u32>,
    /// The connection has ended. Unlike `is_closed`, this is not yet true after a go-away.
    closed: bool,
    /// The driver's waker, while it has nothing to send.
    driver: Option<Waker>,
    wakes: WakeList,
}

impl MuxState {
    /// Creates a mux with no streams and no limit on unread bytes beyond each stream's window.
    pub(super) fn new(side: Side) -> Self {
        Self {
            side,
            max_unread: usize::MAX,
            // The opening side uses odd IDs.
            next_id: Some(1),
            has_openers: true,
            ..Self::default()
        }
    }

    /// Limits the unread bytes across all streams. `overflows` counts the streams that are reset
    /// for exceeding the limit.
    pub(super) fn with_max_unread(mut self, bytes: usize, overflows: Counter) -> Self {
        self.max_unread = bytes;
        self.overflows = overflows;
        self
    }

    /// Takes the pending wake-ups.
    pub(super) fn take_wakes(&mut self) -> WakeList {
        std::mem::take(&mut self.wakes)
    }

    /// Closes the mux. All streams become unusable, but data already received can still be read.
    pub(super) fn close(&mut self) {
        self.closed = true;
        self.next_id = None;
        for entry in self.streams.values_mut() {
            entry.on_mux_closed(&mut self.wakes);
        }
        // Streams with a handle stay, so that their buffered data can still be read.
        self.streams.retain(|_, entry| entry.has_handle);
        self.ready = VecDeque::new();
        self.control = VecDeque::new();
        self.lingering = VecDeque::new();
    }

    /// Queues a stream if it has something to send, and wakes the driver.
    fn enqueue(&mut self, stream: u32) {
        let Some(entry) = self.streams.get_mut(&stream) else {
            return;
        };
        if self.closed || entry.queued || !entry.has_output() {
            return;
        }

        entry.queued = true;
        if self.ready.len() >= 2 * self.streams.len() + MIN_SHRINK_CAPACITY {
            // The queue mostly names removed streams, so rebuild it. The new queue includes this
            // stream, whose flag was set above.
            let queued = self.streams.iter().filter(|(_, entry)| entry.queued);
            self.ready = queued.map(|(stream, _)| *stream).collect();
        } else {
            self.ready.push_back(stream);
        }
        self.wakes.wake(&mut self.driver);
    }

    fn remove(&mut self, stream: u32) {
        self.streams.remove(&stream);
        let is_sparse = self.streams.len() < self.streams.capacity() / 8;
        if is_sparse && self.streams.capacity() > MIN_SHRINK_CAPACITY {
            // Release the memory of a past burst, but leave capacity to grow.
            self.streams.shrink_to(2 * self.streams.len());
        }
    }

    /// Removes `stream` from the list of lingering streams.
    fn forget_lingering(&mut self, stream: u32) {
        self.lingering.retain(|other| *other != stream);
    }
}

/// Handling of the peer's frames.
impl MuxState {
    /// Handles a frame header, adding any stream that it opens to `opened`. Returns a description
    /// of the payload that follows the header, or `None` if the frame has no payload.
    ///
    /// # Errors
    /// The peer violated the protocol.
    pub(super) fn handle(
        &mut self,
        header: Header,
        opened: &mut Vec<u32>,
    ) -> Result<Option<Body>, Violation> {
        match header.kind {
            Kind::Ping if header.flags.has(Flags::SYN) => {
                self.control.push_back(Control::Pong(header.length));
            }
            Kind::Ping => {
                // Only a pong with the right token answers the outstanding ping here. Apart from
                // this, the driver counts any data as a sign of life (see `on_data`).
                if header.flags.has(Flags::ACK) && self.pending_ping == Some(header.length) {
                    self.pending_ping = None;
                }
            }
            // Go-away only forbids new streams; open ones continue.
            Kind::GoAway => self.next_id = None,
            Kind::Data | Kind::WindowUpdate => return self.handle_stream(header, opened),
        }
        Ok(None)
    }

    fn handle_stream(
        &mut self,
        header: Header,
        opened: &mut Vec<u32>,
    ) -> Result<Option<Body>, Violation> {
        // One frame may open a stream, carry data and close it, in that order.
        if header.flags.has(Flags::SYN) {
            self.accept_stream(header, opened)?;
        }
        if header.flags.has(Flags::ACK)
            && let Some(entry) = self.streams.get_mut(&header.stream)
        {
            entry.on_ack(&mut self.wakes);
        }
        let body = if header.kind == Kind::Data {
            self.handle_data(header)?
        } else {
            self.handle_update(header);
            None
        };
        // With a payload, the parser applies FIN after its last byte.
        if header.flags.has(Flags::RST) {
            self.handle_reset(header.stream);
        } else if header.flags.has(Flags::FIN) && body.is_none() {
            self.handle_fin(header.stream);
        }
        Ok(body)
    }

    fn accept_stream(&mut self, header: Header, opened: &mut Vec<u32>) -> Result<(), Violation> {
        let stream = header.stream;
        if stream == MUX_ID {
            return Err(Violation("stream 0 opened"));
        }
        if self.streams.contains_key(&stream) {
            return Err(Violation("duplicate SYN for a stream"));
        }
        // If one frame both opens and resets the stream, there is nothing to accept.
        if header.flags.has(Flags::RST) {
            return Ok(());
        }

        let max_streams = match self.side {
            Side::Accepting { max_streams } => max_streams,
            Side::Opening => 0,
        };
        // Lingering streams have their own limit and do not count towards this one.
        if self.streams.len().saturating_sub(self.lingering.len()) >= max_streams {
            self.control.push_back(Control::Reject(stream));
            return Ok(());
        }

        let entry = StreamState::new(OpenPhase::AckPending, &self.totals);
        self.streams.insert(stream, entry);
        self.handles += 1;
        opened.push(stream);
        self.enqueue(stream);
        Ok(())
    }

    fn handle_data(&mut self, header: Header) -> Result<Option<Body>, Violation> {
        let is_reset = header.flags.has(Flags::RST);
        let mut accepts_payload = false;
        // Data for an unknown stream is discarded: it may have been in flight when we reset it.
        if let Some(entry) = self.streams.get_mut(&header.stream)
            && !is_reset
        {
            let was_lingering = entry.is_lingering();
            accepts_payload = entry.on_data_header(header.length, &mut self.wakes)?;
            // A stream stops lingering if this frame made us reset it.
            if was_lingering && !entry.is_lingering() {
                self.forget_lingering(header.stream);
            }
        }
        // The header may have reset the stream, which leaves an RST to send.
        self.enqueue(header.stream);

        if header.length == 0 {
            return Ok(None);
        }
        Ok(Some(Body {
            stream: accepts_payload.then_some(header.stream),
            remaining: header.length,
            fin: header.flags.has(Flags::FIN) && !is_reset,
        }))
    }

    /// Handles a window update, which has no payload.
    fn handle_update(&mut self, header: Header) {
        let Some(entry) = self.streams.get_mut(&header.stream) else {
            return;
        };
        let was_lingering = entry.is_lingering();
        entry.on_window_update(header.length, &mut self.wakes);
        // A stream stops lingering if this frame made us reset it.
        if was_lingering && !entry.is_lingering() {
            self.forget_lingering(header.stream);
        }
        self.enqueue(header.stream);
    }

    /// Delivers payload bytes to their stream.
    pub(super) fn deliver(&mut self, stream: u32, bytes: &[u8]) {
        let Some(entry) = self.streams.get_mut(&stream) else {
            return;
        };
        let is_within_limit = entry.deliver(bytes, self.max_unread, &mut self.wakes);
        if !is_within_limit {
            self.overflows.inc();
            // The bytes exceeded the limit and the stream was reset, so it has an RST to send.
            self.enqueue(stream);
        }
    }

    /// Handles the peer's FIN.
    pub(super) fn handle_fin(&mut self, stream: u32) {
        let Some(entry) = self.streams.get_mut(&stream) else {
            return;
        };
        let is_removable = entry.on_fin(&mut self.wakes);
        if is_removable {
            self.forget_lingering(stream);
            self.remove(stream);
        }
    }

    fn handle_reset(&mut self, stream: u32) {
        let Some(entry) = self.streams.get_mut(&stream) else {
            return;
        };
        let is_removable = entry.on_reset(&mut self.wakes);
        if is_removable {
            self.forget_lingering(stream);
            self.remove(stream);
        }
    }

    /// Returns whether so many control frames are queued that reading must pause.
    pub(super) fn should_pause_reading(&self) -> bool {
        self.control.len() >= MAX_CONTROL_FRAMES
    }
}

/// Operations of openers and stream handles.
impl MuxState {
    /// Opens a stream.
    ///
    /// # Errors
    /// The mux has closed, the peer accepts no more streams, or stream IDs are exhausted.
    pub(super) fn open(&mut self) -> io::Result<u32> {
        let Some(stream) = self.next_id else {
            return Err(io::Error::new(io::ErrorKind::NotConnected, "session shutdown"));
        };
        // The opening side uses odd IDs. IDs are never reused, so once they run out no more streams
        // can be opened.
        self.next_id = stream.checked_add(2);
        let entry = StreamState::new(OpenPhase::SynPending, &self.totals);
        self.streams.insert(stream, entry);
        self.handles += 1;
        Ok(stream)
    }

    /// Returns whether no more streams can be opened.
    pub(super) fn is_closed(&self) -> bool {
        self.next_id.is_none()
    }

    /// Records that the last opener was dropped.
    pub(super) fn release_openers(&mut self) {
        self.has_openers = false;
        self.wakes.wake(&mut self.driver);
    }

    /// Calls `operation` with the stream's state and whether the mux has closed. Then queues the
    /// stream if it has something to send.
    pub(super) fn with_stream<T>(
        &mut self,
        stream: u32,
        operation: impl FnOnce(&mut StreamState, bool) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let Some(entry) = self.streams.get_mut(&stream) else {
            return Poll::Ready(Err(io::ErrorKind::NotConnected.into()));
        };
        let result = operation(entry, self.closed);
        self.enqueue(stream);
        result
    }

    /// Returns a token that is cancelled when the stream is reset or dropped, or the mux closes.
    pub(super) fn broken(&mut self, stream: u32) -> CancellationToken {
        match self.streams.get_mut(&stream) {
            Some(entry) => entry.broken(self.closed),
            // Not reached: the caller holds the stream, so its entry exists.
            None => CancellationToken::new(),
        }
    }

    /// Releases a stream whose handle was dropped.
    pub(super) fn release(&mut self, stream: u32) {
        let Some(entry) = self.streams.get_mut(&stream) else {
            return;
        };
        let action = entry.release(&mut self.wakes);
        self.handles = self.handles.saturating_sub(1);
        match action {
            ReleaseAction::Reset if !self.closed => self.enqueue(stream),
            ReleaseAction::Linger if !self.closed => self.linger(stream),
            // On a closed mux, no frame can be sent or awaited.
            _ => self.remove(stream),
        }
        // Let the driver close the connection once nothing can use it.
        if self.handles == 0 && !self.has_openers {
            self.wakes.wake(&mut self.driver);
        }
    }

    fn linger(&mut self, stream: u32) {
        self.lingering.push_back(stream);
        if self.lingering.len() <= MAX_LINGERING_STREAMS {
            return;
        }
        // A peer that never sends FIN must not grow the table without bound.
        if let Some(oldest) = self.lingering.pop_front()
            && let Some(entry) = self.streams.get_mut(&oldest)
        {
            entry.stop_lingering(&mut self.wakes);
            self.enqueue(oldest);
        }
    }
}

#[cfg(test)]
impl MuxState {
    /// Returns the unread bytes across all streams.
    pub(super) fn unread(&self) -> usize {
        self.totals.received.get()
    }

    /// Sets the ID of the next stream.
    pub(super) fn skip_to(&mut self, id: u32) {
        self.next_id = Some(id);
    }

    /// Returns the number of streams in the table.
    pub(super) fn streams(&self) -> usize {
        self.streams.len()
    }

    /// Returns the memory that streams and queues use, in bytes.
    pub(super) fn memory(&self) -> usize {
        let entries: usize = self.streams.values().map(StreamState::memory).sum();
        // No element of these queues is larger than 8 bytes.
        entries + 8 * (self.ready.capacity() + self.control.capacity() + self.lingering.capacity())
    }
}
