//! Decides what to write to the journal (the agent's on-disk record of its services and checks) for
//! each change, and restores the journal's contents at startup.
//!
//! A registration is first planned as the records that must be on disk before it is applied. All
//! other changes are tracked by ID and written shortly afterwards: check results, tags adopted from
//! the catalog, services removed for being critical too long, and HTTP registrations that a
//! configuration file has replaced.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use herald_health::{CheckKind, CheckResult};
use herald_runtime::clock;
use herald_types::{CheckId, NodeName, ServiceId};

use super::super::config::Limits;
use super::super::definition::{self, CheckDefinition, ServiceDefinition};
use super::super::error::{RegisterError, UnknownCheck, UnknownService};
use super::super::journal::{JournalContent, Record, Registrations, SavedHealth};
use super::unsaved::SavedReport;
use super::{Core, ServiceMaintenance, is_removed_by_registration};

/// The check name under which the journal stores an expiring drain. A drain is a temporary service
/// maintenance. It becomes expiring if the service registers again within `drain_hold_time`, and
/// then ends when that time is over.
///
/// The mark is a name rather than a new type of record, so that earlier builds can still read the
/// journal.
const EXPIRING_DRAIN: &str = "Expiring Service Drain";

/// The check states that have changed since they were last taken for a write.
pub(crate) struct UnsavedStates {
    pub(crate) records: Vec<Record>,
    /// The number of check state changes since startup, including these.
    pub(crate) change_count: u64,
}

impl Registrations {
    /// Returns a message for each of these services and checks that the agent `node` would skip
    /// when it restores them, with the reason.
    pub fn refusals(&self, limits: Limits, is_server: bool, node: NodeName) -> Vec<String> {
        // The 0 seeds the schedule of check runs, which does not matter here.
        Core::new(limits, is_server, node, 0).rehearse_restore(clock::now(), self)
    }
}

impl Core {
    /// Restores the journal's contents and starts tracking changes. `wall_time` is the current time
    /// since the Unix epoch. Entries that the current settings no longer allow, such as script
    /// checks, are logged and skipped.
    pub(crate) fn restore(&mut self, now: Instant, wall_time: Duration, content: JournalContent) {
        for (id, SavedHealth { report, until }) in content.states {
            // An `Instant` does not survive a restart, so expiry is stored as wall-clock time.
            let remaining = until.and_then(|until| until.checked_sub(wall_time));
            let expiry = remaining.and_then(|remaining| now.checked_add(remaining));
            let saved = SavedReport { report, until: expiry };
            self.unsaved.saved_reports.insert(id, saved);
        }

        for (id, (service, token)) in content.services {
            if let Err(reason) = self.admit_service(&service) {
                tracing::error!(service = %id, "cannot restore a persisted service: {reason}");
                continue;
            }
            self.state.services.insert(id.clone(), service);
            self.set_service_token(&id, token);
            self.mark_service_dirty(id);
        }
        // The checks are restored after the services, because a check needs its service.
        for (id, check) in content.checks {
            self.restore_check(now, id, check);
        }

        // Enable tracking last, so that the restored entries are not written again.
        self.unsaved.enabled = true;
    }

    /// Restores `registrations`, and returns a message for each one that [`Core::restore`] skips.
    pub(crate) fn rehearse_restore(
        &mut self,
        now: Instant,
        registrations: &Registrations,
    ) -> Vec<String> {
        let mut content = JournalContent::default();
        for record in registrations.records() {
            content.apply(record);
        }
        // The wall-clock time only matters for saved results, and `content` has none.
        self.restore(now, Duration::ZERO, content);

        // `restore` only logs what it skips, so repeat its validation to obtain the reasons.
        let mut refusals = Vec::new();
        for ServiceDefinition { service, .. } in &registrations.services {
            if let Err(reason) = self.admit_service(service) {
                refusals.push(format!("the service {}: {reason}", service.id));
            }
        }
        for (id, check) in &registrations.checks {
            let checks = BTreeMap::from([(id.clone(), check.clone())]);
            if check.kind != CheckKind::Maintenance
                && self.state.check(id).is_none()
                && let Err(reason) = self.admit_checks(&checks)
            {
                refusals.push(format!("the check {id}: {reason}"));
            }
        }
        refusals
    }

    /// Completes the restore once the files are loaded. Each check that was waiting for its service
    /// is restored if the service now exists, and dropped otherwise.
    pub(super) fn finish_restore(&mut self, now: Instant) {
        for (id, check) in std::mem::take(&mut self.unsaved.waiting) {
            // A check with this ID from the files takes precedence.
            if self.state.check(&id).is_none() {
                self.restore_check(now, id, check);
            }
        }
        // `restore_check` has put back the checks whose service is still missing.
        for (id, check) in std::mem::take(&mut self.unsaved.waiting) {
            let service = check.service_id.as_ref().map(ServiceId::as_str);
            tracing::warn!(check = %id, service, "dropping a persisted check whose service no longer exists");
            self.unsaved.mark_check(&id);
        }
        self.unsaved.saved_reports.clear();
    }

    fn restore_check(&mut self, now: Instant, id: CheckId, check: Arc<CheckDefinition>) {
        let mut service = None;
        if let Some(service_id) = &check.service_id {
            let Some(existing) = self.state.service(service_id) else {
                // The service may come from the files, which are loaded later.
                self.unsaved.waiting.insert(id, check);
                return;
            };
            service = Some(Arc::clone(existing));
        }

        let mut definition = CheckDefinition::clone(&check);
        // Maintenance checks have reserved IDs, which `admit_checks` would reject.
        if definition.kind != CheckKind::Maintenance {
            let checks = BTreeMap::from([(id.clone(), definition.clone())]);
            if let Err(reason) = self.admit_checks(&checks) {
                tracing::error!(check = %id, "cannot restore a persisted check: {reason}");
                return;
            }
        }

        // Restart the hold time of a drain. Registration tools repeat their registrations after an
        // agent restart, which must not end the drain immediately.
        self.restart_drain_hold(now, &id);
        if definition.kind == CheckKind::Maintenance && *definition.name == *EXPIRING_DRAIN {
            // If `drain_hold_time` is now configured as zero, the drain ends here and is removed
            // from the journal.
            if !self.is_drain_held(&id) {
                self.unsaved.mark_persisted_check(&id);
                return;
            }
            definition.name = ServiceMaintenance::Drain.check_name().into();
            self.expiring_drains.insert(id.clone());
        }
        self.put_check(now, id, definition, service.as_ref());
    }

    /// Returns the records of all persisted registrations.
    pub(crate) fn all_registrations(&self) -> Vec<Record> {
        let services = self.state.services.keys();
        let checks = self.state.checks().map(|local| &local.check.id);
        services
            .map(|id| self.service_record(id))
            .chain(checks.map(|id| self.check_record(id)))
            .filter(|record| matches!(record, Record::Service(..) | Record::Check(..)))
            .collect()
    }

    /// Returns the records of all check states.
    pub(crate) fn all_states(&self, now: Instant, wall_time: Duration) -> Vec<Record> {
        let ids = self.state.checks().map(|local| &local.check.id);
        ids.map(|id| self.state_record(id, now, wall_time))
            .filter(|record| matches!(record, Record::State(..)))
            .collect()
    }

    /// Returns whether anything needs to be written.
    pub(crate) fn has_unsaved_changes(&self) -> bool {
        let unsaved = &self.unsaved;
        !(unsaved.services.is_empty() && unsaved.checks.is_empty() && unsaved.states.is_empty())
    }

    /// Returns the records of the services and checks that changed since the last call, including
    /// removals.
    pub(crate) fn take_registrations(&mut self) -> Vec<Record> {
        let services = std::mem::take(&mut self.unsaved.services);
        let checks = std::mem::take(&mut self.unsaved.checks);
        let services = services.iter().map(|id| self.service_record(id));
        let checks = checks.iter().map(|id| self.check_record(id));
        services.chain(checks).collect()
    }

    /// Takes the check states that changed since the last call.
    pub(crate) fn take_states(&mut self, now: Instant, wall_time: Duration) -> UnsavedStates {
        let ids = std::mem::take(&mut self.unsaved.states);
        let records = ids.iter().map(|id| self.state_record(id, now, wall_time)).collect();
        UnsavedStates { records, change_count: self.unsaved.state_changes }
    }

    /// Returns the number of check state changes since startup.
    pub(crate) fn state_change_count(&self) -> u64 {
        self.unsaved.state_changes
    }

    /// Marks records as unsaved again after a failed write.
    pub(crate) fn mark_unsaved(&mut self, records: &[Record]) {
        for record in records {
            match record {
                Record::Service(service, _) => self.unsaved.mark_service(&service.id),
                Record::RemoveService(id) => self.unsaved.mark_service(id),
                Record::Check(id, _) | Record::RemoveCheck(id) => self.unsaved.mark_check(id),
                Record::State(id, _) | Record::RemoveState(id) => self.unsaved.mark_state(id),
            }
        }
    }

    /// Compares records that were just written to the journal with the in-memory state, after the
    /// corresponding changes were applied. Most records match and need not be written again; the
    /// others are marked as unsaved.
    pub(crate) fn reconcile_written(&mut self, records: &[Record]) {
        for record in records {
            match record {
                Record::Service(service, _) if self.service_record(&service.id) == *record => {
                    self.unsaved.services.remove(&service.id);
                }
                Record::RemoveService(id) if self.service_record(id) == *record => {
                    self.unsaved.services.remove(id);
                }
                Record::Check(id, _) | Record::RemoveCheck(id)
                    if self.check_record(id) == *record =>
                {
                    self.unsaved.checks.remove(id);
                }
                // Planned changes contain no check states.
                Record::State(..) | Record::RemoveState(_) => {}
                _ => self.mark_unsaved(std::slice::from_ref(record)),
            }
        }
    }

    /// Returns the record that brings the journal up to date for this service.
    fn service_record(&self, id: &ServiceId) -> Record {
        match self.state.service(id) {
            Some(service) if !self.files.defines_service(id) => {
                Record::Service(Arc::clone(service), self.service_tokens.get(id).cloned())
            }
            // Entries from files are not journaled; this also clears an earlier HTTP registration.
            _ => Record::RemoveService(id.clone()),
        }
    }

    /// Returns the record that brings the journal up to date for this check.
    fn check_record(&self, id: &CheckId) -> Record {
        match self.state.check(id) {
            Some(_) if self.expiring_drains.contains(id) => self.expiring_record(id),
            Some(local) if !self.files.defines_check(id) => {
                Record::Check(local.check.id.clone(), Arc::clone(&local.definition))
            }
            _ => Record::RemoveCheck(id.clone()),
        }
    }

    /// Returns the record that stores the drain `id` under the name [`EXPIRING_DRAIN`].
    fn expiring_record(&self, id: &CheckId) -> Record {
        let Some(local) = self.state.check(id) else {
            return Record::RemoveCheck(id.clone());
        };
        let definition = CheckDefinition {
            name: EXPIRING_DRAIN.into(),
            ..CheckDefinition::clone(&local.definition)
        };
        Record::Check(id.clone(), Arc::new(definition))
    }

    fn state_record(&self, id: &CheckId, now: Instant, wall_time: Duration) -> Record {
        let Some(local) = self.state.check(id) else {
            return Record::RemoveState(id.clone());
        };
        let Some(machine) = self.machines.get(id) else {
            return Record::RemoveState(id.clone());
        };

        let report = CheckResult { status: local.check.status, output: local.check.output.clone() };
        let remaining = machine.expires().map(|expiry| expiry.saturating_duration_since(now));
        // Store wall-clock time, which is still meaningful after a restart.
        let until = remaining.and_then(|remaining| wall_time.checked_add(remaining));
        Record::State(local.check.id.clone(), SavedHealth { report, until })
    }
}

/// These methods return the records that each change must persist before it is applied. Each method
/// fails if applying the change would fail.
impl Core {
    pub(crate) fn plan_register_service(
        &self,
        definition: &ServiceDefinition,
        replace_checks: bool,
    ) -> Result<Vec<Record>, RegisterError> {
        let (mut service, checks) = definition::assign_check_ids(definition.clone())?;
        self.admit_service(&service)?;
        self.admit_checks(&checks)?;
        definition::add_tagged_addresses(&mut service);

        // Removals and moves come first, so that on replay the new checks overwrite them.
        let mut records = Vec::new();
        let old_service = self.state.service(&service.id).map(AsRef::as_ref);
        for id in self.state.checks_of(&service.id) {
            if !is_removed_by_registration(&id, &checks, replace_checks) {
                continue;
            }
            if self.drain_survives(&id, old_service, &service) {
                records.push(self.expiring_record(&id));
            } else {
                records.push(Record::RemoveCheck(id));
            }
        }
        let moves = self.plan_moves(&checks)?;
        records.extend(self.move_records(&moves));

        records.push(Record::Service(Arc::new(service), definition.token.clone()));
        for (id, check) in checks {
            records.push(Record::Check(id, Arc::new(check)));
        }
        Ok(records)
    }

    pub(crate) fn plan_deregister_service(
        &self,
        id: &ServiceId,
    ) -> Result<Vec<Record>, UnknownService> {
        let service = self.require_service(id)?;
        let mut records = vec![Record::RemoveService(service.id.clone())];
        let checks = self.state.checks_of(id).into_iter();
        records.extend(checks.map(Record::RemoveCheck));
        Ok(records)
    }

    pub(crate) fn plan_register_check(
        &self,
        definition: &CheckDefinition,
    ) -> Result<Vec<Record>, RegisterError> {
        let checks = self.validate_standalone_check(definition.clone())?.checks;
        let moves = self.plan_moves(&checks)?;
        let mut records = self.move_records(&moves);
        for (id, check) in checks {
            records.push(Record::Check(id, Arc::new(check)));
        }
        Ok(records)
    }

    pub(crate) fn plan_deregister_check(&self, id: &CheckId) -> Result<Vec<Record>, UnknownCheck> {
        let Some(local) = self.state.check(id) else {
            return Err(UnknownCheck { id: id.to_string() });
        };
        Ok(vec![Record::RemoveCheck(local.check.id.clone())])
    }
}

#[cfg(test)]
mod tests;
