//! The zone's own records (SOA, NS and `ns.<zone>`), and negative answers.
//!
//! This module also answers names that encode an address, and sets each answer's response code and
//! TC (truncated) flag.

use std::net::IpAddr;
use std::sync::Arc;

use herald_runtime::clock;
use herald_store::catalog::index::NodeView;
use herald_types::is_dns_label;

use crate::answer::instances::select::{DrawFrom, RecordKind, Selection, Spans};
use crate::answer::state::{Context, Outcome, WorkerState, matches_qtype};
use crate::wire::compress::{NameParts, NameSpan};
use crate::wire::encode::{Rcode, rtype};
use crate::wire::message::{Message, Section, WriteError};
use crate::wire::name::{MAX_LABEL_BYTES, Name};

/// The service whose instances are the servers.
pub(crate) const SERVER_SERVICE: &[u8] = b"consul";
/// Maximum number of name servers in one answer.
const MAX_NAME_SERVERS: usize = 3;
/// Maximum size of a label in wire format, with its length byte.
const MAX_WIRE_LABEL_BYTES: usize = 1 + MAX_LABEL_BYTES;

/// Writes a NODATA or NXDOMAIN answer. The authority section gets an SOA (RFC 2308 §2.1, §2.2),
/// which sets how long resolvers cache the answer (§5).
///
/// `owner` is the owner name of the SOA record. It should be the most specific name that a resolver
/// may have configured as a forward zone, such as `service.<zone>`. BIND turns NODATA into SERVFAIL
/// if the SOA's owner is above the zone that it forwards.
pub(crate) fn write_negative(
    message: &mut Message<'_>,
    rcode: Rcode,
    owner: NameParts<'_>,
) -> Outcome {
    // The error is ignored. It occurs only if a very long zone name does not fit in a very small
    // answer.
    let _ = message.write_soa(Section::Authority, owner, serial());
    Outcome { rcode, truncated: false, error: None }
}

/// Answers a query for the zone apex.
pub(crate) fn answer_apex(
    context: &Context<'_>,
    state: &mut WorkerState,
    message: &mut Message<'_>,
) -> Outcome {
    match context.qtype {
        rtype::SOA => {
            let written = message.write_soa(Section::Answer, NameParts::Question, serial());
            // The NS records are optional here, so omitting them does not set TC.
            write_name_servers(context, state, message, Section::Authority);
            Outcome::answered(written == Err(WriteError::Full))
        }
        rtype::NS => {
            let truncated = write_name_servers(context, state, message, Section::Answer);
            if message.answer_count() == 0 && !truncated {
                return write_negative(message, Rcode::NoError, NameParts::Question);
            }
            Outcome::answered(truncated && context.settings.enable_truncate)
        }
        _ => write_negative(message, Rcode::NoError, NameParts::Question),
    }
}

/// Answers `ns.<zone>` with the addresses of up to three servers, or else of this agent's own node.
pub(crate) fn answer_name_server(
    context: &Context<'_>,
    state: &mut WorkerState,
    message: &mut Message<'_>,
) -> Outcome {
    write_server_addresses(context, state, message, Section::Answer, NameParts::Question);
    match message.answer_count() {
        0 => write_negative(message, Rcode::NoError, NameParts::Apex),
        _ => Outcome::answered(false),
    }
}

/// Writes the addresses of `ns.<zone>` that match the query type.
pub(crate) fn write_server_addresses(
    context: &Context<'_>,
    state: &mut WorkerState,
    message: &mut Message<'_>,
    section: Section,
    owner: NameParts<'_>,
) {
    let has_address = |node: &NodeView| node.v4.is_some() || node.v6.is_some();
    let servers = pick_servers(context, state, has_address);
    let local_view = match servers {
        // No server was found, so fall back to this agent's node.
        [None, ..] => state.node(&context.settings.node_folded),
        _ => None,
    };
    let local_node = local_view.as_deref().and_then(Option::as_ref);

    for node in servers.iter().flatten().chain(local_node) {
        for ip in addresses(node).filter(|ip| matches_qtype(context.qtype, *ip)) {
            // Skip what does not fit, since any one server will do.
            let _ = message.write_address(section, owner, context.settings.node_ttl, ip);
        }
    }
}

/// Writes the NS records of the query name and the addresses of their targets. Returns whether any
/// NS record was omitted.
fn write_name_servers(
    context: &Context<'_>,
    state: &mut WorkerState,
    message: &mut Message<'_>,
    section: Section,
) -> bool {
    let ttl = context.settings.node_ttl;
    // Only a node whose name is a single valid label can be a name server's target.
    let servers = pick_servers(context, state, |node| is_dns_label(node.name.as_str()));

    let mut targets: [Option<(NameSpan, &NodeView)>; MAX_NAME_SERVERS] = [None; MAX_NAME_SERVERS];
    let mut truncated = false;
    for (target, node) in targets.iter_mut().zip(servers.iter().flatten()) {
        let mut buffer = [0; MAX_WIRE_LABEL_BYTES];
        let Some(label) = lowercase_label(node, &mut buffer) else {
            continue;
        };
        let target_name = NameParts::Node(label);
        match message.write_name_record(section, NameParts::Question, rtype::NS, ttl, target_name) {
            Ok(span) => *target = Some((span, node)),
            Err(WriteError::Full) => truncated = true,
            Err(WriteError::Unencodable) => state.count_unencodable(),
        }
    }

    // The glue (the targets' addresses) is written last, because sections must be in order. It is
    // optional, so errors are ignored.
    for (span, node) in targets.into_iter().flatten() {
        for ip in addresses(node) {
            let _ = message.write_address(Section::Additional, NameParts::Existing(span), ttl, ip);
        }
    }
    truncated
}

/// Picks up to three distinct nodes, in random order, that have an eligible instance of the
/// `consul` service. Unused entries are `None`.
fn pick_servers(
    context: &Context<'_>,
    state: &mut WorkerState,
    is_usable: impl Fn(&NodeView) -> bool,
) -> [Option<Arc<NodeView>>; MAX_NAME_SERVERS] {
    let mut servers = [const { None }; MAX_NAME_SERVERS];
    let Some((view, _)) = state.service(SERVER_SERVICE, context.settings) else {
        return servers;
    };
    let Some(view) = view.as_deref() else {
        return servers;
    };

    let only_passing = context.settings.only_passing;
    let eligible = view.all.eligible(only_passing);
    // Every instance has a record of the kind `Target`, so this draws from all that are eligible.
    let selection = Selection::new(
        eligible,
        RecordKind::Target,
        Spans::for_kind(eligible, RecordKind::Target, only_passing),
        DrawFrom::Spans,
        MAX_NAME_SERVERS,
        &mut state.buffers.scratch,
        &mut state.random,
    );
    for (_, instance) in selection {
        let node = &instance.node;
        let is_same_node = |other: &Arc<NodeView>| other.name == node.name;
        // Several server instances on one node would yield the same record twice.
        if !is_usable(node) || servers.iter().flatten().any(is_same_node) {
            continue;
        }
        match servers.iter_mut().find(|entry| entry.is_none()) {
            Some(entry) => *entry = Some(Arc::clone(node)),
            None => break,
        }
    }
    servers
}

/// Iterates over the node's IP addresses, IPv4 first.
pub(crate) fn addresses(node: &NodeView) -> impl Iterator<Item = IpAddr> {
    let v4 = node.v4.map(IpAddr::V4).into_iter();
    v4.chain(node.v6.map(IpAddr::V6))
}

/// Copies the node's name, in wire format, into `buffer` and lowercases it. Returns `None` if the
/// name cannot be encoded or does not fit.
fn lowercase_label<'l>(
    node: &NodeView,
    buffer: &'l mut [u8; MAX_WIRE_LABEL_BYTES],
) -> Option<&'l [u8]> {
    let wire = node.labels.as_deref()?;
    let label = buffer.get_mut(..wire.len())?;
    label.copy_from_slice(wire);
    label.make_ascii_lowercase();
    Some(label)
}

/// Returns the SOA serial. It is the current time, since the zone changes constantly.
fn serial() -> u32 {
    let seconds = clock::since_epoch().as_secs();
    // Serials wrap around at 32 bits (RFC 1982).
    u32::try_from(seconds & u64::from(u32::MAX)).unwrap_or(0)
}

/// Answers with the address encoded in the name, as in `<hex>.addr`. Other query types get NODATA.
pub(crate) fn answer_address(
    context: &Context<'_>,
    message: &mut Message<'_>,
    name: &Name,
    ip: IpAddr,
) -> Outcome {
    let ttl = context.settings.node_ttl;
    if !matches_qtype(context.qtype, ip) {
        // Any labels may follow `addr`, but the owner name of an SOA record must exist. So use the
        // apex if those labels are not the zone or `<datacenter>.<zone>`. Otherwise use the parent
        // of the name. The parent also exists if the name is an SRV target of the form
        // `<hex>.<service>`, which has no `addr`.
        let zone = message.zone;
        // In `<hex>.addr.<rest>`, `suffix(2)` is `<rest>`.
        let has_zone_suffix = [&*zone.wire, &*zone.name_suffix].contains(&name.suffix(2));
        let owner = if has_zone_suffix || name.label(1) != b"addr" {
            NameParts::question_suffix(name, 1)
        } else {
            NameParts::Apex
        };
        return write_negative(message, Rcode::NoError, owner);
    }
    let written = message.write_address(Section::Answer, NameParts::Question, ttl, ip);
    Outcome::answered(written == Err(WriteError::Full))
}

/// Determines the outcome of an answer. If no record was written and none was omitted for lack of
/// space, writes a NODATA answer. The owner of its SOA record is `name` without its first `labels`
/// labels.
pub(crate) fn finish_answer(
    context: &Context<'_>,
    message: &mut Message<'_>,
    name: &Name,
    labels: usize,
    truncated: bool,
) -> Outcome {
    if message.answer_count() > 0 {
        return Outcome::answered(truncated && context.settings.enable_truncate);
    }
    // An empty answer without TC would mean that there are no records, so `enable_truncate` does
    // not apply.
    if truncated {
        return Outcome::answered(true);
    }
    write_negative(message, Rcode::NoError, NameParts::question_suffix(name, labels))
}
