//! Metrics of the tables, read from the latest state on each scrape.

use herald_runtime::metrics::Metrics;
use herald_types::Status;

use crate::catalog::Catalog;
use crate::{Reader, State, query};

/// Registers gauges for the sizes of the tables.
#[expect(clippy::cast_precision_loss, reason = "metric values are approximate")]
pub fn register(reader: &Reader, metrics: &Metrics) {
    let gauge = |name, help, read: fn(&State) -> f64| {
        let reader = reader.clone();
        metrics.register_gauge_fn(name, help, move || read(&reader.state()));
    };
    let catalog_gauge = |name, help, read: fn(&Catalog) -> f64| {
        let reader = reader.clone();
        metrics.register_gauge_fn(name, help, move || read(&reader.catalog()));
    };

    let help = "Number of nodes in the catalog";
    catalog_gauge("catalog_nodes", help, |catalog| catalog.node_count() as f64);
    let help = "Number of nodes that the servers cannot reach but gossip has not declared dead";
    catalog_gauge("catalog_nodes_unreachable", help, |catalog| catalog.unreachable_count() as f64);
    let help = "Number of service names in the catalog";
    catalog_gauge("catalog_services", help, |catalog| catalog.service_count() as f64);
    let help = "Number of service instances in the catalog";
    catalog_gauge("catalog_instances", help, |catalog| catalog.instance_count() as f64);
    let help = "Number of checks in the catalog, by status";
    let store = reader.clone();
    metrics.register_gauge_family_fn("catalog_checks", help, "status", move || {
        let catalog = store.catalog();
        [Status::Passing, Status::Warning, Status::Critical]
            .map(|status| (status.as_str(), catalog.check_count(status) as f64))
    });
    let help = "Estimated memory use of the catalog in bytes; the same on every server";
    catalog_gauge("catalog_bytes", help, |catalog| catalog.bytes() as f64);
    let help = "Index of the last Raft log entry that is applied and visible to reads";
    gauge("catalog_index", help, |state| state.applied().0 as f64);

    let help = "Number of keys in the KV store";
    gauge("kv_entries", help, |state| state.kv.entries.count() as f64);
    let help = "Number of keys that are locked by a session";
    gauge("kv_locks", help, |state| state.kv.lock_count() as f64);
    let help = "Number of keys that cannot be locked until their lock-delay expires";
    gauge("kv_lock_delays", help, |state| state.kv.delays.count() as f64);
    let help = "Estimated memory use of keys and values in bytes; the same on every server";
    gauge("kv_bytes", help, |state| state.kv.bytes() as f64);

    let help = "Number of sessions";
    gauge("sessions", help, |state| state.sessions.count() as f64);
    let help = "Estimated memory use of sessions in bytes; the same on every server";
    gauge("session_bytes", help, |state| state.sessions.bytes() as f64);
    let help = "Number of entries in the history of catalog and leadership changes";
    gauge("history_entries", help, |state| state.history.count() as f64);
    let help = "1 while the log holds a snapshot that is being uploaded for a restore, else 0";
    gauge("restore_staged", help, |state| state.cluster.is_staging().into());
    let help = "Number of prepared queries";
    gauge("prepared_queries", help, |state| state.queries.count() as f64);
    let help = "Maximum number of prepared queries";
    gauge("prepared_queries_max", help, |_| query::MAX_QUERIES as f64);
}
