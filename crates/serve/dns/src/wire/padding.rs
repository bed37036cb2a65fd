//! The EDNS padding option (RFC 7830), which hides the length of messages on encrypted connections.

use super::edns::OPTION_HEADER_BYTES;
use super::question::{HEADER_BYTES, QUESTION_TAIL_BYTES, TYPE_OPT};
use super::scan::{RECORD_FIELDS_BYTES, SectionCounts, read_u16, record_end, skip_name};

/// Option code of padding (RFC 7830 §3).
const OPTION_PADDING: u16 = 12;
/// Answers are padded to a multiple of this size (RFC 8467 §4.1).
const BLOCK_BYTES: usize = 468;

/// Returns whether `message` ends with an OPT record that has the padding option.
pub(crate) fn is_padded(message: &[u8]) -> bool {
    let Some(mut offset) = final_opt_data(message) else {
        return false;
    };
    // Each option starts with its code and its length, two bytes each.
    while let Some(code) = read_u16(message, offset)
        && let Some(length) = read_u16(message, offset + 2)
    {
        if code == usize::from(OPTION_PADDING) {
            return true;
        }
        offset += OPTION_HEADER_BYTES + length;
    }
    false
}

/// Returns a padded copy of `answer`. Returns `None` if the answer is padded already, would become
/// too long, or does not end with an OPT record. A signed answer, which must not be changed, ends
/// with its TSIG record and so is never padded.
pub(crate) fn pad(answer: &[u8]) -> Option<Vec<u8>> {
    let data_start = final_opt_data(answer)?;
    if is_padded(answer) {
        return None;
    }
    let unpadded_bytes = answer.len() + OPTION_HEADER_BYTES;
    let total_bytes = unpadded_bytes.next_multiple_of(BLOCK_BYTES);
    if total_bytes > usize::from(u16::MAX) {
        return None;
    }

    let padding_length = u16::try_from(total_bytes - unpadded_bytes).ok()?;
    let mut padded = answer.to_vec();
    padded.extend(OPTION_PADDING.to_be_bytes());
    padded.extend(padding_length.to_be_bytes());
    padded.resize(total_bytes, 0);

    // The RDLENGTH field directly precedes the data.
    let data_length = u16::try_from(total_bytes - data_start).ok()?;
    padded.get_mut(data_start - 2..data_start)?.copy_from_slice(&data_length.to_be_bytes());
    Some(padded)
}

/// Returns the offset of the last record's data, if that record is an OPT record and ends the
/// message.
fn final_opt_data(message: &[u8]) -> Option<usize> {
    let counts = SectionCounts::read(message)?;
    let mut offset = HEADER_BYTES;
    for _ in 0..counts.questions {
        offset = skip_name(message, offset)? + QUESTION_TAIL_BYTES;
    }

    let mut last_fields_start = None;
    for _ in 0..counts.records() {
        let fields_start = skip_name(message, offset)?;
        last_fields_start = Some(fields_start);
        offset = record_end(message, fields_start)?;
    }

    let fields_start = last_fields_start?;
    let is_opt = read_u16(message, fields_start)? == usize::from(TYPE_OPT);
    (is_opt && offset == message.len()).then_some(fields_start + RECORD_FIELDS_BYTES)
}

#[cfg(test)]
mod tests {
    use hickory_proto::op::{Edns, Message, Query};
    use hickory_proto::rr::rdata::A;
    use hickory_proto::rr::{Name, RData, Record, RecordType};
    use proptest::prelude::*;

    use super::*;

    /// Builds a message with this many address records, whose names are compressed.
    fn message(records: u8, has_edns: bool) -> Vec<u8> {
        let name: Name = "web.service.consul.".parse().unwrap();
        let mut message = Message::query();
        message.add_query(Query::query(name.clone(), RecordType::A));
        for last in 0..records {
            let address = RData::A(A::new(10, 0, 0, last));
            message.add_answer(Record::from_rdata(name.clone(), 0, address));
        }
        if has_edns {
            message.set_edns(Edns::new());
        }
        message.to_vec().unwrap()
    }

    #[test]
    fn padded_answer_fills_whole_blocks_and_keeps_its_records() {
        for records in 0..100 {
            let answer = message(records, true);
            let padded = pad(&answer).unwrap();
            assert!(!is_padded(&answer) && is_padded(&padded));
            assert_eq!(padded.len() % BLOCK_BYTES, 0);
            assert!(padded.len() - answer.len() < BLOCK_BYTES + OPTION_HEADER_BYTES);
            let decoded = Message::from_vec(&padded).unwrap();
            assert_eq!(decoded.answers.len(), usize::from(records));
            assert_eq!(pad(&padded), None);
        }
    }

    #[test]
    fn answer_without_edns_is_not_padded() {
        assert_eq!(pad(&message(3, false)), None);
    }

    // `message(2, true)` is 79 bytes long, so `at` is any position in it.
    proptest! {
        #[test]
        fn damaged_message_is_padded_correctly_or_not_at_all(at in 0..79_usize, byte: u8) {
            let mut damaged = message(2, true);
            damaged[at] = byte;
            prop_assert!(pad(&damaged).is_none_or(|padded| padded.len() == BLOCK_BYTES));
        }
    }
}
