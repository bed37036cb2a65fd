//! What a log's segments hold: its metadata, and where each of its entries is.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use herald_runtime::fs::File;
use herald_store::stored::StoredError;

use super::format::{Record, records};
use crate::log_store::metadata::LogMetadata;
use crate::log_store::record::decode_entry;
use crate::types::Entry;

/// What `approximate_size` counts for an entry beyond its stored size. Adding it makes a limit in
/// bytes cover about the same entries on disk as in memory.
const ENTRY_OVERHEAD_BYTES: usize = 74;
/// Entries with a gap of less than this between them are read with one system call.
const MAX_GAP_BYTES: u64 = 4_096;

/// The result of replaying all records so far.
#[derive(Debug, Default)]
pub(super) struct Contents {
    pub(super) metadata: LogMetadata,
    /// The index of the entry at the front of `extents`.
    pub(super) first: u64,
    /// The location of each entry that is neither purged nor truncated, in order of index.
    extents: VecDeque<Extent>,
}

/// An open segment. It stays readable after its file has been removed.
#[derive(Debug)]
pub(super) struct SegmentFile {
    pub(super) number: u64,
    pub(super) file: File,
}

/// The location of one entry in a segment.
#[derive(Clone, Debug)]
struct Extent {
    segment: Arc<SegmentFile>,
    offset: u64,
    length: usize,
}

/// The locations of consecutive entries. A stored entry is never overwritten, so it can be read
/// without a lock, even if the log is truncated or purged meanwhile.
#[derive(Debug)]
pub(in crate::log_store) struct EntryRange {
    first: u64,
    extents: Vec<Extent>,
}

impl Contents {
    /// Returns the index of the next entry.
    pub(super) fn next(&self) -> u64 {
        self.first + self.extents.len() as u64
    }

    /// Returns the number of the oldest segment that has an entry.
    pub(super) fn oldest_segment(&self) -> Option<u64> {
        self.extents.front().map(|extent| extent.segment.number)
    }

    /// Replays `batch`, which is at `offset` of `segment`.
    pub(super) fn apply(
        &mut self,
        segment: &Arc<SegmentFile>,
        offset: u64,
        batch: &[u8],
    ) -> Result<(), StoredError> {
        for record in records(batch, offset) {
            match record? {
                Record::Entry { index, offset, value } => {
                    // The very first entry may have any index.
                    if self.extents.is_empty() && self.metadata.purged.is_none() {
                        self.first = index;
                    } else if index != self.next() {
                        return Err(StoredError::Malformed {
                            what: "an entry does not follow the previous one",
                            at: usize::try_from(offset).unwrap_or(usize::MAX),
                        });
                    }
                    let extent =
                        Extent { segment: Arc::clone(segment), offset, length: value.len() };
                    self.extents.push_back(extent);
                }
                Record::Truncation(from) => {
                    self.extents.truncate(self.count_before(from));
                    // While the log is being opened, `from` may lie before `first`, in a segment
                    // that has since been removed. The replacement entries start at `from`, so move
                    // `first` back. A later record then purges the entries before `from`.
                    self.first = self.first.min(from);
                }
                Record::Metadata(update) => {
                    self.metadata.set(update);
                    // The update may be a purge. For any other update, the following changes
                    // nothing.
                    let keep_from = self.metadata.purged.map_or(0, |purged| purged.index + 1);
                    self.extents.drain(..self.count_before(keep_from));
                    self.first = self.first.max(keep_from);
                }
            }
        }
        Ok(())
    }

    /// Locates the entries from the start of `range`, up to `max_bytes` but at least one.
    pub(super) fn entry_range(
        &self,
        range: Range<u64>,
        max_bytes: usize,
    ) -> io::Result<EntryRange> {
        if range.start < self.first || range.end > self.next() {
            let text = format!("the entries {range:?} are not all stored");
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }

        let positions = self.count_before(range.start)..self.count_before(range.end);
        let mut extents = Vec::new();
        let mut bytes = 0;
        for extent in self.extents.range(positions) {
            bytes += extent.length + ENTRY_OVERHEAD_BYTES;
            if bytes > max_bytes && !extents.is_empty() {
                break;
            }
            extents.push(extent.clone());
        }
        Ok(EntryRange { first: range.start, extents })
    }

    /// Returns the number of entries before `index`.
    fn count_before(&self, index: u64) -> usize {
        let count = index.clamp(self.first, self.next()) - self.first;
        usize::try_from(count).expect("the entries are in memory")
    }
}

impl Extent {
    /// Returns whether `next` follows closely enough for both to be read with one system call. Only
    /// truncated entries leave a gap that is worth skipping.
    fn is_close_to(&self, next: &Self) -> bool {
        Arc::ptr_eq(&self.segment, &next.segment)
            && next.offset - self.offset < self.length as u64 + MAX_GAP_BYTES
    }

    /// Returns where this entry is in a buffer that was read from `buffer_offset` of its segment.
    fn range_in_buffer(&self, buffer_offset: u64) -> Range<usize> {
        let start = usize::try_from(self.offset - buffer_offset).unwrap_or(usize::MAX);
        start..start + self.length
    }
}

impl EntryRange {
    /// Reads and verifies the entries.
    ///
    /// # Errors
    /// The disk failed, or an entry is corrupt.
    pub(in crate::log_store) fn entries(self) -> io::Result<Vec<Entry>> {
        let mut entries = Vec::with_capacity(self.extents.len());
        for run in self.extents.chunk_by(Extent::is_close_to) {
            let first = &run[0];
            let last = &run[run.len() - 1];
            let mut buffer = vec![0; last.range_in_buffer(first.offset).end];
            first.segment.file.read_exact_at(&mut buffer, first.offset)?;

            for extent in run {
                let index = self.first + entries.len() as u64;
                let bytes = &buffer[extent.range_in_buffer(first.offset)];
                let entry = decode_entry(index, bytes)
                    .map_err(|error| damaged_entry(index, extent.segment.number, &error))?;
                entries.push(entry);
            }
        }
        Ok(entries)
    }
}

fn damaged_entry(index: u64, segment: u64, error: &StoredError) -> io::Error {
    let text = format!("entry {index} in segment {segment} is damaged: {error}");
    io::Error::new(io::ErrorKind::InvalidData, text)
}
