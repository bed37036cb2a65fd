//! The last segment of the log: creates its file, appends batches and records the progress.

use std::collections::VecDeque;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use herald_runtime::fs::{self, File};

use super::contents::SegmentFile;
use super::format::{FIRST_BATCH_OFFSET, Header, PROGRESS_OFFSET, Progress};
use crate::log_store::metadata::LogChange;

/// The size at which the next segment is started. It is small in tests, so that they have many.
pub(super) const SEGMENT_BYTES: u64 = if cfg!(test) { 32 << 10 } else { 16 << 20 };
/// A file grows in steps of this size.
const GROWTH_STEP_BYTES: u64 = SEGMENT_BYTES / 64;
/// A segment with more bytes of batches than this is worth replacing to free its space.
const LARGE_SEGMENT_BYTES: u64 = 4 * GROWTH_STEP_BYTES;

/// The last segment, to which batches are appended.
#[derive(Debug)]
pub(super) struct Tail {
    pub(super) segment: Arc<SegmentFile>,
    pub(super) header: Header,
    /// Where the durable batches end.
    pub(super) end: u64,
    /// Where the zeros end that have been written ahead of the batches.
    pub(super) zeroed_end: u64,
    /// The numbers of the earlier segments that still exist, oldest first.
    pub(super) earlier: VecDeque<u64>,
    /// Whether this segment must not grow. That is so if a failed attempt to start the next segment
    /// may have left its file behind, because that file's header records where this segment ends.
    pub(super) is_sealed: bool,
    /// Whether the file may hold a batch whose write failed. Its retry must overwrite it.
    pub(super) has_failed_batch: bool,
}

/// Whether another segment follows the one whose progress is written.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Successor {
    Absent,
    Present,
}

impl Tail {
    /// Returns whether the segment is worth replacing to free its space.
    pub(super) fn is_large(&self) -> bool {
        self.end > FIRST_BATCH_OFFSET as u64 + LARGE_SEGMENT_BYTES
    }

    /// Creates a segment whose first batch is `metadata`. It gets its name only once it is
    /// complete.
    pub(super) fn create(
        folder: &Path,
        header: Header,
        metadata: &[LogChange],
    ) -> io::Result<Self> {
        let mut bytes = header.encode();
        bytes.resize(FIRST_BATCH_OFFSET, 0);
        bytes.extend(header.encode_batch(bytes.len() as u64, metadata)?);

        let temporary = folder.join("next");
        let opened_folder = File::open(folder)?;
        let mut options = File::options();
        options.read(true).write(true).create(true).truncate(true).mode(0o600);
        let file = options.open(&temporary)?;
        file.write_all_at(&bytes, 0)?;
        file.sync_all()?;
        fs::rename(&temporary, path_of(folder, header.number))?;
        opened_folder.sync_all()?;

        let segment = Arc::new(SegmentFile { number: header.number, file });
        Ok(Self::new(segment, header, bytes.len() as u64))
    }

    pub(super) fn new(segment: Arc<SegmentFile>, header: Header, end: u64) -> Self {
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

    /// Cuts off a torn batch, and makes sure that the batches read at startup are on the disk. If
    /// only the process has restarted, and not the machine, the last batches and the file's name
    /// may exist only in the page cache.
    pub(super) fn make_durable(&mut self, folder: &Path, progress: Progress) -> io::Result<()> {
        let file = &self.segment.file;
        let start = progress.synced_end.max(FIRST_BATCH_OFFSET as u64);
        // Write the batches after the recorded progress again. If an earlier sync of them failed,
        // Linux has marked their pages as clean, and another sync alone would skip them.
        let mut batches = vec![0; usize::try_from(self.end - start).map_err(io::Error::other)?];
        file.read_exact_at(&mut batches, start)?;
        file.write_all_at(&batches, start)?;

        file.set_len(self.end)?;
        file.sync_data()?;
        self.zeroed_end = self.end;
        fs::sync_name(&path_of(folder, self.header.number))
    }

    /// Writes and syncs `batch`. With `records_progress`, also writes the progress up to the start
    /// of `batch`, which the same sync covers.
    pub(super) fn append(&mut self, batch: &[u8], records_progress: bool) -> io::Result<()> {
        let file = &self.segment.file;
        let end = self.end + batch.len() as u64;
        let mut zeroed_end = self.zeroed_end;

        // Assume a failure until the sync has succeeded. After a failure, nothing beyond the
        // durable batches can be trusted to be on the disk.
        self.zeroed_end = self.end;
        self.has_failed_batch = true;

        file.write_all_at(batch, self.end)?;
        // Grow the file by a whole step, so that the syncs of the next batches need not wait for
        // the file system's journal.
        if end > zeroed_end {
            zeroed_end = end.next_multiple_of(GROWTH_STEP_BYTES);
            let zeros = vec![0; usize::try_from(zeroed_end - end).unwrap_or(0)];
            file.write_all_at(&zeros, end)?;
        }
        if records_progress {
            self.write_progress(Successor::Absent)?;
        }
        file.sync_data()?;

        self.end = end;
        self.zeroed_end = zeroed_end;
        self.has_failed_batch = false;
        Ok(())
    }

    /// Writes the progress, without syncing it.
    pub(super) fn write_progress(&self, successor: Successor) -> io::Result<()> {
        let has_successor = successor == Successor::Present;
        let progress = Progress { synced_end: self.end, has_successor };
        self.segment.file.write_all_at(&progress.encode(), PROGRESS_OFFSET as u64)
    }

    /// Writes the progress durably.
    pub(super) fn sync_progress(&self, successor: Successor) -> io::Result<()> {
        self.write_progress(successor)?;
        self.segment.file.sync_data()
    }
}

/// Returns the path of segment `number`.
pub(super) fn path_of(folder: &Path, number: u64) -> PathBuf {
    folder.join(format!("{number:010}.log"))
}
