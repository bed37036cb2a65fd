//! The framing of a snapshot: a magic number and the format, then chunks of the form
//! `{section u16, version u16, length u32, payload, crc32c u32}`, little endian.
//!
//! The concatenated payloads of a section's chunks are its entries. An entry may span chunks, so
//! that no chunk exceeds [`CHUNK_OCTETS_MAX`].

use std::io::{self, Read};

use crate::stored::{Decoder, Encoder, Record, StoredError};

use super::error::SnapshotError;

/// The magic number at the start of a snapshot.
const MARK: [u8; 8] = *b"herald\x1aS";
/// The version of the framing.
const FORMAT: u16 = 1;
/// Version of every section.
const VERSION: u16 = 1;
/// Size of a chunk header: section, version and length.
const HEAD_OCTETS: usize = 8;
/// Size of the checksum after a chunk.
const CHECKSUM_OCTETS: usize = 4;
/// Maximum payload of a chunk, excluding header and checksum.
const CHUNK_OCTETS_MAX: usize = 1 << 20;

/// A section number. Sections are written in ascending order, and numbers are never reused.
pub(crate) type Section = u16;

/// The last section, whose single entry counts all other entries.
pub(crate) const END: Section = u16::MAX;

/// Collects entries into chunks.
#[derive(Debug)]
pub(crate) struct ChunkWriter<'a, W> {
    out: &'a mut W,
    section: Section,
    pending: Encoder,
}

impl<'a, W: io::Write> ChunkWriter<'a, W> {
    pub(super) fn start(out: &'a mut W) -> io::Result<Self> {
        out.write_all(&MARK)?;
        out.write_all(&FORMAT.to_le_bytes())?;
        Ok(Self {
            out,
            section: 0,
            pending: Encoder::default(),
        })
    }

    /// Adds an entry, whose fields `fill` writes.
    pub(crate) fn entry(
        &mut self,
        section: Section,
        fill: impl FnOnce(&mut Record<'_>),
    ) -> io::Result<()> {
        self.put(section, |out| out.record(fill))
    }

    /// Adds an entry, which `put` writes as one record.
    pub(super) fn put(
        &mut self,
        section: Section,
        put: impl FnOnce(&mut Encoder),
    ) -> io::Result<()> {
        if section != self.section {
            self.flush()?;
            self.section = section;
        }
        put(&mut self.pending);
        while self.pending.len() >= CHUNK_OCTETS_MAX {
            self.chunk(CHUNK_OCTETS_MAX)?;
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
            count => self.chunk(count),
        }
    }

    fn chunk(&mut self, count: usize) -> io::Result<()> {
        let octets = self.pending.drain(count);
        let length = u32::try_from(octets.len()).expect("a chunk is no longer than 1 MiB");
        let mut head = Encoder::default();
        head.raw(&self.section.to_le_bytes());
        head.raw(&VERSION.to_le_bytes());
        head.raw(&length.to_le_bytes());
        let head = head.into_octets();
        let checksum = crc32c::crc32c_append(crc32c::crc32c(&head), &octets);
        self.out.write_all(&head)?;
        self.out.write_all(&octets)?;
        self.out.write_all(&checksum.to_le_bytes())
    }
}

/// Reads and verifies chunks.
#[derive(Debug)]
pub(super) struct ChunkReader<'a, R> {
    input: &'a mut R,
    /// The offset of the current chunk.
    at: u64,
    /// The number of bytes read so far.
    read: u64,
}

impl<'a, R: Read> ChunkReader<'a, R> {
    pub(super) fn start(input: &'a mut R) -> Result<Self, SnapshotError> {
        let mut reader = Self {
            input,
            at: 0,
            read: 0,
        };
        let mark = match reader.array() {
            // A file of another type may be shorter than the magic number.
            Err(SnapshotError::Cut { .. }) => return Err(SnapshotError::Foreign),
            mark => mark?,
        };
        if mark != MARK {
            return Err(SnapshotError::Foreign);
        }
        let format = u16::from_le_bytes(reader.array()?);
        if format == 0 {
            return Err(SnapshotError::Foreign);
        }
        newer("format of the snapshot", format, format > FORMAT)?;
        Ok(reader)
    }

    /// Appends the next chunk's payload to `pending`, which is empty unless an entry of `section`
    /// continues in that chunk. Returns the chunk's section.
    pub(super) fn next(
        &mut self,
        pending: &mut Vec<u8>,
        section: Section,
        is_known: impl Fn(Section) -> bool,
    ) -> Result<Section, SnapshotError> {
        self.at = self.read;
        let head: [u8; HEAD_OCTETS] = self.array()?;
        let mut fields = Decoder::new(&head, 0);
        let failed = |cause| SnapshotError::Damaged { at: self.at, cause };
        let number = fields.array().map(u16::from_le_bytes).map_err(failed)?;
        let version = fields.array().map(u16::from_le_bytes).map_err(failed)?;
        let length = fields.array().map(u32::from_le_bytes).map_err(failed)?;
        let length = usize::try_from(length).ok();
        let length = length.filter(|length| *length <= CHUNK_OCTETS_MAX);
        let too_long = || fields.malformed("a chunk is longer than 1 MiB");
        let length = length.ok_or_else(|| failed(too_long()))?;
        let start = pending.len();
        self.octets(length, pending)?;
        let expected = u32::from_le_bytes(self.array::<CHECKSUM_OCTETS>()?);
        let octets = pending.get(start..).unwrap_or_default();
        let found = crc32c::crc32c_append(crc32c::crc32c(&head), octets);
        if found != expected {
            return Err(self.failed(StoredError::Checksum { expected, found }));
        }
        // Check these after the checksum, so that damage is not mistaken for a later release.

        newer("section of the snapshot", number, !is_known(number))?;
        newer("version of a section", version, version != VERSION)?;
        if number == section || number > section && start == 0 {
            return Ok(number);
        }
        let what = "a section ends within an entry, or comes too late";
        Err(SnapshotError::Broken { what })
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], SnapshotError> {
        let mut octets = Vec::with_capacity(N);
        self.octets(N, &mut octets)?;
        let octets = octets.try_into();
        octets.map_err(|_| SnapshotError::Cut { octets: self.read })
    }

    /// Appends `count` bytes to the buffer, which grows with the bytes received and not with the
    /// declared length.
    fn octets(&mut self, count: usize, kept: &mut Vec<u8>) -> Result<(), SnapshotError> {
        let count = u64::try_from(count).unwrap_or(u64::MAX);
        let mut part = self.input.take(count);
        let read = part.read_to_end(kept).map_err(SnapshotError::Read)?;
        let read = u64::try_from(read).unwrap_or(u64::MAX);
        self.read += read;
        if read < count {
            return Err(SnapshotError::Cut { octets: self.read });
        }
        Ok(())
    }

    /// Converts an error in the current chunk into a snapshot error.
    pub(super) fn failed(&self, cause: StoredError) -> SnapshotError {
        match cause {
            StoredError::Newer { what, number } => SnapshotError::Newer { what, number },
            cause => SnapshotError::Damaged { at: self.at, cause },
        }
    }
}

fn newer(what: &'static str, number: u16, unknown: bool) -> Result<(), SnapshotError> {
    if unknown {
        let number = number.into();
        return Err(SnapshotError::Newer { what, number });
    }
    Ok(())
}
