//! Splits a packet's payload into messages.

/// The type byte of a memberlist compound message.
const COMPOUND_MESSAGE_TYPE: u8 = 7;

/// Returns the parts of a memberlist compound message, or the payload itself if it is a single
/// message.
pub(super) fn parts(payload: &[u8]) -> Vec<&[u8]> {
    if payload.first() != Some(&COMPOUND_MESSAGE_TYPE) {
        return vec![payload];
    }
    let count = usize::from(payload[1]);
    let (lengths, mut bodies) = payload[2..].split_at(2 * count);
    let length = |bytes: &[u8]| usize::from(u16::from_be_bytes([bytes[0], bytes[1]]));
    let part = |bytes: &[u8]| {
        let (part, rest) = bodies.split_at(length(bytes));
        bodies = rest;
        part
    };
    lengths.chunks(2).map(part).collect()
}
