//! A recursor's response in wire format, with the positions of what changes from one answer to the
//! next. A UDP worker answers from it without decoding it.

use std::net::IpAddr;
use std::ops::Range;

use hickory_proto::op::Message;
use hickory_proto::serialize::binary::BinEncodable as _;
use rand::RngExt as _;

use crate::config::settings::{Settings, ZoneMatch};
use crate::wire::edns::{DNSSEC_OK, EMPTY_OPT_BYTES, Edns};
use crate::wire::flags::{
    self, AUTHENTIC_DATA, CHECKING_DISABLED, RECURSION_AVAILABLE, RECURSION_DESIRED,
};
use crate::wire::name::Name;
use crate::wire::question::{HEADER_BYTES, QUESTION_TAIL_BYTES, TYPE_OPT};
use crate::wire::response::{alias_target, is_same_address_set};
use crate::wire::scan::{COUNTS_OFFSET, RECORD_FIELDS_BYTES, TTL_OFFSET, record_end, skip_name};

/// Distance from the start of a record's TTL to the start of its data.
const TTL_TO_DATA_BYTES: usize = RECORD_FIELDS_BYTES - TTL_OFFSET;

/// An encoded response. A decoded one takes up to twenty times the memory.
#[derive(Debug)]
pub(super) struct CachedAnswer {
    /// The response with its question. It has an OPT record only to carry extended errors.
    pub(super) message: Box<[u8]>,
    /// The offset of each record's TTL.
    ttl_offsets: Box<[u16]>,
    /// The records that are shuffled for each answer.
    address_sets: Box<[AddressSet]>,
    /// The targets of the CNAME records, in wire format.
    alias_targets: Box<[Vec<u8>]>,
    /// Whether `message` has extended errors, and therefore an OPT record.
    has_errors: bool,
}

/// Two or more consecutive address records with the same name and type.
#[derive(Debug)]
struct AddressSet {
    /// Their indexes among all records of the message.
    records: Range<usize>,
    /// The size of each address.
    address_bytes: usize,
}

impl CachedAnswer {
    /// Encodes `response`, which must have one question.
    pub(super) fn new(response: &Message) -> Option<Self> {
        let message = response.to_vec().ok()?;
        let targets = response.answers.iter().filter_map(alias_target);
        Some(Self {
            ttl_offsets: find_ttl_offsets(&message, response.all_sections().count())?,
            address_sets: find_address_sets(response),
            alias_targets: targets.map(|target| target.to_bytes().ok()).collect::<Option<_>>()?,
            has_errors: response.edns.is_some(),
            message: message.into(),
        })
    }

    /// Overwrites the query in `buffer`, whose question ends at `question_end`, with this answer,
    /// and reduces the TTLs by `age` seconds. Returns the answer's length, or `None` if the slow
    /// path must build the answer; `buffer` is then unchanged.
    pub(super) fn write(
        &self,
        buffer: &mut [u8],
        question_end: usize,
        edns: Option<&Edns>,
        age: u32,
        settings: &Settings,
    ) -> Option<usize> {
        // The stored bytes are copied as they are, so they must not have an OPT record already, and
        // their compressed names must be acceptable.
        if self.has_errors || !settings.compress {
            return None;
        }
        // A recursor is never trusted about herald's own names, so the slow path must look up such
        // a target itself.
        if self.alias_targets.iter().any(|target| may_be_own_name(target, settings)) {
            return None;
        }

        let length = self.message.len() + edns.map_or(0, Edns::encoded_len);
        let (answer, opt) = buffer.get_mut(..length)?.split_at_mut(self.message.len());
        // The question stays, with the client's spelling.
        answer[question_end..].copy_from_slice(&self.message[question_end..]);
        self.write_header(answer, edns);

        for offset in &self.ttl_offsets {
            let ttl =
                answer[usize::from(*offset)..].first_chunk_mut().expect("the record is complete");
            *ttl = u32::from_be_bytes(*ttl).saturating_sub(age).to_be_bytes();
        }
        for set in &self.address_sets {
            shuffle(answer, &self.ttl_offsets[set.records.clone()], set.address_bytes);
        }

        if let Some(edns) = edns {
            opt.copy_from_slice(&empty_opt(edns, settings));
            // Count the OPT record in the last byte of the header, the low byte of the additional
            // count. A cached response is too small for 255 additional records, so that byte cannot
            // overflow.
            answer[HEADER_BYTES - 1] += 1;
        }
        Some(length)
    }

    /// Replaces the flags and counts of the query's header in `answer` with those of this response.
    /// The ID, RD and CD of the query remain.
    fn write_header(&self, answer: &mut [u8], edns: Option<&Edns>) {
        let echoed_high = answer[flags::HIGH_BYTE] & RECURSION_DESIRED;
        let cached_high = self.message[flags::HIGH_BYTE] & !RECURSION_DESIRED;
        let echoed_low = answer[flags::LOW_BYTE] & CHECKING_DISABLED;
        let mut cached_low = self.message[flags::LOW_BYTE] & !CHECKING_DISABLED;

        // RFC 6840 §5.8: report the data as authentic only to a client that has set DO or AD.
        let wants_authentic = answer[flags::LOW_BYTE] & AUTHENTIC_DATA != 0
            || edns.is_some_and(|edns| edns.dnssec_ok);
        if !wants_authentic {
            cached_low &= !AUTHENTIC_DATA;
        }

        answer[flags::HIGH_BYTE] = cached_high | echoed_high;
        answer[flags::LOW_BYTE] = cached_low | echoed_low | RECURSION_AVAILABLE;
        answer[COUNTS_OFFSET..HEADER_BYTES]
            .copy_from_slice(&self.message[COUNTS_OFFSET..HEADER_BYTES]);
    }
}

/// Returns the offsets of the TTLs of the first `record_count` records in `message`.
fn find_ttl_offsets(message: &[u8], record_count: usize) -> Option<Box<[u16]>> {
    let mut ttl_offsets = Vec::with_capacity(record_count);
    let mut offset = skip_name(message, HEADER_BYTES)? + QUESTION_TAIL_BYTES;
    for _ in 0..record_count {
        let fields_start = skip_name(message, offset)?;
        ttl_offsets.push(u16::try_from(fields_start + TTL_OFFSET).ok()?);
        offset = record_end(message, fields_start)?;
    }
    Some(ttl_offsets.into_boxed_slice())
}

/// Finds the sets of addresses in the answer section of `response`.
fn find_address_sets(response: &Message) -> Box<[AddressSet]> {
    let mut sets = Vec::new();
    let mut start = 0;
    for chunk in response.answers.chunk_by(is_same_address_set) {
        let end = start + chunk.len();
        if let [first, _, ..] = chunk
            && let Some(ip) = first.data.ip_addr()
        {
            let address_bytes = match ip {
                IpAddr::V4(_) => 4,
                IpAddr::V6(_) => 16,
            };
            sets.push(AddressSet { records: start..end, address_bytes });
        }
        start = end;
    }
    sets.into_boxed_slice()
}

/// Returns whether `wire` is a name in a catalog zone or a static zone, or cannot be parsed.
fn may_be_own_name(wire: &[u8], settings: &Settings) -> bool {
    let mut name = Name::default();
    if name.parse(wire).is_none() {
        return true;
    }
    matches!(settings.match_zone(&name), ZoneMatch::Catalog(_) | ZoneMatch::Static)
}

/// Encodes the OPT record that responds to `query_edns`, without options.
fn empty_opt(query_edns: &Edns, settings: &Settings) -> [u8; EMPTY_OPT_BYTES] {
    let [type0, type1] = TYPE_OPT.to_be_bytes();
    let [size0, size1] = settings.edns_size.to_be_bytes();
    let dnssec_ok = flags::set_if(query_edns.dnssec_ok, DNSSEC_OK);
    // The bytes are: the owner (the root), type, UDP size, extended RCODE, version 0, flags and
    // RDATA length.
    [0, type0, type1, size0, size1, 0, 0, dnssec_ok, 0, 0, 0]
}

/// Shuffles the addresses of the records whose TTLs are at `ttl_offsets` (Fisher-Yates).
fn shuffle(answer: &mut [u8], ttl_offsets: &[u16], address_bytes: usize) {
    let data_offset = |index: usize| usize::from(ttl_offsets[index]) + TTL_TO_DATA_BYTES;
    let mut rng = rand::rng();
    for last in 1..ttl_offsets.len() {
        let other = rng.random_range(0..=last);
        if other != last {
            let (front, back) = answer.split_at_mut(data_offset(last));
            let other_address = &mut front[data_offset(other)..][..address_bytes];
            other_address.swap_with_slice(&mut back[..address_bytes]);
        }
    }
}
