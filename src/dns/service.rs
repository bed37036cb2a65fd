//! Names of services: the A, AAAA and CNAME records of the instances that `lookup` finds.

use std::net::IpAddr;

use crate::store::catalog::index::InstanceView;

use super::answer::{Context, Tools, Verdict, answer_address};
use super::compress::{NameParts, Place};
use super::edns::Code;
use super::encode::{Message, Rcode, Section, Unwritten, rtype};
use super::lookup::{Absence, ServiceMatch};
use super::name::Name;
use super::partial::{self, Cut, Limit};
use super::select::Kind;
use super::{chain, lookup, node, srv, zone};

/// Least octets of an address record with a compressed owner.
const ADDRESS_OCTETS_MIN: usize = 16;

/// Answers the name of a service, whose first `labels` labels stand before the keyword. An
/// `implied` keyword leaves SRV records only. `None`, with nothing written, where that takes too
/// long for here.
pub(super) fn answer(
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
    let owner = || NameParts::end_of_question(name, labels);
    Some(match outcome {
        Ok(Some(truncated)) => conclude(context, message, name, labels, truncated),
        Ok(None) => Verdict {
            error: Some(Code::Other),
            ..zone::deny(message, Rcode::NoError, owner())
        },
        Err(Absence::Empty) => zone::deny(message, Rcode::NoError, owner()),
        Err(Absence::Missing) => zone::deny(message, Rcode::NxDomain, owner()),
        Err(Absence::Address(ip)) => answer_address(context, message, name, ip),
        Err(Absence::Costly) => return None,
    })
}

/// Where records go.
#[derive(Clone, Copy, Debug)]
pub(super) struct Spot<'a> {
    pub(super) section: Section,
    pub(super) owner: NameParts<'a>,
    pub(super) ttl: u32,
}

/// What became of writing addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// They are written, or there were none; whether any did not fit.
    Done {
        /// Some did not fit.
        truncated: bool,
    },
    /// A CNAME is written instead; its target is here.
    Alias(Place),
}

/// Writes the records of a service that has eligible instances. Whether any was left out for want of
/// room.
fn put_found(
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
            match put_addresses(context, tools, message, spot, found) {
                Step::Done { truncated } => truncated,
                Step::Alias(place) => chain::follow(context, tools, message, spot, place),
            }
        }
    }
}

/// NODATA where nothing was written, unless something was left out for want of room. The keyword is
/// the label of `name` behind the first `labels`.
pub(super) fn conclude(
    context: &Context<'_>,
    message: &mut Message<'_>,
    name: &Name,
    labels: usize,
    truncated: bool,
) -> Verdict {
    match (message.answers(), truncated) {
        (0, false) => {
            let owner = NameParts::end_of_question(name, labels);
            zone::deny(message, Rcode::NoError, owner)
        }
        // An empty answer without TC would say that there is nothing.
        (0, true) => Verdict::answered(true),
        (_, truncated) => Verdict::answered(truncated && context.settings.enable_truncate),
    }
}

/// Writes the address records that fit the type asked or, where all instances have host names, one
/// CNAME: RFC 2181 §10.1 allows none beside other records.
pub(super) fn put_addresses(
    context: &Context<'_>,
    tools: &mut Tools,
    message: &mut Message<'_>,
    spot: Spot<'_>,
    found: &ServiceMatch<'_>,
) -> Step {
    let pool = found.pool;
    let kind = match context.qtype {
        rtype::A => Some(Kind::V4),
        rtype::AAAA => Some(Kind::V6),
        rtype::ANY => Some(Kind::Any),
        _ => None,
    };
    if let Some(kind) = kind {
        if let Some(instance) = pool.only(context, kind) {
            let choice = std::iter::once((0, instance));
            let (_, limit) = put_each(context, message, spot, kind, choice);
            let truncated = limit.is_some();
            return Step::Done { truncated };
        }
        let capacity = message.room() / ADDRESS_OCTETS_MIN;
        let choice = pool.select(context, tools, kind, capacity);
        if choice.is_possible() {
            let (answered, limit) = put_each(context, message, spot, kind, choice);
            if let Some(limit) = limit
                && spot.section == Section::Answer
            {
                let cut = Cut {
                    kind,
                    answered,
                    limit,
                    room: message.room(),
                };
                partial::note(context, tools, found, cut);
            }
            // The operator's own limit is nothing that a client could fetch over TCP.
            let truncated = limit.is_some_and(|limit| limit != Limit::Addresses);
            return Step::Done { truncated };
        }
    }
    if pool.count(context, tools, Kind::Any) > 0 {
        return Step::Done { truncated: false };
    }
    let Some((_, instance)) = pool.select(context, tools, Kind::Host, 1).next() else {
        return Step::Done { truncated: false };
    };
    match instance.host() {
        // A service that is said to be where it is asked is where its node is.
        Some(host) if message.is_same(spot.owner, host) => {
            node::put(context, tools, message, spot, &instance.node)
        }
        Some(host) => put_alias(tools, message, spot, host),
        None => Step::Done { truncated: false },
    }
}

/// Writes one address for each instance. How many there are now, and what left the others out.
fn put_each<'v>(
    context: &Context<'_>,
    message: &mut Message<'_>,
    spot: Spot<'_>,
    kind: Kind,
    choice: impl Iterator<Item = (usize, &'v InstanceView)>,
) -> (usize, Option<Limit>) {
    let mut written = 0;
    for (_, instance) in choice {
        if written == context.settings.a_record_limit {
            return (written, Some(Limit::Addresses));
        }
        if spot.section == Section::Answer && message.answers() >= context.answers_max {
            return (written, Some(Limit::Answers));
        }
        let ip = match kind {
            Kind::V4 => instance.v4.map(IpAddr::V4),
            Kind::V6 => instance.v6.map(IpAddr::V6),
            Kind::Any | Kind::Target | Kind::Host => instance.any(),
        };
        let Some(ip) = ip else { continue };
        if message
            .address(spot.section, spot.owner, spot.ttl, ip)
            .is_err()
        {
            return (written, Some(Limit::Octets));
        }
        written += 1;
    }
    (written, None)
}

/// Writes a CNAME to a host name.
pub(super) fn put_alias(
    tools: &Tools,
    message: &mut Message<'_>,
    spot: Spot<'_>,
    host: &[u8],
) -> Step {
    let target = NameParts::Whole(host);
    match message.pointer(spot.section, spot.owner, rtype::CNAME, spot.ttl, target) {
        Ok(place) => Step::Alias(place),
        Err(Unwritten::Full) => Step::Done { truncated: true },
        Err(Unwritten::Unencodable) => {
            tools.count_unencodable();
            Step::Done { truncated: false }
        }
    }
}
