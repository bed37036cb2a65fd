//! Decides whether a service's answer includes instances on nodes that are marked unreachable,
//! which means that the servers cannot reach the node's agent.

use herald_store::catalog::index::{Eligible, Family, InstanceView, Subset};

use super::tags::Tags;
use crate::answer::state::Context;
use crate::wire::encode::rtype;

/// Chooses whether to answer from the instances on reachable nodes or from those on unreachable
/// nodes. The latter are used only if no reachable instance has a record of the queried type.
#[cold]
#[inline(never)]
pub(crate) fn prefer_reachable<'v>(
    context: &Context<'_>,
    subset: &'v Subset,
    tags: Option<Tags<'_>>,
) -> &'v Eligible {
    let only_passing = context.settings.only_passing;
    let qualifies = |view: &InstanceView| {
        !(only_passing && view.warning) && tags.is_none_or(|tags| tags.matches(view))
    };
    // `eligible_for` returns the group of reachable instances, unless only the group of unreachable
    // ones satisfies the closure.
    let preferred_group = subset.eligible_for(|group| group.has(qualifies));

    let has_address = |view: &InstanceView| qualifies(view) && view.family() != Family::Host;
    let has_queried_family = |view: &InstanceView| match context.qtype {
        rtype::A => qualifies(view) && view.v4.is_some(),
        _ => qualifies(view) && view.v6.is_some(),
    };
    // A CNAME covers all types, so it cannot be mixed with addresses from the other group
    // (RFC 2181 §10.1).
    if matches!(context.qtype, rtype::A | rtype::AAAA) && preferred_group.has(has_address) {
        let group_with_family = subset.eligible_for(|group| group.has(has_queried_family));
        if group_with_family.has(has_queried_family) {
            return group_with_family;
        }
    }
    preferred_group
}
