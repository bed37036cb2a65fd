//! Stores the log in append-only files, the segments. A batch of changes costs one `pwrite` and one
//! `fdatasync`.
//!
//! A file is filled with zeros ahead of its batches, so that most syncs need not wait for the file
//! system's journal. Each segment starts with a copy of the metadata, so the older ones can be
//! removed once their entries are purged.
//!
//! A power failure can leave any part of the last batch unwritten (a torn write). That batch was
//! never acknowledged, and is dropped. Damage to any other batch is an error. Three things show
//! that an unreadable batch was once durable: a later batch, the next segment's header, and the
//! segment's progress, which records how far the file has been synced. As other logs do, this
//! relies on a write not destroying the unchanged bytes in its sectors.
//!
//! No library fits: redb takes four times the CPU time for a batch, raft-log 0.4.6 does not open
//! after a torn write, and fjall 3.1.13 silently drops what follows damage (see `findings/`).
//!
//! **Invariant**: a batch is written only once all earlier ones are durable.

mod contents;
mod format;
mod tail;

use std::collections::VecDeque;
use std::ffi::OsStr;
use std::io::{self, Read as _};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use herald_runtime::fs::{self, File};
use herald_runtime::simulation::rare_branch;
use herald_store::stored::StoredError;

use self::contents::{Contents, SegmentFile};
use self::format::{FIRST_BATCH_OFFSET, Header, Progress};
use self::tail::{SEGMENT_BYTES, Successor, Tail, path_of};
use super::error::{OpenError, corrupt_error, open_io_error, with_path};
use super::metadata::LogChange;
use super::window::Window;
use crate::types::LogId;

pub(super) use self::contents::EntryRange;

/// Maximum bytes of entries that are read at a time when the log is opened.
const READ_BYTES: usize = 1 << 20;
/// The number of the first segment of a new log.
const FIRST_SEGMENT: u64 = 1;

/// The open segments.
#[derive(Debug)]
pub(super) struct Segments {
    folder: PathBuf,
    /// Only the writer thread locks this, and holds it during I/O.
    tail: Mutex<Tail>,
    /// Readers lock this too, so it is never held during I/O.
    contents: Mutex<Contents>,
}

/// A segment that has been replayed, and the progress that it has recorded.
struct Replayed {
    tail: Tail,
    progress: Progress,
}

impl Segments {
    /// Creates `folder` with an empty log.
    pub(super) fn create(folder: &Path) -> io::Result<()> {
        fs::create_dir_all(folder, fs::PRIVATE_DIRECTORY)?;
        let header =
            Header { number: FIRST_SEGMENT, salt: rand::random(), previous_end: 0, next_index: 0 };
        Tail::create(folder, header, &[])?;
        Ok(())
    }

    /// Opens the log in `folder`, and reads and verifies all of it. `visit` receives the ID of each
    /// entry.
    ///
    /// # Errors
    /// [`OpenError`].
    pub(super) fn open(
        folder: &Path,
        max_recent_bytes: usize,
        visit: &mut dyn FnMut(LogId),
    ) -> Result<(Self, Window), OpenError> {
        let mut contents = Contents::default();
        let Replayed { mut tail, progress } = replay_all(folder, &mut contents)?;
        let window = load_window(folder, &contents, max_recent_bytes, visit)?;

        let path = path_of(folder, tail.header.number);
        tail.make_durable(folder, progress).map_err(|error| open_io_error(&path, error))?;
        let segments = Self {
            folder: folder.to_owned(),
            tail: Mutex::new(tail),
            contents: Mutex::new(contents),
        };
        Ok((segments, window))
    }

    /// Appends `changes` as one batch, which is durable on return.
    ///
    /// # Errors
    /// The disk is full or failed. The batch may or may not be durable. If the log is used further,
    /// the next call must write the same changes.
    pub(super) fn write(&self, changes: &[LogChange]) -> io::Result<()> {
        if changes.is_empty() {
            return Ok(());
        }
        let tail = &mut *self.tail.lock();
        self.rotate_if_due(tail)?;

        let offset = tail.end;
        let batch = tail.header.encode_batch(offset, changes)?;
        // Record the progress along with the commit index. That is seldom enough (ten times a
        // second at most), and it happens once more after the last entry.
        let records_progress = changes.iter().any(LogChange::is_commit);
        if let Err(error) = tail.append(&batch, records_progress) {
            return Err(with_path(&path_of(&self.folder, tail.header.number), &error));
        }
        self.contents.lock().apply(&tail.segment, offset, &batch).map_err(io::Error::other)?;

        if changes.iter().any(LogChange::is_vote) {
            // Record the progress now, since it may be long until the next commit index. Without
            // it, damage to this batch would be taken for a torn write. A failure loses only that
            // distinction.
            drop(tail.write_progress(Successor::Absent));
        }
        if changes.iter().any(LogChange::is_purge) {
            self.remove_purged(tail);
        }
        Ok(())
    }

    /// Starts a new segment if the last one is large. That one can then be removed once its current
    /// entries are purged, whatever is appended later.
    pub(super) fn rotate_if_large(&self) {
        let tail = &mut *self.tail.lock();
        // The retry of a failed batch must overwrite it, and so must go to the same segment.
        if tail.is_large() && !tail.has_failed_batch {
            // If this fails, the next write continues the old segment, or reports the error if that
            // segment is sealed.
            drop(self.rotate(tail));
        }
    }

    /// Replaces the last segment with an empty one if it is large and has only purged entries.
    pub(super) fn shrink(&self) -> io::Result<()> {
        let tail = &mut *self.tail.lock();
        if tail.is_large() && self.contents.lock().oldest_segment().is_none() {
            self.rotate(tail)?;
        }
        self.remove_purged(tail);
        Ok(())
    }

    /// See [`Contents::entry_range`].
    pub(super) fn entry_range(
        &self,
        range: Range<u64>,
        max_bytes: usize,
    ) -> io::Result<EntryRange> {
        self.contents.lock().entry_range(range, max_bytes)
    }

    /// Records the progress, so that damage to the last batch is not taken for a torn write.
    pub(super) fn close(&self) {
        let tail = self.tail.lock();
        // A failure loses nothing but that distinction.
        drop(tail.sync_progress(Successor::Absent));
    }

    /// Starts the next segment if the last one is full, or is sealed (see `Tail::is_sealed`).
    fn rotate_if_due(&self, tail: &mut Tail) -> io::Result<()> {
        let is_full = tail.end >= SEGMENT_BYTES || rare_branch("the log's segment is full");
        let is_due = tail.is_sealed || (is_full && !tail.has_failed_batch);
        if !is_due {
            return Ok(());
        }
        match self.rotate(tail) {
            Err(error) if tail.is_sealed => Err(with_path(&self.folder, &error)),
            // A segment that is not sealed just grows further if the next one cannot be started,
            // for example for lack of file descriptors.
            _ => Ok(()),
        }
    }

    /// Starts the next segment.
    fn rotate(&self, tail: &mut Tail) -> io::Result<()> {
        let contents = self.contents.lock();
        let next_index = contents.next();
        let metadata = contents.metadata.changes();
        drop(contents);

        let number = tail.header.number + 1;
        let header = Header { number, salt: rand::random(), previous_end: tail.end, next_index };
        let mut next = match Tail::create(&self.folder, header, &metadata) {
            Ok(next) => next,
            Err(error) => {
                // The failure may have come after the new file got its name. Its header records
                // where this segment ends, so this segment must then not grow.
                tail.is_sealed = fs::exists(path_of(&self.folder, number)).unwrap_or(true);
                return Err(error);
            }
        };

        // A failure is ignored, since this record only helps to notice if the new file goes
        // missing.
        drop(tail.sync_progress(Successor::Present));
        next.earlier = std::mem::take(&mut tail.earlier);
        next.earlier.push_back(tail.header.number);
        *tail = next;
        Ok(())
    }

    /// Removes the segments before the oldest entry. The next purge retries after a failure.
    fn remove_purged(&self, tail: &mut Tail) {
        let contents = self.contents.lock();
        // A log that was never purged must keep its first segment, or `replay_all` would report it
        // as missing.
        if contents.metadata.purged.is_none() {
            return;
        }
        // If the log has no entries, none of the earlier segments is needed.
        let oldest_needed = contents.oldest_segment().unwrap_or(u64::MAX);
        drop(contents);

        while let Some(&number) = tail.earlier.front()
            && number < oldest_needed
        {
            if let Err(error) = self.remove_oldest(tail, number) {
                tracing::warn!(
                    "cannot remove segment {number} of {}: {error}",
                    self.folder.display()
                );
                return;
            }
        }
    }

    /// Removes segment `number`, which must be the oldest one.
    fn remove_oldest(&self, tail: &mut Tail, number: u64) -> io::Result<()> {
        let folder = File::open(&self.folder)?;
        fs::remove_file(path_of(&self.folder, number))?;
        tail.earlier.pop_front();
        // Sync after each removal, or a power failure could leave a gap in the numbers.
        folder.sync_all()
    }
}

/// Replays all segments into `contents`, and checks that none is missing. Returns the last one.
fn replay_all(folder: &Path, contents: &mut Contents) -> Result<Replayed, OpenError> {
    let mut latest: Option<Replayed> = None;
    for number in list(folder).map_err(|error| open_io_error(folder, error))? {
        let previous = latest.map(|replayed| replayed.tail);
        latest = Some(replay(folder, number, previous, contents)?);
    }
    let Some(Replayed { tail, progress }) = latest else {
        return Err(missing_segment(folder, FIRST_SEGMENT));
    };

    if progress.has_successor {
        return Err(missing_segment(folder, tail.header.number + 1));
    }
    // Check that no segment is missing at the start. Only purged entries may be gone.
    let oldest = tail.earlier.front().copied().unwrap_or(tail.header.number);
    let has_all_entries = match contents.metadata.purged {
        Some(purged) => contents.first == purged.index + 1,
        None => oldest == FIRST_SEGMENT,
    };
    if !has_all_entries {
        return Err(missing_segment(folder, oldest - 1));
    }
    Ok(Replayed { tail, progress })
}

/// Reads segment `number`, which follows `previous`, and applies its batches to `contents`.
fn replay(
    folder: &Path,
    number: u64,
    previous: Option<Tail>,
    contents: &mut Contents,
) -> Result<Replayed, OpenError> {
    let path = path_of(folder, number);
    let open_error = |error| open_io_error(&path, error);
    let mut file = File::options().read(true).write(true).open(&path).map_err(open_error)?;
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes).map_err(open_error)?;
    let segment = Arc::new(SegmentFile { number, file });
    let header = decode_header(&path, number, &bytes)?;

    let mut earlier = VecDeque::new();
    if let Some(previous) = previous {
        if previous.header.number + 1 != number {
            return Err(missing_segment(folder, number - 1));
        }
        // The header records where the previous segment ended, which reveals lost batches there.
        if previous.end != header.previous_end {
            return Err(damaged_batch(folder, number - 1, previous.end));
        }
        earlier = previous.earlier;
        earlier.push_back(number - 1);
    } else {
        // This is the oldest segment. Any entries before it were in segments that are gone.
        contents.first = header.next_index;
    }

    let mut end = FIRST_BATCH_OFFSET;
    while let Some(batch) = header.batch_at(&bytes, end) {
        if let Err(error) = contents.apply(&segment, end as u64, batch) {
            return Err(corrupt_error(&path, &format!("the batch at byte {end}: {error}")));
        }
        end += batch.len();
    }

    // No intact batch is at `end`. That is the normal end of the segment or a torn write, unless a
    // batch was once durable there, in which case it is damage. The first batch always was: it is
    // synced before the file gets its name.
    let progress = Progress::decode(&bytes).unwrap_or_default();
    let was_durable = end == FIRST_BATCH_OFFSET
        || progress.synced_end > end as u64
        || header.has_batch_after(&bytes, end);
    if was_durable {
        return Err(damaged_batch(folder, number, end as u64));
    }
    if bytes[end..].iter().any(|byte| *byte != 0) {
        tracing::warn!("dropping the incomplete batch at byte {end} of {}", path.display());
    }

    let tail = Tail { earlier, ..Tail::new(segment, header, end as u64) };
    Ok(Replayed { tail, progress })
}

/// Decodes the header in the `bytes` of the file `path`, which must be segment `number`.
fn decode_header(path: &Path, number: u64, bytes: &[u8]) -> Result<Header, OpenError> {
    match Header::decode(bytes) {
        Ok(header) if header.number == number => Ok(header),
        Ok(header) => Err(corrupt_error(path, &format!("it is segment {}", header.number))),
        Err(StoredError::Newer { number: found, .. }) => {
            Err(OpenError::NewerFormat { path: path.to_owned(), found })
        }
        Err(error) => Err(corrupt_error(path, &format!("the header: {error}"))),
    }
}

/// Reads and verifies all entries, and returns the log's window. `visit` receives each entry's id.
fn load_window(
    folder: &Path,
    contents: &Contents,
    max_recent_bytes: usize,
    visit: &mut dyn FnMut(LogId),
) -> Result<Window, OpenError> {
    let open_error = |error| open_io_error(folder, error);
    let mut window = Window::new(contents.metadata.clone(), Some(max_recent_bytes));
    let mut unread = contents.first..contents.next();
    while !unread.is_empty() {
        let chunk = contents.entry_range(unread.clone(), READ_BYTES).map_err(open_error)?;
        for entry in chunk.entries().map_err(open_error)? {
            unread.start += 1;
            visit(entry.log_id);
            window.append(entry).map_err(|error| corrupt_error(folder, &error.to_string()))?;
        }
        // Everything read is durable, so the window may evict it.
        window.set_durable(u64::MAX);
    }
    Ok(window)
}

fn missing_segment(folder: &Path, number: u64) -> OpenError {
    corrupt_error(&path_of(folder, number), "the file is missing")
}

fn damaged_batch(folder: &Path, number: u64, offset: u64) -> OpenError {
    let reason = format!("the batch at byte {offset} is damaged or missing");
    corrupt_error(&path_of(folder, number), &reason)
}

/// Returns the numbers of the segments in `folder`, in order.
fn list(folder: &Path) -> io::Result<Vec<u64>> {
    let mut numbers = Vec::new();
    for path in fs::list(folder)? {
        if let Some(name) = path.file_name().and_then(OsStr::to_str)
            && let Some(digits) = name.strip_suffix(".log")
            && let Ok(number) = digits.parse::<u64>()
        {
            numbers.push(number);
        }
    }
    numbers.sort_unstable();
    Ok(numbers)
}
