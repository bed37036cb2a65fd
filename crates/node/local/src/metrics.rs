//! Metrics of this node's services and checks.

use prometheus_client::metrics::gauge::Gauge;

use herald_runtime::metrics::{metrics, set_count};
use herald_types::Status;

use super::core::Core;

metrics! {
    /// The number of services and checks on this node.
    pub(super) struct LocalMetrics {
        services: Gauge = "local_services", "Number of services registered with this agent";
        checks: Gauge = "local_checks", "Number of checks registered with this agent";
        by_status: Gauge[status] = "local_checks_by_status",
            "Number of checks registered with this agent, by status";
        pending: Gauge = "local_sync_pending",
            "Number of services and checks that are waiting to be synced to the catalog";
    }
}

impl LocalMetrics {
    pub(super) fn update(&self, core: &mut Core) {
        set_count(&self.services, core.state().services.len());
        set_count(&self.checks, core.state().checks.len());
        for status in [Status::Passing, Status::Warning, Status::Critical] {
            let gauge = self.by_status.with([status.as_str()]);
            set_count(&gauge, core.state().count(status));
        }
        set_count(&self.pending, core.pending().len());
    }
}
