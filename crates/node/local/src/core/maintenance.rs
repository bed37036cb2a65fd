//! Maintenance mode: a critical check that keeps a node or a service out of DNS answers.

use std::sync::Arc;

use tokio::time::Instant;

use herald_health::CheckKind;
use herald_types::{
    CheckId, NODE_MAINTENANCE, NameError, SERVICE_DRAIN, SERVICE_MAINTENANCE, Service, ServiceId,
    Status,
};

use super::{Core, Timer};
use crate::definition::CheckDefinition;
use crate::error::{MaintenanceError, UnknownService};
use crate::journal::Record;

/// The two ways to take a service out of DNS answers. Each has its own check, so ending one does
/// not end the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServiceMaintenance {
    /// Lasts until an operator ends it.
    Manual,
    /// Like `Manual`, but also ends when the service is registered again over HTTP. If the address
    /// and port stay the same, it lasts at least for its hold time (`drain_hold_time`).
    Drain,
}

impl ServiceMaintenance {
    /// Returns the ID of the check that represents this kind of maintenance for `service`.
    ///
    /// # Errors
    /// Fails if the service ID is so long that the prefixed check ID would be invalid.
    pub fn check_id(self, service: &ServiceId) -> Result<CheckId, NameError> {
        match self {
            Self::Manual => format!("{SERVICE_MAINTENANCE}{service}").parse(),
            Self::Drain => {
                // The catalog stores a drain under the ID of a manual maintenance. That ID is
                // longer, so check that it is valid too.
                Self::Manual.check_id(service)?;
                format!("{SERVICE_DRAIN}{service}").parse()
            }
        }
    }

    pub(super) fn check_name(self) -> &'static str {
        match self {
            Self::Manual => "Service Maintenance Mode",
            Self::Drain => "Service Drain",
        }
    }
}

/// The check that a change of maintenance adds or removes.
struct MaintenanceCheck {
    id: CheckId,
    /// The definition if maintenance is being enabled, or `None` if it is being disabled.
    definition: Option<CheckDefinition>,
}

impl Core {
    /// Returns the records to persist for [`Core::set_node_maintenance`].
    pub(crate) fn plan_node_maintenance(&self, reason: Option<&str>) -> Vec<Record> {
        self.plan_maintenance(node_maintenance_check(reason))
    }

    /// Returns the records to persist for [`Core::set_service_maintenance`].
    pub(crate) fn plan_service_maintenance(
        &self,
        id: &ServiceId,
        kind: ServiceMaintenance,
        reason: Option<&str>,
    ) -> Result<Vec<Record>, MaintenanceError> {
        let service = self.require_service(id)?;
        let check = service_maintenance_check(service, kind, reason)?;
        Ok(self.plan_maintenance(check))
    }

    /// Enables node maintenance with a reason, which may be empty, or disables it with `None`.
    pub(crate) fn set_node_maintenance(&mut self, now: Instant, reason: Option<&str>) {
        self.set_maintenance(now, node_maintenance_check(reason), None);
    }

    /// Enables service maintenance with a reason, which may be empty, or disables it with `None`.
    pub(crate) fn set_service_maintenance(
        &mut self,
        now: Instant,
        id: &ServiceId,
        kind: ServiceMaintenance,
        reason: Option<&str>,
    ) -> Result<(), MaintenanceError> {
        let service = Arc::clone(self.require_service(id)?);
        let check = service_maintenance_check(&service, kind, reason)?;
        self.set_maintenance(now, check, Some(&service));
        Ok(())
    }

    pub(super) fn require_service(&self, id: &ServiceId) -> Result<&Arc<Service>, UnknownService> {
        self.state.service(id).ok_or_else(|| UnknownService { id: id.to_string() })
    }

    /// Returns the record that enables or disables maintenance, or none if nothing changes.
    fn plan_maintenance(&self, check: MaintenanceCheck) -> Vec<Record> {
        let MaintenanceCheck { id, definition } = check;
        let is_enabled = self.state.check(&id).is_some();
        match definition {
            Some(definition) if !is_enabled => vec![Record::Check(id, Arc::new(definition))],
            None if is_enabled => vec![Record::RemoveCheck(id)],
            _ => Vec::new(),
        }
    }

    fn set_maintenance(
        &mut self,
        now: Instant,
        check: MaintenanceCheck,
        service: Option<&Arc<Service>>,
    ) {
        let MaintenanceCheck { id, definition } = check;
        let is_enabled = self.state.check(&id).is_some();
        match definition {
            // Enabling maintenance again keeps the first reason, and only restarts the hold time of
            // a drain.
            Some(_) if is_enabled => self.restart_drain_hold(now, &id),
            Some(definition) => {
                tracing::info!(check = %id, reason = %definition.notes, "maintenance enabled");
                self.restart_drain_hold(now, &id);
                self.put_check(now, id, definition, service);
            }
            None if is_enabled => self.end_maintenance(now, id),
            None => {}
        }
    }

    pub(super) fn end_maintenance(&mut self, now: Instant, id: CheckId) {
        tracing::info!(check = %id, "maintenance disabled");
        self.remove_check(now, &id);
        self.mark_check_dirty(id);
    }

    /// Returns whether the check `id` is a drain that survives registering `new` in place of `old`.
    pub(super) fn drain_survives(
        &self,
        id: &CheckId,
        old: Option<&Service>,
        new: &Service,
    ) -> bool {
        let has_same_endpoint =
            old.is_some_and(|old| old.address == new.address && old.port == new.port);
        has_same_endpoint && self.is_drain_held(id)
    }

    /// Returns whether the check `id` is a drain whose hold time has not expired yet.
    pub(super) fn is_drain_held(&self, id: &CheckId) -> bool {
        self.timers.contains(&Timer::DrainHold(id.clone()))
    }

    /// Restarts the hold time if the check `id` is a drain.
    pub(super) fn restart_drain_hold(&mut self, now: Instant, id: &CheckId) {
        let hold = self.limits.drain_hold_time;
        if !id.as_str().starts_with(SERVICE_DRAIN) || hold.is_zero() {
            return;
        }
        if self.expiring_drains.remove(id) {
            // The service had registered again, so the drain was going to end with its hold time. A
            // renewed drain waits for another registration, so its record in the journal on disk
            // must be rewritten.
            self.unsaved.mark_check(id);
        }
        self.timers.set(&Timer::DrainHold(id.clone()), now.checked_add(hold));
    }
}

fn node_maintenance_check(reason: Option<&str>) -> MaintenanceCheck {
    let id = NODE_MAINTENANCE.parse().expect("the ID is valid");
    let definition =
        reason.map(|reason| maintenance_definition("node", "Node Maintenance Mode", reason));
    MaintenanceCheck { id, definition }
}

fn service_maintenance_check(
    service: &Service,
    kind: ServiceMaintenance,
    reason: Option<&str>,
) -> Result<MaintenanceCheck, MaintenanceError> {
    let id = kind.check_id(&service.id)?;
    let definition = reason.map(|reason| CheckDefinition {
        service_id: Some(service.id.clone()),
        ..maintenance_definition("service", kind.check_name(), reason)
    });
    Ok(MaintenanceCheck { id, definition })
}

/// Returns a maintenance check. `what` is "node" or "service", for the default reason.
fn maintenance_definition(what: &str, name: &str, reason: &str) -> CheckDefinition {
    let notes = match reason {
        "" => format!(
            "Maintenance mode is enabled for this {what}, but no reason was provided. This is a default message."
        ),
        reason_text => reason_text.to_owned(),
    };
    CheckDefinition {
        name: name.into(),
        notes: notes.into(),
        status: Some(Status::Critical),
        ..CheckDefinition::new(CheckKind::Maintenance)
    }
}
