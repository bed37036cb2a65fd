//! An entry of Consul's Raft log, its position, and the decoding of its fields.

use std::str::FromStr;

use serde::Deserialize;

use herald_msgpack::Reader;
use herald_wire::{Blob, Decode, DecodeError, record, response_field};

/// The type of an entry that holds a command.
pub(crate) const COMMAND_ENTRY: u8 = 0;
/// The type of an entry that changes the set of servers.
pub(crate) const CONFIGURATION_ENTRY: u8 = 5;
/// The value of `Suffrage` for a voting server in a Raft configuration.
pub(crate) const VOTER: u8 = 0;

/// Returns a reader without the limits that protect a server from large requests.
pub(crate) fn unlimited(bytes: &[u8]) -> Reader<'_> {
    let mut reader = Reader::new(bytes);
    reader.entry_budget = Some(usize::MAX);
    reader
}

record! {
    /// An entry of the log.
    LogEntry<'a> {
        "Index" index: u64,
        "Term" term: u64,
        "Type" entry_type: u8,
        "Data" data: Blob<'a>,
        "Extensions" extensions: Blob<'a>,
    }
}

/// Decodes one field of a command. A missing field is decoded from nil.
pub(crate) fn field<'a, T: Decode<'a>>(body: &'a [u8], name: &str) -> Result<T, DecodeError> {
    let at_field = response_field(body, name)?;
    T::read(&mut unlimited(at_field.remaining()))
}

/// The end of a log. Among a majority of servers, the one with the highest position has every
/// committed write. The text form is `TERM-INDEX`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct LogPosition {
    /// The term of the last entry.
    pub term: u64,
    /// The index of the last entry.
    pub index: u64,
}

impl std::fmt::Display for LogPosition {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{}-{}", self.term, self.index)
    }
}

impl FromStr for LogPosition {
    type Err = std::num::ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        // Without a hyphen, both parts are empty and fail to parse.
        let (term, index) = text.split_once('-').unwrap_or_default();
        Ok(Self { term: term.parse()?, index: index.parse()? })
    }
}
