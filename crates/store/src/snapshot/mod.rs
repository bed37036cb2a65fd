//! Encodes and decodes snapshots of the whole state.
//!
//! A snapshot has sections 1 to 3 for the catalog, a section for each other table that has been
//! used, and an end section with the entry counts. Both directions stream: besides the state, only
//! a few chunks are in memory.
//!
//! **Invariant**: equal states encode to equal bytes on every server, so the bytes also show
//! whether two servers agree ([`State::digest`]).

pub(super) mod chunks;
pub(super) mod error;

use std::io;
use std::panic::resume_unwind;
use std::sync::mpsc;
use std::thread;

use itertools::Itertools as _;

use self::chunks::{ChunkReader, ChunkWriter, END, Section};
pub use self::error::SnapshotError;
use self::error::{EntryError, SHORT};
use super::State;
use super::change::Broken;
use super::first_sections::{self, Entry, EntryDecoder, StateBuilder};
use super::stored::{Decoder, Stored as _};

/// The lowest number of a table that has its own section.
const OWN_SECTION: Section = 16;

/// Writes a snapshot of `state`. Writes are batched, so `out` need not be buffered.
///
/// # Errors
/// Any error of `out`. The output is then not a valid snapshot.
pub fn write(state: &State, out: &mut impl io::Write) -> io::Result<()> {
    let mut chunks = ChunkWriter::start(out)?;
    let mut counts = first_sections::write(state, &mut chunks)?;
    let later = state.tables().filter(|table| table.number() >= OWN_SECTION);
    for table in later.sorted_by_key(|table| table.number()) {
        table.save(&mut |fill| {
            counts.later += 1;
            chunks.entry(table.number(), fill)
        })?;
    }
    chunks.put(END, |out| counts.put(out))?;
    chunks.finish()
}

/// Reads a snapshot written by [`write()`], streaming and stopping at its end. Readers do not see
/// the state until [`Writer::install`](super::Writer::install).
///
/// A second thread reads, verifies and decodes while this one builds the state. If no thread can be
/// spawned, this one does both.
///
/// # Errors
/// [`SnapshotError`].
pub fn read(input: &mut (impl io::Read + Send)) -> Result<State, SnapshotError> {
    let (entries, queue) = mpsc::sync_channel(PORTIONS_MAX);
    let from = &mut *input;
    let both = thread::scope(|scope| {
        let decoding = thread::Builder::new()
            .name("herald-decode".to_owned())
            .spawn_scoped(scope, move || {
                decode(from, |portion| entries.send(portion).is_ok())
            })
            .ok()?;
        let mut reading = StateBuilder::default();
        let read = queue.iter().try_for_each(|portion| reading.add(portion));
        // Dropping the queue stops the decoder after an error.
        drop(queue);
        let decoded = decoding.join().unwrap_or_else(|panic| resume_unwind(panic));
        let decoded = read.map_err(SnapshotError::from).and(decoded);
        Some(decoded.and_then(|later| reading.finish(later)))
    });
    both.unwrap_or_else(|| read_alone(input))
}

/// Reads a state without a second thread.
pub(super) fn read_alone(input: &mut impl io::Read) -> Result<State, SnapshotError> {
    let mut reading = StateBuilder::default();
    let mut read = Ok(());
    let decoded = decode(input, |portion| {
        read = reading.add(portion);
        read.is_ok()
    });
    read?;
    reading.finish(decoded?)
}

/// Maximum number of decoded batches, one per chunk, that may wait for the builder.
const PORTIONS_MAX: usize = 4;

/// Passes the catalog's entries to the callback until it returns false. Returns a state with the
/// generic tables.
fn decode(
    input: &mut impl io::Read,
    mut hand_on: impl FnMut(Vec<Entry>) -> bool,
) -> Result<State, SnapshotError> {
    let mut chunks = ChunkReader::start(input)?;
    let mut decoding = EntryDecoder::default();
    let mut pending = Vec::new();
    let (mut section, mut later) = (0, State::default());
    loop {
        section = chunks.next(&mut pending, section, |number| {
            first_sections::has(number) || later.tables().any(|table| table.number() == number)
        })?;
        let failed = |cause| chunks.failed(cause);
        let mut from = Decoder::new(&pending, 0);
        while let Some(mut entry) = from.whole_record().map_err(failed)? {
            if section >= OWN_SECTION
                && let Some(table) = later.tables_mut().find(|it| it.number() == section)
            {
                table.load(&mut entry).map_err(failed)?;
            }
            let taken = decoding.take(section, &mut entry, later.annex_mut());
            taken.map_err(|error| match error {
                EntryError::Stored(cause) => failed(cause),
                EntryError::Broken(broken) => broken.into(),
            })?;
        }
        // Retain a partial entry: it continues in the next chunk.
        let done = pending.len() - from.len();
        pending.drain(..done);
        let wanted = hand_on(std::mem::take(&mut decoding.portion));
        if section == END && !pending.is_empty() {
            return Err(Broken(SHORT).into());
        }
        if section == END || !wanted {
            return Ok(later);
        }
    }
}

impl State {
    /// Returns a hash that is equal on servers with equal states: the same entries, indexes, letter
    /// case and log index. Takes about as long as writing a snapshot.
    ///
    /// # Panics
    /// Never, since writing to the hasher cannot fail.
    pub fn digest(&self) -> u64 {
        let state = first_sections::comparable(self);
        let mut digest = Digest(Digest::OFFSET_BASIS);
        write(&state, &mut digest).expect("writing to a hasher cannot fail");
        digest.0
    }
}

/// A 64-bit FNV-1a hasher. It detects accidental differences and is not cryptographic.
#[derive(Debug)]
struct Digest(u64);

impl Digest {
    const OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
}

impl io::Write for Digest {
    fn write(&mut self, octets: &[u8]) -> io::Result<usize> {
        for octet in octets {
            self.0 = (self.0 ^ u64::from(*octet)).wrapping_mul(0x0000_0100_0000_01b3);
        }
        Ok(octets.len())
    }
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
