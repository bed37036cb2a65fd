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
use crate::answer::query_name::{DatacenterMatch, QueryName, ServiceQuery};
use crate::answer::state::{Context, PendingAlias, WorkerState, matches_qtype};
use crate::config::settings::{Zone, ZoneMatch};
use crate::wire::compress::{NameParts, NameSpan};
use crate::wire::encode::{Rcode, rtype};
use crate::wire::message::{Message, Section};
use crate::wire::name::Name;

/// Maximum number of names looked up after the first alias.
const MAX_DEPTH: usize = 3;

/// How a chain of aliases ended.
#[derive(Clone, Copy)]
struct ChainEnd {
    /// Whether records were omitted for lack of space.
    truncated: bool,
    /// Set if the chain is unfinished.
    pending: Option<PendingAlias>,
}

impl ChainEnd {
    const FINISHED: Self = Self { truncated: false, pending: None };

    fn unfinished(target: PendingAlias) -> Self {
        Self { truncated: false, pending: Some(target) }
    }
}

/// The result of resolving one name of a chain.
struct Resolved {
    outcome: AddressOutcome,
    /// The index of the label at which the SOA's owner name starts, for a negative answer.
    soa_label: usize,
}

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

    let chain_start = message.mark();
    // Move the scratch name out, so that it can be used while the worker state is borrowed mutably.
    let mut name = std::mem::take(&mut state.buffers.alias_name);
    let end = write_chain(context, state, message, destination, alias, &mut name);
    state.buffers.alias_name = name;

    match destination.section {
        // Leave an unfinished chain to the slow path, unless the query is for ANY, which the CNAME
        // itself answers (RFC 1034 §4.3.2).
        Section::Answer if context.qtype != rtype::ANY => state.query.pending_alias = end.pending,
        // Drop an unresolved chain from the additional section. The client will query the target
        // itself.
        Section::Additional if end.pending.is_some() => message.rewind(chain_start),
        _ => {}
    }
    end.truncated
}

/// Resolves one alias after another, starting with the name at `alias`. `name` is scratch space.
fn write_chain(
    context: &Context<'_>,
    state: &mut WorkerState,
    message: &mut Message<'_>,
    destination: RecordTarget<'_>,
    alias: NameSpan,
    name: &mut Name,
) -> ChainEnd {
    let mut followed: [Option<NameSpan>; MAX_DEPTH] = [None; MAX_DEPTH];
    let mut span = alias;
    for depth in 0..MAX_DEPTH {
        let host = message.name_bytes(span);
        let is_loop = followed
            .iter()
            .flatten()
            .any(|earlier| message.name_bytes(*earlier).eq_ignore_ascii_case(host));
        // A loop or an invalid name counts as finished, because the slow path could not get any
        // further either.
        if is_loop || message.is_question(host) || name.parse(host).is_none() {
            return ChainEnd::FINISHED;
        }
        if let Some(step) = followed.get_mut(depth) {
            *step = Some(span);
        }

        let zone = match context.settings.match_zone(name) {
            ZoneMatch::Catalog(zone) => zone,
            ZoneMatch::External => return ChainEnd::unfinished(PendingAlias::External),
            // These zones are left to the slow path.
            ZoneMatch::Reverse(_) | ZoneMatch::Static => break,
        };
        let destination = RecordTarget { owner: NameParts::Existing(span), ..destination };
        // The CNAMEs of the chain do not count against the limit on answer records.
        let context =
            Context { max_answers: context.max_answers.saturating_add(depth + 1), ..*context };
        let start_offset = message.offset;
        let Some(resolved) = resolve(&context, state, message, destination, name, zone) else {
            break;
        };

        match resolved.outcome {
            AddressOutcome::Alias(next) => span = next,
            // Records were written, so the chain ends here.
            AddressOutcome::Done { truncated } if message.offset > start_offset => {
                return ChainEnd { truncated, pending: None };
            }
            // Stub resolvers query both address families, so NODATA is common. Answer it here too,
            // instead of on the slow path.
            AddressOutcome::Done { truncated: false }
                if matches!(context.qtype, rtype::A | rtype::AAAA) =>
            {
                let owner = span.without_first(name.start(resolved.soa_label));
                zone::write_negative(message, Rcode::NoError, NameParts::Existing(owner));
                return ChainEnd::FINISHED;
            }
            // Nothing was written, for lack of space or because of the query type.
            AddressOutcome::Done { truncated } => {
                return ChainEnd { truncated, pending: Some(PendingAlias::Internal) };
            }
        }
    }
    ChainEnd::unfinished(PendingAlias::Internal)
}

/// Writes the address records of `name`. Returns `None`, having written nothing, if the name must
/// be resolved on the slow path.
fn resolve(
    context: &Context<'_>,
    state: &mut WorkerState,
    message: &mut Message<'_>,
    destination: RecordTarget<'_>,
    name: &Name,
    zone: &Zone,
) -> Option<Resolved> {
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

    let RecordTarget { section, owner, ttl } = destination;
    match query_name {
        // An `addr` name carries its own answer, whatever its datacenter.
        QueryName::Address(ip) => {
            let truncated = matches_qtype(context.qtype, ip)
                && message.write_address(section, owner, ttl, ip).is_err();
            Some(Resolved { outcome: AddressOutcome::Done { truncated }, soa_label: zone_start })
        }
        _ if !is_answered_here => None,
        QueryName::NameServer => {
            zone::write_server_addresses(context, state, message, section, owner);
            let outcome = AddressOutcome::Done { truncated: false };
            Some(Resolved { outcome, soa_label: zone_start })
        }
        QueryName::Node { labels } => {
            let view = state.node_by_labels(name.wire(0, labels)).ok()?;
            let outcome =
                write_node_address(context, state, message, destination, view.as_deref()?);
            Some(Resolved { outcome, soa_label: labels })
        }
        // A name with a port, or without the label `service`, is left to the slow path.
        QueryName::Service(query) if !query.implied && !query.has_port() => {
            let outcome = resolve_service(context, state, message, destination, name, query)?;
            Some(Resolved { outcome, soa_label: query.labels })
        }
        _ => None,
    }
}

/// Like [`resolve`], for the name of a service.
fn resolve_service(
    context: &Context<'_>,
    state: &mut WorkerState,
    message: &mut Message<'_>,
    destination: RecordTarget<'_>,
    name: &Name,
    query: ServiceQuery,
) -> Option<AddressOutcome> {
    let has_port = query.has_port();
    let outcome =
        lookup::resolve(context, state, name, query.labels, has_port, |state, matched| {
            let mut routes = None;
            // The match will borrow from `routes`, so it needs a copy with a shorter lifetime.
            let mut found = matched;
            routing::apply(context, state, &mut found, &mut routes).ok()?;
            // Without an eligible instance the name may fail over to another datacenter, which is
            // left to the slow path.
            if found.candidates.count(context, state, RecordKind::Target) == 0 {
                return None;
            }
            Some(write_service_addresses(context, state, message, destination, &found))
        });
    outcome.ok()?
}
