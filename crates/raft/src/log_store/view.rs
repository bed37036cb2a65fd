//! A read-only view of `log.redb`, for entries that are no longer in memory.

use std::io;
use std::ops::Range;
use std::path::PathBuf;

use redb::{ReadTransaction, TableDefinition};

use crate::types::Entry;

use super::error::{catch_panic, with_path};
use super::record::{approximate_size, decode_entry};

pub(super) const ENTRIES: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("entries");

/// A consistent, read-only view of the file.
pub(super) struct DatabaseView {
    pub(super) transaction: ReadTransaction,
    pub(super) path: PathBuf,
}

impl DatabaseView {
    /// Reads entries from the start of `range`, up to `max_bytes` but always at least one.
    ///
    /// # Errors
    /// The disk failed, or an entry is corrupt or missing.
    pub(super) fn entries(&self, range: Range<u64>, max_bytes: usize) -> io::Result<Vec<Entry>> {
        catch_panic(|| self.read(range, max_bytes)).map_err(|error| with_path(&self.path, &error))
    }

    fn read(&self, range: Range<u64>, max_bytes: usize) -> Result<Vec<Entry>, redb::Error> {
        let table = self.transaction.open_table(ENTRIES)?;
        let mut entries = Vec::new();
        let (mut expected_index, mut bytes) = (range.start, 0);
        for row in table.range(range.clone())? {
            let (index, value) = row?;
            let index = index.value();
            // The log is contiguous, so a skipped index is corruption.
            if index != expected_index {
                return Err(corrupt_entry(expected_index, "it is missing"));
            }
            let entry = decode_entry(index, value.value());
            let entry = entry.map_err(|error| corrupt_entry(index, &error.to_string()))?;
            bytes += approximate_size(&entry);
            // Always return one entry, or an oversized one could never be replicated.
            if bytes > max_bytes && !entries.is_empty() {
                return Ok(entries);
            }
            entries.push(entry);
            expected_index += 1;
        }
        // The loop sees gaps only between rows, not a missing tail.
        if expected_index < range.end {
            return Err(corrupt_entry(expected_index, "it is missing"));
        }
        Ok(entries)
    }
}

fn corrupt_entry(index: u64, reason: &str) -> redb::Error {
    let message = format!("entry {index} is damaged: {reason}");
    io::Error::new(io::ErrorKind::InvalidData, message).into()
}
