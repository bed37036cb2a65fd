//! Writes the A, AAAA and CNAME records of a node or of a service's instances, for the query name
//! or for the target of an alias.

use std::net::IpAddr;

use herald_store::catalog::index::{InstanceView, NodeView};

use crate::answer::instances::lookup::ServiceMatch;
use crate::answer::instances::select::RecordKind;
use crate::answer::partial::{self, AnswerLimit, Omission};
use crate::answer::state::{Context, WorkerState};
use crate::wire::compress::{NameParts, NameSpan};
use crate::wire::encode::rtype;
use crate::wire::message::{Message, Section, WriteError};

/// Minimum size of an address record: 2 bytes for a compressed owner name, 10 for the fixed fields,
/// and 4 for an IPv4 address.
const MIN_ADDRESS_RECORD_BYTES: usize = 16;

/// The section, owner name and TTL of the records to write.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RecordTarget<'a> {
    pub(crate) section: Section,
    pub(crate) owner: NameParts<'a>,
    pub(crate) ttl: u32,
}

/// The outcome of writing addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AddressOutcome {
    /// The addresses, if any, were written. `truncated` is set if some did not fit.
    Done { truncated: bool },
    /// A CNAME was written instead. Holds the position of its target.
    Alias(NameSpan),
}

/// The point at which a limit stopped the writing of addresses.
#[derive(Clone, Copy, Debug)]
struct Cutoff {
    /// Number of addresses that were written.
    written: usize,
    limit: AnswerLimit,
}

/// Writes the address records of the queried type or, if all instances have host names, a single
/// CNAME. RFC 2181 §10.1 forbids a CNAME alongside other records.
pub(crate) fn write_service_addresses(
    context: &Context<'_>,
    state: &mut WorkerState,
    message: &mut Message<'_>,
    destination: RecordTarget<'_>,
    service_match: &ServiceMatch<'_>,
) -> AddressOutcome {
    let candidates = service_match.candidates;
    let kind = match context.qtype {
        rtype::A => Some(RecordKind::V4),
        rtype::AAAA => Some(RecordKind::V6),
        rtype::ANY => Some(RecordKind::Any),
        _ => None,
    };
    if let Some(kind) = kind {
        // Fast path: a single instance needs no shuffling.
        if let Some(instance) = candidates.single(context, kind) {
            // The 0 stands in for the instance's position, which `write_addresses` ignores.
            let selection = std::iter::once((0, instance));
            let cutoff = write_addresses(context, message, destination, kind, selection);
            return AddressOutcome::Done { truncated: cutoff.is_some() };
        }

        // `capacity` is an upper bound on the number of records that fit. The selection chooses its
        // algorithm by that number. One instance beyond `max_answers` is drawn, which shows that
        // the answer omits some.
        let capacity = (message.remaining() / MIN_ADDRESS_RECORD_BYTES)
            .min(context.max_answers.saturating_add(1));
        let selection = candidates.select(context, state, kind, capacity);
        if selection.has_remaining() {
            let cutoff = write_addresses(context, message, destination, kind, selection);
            let Some(Cutoff { written, limit }) = cutoff else {
                return AddressOutcome::Done { truncated: false };
            };
            // Report omitted instances only for the answer section, not for the additional section.
            if destination.section == Section::Answer {
                let omission =
                    Omission { kind, answered: written, limit, remaining: message.remaining() };
                partial::report(context, state, service_match, omission);
            }
            // Do not set TC for `a_record_limit`: a retry over TCP would return no more records.
            return AddressOutcome::Done { truncated: limit != AnswerLimit::Addresses };
        }
    }

    // No instance has an address of the queried type. But if one has any other IP address, the name
    // has records, which rules out a CNAME.
    if candidates.count(context, state, RecordKind::Any) > 0 {
        return AddressOutcome::Done { truncated: false };
    }

    // A name can have only one CNAME, so pick one of the host names at random.
    let mut hosts = candidates.select(context, state, RecordKind::Host, 1);
    let Some((_, instance)) = hosts.next() else {
        return AddressOutcome::Done { truncated: false };
    };
    match instance.host() {
        // An instance whose host name is the queried name itself resolves to its node's address.
        Some(host) if message.is_same_name(destination.owner, host) => {
            write_node_address(context, state, message, destination, &instance.node)
        }
        Some(host) => write_cname(state, message, destination, host),
        None => AddressOutcome::Done { truncated: false },
    }
}

/// Writes one address per instance. Returns `None` if all were written.
fn write_addresses<'v>(
    context: &Context<'_>,
    message: &mut Message<'_>,
    destination: RecordTarget<'_>,
    kind: RecordKind,
    selection: impl Iterator<Item = (usize, &'v InstanceView)>,
) -> Option<Cutoff> {
    let RecordTarget { section, owner, ttl } = destination;
    let mut written = 0;
    for (_, instance) in selection {
        if written == context.settings.a_record_limit {
            return Some(Cutoff { written, limit: AnswerLimit::Addresses });
        }
        if section == Section::Answer && message.answer_count() >= context.max_answers {
            return Some(Cutoff { written, limit: AnswerLimit::Answers });
        }
        let ip = match kind {
            RecordKind::V4 => instance.v4.map(IpAddr::V4),
            RecordKind::V6 => instance.v6.map(IpAddr::V6),
            RecordKind::Any | RecordKind::Target | RecordKind::Host => instance.any(),
        };
        let Some(ip) = ip else { continue };
        if message.write_address(section, owner, ttl, ip).is_err() {
            return Some(Cutoff { written, limit: AnswerLimit::MessageSize });
        }
        written += 1;
    }
    None
}

/// Writes the node's address of the queried type, or a CNAME if its address is a host name.
pub(crate) fn write_node_address(
    context: &Context<'_>,
    state: &WorkerState,
    message: &mut Message<'_>,
    destination: RecordTarget<'_>,
    node: &NodeView,
) -> AddressOutcome {
    let ip = match context.qtype {
        rtype::A => node.v4.map(IpAddr::V4),
        rtype::AAAA => node.v6.map(IpAddr::V6),
        rtype::ANY => node.any,
        _ => None,
    };
    if let Some(ip) = ip {
        let RecordTarget { section, owner, ttl } = destination;
        let truncated = message.write_address(section, owner, ttl, ip).is_err();
        return AddressOutcome::Done { truncated };
    }

    let wants_address = matches!(context.qtype, rtype::A | rtype::AAAA | rtype::ANY | rtype::CNAME);
    match &node.host {
        Some(host) if wants_address && node.any.is_none() => {
            write_cname(state, message, destination, host)
        }
        _ => AddressOutcome::Done { truncated: false },
    }
}

/// Writes a CNAME to a host name.
fn write_cname(
    state: &WorkerState,
    message: &mut Message<'_>,
    destination: RecordTarget<'_>,
    host: &[u8],
) -> AddressOutcome {
    let RecordTarget { section, owner, ttl } = destination;
    match message.write_name_record(section, owner, rtype::CNAME, ttl, NameParts::Whole(host)) {
        Ok(span) => AddressOutcome::Alias(span),
        Err(WriteError::Full) => AddressOutcome::Done { truncated: true },
        // A retry over TCP would not help, so TC is not set.
        Err(WriteError::Unencodable) => {
            state.count_unencodable();
            AddressOutcome::Done { truncated: false }
        }
    }
}
