//! Decides whether the instances of doubted nodes are in the answer for a service.

use super::encode::rtype;
use super::tags::Tags;
use super::tools::Context;
use crate::store::catalog::index::{Eligible, Family, InstanceView, Subset};

/// Chooses the group to answer from: doubted instances count only if no other has a record of the type
/// that is asked.
#[cold]
#[inline(never)]
pub(super) fn choose_trusted<'v>(
    context: &Context<'_>,
    subset: &'v Subset,
    tags: Option<Tags<'_>>,
) -> &'v Eligible {
    let only_passing = context.settings.only_passing;
    let counts = |view: &InstanceView| {
        !(only_passing && view.warning) && tags.is_none_or(|tags| tags.are_on(view))
    };
    // A host name is answered only if no instance has an address.
    let answers = |group: &Eligible| match context.qtype {
        rtype::A | rtype::AAAA => {
            let fits = |view: &InstanceView| match context.qtype {
                rtype::A => view.v4.is_some(),
                _ => view.v6.is_some(),
            };
            let has_address = |view: &InstanceView| view.family() != Family::Host;
            group.has(|view| counts(view) && fits(view))
                || group.has(counts) && !group.has(|view| counts(view) && has_address(view))
        }
        _ => group.has(counts),
    };
    subset.eligible_to(answers)
}
