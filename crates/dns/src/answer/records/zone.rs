//! The zone's own records (SOA, NS and `ns.<zone>`), and negative answers.
//!
//! This module also answers names that encode an address, and determines each answer's outcome.

use std::net::IpAddr;
use std::sync::Arc;

use herald_base::clock;
use herald_store::catalog::index::NodeView;
use herald_types::is_dns_label;

use crate::answer::instances::select::{Kind, Selection, Spans};
use crate::answer::tools::{Context, Tools, Verdict, fits_type};
use crate::wire::compress::{NameParts, Place};
use crate::wire::encode::{Rcode, rtype};
use crate::wire::message::{Message, Section, Unwritten};
use crate::wire::name::Name;

/// The service whose instances are the servers.
pub(crate) const SERVERS: &[u8] = b"consul";
/// Maximum number of name servers in one answer.
const NAME_SERVERS_MAX: usize = 3;

/// Writes a NODATA or NXDOMAIN answer. The authority section gets an SOA (RFC 2308 §2.1, §2.2),
/// which tells resolvers how long to cache it (§5).
///
/// `owner` is the lowest name that a resolver may forward to herald, such as `service.<zone>`. BIND
/// turns NODATA into SERVFAIL if the SOA is from above the zone that it forwards.
pub(crate) fn deny(message: &mut Message<'_>, rcode: Rcode, owner: NameParts<'_>) -> Verdict {
    // This fails only if a very long zone name does not fit in a very small answer.
    let _ = message.soa(Section::Authority, owner, serial());
    Verdict {
        rcode,
        truncated: false,
        error: None,
    }
}

/// Answers a query for the zone apex.
pub(crate) fn answer_apex(
    context: &Context<'_>,
    tools: &mut Tools,
    message: &mut Message<'_>,
) -> Verdict {
    match context.qtype {
        rtype::SOA => {
            let written = message.soa(Section::Answer, NameParts::Question, serial());
            put_name_servers(context, tools, message, Section::Authority);
            Verdict::answered(written == Err(Unwritten::Full))
        }
        rtype::NS => {
            let truncated = put_name_servers(context, tools, message, Section::Answer);
            if message.answers() == 0 && !truncated {
                return deny(message, Rcode::NoError, NameParts::Question);
            }
            Verdict::answered(truncated && context.settings.enable_truncate)
        }
        _ => deny(message, Rcode::NoError, NameParts::Question),
    }
}

/// Answers `ns.<zone>` with the addresses of up to three servers, or else of this agent's own node.
pub(crate) fn answer_name_server(
    context: &Context<'_>,
    tools: &mut Tools,
    message: &mut Message<'_>,
) -> Verdict {
    put_server_addresses(
        context,
        tools,
        message,
        Section::Answer,
        NameParts::Question,
    );
    match message.answers() {
        0 => deny(message, Rcode::NoError, NameParts::Apex),
        _ => Verdict::answered(false),
    }
}

/// Writes the addresses of `ns.<zone>` that match the query type.
pub(crate) fn put_server_addresses(
    context: &Context<'_>,
    tools: &mut Tools,
    message: &mut Message<'_>,
    section: Section,
    owner: NameParts<'_>,
) {
    let servers = servers(context, tools, |node| {
        node.v4.is_some() || node.v6.is_some()
    });
    let own = match servers {
        [None, ..] => tools.node(&context.settings.node_folded),
        _ => None,
    };
    let own = own.as_deref().and_then(Option::as_ref);
    for node in servers.iter().flatten().chain(own) {
        for ip in addresses(node).filter(|ip| fits_type(context.qtype, *ip)) {
            // Skip what does not fit, since any one server will do.
            let _ = message.address(section, owner, context.settings.node_ttl, ip);
        }
    }
}

/// Writes the NS records of the query name and the addresses of their targets. Returns whether any
/// NS record was omitted.
fn put_name_servers(
    context: &Context<'_>,
    tools: &mut Tools,
    message: &mut Message<'_>,
    section: Section,
) -> bool {
    let ttl = context.settings.node_ttl;
    let servers = servers(context, tools, |node| is_dns_label(node.name.as_str()));
    let mut targets: [Option<(Place, &NodeView)>; NAME_SERVERS_MAX] = [None; NAME_SERVERS_MAX];
    let mut truncated = false;
    for (target, node) in targets.iter_mut().zip(servers.iter().flatten()) {
        let mut label = [0; 64];
        let Some(label) = lower_case(node, &mut label) else {
            continue;
        };
        let target_name = NameParts::Node(label);
        match message.pointer(section, NameParts::Question, rtype::NS, ttl, target_name) {
            Ok(place) => *target = Some((place, node)),
            Err(Unwritten::Full) => truncated = true,
            Err(Unwritten::Unencodable) => tools.count_unencodable(),
        }
    }
    for (place, node) in targets.into_iter().flatten() {
        for ip in addresses(node) {
            let _ = message.address(Section::Additional, NameParts::Again(place), ttl, ip);
        }
    }
    truncated
}

/// Picks up to three distinct nodes with an eligible server, in random order. Unused entries are
/// `None`.
fn servers(
    context: &Context<'_>,
    tools: &mut Tools,
    is_usable: impl Fn(&NodeView) -> bool,
) -> [Option<Arc<NodeView>>; NAME_SERVERS_MAX] {
    let mut servers = [const { None }; NAME_SERVERS_MAX];
    let Some((view, _)) = tools.service(SERVERS, context.settings) else {
        return servers;
    };
    let Some(view) = view.as_deref() else {
        return servers;
    };
    let only_passing = context.settings.only_passing;
    let eligible = view.all.eligible(only_passing);
    let spans = Spans::of(eligible, Kind::Target, only_passing);
    let Tools {
        scratch, random, ..
    } = tools;
    let capacity = NAME_SERVERS_MAX;
    let choice = Selection::new(
        eligible,
        Kind::Target,
        spans,
        false,
        capacity,
        scratch,
        random,
    );
    for (_, instance) in choice {
        let node = &instance.node;
        let known = |other: &Arc<NodeView>| other.name == node.name;
        if !is_usable(node) || servers.iter().flatten().any(known) {
            continue;
        }
        match servers.iter_mut().find(|place| place.is_none()) {
            Some(place) => *place = Some(Arc::clone(node)),
            None => break,
        }
    }
    servers
}

pub(crate) fn addresses(node: &NodeView) -> impl Iterator<Item = IpAddr> {
    let v4 = node.v4.map(IpAddr::V4).into_iter();
    v4.chain(node.v6.map(IpAddr::V6))
}

fn lower_case<'l>(node: &NodeView, label: &'l mut [u8; 64]) -> Option<&'l [u8]> {
    let wire = node.labels.as_deref()?;
    let label = label.get_mut(..wire.len())?;
    label.copy_from_slice(wire);
    label.make_ascii_lowercase();
    Some(label)
}

/// Returns the SOA serial. It is the current time, since the zone changes constantly.
fn serial() -> u32 {
    let seconds = clock::since_epoch().as_secs();
    u32::try_from(seconds & u64::from(u32::MAX)).unwrap_or(0)
}

/// Answers with the address encoded in the name, as in `<hex>.addr`. Other query types get NODATA.
pub(crate) fn answer_address(
    context: &Context<'_>,
    message: &mut Message<'_>,
    name: &Name,
    ip: IpAddr,
) -> Verdict {
    let ttl = context.settings.node_ttl;
    if !fits_type(context.qtype, ip) {
        // Any labels may follow `addr`, but the owner of an SOA record must exist.
        let zone = message.zone;
        let is_known = [&*zone.wire, &*zone.names_end].contains(&name.suffix(2));
        let owner = if is_known || name.label(1) != b"addr" {
            NameParts::end_of_question(name, 1)
        } else {
            NameParts::Apex
        };
        return deny(message, Rcode::NoError, owner);
    }
    let written = message.address(Section::Answer, NameParts::Question, ttl, ip);
    Verdict::answered(written == Err(Unwritten::Full))
}

/// Determines the outcome of an answer: NODATA if nothing was written, unless records were omitted
/// for lack of space. The keyword is the label of `name` after the first `labels`.
pub(crate) fn conclude(
    context: &Context<'_>,
    message: &mut Message<'_>,
    name: &Name,
    labels: usize,
    truncated: bool,
) -> Verdict {
    match (message.answers(), truncated) {
        (0, false) => {
            let owner = NameParts::end_of_question(name, labels);
            deny(message, Rcode::NoError, owner)
        }
        // An empty answer without TC would mean that there are no records.
        (0, true) => Verdict::answered(true),
        (_, truncated) => Verdict::answered(truncated && context.settings.enable_truncate),
    }
}
