//! Metrics of the tables, read from the latest state on each scrape.

use herald_base::metrics::Metrics;
use herald_types::Status;

use crate::{Reader, query};

/// Registers gauges for the sizes of the tables.
#[expect(clippy::cast_precision_loss, reason = "metric values are approximate")]
pub fn register(reader: &Reader, metrics: &Metrics) {
    let gauge = |name, help, read: fn(&Reader) -> f64| {
        let reader = reader.clone();
        metrics.register_gauge_fn(name, help, move || read(&reader));
    };
    let help = "Nodes in the catalog";
    gauge("catalog_nodes", help, |tables| {
        tables.catalog().node_count() as f64
    });
    let help = "Nodes whose agents the servers cannot reach but that are not yet declared dead";
    gauge("catalog_nodes_unreachable", help, |tables| {
        tables.catalog().unreachable_count() as f64
    });
    let help = "Service names in the catalog";
    gauge("catalog_services", help, |tables| {
        tables.catalog().service_count() as f64
    });
    let help = "Service instances in the catalog";
    gauge("catalog_instances", help, |tables| {
        tables.catalog().instance_count() as f64
    });
    let (store, help) = (reader.clone(), "Checks in the catalog, by status");
    metrics.register_gauge_family_fn("catalog_checks", help, "status", move || {
        let catalog = store.catalog();
        [Status::Passing, Status::Warning, Status::Critical]
            .map(|status| (status.as_str(), catalog.check_count(status) as f64))
    });
    let help = "Estimated memory of the catalog in bytes, the same on every server";
    gauge("catalog_bytes", help, |tables| {
        tables.catalog().bytes() as f64
    });
    let help = "Last log index published in the catalog";
    gauge("catalog_index", help, |tables| tables.applied().0 as f64);
    gauge("kv_entries", "Keys", |tables| {
        tables.state().kv.entries.count() as f64
    });
    let help = "Keys that a session has locked";
    gauge("kv_locks", help, |tables| {
        tables.state().kv.lock_count() as f64
    });
    let help = "Keys whose lock-delay is in force";
    gauge("kv_lock_delays", help, |tables| {
        tables.state().kv.delays.count() as f64
    });
    let help = "Estimated memory of keys and values in bytes, the same on every server";
    gauge("kv_bytes", help, |tables| tables.state().kv.bytes() as f64);
    gauge("sessions", "Sessions", |tables| {
        tables.state().sessions.count() as f64
    });
    let help = "Estimated memory of sessions in bytes, the same on every server";
    gauge("session_bytes", help, |tables| {
        tables.state().sessions.bytes() as f64
    });
    gauge("history_entries", "Entries in the history", |tables| {
        tables.state().history.count() as f64
    });
    gauge("prepared_queries", "Prepared queries", |tables| {
        tables.state().queries.count() as f64
    });
    let help = "Maximum number of prepared queries";
    gauge("prepared_queries_max", help, |_| query::MAX_QUERIES as f64);
}
