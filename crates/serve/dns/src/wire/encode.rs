//! Writes an answer into the buffer that holds its query. The question is left untouched, and
//! everything after it is overwritten.
//!
//! This module encodes records and the header counts, and `compress` writes the names in them.
//! Callers decide which records to write.
//!
//! **Invariant**: each record is either written completely or rolled back, so the message is
//! well-formed at all times.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::compress::{NameParts, NameSpan, UncompressedName};
use super::edns::{EdeText, Edns, ExtendedError, OPTION_EXTENDED_ERROR, OPTION_SUBNET};
use super::flags;
use super::message::{Message, Section, WriteError};
use super::question::{CLASS_IN, HEADER_BYTES, TYPE_OPT};
use super::scan::RECORD_FIELDS_BYTES;

/// Record types that herald knows.
pub(crate) mod rtype {
    /// IPv4 address (RFC 1035 §3.4.1).
    pub(crate) const A: u16 = 1;
    /// Name server (RFC 1035 §3.3.11).
    pub(crate) const NS: u16 = 2;
    /// Alias (RFC 1035 §3.3.1).
    pub(crate) const CNAME: u16 = 5;
    /// Start of authority (RFC 1035 §3.3.13).
    pub(crate) const SOA: u16 = 6;
    /// Pointer (RFC 1035 §3.3.12).
    pub(crate) const PTR: u16 = 12;
    /// Text (RFC 1035 §3.3.14).
    pub(crate) const TXT: u16 = 16;
    /// IPv6 address (RFC 3596 §2.1).
    pub(crate) const AAAA: u16 = 28;
    /// Service location (RFC 2782).
    pub(crate) const SRV: u16 = 33;
    /// Delegation signer (RFC 4034 §5).
    pub(crate) const DS: u16 = 43;
    /// Public key of a zone (RFC 4034 §2).
    pub(crate) const DNSKEY: u16 = 48;
    /// Incremental zone transfer (RFC 1995).
    pub(crate) const IXFR: u16 = 251;
    /// Zone transfer (RFC 5936).
    pub(crate) const AXFR: u16 = 252;
    /// All types (RFC 1035 §3.2.3).
    pub(crate) const ANY: u16 = 255;
}

/// Response codes (RFC 1035 §4.1.1, RFC 6891 §9).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rcode {
    /// No error.
    NoError = 0,
    /// The query is malformed.
    FormErr = 1,
    /// The query cannot be answered right now.
    ServFail = 2,
    /// The name does not exist.
    NxDomain = 3,
    /// The operation is not implemented.
    NotImp = 4,
    /// The server declines to answer the query.
    Refused = 5,
    /// The EDNS version is not supported.
    BadVers = 16,
}

/// The response code and the flags of an answer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ResponseHeader {
    /// Response code.
    pub(crate) rcode: Rcode,
    /// The AA flag.
    pub(crate) authoritative: bool,
    /// The TC flag.
    pub(crate) truncated: bool,
}

impl Message<'_> {
    /// Writes one record with `write`, and rolls the record back if `write` fails. Returns what
    /// `write` returns: the position of the name in the record that the caller needs.
    fn write_record(
        &mut self,
        section: Section,
        write: impl FnOnce(&mut Self) -> Result<NameSpan, WriteError>,
    ) -> Result<NameSpan, WriteError> {
        let mark = self.mark();
        let written = write(self);
        if written.is_err() {
            self.rewind(mark);
        } else {
            let [answers, authority, additional] = &mut self.counts;
            let count = match section {
                Section::Answer => answers,
                Section::Authority => authority,
                Section::Additional => additional,
            };
            *count += 1;
        }
        written
    }

    /// Writes an A or AAAA record.
    pub(crate) fn write_address(
        &mut self,
        section: Section,
        owner: NameParts<'_>,
        ttl: u32,
        ip: IpAddr,
    ) -> Result<(), WriteError> {
        self.write_record(section, |message| {
            let span = message.write_name(owner)?;
            match ip {
                IpAddr::V4(ip) => message.put(&address_v4(ttl, ip))?,
                IpAddr::V6(ip) => message.put(&address_v6(ttl, ip))?,
            }
            Ok(span)
        })?;
        Ok(())
    }

    /// Writes an SRV record with priority 1 to the answer section, and returns the position of its
    /// target. RFC 2782 says of the target: "name compression is not to be used for this field."
    pub(crate) fn write_srv(
        &mut self,
        ttl: u32,
        weight: u16,
        port: u16,
        target: UncompressedName<'_>,
    ) -> Result<NameSpan, WriteError> {
        self.write_record(Section::Answer, |message| {
            message.write_name(NameParts::Question)?;
            let rdata_start = message.offset + RECORD_FIELDS_BYTES;
            let [t0, t1] = rtype::SRV.to_be_bytes();
            let [ttl0, ttl1, ttl2, ttl3] = ttl.to_be_bytes();
            let [w0, w1] = weight.to_be_bytes();
            let [p0, p1] = port.to_be_bytes();
            // The bytes are: type, class IN, TTL, the RDATA length (filled in below), priority 1,
            // weight and port.
            message.put(&[t0, t1, 0, 1, ttl0, ttl1, ttl2, ttl3, 0, 0, 0, 1, w0, w1, p0, p1])?;
            let target_span = message.write_uncompressed_name(target)?;
            message.patch_length(rdata_start)?;
            Ok(target_span)
        })
    }

    /// Writes a record whose RDATA is one name (CNAME, NS or PTR), and returns that name's
    /// position.
    pub(crate) fn write_name_record(
        &mut self,
        section: Section,
        owner: NameParts<'_>,
        rtype: u16,
        ttl: u32,
        target: NameParts<'_>,
    ) -> Result<NameSpan, WriteError> {
        self.write_record(section, |message| {
            message.write_name(owner)?;
            // The length depends on compression, so it is patched once the name is written.
            message.put(&record_header(rtype, ttl, 0))?;
            let rdata_start = message.offset;
            let target_span = message.write_name(target)?;
            message.patch_length(rdata_start)?;
            Ok(target_span)
        })
    }

    /// Writes a record with pre-encoded RDATA, such as TXT, and returns the position of its owner.
    pub(crate) fn write_raw_record(
        &mut self,
        section: Section,
        owner: NameParts<'_>,
        rtype: u16,
        ttl: u32,
        rdata: &[u8],
    ) -> Result<NameSpan, WriteError> {
        self.write_record(section, |message| {
            let span = message.write_name(owner)?;
            let length = u16::try_from(rdata.len()).map_err(|_| WriteError::Unencodable)?;
            message.put(&record_header(rtype, ttl, length))?;
            message.put(rdata)?;
            Ok(span)
        })
    }

    /// Writes an SOA record. `owner` is the apex or a name below it. The names in the RDATA are
    /// below this message's zone.
    pub(crate) fn write_soa(
        &mut self,
        section: Section,
        owner: NameParts<'_>,
        serial: u32,
    ) -> Result<(), WriteError> {
        let settings = self.settings;
        self.write_record(section, |message| {
            let span = message.write_name(owner)?;
            // The length 0 is a placeholder, which `patch_length` fills in.
            message.put(&record_header(rtype::SOA, settings.soa_ttl, 0))?;
            let rdata_start = message.offset;
            message.write_name(NameParts::NameServer)?;
            message.write_name(NameParts::Hostmaster)?;
            message.put(&serial.to_be_bytes())?;
            message.put(settings.soa_timers.as_flattened())?;
            message.patch_length(rdata_start)?;
            Ok(span)
        })?;
        Ok(())
    }

    /// Writes the header and the OPT record, and returns the length of the message. `edns` is the
    /// query's OPT record; without one, the answer has no OPT record and no extended `errors`.
    pub(crate) fn finish(
        &mut self,
        response: ResponseHeader,
        edns: Option<&Edns>,
        errors: &[Option<ExtendedError>],
    ) -> usize {
        // The low four bits of the RCODE go into the header, and the rest into the OPT record.
        let rcode_low = response.rcode as u8 & flags::RCODE_MASK;
        let rcode_high = response.rcode as u8 >> 4;

        let [answers, authority, mut additional] = self.counts;
        if let Some(edns) = edns {
            // Release the space that was reserved for the OPT record.
            self.end = self.buffer.len().min(self.end + edns.encoded_len());
            if self.write_opt(edns, rcode_high, errors).is_ok() {
                additional += 1;
            }
        }

        let recursion_available = self.settings.has_recursors();
        if let Some(header) = self.buffer.first_chunk_mut::<HEADER_BYTES>() {
            let [id0, id1, query_flags_high, query_flags_low, ..] = *header;
            // Set QR, and echo OPCODE, RD and CD from the query. AD and Z are never set.
            let flags_high = flags::RESPONSE
                | (query_flags_high & (flags::OPCODE_MASK | flags::RECURSION_DESIRED))
                | flags::set_if(response.authoritative, flags::AUTHORITATIVE)
                | flags::set_if(response.truncated, flags::TRUNCATED);
            let flags_low = flags::set_if(recursion_available, flags::RECURSION_AVAILABLE)
                | (query_flags_low & flags::CHECKING_DISABLED)
                | rcode_low;

            let [q0, q1] = self.question_count.to_be_bytes();
            let [an0, an1] = answers.to_be_bytes();
            let [ns0, ns1] = authority.to_be_bytes();
            let [ar0, ar1] = additional.to_be_bytes();
            *header = [id0, id1, flags_high, flags_low, q0, q1, an0, an1, ns0, ns1, ar0, ar1];
        }
        self.offset
    }

    /// Writes the OPT record. An extended error that does not fit is written without its text, or
    /// else omitted.
    fn write_opt(
        &mut self,
        edns: &Edns,
        rcode_high: u8,
        errors: &[Option<ExtendedError>],
    ) -> Result<(), WriteError> {
        let [t0, t1] = TYPE_OPT.to_be_bytes();
        let [s0, s1] = self.settings.edns_size.to_be_bytes();
        // The bytes are: the owner (the root), type, UDP size, extended RCODE, version 0, flags (DO
        // cleared) and RDATA length.
        self.put(&[0, t0, t1, s0, s1, rcode_high, 0, 0, 0, 0, 0])?;

        let rdata_start = self.offset;
        if let Some(subnet) = &edns.subnet {
            self.write_option(OPTION_SUBNET, &[], subnet.as_bytes())?;
        }
        for ExtendedError { code, text } in errors.iter().flatten() {
            let code_bytes = (*code as u16).to_be_bytes();
            let text_bytes = text.as_ref().map(EdeText::as_bytes).unwrap_or_default();
            if self.write_option(OPTION_EXTENDED_ERROR, &code_bytes, text_bytes).is_err() {
                // An error that does not even fit without its text is omitted.
                let _ = self.write_option(OPTION_EXTENDED_ERROR, &code_bytes, &[]);
            }
        }
        self.patch_length(rdata_start)
    }

    /// Writes an EDNS option whose data is `head` followed by `tail`.
    fn write_option(&mut self, code: u16, head: &[u8], tail: &[u8]) -> Result<(), WriteError> {
        let length = u16::try_from(head.len() + tail.len()).map_err(|_| WriteError::Unencodable)?;
        let start = self.offset;
        let [c0, c1] = code.to_be_bytes();
        let [l0, l1] = length.to_be_bytes();
        let written =
            self.put(&[c0, c1, l0, l1]).and_then(|()| self.put(head)).and_then(|()| self.put(tail));
        // Roll back a partial option, which would make the OPT record malformed.
        if written.is_err() {
            self.offset = start;
        }
        written
    }

    /// Fills in the length of the RDATA that runs from `start` to the current offset.
    #[inline]
    fn patch_length(&mut self, start: usize) -> Result<(), WriteError> {
        let length = u16::try_from(self.offset - start).map_err(|_| WriteError::Unencodable)?;
        // The two bytes of RDLENGTH directly precede the RDATA.
        let field = self.buffer.get_mut(start - 2..start).ok_or(WriteError::Full)?;
        field.copy_from_slice(&length.to_be_bytes());
        Ok(())
    }
}

/// Encodes the type, class IN, TTL and RDATA length (RFC 1035 §4.1.3).
fn record_header(rtype: u16, ttl: u32, length: u16) -> [u8; RECORD_FIELDS_BYTES] {
    let [t0, t1] = rtype.to_be_bytes();
    let [c0, c1] = CLASS_IN.to_be_bytes();
    let [ttl0, ttl1, ttl2, ttl3] = ttl.to_be_bytes();
    let [l0, l1] = length.to_be_bytes();
    [t0, t1, c0, c1, ttl0, ttl1, ttl2, ttl3, l0, l1]
}

/// Encodes an A record without its owner name.
fn address_v4(ttl: u32, ip: Ipv4Addr) -> [u8; RECORD_FIELDS_BYTES + 4] {
    let mut record = [0; RECORD_FIELDS_BYTES + 4];
    let (header, rdata) = record.split_at_mut(RECORD_FIELDS_BYTES);
    header.copy_from_slice(&record_header(rtype::A, ttl, 4));
    rdata.copy_from_slice(&ip.octets());
    record
}

/// Encodes an AAAA record without its owner name.
fn address_v6(ttl: u32, ip: Ipv6Addr) -> [u8; RECORD_FIELDS_BYTES + 16] {
    let mut record = [0; RECORD_FIELDS_BYTES + 16];
    let (header, rdata) = record.split_at_mut(RECORD_FIELDS_BYTES);
    header.copy_from_slice(&record_header(rtype::AAAA, ttl, 16));
    rdata.copy_from_slice(&ip.octets());
    record
}
