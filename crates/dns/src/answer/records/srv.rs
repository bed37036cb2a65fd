//! Writes SRV records (RFC 2782) and their additional records: the addresses of the targets and the
//! metadata of the nodes.

use std::net::IpAddr;
use std::ops::ControlFlow;
use std::sync::Arc;

use herald_store::catalog::index::{InstanceView, NodeView, Target};

use super::addresses::Spot;
use super::chain;
use crate::answer::instances::lookup::{Pool, ServiceMatch};
use crate::answer::instances::select::Kind;
use crate::answer::partial::{self, Cut, Limit};
use crate::answer::tools::{Context, Glue, Tools};
use crate::wire::compress::{NameParts, Place, WholeName};
use crate::wire::encode::rtype;
use crate::wire::message::{Message, Section, Unwritten};

/// A practical lower bound on the size of an SRV record.
const RECORD_OCTETS_MIN: usize = 36;

/// Writes SRV records and their additional records. Returns whether an SRV record was omitted for
/// lack of space.
///
/// When space runs out, metadata is dropped first, then addresses, then SRV records. A client can
/// query a missing address, but not an instance that it has never heard of.
pub(crate) fn put(
    context: &Context<'_>,
    tools: &mut Tools,
    message: &mut Message<'_>,
    found: &ServiceMatch<'_>,
) -> bool {
    let (pool, ttl) = (found.pool, found.ttl);
    // Move the scratch vector out, so that it can be used while the worker state is borrowed
    // mutably.
    let mut glue = std::mem::take(&mut tools.glue);
    glue.clear();
    let limit = put_records(context, tools, message, found, &mut glue);
    if limit != Some(Limit::Octets) {
        let complete = put_addresses(message, &glue, ttl)
            .and_then(|()| put_chains(context, tools, message, ttl, &glue));
        if complete.is_ok() && limit.is_none() && glue.iter().any(|glue| glue.has_txt) {
            let mark = message.mark();
            if put_metadata(message, pool, ttl, &mut glue).is_err() {
                message.rewind(mark); // Partial metadata would be mistaken for all of it.
            }
        }
    }
    tools.glue = glue;
    limit.is_some()
}

/// Writes the SRV records, and returns the limit that cut them short, if any.
fn put_records(
    context: &Context<'_>,
    tools: &mut Tools,
    message: &mut Message<'_>,
    found: &ServiceMatch<'_>,
    glue: &mut Vec<Glue>,
) -> Option<Limit> {
    let pool = found.pool;
    let mut records = Records {
        context,
        message,
        ttl: found.ttl,
        below: found.below,
        glue,
        unencodable: 0,
    };
    let truncated = if let Some(instance) = pool.only(context, Kind::Target) {
        records.put(0, instance).is_break()
    } else {
        let capacity = records.message.room() / RECORD_OCTETS_MIN;
        let mut choice = pool.select(context, tools, Kind::Target, capacity);
        choice.any(|(position, instance)| records.put(position, instance).is_break())
    };
    for _ in 0..records.unencodable {
        tools.count_unencodable();
    }
    if !truncated {
        return None;
    }
    let answered = message.answers();
    let limit = if answered >= context.answers_max {
        Limit::Answers
    } else {
        Limit::Octets
    };
    let cut = Cut {
        kind: Kind::Target,
        answered,
        limit,
        room: message.room(),
    };
    partial::note(context, tools, found, cut);
    Some(limit)
}

/// Writes the SRV records of one answer.
struct Records<'a, 'b> {
    context: &'a Context<'a>,
    message: &'a mut Message<'b>,
    ttl: u32,
    /// See [`ServiceMatch::below`].
    below: Option<&'a [u8]>,
    glue: &'a mut Vec<Glue>,
    unencodable: usize,
}

impl Records<'_, '_> {
    /// Writes one record, or breaks if a limit has been reached.
    fn put(&mut self, position: usize, instance: &InstanceView) -> ControlFlow<()> {
        if self.message.answers() >= self.context.answers_max {
            return ControlFlow::Break(());
        }
        let own = self.below.and_then(|below| target_below(below, instance));
        let (target, addresses) = own.unwrap_or_else(|| target(self.message, instance));
        let written = match target {
            Some(target) => self
                .message
                .srv(self.ttl, instance.weight, instance.port, target),
            None => Err(Unwritten::Unencodable),
        };
        match written {
            Ok(place) => self.glue.push(Glue {
                target: place,
                addresses,
                position,
                node: Arc::as_ptr(&instance.node).addr(),
                is_node: matches!(target, Some(WholeName::Node(_))),
                has_txt: self.context.settings.additional_txt && !instance.node.txt.is_empty(),
            }),
            Err(Unwritten::Full) => return ControlFlow::Break(()),
            Err(Unwritten::Unencodable) => self.unencodable += 1,
        }
        ControlFlow::Continue(())
    }
}

/// Returns the target of an instance's SRV record, and the target's addresses.
fn target<'v>(
    message: &Message<'_>,
    instance: &'v InstanceView,
) -> (Option<WholeName<'v>>, [Option<IpAddr>; 2]) {
    let own = |ip: IpAddr| (Some(WholeName::Address(ip)), [Some(ip), None]);
    let node = |node: &'v NodeView| {
        let name = node.labels.as_deref().map(WholeName::Node);
        (name, [node.v4.map(IpAddr::V4), node.v6.map(IpAddr::V6)])
    };
    match &instance.target {
        Target::V4(ip) => own((*ip).into()),
        Target::V6(ip) => own((*ip).into()),
        Target::Node => node(&instance.node),
        // An instance whose host name is the query name itself resolves to its node.
        Target::Host(host) if message.is_question(host) => match instance.node.alias() {
            Some(host) => (Some(WholeName::Host(host)), [None, None]),
            None => node(&instance.node),
        },
        Target::Host(host) => (Some(WholeName::Host(host)), [None, None]),
    }
}

/// Returns a target below the query name, in the form that [`Absence::Address`] recognizes, or
/// `None` for a host name. IPv4 is preferred, because most clients can reach it.
///
/// [`Absence::Address`]: super::lookup::Absence::Address
fn target_below<'v>(
    below: &'v [u8],
    instance: &InstanceView,
) -> Option<(Option<WholeName<'v>>, [Option<IpAddr>; 2])> {
    let v4 = instance.v4.map(IpAddr::V4);
    let ip = v4.or(instance.v6.map(IpAddr::V6))?;
    Some((Some(WholeName::Below(ip, below)), [Some(ip), None]))
}

/// Writes the addresses of all targets. Each SRV record gets one, even if records share a target,
/// because HAProxy assigns each address to the next record that has none. Addresses of the second
/// family come last, so that HAProxy never assigns them to other records.
fn put_addresses(message: &mut Message<'_>, glue: &[Glue], ttl: u32) -> Result<(), Unwritten> {
    let mut has_both = false;
    for glue in glue {
        let [v4, v6] = glue.addresses;
        has_both |= v4.is_some() && v6.is_some();
        if let Some(ip) = v4.or(v6) {
            message.address(Section::Additional, NameParts::Again(glue.target), ttl, ip)?;
        }
    }
    if !has_both {
        return Ok(());
    }
    for glue in glue {
        if let [Some(_), Some(ip)] = glue.addresses {
            message.address(Section::Additional, NameParts::Again(glue.target), ttl, ip)?;
        }
    }
    Ok(())
}

/// Follows the targets that have no address of their own, and writes what they resolve to.
fn put_chains(
    context: &Context<'_>,
    tools: &mut Tools,
    message: &mut Message<'_>,
    ttl: u32,
    glue: &[Glue],
) -> Result<(), Unwritten> {
    for glue in glue.iter().filter(|glue| glue.addresses == [None, None]) {
        let spot = Spot {
            section: Section::Additional,
            owner: NameParts::Again(glue.target),
            ttl,
        };
        let context = Context {
            qtype: rtype::ANY,
            ..*context
        };
        let mark = message.mark();
        if chain::follow(&context, tools, message, spot, glue.target) {
            message.rewind(mark); // An alias without its address is useless.
            return Err(Unwritten::Full);
        }
    }
    Ok(())
}

/// Writes the metadata of each node once.
fn put_metadata(
    message: &mut Message<'_>,
    pool: Pool<'_>,
    ttl: u32,
    glue: &mut [Glue],
) -> Result<(), Unwritten> {
    // Group by node. Records that target the node's name come first, so that TXT owners can point
    // to it.
    glue.sort_unstable_by_key(|glue| (glue.node, !glue.is_node));
    let mut last = None;
    for glue in glue {
        if last.replace(glue.node) == Some(glue.node) {
            continue;
        }
        if let Some(instance) = pool.instance(glue.position) {
            let target = glue.is_node.then_some(glue.target);
            put_metadata_of(message, &instance.node, target, ttl)?;
        }
    }
    Ok(())
}

fn put_metadata_of(
    message: &mut Message<'_>,
    node: &NodeView,
    name: Option<Place>,
    ttl: u32,
) -> Result<(), Unwritten> {
    let Some(labels) = node.labels.as_deref() else {
        return Ok(());
    };
    let mut owner = name.map_or(NameParts::Node(labels), NameParts::Again);
    for rdata in &node.txt {
        match message.ready(Section::Additional, owner, rtype::TXT, ttl, rdata) {
            Ok(place) => owner = NameParts::Again(place),
            Err(Unwritten::Full) => return Err(Unwritten::Full),
            // The node's name cannot be encoded, so the SRV record goes without metadata.
            Err(Unwritten::Unencodable) => return Ok(()),
        }
    }
    Ok(())
}
