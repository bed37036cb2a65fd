//! Tracks the space left in a packet, and encodes compound packets, which carry several messages.

use crate::wire::{COMPOUND, MAX_PARTS};

/// Size of a compound header: type and count.
const COMPOUND_HEADER_BYTES: usize = 2;

/// Overhead of each message in a compound: its length prefix.
pub(crate) const PART_HEADER_BYTES: usize = 2;

/// The space left in a packet for piggybacked messages.
#[derive(Debug)]
pub struct PacketBudget<'b> {
    /// Bytes left.
    remaining_bytes: usize,
    /// Number of messages that may still be added.
    parts_left: usize,
    /// The added messages, concatenated. `lengths` holds the size of each.
    bytes: &'b mut Vec<u8>,
    lengths: &'b mut Vec<u16>,
}

impl<'b> PacketBudget<'b> {
    /// Creates the budget of a packet that already holds a message of `used_bytes` bytes (0 for none).
    /// Clears both buffers, which then receive the added messages and their lengths.
    pub fn new(
        max_bytes: usize,
        used_bytes: usize,
        bytes: &'b mut Vec<u8>,
        lengths: &'b mut Vec<u16>,
    ) -> Self {
        bytes.clear();
        lengths.clear();
        let first_part = if used_bytes == 0 { 0 } else { used_bytes + PART_HEADER_BYTES };
        Self {
            remaining_bytes: max_bytes.saturating_sub(COMPOUND_HEADER_BYTES + first_part),
            parts_left: MAX_PARTS - usize::from(used_bytes != 0),
            bytes,
            lengths,
        }
    }

    /// Adds `message`, which includes its type byte, if it fits with its length prefix. Returns
    /// whether it did.
    pub fn try_push(&mut self, message: &[u8]) -> bool {
        let needed = message.len().saturating_add(PART_HEADER_BYTES);
        let Ok(length) = u16::try_from(message.len()) else {
            return false;
        };
        if needed > self.remaining_bytes || self.parts_left == 0 {
            return false;
        }
        self.remaining_bytes -= needed;
        self.parts_left -= 1;
        self.bytes.extend_from_slice(message);
        self.lengths.push(length);
        true
    }

    /// Returns the size of the largest message that still fits.
    pub fn max_message_len(&self) -> usize {
        if self.parts_left == 0 {
            return 0;
        }
        self.remaining_bytes.saturating_sub(PART_HEADER_BYTES)
    }
}

/// Appends a packet's payload: `first` (empty for none), then the piggybacked messages, which are
/// concatenated in `bytes` and have the sizes in `lengths`. More than one message is framed as a
/// compound.
pub(super) fn write_payload(out: &mut Vec<u8>, first: &[u8], bytes: &[u8], lengths: &[u16]) {
    let parts = lengths.len() + usize::from(!first.is_empty());
    // A single message needs no compound header.
    if let (2.., Ok(count)) = (parts, u8::try_from(parts)) {
        out.extend([COMPOUND, count]);
        if let (false, Ok(length)) = (first.is_empty(), u16::try_from(first.len())) {
            out.extend(length.to_be_bytes());
        }
        for length in lengths {
            out.extend(length.to_be_bytes());
        }
    }
    out.extend_from_slice(first);
    out.extend_from_slice(bytes);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fills a packet that starts with `first` with copies of `message`. Returns the number of
    /// copies and the payload.
    fn filled(max_bytes: usize, first: &[u8], message: &[u8]) -> (usize, Vec<u8>) {
        let (mut bytes, mut lengths) = (Vec::new(), Vec::new());
        let mut budget = PacketBudget::new(max_bytes, first.len(), &mut bytes, &mut lengths);
        while budget.try_push(message) {}
        let mut out = Vec::new();
        write_payload(&mut out, first, &bytes, &lengths);
        (lengths.len(), out)
    }

    #[test]
    fn single_message_is_not_a_compound() {
        assert_eq!(filled(12, b"0123456789", b"abc"), (0, b"0123456789".to_vec()));
        assert_eq!(filled(8, b"", b"abc"), (1, b"abc".to_vec()));
    }

    #[test]
    fn a_compound_has_lengths_before_bodies() {
        // Type 7, two parts, their two-byte lengths (4 and 3), then the parts.
        assert_eq!(filled(16, b"ping", b"abc"), (1, b"\x07\x02\x00\x04\x00\x03pingabc".to_vec()));
    }

    #[test]
    fn packet_is_filled_up_to_its_limit() {
        for limit in 10..200 {
            let (_, out) = filled(limit, b"ping", b"abc");
            assert!(out.len() <= limit, "{} of {limit}", out.len());
            // Either the packet holds only `ping`, or the rest is too small for `abc` and its
            // length.
            assert!(out.len() == 4 || limit - out.len() < 5, "{} of {limit}", out.len());
        }
    }

    #[test]
    fn a_packet_holds_255_messages_at_most() {
        let (parts, out) = filled(10_000, b"p", b"x");
        assert_eq!((parts, out.get(1).copied()), (254, Some(255)));
        assert_eq!(filled(10_000, b"", b"x").0, 255);
    }
}
