//! The state machine of local registrations and check timers, without tasks, locks or I/O.
//!
//! This file is long because registrations, timers and results all change the same few maps.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use entry_tokens::Authors;
use file_entries::FileEntries;
use first_run::FirstRunLimiter;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use reserved::{is_removed_by_registration, reject_reserved_check};
use tokio::time::Instant;
use unsaved::UnsavedChanges;

use herald_health::{CheckInput, CheckMachine, CheckResult, Timers};
use herald_types::{
    Check, CheckId, NodeName, SERVERS_SERVICE, Service, ServiceId, Status, TokenSecret,
};

mod entry_tokens;
mod file_entries;
mod files;
mod first_run;
mod ids;
mod log;
mod maintenance;
mod persist;
mod reserved;
mod runs;
mod tokens;
mod unsaved;

use super::Limits;
use super::aliases::AliasIndex;
use super::definition::{self, CheckDefinition, Checks, ServiceDefinition};
use super::error::{RegisterError, ReportError, UnknownCheck, UnknownService};
use super::pending::DirtyEntries;
use super::scheduler::RunQueue;
use super::state::{LocalCheck, LocalState, catalog_id};
pub(crate) use entry_tokens::{EntryToken, EntryTokens};
pub use maintenance::ServiceMaintenance;
pub(crate) use tokens::SyncTokens;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    /// The check's state machine has reached a deadline: a run is due, the TTL expires, or the
    /// service has been critical for too long.
    Machine(CheckId),
    /// A changed output is due to be synced to the catalog.
    Output(CheckId),
    /// The hold time of the drain with this check ID is over. A drain is a service maintenance that
    /// ends when the service registers again. If the address and port are unchanged, the drain
    /// lasts at least for its hold time (`drain_hold_time`).
    DrainHold(CheckId),
}

/// A validated check that is registered on its own.
struct StandaloneCheck {
    /// Holds only this check, by its ID.
    checks: Checks,
    /// The service that it belongs to; `None` for a check of the node.
    service: Option<Arc<Service>>,
}

/// The local services and checks, and the checks' state machines.
#[derive(Debug)]
pub(super) struct Core {
    limits: Limits,
    /// Whether this agent is a server.
    server: bool,
    state: LocalState,
    machines: BTreeMap<CheckId, CheckMachine>,
    timers: Timers<Timer>,
    run_queue: RunQueue,
    aliases: AliasIndex,
    /// Staggers runs, so that checks that are registered together do not run together.
    random: SmallRng,
    first_runs: FirstRunLimiter,
    /// The entries that have yet to be synced to the catalog.
    pending: DirtyEntries,
    /// A counter that increases whenever something needs to be synced to the catalog.
    generation: u64,
    /// The entries that come from configuration files.
    files: FileEntries,
    /// Whether the files have been loaded once, so that the next load is a reload.
    has_loaded_files: bool,
    /// The entries that have yet to be written to the journal on disk.
    unsaved: UnsavedChanges,
    /// The drains whose service registered again during the hold time. They end when that time is
    /// over.
    expiring_drains: BTreeSet<CheckId>,
    /// The tokens that services were registered with.
    service_tokens: BTreeMap<ServiceId, TokenSecret>,
    /// The ACL tokens of removed services and checks. Each is retained until the removal is synced.
    removed_tokens: EntryTokens,
    /// The tokens of the callers whose changes have yet to be synced.
    authors: Authors,
}

impl Core {
    /// Creates an empty core. `seed` determines where in its interval each check first runs.
    pub(super) fn new(limits: Limits, server: bool, node: NodeName, seed: u64) -> Self {
        let pending = DirtyEntries::new(limits.max_services + limits.max_checks);
        Self {
            run_queue: RunQueue::new(&limits),
            aliases: AliasIndex::new(node),
            random: SmallRng::seed_from_u64(seed),
            first_runs: FirstRunLimiter::default(),
            limits,
            server,
            state: LocalState::default(),
            machines: BTreeMap::new(),
            timers: Timers::default(),
            pending,
            generation: 0,
            files: FileEntries::default(),
            has_loaded_files: false,
            unsaved: UnsavedChanges::default(),
            expiring_drains: BTreeSet::new(),
            service_tokens: BTreeMap::new(),
            removed_tokens: EntryTokens::default(),
            authors: Authors::default(),
        }
    }

    pub(super) fn state(&self) -> &LocalState {
        &self.state
    }

    /// Returns the entries that have yet to be synced to the catalog.
    pub(super) fn pending(&mut self) -> &mut DirtyEntries {
        &mut self.pending
    }

    /// Returns a counter that increases whenever something needs to be synced to the catalog.
    pub(super) fn generation(&self) -> u64 {
        self.generation
    }

    /// Returns when [`Core::tick`] is next due.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.timers.next_deadline()
    }

    pub(super) fn register_service(
        &mut self,
        now: Instant,
        definition: ServiceDefinition,
        replace_checks: bool,
    ) -> Result<(), RegisterError> {
        let token = definition.token.clone();
        let (mut service, checks) = definition::assign_check_ids(definition)?;
        self.admit_service(&service)?;
        self.admit_checks(&checks)?;

        // Check IDs are unique per node, so if another service's check has one of these IDs, that
        // check is moved (renamed) to a new ID. Planning the moves is the last step that can fail,
        // so a rejected registration changes nothing.
        for check_move in self.plan_moves(&checks)? {
            self.move_check(now, &check_move);
        }

        // From now on the service counts as an HTTP registration, which a reload of the
        // configuration files leaves alone.
        self.files.forget(&service.id, &checks);
        definition::add_tagged_addresses(&mut service);
        let id = service.id.clone();
        let service = Arc::new(service);
        self.unsaved.mark_service(&id);
        self.set_service_token(&id, token);
        let old_service = self.state.services.insert(id.clone(), Arc::clone(&service));
        log::service_registered(old_service.as_deref(), &service);

        for existing_id in self.state.checks_of(&id) {
            if self.drain_survives(&existing_id, old_service.as_deref(), &service) {
                // The service was registered again, with the same address and port, during the hold
                // time of its drain. The caller may be a tool that periodically repeats its
                // registrations, which must not end the drain yet. It may also be the restarted
                // service, which will not register another time. The two cannot be told apart, so
                // end the drain when its hold time is over.
                self.expiring_drains.insert(existing_id.clone());
                self.unsaved.mark_check(&existing_id);
            } else if is_removed_by_registration(&existing_id, &checks, replace_checks) {
                self.remove_check(now, &existing_id);
            }
            // Sync retained checks too: the catalog may have lost the service, and its checks with
            // it.
            self.mark_check_dirty(existing_id);
        }

        for (check_id, check) in checks {
            self.put_check(now, check_id, check, Some(&service));
        }
        self.wake_aliases(now, Some(&id));
        self.mark_service_dirty(id);
        Ok(())
    }

    pub(super) fn deregister_service(
        &mut self,
        now: Instant,
        id: &ServiceId,
    ) -> Result<(), UnknownService> {
        // The token is looked up through the service, so this must precede the removal.
        self.retire_service_token(id);
        let Some(service) = self.state.services.remove(id) else {
            return Err(UnknownService { id: id.to_string() });
        };

        for check in self.state.checks_of(id) {
            self.remove_check(now, &check);
            // Do not sync the check's removal with the caller's token. It is sent after the catalog
            // has removed the service, and the check with it, and by then the servers would refuse
            // that token.
            self.with_author(None, |core| core.mark_check_dirty(check));
        }

        tracing::info!(service = %service.id, name = %service.name, "service deregistered");
        self.unsaved.mark_service(&service.id);
        self.wake_aliases(now, Some(&service.id));
        self.mark_service_dirty(service.id.clone());
        Ok(())
    }

    pub(super) fn register_check(
        &mut self,
        now: Instant,
        definition: CheckDefinition,
    ) -> Result<(), RegisterError> {
        let StandaloneCheck { checks, service } = self.validate_standalone_check(definition)?;
        for check_move in self.plan_moves(&checks)? {
            self.move_check(now, &check_move);
        }
        for (id, definition) in checks {
            self.files.forget_check(&id);
            self.put_check(now, id, definition, service.as_ref());
        }
        Ok(())
    }

    /// Validates a standalone check, and looks up its service.
    fn validate_standalone_check(
        &self,
        mut definition: CheckDefinition,
    ) -> Result<StandaloneCheck, RegisterError> {
        let id = definition.take_id()?;
        let mut service = None;
        if let Some(service_id) = &definition.service_id {
            let Some(existing) = self.state.service(service_id) else {
                return Err(RegisterError::UnknownService { id: service_id.to_string() });
            };
            service = Some(Arc::clone(existing));
        }

        let checks = BTreeMap::from([(id, definition)]);
        self.admit_checks(&checks)?;
        Ok(StandaloneCheck { checks, service })
    }

    pub(super) fn deregister_check(
        &mut self,
        now: Instant,
        id: &CheckId,
    ) -> Result<(), UnknownCheck> {
        let Some(local) = self.state.check(id) else {
            return Err(UnknownCheck { id: id.to_string() });
        };
        // IDs compare case-insensitively, so use the stored spelling.
        let id = local.check.id.clone();
        self.remove_check(now, &id);
        self.mark_check_dirty(id);
        Ok(())
    }

    /// Applies a TTL update.
    pub(super) fn update_ttl(
        &mut self,
        now: Instant,
        id: &CheckId,
        report: CheckResult,
    ) -> Result<(), ReportError> {
        let Some(machine) = self.machines.get_mut(id) else {
            return Err(UnknownCheck { id: id.to_string() }.into());
        };
        if !machine.is_ttl() {
            return Err(ReportError::NotTtl { id: id.to_string() });
        }

        let actions = machine.handle(now, CheckInput::Report(report));
        // Persist even an unchanged report, because it extends the TTL.
        self.unsaved.mark_state(id);
        self.reset_timer(id);
        if let Some(report) = actions.report {
            self.record_result(now, id, report);
        }
        Ok(())
    }

    /// Handles all timers that are due.
    pub(super) fn tick(&mut self, now: Instant) {
        while let Some(timer) = self.timers.pop_expired(now) {
            match timer {
                Timer::Output(id) => self.mark_check_dirty(id),
                Timer::Machine(id) => self.tick_check(now, &id),
                Timer::DrainHold(id) if self.expiring_drains.contains(&id) => {
                    self.end_maintenance(now, id);
                }
                // The service did not register again during the hold time, so the drain lasts until
                // it does.
                Timer::DrainHold(_) => {}
            }
        }
    }

    /// Returns whether a check has an output change whose sync is still deferred.
    pub(super) fn is_output_deferred(&self, id: &CheckId) -> bool {
        self.timers.contains(&Timer::Output(id.clone()))
    }

    /// Adopts tags that were set in the catalog, for a service that allows tag overrides.
    pub(super) fn adopt_tags(&mut self, id: &ServiceId, tags: &Arc<[Arc<str>]>) {
        if let Some(service) = self.state.services.get_mut(id) {
            Arc::make_mut(service).tags = Arc::clone(tags);
            self.unsaved.mark_service(id);
        }
    }

    fn tick_check(&mut self, now: Instant, id: &CheckId) {
        let Some(machine) = self.machines.get_mut(id) else {
            return;
        };
        let actions = machine.handle(now, CheckInput::Timer);
        // A timer only produces a report when a TTL expires.
        if let Some(report) = actions.report {
            tracing::warn!(check = %id, "check missed its TTL");
            self.record_result(now, id, report);
        }

        // The check has been critical for longer than `deregister_critical_service_after`.
        if actions.reap
            && let Some(local) = self.state.check(id)
            && let Some(service) = local.check.service_id.clone()
        {
            tracing::info!(%service, check = %id, "critical for too long, deregistering the service");
            // This cannot fail: a check is removed with its service, so the service still exists.
            drop(self.deregister_service(now, &service));
            return;
        }

        if let Some(due) = actions.run {
            self.enqueue_run(now, id, due);
        }
        self.reset_timer(id);
    }

    /// Validates a service that is registered over HTTP, and enforces the maximum number of
    /// services.
    fn admit_service(&self, service: &Service) -> Result<(), RegisterError> {
        let limit = self.limits.max_services;
        self.validate_service(service)?;
        // Replacing an existing service is allowed at the limit.
        if self.state.service(&service.id).is_none() && self.state.services.len() >= limit {
            return Err(RegisterError::TooMany { what: "services", limit });
        }
        Ok(())
    }

    /// Validates a service against the rules that apply however it is registered.
    fn validate_service(&self, service: &Service) -> Result<(), RegisterError> {
        service.name.reject_reserved()?;
        if service.address.is_unspecified() {
            return Err(RegisterError::ServiceAddress);
        }
        if self.server && service.id.as_str().eq_ignore_ascii_case(SERVERS_SERVICE) {
            return Err(RegisterError::Reserved { what: "service id", id: service.id.to_string() });
        }
        if service.name.is_servers() {
            let id = service.name.to_string();
            return Err(RegisterError::Reserved { what: "service name", id });
        }
        Ok(())
    }

    /// Validates checks that are registered over HTTP, and enforces the maximum number of checks.
    fn admit_checks(&self, checks: &Checks) -> Result<(), RegisterError> {
        let limit = self.limits.max_checks;
        // A check that takes the ID of another service's check counts as new, because the other
        // check moves to a new ID.
        let new_checks = checks.iter().filter(|(id, check)| {
            self.state.check(id).is_none() || self.is_taken_by_other_service(id, check)
        });
        if self.state.checks.len() + new_checks.count() > limit {
            return Err(RegisterError::TooMany { what: "checks", limit });
        }

        for (id, check) in checks {
            reject_reserved_check(id)?;
            if check.kind.is_program() && !self.limits.enable_script_checks {
                return Err(RegisterError::ScriptsDisabled);
            }
        }
        Ok(())
    }

    /// Returns whether `id` belongs to the check of a service other than that of `definition`.
    fn is_taken_by_other_service(&self, id: &CheckId, definition: &CheckDefinition) -> bool {
        let Some(existing) = self.state.check(id) else {
            return false;
        };
        let owner = &existing.check.service_id;
        owner.is_some() && *owner != definition.service_id
    }

    /// Adds or replaces a check. A replacement keeps the current status and output, regardless of
    /// the new definition's initial status.
    fn put_check(
        &mut self,
        now: Instant,
        id: CheckId,
        definition: CheckDefinition,
        service: Option<&Arc<Service>>,
    ) {
        if self.is_taken_by_other_service(&id, &definition) {
            // The status of another service's check does not apply to this one.
            self.remove_check(now, &id);
        }

        let previous_kind = self.state.check(&id).map(|old_check| &old_check.definition.kind);
        // A check that runs the same way as before keeps its schedule and its run in flight.
        let kind_changed = previous_kind != Some(&definition.kind);
        if let Some(kind) = previous_kind {
            self.aliases.remove(&id, kind);
        }
        self.aliases.add(&id, &definition.kind);

        let mut result = self.initial_result(&id, &definition);
        let limits = definition.limits(self.limits.max_output_bytes);
        if let Some(machine) = self.machines.get_mut(&id) {
            machine.redefine(now, limits);
            if kind_changed {
                machine.reset_first_result();
            }
        } else {
            let mut machine = CheckMachine::new(now, limits, definition.status);
            // After an agent restart, resume with the saved result instead of the initial status.
            if let Some(saved) = self.unsaved.take_saved_report(&id) {
                result = machine.restore(now, saved.report, saved.until);
            }
            self.machines.insert(id.clone(), machine);
        }
        if self.limits.discard_output {
            result.output = Box::default();
        }

        self.unsaved.mark_check(&id);
        if kind_changed {
            self.schedule(now, &id, &definition.kind);
        }

        // The catalog stores the interval and timeout as passthrough fields, which it does not
        // interpret.
        let passthrough = definition.kind.schedule().and_then(|schedule| {
            herald_api::wire::check_schedule(schedule.interval, schedule.timeout)
        });
        let check = Check {
            id: id.clone(),
            name: definition.name.clone(),
            status: result.status,
            notes: definition.notes.clone(),
            output: result.output,
            service_id: service.map(|service| service.id.clone()),
            check_type: self.files.type_of(&id, &definition),
            definition: None,
            passthrough,
        };
        let local = LocalCheck {
            check,
            service_name: service.map(|service| service.name.clone()),
            service_tags: service.map_or_else(|| [].into(), |service| Arc::clone(&service.tags)),
            definition: Arc::new(definition),
        };
        self.state.put_check(Arc::new(local));
        self.reset_timer(&id);
        self.wake_aliases_of_check(now, &id);
        self.mark_check_dirty(id);
    }

    /// Returns the result that a check starts with: that of the check which it replaces, or else
    /// the initial status of its definition.
    fn initial_result(&self, id: &CheckId, definition: &CheckDefinition) -> CheckResult {
        if let Some(local) = self.state.check(id) {
            return CheckResult { status: local.check.status, output: local.check.output.clone() };
        }
        let status = definition.status.unwrap_or(Status::Critical);
        CheckResult { status, output: Box::default() }
    }

    /// Stores a check result and publishes it locally. The first result and status changes are
    /// synced to the catalog immediately; a change of the output alone is deferred.
    fn record_result(&mut self, now: Instant, id: &CheckId, mut report: CheckResult) {
        let is_first_result = match self.machines.get_mut(id) {
            Some(machine) => machine.mark_first_result(),
            None => false,
        };
        let Some(old_check) = self.state.check(id).map(|local| &local.check) else {
            return;
        };

        let status_differs = old_check.status != report.status;
        // Checks start out critical, so a first failure is not a status change but is still worth
        // logging.
        if status_differs || (is_first_result && report.status == Status::Critical) {
            log::status_changed(id, &report);
        }
        if self.limits.discard_output {
            report.output = Box::default();
        }
        if !status_differs && old_check.output == report.output {
            return;
        }

        self.state.put_report(id, report);
        self.unsaved.mark_state(id);
        self.wake_aliases_of_check(now, id);

        let delay = self.limits.check_update_interval;
        if status_differs || is_first_result || delay == Duration::ZERO {
            self.mark_check_dirty(id.clone());
        } else if !self.is_output_deferred(id) {
            // Never reset a running timer, or an output that keeps changing would never be synced.
            self.timers.set(&Timer::Output(id.clone()), now.checked_add(delay));
        }
    }

    fn remove_check(&mut self, now: Instant, id: &CheckId) {
        // Wake the alias checks that watch this check. The call looks the check up, so it must
        // precede the removal. The alias checks are only scheduled here, and run after the removal.
        self.wake_aliases_of_check(now, id);
        if let Some(local) = self.state.check(id) {
            self.aliases.remove(id, &local.definition.kind);
        }
        self.retire_check_token(id);
        self.state.remove_check(id);
        self.unsaved.mark_check(id);
        self.machines.remove(id);
        self.run_queue.cancel(id);
        self.timers.set(&Timer::Machine(id.clone()), None);
        self.timers.set(&Timer::DrainHold(id.clone()), None);
        self.expiring_drains.remove(id);
    }

    /// Sets the timer to the next deadline of the check's state machine.
    fn reset_timer(&mut self, id: &CheckId) {
        let deadline = self.machines.get(id).and_then(CheckMachine::next_deadline);
        self.timers.set(&Timer::Machine(id.clone()), deadline);
    }

    /// Marks this node's entry for syncing to the catalog.
    pub(super) fn mark_node_dirty(&mut self) {
        self.generation += 1;
        self.pending.node = true;
    }

    fn mark_service_dirty(&mut self, id: ServiceId) {
        self.generation += 1;
        self.note_service_author(&id);
        self.pending.add_service(id);
    }

    pub(super) fn mark_check_dirty(&mut self, id: CheckId) {
        self.generation += 1;
        let catalog_id = catalog_id(&id);
        // This sync includes the latest output, so a deferred one is no longer needed.
        self.timers.set(&Timer::Output(id), None);
        self.note_check_author(&catalog_id);
        self.pending.add_check(catalog_id);
    }
}

#[cfg(test)]
mod tests;
