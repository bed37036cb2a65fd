//! Reconciles this node's services and checks with the configuration files.
//!
//! Entries from files are tracked, so that a reload replaces only those. HTTP registrations are
//! retained, and an entry from a file that is overwritten over HTTP counts as an HTTP registration
//! from then on.
//!
//! **Invariant**: a set of files is applied in full or not at all.
//!
//! **Invariant**: an unchanged definition is left alone, so its checks keep their status, output
//! and schedule.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tokio::time::Instant;

use herald_types::{CheckId, Service, ServiceId, TokenSecret};

use super::super::definition::{self, CheckDefinition, Checks, ServiceDefinition};
use super::super::error::RegisterError;
use super::super::files::{FileDefinitions, FilesError};
use super::file_entries::FileEntries;
use super::ids::{CheckIdAllocator, CheckMove};
use super::{Core, Limits, log};

/// A validated set of files, ready to apply.
#[derive(Debug, Default)]
struct Plan {
    services: BTreeMap<ServiceId, PlannedService>,
    /// The standalone checks.
    checks: Checks,
    /// Existing checks that must move (be renamed) to another ID, because two services request the
    /// same check ID.
    moves: Vec<CheckMove>,
}

/// A validated service from a file.
#[derive(Debug)]
struct PlannedService {
    service: Arc<Service>,
    /// The checks that are nested in its definition.
    checks: Checks,
    token: Option<TokenSecret>,
}

/// A validated standalone check that has not been assigned its final ID yet.
struct RequestedCheck<'a> {
    /// File and line, for messages.
    location: &'a str,
    /// The ID that the check requests.
    id: CheckId,
    definition: CheckDefinition,
}

impl Plan {
    /// Iterates over the nested and the standalone checks. An ID may occur more than once.
    fn all_checks(&self) -> impl Iterator<Item = (&CheckId, &CheckDefinition)> {
        let nested = self.services.values().flat_map(|planned| &planned.checks);
        nested.chain(&self.checks)
    }

    /// Returns the entries that the files own once the plan is applied. `defined_ids` are the IDs
    /// of all its checks.
    fn file_entries(&self, defined_ids: &BTreeSet<CheckId>) -> FileEntries {
        let mut services = BTreeMap::new();
        for (id, planned) in &self.services {
            services.insert(id.clone(), Arc::clone(&planned.service));
        }
        let standalone_checks: BTreeSet<CheckId> = self.checks.keys().cloned().collect();
        let nested_checks = defined_ids.difference(&standalone_checks).cloned().collect();
        FileEntries { services, nested_checks, standalone_checks }
    }
}

impl Core {
    /// Registers `definitions` and removes what only the previous files defined. `limits` apply
    /// from now on.
    pub(crate) fn load(
        &mut self,
        now: Instant,
        definitions: &FileDefinitions,
        limits: Limits,
    ) -> Result<(), FilesError> {
        // Validate against the new limits, and restore the old ones on failure.
        let old_limits = std::mem::replace(&mut self.limits, limits);
        let plan = match self.plan(definitions) {
            Ok(plan) => plan,
            Err(error) => {
                self.limits = old_limits;
                return Err(error);
            }
        };

        if old_limits.max_output_bytes != self.limits.max_output_bytes {
            self.limit_outputs(now);
        }
        self.apply_plan(now, plan);
        // After a restart, the journal (the on-disk record of HTTP registrations) may hold checks
        // of a service that the files define. They can be restored only now that the service
        // exists.
        self.finish_restore(now);
        if !self.has_loaded_files {
            self.has_loaded_files = true;
            log::state_loaded(self.state.services.len(), self.state.checks.len());
        }
        Ok(())
    }

    /// Returns whether checks from files may run programs. This is the only place that decides it.
    fn allows_scripts_from_files(&self) -> bool {
        self.limits.enable_script_checks || self.limits.enable_local_script_checks
    }

    fn plan(&self, definitions: &FileDefinitions) -> Result<Plan, FilesError> {
        let mut plan = Plan::default();
        for located in &definitions.services {
            let location = &located.location;
            let planned = with_location(location, self.prepare_service(&located.definition))?;
            let id = planned.service.id.clone();
            // IDs compare case-insensitively. Remove first, or the map would keep the earlier
            // spelling of the ID.
            if plan.services.remove(&id).is_some() {
                tracing::warn!(service = %id, "{location}: this service is defined more than once, using the last definition");
            }
            plan.services.insert(id, planned);
        }

        // The services were planned first, because standalone checks may refer to them.
        let mut standalone = Vec::with_capacity(definitions.checks.len());
        for located in &definitions.checks {
            let prepared = self.prepare_check(&located.definition, &plan);
            let (id, definition) = with_location(&located.location, prepared)?;
            standalone.push(RequestedCheck { location: &located.location, id, definition });
        }

        self.assign_ids(&mut plan, standalone)?;
        plan.moves = self.plan_file_moves(&plan)?;
        self.check_limits(&plan)?;
        Ok(plan)
    }

    /// Assigns a unique ID to each check of the files, and adds the standalone checks to the plan.
    fn assign_ids(
        &self,
        plan: &mut Plan,
        standalone: Vec<RequestedCheck<'_>>,
    ) -> Result<(), FilesError> {
        // Collect all requests before assigning, so that a generated ID never takes one that is
        // requested later.
        let mut allocator = CheckIdAllocator::default();
        for (service, planned) in &plan.services {
            for id in planned.checks.keys() {
                allocator.request(id, Some(service));
            }
        }
        for check in &standalone {
            allocator.request(&check.id, check.definition.service_id.as_ref());
        }

        for (service, planned) in &mut plan.services {
            let location = format!("service {service}");
            for (requested, mut definition) in std::mem::take(&mut planned.checks) {
                let assigned = allocator.assign(self, service, requested, &mut definition);
                let id = with_location(&location, assigned.map_err(RegisterError::Id))?;
                planned.checks.insert(id, definition);
            }
        }

        for RequestedCheck { location, mut id, mut definition } in standalone {
            // A node check always gets the ID that it requests.
            if let Some(service) = definition.service_id.clone() {
                let assigned = allocator.assign(self, &service, id, &mut definition);
                id = with_location(location, assigned.map_err(RegisterError::Id))?;
            }
            if plan.checks.remove(&id).is_some() {
                tracing::warn!(check = %id, "{location}: this check is defined more than once, using the last definition");
            }
            plan.checks.insert(id, definition);
        }
        Ok(())
    }

    /// Returns the moves of existing checks that must precede adding the checks of `plan`.
    fn plan_file_moves(&self, plan: &Plan) -> Result<Vec<CheckMove>, FilesError> {
        let mut moves = Vec::new();
        let nested = plan.services.values().map(|planned| &planned.checks);
        for checks in nested.chain([&plan.checks]) {
            let candidates =
                with_location("checks", self.plan_moves(checks).map_err(RegisterError::Id))?;
            moves.extend(candidates.into_iter().filter(|check_move| self.may_move(check_move)));
        }
        Ok(moves)
    }

    /// Returns whether a load may move an existing check. A check that was registered over HTTP may
    /// always move. A check from the previous files may only move back to the ID that it requested.
    fn may_move(&self, check_move: &CheckMove) -> bool {
        if !self.files.defines_check(&check_move.from) {
            return true;
        }
        // `definition.id` holds the requested ID while the check has a different one.
        let existing = self.state.check(&check_move.from);
        existing.is_some_and(|local| local.definition.id.as_ref() == Some(&check_move.to))
    }

    /// Validates a service from a file, with its nested checks.
    fn prepare_service(
        &self,
        definition: &ServiceDefinition,
    ) -> Result<PlannedService, RegisterError> {
        let (mut service, checks) = definition::assign_check_ids(definition.clone())?;
        self.validate_service(&service)?;
        for (id, check) in &checks {
            self.validate_file_check(id, check)?;
        }
        definition::add_tagged_addresses(&mut service);
        Ok(PlannedService { service: Arc::new(service), checks, token: definition.token.clone() })
    }

    /// Validates a standalone check from a file. Returns the ID that it requests, and its
    /// definition.
    fn prepare_check(
        &self,
        definition: &CheckDefinition,
        plan: &Plan,
    ) -> Result<(CheckId, CheckDefinition), RegisterError> {
        let mut check = definition.clone();
        let id = check.take_id()?;
        // A service that only the previous files defined does not count: this load removes it.
        if let Some(service) = &check.service_id
            && !plan.services.contains_key(service)
            && !self.is_registered_over_http(service)
        {
            let id = service.to_string();
            return Err(RegisterError::UnknownService { id });
        }
        self.validate_file_check(&id, &check)?;
        Ok((id, check))
    }

    fn validate_file_check(
        &self,
        id: &CheckId,
        check: &CheckDefinition,
    ) -> Result<(), RegisterError> {
        super::reject_reserved_check(id)?;
        if check.kind.is_program() && !self.allows_scripts_from_files() {
            let check = id.to_string();
            return Err(RegisterError::LocalScriptsDisabled { check });
        }
        Ok(())
    }

    /// Returns whether a service exists and was registered over HTTP.
    fn is_registered_over_http(&self, id: &ServiceId) -> bool {
        self.state.service(id).is_some() && !self.files.defines_service(id)
    }

    /// Enforces the maximum numbers of services and checks on the state after the load: the new
    /// files, plus the HTTP registrations that survive it.
    fn check_limits(&self, plan: &Plan) -> Result<(), FilesError> {
        let http_services = self
            .state
            .services
            .keys()
            .filter(|id| self.is_registered_over_http(id) && !plan.services.contains_key(*id));
        let service_count = plan.services.len() + http_services.count();

        let defined_ids: BTreeSet<&CheckId> = plan.all_checks().map(|(id, _)| id).collect();
        let http_checks = self.state.checks().filter(|local| {
            let id = &local.check.id;
            let from_files = self.files.defines_check(id);
            let loses_service = local.check.service_id.as_ref().is_some_and(|service| {
                !plan.services.contains_key(service) && !self.is_registered_over_http(service)
            });
            !from_files && !loses_service && !defined_ids.contains(id)
        });
        let check_count = defined_ids.len() + http_checks.count();

        let limits = &self.limits;
        for (what, count, limit) in [
            ("services", service_count, limits.max_services),
            ("checks", check_count, limits.max_checks),
        ] {
            if count > limit {
                return Err(FilesError::TooMany { what, count, limit });
            }
        }
        Ok(())
    }

    fn apply_plan(&mut self, now: Instant, plan: Plan) {
        for check_move in &plan.moves {
            self.move_check(now, check_move);
        }
        let defined_ids: BTreeSet<CheckId> = plan.all_checks().map(|(id, _)| id.clone()).collect();
        self.discard_ambiguous_reports(&plan, &defined_ids);

        // Remove before replacing `self.files`, which decides the token that a removal retains.
        self.remove_obsolete_entries(now, &plan, &defined_ids);
        // Replace `self.files` before adding anything, because check types depend on it.
        let old_files = std::mem::replace(&mut self.files, plan.file_entries(&defined_ids));
        // The files now own these entries, so the journal must drop any HTTP registration of them.
        for id in plan.services.keys() {
            self.unsaved.mark_service(id);
        }
        for id in &defined_ids {
            self.unsaved.mark_check(id);
        }

        for (id, PlannedService { service, mut checks, token }) in plan.services {
            // A standalone check overrides a nested one with the same ID.
            checks.retain(|check_id, _| !plan.checks.contains_key(check_id));
            // A new token counts as a change, because it may allow a sync that was refused.
            let has_new_token = self.set_service_token(&id, token);
            let is_unchanged = !has_new_token && old_files.services.get(&id) == Some(&service);
            self.put_service(now, service, checks, is_unchanged);
        }
        for (id, check) in plan.checks {
            let service_id = check.service_id.as_ref();
            let service = service_id.and_then(|service_id| self.state.service(service_id)).cloned();
            self.put_check_if_changed(now, id, check, service.as_ref());
        }
    }

    /// Removes the services and checks that the previous files define and `plan` does not.
    /// `defined_ids` are the IDs of all its checks.
    fn remove_obsolete_entries(
        &mut self,
        now: Instant,
        plan: &Plan,
        defined_ids: &BTreeSet<CheckId>,
    ) {
        let old_services: Vec<ServiceId> = self.files.services.keys().cloned().collect();
        for id in &old_services {
            if !plan.services.contains_key(id) {
                // An error means that it has already been deregistered over HTTP.
                drop(self.deregister_service(now, id));
            }
        }

        let old_checks = &self.files.nested_checks | &self.files.standalone_checks;
        for id in old_checks.difference(defined_ids) {
            // An error means that it was already removed, with its service or over HTTP.
            drop(self.deregister_check(now, id));
        }
    }

    /// Discards saved results, from before a restart, whose owner is uncertain. If a check of
    /// `plan` did not get the ID that it requested, several checks compete for that ID, and the
    /// result saved under it may belong to any of them.
    fn discard_ambiguous_reports(&mut self, plan: &Plan, defined_ids: &BTreeSet<CheckId>) {
        for (_, check) in plan.all_checks() {
            // This ID is set only if the check got a different one.
            let Some(requested) = &check.id else {
                continue;
            };
            // A check from the journal that still waits for its service keeps its result, unless a
            // check of the files has its ID.
            if self.unsaved.is_waiting(requested) && !defined_ids.contains(requested) {
                continue;
            }
            drop(self.unsaved.take_saved_report(requested));
        }
    }

    /// Adds a service and its checks. `is_unchanged` says whether the previous files had the same
    /// definition and token. If so, an existing service is left alone, and only missing or changed
    /// checks are added.
    fn put_service(
        &mut self,
        now: Instant,
        service: Arc<Service>,
        checks: Checks,
        is_unchanged: bool,
    ) {
        let id = service.id.clone();
        let service = match self.state.service(&id) {
            // Retain the current service, which may have adopted tags from the catalog.
            Some(existing) if is_unchanged => Arc::clone(existing),
            existing => {
                let replaced = existing.map(Arc::as_ref);
                if self.has_loaded_files {
                    log::service_registered(replaced, &service);
                } else {
                    log::service_loaded(replaced, &service);
                }
                self.state.services.insert(id.clone(), Arc::clone(&service));
                // Sync retained checks too: the catalog may have lost the service, and its checks
                // with it.
                for retained in self.state.checks_of(&id) {
                    self.mark_check_dirty(retained);
                }
                self.mark_service_dirty(id);
                service
            }
        };
        for (check_id, check) in checks {
            self.put_check_if_changed(now, check_id, check, Some(&service));
        }
    }

    /// Adds or replaces a check, unless an identical one exists.
    fn put_check_if_changed(
        &mut self,
        now: Instant,
        id: CheckId,
        check: CheckDefinition,
        service: Option<&Arc<Service>>,
    ) {
        // A check stores its service's name and tags, so a change of those replaces it too.
        let is_unchanged = self.state.check(&id).is_some_and(|existing| {
            *existing.definition == check
                && existing.check.check_type == self.files.type_of(&id, &check)
                && existing.service_name.as_ref() == service.map(|service| &service.name)
                && service.is_none_or(|service| existing.service_tags == service.tags)
        });
        if !is_unchanged {
            self.put_check(now, id, check, service);
        }
    }

    /// Applies the new output size limit to every check.
    fn limit_outputs(&mut self, now: Instant) {
        let max_bytes = self.limits.max_output_bytes;
        let limits_by_check: Vec<_> = self
            .state
            .checks()
            .map(|local| (local.check.id.clone(), local.definition.limits(max_bytes)))
            .collect();
        for (id, limits) in limits_by_check {
            if let Some(machine) = self.machines.get_mut(&id) {
                machine.redefine(now, limits);
            }
            self.reset_timer(&id);
        }
    }
}

fn with_location<T>(location: &str, result: Result<T, RegisterError>) -> Result<T, FilesError> {
    result.map_err(|reason| FilesError::Rejected { location: location.into(), reason })
}
