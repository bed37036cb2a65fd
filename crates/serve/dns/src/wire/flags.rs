//! The bits in the third and fourth byte of a message header (RFC 1035 §4.1.1, RFC 4035 §3.2).

/// Offset of the byte with QR, OPCODE, AA, TC and RD.
pub(crate) const HIGH_BYTE: usize = 2;
/// QR: the message is a response.
pub(crate) const RESPONSE: u8 = 0x80;
/// The four bits of OPCODE.
pub(crate) const OPCODE_MASK: u8 = 0x78;
/// AA: the server is authoritative for the query name.
pub(crate) const AUTHORITATIVE: u8 = 0x04;
/// TC: records were omitted.
pub(crate) const TRUNCATED: u8 = 0x02;
/// RD: the client asks for recursion.
pub(crate) const RECURSION_DESIRED: u8 = 0x01;

/// Offset of the byte with RA, Z, AD, CD and RCODE.
pub(crate) const LOW_BYTE: usize = 3;
/// RA: the server offers recursion.
pub(crate) const RECURSION_AVAILABLE: u8 = 0x80;
/// AD: the records were validated with DNSSEC.
pub(crate) const AUTHENTIC_DATA: u8 = 0x20;
/// CD: the records need not be validated.
pub(crate) const CHECKING_DISABLED: u8 = 0x10;
/// The four bits of RCODE.
pub(crate) const RCODE_MASK: u8 = 0x0f;

/// Returns `flag` if `condition` holds, and otherwise 0.
#[inline]
pub(crate) fn set_if(condition: bool, flag: u8) -> u8 {
    if condition { flag } else { 0 }
}
