//! The EDNS padding option (RFC 7830), which hides the length of messages on encrypted connections.

use super::question::{HEADER_BYTES, TYPE_OPT};
use super::scan::{read_u16, skip_name};

/// Option code of padding (RFC 7830 §3).
const OPTION_PADDING: u16 = 12;
/// Answers are padded to a multiple of this size (RFC 8467 §4.1).
const BLOCK_BYTES: usize = 468;
/// Size of an option's code and length.
const OPTION_HEADER_BYTES: usize = 4;

/// Returns whether `message` ends with an OPT record that has the padding option.
pub(crate) fn is_padded(message: &[u8]) -> bool {
    let Some(mut offset) = final_opt_data(message) else {
        return false;
    };
    while let (Some(code), Some(length)) =
        (read_u16(message, offset), read_u16(message, offset + 2))
    {
        if code == usize::from(OPTION_PADDING) {
            return true;
        }
        offset += OPTION_HEADER_BYTES + length;
    }
    false
}

/// Returns a padded copy of `answer`. Returns `None` if the answer is padded already, would become
/// too long, or does not end with an OPT record. The last case includes signed answers, which must
/// not be changed.
pub(crate) fn pad(answer: &[u8]) -> Option<Vec<u8>> {
    let data = final_opt_data(answer).filter(|_| !is_padded(answer))?;
    let unpadded = answer.len() + OPTION_HEADER_BYTES;
    let total = unpadded.next_multiple_of(BLOCK_BYTES);
    u16::try_from(total).ok()?;
    let mut padded = answer.to_vec();
    padded.extend(OPTION_PADDING.to_be_bytes());
    padded.extend(u16::try_from(total - unpadded).ok()?.to_be_bytes());
    padded.resize(total, 0);
    // The RDLENGTH field directly precedes the data.
    let data_length = u16::try_from(total - data).ok()?.to_be_bytes();
    padded.get_mut(data - 2..data)?.copy_from_slice(&data_length);
    Some(padded)
}

/// Returns the offset of the last record's data, if that record is an OPT record and ends the
/// message.
fn final_opt_data(message: &[u8]) -> Option<usize> {
    // The header ends with the number of entries in each section (RFC 1035 §4.1.1).
    let [questions, answers, authorities, additional] =
        [4, 6, 8, 10].map(|at| read_u16(message, at));
    let mut offset = HEADER_BYTES;
    for _ in 0..questions? {
        // The name is followed by the type and the class.
        offset = skip_name(message, offset)? + 4;
    }
    let mut opt_data = None;
    for _ in 0..answers? + authorities? + additional? {
        // The name is followed by the type, the class, four bytes of TTL, and RDLENGTH.
        let fields = skip_name(message, offset)?;
        let data = fields + 10;
        opt_data = (read_u16(message, fields)? == usize::from(TYPE_OPT)).then_some(data);
        offset = data + read_u16(message, fields + 8)?;
    }
    opt_data.filter(|_| offset == message.len())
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

    proptest! {
        #[test]
        fn damaged_message_is_padded_correctly_or_not_at_all(at in 0..79_usize, byte: u8) {
            let mut damaged = message(2, true);
            damaged[at] = byte;
            prop_assert!(pad(&damaged).is_none_or(|it| it.len() == BLOCK_BYTES));
        }
    }
}
