//! The length prefix of messages on a TCP or TLS connection (RFC 1035 §4.2.2).

/// Size of the length prefix.
pub(crate) const PREFIX_BYTES: usize = 2;

/// Returns the first message in the buffer, if it is complete.
pub(crate) fn first_message(bytes: &[u8]) -> Option<&[u8]> {
    let (length, rest) = bytes.split_first_chunk()?;
    rest.get(..usize::from(u16::from_be_bytes(*length)))
}

/// Returns how many more bytes the first message needs.
pub(crate) fn missing_bytes(bytes: &[u8]) -> usize {
    match bytes.split_first_chunk() {
        Some((length, rest)) => usize::from(u16::from_be_bytes(*length)).saturating_sub(rest.len()),
        None => PREFIX_BYTES - bytes.len(),
    }
}

/// Appends a message with its length prefix.
pub(crate) fn frame(outgoing: &mut Vec<u8>, message: &[u8]) {
    if let Ok(length) = u16::try_from(message.len()) {
        outgoing.extend_from_slice(&length.to_be_bytes());
        outgoing.extend_from_slice(message);
    }
}
