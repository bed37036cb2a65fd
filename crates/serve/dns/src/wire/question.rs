//! Decodes and validates queries, before any name is looked up.
//!
//! The buffer is modified only if a question lacks its type or class. The missing fields are filled
//! in, so that the answer can echo a complete question.
//!
//! **Invariant**: no input causes a panic, and the work is bounded by the input's length.

use super::edns::Edns;
use super::flags;
use super::name::{MAX_LABEL_BYTES, MAX_NAME_BYTES, Name, POINTER_TAG};
use super::scan::RECORD_FIELDS_BYTES;

/// Size of a message header (RFC 1035 §4.1.1).
pub(crate) const HEADER_BYTES: usize = 12;
/// The type of the pseudo-record that carries EDNS (RFC 6891 §6.1.1).
pub(crate) const TYPE_OPT: u16 = 41;
/// Size of the type and class that follow a question's name.
pub(crate) const QUESTION_TAIL_BYTES: usize = 4;

/// The Internet class.
pub(crate) const CLASS_IN: u16 = 1;
/// Any class (RFC 1035 §3.2.5).
pub(crate) const CLASS_ANY: u16 = 255;

/// The classification of a received packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Packet {
    /// A response, or too short for a header. It is never answered, so that two servers cannot be
    /// tricked into an endless loop.
    Ignored,
    /// A malformed query. If its OPT record could be read, the response still carries one.
    Malformed,
    /// An opcode other than QUERY.
    OtherOpcode,
    /// A header that announces a question, with nothing after it.
    Empty,
    /// A query with one question.
    Query(Query),
}

/// A well-formed query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Query {
    /// The query type.
    pub(crate) qtype: u16,
    /// The query class.
    pub(crate) class: u16,
    /// Where the question ends in the buffer.
    pub(crate) end: usize,
}

/// The larger parts of a decoded query. [`decode`] writes them here instead of returning them,
/// which avoids copies.
#[derive(Clone, Debug, Default)]
pub(crate) struct QuestionBuffers {
    /// The query name, if the packet is a query.
    pub(crate) name: Name,
    /// The OPT record, if one was read, even from a malformed query.
    pub(crate) edns: Option<Edns>,
}

/// Decodes the packet in `buffer[..length]`.
///
/// If the question lacks its type or class, the missing fields are written to `buffer` after
/// `length`. Such a packet is malformed if `buffer` has no space for them.
pub(crate) fn decode(buffer: &mut [u8], length: usize, buffers: &mut QuestionBuffers) -> Packet {
    let QuestionBuffers { name, edns } = buffers;
    *edns = None;
    let Some(header) = buffer.get(..length).and_then(Header::parse) else {
        return Packet::Ignored;
    };
    if header.is_response {
        return Packet::Ignored;
    }
    if !header.is_standard_query {
        salvage_edns(buffer, length, &header, edns);
        return Packet::OtherOpcode;
    }

    let [questions, answers, authority, additional] = header.counts;
    // The answer and authority sections may each have one SOA record, as in NOTIFY and IXFR. The
    // additional section may have an OPT and a TSIG record.
    if questions != 1 || answers > 1 || authority > 1 || additional > 2 {
        salvage_edns(buffer, length, &header, edns);
        return Packet::Malformed;
    }
    if length == HEADER_BYTES {
        return if header.has_records() { Packet::Malformed } else { Packet::Empty };
    }

    let Some(question) = read_question(buffer, length, name) else {
        return Packet::Malformed;
    };
    // If the question ends after the packet, `read_question` has filled in its type or class. Such
    // a packet cannot contain the records that its header announces.
    if question.end > length && header.has_records() {
        return Packet::Malformed;
    }

    let mut records = RecordReader::new(buffer, length, question.end, edns);
    match records.walk(&header) {
        Some(()) => Packet::Query(question),
        None => Packet::Malformed,
    }
}

/// The header fields that decoding depends on.
struct Header {
    is_response: bool,
    /// Whether the opcode is QUERY (0).
    is_standard_query: bool,
    /// The question, answer, authority and additional counts.
    counts: [u16; 4],
}

impl Header {
    fn parse(packet: &[u8]) -> Option<Self> {
        let header = packet.first_chunk::<HEADER_BYTES>()?;
        let [_, _, flags_high, _, q0, q1, an0, an1, ns0, ns1, ar0, ar1] = *header;
        Some(Self {
            is_response: flags_high & flags::RESPONSE != 0,
            is_standard_query: flags_high & flags::OPCODE_MASK == 0,
            counts: [[q0, q1], [an0, an1], [ns0, ns1], [ar0, ar1]].map(u16::from_be_bytes),
        })
    }

    fn has_records(&self) -> bool {
        let [_, answers, authority, additional] = self.counts;
        answers > 0 || authority > 0 || additional > 0
    }
}

/// Reads the question, or returns `None` if it is malformed. A missing type or class is filled in
/// as type 0 and class IN, as Consul does. A compressed name is rejected, since nothing precedes it
/// to point to.
fn read_question(buffer: &mut [u8], length: usize, name: &mut Name) -> Option<Query> {
    let name_length = name.parse(buffer.get(HEADER_BYTES..length)?)?;
    let name_end = HEADER_BYTES + name_length;
    let end = name_end + QUESTION_TAIL_BYTES;

    let [in0, in1] = CLASS_IN.to_be_bytes();
    // The packet may end before the type and the class do.
    let received_end = length.min(end);
    match *buffer.get(name_end..received_end)? {
        // Both fields are present.
        [_, _, _, _] => {}
        // The class is missing.
        [type0, type1] => buffer.get_mut(name_end..end)?.copy_from_slice(&[type0, type1, in0, in1]),
        // Both fields are missing.
        [] => buffer.get_mut(name_end..end)?.copy_from_slice(&[0, 0, in0, in1]),
        // Half a field is malformed.
        _ => return None,
    }

    let [type0, type1, class0, class1] = *buffer.get(name_end..end)?.first_chunk()?;
    Some(Query {
        qtype: u16::from_be_bytes([type0, type1]),
        class: u16::from_be_bytes([class0, class1]),
        end,
    })
}

/// Makes a best effort to read the OPT record of a packet whose header was rejected.
fn salvage_edns(buffer: &[u8], length: usize, header: &Header, edns: &mut Option<Edns>) {
    let [questions, ..] = header.counts;
    let mut records = RecordReader::new(buffer, length, HEADER_BYTES, edns);
    for _ in 0..questions {
        if records.skip_question().is_none() {
            return;
        }
    }
    // An OPT record read before an error is still used.
    let _ = records.walk(header);
}

/// Walks the records after the question to find the OPT record.
struct RecordReader<'a, 'e> {
    packet: &'a [u8],
    offset: usize,
    edns: &'e mut Option<Edns>,
}

struct Record<'a> {
    /// Length of the owner name as written, which is 1 for the root.
    owner_length: usize,
    rtype: u16,
    class: u16,
    ttl: [u8; 4],
    rdata: &'a [u8],
}

impl<'a, 'e> RecordReader<'a, 'e> {
    fn new(buffer: &'a [u8], length: usize, offset: usize, edns: &'e mut Option<Edns>) -> Self {
        Self { packet: buffer.get(..length).unwrap_or_default(), offset, edns }
    }

    /// Reads all records, and stores the OPT record in `edns`. Returns `None` at the first error.
    /// Trailing bytes are ignored.
    #[inline]
    fn walk(&mut self, header: &Header) -> Option<()> {
        let [_, answers, authority, additional] = header.counts;
        for _ in 0..u32::from(answers) + u32::from(authority) {
            let record = self.read_record()?;
            // RFC 6891 §6.1.1: the OPT record "MAY be placed anywhere within the additional data
            // section", and nowhere else.
            if record.rtype == TYPE_OPT {
                return None;
            }
        }
        for _ in 0..additional {
            let record = self.read_record()?;
            if record.rtype != TYPE_OPT {
                continue;
            }
            // RFC 6891 §6.1.1: "If a query message with more than one OPT RR is received, a FORMERR
            // (RCODE=1) MUST be returned." §6.1.2: its owner is the root.
            if record.owner_length != 1 || self.edns.is_some() {
                return None;
            }
            *self.edns = Some(Edns::parse(record.class, record.ttl, record.rdata)?);
        }
        Some(())
    }

    #[inline]
    fn read_record(&mut self) -> Option<Record<'a>> {
        let start = self.offset;
        self.skip_name()?;
        let owner_length = self.offset - start;
        let fields: &[u8; RECORD_FIELDS_BYTES] = self.take(RECORD_FIELDS_BYTES)?.first_chunk()?;
        let [t0, t1, c0, c1, ttl0, ttl1, ttl2, ttl3, l0, l1] = *fields;
        let rdata = self.take(u16::from_be_bytes([l0, l1]).into())?;
        Some(Record {
            owner_length,
            rtype: u16::from_be_bytes([t0, t1]),
            class: u16::from_be_bytes([c0, c1]),
            ttl: [ttl0, ttl1, ttl2, ttl3],
            rdata,
        })
    }

    fn skip_question(&mut self) -> Option<()> {
        self.skip_name()?;
        self.take(QUESTION_TAIL_BYTES)?;
        Some(())
    }

    fn take(&mut self, size: usize) -> Option<&'a [u8]> {
        let end = self.offset.checked_add(size)?;
        let taken = self.packet.get(self.offset..end)?;
        self.offset = end;
        Some(taken)
    }

    /// Skips a name, which must be complete. A pointer ends a sequence of labels, and its target
    /// must lie before the start of that sequence (RFC 1035 §4.1.4: "a prior occurance of the same
    /// name"). This rules out loops.
    fn skip_name(&mut self) -> Option<()> {
        if self.packet.get(self.offset) == Some(&0) {
            self.offset += 1;
            return Some(()); // Fast path for the root, the owner of OPT records.
        }

        let mut position = self.offset;
        // The start of the labels that are being read: the name itself, or a pointer's target.
        let mut segment_start = self.offset;
        let mut name_bytes = 0_usize;
        let mut after_first_pointer = None;
        loop {
            let byte = *self.packet.get(position)?;
            let length = usize::from(byte);
            // The byte's two high bits say what it is: 00 a label's length, 11 the start of a
            // pointer.
            if length <= MAX_LABEL_BYTES {
                name_bytes += 1 + length;
                position += 1 + length;
                if name_bytes > MAX_NAME_BYTES {
                    return None;
                }
                if length == 0 {
                    self.offset = after_first_pointer.unwrap_or(position);
                    return Some(());
                }
            } else if byte & POINTER_TAG == POINTER_TAG {
                let low_byte = *self.packet.get(position + 1)?;
                let target = usize::from(u16::from_be_bytes([byte & !POINTER_TAG, low_byte]));
                if target >= segment_start || target < HEADER_BYTES {
                    return None;
                }
                // Within the record, the name ends after its first pointer. The labels that the
                // pointer leads to are only validated.
                after_first_pointer = after_first_pointer.or(Some(position + 2));
                position = target;
                segment_start = target;
            } else {
                // The high bits 01 and 10 are reserved.
                return None;
            }
        }
    }
}
