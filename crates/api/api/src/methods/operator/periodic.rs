//! The periodic work of a server: autopilot's metrics, the switch to the data format of a new
//! release, and the cleanup after an interrupted restore.

use std::time::Duration;

use prometheus_client::metrics::gauge::Gauge;

use herald_runtime::metrics::{Metrics, metrics, set_count};
use herald_runtime::task::Tasks;

use super::health::ClusterHealth;
use super::upgrade;
use crate::Api;
use crate::server::Server;

/// The interval at which a server does the periodic work of this module.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

metrics! {
    /// Autopilot's view of the cluster. Only the leader has one; the other servers report 0.
    struct AutopilotMetrics {
        unhealthy: Gauge = "autopilot_unhealthy_servers",
            "Servers that are dead, slow to respond or behind; 0 except on the leader";
        tolerance: Gauge = "autopilot_failure_tolerance",
            "Voters that may fail without a loss of the quorum; 0 except on the leader";
        removed: Gauge = "autopilot_removed_servers",
            "Dead servers that were removed from the voters and have not left; 0 except on the leader";
    }
}

impl AutopilotMetrics {
    fn update(&self, health: &ClusterHealth) {
        let unhealthy_count = health.servers.iter().filter(|server| !server.is_healthy).count();
        set_count(&self.unhealthy, unhealthy_count);
        set_count(&self.removed, health.removed.len());
        self.tolerance.set(health.failure_tolerance);
    }
}

/// Starts a server's periodic work: tracking health, raising the format, and cleaning up after
/// restores.
pub(crate) fn start(api: &Api, metrics: &Metrics, tasks: &Tasks) {
    let Ok(server) = api.server().cloned() else {
        return;
    };
    let metrics = AutopilotMetrics::new(metrics);
    tasks.spawn_named("cluster-format", upgrade::initialize_format_as_leader(server.clone()));
    tasks.spawn_named("operator", async move {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            run_once(&server, &metrics).await;
        }
    });
}

async fn run_once(server: &Server, metrics: &AutopilotMetrics) {
    let is_leader = server.raft.status().is_leader();
    let health = if is_leader { server.health() } else { ClusterHealth::default() };
    metrics.update(&health);

    // This call also starts the wait before the switch to a new format. Followers make it too, so
    // that an election does not restart the wait.
    let is_upgrade_due = server.time_until_finalized() == Some(Duration::ZERO);
    if !is_leader {
        return;
    }

    server.discard_staged().await;
    if is_upgrade_due && let Err(error) = server.finalize_upgrade().await {
        tracing::warn!("cannot switch to the new data format, will retry: {error}");
    }
}
