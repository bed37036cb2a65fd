//! Writes the SERVFAIL for a query that the slow path rejects or cannot answer in time.

use crate::handler::Action;
use crate::wire::edns::{EdeCode, OPTION_EXTENDED_ERROR};
use crate::wire::encode::Rcode;
use crate::wire::flags::{
    CHECKING_DISABLED, OPCODE_MASK, RECURSION_AVAILABLE, RECURSION_DESIRED, RESPONSE,
};
use crate::wire::name::MAX_LABEL_BYTES;
use crate::wire::question::{HEADER_BYTES, QUESTION_TAIL_BYTES, TYPE_OPT};
use crate::wire::scan::{SectionCounts, read_u16, record_end, skip_name};

/// Size of an OPT record whose only option is an extended error without text.
pub(super) const ERROR_OPT_BYTES: usize = 17;
/// The UDP payload size that the OPT record of a SERVFAIL advertises.
const EDNS_BYTES: u16 = 1_232;

/// Overwrites the message in `buffer[..length]` with SERVFAIL and an extended error, and returns
/// the new length. For [`Action::Alias`] the message is an unfinished answer, which ends in a
/// CNAME. For every other `action` it is the query.
pub(super) fn write_servfail(
    buffer: &mut [u8],
    length: usize,
    action: Action,
    code: EdeCode,
) -> usize {
    let message = buffer.get(..length).unwrap_or_default();
    let question_end = find_question_end(message);
    let has_edns = match action {
        Action::Alias { has_edns, .. } => has_edns,
        _ => question_end.is_some_and(|end| find_opt(message, end).is_some()),
    };

    let [_, _, flags_high, flags_low, after_flags @ ..] = buffer else {
        return 0;
    };
    // A query is forwarded only if the client may use recursion. The unfinished answer of
    // `Action::Alias` already has the right RA bit.
    let recursion_available = match action {
        Action::Forward => RECURSION_AVAILABLE,
        Action::Alias { .. } => *flags_low & RECURSION_AVAILABLE,
        _ => 0,
    };
    // Echo the opcode, RD and CD (RFC 1035 §4.1.1).
    *flags_high = RESPONSE | (*flags_high & (OPCODE_MASK | RECURSION_DESIRED));
    *flags_low = recursion_available | (*flags_low & CHECKING_DISABLED) | Rcode::ServFail as u8;
    // The question, answer, authority and additional counts, two bytes each.
    let counts = [0, u8::from(question_end.is_some()), 0, 0, 0, 0, 0, u8::from(has_edns)];
    for (target, byte) in after_flags.iter_mut().zip(counts) {
        *target = byte;
    }

    // Without a valid question, only the header is sent.
    let end = question_end.unwrap_or(HEADER_BYTES);
    if has_edns && let Some(opt) = buffer.get_mut(end..end + ERROR_OPT_BYTES) {
        opt.copy_from_slice(&error_opt(code));
        return end + ERROR_OPT_BYTES;
    }
    end
}

/// Encodes an OPT record with the extended error `code`.
fn error_opt(code: EdeCode) -> [u8; ERROR_OPT_BYTES] {
    let [code0, code1] = (code as u16).to_be_bytes();
    let [type0, type1] = TYPE_OPT.to_be_bytes();
    let [size0, size1] = EDNS_BYTES.to_be_bytes();
    let [option0, option1] = OPTION_EXTENDED_ERROR.to_be_bytes();
    // The fields are those of RFC 6891 §6.1.2 and RFC 8914 §2.
    [
        0, // the owner, which is the root
        type0, type1, // the type
        size0, size1, // the UDP payload size
        0, 0, 0, 0, // the extended RCODE, the version and the flags
        0, 6, // the length of the RDATA, which is one option
        option0, option1, // the option's code
        0, 2, // the option's length
        code0, code1, // the option's data
    ]
}

/// Returns the offset at which the single question ends, or `None` if the query is malformed.
fn find_question_end(query: &[u8]) -> Option<usize> {
    // Bytes 4 and 5 are the question count.
    if query.get(4..6)? != [0, 1] {
        return None;
    }

    let mut offset = HEADER_BYTES;
    loop {
        let label_length = usize::from(*query.get(offset)?);
        // A higher value starts a compression pointer or a reserved label type, and neither belongs
        // in a question.
        if label_length > MAX_LABEL_BYTES {
            return None;
        }
        offset += 1 + label_length;
        if label_length == 0 {
            break;
        }
    }

    let end = offset + QUESTION_TAIL_BYTES;
    (end <= query.len()).then_some(end)
}

/// Returns the offset of the OPT record, if the query has one. A query may also have a TSIG record,
/// and for IXFR an SOA record.
fn find_opt(query: &[u8], question_end: usize) -> Option<usize> {
    let mut offset = question_end;
    for _ in 0..SectionCounts::read(query)?.records() {
        let fields_start = skip_name(query, offset)?;
        if read_u16(query, fields_start)? == usize::from(TYPE_OPT) {
            return Some(offset);
        }
        offset = record_end(query, fields_start)?;
    }
    None
}

#[cfg(test)]
mod tests {
    use hickory_proto::op::ResponseCode;

    use super::{Action, ERROR_OPT_BYTES, EdeCode, write_servfail};
    use crate::tests::fixture::{Answer, new_query};

    // Each record has an owner, a type, a class, a TTL, and the length of its data. The data of
    // the SOA and TSIG records is a placeholder.
    const OPT: &[u8] = b"\0\0\x29\x04\xd0\0\0\0\0\0\0";
    const SOA: &[u8] = b"\xc0\x0c\0\x06\0\x01\0\0\0\0\0\x02\0\0";
    const TSIG: &[u8] = b"\x03key\0\0\xfa\0\xff\0\0\0\0\0\x02\0\0";

    /// Returns the SERVFAIL for a query with these authority and additional records.
    fn servfail(authority: &[&[u8]], additional: &[&[u8]]) -> Answer {
        let mut buffer = new_query("consul", "IXFR").without_edns().encode();
        // The low bytes of the authority and additional counts in the header.
        buffer[9] = u8::try_from(authority.len()).unwrap();
        buffer[11] = u8::try_from(additional.len()).unwrap();
        buffer.extend(authority.concat());
        buffer.extend(additional.concat());

        let query_length = buffer.len();
        buffer.resize(query_length + ERROR_OPT_BYTES, 0);
        let length = write_servfail(&mut buffer, query_length, Action::SlowPath, EdeCode::NotReady);
        let answer = Answer::decode(&buffer[..length]);
        assert_eq!(answer.rcode(), ResponseCode::ServFail);
        answer
    }

    #[test]
    fn query_with_opt_gets_the_extended_error_whatever_else_it_has() {
        // The extended error 14 is Not Ready.
        let not_ready = [(14, String::new())];
        assert_eq!(servfail(&[], &[OPT]).errors(), not_ready);
        assert_eq!(servfail(&[], &[OPT, TSIG]).errors(), not_ready);
        assert_eq!(servfail(&[SOA], &[OPT, TSIG]).errors(), not_ready);
    }

    #[test]
    fn query_without_opt_gets_no_opt() {
        assert!(servfail(&[], &[]).message.edns.is_none());
        assert!(servfail(&[SOA], &[TSIG]).message.edns.is_none());
    }
}
