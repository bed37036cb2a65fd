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
    /// Creates the budget of a packet that already holds a message of `used_bytes` bytes (0 for
    /// none). Clears both buffers, which then receive the added messages and their lengths.
    pub fn new(
        max_bytes: usize,
        used_bytes: usize,
        bytes: &'b mut Vec<u8>,
        lengths: &'b mut Vec<u16>,
    ) -> Self {
        bytes.clear();
        lengths.clear();

        let mut remaining_bytes = max_bytes.saturating_sub(COMPOUND_HEADER_BYTES);
        let mut parts_left = MAX_PARTS;
        if used_bytes > 0 {
            remaining_bytes = remaining_bytes.saturating_sub(used_bytes + PART_HEADER_BYTES);
            parts_left -= 1;
        }
        Self { remaining_bytes, parts_left, bytes, lengths }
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
    let has_first = !first.is_empty();
    let parts = if has_first { lengths.len() + 1 } else { lengths.len() };

    // A single message needs no compound header.
    if parts > 1
        && let Ok(count) = u8::try_from(parts)
    {
        out.extend([COMPOUND, count]);
        if has_first && let Ok(length) = u16::try_from(first.len()) {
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

    struct Filled {
        /// Number of messages that were added.
        added: usize,
        payload: Vec<u8>,
    }

    /// Fills a packet that starts with `first` with copies of `message`.
    fn fill(max_bytes: usize, first: &[u8], message: &[u8]) -> Filled {
        let mut bytes = Vec::new();
        let mut lengths = Vec::new();
        let mut budget = PacketBudget::new(max_bytes, first.len(), &mut bytes, &mut lengths);
        while budget.try_push(message) {}

        let mut payload = Vec::new();
        write_payload(&mut payload, first, &bytes, &lengths);
        Filled { added: lengths.len(), payload }
    }

    #[test]
    fn single_message_is_not_a_compound() {
        // In both packets, the limit leaves no room for a second message.
        let only_first = fill(12, b"0123456789", b"abc");
        assert_eq!(only_first.added, 0);
        assert_eq!(only_first.payload, b"0123456789");

        let only_added = fill(8, b"", b"abc");
        assert_eq!(only_added.added, 1);
        assert_eq!(only_added.payload, b"abc");
    }

    #[test]
    fn a_compound_has_lengths_before_bodies() {
        let packet = fill(16, b"ping", b"abc");

        assert_eq!(packet.added, 1);
        // Type 7, two parts, their two-byte lengths (4 and 3), then the parts.
        assert_eq!(packet.payload, b"\x07\x02\x00\x04\x00\x03pingabc");
    }

    #[test]
    fn packet_is_filled_up_to_its_limit() {
        for limit in 10..200 {
            let size = fill(limit, b"ping", b"abc").payload.len();

            assert!(size <= limit, "{size} of {limit}");
            // Either the packet holds only `ping` (4 bytes), or the rest is too small for `abc` and
            // its length (5 bytes).
            assert!(size == 4 || limit - size < 5, "{size} of {limit}");
        }
    }

    #[test]
    fn a_packet_holds_255_messages_at_most() {
        let packet = fill(10_000, b"p", b"x");
        assert_eq!(packet.added, 254);
        // The second byte is the number of parts.
        assert_eq!(packet.payload[1], 255);

        assert_eq!(fill(10_000, b"", b"x").added, 255);
    }
}
