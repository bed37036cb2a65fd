//! Writes the SERVFAIL for a query that the slow path rejects or cannot answer in time.

use crate::handler::Action;
use crate::wire::edns::EdeCode;
use crate::wire::encode::Rcode;
use crate::wire::flags::{
    CHECKING_DISABLED, OPCODE_MASK, RECURSION_AVAILABLE, RECURSION_DESIRED, RESPONSE,
};
use crate::wire::name::MAX_LABEL_BYTES;
use crate::wire::question::{HEADER_BYTES, QUESTION_TAIL_BYTES};

/// Size of an OPT record whose only option is an extended error without text.
pub(super) const ERROR_OPT_BYTES: usize = 17;

/// Overwrites the query or unfinished answer in `buffer[..length]` with SERVFAIL and an extended
/// error, and returns the new length.
pub(super) fn write_servfail(
    buffer: &mut [u8],
    length: usize,
    action: Action,
    code: EdeCode,
) -> usize {
    let query = buffer.get(..length).unwrap_or_default();
    let question_end = find_question_end(query);
    let has_edns = match action {
        Action::Alias { has_edns, .. } => has_edns,
        _ => question_end.is_some_and(|end| has_opt(query, end)),
    };

    let [_, _, flags_high, flags_low, after_flags @ ..] = buffer else {
        return 0;
    };
    // A forwarded query implies that the client may recurse; an unfinished answer already has the
    // right RA bit.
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
    // The record has the root name, type 41, a size of 1,232 bytes, no flags, and one option: the
    // extended error (15) with its two-byte code (RFC 6891 §6.1.2, RFC 8914 §2).
    [0, 0, 41, 0x04, 0xd0, 0, 0, 0, 0, 0, 6, 0, 15, 0, 2, code0, code1]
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
        // A longer length byte is a compression pointer or reserved, and neither belongs in a
        // question.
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

/// Returns whether the only record after the question is an OPT record.
fn has_opt(query: &[u8], question_end: usize) -> bool {
    let record_counts = query.get(6..HEADER_BYTES);
    let name_and_type = query.get(question_end..question_end + 3);
    // No answer or authority records, and one additional record with the root name and type 41.
    record_counts == Some(&[0, 0, 0, 0, 0, 1]) && name_and_type == Some(&[0, 0, 41])
}
