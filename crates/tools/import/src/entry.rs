//! An entry of Consul's Raft log, its position, and the decoding of its fields.

use std::str::FromStr;

use serde::Deserialize;

use herald_msgpack::Reader;
use herald_wire::{Blob, Decode, DecodeError, record, response_field};

/// Returns a reader without the limits that protect a server from large requests.
pub(crate) fn unlimited(bytes: &[u8]) -> Reader<'_> {
    let mut reader = Reader::new(bytes);
    reader.entry_budget = Some(usize::MAX);
    reader
}

record! {
    /// An entry of the log. Type 0 is a command, and type 5 a change of the servers.
    LogEntry<'a> {
        "Index" index: u64,
        "Term" term: u64,
        "Type" entry_type: u8,
        "Data" data: Blob<'a>,
        "Extensions" extensions: Blob<'a>,
    }
}

/// Decodes one field of a command.
pub(crate) fn field<'a, T: Decode<'a>>(body: &'a [u8], name: &str) -> Result<T, DecodeError> {
    T::read(&mut unlimited(response_field(body, name)?.remaining()))
}

/// The end of a log. Of a majority of servers, the one with the highest has every committed write.
/// The text form is `TERM-INDEX`.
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
        let (term, index) = text.split_once('-').unwrap_or_default();
        Ok(Self { term: term.parse()?, index: index.parse()? })
    }
}
