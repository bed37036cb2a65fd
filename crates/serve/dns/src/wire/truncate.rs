//! Shrinks a finished answer in place, so that it is barely longer than its query.

use std::ops::Range;

use arrayvec::ArrayVec;

use super::compress::QUESTION_POINTER;
use super::edns::EMPTY_OPT_BYTES;
use super::encode::rtype;
use super::flags::{AUTHENTIC_DATA, TRUNCATED};
use super::question::{HEADER_BYTES, QUESTION_TAIL_BYTES, TYPE_OPT};
use super::scan::{
    RECORD_FIELDS_BYTES, SectionCounts, TTL_OFFSET, read_u16, record_end, skip_name,
};

/// The type of a transaction signature (RFC 8945 §4.2).
const TYPE_TSIG: u16 = 250;
/// Size of an AAAA record whose owner name is a compression pointer.
const AAAA_RECORD_BYTES: usize = QUESTION_POINTER.len() + RECORD_FIELDS_BYTES + 16;
/// Maximum size of the records that remain in a truncated answer.
const MAX_RETAINED_BYTES: usize = AAAA_RECORD_BYTES + EMPTY_OPT_BYTES;

/// Sets TC in `answer` and removes all its records, except the first address if the question asks
/// for addresses, and the OPT record without its options. Returns the new length.
///
/// The address stays because some stub resolvers, such as that of musl 1.2.3, never retry over TCP
/// and take an empty answer to mean that the name does not exist.
///
/// Returns `None` and changes nothing if the answer has no question, is malformed or is signed.
pub(crate) fn to_first_address(answer: &mut [u8]) -> Option<usize> {
    let counts = SectionCounts::read(answer)?;
    if counts.questions != 1 {
        return None;
    }
    let name_end = skip_name(answer, HEADER_BYTES)?;
    let query_type = u16::try_from(read_u16(answer, name_end)?).ok()?;
    let question_end = name_end + QUESTION_TAIL_BYTES;

    let retained = RetainedRecords::find(answer, question_end, counts, query_type)?;
    // Assemble the records elsewhere first, because their new position may overlap their old one.
    let records = retained.encode(answer)?;
    let end = question_end + records.len();
    answer.get_mut(question_end..end)?.copy_from_slice(&records);

    let [_, _, flags_high, flags_low, _, _, record_counts @ ..] =
        answer.first_chunk_mut::<HEADER_BYTES>()?;
    *flags_high |= TRUNCATED;
    // AD no longer applies: any signatures are gone, and the address may have a new owner.
    *flags_low &= !AUTHENTIC_DATA;
    let answer_count = u8::from(retained.address.is_some());
    let additional_count = u8::from(retained.opt_fields.is_some());
    // The answer, authority and additional counts, two bytes each.
    *record_counts = [0, answer_count, 0, 0, 0, additional_count];
    Some(end)
}

/// The records of an answer that remain after truncation.
struct RetainedRecords {
    /// The position of the first address record, without its owner name.
    address: Option<Range<usize>>,
    /// The lowest TTL of that address and the answer records before it, in network byte order.
    min_ttl: [u8; 4],
    /// The fixed fields of the OPT record.
    opt_fields: Option<[u8; RECORD_FIELDS_BYTES]>,
}

impl RetainedRecords {
    /// Scans the records after the question. Returns `None` if `answer` is malformed or signed.
    fn find(
        answer: &[u8],
        question_end: usize,
        counts: SectionCounts,
        query_type: u16,
    ) -> Option<Self> {
        let mut retained = Self { address: None, min_ttl: [u8::MAX; 4], opt_fields: None };
        let mut offset = question_end;
        for index in 0..counts.records() {
            let fields_start = skip_name(answer, offset)?;
            let fields: [u8; RECORD_FIELDS_BYTES] = *answer.get(fields_start..)?.first_chunk()?;
            let [type0, type1, _, _, ttl @ .., _, _] = fields;
            offset = record_end(answer, fields_start)?;

            match u16::from_be_bytes([type0, type1]) {
                TYPE_TSIG => return None,
                TYPE_OPT => retained.opt_fields = Some(fields),
                record_type if index < counts.answers && retained.address.is_none() => {
                    // The address replaces the aliases before it, so it must not outlive them.
                    // Big-endian bytes compare like the numbers that they encode.
                    retained.min_ttl = retained.min_ttl.min(ttl);
                    if record_type == query_type && matches!(record_type, rtype::A | rtype::AAAA) {
                        retained.address = Some(fields_start..offset);
                    }
                }
                _ => {}
            }
        }
        Some(retained)
    }

    /// Encodes the records, with the address copied from `answer`.
    fn encode(&self, answer: &[u8]) -> Option<ArrayVec<u8, MAX_RETAINED_BYTES>> {
        let mut records = ArrayVec::new();
        if let Some(range) = self.address.clone() {
            let (type_and_class, from_ttl) = answer.get(range)?.split_at_checked(TTL_OFFSET)?;
            let length_and_data = from_ttl.get(self.min_ttl.len()..)?;
            // The original owner may be the target of an alias that is now gone.
            for part in [&QUESTION_POINTER[..], type_and_class, &self.min_ttl, length_and_data] {
                records.try_extend_from_slice(part).ok()?;
            }
        }
        if let Some([fields @ .., _, _]) = self.opt_fields {
            // The root name, the fields with the extended RCODE and the flags, and an RDLENGTH of 0.
            for part in [&[0][..], &fields, &[0, 0]] {
                records.try_extend_from_slice(part).ok()?;
            }
        }
        Some(records)
    }
}

#[cfg(test)]
mod tests {
    use hickory_proto::op::{Edns, Message, Query, ResponseCode};
    use hickory_proto::rr::rdata::opt::EdnsOption;
    use hickory_proto::rr::rdata::{A, AAAA, CNAME, TXT};
    use hickory_proto::rr::{Name, RData, Record, RecordType};
    use proptest::prelude::*;

    use super::*;

    fn record(owner: &str, ttl: u32, data: RData) -> Record {
        Record::from_rdata(owner.parse().unwrap(), ttl, data)
    }

    fn address(owner: &str, ttl: u32, last: u8) -> Record {
        record(owner, ttl, RData::A(A::new(10, 0, 0, last)))
    }

    /// Builds an answer for `web.example.` with an EDNS option and an additional address.
    fn answer(query_type: RecordType, records: Vec<Record>) -> Message {
        let mut message = Message::query();
        let name: Name = "web.example.".parse().unwrap();
        message.add_query(Query::query(name, query_type));
        message.answers = records;
        message.additionals.push(address("web.example.", 0, 99));
        let options = message.edns.insert(Edns::new()).options_mut();
        // Option 15 is an extended error.
        options.insert(EdnsOption::Unknown(15, vec![0; 40]));
        message
    }

    /// Returns the truncated message, and by how many bytes it is longer than a query with EDNS.
    fn truncate(message: &Message) -> (Message, usize) {
        let mut bytes = message.to_vec().unwrap();
        let length = to_first_address(&mut bytes).unwrap();
        let truncated = Message::from_vec(&bytes[..length]).unwrap();
        assert!(truncated.truncation && truncated.edns.is_some());
        assert!(truncated.authorities.is_empty() && truncated.additionals.is_empty());
        assert_eq!(truncated.queries, message.queries);
        // The query has a header, a question of 17 bytes and an empty OPT record.
        (truncated, length - (12 + 17 + 11))
    }

    #[test]
    fn only_the_first_address_remains() {
        let records = (1..=50).map(|last| address("web.example.", 7, last));
        let (truncated, growth) = truncate(&answer(RecordType::A, records.collect()));
        assert_eq!(truncated.answers, [address("web.example.", 7, 1)]);
        // With a pointer as its owner, an A record takes 16 bytes, and an AAAA record 28.
        assert_eq!((truncated.answers[0].ttl, growth), (7, 16));

        let data = RData::AAAA(AAAA::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1));
        let records = vec![record("web.example.", 7, data); 3];
        let (truncated, growth) = truncate(&answer(RecordType::AAAA, records.clone()));
        assert_eq!((&truncated.answers[..], growth), (&records[..1], 28));
    }

    #[test]
    fn address_behind_an_alias_gets_the_queried_name_and_the_lower_ttl() {
        let alias = RData::CNAME(CNAME("host.test.".parse().unwrap()));
        let records = vec![record("web.example.", 5, alias), address("host.test.", 300, 1)];
        let (truncated, _) = truncate(&answer(RecordType::A, records));
        assert_eq!(truncated.answers, [address("web.example.", 5, 1)]);
        // The comparison of records ignores their TTLs.
        assert_eq!(truncated.answers[0].ttl, 5);
    }

    #[test]
    fn other_answers_lose_all_records_but_not_their_rcode() {
        let text = record("web.example.", 0, RData::TXT(TXT::try_from("x".repeat(200)).unwrap()));
        let mut missing = answer(RecordType::A, Vec::new());
        missing.metadata.response_code = ResponseCode::NXDomain;
        for message in [
            answer(RecordType::TXT, vec![text]),
            answer(RecordType::ANY, vec![address("web.example.", 0, 1)]),
            missing,
        ] {
            let (truncated, growth) = truncate(&message);
            assert_eq!((truncated.response_code, growth), (message.response_code, 0));
        }
    }

    #[test]
    fn signed_answer_is_left_alone() {
        let mut bytes = answer(RecordType::SOA, Vec::new()).to_vec().unwrap();
        // Append an additional record: the root name, the type TSIG, the class ANY, and no data.
        bytes.extend([0, 0, 250, 0, 255, 0, 0, 0, 0, 0, 0]);
        // Byte 11 is the low byte of the additional count.
        bytes[11] += 1;
        assert_eq!(to_first_address(&mut bytes), None);
    }

    proptest! {
        #[test]
        fn damaged_answer_is_shortened_or_unchanged(at: prop::sample::Index, byte: u8) {
            let records = vec![address("web.example.", 0, 1), address("web.example.", 0, 2)];
            let mut bytes = answer(RecordType::A, records).to_vec().unwrap();
            *at.get_mut(&mut bytes) = byte;
            let before = bytes.clone();

            if let Some(length) = to_first_address(&mut bytes) {
                prop_assert!(length <= before.len());
            } else {
                prop_assert_eq!(bytes, before);
            }
        }
    }
}
