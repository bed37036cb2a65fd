//! Answers service queries with the instances that the module `lookup` finds.

use super::addresses::{AddressOutcome, RecordTarget, write_service_addresses};
use super::{cname, srv, zone};
use crate::answer::instances::lookup::{NoMatch, ServiceMatch};
use crate::answer::instances::select::RecordKind;
use crate::answer::instances::{lookup, routing};
use crate::answer::query_name::ServiceQuery;
use crate::answer::state::{Context, Outcome, WorkerState};
use crate::wire::compress::NameParts;
use crate::wire::edns::EdeCode;
use crate::wire::encode::{Rcode, rtype};
use crate::wire::message::{Message, Section};
use crate::wire::name::Name;

/// What was written for a service that exists.
#[derive(Clone, Copy)]
enum Written {
    /// Its records. `truncated` is set if some did not fit.
    Records { truncated: bool },
    /// Nothing, because no instance is eligible.
    NoInstance,
}

/// Answers a query for the service name `name`. `query` is the result of parsing that name.
///
/// Returns `None`, having written nothing, if the lookup is too expensive for this thread or
/// another datacenter should answer.
pub(crate) fn answer(
    context: &Context<'_>,
    state: &mut WorkerState,
    message: &mut Message<'_>,
    name: &Name,
    query: ServiceQuery,
) -> Option<Outcome> {
    let ServiceQuery { labels, implied: is_srv_only, .. } = query;
    let has_port = query.has_port();
    let resolved = lookup::resolve(context, state, name, labels, has_port, |state, found| {
        if has_port || routing::applies(context, &found) {
            return write_routed(context, state, message, &found, is_srv_only, query.port(name));
        }
        Ok(write_if_eligible(context, state, message, &found, is_srv_only))
    });
    let outcome = resolved.flatten();

    // `try_defer` leaves the query to a failover datacenter. That also applies to a service that is
    // not registered here.
    if matches!(outcome, Ok(Written::NoInstance) | Err(NoMatch::Missing))
        && state.try_defer(lookup::split_service_name(name, labels).service)
    {
        return None;
    }

    let owner = || NameParts::question_suffix(name, labels);
    Some(match outcome {
        Ok(Written::Records { truncated }) => {
            zone::finish_answer(context, message, name, labels, truncated)
        }
        // The service exists but no instance is eligible: NODATA, with the reasons in an extended
        // error.
        Ok(Written::NoInstance) => Outcome {
            error: Some(EdeCode::Other),
            ..zone::write_negative(message, Rcode::NoError, owner())
        },
        Err(NoMatch::EmptyNonTerminal) => zone::write_negative(message, Rcode::NoError, owner()),
        Err(NoMatch::Missing) => zone::write_negative(message, Rcode::NxDomain, owner()),
        Err(NoMatch::Address(ip)) => zone::answer_address(context, message, name, ip),
        Err(NoMatch::TooExpensive) => return None,
    })
}

/// Like [`write_if_eligible`], but first selects the instances that have the named `port`, and
/// applies the rules of the module `routing`: the guard and zone-aware answers.
#[cold]
#[inline(never)]
fn write_routed(
    context: &Context<'_>,
    state: &mut WorkerState,
    message: &mut Message<'_>,
    found: &ServiceMatch<'_>,
    is_srv_only: bool,
    port: Option<&[u8]>,
) -> Result<Written, NoMatch> {
    // `found` will borrow from `port_view` and `routes`, so it must be a copy with a shorter
    // lifetime.
    let mut port_view = None;
    let mut routes = None;
    let mut found = *found;
    found.select_port(context, state, port, &mut port_view)?;
    routing::apply(context, state, &mut found, &mut routes)?;
    Ok(write_if_eligible(context, state, message, &found, is_srv_only))
}

/// Like [`write_records`], but if no instance is eligible, it records the reasons instead.
#[inline]
fn write_if_eligible(
    context: &Context<'_>,
    state: &mut WorkerState,
    message: &mut Message<'_>,
    found: &ServiceMatch<'_>,
    is_srv_only: bool,
) -> Written {
    // Every eligible instance has an SRV record, so this counts them all.
    if found.candidates.count(context, state, RecordKind::Target) == 0 {
        state.query.exclusions = found.exclusions(state);
        state.query.has_no_instance = true;
        return Written::NoInstance;
    }
    let truncated = write_records(context, state, message, found, is_srv_only);
    Written::Records { truncated }
}

/// Writes the records of a service that has eligible instances. Returns whether any were omitted
/// for lack of space. With `is_srv_only`, the name has no records of other types.
pub(crate) fn write_records(
    context: &Context<'_>,
    state: &mut WorkerState,
    message: &mut Message<'_>,
    service_match: &ServiceMatch<'_>,
    is_srv_only: bool,
) -> bool {
    match context.qtype {
        rtype::SRV => srv::write_answer(context, state, message, service_match),
        _ if is_srv_only => false,
        _ => {
            let destination = RecordTarget {
                section: Section::Answer,
                owner: NameParts::Question,
                ttl: service_match.ttl,
            };
            match write_service_addresses(context, state, message, destination, service_match) {
                AddressOutcome::Done { truncated } => truncated,
                AddressOutcome::Alias(span) => {
                    cname::follow(context, state, message, destination, span)
                }
            }
        }
    }
}
