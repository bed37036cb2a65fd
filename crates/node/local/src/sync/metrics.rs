//! The metrics of catalog syncs.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;

use herald_runtime::metrics::metrics;

metrics! {
    /// Metrics of catalog syncs.
    pub(crate) struct SyncMetrics {
        pub(super) commands: Counter = "local_sync_commands",
            "Number of writes that this agent sent to sync its registrations to the catalog";
        pub(super) failures: Counter = "local_sync_failures",
            "Number of attempts to sync to the catalog that failed and were retried";
        pub(super) rejections: Counter = "local_sync_rejections",
            "Number of this agent's changes that the catalog rejected";
        pub(super) refused: Gauge = "local_sync_refused",
            "Number of services and checks that this agent lacks permission to sync to the catalog";
    }
}
