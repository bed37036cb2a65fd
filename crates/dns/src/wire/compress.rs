//! Writes names into an answer, compressed (RFC 1035 §4.1.4) where that is allowed and enabled.
//!
//! This module tracks which name suffixes are already in the message. `encode` writes the records
//! around the names.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::message::{Message, Unwritten};
use super::name::{NAME_OCTETS_MAX, Name, labels};
use super::question::HEADER_OCTETS;

/// First offset that a 14-bit compression pointer cannot reach (RFC 1035 §4.1.4).
const POINTER_END: usize = 0x4000;
/// Pointer to the question's name.
const QUESTION_POINTER: [u8; 2] = [0xc0, 0x0c];

/// The position of a name that is already in the message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Place {
    /// Offset of its first byte.
    pub(crate) at: usize,
    /// Its length as written: the labels, then the root or a pointer.
    pub(crate) octets: usize,
}

impl Place {
    /// Returns the suffix of an uncompressed name that remains after skipping `bytes`.
    pub(crate) fn without_first(self, bytes: usize) -> Self {
        Self {
            at: self.at + bytes,
            octets: self.octets.saturating_sub(bytes),
        }
    }
}

/// A name to write.
#[derive(Clone, Copy, Debug)]
pub(crate) enum NameParts<'a> {
    /// The query name, in its original letter case.
    Question,
    /// A name that is already in the message.
    Again(Place),
    /// The apex of the zone.
    Apex,
    /// `ns.<zone>`.
    NameServer,
    /// `hostmaster.<zone>`.
    Hostmaster,
    /// `<labels>.node.<datacenter>.<zone>`, with the labels in wire format and without the root.
    Node(&'a [u8]),
    /// `<labels>.service.<datacenter>.<zone>`, likewise.
    Service(&'a [u8]),
    /// A complete name in wire format, including the root. Never compressed.
    Whole(&'a [u8]),
}

impl NameParts<'_> {
    /// Returns the suffix of the query name that starts at `label`.
    pub(crate) fn end_of_question(name: &Name, label: usize) -> Self {
        let start = name.start(label);
        Self::Again(Place {
            at: HEADER_OCTETS + start,
            octets: name.length() - start,
        })
    }
}

/// A name to write uncompressed, as the RDATA of types newer than RFC 1035 requires (RFC 3597 §4).
#[derive(Clone, Copy, Debug)]
pub(crate) enum WholeName<'a> {
    /// `<hex>.addr.<datacenter>.<zone>`.
    Address(IpAddr),
    /// `<labels>.node.<datacenter>.<zone>`, with the labels in wire format and without the root.
    Node(&'a [u8]),
    /// `<hex>.<name>`, with the name in wire format, including the root.
    Below(IpAddr, &'a [u8]),
    /// A host name in wire format with its root.
    Host(&'a [u8]),
}

impl Message<'_> {
    /// Lets generated names point to suffixes of the query name `name`: its zone, which starts at
    /// `zone_label`, and the datacenter before that. The letter case must match, so that the
    /// client's 0x20 case randomization does not leak out of the question.
    pub(crate) fn reuse_question(&mut self, name: &Name, zone_label: usize) {
        let at = |label: usize| HEADER_OCTETS + name.start(label);
        let zone_at = at(zone_label);
        if !self.settings.compress || !(name.is_lower() || self.is_at(zone_at, &self.zone.wire)) {
            return;
        }
        self.known.zone = u16::try_from(zone_at).ok();
        let datacenter = &self.settings.datacenter_label;
        let datacenter_at = zone_label.checked_sub(1).map(at);
        self.known.datacenter = datacenter_at
            .filter(|at| self.is_at(*at, datacenter))
            .and_then(|at| u16::try_from(at).ok());
    }

    fn is_at(&self, at: usize, octets: &[u8]) -> bool {
        // Compare the label length first, which differs more often than the letters.
        self.buffer.get(at) == octets.first()
            && self.buffer.get(at..at + octets.len()) == Some(octets)
    }

    /// Returns whether `name`, in wire format with its root, is the query name.
    pub(crate) fn is_question(&self, name: &[u8]) -> bool {
        let asked = self.buffer.get(HEADER_OCTETS..HEADER_OCTETS + name.len());
        asked.is_some_and(|asked| asked.eq_ignore_ascii_case(name))
    }

    /// Returns whether `name`, in wire format with its root, equals `written`. Only the query name
    /// and names written uncompressed can match.
    pub(crate) fn is_same(&self, written: NameParts<'_>, name: &[u8]) -> bool {
        match written {
            NameParts::Question => self.is_question(name),
            NameParts::Again(place) => self.octets(place).eq_ignore_ascii_case(name),
            _ => false,
        }
    }

    /// Returns the bytes of a name in the message, as written.
    pub(crate) fn octets(&self, place: Place) -> &[u8] {
        self.buffer
            .get(place.at..place.at + place.octets)
            .unwrap_or_default()
    }

    #[inline]
    fn pointer_to(&self, at: usize) -> Option<[u8; 2]> {
        let at = u16::try_from(at).ok();
        let at = at.filter(|at| self.settings.compress && usize::from(*at) < POINTER_END)?;
        Some((0xc000 | at).to_be_bytes())
    }

    /// Writes a name and returns its position.
    pub(crate) fn name(&mut self, name: NameParts<'_>) -> Result<Place, Unwritten> {
        let at = self.at;
        match name {
            NameParts::Question if self.settings.compress => self.put(&QUESTION_POINTER)?,
            NameParts::Question => {
                let length = self.buffer.get(HEADER_OCTETS..).map_or(0, whole_octets);
                self.copy(HEADER_OCTETS, length)?;
            }
            NameParts::Again(place) => match self.pointer_to(place.at) {
                Some(pointer) => self.put(&pointer)?,
                None => self.copy(place.at, place.octets)?,
            },
            NameParts::Apex => self.zone()?,
            NameParts::NameServer => {
                self.put(b"\x02ns")?;
                self.zone()?;
            }
            NameParts::Hostmaster => {
                self.put(b"\x0ahostmaster")?;
                self.zone()?;
            }
            NameParts::Node(labels) => {
                self.validate_length(labels, b"\x04node")?;
                self.put(labels)?;
                self.node()?;
            }
            NameParts::Service(labels) => {
                self.validate_length(labels, b"\x07service")?;
                self.put(labels)?;
                self.service()?;
            }
            NameParts::Whole(octets) => self.put(octets)?,
        }
        Ok(Place {
            at,
            octets: self.at - at,
        })
    }

    /// Writes a name uncompressed and returns its position. Later names may point to its suffix.
    pub(crate) fn whole_name(&mut self, name: WholeName<'_>) -> Result<Place, Unwritten> {
        let at = self.at;
        match name {
            WholeName::Address(ip) => {
                self.hexadecimal(ip)?;
                self.put(b"\x04addr")?;
                self.names_end()?;
            }
            WholeName::Node(labels) => {
                self.validate_length(labels, b"\x04node")?;
                self.put(labels)?;
                self.put(b"\x04node")?;
                self.names_end()?;
            }
            WholeName::Below(ip, name) => {
                self.hexadecimal(ip)?;
                if self.at - at + name.len() > NAME_OCTETS_MAX {
                    return Err(Unwritten::Unencodable);
                }
                self.put(name)?;
            }
            WholeName::Host(octets) => self.put(octets)?,
        }
        Ok(Place {
            at,
            octets: self.at - at,
        })
    }

    /// Writes an address as one hexadecimal label.
    fn hexadecimal(&mut self, ip: IpAddr) -> Result<(), Unwritten> {
        match ip {
            IpAddr::V4(ip) => self.put(&hexadecimal_v4(ip)),
            IpAddr::V6(ip) => self.put(&hexadecimal_v6(ip)),
        }
    }

    fn names_end(&mut self) -> Result<(), Unwritten> {
        self.known.datacenter = self.known.datacenter.or(self.here());
        self.put(&self.zone.names_end)
    }

    /// Copies a name that is already in the message. A trailing pointer remains valid.
    fn copy(&mut self, from: usize, octets: usize) -> Result<(), Unwritten> {
        let end = self.at + octets;
        if end > self.end || end > self.buffer.len() || from + octets > self.at {
            return Err(Unwritten::Full);
        }
        self.buffer.copy_within(from..from + octets, self.at);
        self.at = end;
        Ok(())
    }

    /// Checks the limit of 255 bytes per name (RFC 1035 §2.3.4).
    fn validate_length(&self, labels: &[u8], keyword: &[u8]) -> Result<(), Unwritten> {
        if labels.len() + keyword.len() + self.zone.names_end.len() > NAME_OCTETS_MAX {
            return Err(Unwritten::Unencodable);
        }
        Ok(())
    }

    fn node(&mut self) -> Result<(), Unwritten> {
        if let Some(at) = self.known.node {
            return self.put(&(0xc000 | at).to_be_bytes());
        }
        self.known.node = self.here();
        self.put(b"\x04node")?;
        self.datacenter()
    }

    fn service(&mut self) -> Result<(), Unwritten> {
        if let Some(at) = self.known.service {
            return self.put(&(0xc000 | at).to_be_bytes());
        }
        self.known.service = self.here();
        self.put(b"\x07service")?;
        self.datacenter()
    }

    fn datacenter(&mut self) -> Result<(), Unwritten> {
        if let Some(at) = self.known.datacenter {
            return self.put(&(0xc000 | at).to_be_bytes());
        }
        self.known.datacenter = self.here();
        self.put(&self.settings.datacenter_label)?;
        self.zone()
    }

    fn zone(&mut self) -> Result<(), Unwritten> {
        if let Some(at) = self.known.zone {
            return self.put(&(0xc000 | at).to_be_bytes());
        }
        self.known.zone = self.here();
        self.put(&self.zone.wire)
    }

    /// Returns the current offset, if a compression pointer may refer to it.
    #[inline]
    fn here(&self) -> Option<u16> {
        let at = u16::try_from(self.at).ok();
        at.filter(|at| self.settings.compress && usize::from(*at) < POINTER_END)
    }
}

/// Returns the length of the uncompressed name at the start of `wire`, including the root.
fn whole_octets(wire: &[u8]) -> usize {
    1 + labels(wire).map(|label| 1 + label.len()).sum::<usize>()
}

fn hexadecimal_v4(ip: Ipv4Addr) -> [u8; 9] {
    let mut label = [8; 9];
    let (_, digits) = label.split_at_mut(1);
    digits.copy_from_slice(&hexadecimal(ip.to_bits()));
    label
}

fn hexadecimal_v6(ip: Ipv6Addr) -> [u8; 33] {
    let mut label = [32; 33];
    let (_, digits) = label.split_at_mut(1);
    for (digits, word) in digits.chunks_exact_mut(8).zip(ip.octets().as_chunks().0) {
        digits.copy_from_slice(&hexadecimal(u32::from_be_bytes(*word)));
    }
    label
}

/// Formats `word` as eight lower-case hex digits in parallel: each nibble is spread into its own
/// byte, and values above 9 are shifted up to the letters.
fn hexadecimal(word: u32) -> [u8; 8] {
    let mut halves = u64::from(word);
    halves = (halves | halves << 16) & 0x0000_ffff_0000_ffff;
    halves = (halves | halves << 8) & 0x00ff_00ff_00ff_00ff;
    halves = (halves | halves << 4) & 0x0f0f_0f0f_0f0f_0f0f;
    let letters = ((halves + 0x0606_0606_0606_0606) >> 4) & 0x0101_0101_0101_0101;
    let to_letter = u64::from(b'a' - b'9' - 1);
    (halves + 0x3030_3030_3030_3030 + letters * to_letter).to_be_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_become_lower_case_digits() {
        assert_eq!(&hexadecimal_v4([10, 0, 159, 255].into()), b"\x080a009fff");
        let ip = "2001:db8::abcd:ef01".parse().unwrap();
        assert_eq!(&hexadecimal_v6(ip), b"\x2020010db80000000000000000abcdef01");
        for word in [0, u32::MAX, 0x0123_4567, 0x89ab_cdef, 0x9a9a_0f0f] {
            assert_eq!(hexadecimal(word), *format!("{word:08x}").as_bytes());
        }
    }
}
