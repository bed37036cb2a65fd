//! Answers service queries with the instances that `lookup` finds.

use super::addresses::{Spot, Step, put_service};
use super::{chain, srv, zone};
use crate::answer::instances::lookup;
use crate::answer::instances::lookup::{Absence, ServiceMatch};
use crate::answer::instances::select::Kind;
use crate::answer::tools::{Context, Tools, Verdict};
use crate::wire::compress::NameParts;
use crate::wire::edns::Code;
use crate::wire::encode::{Rcode, rtype};
use crate::wire::message::{Message, Section};
use crate::wire::name::Name;

/// Answers a query for the service named by the `labels` labels before the keyword. If the keyword
/// is `implied`, only SRV records exist. Returns `None`, having written nothing, if the lookup is
/// too expensive for this thread or another datacenter should answer.
pub(crate) fn answer(
    context: &Context<'_>,
    tools: &mut Tools,
    message: &mut Message<'_>,
    name: &Name,
    labels: usize,
    implied: bool,
) -> Option<Verdict> {
    let outcome = lookup::resolve(context, tools, name, labels, |tools, found| {
        if found.pool.count(context, tools, Kind::Target) == 0 {
            tools.reasons = found.reasons(tools);
            return None;
        }
        Some(put_found(context, tools, message, &found, implied))
    });
    if matches!(outcome, Ok(None) | Err(Absence::Missing))
        && tools.passes_on(lookup::parts(name, labels).0)
    {
        return None;
    }
    let owner = || NameParts::end_of_question(name, labels);
    Some(match outcome {
        Ok(Some(truncated)) => zone::conclude(context, message, name, labels, truncated),
        Ok(None) => Verdict {
            error: Some(Code::Other),
            ..zone::deny(message, Rcode::NoError, owner())
        },
        Err(Absence::Empty) => zone::deny(message, Rcode::NoError, owner()),
        Err(Absence::Missing) => zone::deny(message, Rcode::NxDomain, owner()),
        Err(Absence::Address(ip)) => zone::answer_address(context, message, name, ip),
        Err(Absence::Costly) => return None,
    })
}

/// Writes the records of a service that has eligible instances. Returns whether any were omitted
/// for lack of space.
pub(crate) fn put_found(
    context: &Context<'_>,
    tools: &mut Tools,
    message: &mut Message<'_>,
    found: &ServiceMatch<'_>,
    implied: bool,
) -> bool {
    match context.qtype {
        rtype::SRV => srv::put(context, tools, message, found),
        _ if implied => false,
        _ => {
            let spot = Spot {
                section: Section::Answer,
                owner: NameParts::Question,
                ttl: found.ttl,
            };
            match put_service(context, tools, message, spot, found) {
                Step::Done { truncated } => truncated,
                Step::Alias(place) => chain::follow(context, tools, message, spot, place),
            }
        }
    }
}
