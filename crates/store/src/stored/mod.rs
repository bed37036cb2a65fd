//! Commands as octets, as the log and servers carry them.
//!
//! Owns the stored form: `{format u16, kind u16, length u32, body, crc32c u32}`, little endian, and
//! in the body the request id and then the operations, each with its own kind and length. `octets`
//! has the rules by which values are written, `model` the fields of each type; `snapshot` writes
//! with the same two.
//!
//! **Invariant**: equal commands have equal octets, on every server.
//! **Invariant**: fields are only appended and numbers never used again. What is older reads, with
//! defaults for what it lacks; what is newer than this release is [`StoredError::Newer`], never
//! read in part.
//! **Invariant**: nothing is allocated for what octets only announce, and none make it panic.

mod model;
mod octets;

use bytes::Bytes;

use herald_types::Timestamp;

use super::{Command, KIND_NEWEST, Operation};

pub(super) use octets::{Decoder, Encoder, Record, Stored, numbered, record, stored_as};

/// Format of the frame around a command.
const FORMAT: u16 = 1;
/// Octets before the body: format, kind, length.
const HEAD_OCTETS: usize = 8;
/// Octets of the checksum behind the body.
const CHECKSUM_OCTETS: usize = 4;

/// Failure to decode stored octets. Nothing changed; the same octets fail again.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoredError {
    /// The octets are not those that were written.
    #[error("checksum is {found:08x}, {expected:08x} was written: the octets are damaged")]
    Checksum {
        /// What was written.
        expected: u32,
        /// What the octets give.
        found: u32,
    },
    /// A later release wrote it, and this one would understand it in part only.
    #[error("needs a later release of herald: {what} ({number})")]
    Newer {
        /// What this release does not know: a format, a kind, further fields.
        what: &'static str,
        /// Its number, or how many octets there are of it.
        number: u64,
    },
    /// No release writes this.
    #[error("malformed at octet {at}: {what}")]
    Malformed {
        /// What is wrong.
        what: &'static str,
        /// Where, counted from the start.
        at: usize,
    },
}

impl StoredError {
    /// Reports a number that only a later release knows.
    pub(super) fn newer(what: &'static str, number: u16) -> Self {
        let number = number.into();
        Self::Newer { what, number }
    }
}

/// The stored form of a command.
///
/// # Panics
/// The command takes more than 4 GiB, which the bounds on requests rule out.
pub fn encode(command: &Command) -> Bytes {
    frame(command.kind(), |out| {
        out.raw(&command.request.to_le_bytes());
        for operation in &command.operations {
            operation.put(out);
        }
    })
}

/// Puts `time` before the operations of a stored command, if the history records its kind.
///
/// The operations are not decoded. Octets that are no command stay as they are.
pub fn stamp(command: Bytes, time: Timestamp) -> Bytes {
    let opened = open(&command).ok();
    let parts = opened
        .filter(|(kind, _)| Operation::is_recorded(*kind))
        .and_then(|(kind, body)| Some((kind, body.split_at_checked(size_of::<u128>())?)));
    let Some((kind, (request, operations))) = parts else {
        return command;
    };
    let time = Operation::Time(time);
    frame(kind.max(time.kind()), |out| {
        out.raw(request);
        time.put(out);
        out.raw(operations);
    })
}

/// Makes the frame around the body that `fill` writes.
fn frame(kind: u16, fill: impl FnOnce(&mut Encoder)) -> Bytes {
    let mut out = Encoder::default();
    out.raw(&FORMAT.to_le_bytes());
    out.raw(&kind.to_le_bytes());
    out.raw(&[0; 4]);
    fill(&mut out);
    let mut octets = out.into_octets();
    let length = u32::try_from(octets.len() - HEAD_OCTETS);
    let length = length.expect("requests are bounded far below 4 GiB");
    if let Some(place) = octets.get_mut(4..HEAD_OCTETS) {
        place.copy_from_slice(&length.to_le_bytes());
    }
    let checksum = crc32c::crc32c(&octets);
    octets.extend_from_slice(&checksum.to_le_bytes());
    octets.into()
}

/// The command that `octets` are the stored form of.
///
/// # Errors
/// [`StoredError`].
pub fn decode(octets: &[u8]) -> Result<Command, StoredError> {
    let (kind, body) = open(octets)?;
    let mut from = Decoder::new(body, HEAD_OCTETS);
    let request = u128::take(&mut from)?;
    let mut operations = Vec::new();
    while !from.is_empty() {
        operations.push(Operation::take(&mut from)?);
    }
    let command = Command {
        request,
        operations,
    };
    if command.kind() != kind {
        let what = "the kind is not that of the newest operation";
        return Err(StoredError::Malformed { what, at: 2 });
    }
    Ok(command)
}

/// Whether `octets` are a whole frame, of this release or a later one. The body is not read: that
/// takes as long as [`decode`], and costs what it allocates.
///
/// # Errors
/// [`StoredError`], but never [`StoredError::Newer`].
pub fn verify(octets: &[u8]) -> Result<(), StoredError> {
    match open(octets) {
        Ok(_) | Err(StoredError::Newer { .. }) => Ok(()),
        Err(error) => Err(error),
    }
}

/// The kind and the body of a frame whose checksum is right and whose format is known.
fn open(octets: &[u8]) -> Result<(u16, &[u8]), StoredError> {
    let mut head = Decoder::new(octets, 0);
    let [format, kind] = [head.array()?, head.array()?].map(u16::from_le_bytes);
    let length = u32::from_le_bytes(head.array()?);
    let framed = usize::try_from(length).ok();
    let framed = framed.and_then(|length| length.checked_add(HEAD_OCTETS + CHECKSUM_OCTETS));
    if framed != Some(octets.len()) {
        let what = "the length is not that of the octets";
        return Err(StoredError::Malformed { what, at: 4 });
    }
    let body = head.octets(octets.len() - HEAD_OCTETS - CHECKSUM_OCTETS)?;
    let expected = u32::from_le_bytes(head.array()?);
    let found = crc32c::crc32c(octets.get(..HEAD_OCTETS).unwrap_or_default());
    let found = crc32c::crc32c_append(found, body);
    if found != expected {
        return Err(StoredError::Checksum { expected, found });
    }
    if format == 0 {
        let what = "no release writes format 0";
        return Err(StoredError::Malformed { what, at: 0 });
    }
    // Only now: a damaged number shall not pass for a new one.
    known("format of a command", format, FORMAT)?;
    known("kind of a command", kind, KIND_NEWEST)?;
    Ok((kind, body))
}

/// Whether a number is one that this release knows.
pub(super) fn known(what: &'static str, number: u16, newest: u16) -> Result<(), StoredError> {
    if number > newest {
        return Err(StoredError::newer(what, number));
    }
    Ok(())
}

/// The kind, then a record.
impl Stored for Operation {
    fn put(&self, out: &mut Encoder) {
        self.kind().put(out);
        out.record(|fields| self.put_fields(fields));
    }

    fn take(from: &mut Decoder<'_>) -> Result<Self, StoredError> {
        let kind = u16::take(from)?;
        known("kind of an operation", kind, KIND_NEWEST)?;
        from.record("octets after the last field of an operation", |fields| {
            Self::take_fields(kind, fields)
        })
    }
}
