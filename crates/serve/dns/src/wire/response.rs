//! Builds and encodes responses on the slow path, that is, outside the UDP worker threads. It uses
//! hickory's records and may allocate.
//!
//! Static zones, recursors and the alias resolver share this code, so that their flags and size
//! limits agree.

use std::mem;
use std::net::IpAddr;

use hickory_proto::op::{Edns, Message, MessageType, OpCode, ResponseCode};
use hickory_proto::rr::rdata::opt::{EdnsCode, EdnsOption};
use hickory_proto::rr::{self, RData, Record, RecordType};
use hickory_proto::serialize::binary::{BinEncodable as _, BinEncoder, NameEncoding};
use rand::seq::SliceRandom as _;

use super::edns::EdeCode;
use super::name::Name;
use crate::config::settings::{Settings, ZoneMatch};

/// Option code of an extended error (RFC 8914 §2).
const EXTENDED_ERROR: u16 = 15;
/// The TC flag in the third byte of a message.
const TRUNCATED: u8 = 0x02;

/// Builds the response to `query` from the records, RCODE and extended errors in `found`, the
/// result of the lookup.
pub(crate) fn for_query(
    query: &Message,
    mut found: Message,
    client: IpAddr,
    settings: &Settings,
) -> Message {
    let header = &mut found.metadata;
    (header.id, header.message_type) = (query.id, MessageType::Response);
    header.recursion_desired = query.recursion_desired;
    header.recursion_available = settings.recurses_for(client);
    header.checking_disabled = query.checking_disabled;
    // RFC 6840 §5.8: report the data as authentic only to a client that has set DO or AD.
    header.authentic_data &= query.authentic_data || is_dnssec_ok(query);
    found.queries.clone_from(&query.queries);
    found.edns = query.edns.as_ref().map(|query_edns| {
        let mut edns = Edns::new();
        edns.set_max_payload(settings.edns_size);
        edns.set_dnssec_ok(is_dnssec_ok(query));
        let options = edns.options_mut();
        if let Some(EdnsOption::Subnet(mut subnet)) = query_edns.option(EdnsCode::Subnet).cloned() {
            // RFC 7871 §7.2.1: the answer is the same for all clients.
            subnet.set_scope_prefix(0);
            options.insert(EdnsOption::Subnet(subnet));
        }
        options.options.extend(extended_errors(&found));
        edns
    });
    found
}

/// Builds a SERVFAIL with one extended error.
pub(crate) fn servfail(code: EdeCode) -> Message {
    let mut message = Message::error_msg(0, OpCode::Query, ResponseCode::ServFail);
    let error = EdnsOption::Unknown(EXTENDED_ERROR, (code as u16).to_be_bytes().into());
    message.edns.insert(Edns::new()).options_mut().insert(error);
    message
}

/// Returns the extended errors of `message` as EDNS options.
pub(crate) fn extended_errors(message: &Message) -> Vec<(EdnsCode, EdnsOption)> {
    let options = message.edns.iter().flat_map(|it| &it.options().options);
    let errors = options.filter(|(code, _)| u16::from(*code) == EXTENDED_ERROR);
    errors.cloned().collect()
}

/// Returns whether the DO flag is set (RFC 3225).
pub(crate) fn is_dnssec_ok(message: &Message) -> bool {
    message.edns.as_ref().is_some_and(|it| it.flags().dnssec_ok)
}

/// Returns whether the RCODE is a definite answer about the name: NOERROR or NXDOMAIN.
pub(crate) fn is_conclusive(message: &Message) -> bool {
    let code = message.response_code;
    matches!(code, ResponseCode::NoError | ResponseCode::NXDomain)
}

/// Returns whether `message` is a referral to other servers (RFC 2308 §2.2).
pub(crate) fn is_referral(message: &Message) -> bool {
    let authorities = &message.authorities;
    has_type(authorities, RecordType::NS)
        && !has_type(authorities, RecordType::SOA)
        && message.answers.iter().all(|it| alias_target(it).is_some())
}

/// Returns whether any of `records` has this type.
pub(crate) fn has_type(records: &[Record], record_type: RecordType) -> bool {
    records.iter().any(|it| it.record_type() == record_type)
}

/// Returns whether a query of this type continues at the target of a CNAME (RFC 1034 §4.3.2, step
/// 3a).
pub(crate) fn follows_aliases(query_type: RecordType) -> bool {
    !matches!(query_type, RecordType::CNAME | RecordType::ANY)
}

/// Returns the target of a CNAME record.
pub(crate) fn alias_target(record: &Record) -> Option<&rr::Name> {
    match &record.data {
        RData::CNAME(target) => Some(&target.0),
        _ => None,
    }
}

/// Finds the zone, if any, that `name` belongs to.
pub(crate) fn match_zone<'s>(name: &rr::Name, settings: &'s Settings) -> ZoneMatch<'s> {
    let mut folded = Name::default();
    let read = name.to_bytes().ok().and_then(|wire| folded.parse(&wire));
    read.map_or(ZoneMatch::External, |_| settings.match_zone(&folded))
}

/// Shuffles each set of addresses, since most clients connect to the first.
pub(crate) fn shuffle_addresses(records: &mut [Record]) {
    for set in records.chunk_by_mut(is_same_address_set) {
        set.shuffle(&mut rand::rng());
    }
}

/// Returns whether both records are addresses of the same name and type.
pub(crate) fn is_same_address_set(a: &Record, b: &Record) -> bool {
    a.data.ip_addr().is_some() && a.record_type() == b.record_type() && a.name == b.name
}

/// Encodes as much of `message` as fits into `max_bytes`, always with its OPT record.
///
/// If answer or authority records must be omitted, the TC flag is set when `may_truncate` is true.
/// When it is false, TC is set only if the answer section is left with nothing but CNAME records,
/// or with no records.
pub(crate) fn encode(
    mut message: Message,
    max_bytes: u16,
    may_truncate: bool,
    settings: &Settings,
) -> Option<Vec<u8>> {
    // `emit` detects hickory's own truncation by the TC flag, so the flag must be clear in
    // `message`. It is set in the encoded bytes as the last step.
    let mut is_truncated = mem::take(&mut message.metadata.truncation);
    let emit = |message: &Message| emit(message, max_bytes, settings);
    let mut bytes = emit(&message);
    if bytes.is_none() {
        // Additional records are optional (RFC 2181 §9), except for glue (RFC 9471 §3.1).
        is_truncated |= is_referral(&message);
        message.additionals.clear();
        if let Some(edns) = &mut message.edns {
            edns.options_mut().remove(EXTENDED_ERROR.into());
        }
        bytes = emit(&message);
    }
    // If the message is still too long, drop required records: first the authority section, then
    // answer records from the end.
    if bytes.is_none() {
        message.authorities.clear();
        let all_answers = mem::take(&mut message.answers);
        // Binary search for the number of answer records that fit.
        let counts: Vec<_> = (1..=all_answers.len()).collect();
        let fitting_count = counts.partition_point(|count| {
            message.answers = all_answers.iter().take(*count).cloned().collect();
            emit(&message).is_some()
        });
        message.answers = all_answers.into_iter().take(fitting_count).collect();
        // An answer with only CNAME records would look like a negative answer, so it always gets
        // TC.
        is_truncated |= may_truncate || message.answers.iter().all(|it| alias_target(it).is_some());
        bytes = emit(&message);
    }
    let mut bytes = bytes?;
    if is_truncated {
        *bytes.get_mut(2)? |= TRUNCATED;
    }
    Some(bytes)
}

/// Encodes all of `message`, whose TC flag must be clear. Returns `None` if it does not fit.
fn emit(message: &Message, max_bytes: u16, settings: &Settings) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    let mut encoder = BinEncoder::new(&mut bytes);
    if !settings.compress {
        encoder.set_name_encoding(NameEncoding::Uncompressed);
    }
    message.emit(&mut encoder).ok()?;
    // At 64 KiB hickory truncates the message itself and sets TC. It leaves part of a record behind
    // and may drop the OPT record, so that result is unusable.
    (bytes.len() <= max_bytes.into() && bytes.get(2)? & TRUNCATED == 0).then_some(bytes)
}
