//! Gives each check a unique ID when several services request the same one.
//!
//! Over HTTP, the latest registration gets the ID, since its service sends TTL updates under that
//! ID. The check that had the ID moves to the substitute ID `service:<service ID>:<n>`, and
//! remembers the ID that it requested in `definition.id`.
//!
//! Among checks from configuration files, an existing check keeps the ID. If there is none, the ID
//! goes to the check of the service whose ID sorts first. The other checks get
//! `service:<service ID>:<n>`.
//!
//! **Invariant**: no service loses a check because another service registers one.

use std::collections::{BTreeMap, BTreeSet};

use tokio::time::Instant;

use herald_types::{CheckId, NameError, ServiceId};

use super::super::definition::{CheckDefinition, Checks};
use super::super::journal::Record;
use super::super::state::LocalCheck;
use super::{Arc, Core};

/// The move of a check to another ID.
#[derive(Debug)]
pub(super) struct CheckMove {
    pub(super) from: CheckId,
    pub(super) to: CheckId,
}

/// Returns the first free ID among `service:<id>:1`, `:2` …
fn first_free_id(
    service: &ServiceId,
    is_taken: impl Fn(&CheckId) -> bool,
) -> Result<CheckId, NameError> {
    let mut number = 1_u32;
    loop {
        // An ID that is too long ends the search with an error.
        let id: CheckId = format!("service:{service}:{number}").parse()?;
        if !is_taken(&id) {
            return Ok(id);
        }
        number += 1;
    }
}

impl Core {
    /// Returns the moves that must precede adding `checks`: other services' checks give up the
    /// requested IDs, and checks that lost one of these IDs earlier get it back.
    pub(super) fn plan_moves(&self, checks: &Checks) -> Result<Vec<CheckMove>, NameError> {
        let substitute_ids = self.moved_checks(checks);
        let mut moves = Vec::new();
        let mut moves_back = Vec::new();
        // The IDs that the moves planned so far will take.
        let mut planned_ids = BTreeSet::new();
        for (id, check) in checks {
            let service = check.service_id.as_ref();
            let existing = self.state.check(id);
            let owner = existing.and_then(|existing| existing.check.service_id.as_ref());
            // The same owner registers its check again, so nothing moves.
            if existing.is_some() && owner == service {
                continue;
            }

            // Only a service's check moves to another ID; a node check is simply replaced.
            if let Some(owner) = owner {
                let to = first_free_id(owner, |candidate| {
                    self.state.check(candidate).is_some()
                        || checks.contains_key(candidate)
                        || planned_ids.contains(candidate)
                })?;
                planned_ids.insert(to.clone());
                moves.push(CheckMove { from: id.clone(), to });
            }

            // If the service lost this ID earlier, its check moves back, unless `checks` also
            // defines a check under the substitute ID.
            if let Some(service) = service
                && let Some(substitute_id) = substitute_ids.get(&(service, id))
                && !checks.contains_key(substitute_id)
            {
                moves_back.push(CheckMove { from: substitute_id.clone(), to: id.clone() });
            }
        }

        // Checks that get their ID back move last, because that ID must be vacated first.
        moves.extend(moves_back);
        Ok(moves)
    }

    /// Returns the current IDs of checks that were moved earlier, keyed by service and requested
    /// ID. Only the services that `checks` belong to are included.
    fn moved_checks<'a>(
        &'a self,
        checks: &'a Checks,
    ) -> BTreeMap<(&'a ServiceId, &'a CheckId), CheckId> {
        let services: BTreeSet<&ServiceId> =
            checks.values().filter_map(|check| check.service_id.as_ref()).collect();
        let mut moved = BTreeMap::new();
        for service in services {
            for id in self.state.checks_of(service) {
                // `definition.id` is only set on a check that was moved. It holds the requested ID.
                if let Some(local) = self.state.check(&id)
                    && let Some(requested) = &local.definition.id
                {
                    moved.insert((service, requested), id);
                }
            }
        }
        moved
    }

    /// Returns the substitute ID of the check of `service` that requested the ID `requested`, or
    /// `None` if no such check was moved.
    fn moved_check(&self, service: &ServiceId, requested: &CheckId) -> Option<CheckId> {
        self.state.checks_of(service).into_iter().find(|id| {
            let local = self.state.check(id);
            local.is_some_and(|local| local.definition.id.as_ref() == Some(requested))
        })
    }

    /// Returns the records that persist `moves` in the on-disk journal. The IDs that the new
    /// registration takes need no record here, because that registration writes them.
    pub(super) fn move_records(&self, moves: &[CheckMove]) -> Vec<Record> {
        let mut records = Vec::new();
        for CheckMove { from, to } in moves {
            let Some(local) = self.state.check(from) else {
                continue;
            };
            if local.definition.id.as_ref() == Some(to) {
                // A check that gets its requested ID back is written by the new registration, so
                // only its substitute ID is removed here.
                records.push(Record::RemoveCheck(from.clone()));
            } else if !self.files.defines_check(from) {
                let definition = moved_definition(local, from, to);
                records.push(Record::Check(to.clone(), Arc::new(definition)));
            }
        }
        records
    }

    /// Moves a check to another ID, keeping its status and output.
    pub(super) fn move_check(&mut self, now: Instant, CheckMove { from, to }: &CheckMove) {
        let Some(old_check) = self.state.check(from).cloned() else {
            return;
        };
        // Take the state machine first, or `remove_check` would drop it with its TTL and counters.
        let machine = self.machines.remove(from);
        self.remove_check(now, from);
        self.mark_check_dirty(from.clone());
        // A check that is still under the new ID is replaced.
        self.remove_check(now, to);
        self.files.move_check(from, to);

        let definition = Arc::new(moved_definition(&old_check, from, to));
        // `definition.id` is `None` if the check is getting its requested ID back, which needs no
        // warning.
        if definition.id.is_some() {
            let service = old_check.check.service_id.as_ref().map(ToString::to_string);
            tracing::warn!(
                service,
                "another service registered check ID {from}: this service's check is now {to} and must be updated under that ID"
            );
        }

        if let Some(machine) = machine {
            self.machines.insert(to.clone(), machine);
        }
        self.aliases.add(to, &definition.kind);
        let mut local = LocalCheck::clone(&old_check);
        local.check.id = to.clone();
        local.definition = Arc::clone(&definition);
        self.state.put_check(Arc::new(local));
        self.unsaved.mark_check(to);
        self.schedule(now, to, &definition.kind);
        self.reset_timer(to);
        self.mark_check_dirty(to.clone());
    }
}

/// Returns the definition of a check that moves to `to`. It records the ID that was requested.
fn moved_definition(local: &LocalCheck, from: &CheckId, to: &CheckId) -> CheckDefinition {
    let mut definition = CheckDefinition::clone(&local.definition);
    let requested = definition.id.unwrap_or_else(|| from.clone());
    definition.id = if requested == *to { None } else { Some(requested) };
    definition
}

/// Assigns IDs to the checks of a set of configuration files.
#[derive(Debug, Default)]
pub(super) struct CheckIdAllocator {
    /// The assigned IDs and their services; `None` for node checks.
    assigned: BTreeMap<CheckId, Option<ServiceId>>,
    /// All requests in the files, keyed by the requested ID and the check's service (`None` for a
    /// node check). The value is the substitute ID, if the check got one.
    substitutes_by_request: BTreeMap<(CheckId, Option<ServiceId>), Option<CheckId>>,
}

impl CheckIdAllocator {
    /// Records that a check in the files requests `id`. A node check always gets it.
    pub(super) fn request(&mut self, id: &CheckId, service: Option<&ServiceId>) {
        self.substitutes_by_request.insert((id.clone(), service.cloned()), None);
        if service.is_none() {
            self.assigned.insert(id.clone(), None);
        }
    }

    /// Assigns an ID to a check of `service`: the requested one, unless that is taken. If the check
    /// gets a different ID, its definition records the requested one.
    pub(super) fn assign(
        &mut self,
        core: &Core,
        service: &ServiceId,
        requested: CheckId,
        check: &mut CheckDefinition,
    ) -> Result<CheckId, NameError> {
        if !self.is_taken(core, &requested, service) {
            self.assigned.insert(requested.clone(), Some(service.clone()));
            return Ok(requested);
        }

        let id = self.find_substitute(core, service, &requested)?;
        let request = (requested.clone(), Some(service.clone()));
        self.substitutes_by_request.insert(request, Some(id.clone()));
        self.assigned.insert(id.clone(), Some(service.clone()));
        tracing::warn!(%service, "check ID {requested} is already in use: this service's check gets the ID {id}");
        check.id = Some(requested);
        Ok(id)
    }

    /// Returns the ID for a check of `service` whose requested ID is taken.
    fn find_substitute(
        &self,
        core: &Core,
        service: &ServiceId,
        requested: &CheckId,
    ) -> Result<CheckId, NameError> {
        // The files may define the same check more than once.
        let request = (requested.clone(), Some(service.clone()));
        if let Some(Some(substitute)) = self.substitutes_by_request.get(&request) {
            return Ok(substitute.clone());
        }
        // If an earlier load gave the check a substitute ID, reuse that ID, so that a reload does
        // not rename the check again.
        if let Some(substitute) = core.moved_check(service, requested)
            && !self.is_assigned_or_requested(&substitute)
        {
            return Ok(substitute);
        }
        first_free_id(service, |id| {
            self.is_assigned_or_requested(id) || core.state.check(id).is_some()
        })
    }

    /// Returns whether a check in the files has or requests `id`.
    fn is_assigned_or_requested(&self, id: &CheckId) -> bool {
        // `None` sorts first, so this finds a request for `id` from any owner, if there is one.
        let first_request = self.substitutes_by_request.range((id.clone(), None)..).next();
        self.assigned.contains_key(id)
            || first_request.is_some_and(|((requested, _), _)| requested == id)
    }

    /// Returns whether `id` belongs to a check of the node or of another service, from these files
    /// or from HTTP. An existing check keeps its ID regardless of the order of the files.
    fn is_taken(&self, core: &Core, id: &CheckId, service: &ServiceId) -> bool {
        if let Some(owner) = self.assigned.get(id) {
            return owner.as_ref() != Some(service);
        }
        let Some(existing) = core.state.check(id) else {
            // After a restart, the ID may belong to a check from the journal that cannot be
            // restored until the files have defined its service.
            return core.unsaved.is_waiting_for_other(id, service);
        };
        let owner = &existing.check.service_id;
        if owner.as_ref() == Some(service) {
            return false;
        }
        if !core.files.defines_check(id) {
            // The check was registered over HTTP.
            return true;
        }
        // A check from an earlier load keeps its ID only if the new files still request that ID for
        // the same owner.
        self.substitutes_by_request.contains_key(&(id.clone(), owner.clone()))
    }
}

#[cfg(test)]
mod tests;
