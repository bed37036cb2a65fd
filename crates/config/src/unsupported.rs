//! Consul settings for features that herald does not support yet. Such a setting is rejected by
//! name, unless its value leaves the corresponding feature disabled. Settings that could have no
//! effect in herald are accepted with any value.

use itertools::Itertools as _;

use herald_base::document::keys::{UNSUPPORTED, is_no_op};
use herald_base::document::{Fields, FromField as _, Node, Problem};

/// The unsupported settings, by section.
const UNSUPPORTED_KEYS: [(&str, &[&str]); 11] = [
    ("", &TOP_LEVEL),
    ("auto_encrypt", &["dns_san", "ip_san"]),
    // Datacenters that reach each other only through mesh gateways would be cut off.
    ("connect", &["enable_mesh_gateway_wan_federation"]),
    (
        "autopilot",
        &[
            "disable_upgrade_migration",
            "redundancy_zone_tag",
            "upgrade_version_tag",
        ],
    ),
    ("dns_config", &["prefer_namespace"]),
    (
        "http_config",
        &[
            "allow_write_http_from",
            "block_endpoints",
            "max_header_bytes",
        ],
    ),
    ("telemetry", &TELEMETRY),
    ("tls.https", &TLS),
    ("tls.defaults", &TLS),
    ("tls.internal_rpc", &TLS),
    ("ui_config", &["dir"]),
];

/// Settings that are accepted with any value, by section. They concern alternative ways to produce
/// the same results, details of the service mesh, or licensing.
const IGNORED_KEYS: [(&str, &[&str]); 11] = [
    // herald always replicates tokens, and `acl.token_ttl` also covers policies and roles.
    (
        "acl",
        &[
            "disabled_ttl",
            "enable_token_replication",
            "policy_ttl",
            "role_ttl",
        ],
    ),
    (
        "",
        &[
            "cache",
            "default_intention_policy",
            "disable_anonymous_signature",
            "disable_kv_key_validation",
            "disable_update_check",
            "enable_acl_replication",
            "enable_central_service_config",
            "raft_boltdb",
            "raft_logstore",
            "raft_prevote_disabled",
            "raft_snapshot_interval",
            "reporting",
            "rpc",
            "use_streaming_backend",
            "xds",
        ],
    ),
    ("addresses", &["grpc", "grpc_tls"]),
    ("connect", &["ca_config", "ca_provider"]),
    // DNS always answers from memory, which blocking queries keep current.
    ("dns_config", &["cache_max_age", "use_cache"]),
    // No timeout cuts a blocking query short.
    (
        "http_config",
        &["read_timeout", "use_cache", "write_timeout"],
    ),
    (
        "performance",
        &[
            "enable_xds_load_balancing",
            "grpc_keepalive_interval",
            "grpc_keepalive_timeout",
        ],
    ),
    (
        "ports",
        &[
            "expose_max_port",
            "expose_min_port",
            "sidecar_max_port",
            "sidecar_min_port",
        ],
    ),
    (
        "telemetry",
        &[
            "disable_compat_1.9",
            "disable_hostname",
            "disable_per_tenancy_usage_metrics",
            "enable_host_metrics",
            "retry_failed_connection",
        ],
    ),
    ("tls", &["grpc"]),
    (
        "ui_config",
        &[
            "metrics_provider",
            "metrics_provider_files",
            "metrics_provider_options_json",
            "metrics_proxy",
        ],
    ),
];

/// The ignored settings that get a warning, because an operator may expect an effect.
const IGNORED_WITH_WARNING: [&str; 9] = [
    "acl_enforce_version_8",
    "discovery_max_stale",
    "enable_debug",
    "experiments",
    "limits.rpc_client_timeout",
    "limits.rpc_max_burst",
    "limits.rpc_rate",
    "server_rejoin_age_max",
    "tls_prefer_server_cipher_suites",
];

/// The settings that switch on the service mesh. Most published files have them without using it, so
/// they share one warning. A service that does use the mesh is rejected.
const MESH_SWITCHES: [&str; 4] = [
    "connect.enabled",
    "peering.enabled",
    "ports.grpc",
    "ports.grpc_tls",
];

/// The unsupported `telemetry` settings, which configure other metrics sinks.
const TELEMETRY: [&str; 14] = [
    "circonus_api_app",
    "circonus_api_token",
    "circonus_api_url",
    "circonus_broker_id",
    "circonus_broker_select_tag",
    "circonus_check_display_name",
    "circonus_check_force_metric_activation",
    "circonus_check_id",
    "circonus_check_instance_id",
    "circonus_check_search_tag",
    "circonus_check_tags",
    "circonus_submission_interval",
    "circonus_submission_url",
    "statsite_address",
];

const TLS: [&str; 1] = ["tls_cipher_suites"];

const TOP_LEVEL: [&str; 26] = [
    "advertise_addr_ipv4",
    "advertise_addr_ipv6",
    "advertise_addr_wan_ipv4",
    "advertise_addr_wan_ipv6",
    "advertise_reconnect_timeout",
    "auto_config",
    "cloud",
    "config_entries",
    "disable_host_node_id",
    "disable_http_unprintable_char_filter",
    "discard_check_output",
    "enable_agent_tls_for_checks",
    "license_path",
    "non_voting_server",
    "partition",
    "primary_gateways",
    "primary_gateways_interval",
    "protocol",
    "raft_protocol",
    "read_replica",
    "segment",
    "segments",
    "server_name",
    "tagged_addresses",
    "tls_cipher_suites",
    "ui_dir",
];

/// Removes all unsupported and ignored settings from `fields`, so that they do not count as
/// unknown. Records an error for each unsupported setting whose value would enable its feature.
pub(super) fn consume(fields: &mut Fields<'_>) {
    for (section, keys) in UNSUPPORTED_KEYS {
        fields.section(section).reject_unsupported(keys);
    }
    for (section, keys) in IGNORED_KEYS {
        fields.section(section).skip(keys);
    }
    for path in IGNORED_WITH_WARNING.into_iter().chain(MESH_SWITCHES) {
        let (section, key) = path.rsplit_once('.').unwrap_or(("", path));
        fields.section(section).skip(&[key]);
    }
    // The `disable_` settings in the tables above turn off features that herald lacks, so they may
    // be `true`. `disable_coordinates` is different: herald has network coordinates and cannot turn
    // them off, so only `false` is accepted.
    if let Some(mut field) = fields.remove("disable_coordinates")
        && field.non_empty().and_then(bool::from_field) == Some(true)
    {
        field.reject::<()>(UNSUPPORTED);
    }
}

/// Returns a warning for each setting in `tree` that requests an effect but has none.
pub(super) fn ignored_warnings(tree: &Node) -> Vec<Problem> {
    let problem = |(path, node): (&str, &Node)| {
        Problem::at(node.location.clone(), "has no effect").with_parent(path)
    };
    active(tree, &IGNORED_WITH_WARNING).map(problem).collect()
}

/// Returns one warning for all settings in `tree` that switch on the service mesh.
pub(super) fn mesh_warning(tree: &Node) -> Option<String> {
    let paths = active(tree, &MESH_SWITCHES)
        .map(|(path, _)| path)
        .join(", ");
    (!paths.is_empty()).then(|| {
        format!(
            "herald has no service mesh, cluster peering or gRPC port, so these settings have no effect: {paths}. \
             Service discovery works without them; sidecar proxies and gateways do not."
        )
    })
}

/// Iterates over those of the settings `paths` that request a feature.
fn active<'a>(
    tree: &'a Node,
    paths: &'static [&'static str],
) -> impl Iterator<Item = (&'static str, &'a Node)> {
    let found = paths
        .iter()
        .filter_map(|path| Some((*path, tree.find(path)?)));
    found.filter(|(path, node)| !is_no_op(path, &node.value))
}
