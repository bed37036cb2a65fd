//! `/v1/prometheus/sd`: lists instances as targets for the `http_sd_configs` of Prometheus.
//!
//! The labels are the ones Prometheus generates with `consul_sd_configs`, so relabel rules carry
//! over. `docs/consumers.md` lists them.

use std::collections::BTreeMap;

use axum::response::Response;

use herald_api::methods::internal::ServiceDump;
use herald_api::wire::{CheckServiceNode, Map, ServiceDumpRequest, Text, record};
use herald_local::Health;
use herald_types::{NODE_MAINTENANCE, SERVICE_MAINTENANCE};

use crate::error::{ApiError, ApiResult};
use crate::json;
use crate::read::Get;
use crate::routes::Routes;

record! {
    /// The address of one instance, with its labels.
    TargetGroup<'a> {
        "targets" targets: Vec<Text<'a>>,
        "labels" labels: Map<'a, Text<'a>>,
    }
}

/// Adds this group's route.
pub(crate) fn routes(routes: Routes) -> Routes {
    routes.read("/v1/prometheus/sd", targets)
}

/// `GET /v1/prometheus/sd?filter&node-meta&tag`: Lists instances as targets for the `http_sd_configs`
/// of Prometheus.
///
/// Each instance gets its own target group, with the labels of `consul_sd_configs`. The filter
/// selects instances, as in `/v1/health/service`.
///
/// - `service`: Returns only instances of this service; may be repeated. All services by default.
/// - `passing`: Returns only instances whose checks are all passing.
///
/// Answer: list of `TargetGroup`.
async fn targets(get: Get) -> ApiResult<Response> {
    let service_names: Vec<_> = get.query.get_all("service").map(Text::from).collect();
    if service_names.iter().any(|name| name.is_empty()) {
        return Err(ApiError::bad_request("Missing service name"));
    }
    let selectors = get.selectors()?;
    let request = ServiceDumpRequest {
        service_names,
        service_tags: selectors.service_tags.unwrap_or_default(),
        node_meta: selectors.node_meta,
        health_filter: selectors.health_filter,
        options: selectors.options,
        ..ServiceDumpRequest::default()
    };
    get.serve_with::<ServiceDump>(&request, |rows| json::list(rows.map(TargetGroup::new))).await
}

impl<'a> TargetGroup<'a> {
    fn new(row: CheckServiceNode<'a>) -> Self {
        let health = health(&row);
        let node = row.node.unwrap_or_default();
        let service = row.service.unwrap_or_default();

        // An instance without its own address is reached at its node's address.
        let host = if service.address.is_empty() { &node.address } else { &service.address };
        // An IPv6 address needs brackets before the port.
        let target = if host.contains(':') {
            format!("[{host}]:{}", service.port)
        } else {
            format!("{host}:{}", service.port)
        };

        // With commas at both ends, the pattern `.*,tag,.*` matches a tag in any position.
        let tags = format!(",{},", service.tags.unwrap_or_default().join(","));
        let fixed_labels = [
            ("address", node.address),
            ("dc", node.datacenter),
            ("health", health.into()),
            ("node", node.node),
            ("service", service.service),
            ("service_address", service.address),
            ("service_id", service.id),
            ("service_port", service.port.to_string().into()),
            ("tags", tags.into()),
        ];
        // Collect the labels in a map, which removes duplicates. Keys such as `a-b` and `a_b`
        // become the same label, and a label may appear only once in the JSON.
        let mut labels = BTreeMap::from(fixed_labels.map(|(name, value)| (label(name, ""), value)));
        for (prefix, pairs) in [
            ("metadata_", node.meta),
            ("service_metadata_", service.meta),
            ("tagged_address_", node.tagged_addresses),
        ] {
            let pairs = pairs.unwrap_or_default().0.into_iter();
            labels.extend(pairs.map(|(key, value)| (label(prefix, &key), value)));
        }
        Self { targets: vec![target.into()], labels: Map(labels.into_iter().collect()) }
    }
}

/// Returns the health label as Prometheus computes it.
fn health(row: &CheckServiceNode<'_>) -> &'static str {
    let is_in_maintenance = row
        .checks
        .iter()
        .flatten()
        .any(|check| check.id == NODE_MAINTENANCE || check.id.starts_with(SERVICE_MAINTENANCE));
    if is_in_maintenance { Health::Maintenance.as_str() } else { row.status().as_str() }
}

/// Builds a sanitised label name. Prometheus rejects the whole response if one name has invalid
/// characters.
fn label(prefix: &str, key: &str) -> Text<'static> {
    let key = key.replace(|character: char| !character.is_ascii_alphanumeric(), "_");
    format!("__meta_consul_{prefix}{key}").into()
}
