//! An answer's buffer and its size limit. `compress` writes names into it, `encode` records.

use super::edns::Edns;
use super::question::HEADER_OCTETS;
use crate::config::settings::{Settings, Zone};

/// Why a record was not written; nothing of it is in the message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unwritten {
    /// It does not fit into what the client accepts.
    Full,
    /// A name in it would be longer than 255 octets: no message can carry it.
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

/// Ends of generated names that are in the message already, by position.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SuffixTable {
    pub(crate) zone: Option<u16>,
    pub(crate) datacenter: Option<u16>,
    pub(crate) node: Option<u16>,
    pub(crate) service: Option<u16>,
}

/// A state to come back to.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Mark {
    at: usize,
    known: SuffixTable,
    counts: [u16; 3],
}

/// An answer being written.
#[derive(Debug)]
pub(crate) struct Message<'b> {
    pub(crate) buffer: &'b mut [u8],
    pub(crate) settings: &'b Settings,
    /// Zone of generated names.
    pub(crate) zone: &'b Zone,
    /// Where the next octet goes.
    pub(crate) at: usize,
    /// Records end here, so that the OPT record always fits.
    pub(crate) end: usize,
    pub(crate) known: SuffixTable,
    pub(crate) counts: [u16; 3],
    pub(crate) question: u16,
}

impl<'b> Message<'b> {
    /// An answer to the query whose question ends at `question_end`, of at most `octets_max` octets
    /// with its OPT record. Generated names are made below `zone`.
    pub(crate) fn new(
        buffer: &'b mut [u8],
        settings: &'b Settings,
        zone: &'b Zone,
        question_end: usize,
        octets_max: usize,
        edns: Option<&Edns>,
    ) -> Self {
        let reserved = edns.map_or(0, Edns::octets);
        Self {
            end: octets_max.min(buffer.len()).saturating_sub(reserved),
            buffer,
            settings,
            zone,
            at: question_end,
            known: SuffixTable::default(),
            counts: [0; 3],
            question: u16::from(question_end > HEADER_OCTETS),
        }
    }

    /// Number of records in the answer section.
    #[inline]
    pub(crate) fn answers(&self) -> usize {
        let [answers, ..] = self.counts;
        answers.into()
    }

    /// Octets that records may still take.
    #[inline]
    pub(crate) fn room(&self) -> usize {
        self.end.saturating_sub(self.at)
    }

    /// The state now.
    #[inline]
    pub(crate) fn mark(&self) -> Mark {
        Mark {
            at: self.at,
            known: self.known,
            counts: self.counts,
        }
    }

    /// Takes back everything after `mark`.
    pub(crate) fn rewind(&mut self, mark: Mark) {
        self.at = mark.at;
        self.known = mark.known;
        self.counts = mark.counts;
    }

    #[inline]
    pub(crate) fn put(&mut self, octets: &[u8]) -> Result<(), Unwritten> {
        let end = self.at + octets.len();
        if end > self.end {
            return Err(Unwritten::Full);
        }
        let place = self.buffer.get_mut(self.at..end).ok_or(Unwritten::Full)?;
        place.copy_from_slice(octets);
        self.at = end;
        Ok(())
    }
}
