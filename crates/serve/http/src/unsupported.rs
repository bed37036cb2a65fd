//! The Consul endpoints that herald does not support, and the responses they get.
//!
//! These endpoints do not respond with 404, because clients treat that as "no such key" and carry
//! on with empty data. All clients treat a 501 with a message as an error.

use axum::http::{StatusCode, Uri};

use herald_api::wire::NO_MESH;

use super::error::ApiError;

const NO_PEERING: &str = "herald has no cluster peering";
const NO_LEGACY_ACLS: &str =
    "herald has no legacy ACL tokens: use /v1/acl/token and /v1/acl/policy";

/// Unsupported path prefixes, each with a reason. Remove an entry when you add its route.
const UNSUPPORTED: &[(&str, &str)] = &[
    ("/api", "herald has no resource API, which Consul uses for its service mesh"),
    ("/debug/pprof", "herald is no Go program, and has no profiles for pprof"),
    ("/v1/acl/clone", NO_LEGACY_ACLS),
    ("/v1/acl/create", NO_LEGACY_ACLS),
    ("/v1/acl/destroy", NO_LEGACY_ACLS),
    ("/v1/acl/info", NO_LEGACY_ACLS),
    ("/v1/acl/list", NO_LEGACY_ACLS),
    ("/v1/acl/rules/translate", NO_LEGACY_ACLS),
    ("/v1/acl/update", NO_LEGACY_ACLS),
    ("/v1/agent/metrics/stream", "herald does not stream its metrics yet"),
    ("/v1/agent/connect", NO_MESH),
    ("/v1/catalog/gateway-services", NO_MESH),
    ("/v1/config", NO_MESH),
    ("/v1/connect", NO_MESH),
    ("/v1/discovery-chain", NO_MESH),
    ("/v1/health/connect", NO_MESH),
    ("/v1/health/ingress", NO_MESH),
    ("/v1/internal/federation-state", NO_MESH),
    ("/v1/internal/federation-states", NO_MESH),
    ("/v1/internal/service-virtual-ip", NO_MESH),
    ("/v1/internal/ui/metrics-proxy", NO_MESH),
    ("/v1/internal/ui/gateway-intentions", NO_MESH),
    ("/v1/internal/ui/gateway-services-nodes", NO_MESH),
    ("/v1/internal/ui/service-topology", NO_MESH),
    ("/v1/internal/ui/exported-services", NO_PEERING),
    ("/v1/exported-services", NO_PEERING),
    ("/v1/imported-services", NO_PEERING),
    ("/v1/operator/utilization", "herald has no licence to report on"),
    ("/v1/peering", NO_PEERING),
    ("/v1/peerings", NO_PEERING),
];

/// Returns why `path` is unsupported, or `None` if it is not listed.
pub(crate) fn reason(path: &str) -> Option<&'static str> {
    for &(prefix, reason) in UNSUPPORTED {
        // Match whole segments only: `/v1/config` must not cover `/v1/configuration`.
        if let Some(rest) = path.strip_prefix(prefix)
            && (rest.is_empty() || rest.starts_with('/'))
        {
            return Some(reason);
        }
    }
    None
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
    use crate::endpoints::GROUPS;
    use crate::routes::Routes;

    /// The paths under `/v1/` that Consul 1.8 or 1.22 serves. One that ends in a slash is a prefix.
    const CONSUL_PATHS: &str = "
        acl/auth-method acl/auth-method/ acl/auth-methods acl/binding-rule acl/binding-rule/
        acl/binding-rules acl/bootstrap acl/clone/ acl/create acl/destroy/ acl/info/ acl/list
        acl/login acl/logout acl/policies acl/policy acl/policy/ acl/policy/name/ acl/replication
        acl/role acl/role/ acl/role/name/ acl/roles acl/rules/translate acl/rules/translate/
        acl/templated-policies acl/templated-policy/name/ acl/templated-policy/preview/ acl/token
        acl/token/ acl/token/self acl/tokens acl/update agent/check/deregister/ agent/check/fail/
        agent/check/pass/ agent/check/register agent/check/update/ agent/check/warn/ agent/checks
        agent/connect/authorize agent/connect/ca/leaf/ agent/connect/ca/roots agent/force-leave/
        agent/health/service/id/ agent/health/service/name/ agent/host agent/join/ agent/leave
        agent/maintenance agent/members agent/metrics agent/metrics/stream agent/monitor
        agent/reload agent/self agent/service/ agent/service/deregister/ agent/service/maintenance/
        agent/service/register agent/services agent/token/ agent/version catalog/connect/
        catalog/datacenters catalog/deregister catalog/gateway-services/ catalog/node-services/
        catalog/node/ catalog/nodes catalog/register catalog/service/ catalog/services config
        config/ connect/ca/configuration connect/ca/roots connect/intentions connect/intentions/
        connect/intentions/check connect/intentions/exact connect/intentions/match
        coordinate/datacenters coordinate/node/ coordinate/nodes coordinate/update discovery-chain/
        event/fire/ event/list exported-services health/checks/ health/connect/ health/ingress/
        health/node/ health/service/ health/state/ internal/acl/authorize internal/federation-state/
        internal/federation-states internal/federation-states/mesh-gateways
        internal/service-virtual-ip internal/ui/catalog-overview internal/ui/exported-services
        internal/ui/gateway-intentions/ internal/ui/gateway-services-nodes/
        internal/ui/metrics-proxy/ internal/ui/node/ internal/ui/nodes internal/ui/service-topology/
        internal/ui/services kv/ operator/autopilot/configuration operator/autopilot/health
        operator/autopilot/state operator/keyring operator/raft/configuration operator/raft/peer
        operator/raft/transfer-leader operator/usage operator/utilization peering/ peering/establish
        peering/token peerings query query/ session/create session/destroy/ session/info/
        session/list session/node/ session/renew/ snapshot status/leader status/peers txn";

    #[test]
    fn every_endpoint_of_consul_has_a_route_or_gets_501() {
        let routes = GROUPS.iter().flat_map(|add| add(Routes::default()).listed);
        let paths: Vec<_> = routes.map(|(path, _)| path).collect();
        for path in CONSUL_PATHS.split_whitespace() {
            let path = format!("/v1/{path}");
            let has_route = paths.contains(&path) || paths.contains(&format!("{path}{{tail}}"));
            // Each path has a route or is listed as unsupported, but never both.
            assert_ne!(has_route, reason(&path).is_some(), "{path}");
        }
    }

    #[test]
    fn listed_prefix_matches_whole_segments_only() {
        assert_eq!(reason("/v1/connect/ca/roots"), Some(NO_MESH));
        assert_eq!(reason("/v1/config"), Some(NO_MESH));
        assert_eq!(reason("/v1/configuration"), None);
        assert_eq!(reason("/v2/kv"), None);
    }
}
