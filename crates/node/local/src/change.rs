//! The changes that are persisted to the journal on disk before they take effect.
//!
//! **Invariant**: given the same state, [`Change::plan`] rejects every change that
//! [`Change::apply`] would reject. An invalid change is therefore rejected before it is written.

use std::convert::Infallible;

use tokio::time::Instant;

use herald_types::{CheckId, ServiceId};

use super::core::{Core, ServiceMaintenance};
use super::definition::{CheckDefinition, ServiceDefinition};
use super::error::{MaintenanceError, RegisterError, UnknownCheck, UnknownService};
use super::journal::Record;

/// A change to this node's services and checks. In the maintenance variants, a `reason` of `None`
/// disables maintenance.
#[derive(Debug)]
pub(super) enum Change {
    RegisterService { definition: Box<ServiceDefinition>, replace_checks: bool },
    DeregisterService(ServiceId),
    RegisterCheck(Box<CheckDefinition>),
    DeregisterCheck(CheckId),
    NodeMaintenance { reason: Option<String> },
    ServiceMaintenance { id: ServiceId, kind: ServiceMaintenance, reason: Option<String> },
}

/// Why a change was rejected. Each kind of change has one type of error.
#[derive(Debug, derive_more::From, derive_more::TryInto)]
pub(super) enum Rejection {
    Register(RegisterError),
    UnknownService(UnknownService),
    UnknownCheck(UnknownCheck),
    Maintenance(MaintenanceError),
    /// The error type of changes that cannot be rejected.
    Never(Infallible),
}

impl Change {
    /// Estimates the memory that the change holds while it is queued, from the length of its `Debug`
    /// output, which includes all of its strings.
    pub(super) fn estimate_bytes(&self) -> usize {
        match self {
            // Removals count as zero bytes, so that they are accepted even if the queue is at its
            // memory limit.
            Self::DeregisterService(_) | Self::DeregisterCheck(_) => 0,
            _ => format!("{self:?}").len(),
        }
    }

    /// Returns the records to persist before the change is applied.
    pub(super) fn plan(&self, core: &Core) -> Result<Vec<Record>, Rejection> {
        Ok(match self {
            Self::RegisterService { definition, replace_checks } => {
                core.plan_register_service(definition, *replace_checks)?
            }
            Self::DeregisterService(id) => core.plan_deregister_service(id)?,
            Self::RegisterCheck(definition) => core.plan_register_check(definition)?,
            Self::DeregisterCheck(id) => core.plan_deregister_check(id)?,
            Self::NodeMaintenance { reason } => core.plan_node_maintenance(reason.as_deref()),
            Self::ServiceMaintenance { id, kind, reason } => {
                core.plan_service_maintenance(id, *kind, reason.as_deref())?
            }
        })
    }

    /// Applies the change in memory.
    pub(super) fn apply(self, core: &mut Core, now: Instant) -> Result<(), Rejection> {
        match self {
            Self::RegisterService { definition, replace_checks } => {
                core.register_service(now, *definition, replace_checks)?;
            }
            Self::DeregisterService(id) => core.deregister_service(now, &id)?,
            Self::RegisterCheck(definition) => core.register_check(now, *definition)?,
            Self::DeregisterCheck(id) => core.deregister_check(now, &id)?,
            Self::NodeMaintenance { reason } => core.set_node_maintenance(now, reason.as_deref()),
            Self::ServiceMaintenance { id, kind, reason } => {
                core.set_service_maintenance(now, &id, kind, reason.as_deref())?;
            }
        }
        Ok(())
    }
}
