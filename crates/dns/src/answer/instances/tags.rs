//! Matches a service's instances by tag, and counts why instances are excluded from the answer.

use std::fmt;

use herald_store::catalog::Catalog;
use herald_store::catalog::index::{InstanceView, ServiceView, Subset};
use herald_types::{ServiceName, Status};

use crate::wire::name::labels;

/// Maximum number of tags in one name. A name with more is not treated as a tag combination.
const TAGS_MAX: usize = 8;

/// The instances that a name's tags match.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Choice<'v> {
    /// A whole subset.
    Subset(&'v Subset),
    /// The members of a subset that have all of several tags.
    AllTags(&'v Subset, Tags<'v>),
    /// No instances, but longer names match some (RFC 8020).
    Empty,
    /// No instances.
    Missing,
    /// Deciding would take a longer scan than is allowed on this thread.
    Costly,
}

/// Several tags, as labels in wire format.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Tags<'n>(&'n [u8]);

impl Tags<'_> {
    /// Returns whether an instance has all of these tags.
    pub(crate) fn are_on(self, view: &InstanceView) -> bool {
        self.are_in(&view.tags)
    }

    fn are_in(self, tags: &[impl AsRef<str>]) -> bool {
        labels(self.0).all(|label| {
            let is = |tag: &str| tag.as_bytes().eq_ignore_ascii_case(label);
            tags.iter().any(|tag| is(tag.as_ref()))
        })
    }
}

/// Finds the instances that have `tag`, dots included, or else those that have each of its `labels`
/// as a tag.
///
/// Matching several tags requires a scan of the rarest tag's instances, or of the whole service.
/// The scan is not started if it would exceed `max_scan`. If no match is eligible, `is_registered`
/// decides whether any registered instance has all the tags.
pub(crate) fn choose<'v>(
    view: &'v ServiceView,
    tag: &[u8],
    labels: &'v [u8],
    scan_max: usize,
    is_registered: impl FnOnce(Tags<'_>) -> bool,
) -> Choice<'v> {
    if let Some(subset) = view.tagged(tag) {
        return Choice::Subset(subset);
    }
    match all_tags(view, labels) {
        Some(subset) if scan(view, subset) > scan_max => Choice::Costly,
        Some(subset) if exists(subset, Tags(labels), is_registered) => {
            Choice::AllTags(subset, Tags(labels))
        }
        _ if view.is_tag_suffix(tag) => Choice::Empty,
        _ => Choice::Missing,
    }
}

/// Returns the subset of the rarest tag, if there are several tags and each is in use.
fn all_tags<'v>(view: &'v ServiceView, wire: &[u8]) -> Option<&'v Subset> {
    if !(2..=TAGS_MAX).contains(&labels(wire).count()) {
        return None;
    }
    let mut rarest: Option<&Subset> = None;
    for label in labels(wire) {
        let subset = view.tagged(label)?;
        let is_rarer = rarest.is_none_or(|rarest| subset.registered() < rarest.registered());
        rarest = if is_rarer { Some(subset) } else { rarest };
    }
    rarest
}

/// Returns how many instances must be examined to match several tags. If `rarest` has ineligible
/// instances, the catalog state must be scanned, and that is not indexed by tag.
fn scan(view: &ServiceView, rarest: &Subset) -> usize {
    if rarest.excluded() > 0 {
        view.all.registered()
    } else {
        rarest.registered()
    }
}

fn exists(subset: &Subset, tags: Tags<'_>, is_registered: impl FnOnce(Tags<'_>) -> bool) -> bool {
    let has_all = subset.has(|view| tags.are_on(view));
    has_all || (subset.excluded() > 0 && is_registered(tags))
}

/// The number of instances of a service, and how many are excluded for each reason.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Reasons {
    instances: usize,
    critical: usize,
    maintenance: usize,
    warning: usize,
    unencodable: usize,
}

impl Reasons {
    /// Counts the exclusions of a subset that has no eligible instance.
    pub(crate) fn of(subset: &Subset) -> Self {
        Self {
            instances: subset.registered(),
            critical: subset.critical,
            maintenance: subset.maintenance,
            // The remaining ones are in warning state, and excluded by `only_passing`.
            warning: subset.registered() - subset.excluded(),
            unencodable: subset.unencodable,
        }
    }

    /// Counts the exclusions among the instances that have all `tags`. Scans the whole service.
    pub(crate) fn of_all_tags(state: &Catalog, service: &ServiceName, tags: Tags<'_>) -> Self {
        let mut reasons = Self::default();
        let instances = state.service(service).into_iter();
        for instance in instances.flat_map(|entry| entry.instances()) {
            if !tags.are_in(&instance.service.tags) {
                continue;
            }
            let node = state.node(&instance.node).into_iter();
            let checks = node.flat_map(|node| node.node_checks());
            let (mut worst, mut maintenance) = (Status::Passing, false);
            for entry in checks.chain(instance.checks.iter()) {
                worst = worst.max(entry.check.status);
                maintenance |=
                    entry.check.status == Status::Critical && entry.check.is_maintenance();
            }
            reasons.instances += 1;
            *match worst {
                _ if maintenance => &mut reasons.maintenance,
                Status::Critical => &mut reasons.critical,
                Status::Warning => &mut reasons.warning,
                Status::Passing => &mut reasons.unencodable,
            } += 1;
        }
        reasons
    }

    /// Returns whether any instance is registered.
    pub(crate) fn any(self) -> bool {
        self.instances > 0
    }
}

impl fmt::Display for Reasons {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let noun = if self.instances == 1 {
            "instance"
        } else {
            "instances"
        };
        write!(formatter, "{} {noun}", self.instances)?;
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
    fn reasons_read_like_a_sentence() {
        let reasons = Reasons {
            instances: 2,
            critical: 1,
            maintenance: 1,
            ..Reasons::default()
        };
        assert_eq!(
            reasons.to_string(),
            "2 instances: 1 critical, 1 in maintenance"
        );
        let reasons = Reasons {
            instances: 1,
            warning: 1,
            ..Reasons::default()
        };
        assert_eq!(reasons.to_string(), "1 instance: 1 warning");
    }
}
