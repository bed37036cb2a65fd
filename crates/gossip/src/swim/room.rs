//! Tracks the space left in a packet, and encodes compound packets.

use crate::wire::{COMPOUND, PARTS_MAX};

/// Size of a compound header: type and count.
const COMPOUND_OCTETS: usize = 2;

/// Overhead of each message in a compound: its length prefix.
pub(crate) const PART_OCTETS: usize = 2;

/// The space left in a packet for piggybacked messages.
#[derive(Debug)]
pub struct Room<'b> {
    /// Octets left.
    left: usize,
    /// Number of messages that may still be added.
    parts_left: usize,
    /// The added messages, concatenated. `lengths` holds the size of each.
    octets: &'b mut Vec<u8>,
    lengths: &'b mut Vec<u16>,
}

impl<'b> Room<'b> {
    /// Creates the budget of a packet that already holds a message of `taken` bytes (0 for none).
    /// Clears both buffers, which then receive the added messages and their lengths.
    pub fn new(
        octets_max: usize,
        taken: usize,
        octets: &'b mut Vec<u8>,
        lengths: &'b mut Vec<u16>,
    ) -> Self {
        octets.clear();
        lengths.clear();
        let own = if taken == 0 { 0 } else { taken + PART_OCTETS };
        Self {
            left: octets_max.saturating_sub(COMPOUND_OCTETS + own),
            parts_left: PARTS_MAX - usize::from(taken != 0),
            octets,
            lengths,
        }
    }

    /// Adds `message`, which includes its type byte, if it fits with its length prefix. Returns
    /// whether it did.
    pub fn offer(&mut self, message: &[u8]) -> bool {
        let needed = message.len().saturating_add(PART_OCTETS);
        let Ok(length) = u16::try_from(message.len()) else {
            return false;
        };
        if needed > self.left || self.parts_left == 0 {
            return false;
        }
        self.left -= needed;
        self.parts_left -= 1;
        self.octets.extend_from_slice(message);
        self.lengths.push(length);
        true
    }

    /// Returns the size of the largest message that still fits.
    pub fn fits(&self) -> usize {
        if self.parts_left == 0 {
            return 0;
        }
        self.left.saturating_sub(PART_OCTETS)
    }
}

/// Appends a packet's payload: `first` (empty for none), then the piggybacked messages. More than
/// one message is framed as a compound.
pub(super) fn write_payload(out: &mut Vec<u8>, first: &[u8], octets: &[u8], lengths: &[u16]) {
    let parts = lengths.len() + usize::from(!first.is_empty());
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
    out.extend_from_slice(octets);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filled(octets_max: usize, first: &[u8], message: &[u8]) -> (usize, Vec<u8>) {
        let (mut octets, mut lengths) = (Vec::new(), Vec::new());
        let mut room = Room::new(octets_max, first.len(), &mut octets, &mut lengths);
        while room.offer(message) {}
        let mut out = Vec::new();
        write_payload(&mut out, first, &octets, &lengths);
        (lengths.len(), out)
    }

    #[test]
    fn one_message_alone_is_no_compound() {
        assert_eq!(
            filled(12, b"0123456789", b"abc"),
            (0, b"0123456789".to_vec())
        );
        assert_eq!(filled(8, b"", b"abc"), (1, b"abc".to_vec()));
    }

    #[test]
    fn a_compound_has_lengths_before_bodies() {
        assert_eq!(
            filled(16, b"ping", b"abc"),
            (1, b"\x07\x02\x00\x04\x00\x03pingabc".to_vec())
        );
    }

    #[test]
    fn a_packet_never_grows_beyond_its_limit_and_uses_it_up() {
        for limit in 10..200 {
            let (_, out) = filled(limit, b"ping", b"abc");
            assert!(out.len() <= limit, "{} of {limit}", out.len());
            assert!(
                out.len() == 4 || limit - out.len() < 5,
                "{} of {limit}",
                out.len()
            );
        }
    }

    #[test]
    fn a_packet_holds_255_messages_at_most() {
        let (parts, out) = filled(10_000, b"p", b"x");
        assert_eq!((parts, out.get(1).copied()), (254, Some(255)));
        assert_eq!(filled(10_000, b"", b"x").0, 255);
    }
}
