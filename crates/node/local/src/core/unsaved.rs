//! The changes that have yet to be written to the journal, the agent's on-disk record of its
//! registrations and check results.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tokio::time::Instant;

use herald_health::CheckResult;
use herald_types::{CheckId, ServiceId};

use crate::definition::CheckDefinition;

/// The IDs whose journal records may be out of date, and the data still to be restored after
/// startup.
#[derive(Debug, Default)]
pub(super) struct UnsavedChanges {
    /// Whether changes are tracked: only with a journal, and only after its contents were restored.
    pub(super) enabled: bool,
    pub(super) services: BTreeSet<ServiceId>,
    pub(super) checks: BTreeSet<CheckId>,
    /// The checks whose state (status and output) in the journal may be out of date.
    pub(super) states: BTreeSet<CheckId>,
    /// The number of check state changes since startup.
    pub(super) state_changes: u64,
    /// The saved results of checks that have not been registered again yet.
    pub(super) saved_reports: BTreeMap<CheckId, SavedReport>,
    /// Persisted checks whose service is missing until the configuration files are loaded.
    pub(super) waiting: BTreeMap<CheckId, Arc<CheckDefinition>>,
}

/// The last result of a check before the restart.
#[derive(Clone, Debug)]
pub(super) struct SavedReport {
    pub(super) report: CheckResult,
    /// When the result of a TTL check expires. `None` if it has no expiry or has already expired.
    pub(super) until: Option<Instant>,
}

impl UnsavedChanges {
    pub(super) fn mark_service(&mut self, id: &ServiceId) {
        if self.enabled {
            self.services.insert(id.clone());
        }
    }

    pub(super) fn mark_check(&mut self, id: &CheckId) {
        if self.enabled {
            self.mark_persisted_check(id);
        }
    }

    /// Marks a check that is known to be in the journal, even while changes are not tracked yet.
    pub(super) fn mark_persisted_check(&mut self, id: &CheckId) {
        self.checks.insert(id.clone());
        self.states.insert(id.clone());
    }

    pub(super) fn mark_state(&mut self, id: &CheckId) {
        if self.enabled {
            self.state_changes += 1;
            self.states.insert(id.clone());
        }
    }

    /// Takes the result that a check had before the restart.
    pub(super) fn take_saved_report(&mut self, id: &CheckId) -> Option<SavedReport> {
        self.saved_reports.remove(id)
    }

    /// Returns whether a check with this ID is waiting for its service.
    pub(super) fn is_waiting(&self, id: &CheckId) -> bool {
        self.waiting.contains_key(id)
    }

    /// Returns whether a check with this ID is waiting for a service other than `service`.
    pub(super) fn is_waiting_for_other(&self, id: &CheckId, service: &ServiceId) -> bool {
        let waiting = self.waiting.get(id);
        waiting.is_some_and(|check| check.service_id.as_ref() != Some(service))
    }
}
