//! Writes the SERVFAIL for a query that the slow path rejects or cannot answer in time.

use crate::handler::Action;
use crate::wire::edns::EdeCode;

/// Overwrites the query or unfinished answer in `buffer[..length]` with SERVFAIL and an extended
/// error, and returns the new length.
pub(super) fn write_servfail(
    buffer: &mut [u8],
    length: usize,
    action: Action,
    code: EdeCode,
) -> usize {
    let query = buffer.get(..length).unwrap_or_default();
    let question_end_offset = question_end(query);
    let edns = match action {
        Action::Alias { has_edns, .. } => has_edns,
        _ => question_end_offset.is_some_and(|end| has_opt(query, end)),
    };
    // Without a valid question, only the 12-byte header is sent.
    let end = question_end_offset.unwrap_or(12);
    let [_, _, flags, rcode, counts @ ..] = buffer else {
        return 0;
    };
    // Echo the opcode and RD, and set QR (RFC 1035 §4.1.1).
    *flags = (*flags & 0x79) | 0x80;
    // A forwarded query implies that the client may recurse; an unfinished answer already has the
    // right RA bit.
    let recursion_available = match action {
        Action::Forward => 0x80,
        Action::Alias { .. } => *rcode & 0x80,
        _ => 0,
    };
    // Echo CD, and set the RCODE to 2 (SERVFAIL).
    *rcode = recursion_available | (*rcode & 0x10) | 2;
    let [high, low] = (code as u16).to_be_bytes();
    // The OPT record has the root name, type 41, a size of 1,232 bytes, no flags, and one option:
    // the extended error (15) with its two-byte code (RFC 6891 §6.1.2, RFC 8914 §2).
    let opt: [u8; 17] = [0, 0, 41, 0x04, 0xd0, 0, 0, 0, 0, 0, 6, 0, 15, 0, 2, high, low];
    let questions = u8::from(question_end_offset.is_some());
    // The question, answer, authority and additional counts, two bytes each.
    let header = [0, questions, 0, 0, 0, 0, 0, u8::from(edns)];
    for (byte, value) in counts.iter_mut().zip(header) {
        *byte = value;
    }
    match buffer.get_mut(end..end + opt.len()) {
        Some(space) if edns => {
            space.copy_from_slice(&opt);
            end + opt.len()
        }
        _ => end,
    }
}

/// Returns the offset at which the single question ends, or `None` if the query is malformed.
fn question_end(query: &[u8]) -> Option<usize> {
    // Bytes 4 and 5 are the question count. The question starts after the 12-byte header.
    if query.get(4..6)? != [0, 1] {
        return None;
    }
    let mut offset = 12;
    loop {
        match usize::from(*query.get(offset)?) {
            0 => break,
            label @ 1..=63 => offset += 1 + label,
            // A longer length byte is a compression pointer or reserved, and neither belongs in a
            // question.
            _ => return None,
        }
    }
    // The root label, the type and the class follow.
    let end = offset + 5;
    (end <= query.len()).then_some(end)
}

/// Returns whether the only record after the question is an OPT record.
fn has_opt(query: &[u8], question_end: usize) -> bool {
    let counts = query.get(6..12);
    let record = query.get(question_end..question_end + 3);
    // No answer or authority records, and one additional record with the root name and type 41.
    counts == Some(&[0, 0, 0, 0, 0, 1]) && record == Some(&[0, 0, 41])
}
