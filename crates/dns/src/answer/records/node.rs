//! Answers node queries with the node's address, and its metadata as TXT records.

use herald_store::catalog::index::NodeView;

use super::addresses::{Spot, Step, put_node};
use super::{chain, zone};
use crate::answer::tools::{Context, Tools, Verdict};
use crate::wire::compress::NameParts;
use crate::wire::encode::{Rcode, rtype};
use crate::wire::message::{Message, Section, Unwritten};
use crate::wire::name::Name;

/// Answers a query for the node named by the first `labels` labels of `name`, regardless of its
/// health.
pub(crate) fn answer(
    context: &Context<'_>,
    tools: &mut Tools,
    message: &mut Message<'_>,
    name: &Name,
    labels: usize,
) -> Verdict {
    let deny = |message: &mut Message<'_>, rcode| {
        zone::deny(message, rcode, NameParts::end_of_question(name, labels))
    };
    let guard = match tools.node_of_labels(name.wire(0, labels)) {
        Ok(guard) => guard,
        // RFC 8020: the parent of existing names exists.
        Err(true) => return deny(message, Rcode::NoError),
        Err(false) => return deny(message, Rcode::NxDomain),
    };
    let Some(node) = guard.as_deref() else {
        return deny(message, Rcode::NxDomain);
    };
    let spot = Spot {
        section: Section::Answer,
        owner: NameParts::Question,
        ttl: context.settings.node_ttl,
    };
    let mut truncated = match put_node(context, tools, message, spot, node) {
        Step::Done { truncated } => truncated,
        Step::Alias(place) => chain::follow(context, tools, message, spot, place),
    };
    if matches!(context.qtype, rtype::TXT | rtype::ANY) {
        truncated |= put_metadata(message, spot, node).is_err();
    }
    let verdict = zone::conclude(context, message, name, labels, truncated);
    let wants_more = matches!(context.qtype, rtype::A | rtype::AAAA) && !truncated;
    if wants_more && context.settings.additional_txt {
        let spot = Spot {
            section: Section::Additional,
            ..spot
        };
        let mark = message.mark();
        if put_metadata(message, spot, node).is_err() {
            message.rewind(mark); // Unrequested metadata is sent completely or not at all.
        }
    }
    verdict
}

fn put_metadata(
    message: &mut Message<'_>,
    spot: Spot<'_>,
    node: &NodeView,
) -> Result<(), Unwritten> {
    for rdata in &node.txt {
        message.ready(spot.section, spot.owner, rtype::TXT, spot.ttl, rdata)?;
    }
    Ok(())
}
