//! An answer's buffer and size limit. `compress` writes names into it, and `encode` writes records.

use super::edns::Edns;
use super::question::HEADER_BYTES;
use crate::config::settings::{Settings, Zone};

/// Why a record was not written. No part of it remains in the message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriteError {
    /// The record would make the message larger than the client accepts.
    Full,
    /// The record contains a name longer than 255 bytes, which no message can carry.
    Unencodable,
}

/// Sections after the question.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Section {
    /// Answer.
    Answer,
    /// Authority.
    Authority,
    /// Additional.
    Additional,
}

/// The offsets at which the message already has the suffixes that herald's generated names share.
/// Compression pointers refer to these offsets.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SuffixTable {
    /// `<zone>`.
    pub(crate) zone: Option<u16>,
    /// `<datacenter>.<zone>`.
    pub(crate) datacenter: Option<u16>,
    /// `node.<datacenter>.<zone>`.
    pub(crate) node: Option<u16>,
    /// `service.<datacenter>.<zone>`.
    pub(crate) service: Option<u16>,
}

/// A saved position to rewind to.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Mark {
    offset: usize,
    suffixes: SuffixTable,
    counts: [u16; 3],
}

/// An answer being written.
#[derive(Debug)]
pub(crate) struct Message<'b> {
    pub(crate) buffer: &'b mut [u8],
    pub(crate) settings: &'b Settings,
    /// The zone, such as `consul.`, that ends the names that herald generates for nodes and
    /// services.
    pub(crate) zone: &'b Zone,
    /// Offset of the next byte to write.
    pub(crate) offset: usize,
    /// Records must end by this offset, so that the OPT record always fits.
    pub(crate) end: usize,
    pub(crate) suffixes: SuffixTable,
    /// Number of records in the answer, authority and additional sections.
    pub(crate) counts: [u16; 3],
    /// 1, or 0 if the answer does not echo a question.
    pub(crate) question_count: u16,
}

impl<'b> Message<'b> {
    /// Starts an answer to the query whose question ends at `question_end`. If that is the end of
    /// the header, the answer has no question. The answer may be at most `max_bytes` long,
    /// including the OPT record. Generated names are placed under `zone`.
    pub(crate) fn new(
        buffer: &'b mut [u8],
        settings: &'b Settings,
        zone: &'b Zone,
        question_end: usize,
        max_bytes: usize,
        edns: Option<&Edns>,
    ) -> Self {
        let reserved = edns.map_or(0, Edns::encoded_len);
        Self {
            end: max_bytes.min(buffer.len()).saturating_sub(reserved),
            buffer,
            settings,
            zone,
            offset: question_end,
            suffixes: SuffixTable::default(),
            counts: [0; 3],
            question_count: u16::from(question_end > HEADER_BYTES),
        }
    }

    /// Returns the number of records in the answer section.
    #[inline]
    pub(crate) fn answer_count(&self) -> usize {
        let [answers, ..] = self.counts;
        answers.into()
    }

    /// Returns the number of bytes still available for records.
    #[inline]
    pub(crate) fn remaining(&self) -> usize {
        self.end.saturating_sub(self.offset)
    }

    /// Saves the current position.
    #[inline]
    pub(crate) fn mark(&self) -> Mark {
        Mark { offset: self.offset, suffixes: self.suffixes, counts: self.counts }
    }

    /// Discards everything written since `mark`.
    pub(crate) fn rewind(&mut self, mark: Mark) {
        self.offset = mark.offset;
        self.suffixes = mark.suffixes;
        self.counts = mark.counts;
    }

    /// Appends `bytes`, or fails with [`WriteError::Full`] if they do not fit.
    #[inline]
    pub(crate) fn put(&mut self, bytes: &[u8]) -> Result<(), WriteError> {
        let end = self.offset + bytes.len();
        if end > self.end {
            return Err(WriteError::Full);
        }
        let target = self.buffer.get_mut(self.offset..end).ok_or(WriteError::Full)?;
        target.copy_from_slice(bytes);
        self.offset = end;
        Ok(())
    }
}
