//! Finds positions in an encoded message, without decoding its names or records.

use super::name::POINTER_TAG;

/// Size of the fixed fields between a record's owner name and its data: the type, the class, the
/// TTL and RDLENGTH (RFC 1035 §4.1.3).
pub(crate) const RECORD_FIELDS_BYTES: usize = 10;
/// Offset of the TTL within a record's fixed fields.
pub(crate) const TTL_OFFSET: usize = 4;
/// Offset of RDLENGTH within a record's fixed fields.
const RDLENGTH_OFFSET: usize = 8;
/// Offset of the four section counts, which end the header (RFC 1035 §4.1.1).
pub(crate) const COUNTS_OFFSET: usize = 4;

/// The number of entries in each section of a message.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SectionCounts {
    pub(crate) questions: usize,
    pub(crate) answers: usize,
    authorities: usize,
    additional: usize,
}

impl SectionCounts {
    /// Reads the counts from the header, or returns `None` if it is incomplete.
    pub(crate) fn read(message: &[u8]) -> Option<Self> {
        Some(Self {
            questions: read_u16(message, COUNTS_OFFSET)?,
            answers: read_u16(message, COUNTS_OFFSET + 2)?,
            authorities: read_u16(message, COUNTS_OFFSET + 4)?,
            additional: read_u16(message, COUNTS_OFFSET + 6)?,
        })
    }

    /// Returns the number of records in the three sections after the question.
    pub(crate) fn records(&self) -> usize {
        self.answers + self.authorities + self.additional
    }
}

/// Returns the offset after the record whose fixed fields start at `fields_start`.
pub(crate) fn record_end(message: &[u8], fields_start: usize) -> Option<usize> {
    let data_length = read_u16(message, fields_start + RDLENGTH_OFFSET)?;
    Some(fields_start + RECORD_FIELDS_BYTES + data_length)
}

/// Returns the offset after the name that starts at `offset`.
pub(crate) fn skip_name(message: &[u8], mut offset: usize) -> Option<usize> {
    loop {
        match *message.get(offset)? {
            0 => return Some(offset + 1),
            // A compression pointer takes two bytes and ends the name.
            POINTER_TAG.. => return Some(offset + 2),
            length => offset += 1 + usize::from(length),
        }
    }
}

/// Reads the 16-bit number at `offset`.
pub(crate) fn read_u16(message: &[u8], offset: usize) -> Option<usize> {
    Some(u16::from_be_bytes(*message.get(offset..)?.first_chunk()?).into())
}
