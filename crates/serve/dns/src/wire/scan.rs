//! Finds positions in an encoded message, without decoding its names or records.

/// Returns the offset after the name that starts at `offset`.
pub(crate) fn skip_name(message: &[u8], mut offset: usize) -> Option<usize> {
    loop {
        match *message.get(offset)? {
            0 => return Some(offset + 1),
            // A compression pointer takes two bytes and ends the name.
            0xc0.. => return Some(offset + 2),
            length => offset += 1 + usize::from(length),
        }
    }
}

/// Reads the 16-bit number at `offset`.
pub(crate) fn read_u16(message: &[u8], offset: usize) -> Option<usize> {
    Some(u16::from_be_bytes(*message.get(offset..)?.first_chunk()?).into())
}
