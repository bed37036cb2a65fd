//! A read snapshot of the log file, for entries that are no longer in memory.

use std::io;
use std::ops::Range;
use std::path::PathBuf;

use redb::{ReadTransaction, TableDefinition};

use crate::types::Entry;

use super::error::{guarded, named};
use super::record::{decode_entry, weight};

pub(super) const ENTRIES: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("entries");

/// A consistent, read-only view of the file.
pub(super) struct View {
    pub(super) transaction: ReadTransaction,
    pub(super) path: PathBuf,
}

impl View {
    /// Reads entries from the start of `range`, up to the size limit but always at least one.
    ///
    /// # Errors
    /// The disk failed, or an entry is corrupt or missing.
    pub(super) fn entries(&self, range: Range<u64>, octets_max: usize) -> io::Result<Vec<Entry>> {
        guarded(|| self.read(range, octets_max)).map_err(|error| named(&self.path, &error))
    }

    fn read(&self, range: Range<u64>, octets_max: usize) -> Result<Vec<Entry>, redb::Error> {
        let table = self.transaction.open_table(ENTRIES)?;
        let mut entries = Vec::new();
        let (mut expected, mut octets) = (range.start, 0);
        for row in table.range(range.clone())? {
            let (index, value) = row?;
            let index = index.value();
            if index != expected {
                return Err(not_readable(expected, "it is missing"));
            }
            let entry = decode_entry(index, value.value());
            let entry = entry.map_err(|error| not_readable(index, &error.to_string()))?;
            octets += weight(&entry);
            if octets > octets_max && !entries.is_empty() {
                return Ok(entries);
            }
            entries.push(entry);
            expected += 1;
        }
        if expected < range.end {
            return Err(not_readable(expected, "it is missing"));
        }
        Ok(entries)
    }
}

fn not_readable(index: u64, reason: &str) -> redb::Error {
    let text = format!("entry {index} is damaged: {reason}");
    io::Error::new(io::ErrorKind::InvalidData, text).into()
}
