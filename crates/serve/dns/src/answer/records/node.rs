//! Answers node queries with the node's address, and its metadata as TXT records.

use herald_store::catalog::index::NodeView;

use super::addresses::{AddressOutcome, RecordTarget, write_node_address};
use super::{cname, zone};
use crate::answer::state::{Context, Outcome, WorkerState};
use crate::wire::compress::NameParts;
use crate::wire::encode::{Rcode, rtype};
use crate::wire::message::{Message, Section, WriteError};
use crate::wire::name::Name;

/// Answers a query for the node named by the first `labels` labels of `name`, regardless of its
/// health.
pub(crate) fn answer(
    context: &Context<'_>,
    state: &mut WorkerState,
    message: &mut Message<'_>,
    name: &Name,
    labels: usize,
) -> Outcome {
    let negative = |message: &mut Message<'_>, rcode| {
        zone::write_negative(message, rcode, NameParts::question_suffix(name, labels))
    };
    let view = match state.node_by_labels(name.wire(0, labels)) {
        Ok(view) => view,
        Err(rcode) => return negative(message, rcode),
    };
    let Some(node) = view.as_deref() else {
        return negative(message, Rcode::NxDomain);
    };

    let destination = RecordTarget {
        section: Section::Answer,
        owner: NameParts::Question,
        ttl: context.settings.node_ttl,
    };
    let mut truncated = match write_node_address(context, state, message, destination, node) {
        AddressOutcome::Done { truncated } => truncated,
        AddressOutcome::Alias(span) => cname::follow(context, state, message, destination, span),
    };
    if matches!(context.qtype, rtype::TXT | rtype::ANY) {
        truncated |= write_metadata(message, destination, node).is_err();
    }

    // Finish first: the authority section must precede the additional section.
    let outcome = zone::finish_answer(context, message, name, labels, truncated);
    let allows_additional = matches!(context.qtype, rtype::A | rtype::AAAA) && !truncated;
    if allows_additional && context.settings.additional_txt {
        let destination = RecordTarget { section: Section::Additional, ..destination };
        let mark = message.mark();
        if write_metadata(message, destination, node).is_err() {
            message.rewind(mark); // Unrequested metadata is sent completely or not at all.
        }
    }
    outcome
}

/// Writes the node's metadata as TXT records.
fn write_metadata(
    message: &mut Message<'_>,
    destination: RecordTarget<'_>,
    node: &NodeView,
) -> Result<(), WriteError> {
    let RecordTarget { section, owner, ttl } = destination;
    for rdata in &node.txt {
        message.write_raw_record(section, owner, rtype::TXT, ttl, rdata)?;
    }
    Ok(())
}
