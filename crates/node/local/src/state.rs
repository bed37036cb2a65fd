//! The services and checks registered with this agent, in the form that the `/v1/agent` endpoints
//! read.

use std::sync::Arc;

use imbl::{OrdMap, OrdSet};

use herald_health::CheckResult;
use herald_types::{
    Check, CheckId, SERVICE_DRAIN, SERVICE_MAINTENANCE, Service, ServiceId, ServiceName, Status,
};

use super::definition::CheckDefinition;

/// Services and checks of this agent at one instant. Immutable once published; cloning is O(1).
#[derive(Clone, Debug, Default)]
pub struct LocalState {
    pub(super) services: OrdMap<ServiceId, Arc<Service>>,
    pub(super) checks: OrdMap<CheckId, Arc<LocalCheck>>,
    /// Check IDs by service, with node checks under `None`.
    checks_by_service: OrdMap<Option<ServiceId>, OrdSet<CheckId>>,
    /// The number of checks, indexed by `Status as usize`.
    by_status: [usize; 3],
}

/// A check, with the details that only its own agent knows.
#[derive(Clone, Debug)]
pub struct LocalCheck {
    /// The check as the catalog stores it, but with the latest output.
    pub check: Check,
    /// Name of its service when the check was registered; `None` for a check of the node.
    pub service_name: Option<ServiceName>,
    /// Tags of its service when the check was registered.
    pub service_tags: Arc<[Arc<str>]>,
    /// The definition that it was registered with.
    pub definition: Arc<CheckDefinition>,
}

/// Health of a service as the agent sees it. The variants are ordered from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Health {
    /// All checks pass, or there are none.
    Passing,
    /// At least one check warns.
    Warning,
    /// At least one check is critical.
    Critical,
    /// The service or its node is in maintenance.
    Maintenance,
}

impl Health {
    /// Returns `passing`, `warning`, `critical` or `maintenance`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Passing => "passing",
            Self::Warning => "warning",
            Self::Critical => "critical",
            Self::Maintenance => "maintenance",
        }
    }
}

/// Returns the ID under which the catalog has the local check `id`.
///
/// A drain is a service maintenance that ends when the service registers again. The agent stores it
/// as `_service_drain:<service ID>`. Other programs only recognize Consul's
/// `_service_maintenance:<service ID>`, so the catalog has the drain under that ID. If an instance
/// has both a drain and a manual maintenance, the catalog has only the maintenance.
pub(super) fn catalog_id(id: &CheckId) -> CheckId {
    let Some(service) = id.as_str().strip_prefix(SERVICE_DRAIN) else {
        return id.clone();
    };
    // The ID is never too long, because `ServiceMaintenance::check_id` rejects such a drain.
    format!("{SERVICE_MAINTENANCE}{service}").parse().unwrap_or_else(|_| id.clone())
}

impl LocalState {
    /// Iterates over all services in ID order.
    pub fn services(&self) -> impl Iterator<Item = &Arc<Service>> {
        self.services.values()
    }

    /// Returns the service with this ID.
    pub fn service(&self, id: &ServiceId) -> Option<&Arc<Service>> {
        self.services.get(id)
    }

    /// Iterates over all checks in ID order.
    pub fn checks(&self) -> impl Iterator<Item = &Arc<LocalCheck>> {
        self.checks.values()
    }

    /// Returns the check with this ID.
    pub fn check(&self, id: &CheckId) -> Option<&Arc<LocalCheck>> {
        self.checks.get(id)
    }

    /// Returns the checks that determine a service's health, in ID order. They are the service's
    /// own checks and those of the node.
    pub fn checks_affecting(&self, service: &ServiceId) -> Vec<&Arc<LocalCheck>> {
        let ids_of_service = self.checks_by_service.get(&Some(service.clone()));
        let ids_of_node = self.checks_by_service.get(&None);
        let mut ids: Vec<_> = ids_of_service.into_iter().chain(ids_of_node).flatten().collect();
        ids.sort();
        ids.into_iter().filter_map(|id| self.checks.get(id)).collect()
    }

    /// Iterates over the node's own checks in ID order.
    pub fn node_checks(&self) -> impl Iterator<Item = &Arc<LocalCheck>> {
        let ids = self.checks_by_service.get(&None).into_iter().flatten();
        ids.filter_map(|id| self.checks.get(id))
    }

    /// Returns the number of checks with this status.
    pub fn count(&self, status: Status) -> usize {
        self.by_status[status as usize]
    }

    /// Returns the worst health among the checks of a service and of the node.
    pub fn health(&self, service: &ServiceId) -> Health {
        let checks = self.checks_affecting(service).into_iter();
        let healths = checks.map(|local| match local.check.status {
            // Maintenance checks are critical too, so test this first.
            _ if local.check.is_maintenance() => Health::Maintenance,
            Status::Passing => Health::Passing,
            Status::Warning => Health::Warning,
            Status::Critical => Health::Critical,
        });
        healths.max().unwrap_or(Health::Passing)
    }

    /// Returns the local check that the catalog has under `id`. See [`catalog_id`].
    pub(super) fn check_for_catalog(&self, id: &CheckId) -> Option<&Arc<LocalCheck>> {
        // The catalog never has a check under the ID of a drain.
        if id.as_str().starts_with(SERVICE_DRAIN) {
            return None;
        }
        if let Some(local) = self.check(id) {
            return Some(local);
        }
        let service = id.as_str().strip_prefix(SERVICE_MAINTENANCE)?;
        let drain_id: CheckId = format!("{SERVICE_DRAIN}{service}").parse().ok()?;
        self.check(&drain_id)
    }

    /// Returns the check that the catalog should have under `id`, or `None` if it should have none.
    pub(super) fn catalog_check(&self, id: &CheckId) -> Option<Check> {
        let check = &self.check_for_catalog(id)?.check;
        Some(Check { id: catalog_id(&check.id), ..check.clone() })
    }

    /// Returns the IDs of a service's checks.
    pub(super) fn checks_of(&self, service: &ServiceId) -> Vec<CheckId> {
        let ids_of_service = self.checks_by_service.get(&Some(service.clone()));
        ids_of_service.into_iter().flatten().cloned().collect()
    }

    pub(super) fn put_check(&mut self, local: Arc<LocalCheck>) {
        let id = local.check.id.clone();
        // Remove first: the check may have had another service or status.
        self.remove_check(&id);
        let ids_of_service = self.checks_by_service.entry(local.check.service_id.clone());
        ids_of_service.or_default().insert(id.clone());
        self.by_status[local.check.status as usize] += 1;
        self.checks.insert(id, local);
    }

    /// Stores the result of a check, if the check exists.
    pub(super) fn put_report(&mut self, id: &CheckId, report: CheckResult) {
        let Some(local) = self.checks.get_mut(id) else {
            return;
        };
        let check = &mut Arc::make_mut(local).check;
        let old_status = std::mem::replace(&mut check.status, report.status);
        check.output = report.output;
        self.by_status[old_status as usize] -= 1;
        self.by_status[report.status as usize] += 1;
    }

    pub(super) fn remove_check(&mut self, id: &CheckId) {
        let Some(local) = self.checks.remove(id) else {
            return;
        };
        self.by_status[local.check.status as usize] -= 1;
        let owner = &local.check.service_id;
        if let Some(ids_of_service) = self.checks_by_service.get_mut(owner) {
            ids_of_service.remove(id);
            if ids_of_service.is_empty() {
                self.checks_by_service.remove(owner);
            }
        }
    }
}
