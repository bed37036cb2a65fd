//! A recursor's response in wire format, with the positions of what changes from one answer to the
//! next. A UDP worker answers from it without decoding it.

use std::ops::Range;

use hickory_proto::op::Message;
use hickory_proto::rr::Record;
use hickory_proto::serialize::binary::BinEncodable as _;
use rand::RngExt as _;

use crate::config::settings::{Settings, ZoneMatch};
use crate::wire::edns::Edns;
use crate::wire::name::Name;
use crate::wire::question::{HEADER_BYTES, QUESTION_TAIL_BYTES};
use crate::wire::response::{alias_target, is_same_address_set};
use crate::wire::scan::{read_u16, skip_name};

/// The RD flag, in the third byte of a message.
const RECURSION_DESIRED: u8 = 0x01;
/// The RA flag, in the fourth byte of a message, as are the next two.
const RECURSION_AVAILABLE: u8 = 0x80;
pub(super) const AUTHENTIC_DATA: u8 = 0x20;
pub(super) const CHECKING_DISABLED: u8 = 0x10;

/// An encoded response. A decoded one takes up to twenty times the memory.
#[derive(Debug)]
pub(super) struct CachedAnswer {
    /// The response with its question. It has an OPT record only to carry extended errors.
    pub(super) message: Box<[u8]>,
    /// The offset of each record's TTL. Its data starts six bytes later.
    ttl_offsets: Box<[u16]>,
    /// The positions of the records that are shuffled, each set with the length of its addresses.
    address_sets: Box<[(Range<usize>, usize)]>,
    /// The targets of the CNAME records, in wire format.
    alias_targets: Box<[Vec<u8>]>,
    has_errors: bool,
}

impl CachedAnswer {
    /// Encodes `response`, which must have one question.
    pub(super) fn new(response: &Message) -> Option<Self> {
        let message = response.to_vec().ok()?;
        let mut offset = skip_name(&message, HEADER_BYTES)? + QUESTION_TAIL_BYTES;
        let next_ttl = |_| {
            // The name is followed by the type, the class, the TTL and the length of the data.
            let ttl = skip_name(&message, offset)? + 4;
            offset = ttl + 6 + read_u16(&message, ttl + 4)?;
            u16::try_from(ttl).ok()
        };
        let ttl_offsets = response.all_sections().map(next_ttl).collect::<Option<_>>()?;
        let mut position = 0;
        let locate = |set: &[Record]| {
            position += set.len();
            let length = if set[0].data.ip_addr()?.is_ipv4() { 4 } else { 16 };
            (set.len() > 1).then_some((position - set.len()..position, length))
        };
        let targets = response.answers.iter().filter_map(alias_target);
        Some(Self {
            ttl_offsets,
            address_sets: response
                .answers
                .chunk_by(is_same_address_set)
                .filter_map(locate)
                .collect(),
            alias_targets: targets.map(|it| it.to_bytes().ok()).collect::<Option<_>>()?,
            has_errors: response.edns.is_some(),
            message: message.into(),
        })
    }

    /// Overwrites the query in `buffer`, whose question ends at `question_end`, with this answer at
    /// `age` seconds. Returns its length, or `None` if the slow path must build it; `buffer` is then
    /// unchanged.
    pub(super) fn write(
        &self,
        buffer: &mut [u8],
        (question_end, edns): (usize, Option<&Edns>),
        age: u32,
        settings: &Settings,
    ) -> Option<usize> {
        // A recursor is never trusted about herald's own names.
        let is_own = |target: &Vec<u8>| {
            let mut name = Name::default();
            name.parse(target).is_none()
                || matches!(settings.match_zone(&name), ZoneMatch::Catalog(_) | ZoneMatch::Static)
        };
        if self.has_errors || !settings.compress || self.alias_targets.iter().any(is_own) {
            return None;
        }
        let length = self.message.len() + edns.map_or(0, Edns::encoded_len);
        let (answer, opt) = buffer.get_mut(..length)?.split_at_mut(self.message.len());
        // The question stays, with the client's spelling.
        answer[question_end..].copy_from_slice(&self.message[question_end..]);
        answer[4..HEADER_BYTES].copy_from_slice(&self.message[4..HEADER_BYTES]);
        // RFC 6840 §5.8: report the data as authentic only to a client that has set DO or AD.
        let wants_authentic =
            answer[3] & AUTHENTIC_DATA != 0 || edns.is_some_and(|it| it.dnssec_ok);
        let omitted = CHECKING_DISABLED | if wants_authentic { 0 } else { AUTHENTIC_DATA };
        answer[2] = self.message[2] & !RECURSION_DESIRED | answer[2] & RECURSION_DESIRED;
        answer[3] =
            self.message[3] & !omitted | answer[3] & CHECKING_DISABLED | RECURSION_AVAILABLE;
        for offset in &self.ttl_offsets {
            let ttl =
                answer[usize::from(*offset)..].first_chunk_mut().expect("the record is complete");
            *ttl = u32::from_be_bytes(*ttl).saturating_sub(age).to_be_bytes();
        }
        for (set, length) in &self.address_sets {
            shuffle(answer, &self.ttl_offsets[set.clone()], *length);
        }
        if let Some(edns) = edns {
            // The root name, type 41, the size, no extended RCODE, version 0, DO, and no options.
            let [high, low] = settings.edns_size.to_be_bytes();
            opt.copy_from_slice(&[
                0,
                0,
                41,
                high,
                low,
                0,
                0,
                u8::from(edns.dnssec_ok) << 7,
                0,
                0,
                0,
            ]);
            // A cached response is too small for 255 additional records.
            answer[11] += 1;
        }
        Some(length)
    }
}

/// Shuffles the addresses, of `length` bytes each, of the records whose TTLs are at `ttl_offsets`.
fn shuffle(answer: &mut [u8], ttl_offsets: &[u16], length: usize) {
    let (mut rng, data) = (rand::rng(), |index: usize| usize::from(ttl_offsets[index]) + 6);
    for last in 1..ttl_offsets.len() {
        let other = rng.random_range(0..=last);
        if other != last {
            let (front, back) = answer.split_at_mut(data(last));
            front[data(other)..][..length].swap_with_slice(&mut back[..length]);
        }
    }
}
