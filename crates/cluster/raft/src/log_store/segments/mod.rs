//! Stores the log in append-only files, the segments. A batch of changes costs one `pwrite` and one
//! `fdatasync`.
//!
//! A file is filled with zeros ahead of its batches, so that most syncs need not wait for the file
//! system's journal. Each segment starts with a copy of the metadata, so the older ones can be
//! removed once their entries are purged.
//!
//! A power failure can leave any part of the last batch unwritten. That batch was never
//! acknowledged, and is dropped. Damage anywhere else is an error: it shows in a later batch, in the
//! next segment's header, or in the segment's recorded progress. As other logs do, this relies on a
//! write not destroying the unchanged bytes in its sectors.
//!
//! No library fits: redb takes four times the CPU time for a batch, raft-log 0.4.6 does not open
//! after a torn write, and fjall 3.1.13 silently drops what follows damage (see `findings/`).
//!
//! **Invariant**: a batch is written only once all earlier ones are durable.

mod contents;
mod format;

use std::collections::VecDeque;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Read as _};
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use herald_store::stored::StoredError;

use self::contents::{Contents, SegmentFile};
use self::format::{FIRST_BATCH_OFFSET, Header, PROGRESS_OFFSET, Progress};
use super::error::{OpenError, corrupt_error, open_io_error, with_path};
use super::metadata::{LogChange, MetadataUpdate};
use super::window::Window;
use crate::types::LogId;

pub(super) use self::contents::EntryRange;

/// The size at which the next segment is started. It is small in tests, so that they have many.
const SEGMENT_BYTES: u64 = if cfg!(test) { 32 << 10 } else { 16 << 20 };
/// A file grows in steps of this size.
const EXTENT_BYTES: u64 = SEGMENT_BYTES / 64;
/// Maximum bytes of entries that are read at a time when the log is opened.
const READ_BYTES: usize = 1 << 20;

/// The open segments.
#[derive(Debug)]
pub(super) struct Segments {
    folder: PathBuf,
    /// Only the writer thread locks this, and holds it during I/O.
    tail: Mutex<Tail>,
    /// Readers lock this too, so it is never held during I/O.
    contents: Mutex<Contents>,
}

/// The last segment, to which batches are appended.
#[derive(Debug)]
struct Tail {
    segment: Arc<SegmentFile>,
    header: Header,
    /// Where the durable batches end.
    end: u64,
    /// Where the zeros after them end.
    zeroed_end: u64,
    /// The numbers of the earlier segments.
    earlier: VecDeque<u64>,
    /// Whether a segment after this one may exist, so that this one must not grow.
    is_sealed: bool,
    /// Whether the file may hold a batch whose write failed. Its retry must overwrite it.
    has_failed_batch: bool,
}

impl Segments {
    /// Creates `folder` with an empty log.
    pub(super) fn create(folder: &Path) -> io::Result<()> {
        DirBuilder::new().mode(0o700).create(folder)?;
        Tail::create(folder, (1, 0, 0), &[]).map(drop)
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
        let (mut contents, mut last) = (Contents::default(), None::<(Tail, Progress)>);
        for number in list(folder).map_err(|error| open_io_error(folder, error))? {
            last = Some(replay(folder, number, last.map(|(tail, _)| tail), &mut contents)?);
        }
        let missing = |number| corrupt_error(&path_of(folder, number), "the file is missing");
        let (mut tail, progress) = last.ok_or_else(|| missing(1))?;
        let oldest = tail.earlier.front().map_or(tail.header.number, |it| *it);
        let has_all_entries =
            contents.metadata.purged.map_or(oldest == 1, |it| contents.first == it.index + 1);
        if progress.has_successor {
            return Err(missing(tail.header.number + 1));
        } else if !has_all_entries {
            return Err(missing(oldest - 1));
        }
        let mut window = Window::new(contents.metadata.clone(), Some(max_recent_bytes));
        let mut unread = contents.first..contents.next();
        while !unread.is_empty() {
            let entries =
                contents.entry_range(unread.clone(), READ_BYTES).and_then(EntryRange::entries);
            for entry in entries.map_err(|error| open_io_error(folder, error))? {
                unread.start += 1;
                visit(entry.log_id);
                window.append(entry).map_err(|error| corrupt_error(folder, &error.to_string()))?;
            }
            // Everything read is durable, so the window may evict it.
            window.set_durable(u64::MAX);
        }
        let path = path_of(folder, tail.header.number);
        tail.make_durable(folder, progress).map_err(|error| open_io_error(&path, error))?;
        let segments =
            Self { folder: folder.to_owned(), tail: tail.into(), contents: contents.into() };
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
        // Without a free file descriptor, the current segment just grows further.
        if (tail.is_sealed || (tail.end >= SEGMENT_BYTES && !tail.has_failed_batch))
            && let Err(error) = self.rotate(tail)
            && tail.is_sealed
        {
            return Err(with_path(&self.folder, &error));
        }
        let offset = tail.end;
        let batch = tail.header.encode_batch(offset, changes)?;
        let has = |wanted: fn(&MetadataUpdate) -> bool| {
            changes.iter().any(|it| matches!(it, LogChange::Metadata(update) if wanted(update)))
        };
        // The commit index is written ten times a second at most, and once after the last entry.
        let records_progress = has(|it| matches!(it, MetadataUpdate::Committed(_)));
        let written = tail.append(&batch, records_progress);
        written.map_err(|error| with_path(&path_of(&self.folder, tail.header.number), &error))?;
        self.contents.lock().apply(&tail.segment, offset, &batch).map_err(io::Error::other)?;
        if has(|it| matches!(it, MetadataUpdate::Vote(_))) {
            // No commit index may follow for a long time. See `close`.
            drop(tail.write_progress(false));
        }
        if has(|it| matches!(it, MetadataUpdate::Purged(_))) {
            self.remove_purged(tail);
        }
        Ok(())
    }

    /// Starts a new segment if the last one is large, so that later entries do not keep it on the disk.
    pub(super) fn rotate_if_large(&self) {
        let tail = &mut *self.tail.lock();
        if tail.is_large() && !tail.has_failed_batch {
            // The next write continues the segment, or reports the error if it cannot.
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
        drop(tail.write_progress(false).and_then(|()| tail.segment.file.sync_data()));
    }

    /// Starts the next segment.
    fn rotate(&self, tail: &mut Tail) -> io::Result<()> {
        let (next_index, metadata) = {
            let contents = self.contents.lock();
            (contents.next(), contents.metadata.changes())
        };
        let number = tail.header.number + 1;
        let mut next = Tail::create(&self.folder, (number, tail.end, next_index), &metadata)
            .inspect_err(|_| {
                // The failure may have come after the file got its name.
                tail.is_sealed = !matches!(path_of(&self.folder, number).try_exists(), Ok(false));
            })?;
        // This only helps to notice if the new file goes missing.
        drop(tail.write_progress(true).and_then(|()| tail.segment.file.sync_data()));
        next.earlier = std::mem::take(&mut tail.earlier);
        next.earlier.push_back(tail.header.number);
        *tail = next;
        Ok(())
    }

    /// Removes the segments before the oldest entry. The next purge retries after a failure.
    fn remove_purged(&self, tail: &mut Tail) {
        let oldest_needed = {
            let contents = self.contents.lock();
            // A log that was never purged must start at segment 1.
            contents.metadata.purged.map(|_| contents.oldest_segment().unwrap_or(u64::MAX))
        };
        while let Some(&number) = tail.earlier.front().filter(|it| Some(**it) < oldest_needed) {
            // Sync after each removal, or a power failure could leave a gap in the numbers.
            let removed = File::open(&self.folder).and_then(|folder| {
                fs::remove_file(path_of(&self.folder, number))?;
                tail.earlier.pop_front();
                folder.sync_all()
            });
            if let Err(error) = removed {
                return tracing::warn!(
                    "cannot remove segment {number} of {}: {error}",
                    self.folder.display()
                );
            }
        }
    }
}

impl Tail {
    /// Returns whether the segment is worth replacing to free its space.
    fn is_large(&self) -> bool {
        self.end > FIRST_BATCH_OFFSET as u64 + 4 * EXTENT_BYTES
    }

    /// Creates a segment whose first batch is `metadata`. It gets its name only once it is complete.
    fn create(
        folder: &Path,
        (number, previous_end, next_index): (u64, u64, u64),
        metadata: &[LogChange],
    ) -> io::Result<Self> {
        let header = Header { number, salt: rand::random(), previous_end, next_index };
        let mut bytes = header.encode();
        bytes.resize(FIRST_BATCH_OFFSET, 0);
        bytes.extend(header.encode_batch(bytes.len() as u64, metadata)?);
        let (temporary, opened_folder) = (folder.join("next"), File::open(folder)?);
        let mut options = File::options();
        let file = options
            .read(true)
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(&temporary)?;
        file.write_all_at(&bytes, 0)?;
        file.sync_all()?;
        fs::rename(&temporary, path_of(folder, number))?;
        opened_folder.sync_all()?;
        Ok(Self::new(SegmentFile { number, file }.into(), header, bytes.len() as u64))
    }

    fn new(segment: Arc<SegmentFile>, header: Header, end: u64) -> Self {
        Self {
            segment,
            header,
            end,
            zeroed_end: end,
            earlier: VecDeque::new(),
            is_sealed: false,
            has_failed_batch: false,
        }
    }

    /// Cuts off a torn batch, and makes sure that what was read is on the disk. Without a reboot, the
    /// last batches and the file's name may exist only in the page cache.
    fn make_durable(&mut self, folder: &Path, progress: Progress) -> io::Result<()> {
        let file = &self.segment.file;
        let start = progress.synced_end.max(FIRST_BATCH_OFFSET as u64);
        // After a failed sync, Linux takes the pages for written. Only writing them again helps.
        let mut batches = vec![0; usize::try_from(self.end - start).map_err(io::Error::other)?];
        file.read_exact_at(&mut batches, start)?;
        file.write_all_at(&batches, start)?;
        file.set_len(self.end)?;
        file.sync_data()?;
        self.zeroed_end = self.end;
        File::open(folder)?.sync_all()
    }

    fn append(&mut self, batch: &[u8], records_progress: bool) -> io::Result<()> {
        let (file, end) = (&self.segment.file, self.end + batch.len() as u64);
        // After a failure, nothing beyond the durable batches can be trusted to be on the disk.
        let mut zeroed_end = std::mem::replace(&mut self.zeroed_end, self.end);
        self.has_failed_batch = true;
        file.write_all_at(batch, self.end)?;
        if end > zeroed_end {
            zeroed_end = end.next_multiple_of(EXTENT_BYTES);
            file.write_all_at(&vec![0; usize::try_from(zeroed_end - end).unwrap_or(0)], end)?;
        }
        if records_progress {
            self.write_progress(false)?;
        }
        file.sync_data()?;
        (self.end, self.zeroed_end, self.has_failed_batch) = (end, zeroed_end, false);
        Ok(())
    }

    fn write_progress(&self, has_successor: bool) -> io::Result<()> {
        let progress = Progress { synced_end: self.end, has_successor };
        self.segment.file.write_all_at(&progress.encode(), PROGRESS_OFFSET as u64)
    }
}

/// Reads segment `number`, which follows `previous`, and applies its batches to `contents`.
fn replay(
    folder: &Path,
    number: u64,
    previous: Option<Tail>,
    contents: &mut Contents,
) -> Result<(Tail, Progress), OpenError> {
    let (path, mut content) = (path_of(folder, number), Vec::new());
    let opened = File::options().read(true).write(true).open(&path);
    let file = opened.and_then(|mut file| file.read_to_end(&mut content).map(|_| file));
    let segment =
        Arc::new(SegmentFile { number, file: file.map_err(|error| open_io_error(&path, error))? });
    let header = Header::decode(&content).map_err(|error| match error {
        StoredError::Newer { number: found, .. } => {
            OpenError::NewerFormat { path: path.clone(), found }
        }
        error => corrupt_error(&path, &format!("the header: {error}")),
    })?;
    let damaged = |number, offset| {
        corrupt_error(
            &path_of(folder, number),
            &format!("the batch at byte {offset} is damaged or missing"),
        )
    };
    let mut earlier = VecDeque::new();
    match previous {
        _ if header.number != number => {
            return Err(corrupt_error(&path, &format!("it is segment {}", header.number)));
        }
        Some(it) if it.header.number + 1 != number => {
            return Err(corrupt_error(&path_of(folder, number - 1), "the file is missing"));
        }
        Some(it) if it.end != header.previous_end => return Err(damaged(number - 1, it.end)),
        Some(it) => {
            earlier = it.earlier;
            earlier.push_back(number - 1);
        }
        None => contents.first = header.next_index,
    }
    let mut end = FIRST_BATCH_OFFSET;
    while let Some(batch) = header.batch_at(&content, end) {
        let applied = contents.apply(&segment, end as u64, batch);
        applied
            .map_err(|error| corrupt_error(&path, &format!("the batch at byte {end}: {error}")))?;
        end += batch.len();
    }
    let progress = Progress::decode(&content).unwrap_or_default();
    // The first batch was durable before the file got its name.
    if end == FIRST_BATCH_OFFSET
        || progress.synced_end > end as u64
        || header.has_batch_after(&content, end)
    {
        return Err(damaged(number, end as u64));
    }
    if content[end..].iter().any(|byte| *byte != 0) {
        tracing::warn!("dropping the incomplete batch at byte {end} of {}", path.display());
    }
    Ok((Tail { earlier, ..Tail::new(segment, header, end as u64) }, progress))
}

/// Returns the numbers of the segments in `folder`, in order.
fn list(folder: &Path) -> io::Result<Vec<u64>> {
    let mut numbers = Vec::new();
    for entry in fs::read_dir(folder)? {
        let name = entry?.file_name();
        numbers.extend(name.to_str().and_then(|it| it.strip_suffix(".log")?.parse::<u64>().ok()));
    }
    numbers.sort_unstable();
    Ok(numbers)
}

fn path_of(folder: &Path, number: u64) -> PathBuf {
    folder.join(format!("{number:010}.log"))
}
