//! Parses incoming bytes into yamux frames, however the bytes are fragmented.
//!
//! **Invariant**: only a partial header is buffered here. Payload goes straight to its stream, so
//! an announced length costs nothing until the bytes arrive.

use super::frame::{HEADER_BYTES, Header, Violation};
use super::state::{Body, MuxState};

/// The parser's position within a frame.
#[derive(Debug)]
enum Position {
    /// In a header, of which this many bytes have been read.
    Header(usize),
    /// In the payload of a data frame.
    Body(Body),
}

/// An incremental frame parser.
#[derive(Debug)]
pub(super) struct FrameParser {
    header: [u8; HEADER_BYTES],
    position: Position,
}

impl FrameParser {
    /// Creates a parser at the start of a frame.
    pub(super) fn new() -> Self {
        Self { header: [0; HEADER_BYTES], position: Position::Header(0) }
    }

    /// Parses the received bytes and applies them to `state`. Adds newly opened streams to
    /// `opened`.
    ///
    /// # Errors
    /// The peer violated the protocol.
    pub(super) fn feed(
        &mut self,
        mut bytes: &[u8],
        state: &mut MuxState,
        opened: &mut Vec<u32>,
    ) -> Result<(), Violation> {
        while !bytes.is_empty() {
            bytes = match self.position {
                Position::Header(filled) => self.feed_header(filled, bytes, state, opened)?,
                Position::Body(body) => self.feed_body(body, bytes, state),
            };
        }
        Ok(())
    }

    /// Adds `bytes` to a header of which `filled` bytes have arrived, and handles the header once
    /// it is complete. Returns the bytes that were not used.
    fn feed_header<'a>(
        &mut self,
        filled: usize,
        bytes: &'a [u8],
        state: &mut MuxState,
        opened: &mut Vec<u32>,
    ) -> Result<&'a [u8], Violation> {
        let unfilled = self.header.get_mut(filled..).unwrap_or_default();
        let copy_len = unfilled.len().min(bytes.len());
        let (header_part, rest) = bytes.split_at(copy_len);
        unfilled[..copy_len].copy_from_slice(header_part);
        // A header may be split across reads.
        if filled + copy_len < HEADER_BYTES {
            self.position = Position::Header(filled + copy_len);
            return Ok(rest);
        }

        let body = state.handle(Header::read(self.header)?, opened)?;
        self.position = match body {
            Some(body) => Position::Body(body),
            None => Position::Header(0),
        };
        Ok(rest)
    }

    /// Passes the part of `bytes` that belongs to the payload to its stream. Returns the bytes that
    /// were not used.
    fn feed_body<'a>(&mut self, body: Body, bytes: &'a [u8], state: &mut MuxState) -> &'a [u8] {
        let expected_len = usize::try_from(body.remaining).unwrap_or(usize::MAX);
        let (payload, rest) = bytes.split_at(expected_len.min(bytes.len()));
        // A payload that has no stream is discarded. Its bytes are still counted, to find the start
        // of the next frame.
        if let Some(stream) = body.stream {
            state.deliver(stream, payload);
        }

        let consumed_len = u32::try_from(payload.len()).unwrap_or(body.remaining);
        let remaining = body.remaining.saturating_sub(consumed_len);
        self.position = if remaining == 0 {
            // FIN takes effect only after the frame's whole payload.
            if body.fin
                && let Some(stream) = body.stream
            {
                state.handle_fin(stream);
            }
            Position::Header(0)
        } else {
            Position::Body(Body { remaining, ..body })
        };
        rest
    }
}
