//! The entries that have yet to be synced to the catalog.

use std::collections::BTreeSet;

use herald_types::{CheckId, SERVICE_MAINTENANCE, ServiceId};

/// Entries that may differ between this agent and the catalog. The sync registers an ID if the
/// agent has that service or check, and deregisters it otherwise.
///
/// **Invariant**: holds at most `max_len` IDs. Beyond that it drops the IDs and requests a full
/// sync (anti-entropy), which finds the same differences.
#[derive(Debug, Default)]
pub(super) struct DirtyEntries {
    /// Whether the node's own entry must be synced.
    pub(super) node: bool,
    pub(super) services: BTreeSet<ServiceId>,
    pub(super) checks: BTreeSet<CheckId>,
    pub(super) needs_full_sync: bool,
    max_len: usize,
}

impl DirtyEntries {
    pub(super) fn new(max_len: usize) -> Self {
        Self { max_len, ..Self::default() }
    }

    pub(super) fn add_service(&mut self, id: ServiceId) {
        self.services.insert(id);
        self.enforce_limit();
    }

    pub(super) fn add_check(&mut self, id: CheckId) {
        self.checks.insert(id);
        self.enforce_limit();
    }

    /// Takes all entries, leaving the set empty.
    pub(super) fn take(&mut self) -> Self {
        let empty = Self::new(self.max_len);
        std::mem::replace(self, empty)
    }

    /// Restores entries whose sync failed.
    pub(super) fn merge(&mut self, mut other: Self) {
        self.node |= other.node;
        self.needs_full_sync |= other.needs_full_sync;
        self.services.append(&mut other.services);
        self.checks.append(&mut other.checks);
        self.enforce_limit();
    }

    /// Adds the differences that a full sync found, ignoring `max_len` since they are about to be
    /// sent.
    pub(super) fn merge_unbounded(&mut self, other: Self) {
        let max_len = std::mem::replace(&mut self.max_len, usize::MAX);
        self.merge(other);
        self.max_len = max_len;
    }

    /// Returns whether the maintenance or the drain of a service is among the checks. `checks`
    /// holds the catalog's IDs, in which both have the same prefix.
    pub(super) fn has_service_maintenance(&self) -> bool {
        self.checks.iter().any(|id| id.as_str().starts_with(SERVICE_MAINTENANCE))
    }

    /// Returns the number of service and check IDs. The node is not counted.
    pub(super) fn len(&self) -> usize {
        self.services.len() + self.checks.len()
    }

    fn enforce_limit(&mut self) {
        if self.len() > self.max_len {
            // Dropping the IDs loses nothing, because the full sync compares every entry.
            self.services.clear();
            self.checks.clear();
            self.needs_full_sync = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overflow_falls_back_to_a_full_sync() {
        let mut pending = DirtyEntries::new(2);
        pending.add_service("a".parse().unwrap());
        pending.add_check("b".parse().unwrap());
        assert!(!pending.needs_full_sync);

        pending.add_check("c".parse().unwrap());
        assert!(pending.needs_full_sync);
        assert_eq!(pending.len(), 0);

        let taken = pending.take();
        assert!(!pending.needs_full_sync);

        pending.merge(taken);
        assert!(pending.needs_full_sync);
    }
}
