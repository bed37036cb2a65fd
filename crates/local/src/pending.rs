//! The entries that have yet to be synced to the catalog.

use std::collections::BTreeSet;

use herald_types::{CheckId, ServiceId};

/// Entries that may differ between this agent and the catalog. An ID that the agent knows will be
/// registered; any other will be deregistered.
///
/// **Invariant**: holds at most `length_max` IDs. Beyond that it only requests a full sync, which
/// finds the same differences.
#[derive(Debug)]
pub(super) struct DirtyEntries {
    pub(super) node: bool,
    pub(super) services: BTreeSet<ServiceId>,
    pub(super) checks: BTreeSet<CheckId>,
    pub(super) compare: bool,
    length_max: usize,
}

impl DirtyEntries {
    pub(super) fn new(length_max: usize) -> Self {
        Self {
            node: false,
            services: BTreeSet::new(),
            checks: BTreeSet::new(),
            compare: false,
            length_max,
        }
    }

    pub(super) fn service(&mut self, id: ServiceId) {
        self.services.insert(id);
        self.bound();
    }

    pub(super) fn check(&mut self, id: CheckId) {
        self.checks.insert(id);
        self.bound();
    }

    /// Takes all entries, leaving the set empty.
    pub(super) fn take(&mut self) -> Self {
        let empty = Self::new(self.length_max);
        std::mem::replace(self, empty)
    }

    /// Restores entries whose sync failed.
    pub(super) fn merge(&mut self, mut other: Self) {
        self.node |= other.node;
        self.compare |= other.compare;
        self.services.append(&mut other.services);
        self.checks.append(&mut other.checks);
        self.bound();
    }

    /// Adds the differences that a full sync found, ignoring the limit since they are about to be
    /// sent.
    pub(super) fn merge_unbounded(&mut self, other: Self) {
        let length_max = std::mem::replace(&mut self.length_max, usize::MAX);
        self.merge(other);
        self.length_max = length_max;
    }

    /// Returns the number of IDs.
    pub(super) fn len(&self) -> usize {
        self.services.len() + self.checks.len()
    }

    fn bound(&mut self) {
        if self.len() > self.length_max {
            self.services.clear();
            self.checks.clear();
            self.compare = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn past_the_bound_only_a_comparison_is_wished_for() {
        let mut pending = DirtyEntries::new(2);
        pending.service("a".parse().unwrap());
        pending.check("b".parse().unwrap());
        assert!(!pending.compare);
        pending.check("c".parse().unwrap());
        assert!(pending.compare);
        assert_eq!(pending.len(), 0);
        let taken = pending.take();
        assert!(!pending.compare);
        pending.merge(taken);
        assert!(pending.compare);
    }
}
