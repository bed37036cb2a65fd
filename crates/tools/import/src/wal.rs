//! Reads a log in the format `wal`: segment files, and a `BoltDB` file that lists them.
//!
//! A segment has a header and then frames. A frame has a type (1 byte), three zeros, a length (4
//! bytes), and a payload that is padded to a multiple of 8 bytes. Each write ends with a commit
//! frame, which has no payload. Its length field holds the CRC-32C of all bytes since the previous
//! commit frame, or since the start of the file. Integers are little endian.
//!
//! A segment is sealed once Consul has stopped appending to it. Only the last segment may be
//! unsealed.
//!
//! # Invariants
//!
//! - An entry counts only if its write is intact and its index is in the range that the list gives
//!   for its segment. Entries that Raft has discarded stay in their file, with valid checksums.
//! - Only the last write of the last segment may be incomplete. It was never acknowledged.
//! - Nothing is allocated for a length that a file announces.
//!
//! Source: logs that the Go module `github.com/hashicorp/raft-wal` 0.4.2 has written.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::Path;

use prost::encoding::decode_varint;
use serde::Deserialize;

use herald_wire::Blob;

use super::entry::LogEntry;
use crate::bolt::{Bolt, BoltError};
use crate::error::{ImportError, InFile as _};

/// The magic number, three zeros and the version.
const HEADER_PREFIX: [u8; 8] = [0x0d, 0x6b, 0xeb, 0x58, 0, 0, 0, 0];
const HEADER_BYTES: usize = 32;
const FRAME_HEADER_BYTES: usize = 8;
/// A payload is padded to a multiple of this size.
const ALIGNMENT_BYTES: usize = 8;
/// The only encoding of entries that Consul uses.
const CODEC: u64 = 1;
const ENTRY_FRAME: u8 = 1;
const INDEX_FRAME: u8 = 2;
const COMMIT_FRAME: u8 = 3;

/// The value of the key `m` in the bucket `wal-meta`.
#[derive(Deserialize)]
struct SegmentList {
    /// Null if the log has no segments.
    #[serde(rename = "Segments")]
    segments: Option<Vec<Segment>>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Segment {
    #[serde(rename = "ID")]
    id: u64,
    /// The index of the first entry in the file.
    base_index: u64,
    /// The first index that Raft has not discarded.
    min_index: u64,
    /// The last index that Raft has not discarded, or 0 until the segment is sealed.
    max_index: u64,
    codec: u64,
}

/// A segment is damaged or unknown.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum SegmentError {
    #[error("its entries have the unknown encoding {0}")]
    Codec(u64),
    #[error("its header has an unknown version, or belongs to another segment")]
    Header,
    #[error("the write at offset {0} does not match its checksum")]
    Checksum(usize),
    #[error("entry {0} is damaged")]
    Entry(u64),
    #[error("it is truncated or damaged: entry {missing} is missing, and the last must be {last}")]
    Incomplete { missing: u64, last: u64 },
    #[error("a segment other than the last is not sealed")]
    Unsealed,
}

/// Passes the entries of a log with an index above `after` to `visit`, in order. `list` is the open
/// file at `list_path`. An unreadable segment is skipped if it ends at `snapshot_index` or before.
pub(crate) fn read(
    list: &File,
    list_path: &Path,
    after: u64,
    snapshot_index: u64,
    mut visit: impl FnMut(&LogEntry<'_>) -> Result<(), ImportError>,
) -> Result<(), ImportError> {
    for segment in read_list(list, list_path)? {
        if segment.ends_by(after) {
            continue;
        }

        let name = format!("{:020}-{:016x}.wal", segment.base_index, segment.id);
        let path = list_path.with_file_name(name);
        // The entries borrow from the file's content, which must therefore outlive the match.
        let content;
        let entries = match fs::read(&path) {
            Ok(bytes) => {
                content = bytes;
                segment.entries(&content).in_file(&path)
            }
            // Consul lists a new segment before it creates the file.
            Err(error) if error.kind() == ErrorKind::NotFound && !segment.is_sealed() => continue,
            Err(error) => Err(ImportError::new(&path, error)),
        };
        if let Err(error) = &entries
            && segment.ends_by(snapshot_index)
        {
            tracing::warn!(
                "skipped {}, since the snapshot is newer: {}",
                path.display(),
                error.reason
            );
            continue;
        }

        for entry in entries? {
            if entry.index > after {
                visit(&entry)?;
            }
        }
    }
    Ok(())
}

/// Reads the list of segments from the `BoltDB` file at `path`.
fn read_list(file: &File, path: &Path) -> Result<Vec<Segment>, ImportError> {
    let mut json = None;
    let bolt = Bolt::open(file).in_file(path)?;
    let found = bolt.read_bucket::<BoltError>("wal-meta", &mut |key, value| {
        if key == b"m" {
            json = Some(value.to_vec());
        }
        Ok(())
    });
    found.in_file(path)?;
    let Some(json) = json else {
        return Ok(Vec::new());
    };

    let list: SegmentList = serde_json::from_slice(&json).in_file(path)?;
    let segments = list.segments.unwrap_or_default();
    if let Some((_last, earlier)) = segments.split_last()
        && !earlier.iter().all(Segment::is_sealed)
    {
        return Err(ImportError::new(path, SegmentError::Unsealed));
    }
    Ok(segments)
}

impl Segment {
    fn is_sealed(&self) -> bool {
        self.max_index != 0
    }

    /// Returns whether this segment is known to have no entry above `index`. That is never known
    /// for an unsealed segment.
    fn ends_by(&self, index: u64) -> bool {
        self.is_sealed() && self.max_index <= index
    }

    /// Returns the header with which this segment's file must begin.
    fn header(&self) -> Vec<u8> {
        let fields = [self.base_index, self.id, self.codec].map(u64::to_le_bytes);
        [HEADER_PREFIX.as_slice(), fields.as_flattened()].concat()
    }

    /// Decodes `bytes`, the content of this segment's file. Returns the entries that were written
    /// intact and that Raft has not discarded.
    fn entries<'a>(&self, bytes: &'a [u8]) -> Result<Vec<LogEntry<'a>>, SegmentError> {
        if self.codec != CODEC {
            return Err(SegmentError::Codec(self.codec));
        }
        let payloads = committed_payloads(bytes)?;
        // The header is part of the first write, so a new file has none.
        if !payloads.is_empty() && !bytes.starts_with(&self.header()) {
            return Err(SegmentError::Header);
        }
        let first_missing = self.base_index.saturating_add(payloads.len() as u64);
        if self.is_sealed() && first_missing <= self.max_index {
            return Err(SegmentError::Incomplete { missing: first_missing, last: self.max_index });
        }

        let last = if self.is_sealed() { self.max_index } else { u64::MAX };
        let mut entries = Vec::new();
        for (index, payload) in (self.base_index..=last).zip(payloads) {
            if index < self.min_index {
                continue;
            }
            match decode_entry(payload) {
                Some(entry) if entry.index == index => entries.push(entry),
                _ => return Err(SegmentError::Entry(index)),
            }
        }
        Ok(entries)
    }
}

/// Returns the payloads of the entry frames in a segment, up to the end of the last intact write.
fn committed_payloads(bytes: &[u8]) -> Result<Vec<&[u8]>, SegmentError> {
    let mut committed = Vec::new();
    // The payloads of the current write, which count only if its commit frame is intact.
    let mut pending = Vec::new();
    let mut first_damaged = None;
    let mut write_start = 0;
    let mut offset = HEADER_BYTES;
    while let Some(frame) = bytes.get(offset..)
        && let Some((header, rest)) = frame.split_first_chunk::<FRAME_HEADER_BYTES>()
    {
        let [frame_type, _, _, _, last_field @ ..] = *header;
        let length_or_checksum = u32::from_le_bytes(last_field);
        match frame_type {
            ENTRY_FRAME | INDEX_FRAME => {
                let Some(payload) = rest.get(..length_or_checksum as usize) else {
                    break;
                };
                if frame_type == ENTRY_FRAME {
                    pending.push(payload);
                }
                offset += FRAME_HEADER_BYTES + payload.len().next_multiple_of(ALIGNMENT_BYTES);
            }
            COMMIT_FRAME => {
                let is_intact = crc32c::crc32c(&bytes[write_start..offset]) == length_or_checksum;
                if !is_intact {
                    // A crash may have interrupted this write (a torn write). That is no error
                    // unless an intact write follows.
                    first_damaged = first_damaged.or(Some(write_start));
                } else if let Some(damaged) = first_damaged {
                    // A write begins only after the previous write is on disk. So the damaged write
                    // was not torn, but was corrupted later.
                    return Err(SegmentError::Checksum(damaged));
                } else {
                    committed.append(&mut pending);
                }
                pending.clear();
                offset += FRAME_HEADER_BYTES;
                write_start = offset;
            }
            _ => break,
        }
    }

    // The frames end at the zeros with which the file was created, at the remains of a torn write,
    // or at a corrupted frame header. Only the last of these can have an intact write after it.
    let damaged = first_damaged.unwrap_or(write_start);
    // A corrupted length may have skipped writes, so search from the start of the damaged write.
    // A corrupted commit frame is not found by that search, so also search from the frame's end.
    for start in [damaged, offset + FRAME_HEADER_BYTES] {
        if bytes.get(start..).is_some_and(contains_intact_write) {
            return Err(SegmentError::Checksum(damaged));
        }
    }
    Ok(committed)
}

/// Searches for an intact write without relying on the lengths of frames. The write must begin at
/// the start of `bytes` or after a commit frame.
fn contains_intact_write(bytes: &[u8]) -> bool {
    let (words, _) = bytes.as_chunks::<ALIGNMENT_BYTES>();
    let mut write_start = 0;
    for (position, word) in words.iter().enumerate() {
        let [COMMIT_FRAME, 0, 0, 0, checksum @ ..] = *word else {
            continue;
        };
        let write = words[write_start..position].as_flattened();
        // The checksum of no bytes is 0, so the 64-bit integer 3 looks like an empty write.
        if !write.is_empty() && crc32c::crc32c(write) == u32::from_le_bytes(checksum) {
            return true;
        }
        write_start = position + 1;
    }
    false
}

/// Decodes an entry, except for the time at its end.
fn decode_entry(mut payload: &[u8]) -> Option<LogEntry<'_>> {
    Some(LogEntry {
        index: decode_varint(&mut payload).ok()?,
        term: decode_varint(&mut payload).ok()?,
        entry_type: u8::try_from(decode_varint(&mut payload).ok()?).ok()?,
        data: take_blob(&mut payload)?,
        extensions: take_blob(&mut payload)?,
    })
}

/// Removes a varint length and that many bytes from the start of `bytes`. Returns the bytes after
/// the length.
fn take_blob<'a>(bytes: &mut &'a [u8]) -> Option<Blob<'a>> {
    let length = usize::try_from(decode_varint(bytes).ok()?).ok()?;
    let (blob, rest) = bytes.split_at_checked(length)?;
    *bytes = rest;
    Some(Blob(blob.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The size of a write in `file`: a frame header, a padded payload and a commit frame.
    const WRITE_BYTES: usize = 24;

    /// Describes a segment whose file begins at index 10. A `max_index` of 0 means unsealed.
    fn segment(min_index: u64, max_index: u64) -> Segment {
        Segment { id: 7, base_index: 10, min_index, max_index, codec: CODEC }
    }

    /// Returns a file with one write for each of `indexes`.
    fn file(indexes: &[u8]) -> Vec<u8> {
        let mut bytes = segment(10, 0).header();
        let mut write_start = 0;
        for &index in indexes {
            // The frame header announces a payload of 6 bytes.
            bytes.extend([ENTRY_FRAME, 0, 0, 0, 6, 0, 0, 0]);
            // The index, term 2, a command, one byte of data, no extensions, and padding.
            bytes.extend([index, 2, 0, 1, b'x', 0, 0, 0]);
            let checksum = crc32c::crc32c(&bytes[write_start..]);
            bytes.extend([COMMIT_FRAME, 0, 0, 0]);
            bytes.extend(checksum.to_le_bytes());
            write_start = bytes.len();
        }
        bytes
    }

    fn indexes(segment: &Segment, bytes: &[u8]) -> Result<Vec<u64>, SegmentError> {
        let entries = segment.entries(bytes)?;
        Ok(entries.iter().map(|entry| entry.index).collect())
    }

    #[test]
    fn discarded_entries_do_not_count() {
        let bytes = file(&[10, 11, 12, 13]);
        assert_eq!(indexes(&segment(10, 0), &bytes), Ok(vec![10, 11, 12, 13]));
        assert_eq!(indexes(&segment(11, 12), &bytes), Ok(vec![11, 12]));
    }

    #[test]
    fn cut_is_a_torn_write_unless_the_segment_is_sealed() {
        let bytes = file(&[10, 11, 12]);
        for length in 0..bytes.len() {
            let whole = length.saturating_sub(HEADER_BYTES) / WRITE_BYTES;
            let missing = 10 + whole as u64;
            let cut = &bytes[..length];
            assert_eq!(indexes(&segment(10, 0), cut), Ok((10..missing).collect()));
            let error = SegmentError::Incomplete { missing, last: 12 };
            assert_eq!(indexes(&segment(10, 12), cut), Err(error));
        }
    }

    #[test]
    fn only_the_last_write_may_have_a_wrong_checksum() {
        let damage = |write: usize| {
            let mut bytes = file(&[10, 11, 12]);
            // Byte 12 of a write is the entry's data.
            bytes[HEADER_BYTES + write * WRITE_BYTES + 12] ^= 1;
            indexes(&segment(10, 0), &bytes)
        };
        // The error has the offset of the write. The first write includes the segment's header.
        assert_eq!(damage(0), Err(SegmentError::Checksum(0)));
        assert_eq!(damage(1), Err(SegmentError::Checksum(HEADER_BYTES + WRITE_BYTES)));
        assert_eq!(damage(2), Ok(vec![10, 11]));
    }

    #[test]
    fn no_changed_byte_before_the_last_write_silently_drops_entries() {
        let mut intact = file(&[10, 11, 12]);
        let last_write = intact.len() - WRITE_BYTES;
        // With the zeros of a preallocated file, a wrong length can point beyond the last write.
        intact.resize(512, 0);
        for position in 0..last_write {
            for value in 0..=u8::MAX {
                let mut bytes = intact.clone();
                bytes[position] = value;
                if let Ok(indexes) = indexes(&segment(10, 0), &bytes) {
                    assert_eq!(indexes, [10, 11, 12], "byte {position} is {value}");
                }
            }
        }
    }

    #[test]
    fn zeroed_range_is_an_error_if_an_intact_write_follows() {
        let second_write = HEADER_BYTES + WRITE_BYTES;
        let mut bytes = file(&[10, 11, 12, 13]);
        bytes[second_write..][..WRITE_BYTES + FRAME_HEADER_BYTES].fill(0);
        assert_eq!(indexes(&segment(10, 0), &bytes), Err(SegmentError::Checksum(second_write)));
    }

    #[test]
    fn last_write_may_lack_any_of_its_parts() {
        let intact = file(&[10, 11, 12]);
        let last_write = intact.len() - WRITE_BYTES;
        for position in (last_write..intact.len()).step_by(ALIGNMENT_BYTES) {
            let mut bytes = intact.clone();
            bytes[position..][..ALIGNMENT_BYTES].fill(0);
            assert_eq!(indexes(&segment(10, 0), &bytes), Ok(vec![10, 11]));
        }
    }

    #[test]
    fn payload_of_a_torn_write_may_look_like_commit_frames() {
        let mut bytes = file(&[10]);
        // The frame header has not reached the disk, but the payload has.
        bytes.extend([0; FRAME_HEADER_BYTES]);
        bytes.extend(u64::from(COMMIT_FRAME).to_le_bytes().repeat(2));
        assert_eq!(indexes(&segment(10, 0), &bytes), Ok(vec![10]));
    }

    #[test]
    fn no_changed_byte_of_a_sealed_segment_changes_an_entry() {
        let intact = file(&[10, 11, 12]);
        let sealed = segment(10, 12);
        for position in 0..intact.len() {
            for value in [0, 1, 2, 3, 0xff] {
                let mut bytes = intact.clone();
                bytes[position] = value;
                if let Ok(entries) = sealed.entries(&bytes) {
                    assert_eq!(entries, sealed.entries(&intact).unwrap());
                }
            }
        }
    }

    #[test]
    fn file_must_be_the_one_that_is_listed() {
        let mut other = segment(10, 0);
        assert_eq!(indexes(&other, &file(&[10, 12])), Err(SegmentError::Entry(11)));
        other.id = 8;
        assert_eq!(indexes(&other, &file(&[10])), Err(SegmentError::Header));
        other.codec = 2;
        assert_eq!(indexes(&other, &file(&[10])), Err(SegmentError::Codec(2)));
    }

    #[test]
    fn entry_cannot_announce_more_than_it_has() {
        // The index, the term, the type, and then a length of 2^35 - 1 without any data.
        assert_eq!(decode_entry(&[10, 2, 0, 0xff, 0xff, 0xff, 0xff, 0x7f]), None);
    }
}
