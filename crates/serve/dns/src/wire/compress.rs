//! Writes names into an answer, compressed (RFC 1035 §4.1.4) where that is allowed and enabled.
//!
//! This module tracks which name suffixes are already in the message. `encode` writes the records
//! around the names.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::message::{Message, WriteError};
use super::name::{MAX_NAME_BYTES, Name, POINTER_TAG, labels};
use super::question::HEADER_BYTES;

/// First offset that a 14-bit compression pointer cannot reach (RFC 1035 §4.1.4).
const POINTER_LIMIT: usize = 0x4000;
/// Pointer to the question's name, which starts after the 12 bytes of the header.
pub(super) const QUESTION_POINTER: [u8; 2] = [POINTER_TAG, 0x0c];
/// The label `node` with its length byte.
const NODE_LABEL: &[u8] = b"\x04node";
/// The label `service` with its length byte.
const SERVICE_LABEL: &[u8] = b"\x07service";

/// The position of a name that is already in the message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NameSpan {
    /// Offset of its first byte.
    pub(crate) offset: usize,
    /// Its length as written: the labels, then the root or a pointer.
    pub(crate) length: usize,
}

impl NameSpan {
    /// Returns the suffix of an uncompressed name that remains after skipping `bytes`.
    pub(crate) fn without_first(self, bytes: usize) -> Self {
        Self { offset: self.offset + bytes, length: self.length.saturating_sub(bytes) }
    }
}

/// A name to write.
#[derive(Clone, Copy, Debug)]
pub(crate) enum NameParts<'a> {
    /// The query name, in its original letter case.
    Question,
    /// A name that is already in the message.
    Existing(NameSpan),
    /// The apex of the zone.
    Apex,
    /// `ns.<zone>`.
    NameServer,
    /// `hostmaster.<zone>`.
    Hostmaster,
    /// `<labels>.node.<datacenter>.<zone>`, with the labels in wire format and without the root.
    Node(&'a [u8]),
    /// `<labels>.service.<datacenter>.<zone>`, with the labels in the same format as for `Node`.
    Service(&'a [u8]),
    /// A complete name in wire format, including the root. It is never compressed.
    Whole(&'a [u8]),
}

impl NameParts<'_> {
    /// Returns the suffix of the query name `name` that starts at the label with the index `label`.
    pub(crate) fn question_suffix(name: &Name, label: usize) -> Self {
        let start = name.start(label);
        Self::Existing(NameSpan { offset: HEADER_BYTES + start, length: name.length() - start })
    }
}

/// A name to write uncompressed, as the RDATA of types newer than RFC 1035 requires (RFC 3597 §4).
#[derive(Clone, Copy, Debug)]
pub(crate) enum UncompressedName<'a> {
    /// `<hex>.addr.<datacenter>.<zone>`, where `<hex>` is the IP address in hexadecimal.
    Address(IpAddr),
    /// `<labels>.node.<datacenter>.<zone>`, with the labels in wire format and without the root.
    Node(&'a [u8]),
    /// `<hex>.<name>`, with the name in wire format, including the root.
    Below(IpAddr, &'a [u8]),
    /// A host name in wire format, including the root.
    Host(&'a [u8]),
}

impl Message<'_> {
    /// Registers two suffixes of the query name `name` as targets for compression pointers: the
    /// zone, which starts at the label `zone_start`, and the datacenter label before it. A suffix
    /// is used only if its letter case matches, so that a client's random capitalization (DNS 0x20)
    /// does not spread to generated names.
    pub(crate) fn reuse_question(&mut self, name: &Name, zone_start: usize) {
        let label_offset = |label: usize| HEADER_BYTES + name.start(label);
        let zone_at = label_offset(zone_start);
        if !self.settings.compress {
            return;
        }
        let has_same_case = name.was_lowercase() || self.matches_at(zone_at, &self.zone.wire);
        if !has_same_case {
            return;
        }
        self.suffixes.zone = u16::try_from(zone_at).ok();

        // The label before the zone may be the datacenter; if so, generated names can point to it
        // too.
        let datacenter = &self.settings.datacenter_label;
        self.suffixes.datacenter = match zone_start.checked_sub(1).map(label_offset) {
            Some(offset) if self.matches_at(offset, datacenter) => u16::try_from(offset).ok(),
            _ => None,
        };
    }

    fn matches_at(&self, at: usize, expected: &[u8]) -> bool {
        // Compare the label length first, which differs more often than the letters.
        self.buffer.get(at) == expected.first()
            && self.buffer.get(at..at + expected.len()) == Some(expected)
    }

    /// Returns whether `name`, in wire format with its root, is the query name.
    pub(crate) fn is_question(&self, name: &[u8]) -> bool {
        let question = self.buffer.get(HEADER_BYTES..HEADER_BYTES + name.len());
        question.is_some_and(|question| question.eq_ignore_ascii_case(name))
    }

    /// Returns whether `name`, in wire format with its root, equals `written`. The result is always
    /// `false` unless `written` is the query name, or an existing name that was written
    /// uncompressed.
    pub(crate) fn is_same_name(&self, written: NameParts<'_>, name: &[u8]) -> bool {
        match written {
            NameParts::Question => self.is_question(name),
            NameParts::Existing(span) => self.name_bytes(span).eq_ignore_ascii_case(name),
            _ => false,
        }
    }

    /// Returns the bytes of a name in the message, as written.
    pub(crate) fn name_bytes(&self, span: NameSpan) -> &[u8] {
        let range = span.offset..span.offset + span.length;
        self.buffer.get(range).unwrap_or_default()
    }

    /// Returns `offset` as the target of a pointer, or `None` if compression is off or no pointer
    /// can reach that far.
    #[inline]
    fn pointer_target(&self, offset: usize) -> Option<u16> {
        if !self.settings.compress || offset >= POINTER_LIMIT {
            return None;
        }
        u16::try_from(offset).ok()
    }

    /// Writes a name and returns its position.
    pub(crate) fn write_name(&mut self, name: NameParts<'_>) -> Result<NameSpan, WriteError> {
        let offset = self.offset;
        match name {
            NameParts::Question if self.settings.compress => self.put(&QUESTION_POINTER)?,
            NameParts::Question => {
                let question = self.buffer.get(HEADER_BYTES..);
                let length = question.map_or(0, uncompressed_length);
                self.copy_name(HEADER_BYTES, length)?;
            }
            NameParts::Existing(span) => match self.pointer_target(span.offset) {
                Some(target) => self.put(&pointer_to(target))?,
                // Compression is off or the name is out of a pointer's reach, so repeat it.
                None => self.copy_name(span.offset, span.length)?,
            },
            NameParts::Apex => self.write_zone_suffix()?,
            NameParts::NameServer => {
                self.put(b"\x02ns")?;
                self.write_zone_suffix()?;
            }
            NameParts::Hostmaster => {
                self.put(b"\x0ahostmaster")?;
                self.write_zone_suffix()?;
            }
            NameParts::Node(labels) => {
                self.validate_length(labels, NODE_LABEL)?;
                self.put(labels)?;
                self.write_node_suffix()?;
            }
            NameParts::Service(labels) => {
                self.validate_length(labels, SERVICE_LABEL)?;
                self.put(labels)?;
                self.write_service_suffix()?;
            }
            NameParts::Whole(bytes) => self.put(bytes)?,
        }
        Ok(NameSpan { offset, length: self.offset - offset })
    }

    /// Writes a name uncompressed and returns its position. Later names may point to its suffix.
    pub(crate) fn write_uncompressed_name(
        &mut self,
        name: UncompressedName<'_>,
    ) -> Result<NameSpan, WriteError> {
        let offset = self.offset;
        match name {
            UncompressedName::Address(ip) => {
                self.write_hex_label(ip)?;
                self.put(b"\x04addr")?;
                self.write_uncompressed_suffix()?;
            }
            UncompressedName::Node(labels) => {
                self.validate_length(labels, NODE_LABEL)?;
                self.put(labels)?;
                self.put(NODE_LABEL)?;
                self.write_uncompressed_suffix()?;
            }
            UncompressedName::Below(ip, name) => {
                self.write_hex_label(ip)?;
                // `name` comes from the query, so the extra label can push it over the length
                // limit.
                if self.offset - offset + name.len() > MAX_NAME_BYTES {
                    return Err(WriteError::Unencodable);
                }
                self.put(name)?;
            }
            UncompressedName::Host(host) => self.put(host)?,
        }
        Ok(NameSpan { offset, length: self.offset - offset })
    }

    /// Writes an address as one hexadecimal label.
    fn write_hex_label(&mut self, ip: IpAddr) -> Result<(), WriteError> {
        match ip {
            IpAddr::V4(ip) => self.put(&hexadecimal_v4(ip)),
            IpAddr::V6(ip) => self.put(&hexadecimal_v6(ip)),
        }
    }

    /// Writes `<datacenter>.<zone>` without a pointer.
    fn write_uncompressed_suffix(&mut self) -> Result<(), WriteError> {
        // This name is written in full, but later owner names may still point to its suffix.
        self.suffixes.datacenter = self.suffixes.datacenter.or(self.pointer_offset());
        self.put(&self.zone.name_suffix)
    }

    /// Copies a name that is already in the message. If the name ends in a pointer, the copy is
    /// valid too, because a pointer counts from the start of the message.
    fn copy_name(&mut self, from: usize, length: usize) -> Result<(), WriteError> {
        let end = self.offset + length;
        if end > self.end || end > self.buffer.len() || from + length > self.offset {
            return Err(WriteError::Full);
        }
        self.buffer.copy_within(from..from + length, self.offset);
        self.offset = end;
        Ok(())
    }

    /// Checks that `<labels>.<keyword>.<datacenter>.<zone>` is within the limit of 255 bytes per
    /// name (RFC 1035 §2.3.4).
    fn validate_length(&self, labels: &[u8], keyword: &[u8]) -> Result<(), WriteError> {
        if labels.len() + keyword.len() + self.zone.name_suffix.len() > MAX_NAME_BYTES {
            return Err(WriteError::Unencodable);
        }
        Ok(())
    }

    /// Writes `node.<datacenter>.<zone>`, or a pointer to it if the message already has it. The
    /// next three methods do the same for the other suffixes.
    fn write_node_suffix(&mut self) -> Result<(), WriteError> {
        if let Some(target) = self.suffixes.node {
            return self.put(&pointer_to(target));
        }
        self.suffixes.node = self.pointer_offset();
        self.put(NODE_LABEL)?;
        self.write_datacenter_suffix()
    }

    fn write_service_suffix(&mut self) -> Result<(), WriteError> {
        if let Some(target) = self.suffixes.service {
            return self.put(&pointer_to(target));
        }
        self.suffixes.service = self.pointer_offset();
        self.put(SERVICE_LABEL)?;
        self.write_datacenter_suffix()
    }

    fn write_datacenter_suffix(&mut self) -> Result<(), WriteError> {
        if let Some(target) = self.suffixes.datacenter {
            return self.put(&pointer_to(target));
        }
        self.suffixes.datacenter = self.pointer_offset();
        self.put(&self.settings.datacenter_label)?;
        self.write_zone_suffix()
    }

    fn write_zone_suffix(&mut self) -> Result<(), WriteError> {
        if let Some(target) = self.suffixes.zone {
            return self.put(&pointer_to(target));
        }
        self.suffixes.zone = self.pointer_offset();
        self.put(&self.zone.wire)
    }

    /// Returns the current offset, if a compression pointer may refer to it.
    #[inline]
    fn pointer_offset(&self) -> Option<u16> {
        self.pointer_target(self.offset)
    }
}

/// Encodes a compression pointer to the offset `target`.
#[inline]
fn pointer_to(target: u16) -> [u8; 2] {
    (u16::from_be_bytes([POINTER_TAG, 0]) | target).to_be_bytes()
}

/// Returns the length of the uncompressed name at the start of `wire`, including the root.
fn uncompressed_length(wire: &[u8]) -> usize {
    1 + labels(wire).map(|label| 1 + label.len()).sum::<usize>()
}

/// Encodes `ip` as a label of 8 hex digits.
fn hexadecimal_v4(ip: Ipv4Addr) -> [u8; 9] {
    // The first byte is the label's length; the others are overwritten.
    let mut label = [8; 9];
    let (_, digits) = label.split_at_mut(1);
    digits.copy_from_slice(&hexadecimal(ip.to_bits()));
    label
}

/// Encodes `ip` as a label of 32 hex digits.
fn hexadecimal_v6(ip: Ipv6Addr) -> [u8; 33] {
    // The first byte is the label's length; the others are overwritten.
    let mut label = [32; 33];
    let (_, digits) = label.split_at_mut(1);
    let bytes = ip.octets();
    let (words, _) = bytes.as_chunks::<4>();
    for (word_digits, word) in digits.chunks_exact_mut(8).zip(words) {
        word_digits.copy_from_slice(&hexadecimal(u32::from_be_bytes(*word)));
    }
    label
}

/// Formats `word` as eight lower-case hex digits in parallel: each nibble is spread into its own
/// byte, and values above 9 are shifted up to the letters.
fn hexadecimal(word: u32) -> [u8; 8] {
    let mut nibbles = u64::from(word);
    nibbles = (nibbles | nibbles << 16) & 0x0000_ffff_0000_ffff;
    nibbles = (nibbles | nibbles << 8) & 0x00ff_00ff_00ff_00ff;
    nibbles = (nibbles | nibbles << 4) & 0x0f0f_0f0f_0f0f_0f0f;

    // Adding 6 carries into bit 4 exactly for the nibbles above 9.
    let letters = ((nibbles + 0x0606_0606_0606_0606) >> 4) & 0x0101_0101_0101_0101;
    // The gap in ASCII between the digits and the lower-case letters.
    let to_letter = u64::from(b'a' - b'9' - 1);
    let ascii_zeros = u64::from_be_bytes([b'0'; 8]);
    (nibbles + ascii_zeros + letters * to_letter).to_be_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_encode_as_lower_case_hex() {
        // Each label starts with its length: 8 and 32 (`\x20`).
        assert_eq!(&hexadecimal_v4([10, 0, 159, 255].into()), b"\x080a009fff");
        let ip = "2001:db8::abcd:ef01".parse().unwrap();
        assert_eq!(&hexadecimal_v6(ip), b"\x2020010db80000000000000000abcdef01");
        for word in [0, u32::MAX, 0x0123_4567, 0x89ab_cdef, 0x9a9a_0f0f] {
            assert_eq!(hexadecimal(word), *format!("{word:08x}").as_bytes());
        }
    }
}
