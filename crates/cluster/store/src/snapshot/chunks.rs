//! The framing of a snapshot: a magic number and the format version, then chunks of the form
//! `{section u16, version u16, length u32, payload, crc32c u32}`, little endian.
//!
//! The concatenated payloads of a section's chunks are its entries. An entry may span chunks, so
//! that no chunk exceeds [`MAX_CHUNK_BYTES`].

use std::io::{self, Read};

use crate::stored::{Encoder, Record, StoredError};

use super::error::SnapshotError;

/// The magic number at the start of a snapshot.
const MAGIC: [u8; 8] = *b"herald\x1aS";
/// The version of the framing.
const FORMAT: u16 = 1;
/// Version of every section.
const VERSION: u16 = 1;
/// Size of a chunk header: section, version and length.
const HEADER_BYTES: usize = 8;
/// Size of the checksum after a chunk.
const CHECKSUM_BYTES: usize = 4;
/// Maximum payload of a chunk, excluding header and checksum.
const MAX_CHUNK_BYTES: usize = 1 << 20;

/// A section number. Sections are written in ascending order, and numbers are never reused.
pub(crate) type Section = u16;

/// The last section, whose single entry counts all other entries.
pub(crate) const END: Section = u16::MAX;

/// Collects entries into chunks.
#[derive(Debug)]
pub(crate) struct ChunkWriter<'a, W> {
    out: &'a mut W,
    section: Section,
    /// Encoded entries that have not been written as a chunk yet.
    pending: Encoder,
}

impl<'a, W: io::Write> ChunkWriter<'a, W> {
    pub(super) fn start(out: &'a mut W) -> io::Result<Self> {
        out.write_all(&MAGIC)?;
        out.write_all(&FORMAT.to_le_bytes())?;
        Ok(Self { out, section: 0, pending: Encoder::default() })
    }

    /// Adds an entry, whose fields `fill` writes.
    pub(crate) fn write_entry(
        &mut self,
        section: Section,
        fill: impl FnOnce(&mut Record<'_>),
    ) -> io::Result<()> {
        self.write_record(section, |out| out.record(fill))
    }

    /// Adds an entry, which `encode` writes as one record.
    pub(super) fn write_record(
        &mut self,
        section: Section,
        encode: impl FnOnce(&mut Encoder),
    ) -> io::Result<()> {
        // A chunk holds entries of only one section.
        if section != self.section {
            self.flush()?;
            self.section = section;
        }
        encode(&mut self.pending);
        // One large entry can fill several chunks.
        while self.pending.len() >= MAX_CHUNK_BYTES {
            self.write_chunk(MAX_CHUNK_BYTES)?;
        }
        Ok(())
    }

    /// Writes the remaining entries and flushes the output.
    pub(super) fn finish(mut self) -> io::Result<()> {
        self.flush()?;
        self.out.flush()
    }

    fn flush(&mut self) -> io::Result<()> {
        match self.pending.len() {
            0 => Ok(()),
            count => self.write_chunk(count),
        }
    }

    fn write_chunk(&mut self, count: usize) -> io::Result<()> {
        let bytes = self.pending.drain(count);
        let length = u32::try_from(bytes.len()).expect("a chunk is at most 1 MiB");
        let section = self.section.to_le_bytes();
        let version = VERSION.to_le_bytes();
        let header = [&section[..], &version[..], &length.to_le_bytes()[..]].concat();
        let checksum = crc32c::crc32c_append(crc32c::crc32c(&header), &bytes);

        self.out.write_all(&header)?;
        self.out.write_all(&bytes)?;
        self.out.write_all(&checksum.to_le_bytes())
    }
}

/// Reads and verifies chunks.
#[derive(Debug)]
pub(super) struct ChunkReader<'a, R> {
    input: &'a mut R,
    /// The offset of the current chunk.
    chunk_offset: u64,
    /// The number of bytes read so far.
    bytes_read: u64,
}

impl<'a, R: Read> ChunkReader<'a, R> {
    pub(super) fn start(input: &'a mut R) -> Result<Self, SnapshotError> {
        let mut reader = Self { input, chunk_offset: 0, bytes_read: 0 };
        match reader.array::<{ MAGIC.len() }>() {
            Ok(MAGIC) => {}
            // A file of another type may be shorter than the magic number.
            Ok(_) | Err(SnapshotError::Truncated { .. }) => {
                return Err(SnapshotError::NotASnapshot);
            }
            Err(error) => return Err(error),
        }
        let format = u16::from_le_bytes(reader.array()?);
        // No release writes format 0.
        if format == 0 {
            return Err(SnapshotError::NotASnapshot);
        }
        if format > FORMAT {
            return Err(newer("format of the snapshot", format));
        }
        Ok(reader)
    }

    /// Appends the next chunk's payload to `pending`, and returns the chunk's section. `previous`
    /// is the section of the previous chunk. `pending` must be empty, unless it holds the start of
    /// an entry that continues in the next chunk. `is_known` says whether this release can read a
    /// section.
    pub(super) fn read_chunk(
        &mut self,
        pending: &mut Vec<u8>,
        previous: Section,
        is_known: impl Fn(Section) -> bool,
    ) -> Result<Section, SnapshotError> {
        self.chunk_offset = self.bytes_read;
        let header: [u8; HEADER_BYTES] = self.array()?;
        let section = u16::from_le_bytes([header[0], header[1]]);
        let version = u16::from_le_bytes([header[2], header[3]]);
        let declared_length = u32::from_le_bytes([header[4], header[5], header[6], header[7]]);
        // The checksum cannot be verified yet, so bound the length before reading that much.
        let length = usize::try_from(declared_length).unwrap_or(usize::MAX);
        if length > MAX_CHUNK_BYTES {
            let what = "a chunk is longer than 1 MiB";
            return Err(self.chunk_error(StoredError::Malformed { what, at: HEADER_BYTES }));
        }

        // The bytes of an incomplete entry that the previous chunk has left.
        let carried_len = pending.len();
        self.read_into(length, pending)?;
        let expected = u32::from_le_bytes(self.array::<CHECKSUM_BYTES>()?);
        let bytes = pending.get(carried_len..).unwrap_or_default();
        let found = crc32c::crc32c_append(crc32c::crc32c(&header), bytes);
        if found != expected {
            return Err(self.chunk_error(StoredError::Checksum { expected, found }));
        }

        // An unknown section or version means that a later release wrote the snapshot. Check for
        // those after the checksum, so that damage is not mistaken for a later release.
        if !is_known(section) {
            return Err(newer("section of the snapshot", section));
        }
        if version != VERSION {
            return Err(newer("version of a section", version));
        }

        // Sections only ascend, and a new one must not start while an entry is incomplete.
        let starts_next_section = section > previous && carried_len == 0;
        if section == previous || starts_next_section {
            return Ok(section);
        }
        let what = "a section ends within an entry or is out of order";
        Err(SnapshotError::Inconsistent { what })
    }

    /// Reads the next `N` bytes.
    fn array<const N: usize>(&mut self) -> Result<[u8; N], SnapshotError> {
        let mut bytes = Vec::with_capacity(N);
        self.read_into(N, &mut bytes)?;
        bytes.try_into().map_err(|_| SnapshotError::Truncated { bytes: self.bytes_read })
    }

    /// Appends `count` bytes to the buffer, which grows with the bytes received and not with the
    /// declared length.
    fn read_into(&mut self, count: usize, buffer: &mut Vec<u8>) -> Result<(), SnapshotError> {
        let mut part = self.input.take(u64::try_from(count).unwrap_or(u64::MAX));
        let read_len = part.read_to_end(buffer).map_err(SnapshotError::Read)?;
        self.bytes_read += u64::try_from(read_len).unwrap_or(u64::MAX);
        if read_len < count {
            return Err(SnapshotError::Truncated { bytes: self.bytes_read });
        }
        Ok(())
    }

    /// Converts an error in the current chunk into a snapshot error.
    pub(super) fn chunk_error(&self, cause: StoredError) -> SnapshotError {
        match cause {
            StoredError::Newer { what, number } => SnapshotError::Newer { what, number },
            cause => SnapshotError::Damaged { at: self.chunk_offset, cause },
        }
    }
}

/// Returns the error for a number that only a later release knows.
fn newer(what: &'static str, number: u16) -> SnapshotError {
    SnapshotError::Newer { what, number: number.into() }
}
