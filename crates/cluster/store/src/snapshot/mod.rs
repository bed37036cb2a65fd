//! Encodes and decodes snapshots of the whole state.
//!
//! A snapshot has sections 1 to 3 for the catalog, a section for each other table that has been
//! used, and an end section with the entry counts. The other tables are called generic tables here.
//! Sections are stored in checksummed chunks. Both directions stream: besides the state, only a few
//! chunks are in memory.
//!
//! **Invariant**: equal states encode to equal bytes on every server, so the bytes also show
//! whether two servers agree ([`State::digest`]).

pub(super) mod chunks;
pub(super) mod error;

use std::io;
use std::panic::resume_unwind;
use std::sync::mpsc;
use std::thread;

use self::chunks::{ChunkReader, ChunkWriter, END, Section};
pub use self::error::SnapshotError;
use self::error::{COUNT_MISMATCH, EntryError};
use itertools::Itertools as _;

use super::State;
use super::catalog::snapshot::{self as catalog_sections, Entry, EntryDecoder, StateBuilder};
use super::change::InvariantViolation;
use super::stored::{Decoder, Stored as _};

/// The lowest number of a table that has its own section.
const FIRST_TABLE_SECTION: Section = 16;

/// Writes a snapshot of `state`. Writes are batched, so `out` need not be buffered.
///
/// # Errors
/// Any error of `out`. The output is then not a valid snapshot.
pub fn write(state: &State, out: &mut impl io::Write) -> io::Result<()> {
    let mut chunks = ChunkWriter::start(out)?;
    let mut counts = catalog_sections::write(state, &mut chunks)?;
    // Tables with lower numbers are stored inside the catalog's sections.
    let tables = state.tables();
    let generic_tables = tables.filter(|table| table.number() >= FIRST_TABLE_SECTION);
    // `read` requires sections in ascending order.
    for table in generic_tables.sorted_by_key(|table| table.number()) {
        table.save(&mut |fill| {
            counts.generic += 1;
            chunks.write_entry(table.number(), fill)
        })?;
    }
    chunks.write_record(END, |out| counts.encode(out))?;
    chunks.finish()
}

/// Reads a snapshot written by [`write()`]. The input is streamed, and nothing after the end of the
/// snapshot is read. Queries do not see the returned state until it is passed to
/// [`Writer::install`](super::Writer::install).
///
/// A second thread reads, verifies and decodes the input while the calling thread builds the state.
/// If no thread can be spawned, the calling thread does both.
///
/// # Errors
/// [`SnapshotError`].
pub fn read(input: &mut (impl io::Read + Send)) -> Result<State, SnapshotError> {
    let (sender, queue) = mpsc::sync_channel(MAX_QUEUED_BATCHES);
    let from = &mut *input;
    let threaded_result = thread::scope(|scope| {
        let decoder_thread = thread::Builder::new()
            .name("herald-decode".to_owned())
            .spawn_scoped(scope, move || decode(from, |batch| sender.send(batch).is_ok()))
            .ok()?;

        let mut builder = StateBuilder::default();
        let built = queue.iter().try_for_each(|batch| builder.add(batch));
        // Dropping the queue stops the decoder after an error.
        drop(queue);
        let decoded = decoder_thread.join().unwrap_or_else(|panic| resume_unwind(panic));

        // An error of the builder takes precedence, because it makes the decoder stop early.
        if let Err(error) = built {
            return Some(Err(SnapshotError::from(error)));
        }
        Some(decoded.and_then(|generic| builder.finish(generic)))
    });
    // There is no result if the thread could not be spawned.
    threaded_result.unwrap_or_else(|| read_single_threaded(input))
}

/// Verifies the framing and the checksums of a snapshot. Unlike [`read`], it needs little memory.
///
/// # Errors
/// [`SnapshotError`].
pub fn verify(input: &mut impl io::Read) -> Result<(), SnapshotError> {
    let mut chunks = ChunkReader::start(input)?;
    let mut payload = Vec::new();
    let mut section = 0;
    while section != END {
        payload.clear();
        // The entries are not decoded, so every section counts as known.
        section = chunks.read_chunk(&mut payload, section, |_| true)?;
    }
    Ok(())
}

/// Reads a state without a second thread.
pub(super) fn read_single_threaded(input: &mut impl io::Read) -> Result<State, SnapshotError> {
    let mut builder = StateBuilder::default();
    let mut built = Ok(());
    let decoded = decode(input, |batch| {
        built = builder.add(batch);
        built.is_ok()
    });
    built?;
    builder.finish(decoded?)
}

/// Maximum number of decoded batches, one per chunk, that may wait for the builder.
const MAX_QUEUED_BATCHES: usize = 4;

/// Passes batches of the catalog's entries to `consume` until it returns false. Returns a state
/// that holds only the generic tables, that is, all tables other than the catalog.
fn decode(
    input: &mut impl io::Read,
    mut consume: impl FnMut(Vec<Entry>) -> bool,
) -> Result<State, SnapshotError> {
    let mut chunks = ChunkReader::start(input)?;
    let mut entry_decoder = EntryDecoder::default();
    // The bytes that have been read but not decoded yet.
    let mut pending = Vec::new();
    let mut section = 0;
    let mut generic = State::default();
    loop {
        section = chunks.read_chunk(&mut pending, section, |number| {
            catalog_sections::reads_section(number)
                || generic.tables().any(|table| table.number() == number)
        })?;

        let chunk_error = |cause| chunks.chunk_error(cause);
        let mut from = Decoder::new(&pending, 0);
        while let Some(mut entry) = from.next_complete_record().map_err(chunk_error)? {
            if section >= FIRST_TABLE_SECTION
                && let Some(table) = generic.tables_mut().find(|table| table.number() == section)
            {
                table.load(&mut entry).map_err(chunk_error)?;
            }
            // Generic entries go to the catalog's decoder too, because they must be counted for the
            // comparison with the end section.
            let result = entry_decoder.decode(section, &mut entry, generic.node_extension_mut());
            result.map_err(|error| match error {
                EntryError::Stored(cause) => chunk_error(cause),
                EntryError::Invariant(violation) => violation.into(),
            })?;
        }
        // Retain a partial entry: it continues in the next chunk.
        let consumed = pending.len() - from.len();
        pending.drain(..consumed);

        let should_continue = consume(std::mem::take(&mut entry_decoder.batch));
        // No chunk follows the end section, so a partial entry there can never be completed.
        if section == END && !pending.is_empty() {
            return Err(InvariantViolation(COUNT_MISMATCH).into());
        }
        if section == END || !should_continue {
            return Ok(generic);
        }
    }
}

impl State {
    /// Returns a hash that is equal on servers with equal states. The hash covers the entries,
    /// their Raft indexes, the letter case of names, and the last applied index. Takes about as
    /// long as writing a snapshot.
    ///
    /// # Panics
    /// Never, since writing to the hasher cannot fail.
    pub fn digest(&self) -> u64 {
        let state = catalog_sections::normalize(self);
        let mut digest = Digest(Digest::OFFSET_BASIS);
        write(&state, &mut digest).expect("writing to a hasher cannot fail");
        digest.0
    }
}

/// A 64-bit FNV-1a hasher. It detects accidental differences and is not cryptographic.
#[derive(Debug)]
struct Digest(u64);

impl Digest {
    /// The initial value that FNV-1a specifies.
    const OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
    /// The multiplier that FNV-1a specifies.
    const PRIME: u64 = 0x0000_0100_0000_01b3;
}

impl io::Write for Digest {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        for byte in bytes {
            self.0 = (self.0 ^ u64::from(*byte)).wrapping_mul(Self::PRIME);
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
