//! The protocol of a mux, without I/O: what frames and holders of streams do to it, and which
//! frames are due.
//!
//! **Invariant**: a stream is in the table as long as it has a holder or the peer is owed a frame
//! for it; beyond that only the last [`ABANDONED_MAX`] of which we have finished our half.
//! **Invariant**: unread octets of all streams are bounded together.
//! **Invariant**: what is due is bounded by the streams, and by what one read of the connection can
//! ask for beyond [`CONTROL_MAX`].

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

/// Answers to pings and to streams that are not taken: with more due, nothing is read.
const CONTROL_MAX: usize = 64;
/// Streams that wait for nothing but the peer's end; of more, the oldest is reset.
const ABANDONED_MAX: usize = 256;
/// Tables shorter than this are not worth shrinking.
const SHRINK_MIN: usize = 64;

/// The side that opens streams.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub(super) enum Side {
    /// The peer: so many at a time.
    Accepting {
        /// Most of them; one more is reset.
        streams_max: usize,
    },
    /// We; what the peer opens is reset.
    #[default]
    Opening,
}

/// Octets of one frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Body {
    /// Whose they are; `None`, they are not kept.
    pub(super) stream: Option<u32>,
    /// Octets to come.
    pub(super) left: u32,
    /// Whether the peer finishes the stream with them.
    pub(super) last: bool,
}

/// The result of collecting frames to send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Output {
    /// Frames were given.
    Some,
    /// Nothing at the moment.
    Nothing,
    /// Nothing any more: no opener and no stream is left.
    Done,
}

/// A mux.
#[derive(Debug, Default)]
pub(super) struct State {
    side: Side,
    /// Unread octets of all streams, at most.
    unread_max: usize,
    tallies: Tallies,
    /// Streams that were reset for want of room.
    overflows: Counter,
    streams: HashMap<u32, Entry>,
    /// Streams of which we only wait for the peer's end, oldest first.
    abandoned: VecDeque<u32>,
    /// Streams with something to send, in turn. May name some that are gone.
    ready: VecDeque<u32>,
    control: VecDeque<Control>,
    /// Streams that have a holder.
    held: usize,
    /// The next stream of ours; `None` if there can be no more.
    next: Option<u32>,
    /// An opener still exists.
    openers: bool,
    /// Tokens of our pings.
    token: u32,
    /// The token of the ping that was not answered.
    asked: Option<u32>,
    ended: bool,
    /// The driver's waker, while it has nothing to send.
    driver: Option<Waker>,
    wakes: Wakes,
}

impl State {
    /// A mux without streams, of which each may fill its window.
    pub(super) fn new(side: Side) -> Self {
        Self {
            side,
            unread_max: usize::MAX,
            next: Some(1),
            openers: true,
            ..Self::default()
        }
    }

    /// Bounds the unread octets of all streams together; `overflows` counts the streams that are
    /// reset for it.
    pub(super) fn with_unread_max(mut self, octets: usize, overflows: Counter) -> Self {
        self.unread_max = octets;
        self.overflows = overflows;
        self
    }

    /// Takes the wake-ups that have become due.
    pub(super) fn take_wakes(&mut self) -> Wakes {
        std::mem::take(&mut self.wakes)
    }

    /// The mux has ended: all streams are void, but what they received can still be read.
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
            // Mostly streams that are gone.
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

    /// Forgets that a stream waits for the peer's end.
    fn recall(&mut self, stream: u32) {
        self.abandoned.retain(|other| *other != stream);
    }
}

/// Frames of the peer.
impl State {
    /// Takes the header of a frame. A stream that it opens is added to `opened`.
    /// Returns the body that follows, if there is one.
    ///
    /// # Errors
    /// The peer broke the protocol.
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

    /// Keeps octets of a frame.
    pub(super) fn deliver(&mut self, stream: u32, octets: &[u8]) {
        if let Some(entry) = self.streams.get_mut(&stream) {
            let fits = entry.deliver(octets, self.unread_max, &mut self.wakes);
            if !fits {
                self.overflows.inc();
                self.enqueue(stream);
            }
        }
    }

    /// The peer finishes a stream.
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

    /// Whether so many answers are due that nothing is to be read.
    pub(super) fn is_crowded(&self) -> bool {
        self.control.len() >= CONTROL_MAX
    }
}

/// Calls of a stream's holder.
impl State {
    /// Opens a stream.
    ///
    /// # Errors
    /// The mux has ended, the peer takes no more, or all numbers were used.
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

    /// Whether no more streams can be opened.
    pub(super) fn is_closed(&self) -> bool {
        self.next.is_none()
    }

    /// Notes that the last opener was dropped.
    pub(super) fn release_openers(&mut self) {
        self.openers = false;
        self.wakes.wake(&mut self.driver);
    }

    /// Does `act` with a held stream, then queues what became due.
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

    /// As [`Entry::broken`].
    pub(super) fn broken(&mut self, stream: u32) -> CancellationToken {
        let entry = self.streams.get_mut(&stream);
        // The caller holds the stream, so its entry exists.
        entry.map_or_else(CancellationToken::new, |entry| entry.broken(self.ended))
    }

    /// Releases a stream that its holder has dropped.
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
    /// Unread octets of all streams.
    pub(super) fn unread(&self) -> usize {
        self.tallies.received.octets()
    }

    /// Goes on with this number.
    pub(super) fn skip_to(&mut self, number: u32) {
        self.next = Some(number);
    }

    /// Streams in the table.
    pub(super) fn streams(&self) -> usize {
        self.streams.len()
    }

    /// Octets of memory that streams and queues take.
    pub(super) fn memory(&self) -> usize {
        let entries: usize = self.streams.values().map(Entry::memory).sum();
        entries + 8 * (self.ready.capacity() + self.control.capacity() + self.abandoned.capacity())
    }
}
