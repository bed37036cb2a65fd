//! The figures of the catalog, read from the newest state when they are asked for.

use crate::metrics::Metrics;
use crate::types::Status;

use crate::store::Reader;

/// Shows how much the catalog holds.
#[expect(clippy::cast_precision_loss, reason = "figures to be shown")]
pub fn show(reader: &Reader, metrics: &Metrics) {
    let store = reader.clone();
    metrics.show("catalog_nodes", "Nodes in the catalog", move || {
        store.catalog().node_count() as f64
    });
    let store = reader.clone();
    metrics.show(
        "catalog_nodes_doubted",
        "Nodes whose agents the servers cannot reach, though nobody has declared them dead",
        move || store.catalog().doubted_count() as f64,
    );
    let store = reader.clone();
    metrics.show(
        "catalog_services",
        "Service names in the catalog",
        move || store.catalog().service_count() as f64,
    );
    let store = reader.clone();
    metrics.show(
        "catalog_instances",
        "Service instances in the catalog",
        move || store.catalog().instance_count() as f64,
    );
    let store = reader.clone();
    metrics.show_each(
        "catalog_checks",
        "Checks in the catalog, by status",
        "status",
        move || {
            let state = store.catalog();
            [
                ("passing", Status::Passing),
                ("warning", Status::Warning),
                ("critical", Status::Critical),
            ]
            .map(|(label, status)| (label, state.check_count(status) as f64))
        },
    );
    let store = reader.clone();
    metrics.show(
        "catalog_octets",
        "Memory that the catalog takes, in octets, as each server estimates it alike",
        move || store.catalog().octets() as f64,
    );
    let store = reader.clone();
    metrics.show(
        "catalog_index",
        "Position in the log up to which the catalog is published",
        move || store.applied().0 as f64,
    );
}
