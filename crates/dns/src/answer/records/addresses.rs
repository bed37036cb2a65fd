//! Writes the A, AAAA and CNAME records of a node or of a service's instances, for the query name
//! or for the target of an alias.

use std::net::IpAddr;

use herald_store::catalog::index::{InstanceView, NodeView};

use crate::answer::instances::lookup::ServiceMatch;
use crate::answer::instances::select::Kind;
use crate::answer::partial::{self, Cut, Limit};
use crate::answer::tools::{Context, Tools};
use crate::wire::compress::{NameParts, Place};
use crate::wire::encode::rtype;
use crate::wire::message::{Message, Section, Unwritten};

/// Minimum size of an address record with a compressed owner name.
const ADDRESS_OCTETS_MIN: usize = 16;

/// The section, owner name and TTL of the records to write.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Spot<'a> {
    pub(crate) section: Section,
    pub(crate) owner: NameParts<'a>,
    pub(crate) ttl: u32,
}

/// The outcome of writing addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// The addresses, if any, were written. `truncated` is set if some did not fit.
    Done { truncated: bool },
    /// A CNAME was written instead. Holds the position of its target.
    Alias(Place),
}

/// Writes the address records of the queried type or, if all instances have host names, a single
/// CNAME. RFC 2181 §10.1 forbids a CNAME alongside other records.
pub(crate) fn put_service(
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
        // Fast path: a single instance needs no shuffling.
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
            // Do not set TC for `a_record_limit`: a retry over TCP would return no more records.
            let truncated = limit.is_some_and(|limit| limit != Limit::Addresses);
            return Step::Done { truncated };
        }
    }
    // The name has records of another type, which rules out a CNAME.
    if pool.count(context, tools, Kind::Any) > 0 {
        return Step::Done { truncated: false };
    }
    let Some((_, instance)) = pool.select(context, tools, Kind::Host, 1).next() else {
        return Step::Done { truncated: false };
    };
    match instance.host() {
        // An instance whose host name is the queried name itself resolves to its node's address.
        Some(host) if message.is_same(spot.owner, host) => {
            put_node(context, tools, message, spot, &instance.node)
        }
        Some(host) => put_alias(tools, message, spot, host),
        None => Step::Done { truncated: false },
    }
}

/// Writes one address per instance. Returns the number written, and the limit that stopped it, if
/// any.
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

/// Writes the node's address of the queried type, or a CNAME if its address is a host name.
pub(crate) fn put_node(
    context: &Context<'_>,
    tools: &Tools,
    message: &mut Message<'_>,
    spot: Spot<'_>,
    node: &NodeView,
) -> Step {
    let ip = match context.qtype {
        rtype::A => node.v4.map(IpAddr::V4),
        rtype::AAAA => node.v6.map(IpAddr::V6),
        rtype::ANY => node.any,
        _ => None,
    };
    if let Some(ip) = ip {
        let written = message.address(spot.section, spot.owner, spot.ttl, ip);
        return Step::Done {
            truncated: written.is_err(),
        };
    }
    let asks_address = matches!(
        context.qtype,
        rtype::A | rtype::AAAA | rtype::ANY | rtype::CNAME
    );
    match &node.host {
        Some(host) if asks_address && node.any.is_none() => put_alias(tools, message, spot, host),
        _ => Step::Done { truncated: false },
    }
}

/// Writes a CNAME to a host name.
fn put_alias(tools: &Tools, message: &mut Message<'_>, spot: Spot<'_>, host: &[u8]) -> Step {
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
