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

use super::edns::{EdeCode, OPTION_EXTENDED_ERROR};
use super::flags;
use super::name::Name;
use crate::config::settings::{Settings, ZoneMatch};

/// When a response that omits answer or authority records gets the TC flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TcPolicy {
    /// Whenever such a record is omitted.
    OnAnyOmission,
    /// Only if the answer section is left with nothing but CNAME records, or with no records.
    OnlyIfUnusable,
}

/// Builds the response to `query` from the records, RCODE and extended errors in `found`, the
/// result of the lookup.
pub(crate) fn for_query(
    query: &Message,
    mut found: Message,
    client: IpAddr,
    settings: &Settings,
) -> Message {
    let header = &mut found.metadata;
    header.id = query.id;
    header.message_type = MessageType::Response;
    header.recursion_desired = query.recursion_desired;
    header.recursion_available = settings.recurses_for(client);
    header.checking_disabled = query.checking_disabled;
    // RFC 6840 §5.8: report the data as authentic only to a client that has set DO or AD.
    header.authentic_data &= query.authentic_data || is_dnssec_ok(query);

    found.queries.clone_from(&query.queries);
    found.edns = query.edns.as_ref().map(|query_edns| response_edns(query_edns, &found, settings));
    found
}

/// Builds the OPT record that responds to `query_edns`, with the extended errors of `found`.
fn response_edns(query_edns: &Edns, found: &Message, settings: &Settings) -> Edns {
    let mut edns = Edns::new();
    edns.set_max_payload(settings.edns_size);
    edns.set_dnssec_ok(query_edns.flags().dnssec_ok);

    let options = edns.options_mut();
    if let Some(EdnsOption::Subnet(mut subnet)) = query_edns.option(EdnsCode::Subnet).cloned() {
        // RFC 7871 §7.2.1: the answer is the same for all clients.
        subnet.set_scope_prefix(0);
        options.insert(EdnsOption::Subnet(subnet));
    }
    options.options.extend(extended_errors(found));
    edns
}

/// Builds a SERVFAIL with one extended error.
pub(crate) fn servfail(code: EdeCode) -> Message {
    // The ID 0 is a placeholder: the client's response takes its ID from the query.
    let mut message = Message::error_msg(0, OpCode::Query, ResponseCode::ServFail);
    let error = EdnsOption::Unknown(OPTION_EXTENDED_ERROR, (code as u16).to_be_bytes().into());
    message.edns.insert(Edns::new()).options_mut().insert(error);
    message
}

/// Returns the extended errors of `message` as EDNS options.
pub(crate) fn extended_errors(message: &Message) -> Vec<(EdnsCode, EdnsOption)> {
    let options = message.edns.iter().flat_map(|edns| &edns.options().options);
    let errors = options.filter(|(code, _)| u16::from(*code) == OPTION_EXTENDED_ERROR);
    errors.cloned().collect()
}

/// Returns whether the DO flag is set (RFC 3225).
pub(crate) fn is_dnssec_ok(message: &Message) -> bool {
    message.edns.as_ref().is_some_and(|edns| edns.flags().dnssec_ok)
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
        && has_only_aliases(&message.answers)
}

/// Returns whether all of `records` are CNAME records, which is also the case if there are none.
fn has_only_aliases(records: &[Record]) -> bool {
    records.iter().all(|record| alias_target(record).is_some())
}

/// Returns whether any of `records` has this type.
pub(crate) fn has_type(records: &[Record], record_type: RecordType) -> bool {
    records.iter().any(|record| record.record_type() == record_type)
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
    let Ok(wire) = name.to_bytes() else {
        return ZoneMatch::External;
    };
    match folded.parse(&wire) {
        Some(_) => settings.match_zone(&folded),
        None => ZoneMatch::External,
    }
}

/// Shuffles each set of addresses, since most clients connect to the first.
pub(crate) fn shuffle_addresses(records: &mut [Record]) {
    for set in records.chunk_by_mut(is_same_address_set) {
        set.shuffle(&mut rand::rng());
    }
}

/// Returns whether both records are addresses of the same name and type.
pub(crate) fn is_same_address_set(first: &Record, second: &Record) -> bool {
    first.data.ip_addr().is_some()
        && first.record_type() == second.record_type()
        && first.name == second.name
}

/// Encodes as much of `message` as fits into `max_bytes`, always with its OPT record. Returns
/// `None` if the message cannot be encoded within that size even without its other records.
pub(crate) fn encode(
    mut message: Message,
    max_bytes: u16,
    tc_policy: TcPolicy,
    settings: &Settings,
) -> Option<Vec<u8>> {
    // `emit` detects hickory's own truncation by the TC flag, so the flag must be clear in
    // `message`. It is set in the encoded bytes as the last step.
    let mut is_truncated = mem::take(&mut message.metadata.truncation);
    let mut encoded = emit(&message, max_bytes, settings);

    if encoded.is_none() {
        // If the message is too long, first drop the additional records and the extended errors.
        // Only a referral gets TC for that: additional records are optional (RFC 2181 §9), except
        // for glue (RFC 9471 §3.1).
        is_truncated |= is_referral(&message);
        message.additionals.clear();
        if let Some(edns) = &mut message.edns {
            edns.options_mut().remove(OPTION_EXTENDED_ERROR.into());
        }
        encoded = emit(&message, max_bytes, settings);
    }

    // If the message is still too long, drop required records: the whole authority section, and as
    // many answer records from the end as necessary.
    if encoded.is_none() {
        message.authorities.clear();
        retain_fitting_answers(&mut message, max_bytes, settings);
        // An answer with only CNAME records would look like a negative answer, so it always gets
        // TC.
        is_truncated |= tc_policy == TcPolicy::OnAnyOmission || has_only_aliases(&message.answers);
        encoded = emit(&message, max_bytes, settings);
    }

    let mut bytes = encoded?;
    if is_truncated {
        *bytes.get_mut(flags::HIGH_BYTE)? |= flags::TRUNCATED;
    }
    Some(bytes)
}

/// Removes answer records from the end until `message` fits into `max_bytes`, by binary search.
fn retain_fitting_answers(message: &mut Message, max_bytes: u16, settings: &Settings) {
    let all_answers = mem::take(&mut message.answers);
    let counts: Vec<_> = (1..=all_answers.len()).collect();
    // The counts start at 1, so the number of counts that fit is also the highest such count.
    let fitting_count = counts.partition_point(|count| {
        message.answers = all_answers.iter().take(*count).cloned().collect();
        emit(message, max_bytes, settings).is_some()
    });
    message.answers = all_answers.into_iter().take(fitting_count).collect();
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
    let is_truncated = bytes.get(flags::HIGH_BYTE)? & flags::TRUNCATED != 0;
    if is_truncated || bytes.len() > usize::from(max_bytes) {
        return None;
    }
    Some(bytes)
}
