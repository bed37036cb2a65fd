//! Follows CNAMEs within the in-memory catalog, on a worker thread and without allocating
//! (RFC 1034 §4.3.2).
//!
//! A chain stops at its first repeated name. A chain that cannot be finished here is recorded in
//! `QueryState::pending_alias`. `server::aliases` then completes it on the slow path, whose tasks
//! may allocate and wait for I/O.

use super::addresses::{AddressOutcome, RecordTarget, write_node_address, write_service_addresses};
use super::zone;
use crate::answer::instances::select::RecordKind;
use crate::answer::instances::{lookup, routing};
use crate::answer::query_name::{DatacenterMatch, QueryName};
use crate::answer::state::{Context, PendingAlias, WorkerState, matches_qtype};
use crate::config::settings::{Zone, ZoneMatch};
use crate::wire::compress::{NameParts, NameSpan};
use crate::wire::encode::{Rcode, rtype};
use crate::wire::message::{Message, Section};
use crate::wire::name::Name;

/// Maximum number of names looked up after the first alias.
const MAX_DEPTH: usize = 3;

/// Writes the records of the queried type that the name at `alias` resolves to. Returns whether any
/// were omitted for lack of space.
pub(crate) fn follow(
    context: &Context<'_>,
    state: &mut WorkerState,
    message: &mut Message<'_>,
    destination: RecordTarget<'_>,
    alias: NameSpan,
) -> bool {
    if context.qtype == rtype::CNAME {
        return false; // The query is for the CNAME itself (RFC 1034 §3.6.2).
    }
    // Move the scratch name out, so that it can be used while the worker state is borrowed mutably.
    let mut name = std::mem::take(&mut state.buffers.alias_name);
    let mut followed = [None; MAX_DEPTH];
    let mut span = alias;
    // Assume that the chain stays unfinished; each exit that completes it clears `pending`.
    let (mut is_truncated, mut pending) = (false, Some(PendingAlias::Internal));
    let chain_start = message.mark();
    for depth in 0..MAX_DEPTH {
        let host = message.name_bytes(span);
        let mut earlier = followed.iter().flatten();
        let is_loop =
            earlier.any(|span: &NameSpan| message.name_bytes(*span).eq_ignore_ascii_case(host));
        // The slow path could not complete a loop or an invalid name either.
        if is_loop || message.is_question(host) || name.parse(host).is_none() {
            pending = None;
            break;
        }
        if let Some(step) = followed.get_mut(depth) {
            *step = Some(span);
        }
        let zone = match context.settings.match_zone(&name) {
            ZoneMatch::Catalog(zone) => zone,
            ZoneMatch::External => {
                pending = Some(PendingAlias::External);
                break;
            }
            // These zones are left to the slow path.
            ZoneMatch::Reverse(_) | ZoneMatch::Static => break,
        };
        let destination = RecordTarget { owner: NameParts::Existing(span), ..destination };
        // The CNAMEs of the chain do not count against the limit on answer records.
        let context =
            Context { max_answers: context.max_answers.saturating_add(depth + 1), ..*context };
        let start_offset = message.offset;
        match resolve(&context, state, message, destination, &name, zone) {
            None => break,
            Some((AddressOutcome::Alias(next), _)) => span = next,
            Some((AddressOutcome::Done { truncated }, soa_label)) => {
                is_truncated = truncated;
                if message.offset > start_offset {
                    pending = None;
                } else if !truncated && matches!(context.qtype, rtype::A | rtype::AAAA) {
                    // Stub resolvers query both address families, so NODATA is common. Answer it
                    // here too, instead of on the slow path.
                    let owner = span.without_first(name.start(soa_label));
                    zone::write_negative(message, Rcode::NoError, NameParts::Existing(owner));
                    pending = None;
                }
                break;
            }
        }
    }
    state.buffers.alias_name = name;
    match destination.section {
        // RFC 1034 §4.3.2: the CNAME itself answers ANY.
        Section::Answer if context.qtype != rtype::ANY => state.query.pending_alias = pending,
        // Drop an unresolved chain from the additional section. The client will query the target
        // itself.
        Section::Additional if pending.is_some() => message.rewind(chain_start),
        _ => {}
    }
    is_truncated
}

/// Writes the address records of `name`. Also returns the index of the label at which the owner
/// name of the SOA record starts, for a negative answer. Returns `None`, having written nothing, if
/// the name must be resolved on the slow path.
fn resolve(
    context: &Context<'_>,
    state: &mut WorkerState,
    message: &mut Message<'_>,
    destination: RecordTarget<'_>,
    name: &Name,
    zone: &Zone,
) -> Option<(AddressOutcome, usize)> {
    let settings = context.settings;
    let zone_start = name.label_count() - zone.label_count;
    let (query_name, datacenter) = QueryName::parse(name, zone_start, settings);
    // A name without a datacenter label always refers to this agent's datacenter, so a remote
    // datacenter's catalog cannot answer it.
    let is_answered_here = match datacenter {
        DatacenterMatch::Local => true,
        DatacenterMatch::Unspecified => !settings.is_remote,
        DatacenterMatch::Remote => false,
    };
    let (section, owner, ttl) = (destination.section, destination.owner, destination.ttl);
    match query_name {
        // An `addr` name carries its own answer, whatever its datacenter.
        QueryName::Address(ip) => {
            let truncated = matches_qtype(context.qtype, ip)
                && message.write_address(section, owner, ttl, ip).is_err();
            Some((AddressOutcome::Done { truncated }, zone_start))
        }
        _ if !is_answered_here => None,
        QueryName::NameServer => {
            zone::write_server_addresses(context, state, message, section, owner);
            Some((AddressOutcome::Done { truncated: false }, zone_start))
        }
        QueryName::Node { labels } => {
            let guard = state.node_by_labels(name.wire(0, labels)).ok()?;
            let outcome =
                write_node_address(context, state, message, destination, guard.as_deref()?);
            Some((outcome, labels))
        }
        // The slow path resolves a name with a port.
        QueryName::Service(query) if !query.implied && !query.has_port() => {
            let labels = query.labels;
            let outcome = lookup::resolve(context, state, name, labels, false, |state, found| {
                let (mut routes, mut found) = (None, found);
                routing::apply(context, state, &mut found, &mut routes).ok()?;
                // Without an eligible instance the name may fail over to another datacenter, which
                // is left to the slow path.
                let has_eligible = found.candidates.count(context, state, RecordKind::Target) > 0;
                has_eligible
                    .then(|| write_service_addresses(context, state, message, destination, &found))
            });
            Some((outcome.ok()??, labels))
        }
        _ => None,
    }
}
