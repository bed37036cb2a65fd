//! Writes SRV records (RFC 2782) and their additional records: the addresses of the targets and the
//! metadata of the nodes.

use std::net::IpAddr;
use std::ops::ControlFlow;
use std::sync::Arc;

use herald_store::catalog::index::{InstanceView, NodeView, Target};

use super::addresses::RecordTarget;
use super::cname;
use crate::answer::buffers::Glue;
use crate::answer::instances::lookup::{Candidates, ServiceMatch};
use crate::answer::instances::select::RecordKind;
use crate::answer::partial::{self, AnswerLimit, Omission};
use crate::answer::state::{Context, WorkerState};
use crate::wire::compress::{NameParts, NameSpan, UncompressedName};
use crate::wire::encode::rtype;
use crate::wire::message::{Message, Section, WriteError};

/// A practical lower bound on the size of an SRV record.
const MIN_SRV_RECORD_BYTES: usize = 36;

/// Writes SRV records and their additional records. Returns whether an SRV record was omitted, for
/// lack of space or because of the limit on answer records.
///
/// When space runs out, metadata is dropped first, then addresses, then SRV records. A client can
/// query a missing address, but not an instance that it has never heard of.
pub(crate) fn write_answer(
    context: &Context<'_>,
    state: &mut WorkerState,
    message: &mut Message<'_>,
    service_match: &ServiceMatch<'_>,
) -> bool {
    let ttl = service_match.ttl;
    // Move the scratch vector out, so that it can be used while the worker state is borrowed
    // mutably.
    let mut glue = std::mem::take(&mut state.buffers.glue);
    glue.clear();
    let limit = write_srv_records(context, state, message, service_match, &mut glue);

    // A message that could not hold all SRV records has no space for additional ones.
    if limit != Some(AnswerLimit::MessageSize) {
        let glue_result = write_glue(message, &glue, ttl)
            .and_then(|()| write_cname_chains(context, state, message, ttl, &glue));
        // Metadata is the least important, so it is added only if nothing else was omitted.
        if glue_result.is_ok() && limit.is_none() && glue.iter().any(|entry| entry.has_txt) {
            let mark = message.mark();
            if write_metadata(message, service_match.candidates, ttl, &mut glue).is_err() {
                message.rewind(mark); // Partial metadata would be mistaken for all of it.
            }
        }
    }

    state.buffers.glue = glue;
    limit.is_some()
}

/// Writes the SRV records, and returns the limit that cut them short, if any.
fn write_srv_records(
    context: &Context<'_>,
    state: &mut WorkerState,
    message: &mut Message<'_>,
    service_match: &ServiceMatch<'_>,
    glue: &mut Vec<Glue>,
) -> Option<AnswerLimit> {
    let candidates = service_match.candidates;
    let mut writer = SrvWriter {
        context,
        message,
        ttl: service_match.ttl,
        target_parent: service_match.target_parent,
        glue,
        unencodable: 0,
    };
    // A single instance needs no shuffling.
    let truncated = if let Some(instance) = candidates.single(context, RecordKind::Target) {
        let position = 0;
        writer.write_instance(position, instance).is_break()
    } else {
        // The selection chooses its algorithm by the number of draws to expect. One instance beyond
        // `max_answers` is drawn, which shows that the answer omits some.
        let capacity = (writer.message.remaining() / MIN_SRV_RECORD_BYTES)
            .min(context.max_answers.saturating_add(1));
        let mut selection = candidates.select(context, state, RecordKind::Target, capacity);
        selection
            .try_for_each(|(position, instance)| writer.write_instance(position, instance))
            .is_break()
    };

    // Unencodable records are counted only now, because the selection borrowed `state` while the
    // records were written.
    for _ in 0..writer.unencodable {
        state.count_unencodable();
    }
    if !truncated {
        return None;
    }

    let answered = message.answer_count();
    let limit = if answered >= context.max_answers {
        AnswerLimit::Answers
    } else {
        AnswerLimit::MessageSize
    };
    let omission =
        Omission { kind: RecordKind::Target, answered, limit, remaining: message.remaining() };
    partial::report(context, state, service_match, omission);
    Some(limit)
}

/// Writes the SRV records of one answer.
struct SrvWriter<'a, 'b> {
    context: &'a Context<'a>,
    message: &'a mut Message<'b>,
    ttl: u32,
    /// If set, the name in wire format that SRV targets must be subdomains of.
    target_parent: Option<&'a [u8]>,
    /// Collects the target of each record, for the additional section.
    glue: &'a mut Vec<Glue>,
    /// Number of instances that were skipped because their record cannot be encoded.
    unencodable: usize,
}

impl SrvWriter<'_, '_> {
    /// Writes one SRV record. Returns `Break` instead if the message is full or has the maximum
    /// number of answer records.
    fn write_instance(&mut self, position: usize, instance: &InstanceView) -> ControlFlow<()> {
        if self.message.answer_count() >= self.context.max_answers {
            return ControlFlow::Break(());
        }

        let SrvTarget { name, addresses } = self
            .target_parent
            .and_then(|parent| target_below(parent, instance))
            .unwrap_or_else(|| target(self.message, instance));
        let written = match name {
            Some(name) => self.message.write_srv(self.ttl, instance.weight, instance.port, name),
            None => Err(WriteError::Unencodable),
        };

        match written {
            Ok(span) => self.glue.push(Glue {
                target: span,
                addresses,
                position,
                node: Arc::as_ptr(&instance.node).addr(),
                is_node: matches!(name, Some(UncompressedName::Node(_))),
                has_txt: self.context.settings.additional_txt && !instance.node.txt.is_empty(),
            }),
            Err(WriteError::Full) => return ControlFlow::Break(()),
            // One unencodable instance must not hide the others.
            Err(WriteError::Unencodable) => self.unencodable += 1,
        }
        ControlFlow::Continue(())
    }
}

/// The target of an SRV record.
struct SrvTarget<'v> {
    /// `None` if the node's name cannot be encoded.
    name: Option<UncompressedName<'v>>,
    /// The target's addresses. If it has two, IPv4 is first.
    addresses: [Option<IpAddr>; 2],
}

impl<'v> SrvTarget<'v> {
    fn address(ip: IpAddr) -> Self {
        Self { name: Some(UncompressedName::Address(ip)), addresses: [Some(ip), None] }
    }

    fn node(node: &'v NodeView) -> Self {
        Self {
            name: node.labels.as_deref().map(UncompressedName::Node),
            addresses: [node.v4.map(IpAddr::V4), node.v6.map(IpAddr::V6)],
        }
    }

    fn host(host: &'v [u8]) -> Self {
        Self { name: Some(UncompressedName::Host(host)), addresses: [None, None] }
    }
}

/// Returns the target of an instance's SRV record.
fn target<'v>(message: &Message<'_>, instance: &'v InstanceView) -> SrvTarget<'v> {
    match &instance.target {
        Target::V4(ip) => SrvTarget::address((*ip).into()),
        Target::V6(ip) => SrvTarget::address((*ip).into()),
        Target::Node => SrvTarget::node(&instance.node),
        // An instance whose host name is the query name itself resolves to its node.
        Target::Host(host) if message.is_question(host) => match instance.node.alias() {
            Some(node_host) => SrvTarget::host(node_host),
            None => SrvTarget::node(&instance.node),
        },
        Target::Host(host) => SrvTarget::host(host),
    }
}

/// Returns the target `<hex address>.<parent>`, or `None` if the instance has only a host name.
/// IPv4 is preferred, because most clients can reach it.
fn target_below<'v>(parent: &'v [u8], instance: &InstanceView) -> Option<SrvTarget<'v>> {
    let v4 = instance.v4.map(IpAddr::V4);
    let ip = v4.or(instance.v6.map(IpAddr::V6))?;
    Some(SrvTarget { name: Some(UncompressedName::Below(ip, parent)), addresses: [Some(ip), None] })
}

/// Writes the glue: the addresses of all targets, in the additional section.
///
/// Each SRV record gets its own address record, even if several share a target, because HAProxy
/// assigns each address to the next SRV record that has none. If a target has both an IPv4 and an
/// IPv6 address, the IPv6 address is written after all the others, so that HAProxy never assigns it
/// to a different SRV record.
fn write_glue(message: &mut Message<'_>, glue: &[Glue], ttl: u32) -> Result<(), WriteError> {
    let mut has_both = false;
    for entry in glue {
        let [first, second] = entry.addresses;
        has_both |= first.is_some() && second.is_some();
        if let Some(ip) = first.or(second) {
            let owner = NameParts::Existing(entry.target);
            message.write_address(Section::Additional, owner, ttl, ip)?;
        }
    }
    if !has_both {
        return Ok(());
    }
    for entry in glue {
        if let [Some(_), Some(ip)] = entry.addresses {
            let owner = NameParts::Existing(entry.target);
            message.write_address(Section::Additional, owner, ttl, ip)?;
        }
    }
    Ok(())
}

/// Follows the targets that have no address of their own, and writes what they resolve to.
fn write_cname_chains(
    context: &Context<'_>,
    state: &mut WorkerState,
    message: &mut Message<'_>,
    ttl: u32,
    glue: &[Glue],
) -> Result<(), WriteError> {
    for entry in glue.iter().filter(|entry| entry.addresses == [None, None]) {
        let destination = RecordTarget {
            section: Section::Additional,
            owner: NameParts::Existing(entry.target),
            ttl,
        };
        // The client needs the target's address of either family, not its SRV records.
        let context = Context { qtype: rtype::ANY, ..*context };
        let mark = message.mark();
        let truncated = cname::follow(&context, state, message, destination, entry.target);
        if truncated {
            message.rewind(mark); // An alias without its address is useless.
            return Err(WriteError::Full);
        }
    }
    Ok(())
}

/// Writes the metadata of each node once.
fn write_metadata(
    message: &mut Message<'_>,
    candidates: Candidates<'_>,
    ttl: u32,
    glue: &mut [Glue],
) -> Result<(), WriteError> {
    // Group the records by node. Within a group, a record whose target is the node's name comes
    // first, so that the TXT records can use a compression pointer to that name.
    glue.sort_unstable_by_key(|entry| (entry.node, !entry.is_node));
    let mut previous_node = None;
    for entry in glue {
        if previous_node == Some(entry.node) {
            continue;
        }
        previous_node = Some(entry.node);
        if let Some(instance) = candidates.instance(entry.position) {
            let target = entry.is_node.then_some(entry.target);
            write_node_metadata(message, &instance.node, target, ttl)?;
        }
    }
    Ok(())
}

/// Writes a node's TXT records. `name` locates the node's name if the message already contains it.
fn write_node_metadata(
    message: &mut Message<'_>,
    node: &NodeView,
    name: Option<NameSpan>,
    ttl: u32,
) -> Result<(), WriteError> {
    let Some(labels) = node.labels.as_deref() else {
        return Ok(());
    };
    let mut owner = name.map_or(NameParts::Node(labels), NameParts::Existing);
    for rdata in &node.txt {
        match message.write_raw_record(Section::Additional, owner, rtype::TXT, ttl, rdata) {
            // Later records point to this owner name instead of repeating it.
            Ok(span) => owner = NameParts::Existing(span),
            Err(WriteError::Full) => return Err(WriteError::Full),
            // The node's name cannot be encoded, so the SRV record goes without metadata.
            Err(WriteError::Unencodable) => return Ok(()),
        }
    }
    Ok(())
}
