//! Parses incoming bytes into frames, however they are fragmented.
//!
//! **Invariant**: only a partial header is buffered here. Payload goes straight to its stream, so
//! an announced length costs nothing until the bytes arrive.

use super::frame::{HEADER_OCTETS, Header, Violation};
use super::state::{Body, State};

/// The parser's position within a frame.
#[derive(Debug)]
enum Position {
    /// In a header, of which this many bytes have been read.
    Header(usize),
    Body(Body),
}

/// An incremental frame parser.
#[derive(Debug)]
pub(super) struct Receiver {
    header: [u8; HEADER_OCTETS],
    position: Position,
}

impl Receiver {
    /// Creates a parser at the start of a frame.
    pub(super) fn new() -> Self {
        Self {
            header: [0; HEADER_OCTETS],
            position: Position::Header(0),
        }
    }

    /// Parses the received bytes and applies them to `state`. Adds newly opened streams to
    /// `opened`.
    ///
    /// # Errors
    /// The peer violated the protocol.
    pub(super) fn feed(
        &mut self,
        mut octets: &[u8],
        state: &mut State,
        opened: &mut Vec<u32>,
    ) -> Result<(), Violation> {
        while !octets.is_empty() {
            octets = match self.position {
                Position::Header(filled) => self.feed_header(filled, octets, state, opened)?,
                Position::Body(body) => self.feed_body(body, octets, state),
            };
        }
        Ok(())
    }

    fn feed_header<'a>(
        &mut self,
        filled: usize,
        octets: &'a [u8],
        state: &mut State,
        opened: &mut Vec<u32>,
    ) -> Result<&'a [u8], Violation> {
        let gap = self.header.get_mut(filled..).unwrap_or_default();
        let taken = gap.len().min(octets.len());
        let (octets, rest) = octets.split_at(taken);
        gap[..taken].copy_from_slice(octets);
        if filled + taken < HEADER_OCTETS {
            self.position = Position::Header(filled + taken);
            return Ok(rest);
        }
        let body = state.handle(Header::read(self.header)?, opened)?;
        self.position = body.map_or(Position::Header(0), Position::Body);
        Ok(rest)
    }

    fn feed_body<'a>(&mut self, body: Body, octets: &'a [u8], state: &mut State) -> &'a [u8] {
        let left = usize::try_from(body.left).unwrap_or(usize::MAX);
        let (octets, rest) = octets.split_at(left.min(octets.len()));
        if let Some(stream) = body.stream {
            state.deliver(stream, octets);
        }
        let taken = u32::try_from(octets.len()).unwrap_or(body.left);
        let left = body.left.saturating_sub(taken);
        self.position = if left == 0 {
            // FIN takes effect only after the frame's whole payload.
            if let (Some(stream), true) = (body.stream, body.last) {
                state.finish_by_peer(stream);
            }
            Position::Header(0)
        } else {
            Position::Body(Body { left, ..body })
        };
        rest
    }
}
