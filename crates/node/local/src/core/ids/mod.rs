//! Gives each check a unique ID when several services request the same one.
//!
//! Over HTTP, the latest registration gets the ID, since its service sends TTL updates under that
//! ID. The check that had the ID moves to `service:<service ID>:<n>`, and remembers the ID that it
//! requested in `definition.id`.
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
    let ids = (1_u32..).map(|number| format!("service:{service}:{number}").parse::<CheckId>());
    // An ID that is too long ends the search with an error.
    let mut free = ids.filter(|id| !id.as_ref().is_ok_and(&is_taken));
    free.next().expect("there are fewer checks than u32 values")
}

impl Core {
    /// Returns the moves that must precede adding `checks`: other services' checks give up the
    /// requested IDs, and checks that lost one of these IDs earlier get it back.
    pub(super) fn plan_moves(&self, checks: &Checks) -> Result<Vec<CheckMove>, NameError> {
        let (mut moves, mut moves_back) = (Vec::new(), Vec::new());
        let (mut reserved, substitute_ids) = (BTreeSet::new(), self.moved_checks(checks));
        for (id, check) in checks {
            let (existing, service) = (self.state.check(id), check.service_id.as_ref());
            let owner = existing.and_then(|existing| existing.check.service_id.as_ref());
            // The same owner registers its check again, so nothing moves.
            if existing.is_some() && owner == service {
                continue;
            }
            // Only a service's check moves to another ID; a node check is simply replaced.
            if let Some(owner) = owner {
                let to = first_free_id(owner, |id| {
                    self.state.check(id).is_some()
                        || checks.contains_key(id)
                        || reserved.contains(id)
                })?;
                reserved.insert(to.clone());
                let from = id.clone();
                moves.push(CheckMove { from, to });
            }
            // If the service lost this ID earlier, its check moves back.
            let substitute_id = service.and_then(|service| substitute_ids.get(&(service, id)));
            if let Some(from) = substitute_id.filter(|from| !checks.contains_key(*from)) {
                let (from, to) = (from.clone(), id.clone());
                moves_back.push(CheckMove { from, to });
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
        let owners = checks.values().map(|check| &check.service_id);
        let services: BTreeSet<&ServiceId> = owners.flatten().collect();
        let mut moved = BTreeMap::new();
        for service in services {
            for id in self.state.checks_of(service) {
                // `definition.id` is only set on a check that was moved. It holds the requested ID.
                let local = self.state.check(&id);
                if let Some(requested) = local.and_then(|local| local.definition.id.as_ref()) {
                    moved.insert((service, requested), id);
                }
            }
        }
        moved
    }

    /// Returns the current ID of the check of `service` that requested the given ID and was moved.
    fn moved_check(&self, service: &ServiceId, requested: &CheckId) -> Option<CheckId> {
        let mut ids = self.state.checks_of(service).into_iter();
        ids.find(|id| {
            let local = self.state.check(id);
            local.is_some_and(|local| local.definition.id.as_ref() == Some(requested))
        })
    }

    /// Returns the records that persist `moves` in the on-disk journal. The IDs that the new
    /// registration takes need no record here, because that registration writes them.
    pub(super) fn move_records<'a>(
        &'a self,
        moves: &'a [CheckMove],
    ) -> impl Iterator<Item = Record> + 'a {
        moves.iter().filter_map(|CheckMove { from, to }| {
            let local = self.state.check(from)?;
            // A check that gets its requested ID back is written by the new registration, so only
            // its temporary ID is removed here.
            if local.definition.id.as_ref() == Some(to) {
                return Some(Record::RemoveCheck(from.clone()));
            }
            let is_persisted = !self.files.defines_check(from);
            is_persisted
                .then(|| Record::Check(to.clone(), Arc::new(moved_definition(local, from, to))))
        })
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
    let definition = CheckDefinition::clone(&local.definition);
    let requested = definition.id.clone().unwrap_or_else(|| from.clone());
    CheckDefinition { id: Some(requested).filter(|requested| requested != to), ..definition }
}

/// Assigns IDs to the checks of a set of configuration files.
#[derive(Debug, Default)]
pub(super) struct CheckIdAllocator {
    /// The assigned IDs and their services; `None` for node checks.
    assigned: BTreeMap<CheckId, Option<ServiceId>>,
    /// For each pair of requested ID and service, the ID that the check got instead, if any.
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
        mut check: CheckDefinition,
    ) -> Result<(CheckId, CheckDefinition), NameError> {
        let mut id = requested.clone();
        if self.is_taken(core, &requested, service) {
            let key = (requested.clone(), Some(service.clone()));
            let substitute_in_this_load = self.substitutes_by_request.get(&key).cloned().flatten();
            // If an earlier load gave the check a substitute ID, reuse that ID, so that a reload
            // does not rename the check again.
            let substitute_from_earlier_load = || {
                let current_id = core.moved_check(service, &requested);
                current_id.filter(|id| !self.is_wanted(id))
            };
            id = match substitute_in_this_load.or_else(substitute_from_earlier_load) {
                Some(substitute) => substitute,
                None => first_free_id(service, |id| {
                    self.is_wanted(id) || core.state.check(id).is_some()
                })?,
            };
            self.substitutes_by_request.insert(key, Some(id.clone()));
            tracing::warn!(%service, "check ID {requested} is already in use: this service's check gets the ID {id}");
            check.id = Some(requested);
        }
        self.assigned.insert(id.clone(), Some(service.clone()));
        Ok((id, check))
    }

    /// Returns whether a check in the files has or requests `id`.
    fn is_wanted(&self, id: &CheckId) -> bool {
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
        // A check from an earlier load keeps its ID only if the new files still request that ID for
        // the same owner.
        let is_from_http = !core.files.defines_check(id);
        let owner_still_requests_id =
            || self.substitutes_by_request.contains_key(&(id.clone(), owner.clone()));
        owner.as_ref() != Some(service) && (is_from_http || owner_still_requests_id())
    }
}

#[cfg(test)]
mod tests;
