//! The state machine of a mux, without I/O: it handles frames and stream operations, and decides
//! which frames to send.
//!
//! **Invariant**: a stream stays in the table while it has a handle or a frame to send. Beyond
//! that, only the last [`ABANDONED_MAX`] half-closed streams remain.
//! **Invariant**: the total of unread bytes is bounded.
//! **Invariant**: pending frames are bounded by the number of streams, plus [`CONTROL_MAX`] and
//! whatever one read of the connection can trigger.

mod sending;

use std::collections::{HashMap, VecDeque};
use std::io;
use std::task::{Poll, Waker};

use prometheus_client::metrics::counter::Counter;
use tokio_util::sync::CancellationToken;

use super::control::Control;
use super::entry::{Entry, OpenPhase, ReleaseAction, Tallies};
use super::frame::{Flags, Header, Kind, Violation};
use super::wakes::Wakes;

/// Reading pauses once this many pongs and stream rejections are queued.
const CONTROL_MAX: usize = 64;
/// Maximum streams that only await the peer's FIN. Beyond this, the oldest is reset.
const ABANDONED_MAX: usize = 256;
/// Collections smaller than this are not worth shrinking.
const SHRINK_MIN: usize = 64;

/// Which side opens streams.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub(super) enum Side {
    /// The peer opens streams, up to a limit.
    Accepting {
        /// Maximum open streams. Further ones are reset.
        streams_max: usize,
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
    pub(super) left: u32,
    /// Whether the frame carries FIN.
    pub(super) last: bool,
}

/// The result of collecting frames to send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Output {
    /// Frames were written.
    Some,
    /// There is nothing to send right now.
    Nothing,
    /// There will be nothing more: all openers and streams have been dropped.
    Done,
}

/// The state of a mux.
#[derive(Debug, Default)]
pub(super) struct State {
    side: Side,
    /// Maximum unread bytes across all streams.
    unread_max: usize,
    tallies: Tallies,
    /// Counts streams that were reset for exceeding that limit.
    overflows: Counter,
    streams: HashMap<u32, Entry>,
    /// Streams that only await the peer's FIN, oldest first.
    abandoned: VecDeque<u32>,
    /// Round-robin queue of streams with something to send. May include removed streams.
    ready: VecDeque<u32>,
    control: VecDeque<Control>,
    /// The number of streams that have a handle.
    held: usize,
    /// The ID of the next stream we open, or `None` if no more can be opened.
    next: Option<u32>,
    /// An opener still exists.
    openers: bool,
    /// The token for our next ping.
    token: u32,
    /// The token of the unanswered ping.
    asked: Option<u32>,
    ended: bool,
    /// The driver's waker, while it has nothing to send.
    driver: Option<Waker>,
    wakes: Wakes,
}

impl State {
    /// Creates a mux with no streams and no limit on unread bytes beyond each stream's window.
    pub(super) fn new(side: Side) -> Self {
        Self {
            side,
            unread_max: usize::MAX,
            next: Some(1),
            openers: true,
            ..Self::default()
        }
    }

    /// Limits the unread bytes across all streams. `overflows` counts the streams that are reset
    /// for exceeding the limit.
    pub(super) fn with_unread_max(mut self, octets: usize, overflows: Counter) -> Self {
        self.unread_max = octets;
        self.overflows = overflows;
        self
    }

    /// Takes the pending wake-ups.
    pub(super) fn take_wakes(&mut self) -> Wakes {
        std::mem::take(&mut self.wakes)
    }

    /// Closes the mux. All streams become unusable, but data already received can still be read.
    pub(super) fn end(&mut self) {
        self.ended = true;
        self.next = None;
        for entry in self.streams.values_mut() {
            entry.end(&mut self.wakes);
        }
        self.streams.retain(|_, entry| entry.held);
        self.ready = VecDeque::new();
        self.control = VecDeque::new();
        self.abandoned = VecDeque::new();
    }

    /// Queues a stream if it has something to send, and wakes the driver.
    fn enqueue(&mut self, stream: u32) {
        let Some(entry) = self.streams.get_mut(&stream) else {
            return;
        };
        if self.ended || entry.queued || !entry.has_output() {
            return;
        }
        entry.queued = true;
        if self.ready.len() >= 2 * self.streams.len() + SHRINK_MIN {
            // The queue is mostly removed streams, so rebuild it.
            let queued = self.streams.iter().filter(|(_, entry)| entry.queued);
            self.ready = queued.map(|(stream, _)| *stream).collect();
        } else {
            self.ready.push_back(stream);
        }
        self.wakes.wake(&mut self.driver);
    }

    fn remove(&mut self, stream: u32) {
        self.streams.remove(&stream);
        let few = self.streams.len() < self.streams.capacity() / 8;
        if few && self.streams.capacity() > SHRINK_MIN {
            self.streams.shrink_to(2 * self.streams.len());
        }
    }

    /// Removes `stream` from the list of lingering streams.
    fn recall(&mut self, stream: u32) {
        self.abandoned.retain(|other| *other != stream);
    }
}

/// Handling of the peer's frames.
impl State {
    /// Handles a frame header, adding any stream that it opens to `opened`. Returns the payload
    /// that follows, if any.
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
                self.control.push_back(Control::Answer(header.length));
            }
            Kind::Ping => {
                if header.flags.has(Flags::ACK) && self.asked == Some(header.length) {
                    self.asked = None;
                }
            }
            Kind::GoAway => self.next = None,
            Kind::Data | Kind::WindowUpdate => return self.handle_stream(header, opened),
        }
        Ok(None)
    }

    fn handle_stream(
        &mut self,
        header: Header,
        opened: &mut Vec<u32>,
    ) -> Result<Option<Body>, Violation> {
        if header.flags.has(Flags::SYN) {
            self.open_for_peer(header, opened)?;
        }
        let follows = match header.kind {
            Kind::Data => self.handle_data(header)?,
            _ => self.handle_update(header),
        };
        if header.flags.has(Flags::RST) {
            self.reset_by_peer(header.stream);
        } else if header.flags.has(Flags::FIN) && follows.is_none() {
            self.finish_by_peer(header.stream);
        }
        Ok(follows)
    }

    fn open_for_peer(&mut self, header: Header, opened: &mut Vec<u32>) -> Result<(), Violation> {
        let stream = header.stream;
        if stream == 0 {
            return Err(Violation("stream 0 opened"));
        }
        if self.streams.contains_key(&stream) {
            return Err(Violation("a stream opened twice"));
        }
        if header.flags.has(Flags::RST) {
            return Ok(());
        }
        let streams_max = match self.side {
            Side::Accepting { streams_max } => streams_max,
            Side::Opening => 0,
        };
        // Lingering streams have their own limit and do not count towards this one.
        if self.streams.len().saturating_sub(self.abandoned.len()) >= streams_max {
            self.control.push_back(Control::Refuse(stream));
            return Ok(());
        }
        self.streams
            .insert(stream, Entry::new(OpenPhase::Unanswered, &self.tallies));
        self.held += 1;
        opened.push(stream);
        self.enqueue(stream);
        Ok(())
    }

    fn handle_data(&mut self, header: Header) -> Result<Option<Body>, Violation> {
        let void = header.flags.has(Flags::RST);
        let (mut keep, mut recalled) = (false, false);
        if let Some(entry) = self.streams.get_mut(&header.stream)
            && !void
        {
            let abandoned = entry.is_abandoned();
            keep = entry.announce(header.length, &mut self.wakes)?;
            recalled = abandoned && !entry.is_abandoned();
        }
        if recalled {
            self.recall(header.stream);
        }
        self.enqueue(header.stream);
        if header.length == 0 {
            return Ok(None);
        }
        Ok(Some(Body {
            stream: keep.then_some(header.stream),
            left: header.length,
            last: header.flags.has(Flags::FIN) && !void,
        }))
    }

    fn handle_update(&mut self, header: Header) -> Option<Body> {
        if let Some(entry) = self.streams.get_mut(&header.stream) {
            let abandoned = entry.is_abandoned();
            entry.grant(header.length, &mut self.wakes);
            if abandoned && !entry.is_abandoned() {
                self.recall(header.stream);
            }
            self.enqueue(header.stream);
        }
        None
    }

    /// Delivers payload bytes to their stream.
    pub(super) fn deliver(&mut self, stream: u32, octets: &[u8]) {
        if let Some(entry) = self.streams.get_mut(&stream) {
            let fits = entry.deliver(octets, self.unread_max, &mut self.wakes);
            if !fits {
                self.overflows.inc();
                self.enqueue(stream);
            }
        }
    }

    /// Handles the peer's FIN.
    pub(super) fn finish_by_peer(&mut self, stream: u32) {
        if let Some(entry) = self.streams.get_mut(&stream)
            && entry.finish_peer(&mut self.wakes)
        {
            self.recall(stream);
            self.remove(stream);
        }
    }

    fn reset_by_peer(&mut self, stream: u32) {
        if let Some(entry) = self.streams.get_mut(&stream)
            && entry.reset_by_peer(&mut self.wakes)
        {
            self.recall(stream);
            self.remove(stream);
        }
    }

    /// Returns whether so many control frames are queued that reading must pause.
    pub(super) fn is_crowded(&self) -> bool {
        self.control.len() >= CONTROL_MAX
    }
}

/// Operations of openers and stream handles.
impl State {
    /// Opens a stream.
    ///
    /// # Errors
    /// The mux has closed, the peer accepts no more streams, or stream IDs are exhausted.
    pub(super) fn open(&mut self) -> io::Result<u32> {
        let Some(stream) = self.next else {
            return Err(io::Error::new(
                io::ErrorKind::NotConnected,
                "session shutdown",
            ));
        };
        self.next = stream.checked_add(2);
        self.streams
            .insert(stream, Entry::new(OpenPhase::Unsaid, &self.tallies));
        self.held += 1;
        Ok(stream)
    }

    /// Returns whether no more streams can be opened.
    pub(super) fn is_closed(&self) -> bool {
        self.next.is_none()
    }

    /// Records that the last opener was dropped.
    pub(super) fn release_openers(&mut self) {
        self.openers = false;
        self.wakes.wake(&mut self.driver);
    }

    /// Runs `act` on a stream's state, then queues the stream if it has output.
    pub(super) fn hold<T>(
        &mut self,
        stream: u32,
        act: impl FnOnce(&mut Entry, bool) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let Some(entry) = self.streams.get_mut(&stream) else {
            return Poll::Ready(Err(io::ErrorKind::NotConnected.into()));
        };
        let result = act(entry, self.ended);
        self.enqueue(stream);
        result
    }

    /// See [`Entry::broken`].
    pub(super) fn broken(&mut self, stream: u32) -> CancellationToken {
        let entry = self.streams.get_mut(&stream);
        // The caller holds the stream, so its entry exists.
        entry.map_or_else(CancellationToken::new, |entry| entry.broken(self.ended))
    }

    /// Releases a stream whose handle was dropped.
    pub(super) fn release(&mut self, stream: u32) {
        let Some(entry) = self.streams.get_mut(&stream) else {
            return;
        };
        let released = entry.release(&mut self.wakes);
        self.held = self.held.saturating_sub(1);
        match released {
            ReleaseAction::Reset if !self.ended => self.enqueue(stream),
            ReleaseAction::Abandoned if !self.ended => self.abandon(stream),
            _ => self.remove(stream),
        }
        // Let the driver close the connection once nothing can use it.
        if self.held == 0 && !self.openers {
            self.wakes.wake(&mut self.driver);
        }
    }

    fn abandon(&mut self, stream: u32) {
        self.abandoned.push_back(stream);
        if self.abandoned.len() > ABANDONED_MAX
            && let Some(oldest) = self.abandoned.pop_front()
            && let Some(entry) = self.streams.get_mut(&oldest)
        {
            entry.give_up(&mut self.wakes);
            self.enqueue(oldest);
        }
    }
}

#[cfg(test)]
impl State {
    /// Returns the unread bytes across all streams.
    pub(super) fn unread(&self) -> usize {
        self.tallies.received.octets()
    }

    /// Sets the ID of the next stream.
    pub(super) fn skip_to(&mut self, number: u32) {
        self.next = Some(number);
    }

    /// Returns the number of streams in the table.
    pub(super) fn streams(&self) -> usize {
        self.streams.len()
    }

    /// Returns the memory that streams and queues use, in bytes.
    pub(super) fn memory(&self) -> usize {
        let entries: usize = self.streams.values().map(Entry::memory).sum();
        entries + 8 * (self.ready.capacity() + self.control.capacity() + self.abandoned.capacity())
    }
}
