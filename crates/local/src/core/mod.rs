//! The state machine of local registrations and check timers, without tasks, locks or I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use rand::SeedableRng;
use rand::rngs::SmallRng;
use tokio::time::Instant;

use herald_health::{Input, Machine, Report, Timers};
use herald_types::{Check, CheckId, NodeName, SERVERS_SERVICE, Service, ServiceId, Status};

mod files;
mod ids;
mod kept;
mod lines;
mod maintenance;
mod runs;

use super::Limits;
use super::definition::{self, CheckDefinition, ServiceDefinition};
use super::error::{RegisterError, ReportError, UnknownCheck, UnknownService};
use super::followers::Followers;
use super::pending::DirtyEntries;
use super::state::{LocalCheck, LocalState};
use super::turns::Turns;
use files::FromFiles;
use kept::DiskBacklog;
pub use maintenance::ServiceMaintenance;
use maintenance::{ends_at_registration, is_own_check};
use runs::FirstRuns;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    /// The check's state machine is due.
    Machine(CheckId),
    /// A changed output is due to be synced to the catalog.
    Output(CheckId),
    /// The hold time of this drain is over.
    DrainHold(CheckId),
}

/// The local services and checks, and the checks' state machines.
#[derive(Debug)]
pub(super) struct Core {
    limits: Limits,
    server: bool,
    state: LocalState,
    machines: BTreeMap<CheckId, Machine>,
    timers: Timers<Timer>,
    turns: Turns,
    followers: Followers,
    /// Staggers runs, so that checks that are registered together do not run together.
    random: SmallRng,
    first_runs: FirstRuns,
    pending: DirtyEntries,
    generation: u64,
    files: FromFiles,
    keeping: DiskBacklog,
    /// Drains that end when their hold time is over, because the instance was registered again
    /// during it.
    expiring_drains: BTreeSet<CheckId>,
}

impl Core {
    /// Creates an empty core. `seed` determines where in its interval each check first runs.
    pub(super) fn new(limits: Limits, server: bool, node: NodeName, seed: u64) -> Self {
        let pending = DirtyEntries::new(limits.services_max + limits.checks_max);
        Self {
            turns: Turns::new(limits.checks_max),
            followers: Followers::new(node),
            random: SmallRng::seed_from_u64(seed),
            first_runs: FirstRuns::default(),
            limits,
            server,
            state: LocalState::default(),
            machines: BTreeMap::new(),
            timers: Timers::default(),
            pending,
            generation: 0,
            files: FromFiles::default(),
            keeping: DiskBacklog::default(),
            expiring_drains: BTreeSet::new(),
        }
    }

    pub(super) fn state(&self) -> &LocalState {
        &self.state
    }

    pub(super) fn pending(&mut self) -> &mut DirtyEntries {
        &mut self.pending
    }

    /// Returns a counter that increases whenever something needs to be synced to the catalog.
    pub(super) fn generation(&self) -> u64 {
        self.generation
    }

    /// Returns when [`Core::tick`] is next due.
    pub(super) fn next(&self) -> Option<Instant> {
        self.timers.next()
    }

    pub(super) fn register_service(
        &mut self,
        now: Instant,
        definition: ServiceDefinition,
        replace_checks: bool,
    ) -> Result<(), RegisterError> {
        let (mut service, checks) = definition::numbered(definition)?;
        self.admit_service(&service)?;
        self.admit_checks(&checks)?;
        for other in self.moves(&checks)? {
            self.move_check(now, &other);
        }
        self.files.forget(&service.id, checks.keys());
        definition::tag_addresses(&mut service);
        let (id, service) = (service.id.clone(), Arc::new(service));
        self.keeping.service(&id);
        let before = self.state.services.insert(id.clone(), Arc::clone(&service));
        lines::registered(before.as_deref(), &service);
        for kept in self.state.checks_of(&id) {
            if self.holds_drain(&kept, before.as_deref(), &service) {
                // A registrar that resyncs looks the same as a restarted program. The former must
                // not end the drain now, and the latter will not register again, so end it after
                // the hold time.
                self.expiring_drains.insert(kept.clone());
                self.keeping.check(&kept);
            } else if ends_at_registration(&kept, &checks, replace_checks) {
                self.remove_check(&kept);
            }
            // Sync retained checks too: the catalog may have lost the service, and its checks with
            // it.
            self.mark_check(kept);
        }
        for (check_id, check) in checks {
            self.put_check(now, check_id, check, Some(&service));
        }
        self.stir(now, Some(&id));
        self.mark_service(id);
        Ok(())
    }

    pub(super) fn deregister_service(&mut self, id: &ServiceId) -> Result<(), UnknownService> {
        let Some(service) = self.state.services.remove(id) else {
            return Err(UnknownService { id: id.to_string() });
        };
        for check in self.state.checks_of(id) {
            self.remove_check(&check);
            self.mark_check(check);
        }
        tracing::info!(service = %service.id, name = %service.name, "service deregistered");
        self.keeping.service(&service.id);
        self.mark_service(service.id.clone());
        Ok(())
    }

    pub(super) fn register_check(
        &mut self,
        now: Instant,
        definition: CheckDefinition,
    ) -> Result<(), RegisterError> {
        let (checks, service) = self.checked_check(definition)?;
        for other in self.moves(&checks)? {
            self.move_check(now, &other);
        }
        for (id, definition) in checks {
            self.files.forget_check(&id);
            self.put_check(now, id, definition, service.as_ref());
        }
        Ok(())
    }

    /// Validates a standalone check. Returns it keyed by its ID, together with its service.
    #[expect(
        clippy::type_complexity,
        reason = "the checks of a registration, and its service"
    )]
    fn checked_check(
        &self,
        mut definition: CheckDefinition,
    ) -> Result<(BTreeMap<CheckId, CheckDefinition>, Option<Arc<Service>>), RegisterError> {
        let id = match definition.id.take() {
            Some(id) => id,
            None if definition.name.is_empty() => return Err(RegisterError::CheckName),
            None => definition.name.parse()?,
        };
        let service = match &definition.service_id {
            None => None,
            Some(service) => Some(self.state.service(service).cloned().ok_or_else(|| {
                RegisterError::UnknownService {
                    id: service.to_string(),
                }
            })?),
        };
        let checks = BTreeMap::from([(id, definition)]);
        self.admit_checks(&checks)?;
        Ok((checks, service))
    }

    pub(super) fn deregister_check(&mut self, id: &CheckId) -> Result<(), UnknownCheck> {
        let Some(local) = self.state.check(id) else {
            return Err(UnknownCheck { id: id.to_string() });
        };
        let id = local.check.id.clone();
        self.remove_check(&id);
        self.mark_check(id);
        Ok(())
    }

    /// Applies a TTL update.
    pub(super) fn report(
        &mut self,
        now: Instant,
        id: &CheckId,
        report: Report,
    ) -> Result<(), ReportError> {
        let Some(machine) = self.machines.get_mut(id) else {
            return Err(UnknownCheck { id: id.to_string() }.into());
        };
        if !machine.is_ttl() {
            return Err(ReportError::NotTtl { id: id.to_string() });
        }
        let actions = machine.handle(now, Input::Report(report));
        // Persist even an unchanged report, because it extends the TTL.
        self.keeping.state(id);
        self.wind(id);
        if let Some(report) = actions.report {
            self.show(now, id, report);
        }
        Ok(())
    }

    /// Handles all timers that are due.
    pub(super) fn tick(&mut self, now: Instant) {
        while let Some(timer) = self.timers.pop(now) {
            match timer {
                Timer::Output(id) => self.mark_check(id),
                Timer::Machine(id) => self.tick_check(now, &id),
                Timer::DrainHold(id) if self.expiring_drains.contains(&id) => {
                    self.end_maintenance(id);
                }
                Timer::DrainHold(_) => {}
            }
        }
    }

    /// Returns whether a check has an output change whose sync is still deferred.
    pub(super) fn output_waits(&self, id: &CheckId) -> bool {
        self.timers.contains(&Timer::Output(id.clone()))
    }

    /// Adopts tags that were set in the catalog, for a service that allows tag overrides.
    pub(super) fn adopt_tags(&mut self, id: &ServiceId, tags: &Arc<[Arc<str>]>) {
        if let Some(service) = self.state.services.get_mut(id) {
            Arc::make_mut(service).tags = Arc::clone(tags);
            self.keeping.service(id);
        }
    }

    fn tick_check(&mut self, now: Instant, id: &CheckId) {
        let Some(machine) = self.machines.get_mut(id) else {
            return;
        };
        let actions = machine.handle(now, Input::Timer);
        if let Some(report) = actions.report {
            tracing::warn!(check = %id, "check missed its TTL");
            self.show(now, id, report);
        }
        let service = self
            .state
            .check(id)
            .filter(|_| actions.reap)
            .and_then(|local| local.check.service_id.clone());
        if let Some(service) = service {
            tracing::info!(%service, check = %id, "critical for too long, deregistering the service");
            // Its checks are removed with it, so this cannot happen twice, and the service must
            // exist.
            drop(self.deregister_service(&service));
            return;
        }
        if let Some(due) = actions.run {
            self.queue(now, id, due);
        }
        self.wind(id);
    }

    fn admit_service(&self, service: &Service) -> Result<(), RegisterError> {
        let limit = self.limits.services_max;
        self.check_service(service)?;
        if self.state.service(&service.id).is_none() && self.state.services.len() >= limit {
            return Err(RegisterError::TooMany {
                what: "services",
                limit,
            });
        }
        Ok(())
    }

    /// Validates the rules that apply to every service, however it is registered.
    fn check_service(&self, service: &Service) -> Result<(), RegisterError> {
        if service.address.is_unspecified() {
            Err(RegisterError::ServiceAddress)
        } else if self.server && service.id.as_str().eq_ignore_ascii_case(SERVERS_SERVICE) {
            Err(RegisterError::Reserved {
                what: "service id",
                id: service.id.to_string(),
            })
        } else {
            Ok(())
        }
    }

    fn admit_checks(
        &self,
        checks: &BTreeMap<CheckId, CheckDefinition>,
    ) -> Result<(), RegisterError> {
        let limit = self.limits.checks_max;
        // Taking the ID of another service's check adds a check, because that one moves to a new
        // ID.
        let new = checks.iter().filter(|(id, check)| {
            let owner = self
                .state
                .check(id)
                .map(|present| &present.check.service_id);
            owner.is_none_or(|owner| owner.is_some() && *owner != check.service_id)
        });
        if self.state.checks.len() + new.count() > limit {
            return Err(RegisterError::TooMany {
                what: "checks",
                limit,
            });
        }
        for (id, check) in checks {
            if is_own_check(id) {
                return Err(RegisterError::Reserved {
                    what: "check id",
                    id: id.to_string(),
                });
            }
            if check.mechanism.is_program() && !self.limits.enable_script_checks {
                return Err(RegisterError::ScriptsDisabled);
            }
        }
        Ok(())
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
        let limits = definition.limits(self.limits.output_octets_max);
        let owner = self.state.check(&id).map(|before| &before.check.service_id);
        if owner.is_some_and(|owner| owner.is_some() && *owner != definition.service_id) {
            // The status of another service's check does not apply to this one.
            self.remove_check(&id);
        }
        let before = self.state.check(&id);
        let before_mechanism = before.map(|before| &before.definition.mechanism);
        // A check that runs the same way as before keeps its schedule and its run in flight.
        let begins = before_mechanism != Some(&definition.mechanism);
        if let Some(mechanism) = before_mechanism {
            self.followers.remove(&id, mechanism);
        }
        self.followers.add(&id, &definition.mechanism);
        let (mut status, mut output) = match before.map(|before| &before.check) {
            Some(before) => (before.status, before.output.clone()),
            None => (
                definition.status.unwrap_or(Status::Critical),
                Box::default(),
            ),
        };
        #[expect(clippy::single_match_else, reason = "both are the same step")]
        match self.machines.get_mut(&id) {
            Some(machine) => {
                machine.redefine(now, limits);
                if begins {
                    machine.renew();
                }
            }
            None => {
                let mut machine = Machine::new(now, limits, definition.status);
                if let Some(said) = self.keeping.said(&id) {
                    let report = machine.resume(now, said.report, said.until);
                    (status, output) = (report.status, report.output);
                }
                self.machines.insert(id.clone(), machine);
            }
        }
        self.keeping.check(&id);
        if begins {
            self.begin(now, &id, &definition.mechanism);
        }
        let check = Check {
            id: id.clone(),
            name: definition.name.clone(),
            status,
            notes: definition.notes.clone(),
            output,
            service_id: service.map(|service| service.id.clone()),
            check_type: self.files.type_of(&id, &definition),
            definition: None,
            rest: None,
        };
        let local = LocalCheck {
            check,
            service_name: service.map(|service| service.name.clone()),
            service_tags: service.map_or_else(|| [].into(), |service| Arc::clone(&service.tags)),
            definition: Arc::new(definition),
        };
        self.state.put_check(Arc::new(local));
        self.wind(&id);
        self.stir_about(now, &id);
        self.mark_check(id);
    }

    /// Stores a check result and publishes it locally. The first result and status changes are
    /// synced to the catalog immediately; a change of the output alone is deferred.
    fn show(&mut self, now: Instant, id: &CheckId, report: Report) {
        let machine = self.machines.get_mut(id);
        let is_first = machine.is_some_and(Machine::answers_first);
        let Some(before) = self.state.check(id).map(|local| &local.check) else {
            return;
        };
        let status_differs = before.status != report.status;
        if status_differs || (is_first && report.status == Status::Critical) {
            lines::turned(id, &report);
        }
        if !status_differs && before.output == report.output {
            return;
        }
        self.state.put_report(id, report);
        self.keeping.state(id);
        self.stir_about(now, id);
        let delay = self.limits.check_update_interval;
        if status_differs || is_first || delay == Duration::ZERO {
            self.mark_check(id.clone());
        } else if !self.output_waits(id) {
            self.timers
                .set(&Timer::Output(id.clone()), now.checked_add(delay));
        }
    }

    fn remove_check(&mut self, id: &CheckId) {
        if let Some(local) = self.state.check(id) {
            self.followers.remove(id, &local.definition.mechanism);
        }
        self.state.remove_check(id);
        self.keeping.check(id);
        self.machines.remove(id);
        self.turns.cancel(id);
        self.timers.set(&Timer::Machine(id.clone()), None);
        self.timers.set(&Timer::DrainHold(id.clone()), None);
        self.expiring_drains.remove(id);
    }

    /// Sets the timer to the next deadline of the check's state machine.
    fn wind(&mut self, id: &CheckId) {
        let wake = self.machines.get(id).and_then(Machine::wake);
        self.timers.set(&Timer::Machine(id.clone()), wake);
    }

    /// Marks this node's entry for syncing to the catalog.
    pub(super) fn mark_node(&mut self) {
        self.generation += 1;
        self.pending.node = true;
    }

    fn mark_service(&mut self, id: ServiceId) {
        self.generation += 1;
        self.pending.service(id);
    }

    fn mark_check(&mut self, id: CheckId) {
        self.generation += 1;
        self.timers.set(&Timer::Output(id.clone()), None);
        self.pending.check(id);
    }
}

#[cfg(test)]
mod tests;
