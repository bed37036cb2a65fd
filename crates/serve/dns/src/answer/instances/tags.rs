//! Matches a service's instances by tag, and counts why instances are excluded from the answer.
//!
//! A subset is either all instances of a service, or those that have one tag. An instance is
//! eligible if it may appear in an answer.

use std::fmt;

use herald_store::catalog::Catalog;
use herald_store::catalog::index::{InstanceView, ServiceView, Subset};
use herald_types::{ServiceName, Status};

use crate::answer::restriction::Restriction;
use crate::wire::name::labels;

/// Maximum number of tags in one name. A name with more is not treated as a tag combination.
const MAX_TAGS: usize = 8;

/// The instances that a name's tags match.
#[derive(Clone, Copy, Debug)]
pub(crate) enum TagMatch<'v> {
    /// A whole subset.
    Subset(&'v Subset),
    /// The members of a subset that have all of several tags.
    AllTags(&'v Subset, Tags<'v>),
    /// No instances, but longer names match some (RFC 8020).
    EmptyNonTerminal,
    /// No instances.
    Missing,
    /// Deciding would take a longer scan than is allowed on this thread.
    TooExpensive,
}

/// Several tags, as labels in wire format.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Tags<'n>(&'n [u8]);

impl Tags<'_> {
    /// Returns whether an instance has all of these tags.
    pub(crate) fn matches(self, view: &InstanceView) -> bool {
        self.is_subset_of(&view.tags)
    }

    fn is_subset_of(self, tags: &[impl AsRef<str>]) -> bool {
        labels(self.0).all(|label| {
            let equals_label = |tag: &str| tag.as_bytes().eq_ignore_ascii_case(label);
            tags.iter().any(|tag| equals_label(tag.as_ref()))
        })
    }
}

/// Finds the instances that have `tag`, which is `labels` joined with dots. If there are none,
/// treats each of the `labels` as a separate tag and finds the instances that have all of them.
///
/// Matching several tags requires a scan of the rarest tag's instances, or of the whole service.
/// The scan is not started if it would exceed `max_scan`. If no match is eligible, `is_registered`
/// decides whether any registered instance has all the tags.
pub(crate) fn find_tagged<'v>(
    view: &'v ServiceView,
    tag: &[u8],
    labels: &'v [u8],
    max_scan: usize,
    is_registered: impl FnOnce(Tags<'_>) -> bool,
) -> TagMatch<'v> {
    if let Some(subset) = view.tagged(tag) {
        return TagMatch::Subset(subset);
    }
    match rarest_subset(view, labels) {
        Some(subset) if scan_cost(view, subset) > max_scan => TagMatch::TooExpensive,
        Some(subset) if exists(subset, Tags(labels), is_registered) => {
            TagMatch::AllTags(subset, Tags(labels))
        }
        // With a tag `v1.0`, the name `0.<service>` is the parent of an existing name.
        _ if view.is_tag_suffix(tag) => TagMatch::EmptyNonTerminal,
        _ => TagMatch::Missing,
    }
}

/// Returns the instances of the least common tag in `wire`. Returns `None` unless there are several
/// tags and each is in use.
fn rarest_subset<'v>(view: &'v ServiceView, wire: &[u8]) -> Option<&'v Subset> {
    if !(2..=MAX_TAGS).contains(&labels(wire).count()) {
        return None;
    }
    let mut rarest: Option<&Subset> = None;
    for label in labels(wire) {
        let subset = view.tagged(label)?;
        if rarest.is_none_or(|rarest| subset.registered() < rarest.registered()) {
            rarest = Some(subset);
        }
    }
    rarest
}

/// Returns how many instances must be examined to match several tags. `rarest` lists only its
/// eligible instances. If it has others, all instances of the service may have to be scanned in the
/// catalog's state, which is not indexed by tag.
fn scan_cost(view: &ServiceView, rarest: &Subset) -> usize {
    if rarest.excluded() > 0 { view.all.registered() } else { rarest.registered() }
}

/// Returns whether any instance of `subset`, eligible or not, has all `tags`.
fn exists(subset: &Subset, tags: Tags<'_>, is_registered: impl FnOnce(Tags<'_>) -> bool) -> bool {
    let has_all = subset.has(|view| tags.matches(view));
    // A subset lists only its eligible instances, but the name also exists if all its matches are
    // excluded.
    has_all || (subset.excluded() > 0 && is_registered(tags))
}

/// The number of instances of a service, and how many are excluded for each reason.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Exclusions {
    instances: usize,
    critical: usize,
    maintenance: usize,
    warning: usize,
    unencodable: usize,
}

impl Exclusions {
    /// Counts the exclusions of a subset that has no eligible instance.
    pub(crate) fn from_subset(subset: &Subset) -> Self {
        Self {
            instances: subset.registered(),
            critical: subset.critical,
            maintenance: subset.maintenance,
            // The remaining ones are in warning state, and excluded by `only_passing`.
            warning: subset.registered() - subset.excluded(),
            unencodable: subset.unencodable,
        }
    }

    /// Counts the visible instances that have all `tags`, and why each is excluded, assuming that
    /// none of them is eligible. Scans the whole service.
    pub(crate) fn from_tags(
        state: &Catalog,
        service: &ServiceName,
        tags: Tags<'_>,
        restriction: Option<&Restriction>,
    ) -> Self {
        let mut reasons = Self::default();
        let Some(service_entry) = state.service(service) else {
            return reasons;
        };
        for instance in service_entry.instances() {
            let hides = |restriction: &Restriction| restriction.hides_node(instance.node.as_str());
            if !tags.is_subset_of(&instance.service.tags) || restriction.is_some_and(hides) {
                continue;
            }

            let node_checks =
                state.node(&instance.node).into_iter().flat_map(|node| node.node_checks());
            let mut worst = Status::Passing;
            let mut is_in_maintenance = false;
            for entry in node_checks.chain(instance.checks.iter()) {
                worst = worst.max(entry.check.status);
                is_in_maintenance |=
                    entry.check.status == Status::Critical && entry.check.is_maintenance();
            }

            reasons.instances += 1;
            match worst {
                // Maintenance is a critical check too, so it must be tested first.
                _ if is_in_maintenance => reasons.maintenance += 1,
                Status::Critical => reasons.critical += 1,
                Status::Warning => reasons.warning += 1,
                // A passing instance can be excluded only because its record cannot be encoded.
                Status::Passing => reasons.unencodable += 1,
            }
        }
        reasons
    }

    /// Returns whether any instance is registered.
    pub(crate) fn has_instances(self) -> bool {
        self.instances > 0
    }
}

impl fmt::Display for Exclusions {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let plural = if self.instances == 1 { "" } else { "s" };
        write!(formatter, "{} instance{plural}", self.instances)?;

        let reasons = [
            (self.critical, "critical"),
            (self.maintenance, "in maintenance"),
            (self.warning, "warning"),
            (self.unencodable, "not encodable"),
        ];
        let mut separator = ": ";
        for (count, reason) in reasons.into_iter().filter(|(count, _)| *count > 0) {
            write!(formatter, "{separator}{count} {reason}")?;
            separator = ", ";
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exclusions_display_as_a_sentence() {
        let reasons =
            Exclusions { instances: 2, critical: 1, maintenance: 1, ..Exclusions::default() };
        assert_eq!(reasons.to_string(), "2 instances: 1 critical, 1 in maintenance");

        let reasons = Exclusions { instances: 1, warning: 1, ..Exclusions::default() };
        assert_eq!(reasons.to_string(), "1 instance: 1 warning");
    }
}
