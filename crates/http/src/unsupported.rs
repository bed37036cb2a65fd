//! The Consul endpoints that herald does not support, and the responses they get.
//!
//! These endpoints do not respond with 404, because clients treat that as "no such key" and carry
//! on with empty data. All clients treat a 501 with a message as an error.

use axum::http::{StatusCode, Uri};

use super::error::ApiError;

const NO_MESH: &str = "herald has no service mesh";
const NO_PEERING: &str = "herald has no cluster peering";

/// Unsupported path prefixes, each with a reason. Remove an entry when you add its route.
const UNSUPPORTED: [(&str, &str); 16] = [
    (
        "/v1/agent/metrics/stream",
        "herald does not stream its metrics yet",
    ),
    ("/v1/agent/connect", NO_MESH),
    ("/v1/catalog/gateway-services", NO_MESH),
    ("/v1/config", NO_MESH),
    ("/v1/connect", NO_MESH),
    ("/v1/discovery-chain", NO_MESH),
    ("/v1/health/connect", NO_MESH),
    ("/v1/health/ingress", NO_MESH),
    ("/v1/internal/ui/gateway-intentions", NO_MESH),
    ("/v1/internal/ui/gateway-services-nodes", NO_MESH),
    ("/v1/internal/ui/service-topology", NO_MESH),
    ("/v1/internal/ui/exported-services", NO_PEERING),
    ("/v1/exported-services", NO_PEERING),
    ("/v1/imported-services", NO_PEERING),
    ("/v1/peering", NO_PEERING),
    ("/v1/peerings", NO_PEERING),
];

/// Returns why `path` is unsupported, or `None` if it is not listed.
pub(crate) fn reason(path: &str) -> Option<&'static str> {
    let covers = |listed: &str| {
        let rest = path.strip_prefix(listed);
        // Match whole segments only: `/v1/config` must not cover `/v1/configuration`.
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    };
    let entry = UNSUPPORTED.iter().find(|(listed, _)| covers(listed));
    entry.map(|(_, reason)| *reason)
}

/// Handles a path without a route: 501 if it is listed as unsupported, otherwise 404.
pub(crate) async fn fallback(uri: Uri) -> ApiError {
    match reason(uri.path()) {
        Some(reason) => ApiError::new(StatusCode::NOT_IMPLEMENTED, reason),
        None if uri.path().starts_with("/v1/") => {
            ApiError::not_found("unknown path: this is not a recognized HTTP API endpoint")
        }
        None => ApiError::not_found("unknown path: HTTP API paths start with /v1/"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listed_prefix_matches_whole_segments_only() {
        assert_eq!(reason("/v1/connect/ca/roots"), Some(NO_MESH));
        assert_eq!(reason("/v1/config"), Some(NO_MESH));
        assert_eq!(reason("/v1/configuration"), None);
        assert_eq!(reason("/v2/kv"), None);
    }
}
