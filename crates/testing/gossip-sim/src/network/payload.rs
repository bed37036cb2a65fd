//! Splits a packet's payload into messages.

/// The type byte of a memberlist compound message.
const COMPOUND_MESSAGE_TYPE: u8 = 7;

/// Returns the parts of a memberlist compound message, or the payload itself if it is a single
/// message.
pub(super) fn parts(payload: &[u8]) -> Vec<&[u8]> {
    if payload.first() != Some(&COMPOUND_MESSAGE_TYPE) {
        return vec![payload];
    }

    // The type is followed by the number of parts, a two-byte length for each, and the parts.
    let count = usize::from(payload[1]);
    let (table, mut bodies) = payload[2..].split_at(2 * count);
    let (lengths, _) = table.as_chunks();
    let mut messages = Vec::with_capacity(count);
    for length in lengths {
        let (message, rest) = bodies.split_at(usize::from(u16::from_be_bytes(*length)));
        messages.push(message);
        bodies = rest;
    }
    messages
}
