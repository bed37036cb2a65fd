//! The layout of a segment file. All integers are big-endian.
//!
//! ```text
//! offset 0      header    "heraldlg", format u16, number u64, salt u64, previous end u64,
//!                         next index u64, crc32c
//! offset 4096   progress  synced end u64, has successor u8, crc32c
//! offset 8192   batches, then zeros
//!
//! batch   "btch", length u32, crc32c of the records, crc32c of (salt, offset, these 12 bytes), records
//! record  kind 0  entry: index u64, length u32, value (see `record`)
//!         kind 1  truncation: first removed index u64
//!         kind 2  metadata: length u8, name, length u32, body
//! ```
//!
//! Each part has a page of its own, so rewriting the progress cannot tear the header or a batch. The
//! salt is random, so the content of an entry can never pass for the head of a batch.

use crc32c::crc32c;

use crate::log_store::metadata::LogChange;
use crate::log_store::record::{
    Field as _, FieldReader, RecordError, SEGMENTS_FORMAT, add_checksum, encode_entry,
    invalid_field, verify_checksum,
};

pub(super) const PROGRESS_OFFSET: usize = 4_096;
pub(super) const FIRST_BATCH_OFFSET: usize = 8_192;

const MAGIC: &[u8; 8] = b"heraldlg";
const HEADER_BYTES: usize = 8 + 2 + 4 * 8 + 4;
const PROGRESS_BYTES: usize = 8 + 1 + 4;
const BATCH_MAGIC: &[u8; 4] = b"btch";
const BATCH_HEAD_BYTES: usize = 16;
const ENTRY: u8 = 0;
const TRUNCATION: u8 = 1;
const METADATA: u8 = 2;

/// The part of a segment that never changes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Header {
    pub(super) number: u64,
    pub(super) salt: u64,
    /// Where the batches of the previous segment end.
    pub(super) previous_end: u64,
    /// The index of the log's next entry when this segment was started.
    pub(super) next_index: u64,
}

/// How much of a segment is known to be durable. It is updated now and then, to tell the loss of a
/// file's end from a write that never completed.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Progress {
    pub(super) synced_end: u64,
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
    Truncation(u64),
    Metadata {
        name: &'a str,
        body: &'a [u8],
    },
}

impl Header {
    pub(super) fn encode(self) -> Vec<u8> {
        let mut bytes = MAGIC.to_vec();
        SEGMENTS_FORMAT.put(&mut bytes);
        for field in [self.number, self.salt, self.previous_end, self.next_index] {
            field.put(&mut bytes);
        }
        add_checksum(b"header", bytes)
    }

    /// Decodes the header of the file `content`. A later format keeps its size and first fields.
    pub(super) fn decode(content: &[u8]) -> Result<Self, RecordError> {
        let bytes = content
            .get(..HEADER_BYTES)
            .ok_or(RecordError::Truncated(content.len()))?;
        let mut fields = FieldReader::new(verify_checksum(b"header", bytes)?);
        fields.take(MAGIC.len())?;
        match fields.field()? {
            SEGMENTS_FORMAT => Ok(Self {
                number: fields.field()?,
                salt: fields.field()?,
                previous_end: fields.field()?,
                next_index: fields.field()?,
            }),
            other => Err(RecordError::Format(other)),
        }
    }

    /// Encodes `changes` as the batch at `offset`.
    pub(super) fn encode_batch(
        self,
        offset: u64,
        changes: &[LogChange],
    ) -> Result<Vec<u8>, RecordError> {
        let mut batch = vec![0; BATCH_HEAD_BYTES];
        for change in changes {
            match change {
                LogChange::Append(entries) => {
                    for entry in entries {
                        batch.push(ENTRY);
                        entry.log_id.index.put(&mut batch);
                        put_with_length(&encode_entry(entry)?, &mut batch)?;
                    }
                }
                LogChange::Truncate(from) => {
                    batch.push(TRUNCATION);
                    from.put(&mut batch);
                }
                LogChange::Metadata(update) => {
                    let (name, body) = update.encode();
                    batch.extend([METADATA, u8::try_from(name.len()).expect("names are short")]);
                    batch.extend_from_slice(name.as_bytes());
                    put_with_length(&body, &mut batch)?;
                }
            }
        }
        let (head, records) = batch.split_at_mut(BATCH_HEAD_BYTES);
        let fields = [
            *BATCH_MAGIC,
            length_of(records)?.to_be_bytes(),
            crc32c(records).to_be_bytes(),
        ];
        head.copy_from_slice(&add_checksum(&self.batch_key(offset), fields.concat()));
        Ok(batch)
    }

    /// Returns the batch at `offset` of the file `content`, or `None` if no intact one is there.
    pub(super) fn batch_at(self, content: &[u8], offset: usize) -> Option<&[u8]> {
        let mut head = self.batch_head(content, offset)?;
        let length = BATCH_HEAD_BYTES + usize::try_from(head.field::<u32>().ok()?).ok()?;
        let batch = content.get(offset..)?.get(..length)?;
        (head.field() == Ok(crc32c(&batch[BATCH_HEAD_BYTES..]))).then_some(batch)
    }

    /// Returns whether the file `content` has the head of a batch after `offset`. A batch is written
    /// only once all earlier ones are durable.
    pub(super) fn has_batch_after(self, content: &[u8], offset: usize) -> bool {
        (offset + 1..content.len()).any(|at| self.batch_head(content, at).is_some())
    }

    fn batch_head(self, content: &[u8], offset: usize) -> Option<FieldReader<'_>> {
        let head = content
            .get(offset..offset + BATCH_HEAD_BYTES)
            .filter(|it| it.starts_with(BATCH_MAGIC))?;
        let fields = verify_checksum(&self.batch_key(offset as u64), head).ok()?;
        Some(FieldReader::new(&fields[BATCH_MAGIC.len()..]))
    }

    fn batch_key(self, offset: u64) -> [u8; 16] {
        (u128::from(self.salt) << 64 | u128::from(offset)).to_be_bytes()
    }
}

impl Progress {
    pub(super) fn encode(self) -> Vec<u8> {
        let mut bytes = self.synced_end.to_be_bytes().to_vec();
        self.has_successor.put(&mut bytes);
        add_checksum(b"progress", bytes)
    }

    /// Decodes the progress of the file `content`. Returns `None` if its last update was torn.
    pub(super) fn decode(content: &[u8]) -> Option<Self> {
        let bytes = content.get(PROGRESS_OFFSET..PROGRESS_OFFSET + PROGRESS_BYTES)?;
        let mut fields = FieldReader::new(verify_checksum(b"progress", bytes).ok()?);
        Some(Self {
            synced_end: fields.field().ok()?,
            has_successor: fields.field().ok()?,
        })
    }
}

/// Iterates over the records of `batch`, which is at `offset` of its file. Stop at the first error.
pub(super) fn records(
    batch: &[u8],
    offset: u64,
) -> impl Iterator<Item = Result<Record<'_>, RecordError>> {
    let mut fields = FieldReader::new(&batch[BATCH_HEAD_BYTES..]);
    let end = offset + batch.len() as u64;
    std::iter::from_fn(move || (fields.remaining() > 0).then(|| next_record(&mut fields, end)))
}

fn next_record<'a>(
    fields: &mut FieldReader<'a>,
    batch_end: u64,
) -> Result<Record<'a>, RecordError> {
    let with_length = |fields: &mut FieldReader<'a>| {
        let length = fields.field::<u32>()?;
        fields.take(length as usize)
    };
    Ok(match fields.field::<u8>()? {
        ENTRY => {
            let (index, value) = (fields.field()?, with_length(fields)?);
            let offset = batch_end - (fields.remaining() + value.len()) as u64;
            Record::Entry {
                index,
                offset,
                value,
            }
        }
        TRUNCATION => Record::Truncation(fields.field()?),
        METADATA => {
            let length = fields.field::<u8>()?;
            let name = str::from_utf8(fields.take(length.into())?);
            let name = name.map_err(|error| invalid_field("the metadata key", &error))?;
            Record::Metadata {
                name,
                body: with_length(fields)?,
            }
        }
        kind => return Err(invalid_field("the kind of a record", &kind)),
    })
}

fn put_with_length(value: &[u8], bytes: &mut Vec<u8>) -> Result<(), RecordError> {
    length_of(value)?.put(bytes);
    bytes.extend_from_slice(value);
    Ok(())
}

fn length_of(bytes: &[u8]) -> Result<u32, RecordError> {
    u32::try_from(bytes.len()).map_err(|_| invalid_field("the length of a batch", &bytes.len()))
}
