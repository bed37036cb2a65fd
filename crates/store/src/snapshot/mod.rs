//! Snapshots of a whole state as octets.
//!
//! A snapshot has the sections 1 to 3, a section for each later table that was used, and an end that
//! counts the entries. Both ways it streams: beside the state, only a few chunks are in memory.
//!
//! **Invariant**: equal states have equal octets on every server, so the octets also tell whether two
//! servers hold the same ([`State::digest`]).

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

/// Lowest number of a table with a section of its own.
const OWN_SECTION: Section = 16;

/// Writes `state`. Many small writes are made into few: `out` needs no buffer.
///
/// # Errors
/// Those of `out`; then what was written is no snapshot.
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

/// Reads the state that [`write()`] wrote, streaming, and no further than to its end. No reader sees
/// it before [`Writer::install`](super::Writer::install).
///
/// One thread reads, checks and decodes, while this one makes a state of it; where the system has no
/// thread to give, both are done by this one.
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

/// Portions of entries that may wait to be built in, each those of one chunk.
const PORTIONS_MAX: usize = 4;

/// Hands on the entries of the first sections while `hand_on` wants more; returns the later tables.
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
    /// A number that servers with equal states agree on: same entries with same indexes, spellings
    /// and position in the log. It takes about as long as to write a snapshot.
    ///
    /// # Panics
    /// Never: nothing is written to what could fail.
    pub fn digest(&self) -> u64 {
        let state = first_sections::comparable(self);
        let mut digest = Digest(Digest::OFFSET_BASIS);
        write(&state, &mut digest).expect("counting octets together does not fail");
        digest.0
    }
}

/// FNV-1a over 64 bits: against mistakes, not against foes.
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
