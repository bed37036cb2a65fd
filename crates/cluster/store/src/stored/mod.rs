//! The stored encoding of commands, used in the log and between servers.
//!
//! A frame is `{format u16, kind u16, length u32, body, crc32c u32}`, little endian. The body holds
//! the request ID and then the operations, each with its own kind and length. A kind is the number
//! that identifies a type of operation, and the frame has the highest kind in its body. `codec`
//! defines how values are encoded and `model` lists the fields of each type. Snapshots use these
//! two modules as well.
//!
//! **Invariant**: equal commands encode to equal bytes on every server.
//!
//! **Invariant**: fields are only appended and numbers are never reused. Older data decodes with
//! defaults for its missing fields. Data from a later release fails with [`StoredError::Newer`] and
//! is never partly read.
//!
//! **Invariant**: nothing is allocated based on a declared length alone, and no input causes a
//! panic.

mod codec;
mod error;
mod model;

use bytes::Bytes;

use herald_types::Timestamp;

use super::{Command, LATEST_KIND, Operation};

pub(super) use codec::stored_as;
pub use codec::{Decoder, Encoder, Record, Stored, numbered, record};
pub use error::StoredError;

/// The version of the command frame.
const FORMAT: u16 = 1;
/// Offset of the kind in the header.
const KIND_OFFSET: usize = 2;
/// Offset of the length in the header.
const LENGTH_OFFSET: usize = 4;
/// Size of the header: format, kind and length.
const HEADER_BYTES: usize = 8;
/// Size of the checksum after the body.
const CHECKSUM_BYTES: usize = 4;
/// Size of the request ID at the start of the body.
const REQUEST_ID_BYTES: usize = size_of::<u128>();

/// The content of a frame that has been verified.
struct Frame<'a> {
    /// The highest kind among the operations in the body.
    kind: u16,
    body: &'a [u8],
}

/// Encodes a command.
///
/// # Panics
/// If the command exceeds 4 GiB, which the limits on requests rule out.
pub fn encode(command: &Command) -> Bytes {
    frame(command.kind(), |out| {
        out.raw(&command.request.to_le_bytes());
        for operation in &command.operations {
            operation.encode(out);
        }
    })
}

/// Inserts `time` before the operations of an encoded command, if the command's kind is one that
/// the store's change history records.
///
/// The operations are not decoded. Input that is not a valid command is returned unchanged.
pub fn stamp(command: Bytes, time: Timestamp) -> Bytes {
    let Ok(Frame { kind, body }) = parse_frame(&command) else {
        return command;
    };
    if !Operation::is_recorded(kind) {
        return command;
    }
    let Some((request, operations)) = body.split_at_checked(REQUEST_ID_BYTES) else {
        return command;
    };

    let time = Operation::Time(time);
    // The header must name the highest kind, which may now be that of the timestamp.
    frame(kind.max(time.kind()), |out| {
        out.raw(request);
        time.encode(out);
        out.raw(operations);
    })
}

/// Builds a frame around the body that `fill` writes.
fn frame(kind: u16, fill: impl FnOnce(&mut Encoder)) -> Bytes {
    let mut out = Encoder::default();
    out.raw(&FORMAT.to_le_bytes());
    out.raw(&kind.to_le_bytes());
    // A placeholder for the length, which is only known once the body is written.
    out.raw(&[0; 4]);
    fill(&mut out);

    let mut bytes = out.into_bytes();
    let body_len = bytes.len() - HEADER_BYTES;
    let length = u32::try_from(body_len).expect("request limits keep commands far below 4 GiB");
    if let Some(length_field) = bytes.get_mut(LENGTH_OFFSET..HEADER_BYTES) {
        length_field.copy_from_slice(&length.to_le_bytes());
    }

    let checksum = crc32c::crc32c(&bytes);
    bytes.extend_from_slice(&checksum.to_le_bytes());
    bytes.into()
}

/// Decodes a command.
///
/// # Errors
/// [`StoredError`].
pub fn decode(bytes: &[u8]) -> Result<Command, StoredError> {
    let Frame { kind, body } = parse_frame(bytes)?;
    let mut from = Decoder::new(body, HEADER_BYTES);
    let request = u128::decode(&mut from)?;
    let mut operations = Vec::new();
    while !from.is_empty() {
        operations.push(Operation::decode(&mut from)?);
    }

    let command = Command { request, operations };
    if command.kind() != kind {
        let what = "the frame's kind does not match its operations";
        return Err(StoredError::Malformed { what, at: KIND_OFFSET });
    }
    Ok(command)
}

/// Checks that the input is an intact frame, even if a later release wrote it. The body is not
/// decoded, which avoids the time and allocations of [`decode`].
///
/// # Errors
/// [`StoredError`], but never [`StoredError::Newer`].
pub fn verify(bytes: &[u8]) -> Result<(), StoredError> {
    match parse_frame(bytes) {
        Ok(_) | Err(StoredError::Newer { .. }) => Ok(()),
        Err(error) => Err(error),
    }
}

/// Verifies a frame's length, checksum, format and kind.
fn parse_frame(bytes: &[u8]) -> Result<Frame<'_>, StoredError> {
    let mut from = Decoder::new(bytes, 0);
    let format = u16::from_le_bytes(from.array()?);
    let kind = u16::from_le_bytes(from.array()?);
    let length = u32::from_le_bytes(from.array()?);
    let body_len = usize::try_from(length).unwrap_or(usize::MAX);
    if body_len.checked_add(HEADER_BYTES + CHECKSUM_BYTES) != Some(bytes.len()) {
        let what = "the declared length does not match the input";
        return Err(StoredError::Malformed { what, at: LENGTH_OFFSET });
    }

    let header = bytes.get(..HEADER_BYTES).unwrap_or_default();
    let body = from.bytes(body_len)?;
    let expected = u32::from_le_bytes(from.array()?);
    let found = crc32c::crc32c_append(crc32c::crc32c(header), body);
    if found != expected {
        return Err(StoredError::Checksum { expected, found });
    }

    if format == 0 {
        let what = "format 0 is invalid";
        return Err(StoredError::Malformed { what, at: 0 });
    }
    // An unknown format or kind means that a later release wrote the command. Check for those after
    // the checksum, so that damage is not mistaken for a later release.
    ensure_known("format of a command", format, FORMAT)?;
    ensure_known("kind of a command", kind, LATEST_KIND)?;
    Ok(Frame { kind, body })
}

/// Fails if `number` is above `newest`, the highest that this release knows.
fn ensure_known(what: &'static str, number: u16, newest: u16) -> Result<(), StoredError> {
    if number > newest {
        return Err(StoredError::newer(what, number));
    }
    Ok(())
}

/// Encoded as the kind followed by a record.
impl Stored for Operation {
    fn encode(&self, out: &mut Encoder) {
        self.kind().encode(out);
        out.record(|fields| self.encode_fields(fields));
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, StoredError> {
        let kind = u16::decode(from)?;
        ensure_known("kind of an operation", kind, LATEST_KIND)?;
        from.record("bytes after the last field of an operation", |fields| {
            Self::decode_fields(kind, fields)
        })
    }
}
