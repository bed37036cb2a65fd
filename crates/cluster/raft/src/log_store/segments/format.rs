//! The layout of a segment file. Integers of a stated size are big-endian, and records have the
//! encoding of [`crate::codec`].
//!
//! ```text
//! offset 0      header    "heraldlg", format u16, number u64, salt u64, previous end u64,
//!                         next index u64, crc32c
//! offset 4096   progress  synced end u64, has successor u8, crc32c
//! offset 8192   batches, then zeros
//!
//! batch   "btch", length u32, crc32c of the records, crc32c of (salt, offset, these 12 bytes), records
//! record  kind 0  entry: index, length, value (see `record`)
//!         kind 1  truncation: first removed index
//!         kind 2  metadata (see `metadata`)
//! ```
//!
//! A batch holds the changes of one write, and its first 16 bytes are its head.
//!
//! The header and the progress each have a page of their own, so rewriting the progress cannot tear
//! the header or a batch. The checksum of a batch's head covers the segment's random salt, so the
//! content of an entry can never pass for the head of a batch.

use std::io;

use crc32c::crc32c;
use memchr::memmem;

use herald_store::stored::{Decoder, Encoder, Stored as _, StoredError};

use crate::codec::{add_checksum, verify_checksum};
use crate::log_store::metadata::{LogChange, MetadataUpdate};
use crate::log_store::record::{SEGMENTS_FORMAT, encode_entry};

pub(super) const PROGRESS_OFFSET: usize = 4_096;
pub(super) const FIRST_BATCH_OFFSET: usize = 8_192;

const MAGIC: &[u8; 8] = b"heraldlg";
/// The size of the magic number, the format, the four fields of [`Header`] and the checksum.
const HEADER_BYTES: usize = 8 + 2 + 4 * 8 + 4;
/// The size of the two fields of [`Progress`] and the checksum.
const PROGRESS_BYTES: usize = 8 + 1 + 4;
const BATCH_MAGIC: &[u8; 4] = b"btch";
/// The size of a batch's magic number, its length and its two checksums.
const BATCH_HEAD_BYTES: usize = 16;

// The kinds of records.
const ENTRY: u16 = 0;
const TRUNCATION: u16 = 1;
const METADATA: u16 = 2;

/// The part of a segment that never changes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Header {
    pub(super) number: u64,
    /// A random number that goes into the checksum of the head of each batch.
    pub(super) salt: u64,
    /// Where the batches of the previous segment end.
    pub(super) previous_end: u64,
    /// The index of the log's next entry when this segment was started.
    pub(super) next_index: u64,
}

/// How much of a segment is known to be durable. It is updated occasionally, so that the loss of a
/// file's end can be distinguished from a write that never completed.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Progress {
    /// The batches are durable at least up to this offset.
    pub(super) synced_end: u64,
    /// Whether the next segment has been created. If so, its absence is damage.
    pub(super) has_successor: bool,
}

/// One record of a batch.
#[derive(Debug)]
pub(super) enum Record<'a> {
    /// The value of the entry with this index, which is at this offset of the file.
    Entry {
        index: u64,
        offset: u64,
        value: &'a [u8],
    },
    /// Removes the entries from this index on.
    Truncation(u64),
    Metadata(MetadataUpdate),
}

impl Header {
    pub(super) fn encode(self) -> Vec<u8> {
        let mut bytes = MAGIC.to_vec();
        bytes.extend(SEGMENTS_FORMAT.to_be_bytes());
        for field in [self.number, self.salt, self.previous_end, self.next_index] {
            bytes.extend(field.to_be_bytes());
        }
        add_checksum(b"header", bytes)
    }

    /// Decodes the header from `content`, which is the whole file. Later formats must keep the
    /// header's size, magic number and format field, so that this release recognises them as newer
    /// rather than as corrupt.
    pub(super) fn decode(content: &[u8]) -> Result<Self, StoredError> {
        let bytes = Decoder::new(content, 0).bytes(HEADER_BYTES)?;
        let mut fields = Decoder::new(verify_checksum(b"header", bytes)?, 0);
        fields.bytes(MAGIC.len())?;

        let format = u16::from_be_bytes(fields.array()?);
        if format > SEGMENTS_FORMAT {
            return Err(StoredError::Newer {
                what: "the format of the log",
                number: format.into(),
            });
        }
        if format < SEGMENTS_FORMAT {
            return Err(fields.malformed("the format is that of herald 0.2.0"));
        }

        Ok(Self {
            number: u64::from_be_bytes(fields.array()?),
            salt: u64::from_be_bytes(fields.array()?),
            previous_end: u64::from_be_bytes(fields.array()?),
            next_index: u64::from_be_bytes(fields.array()?),
        })
    }

    /// Encodes `changes` as the batch at `offset`.
    ///
    /// # Errors
    /// The batch would exceed 4 GiB.
    pub(super) fn encode_batch(self, offset: u64, changes: &[LogChange]) -> io::Result<Vec<u8>> {
        let mut out = Encoder::default();
        out.raw(&[0; BATCH_HEAD_BYTES]);
        for change in changes {
            encode_change(change, &mut out);
        }

        // The head describes the records, so it is filled in last.
        let mut batch = out.into_bytes();
        let (head, records) = batch.split_at_mut(BATCH_HEAD_BYTES);
        let length = u32::try_from(records.len()).map_err(io::Error::other)?;
        let fields = [*BATCH_MAGIC, length.to_be_bytes(), crc32c(records).to_be_bytes()];
        head.copy_from_slice(&add_checksum(&self.batch_key(offset), fields.concat()));
        Ok(batch)
    }

    /// Returns the batch at `offset` of the file `content`, or `None` if no intact one is there.
    pub(super) fn batch_at(self, content: &[u8], offset: usize) -> Option<&[u8]> {
        let mut head = self.batch_head(content, offset)?;
        let length = u32::from_be_bytes(head.array().ok()?);
        let checksum = u32::from_be_bytes(head.array().ok()?);

        let batch_bytes = BATCH_HEAD_BYTES + usize::try_from(length).ok()?;
        let batch = content.get(offset..)?.get(..batch_bytes)?;
        let is_intact = checksum == crc32c(&batch[BATCH_HEAD_BYTES..]);
        is_intact.then_some(batch)
    }

    /// Returns whether the file `content` has the head of a batch after `offset`. If so, the batch
    /// at `offset` was once durable, because a batch is written only once all earlier ones are.
    pub(super) fn has_batch_after(self, content: &[u8], offset: usize) -> bool {
        let start = offset + 1;
        let rest = content.get(start..).unwrap_or_default();
        memmem::find_iter(rest, BATCH_MAGIC)
            .any(|position| self.batch_head(content, start + position).is_some())
    }

    /// Returns the fields after the magic number, if an intact head of a batch is at `offset`.
    fn batch_head(self, content: &[u8], offset: usize) -> Option<Decoder<'_>> {
        let head = content.get(offset..offset + BATCH_HEAD_BYTES)?;
        if !head.starts_with(BATCH_MAGIC) {
            return None;
        }
        let fields = verify_checksum(&self.batch_key(offset as u64), head).ok()?;
        Some(Decoder::new(&fields[BATCH_MAGIC.len()..], 0))
    }

    /// Returns the salt followed by `offset`. The checksum of the head of a batch covers both.
    fn batch_key(self, offset: u64) -> [u8; 16] {
        (u128::from(self.salt) << 64 | u128::from(offset)).to_be_bytes()
    }
}

impl Progress {
    pub(super) fn encode(self) -> Vec<u8> {
        let mut bytes = self.synced_end.to_be_bytes().to_vec();
        bytes.push(self.has_successor.into());
        add_checksum(b"progress", bytes)
    }

    /// Decodes the progress of the file `content`. Returns `None` if its last update was torn.
    pub(super) fn decode(content: &[u8]) -> Option<Self> {
        let bytes = content.get(PROGRESS_OFFSET..PROGRESS_OFFSET + PROGRESS_BYTES)?;
        let mut fields = Decoder::new(verify_checksum(b"progress", bytes).ok()?, 0);
        Some(Self {
            synced_end: u64::from_be_bytes(fields.array().ok()?),
            has_successor: fields.required().ok()?,
        })
    }
}

/// Encodes `change` as one record, or as one record per entry.
fn encode_change(change: &LogChange, out: &mut Encoder) {
    match change {
        LogChange::Append(entries) => {
            for entry in entries {
                let value = encode_entry(entry);
                ENTRY.encode(out);
                entry.log_id.index.encode(out);
                out.length(value.len());
                out.raw(&value);
            }
        }
        LogChange::Truncate(from) => {
            TRUNCATION.encode(out);
            from.encode(out);
        }
        LogChange::Metadata(update) => {
            METADATA.encode(out);
            update.encode(out);
        }
    }
}

/// Iterates over the records of `batch`, which is at `offset` of its file. The caller must stop at
/// the first error.
pub(super) fn records(
    batch: &[u8],
    offset: u64,
) -> impl Iterator<Item = Result<Record<'_>, StoredError>> {
    let mut fields = Decoder::new(&batch[BATCH_HEAD_BYTES..], BATCH_HEAD_BYTES);
    let end = offset + batch.len() as u64;
    std::iter::from_fn(move || {
        if fields.is_empty() {
            return None;
        }
        Some(next_record(&mut fields, end))
    })
}

fn next_record<'a>(fields: &mut Decoder<'a>, batch_end: u64) -> Result<Record<'a>, StoredError> {
    match fields.required()? {
        ENTRY => {
            let index = fields.required()?;
            let length = fields.length()?;
            // The value starts here, and `fields` holds the rest of the batch.
            let offset = batch_end - fields.len() as u64;
            Ok(Record::Entry { index, offset, value: fields.bytes(length)? })
        }
        TRUNCATION => fields.required().map(Record::Truncation),
        METADATA => fields.required().map(Record::Metadata),
        _ => Err(fields.malformed("the kind of a record is unknown")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_batch_is_found_behind_data_that_resembles_one() {
        let header = Header { number: 1, salt: 7, previous_end: 0, next_index: 0 };
        let mut content = BATCH_MAGIC.repeat(10);
        assert!(!header.has_batch_after(&content, 0));

        let offset = content.len();
        content.extend(header.encode_batch(offset as u64, &[]).unwrap());

        assert!(header.has_batch_after(&content, 0));
        assert!(header.has_batch_after(&content, offset - 1));
        assert!(!header.has_batch_after(&content, offset));
        assert!(!header.has_batch_after(&content, content.len()));
    }
}
