//! Consul settings for features that herald does not have.
//!
//! Such a setting is ignored with a warning, unless herald would then serve something wrong or be
//! less secure than the operator asked for. In that case it is rejected by name. A value that
//! leaves the feature off causes neither a warning nor an error.

use itertools::Itertools as _;

use herald_document::keys::is_no_op;
use herald_document::{Fields, Node, Value};

/// The settings that are rejected, by section. The section `""` is the top level. Each comment says
/// what would happen if the settings below it were ignored instead.
const UNSUPPORTED_KEYS: &[(&str, &[&str])] = &[
    ("", TOP_LEVEL),
    // Anyone could bootstrap ACLs, and RPCs would be missing from the audit log.
    ("acl", &["msp_disable_bootstrap"]),
    ("audit", &["rpc_enabled"]),
    // Datacenters that reach each other only through mesh gateways would be cut off.
    ("connect", &["enable_mesh_gateway_wan_federation"]),
    // The API would be open to more callers than intended.
    ("http_config", &["allow_write_http_from", "block_endpoints"]),
];

/// Settings that are accepted with any value and have no effect, by section.
const IGNORED_KEYS: &[(&str, &[&str])] = &[
    // herald always replicates tokens, and `acl.token_ttl` also covers policies and roles.
    ("acl", &["disabled_ttl", "enable_token_replication", "policy_ttl", "role_ttl"]),
    ("acl.tokens", &["managed_service_provider"]),
    ("", IGNORED_TOP_LEVEL),
    ("addresses", &["grpc", "grpc_tls"]),
    ("autopilot", &["disable_upgrade_migration", "redundancy_zone_tag", "upgrade_version_tag"]),
    ("connect", &["ca_config", "ca_provider", "test_ca_leaf_root_change_spread"]),
    // DNS always answers from memory, which the servers keep current.
    ("dns_config", &["cache_max_age", "prefer_namespace", "use_cache"]),
    ("http_config", &["use_cache"]),
    ("limits", &["rpc_client_timeout", "rpc_max_burst", "rpc_rate"]),
    ("peering", &["test_allow_peer_registrations"]),
    (
        "performance",
        &["enable_xds_load_balancing", "grpc_keepalive_interval", "grpc_keepalive_timeout"],
    ),
    (
        "ports",
        &[
            "expose_max_port",
            "expose_min_port",
            "proxy_max_port",
            "proxy_min_port",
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
    ("telemetry", &TELEMETRY),
    ("tls", &["grpc"]),
    ("tls.defaults", &["use_auto_cert"]),
    // The two `verify_` settings concern outgoing HTTPS connections, which herald does not make.
    ("tls.https", &["use_auto_cert", "verify_outgoing", "verify_server_hostname"]),
    ("tls.internal_rpc", &["use_auto_cert"]),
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

const IGNORED_TOP_LEVEL: &[&str] = &[
    "acl_enforce_version_8",
    "advertise_reconnect_timeout",
    "ae_interval",
    "build_date",
    "cache",
    "check_deregister_interval_min",
    "check_reap_interval",
    "cloud",
    "config_entries",
    "consul",
    "default_intention_policy",
    "disable_anonymous_signature",
    "disable_coordinates",
    "disable_host_node_id",
    "disable_http_unprintable_char_filter",
    "disable_kv_key_validation",
    "disable_update_check",
    "discovery_max_stale",
    "enable_acl_replication",
    "enable_central_service_config",
    "enable_debug",
    "experiments",
    "license_path",
    "license_poll_base_time",
    "license_poll_max_time",
    "license_update_base_time",
    "license_update_max_time",
    "primary_gateways_interval",
    "raft_boltdb",
    "raft_logstore",
    "raft_prevote_disabled",
    "raft_snapshot_interval",
    "reporting",
    "revision",
    "rpc",
    "segment_limit",
    "segment_name_limit",
    "server_rejoin_age_max",
    "snapshot_agent",
    "sync_coordinate_interval_min",
    "sync_coordinate_rate_target",
    "tagged_addresses",
    "tls_prefer_server_cipher_suites",
    "use_streaming_backend",
    "version_metadata",
    "version_prerelease",
    "xds",
];

/// The ignored settings whose feature herald has, and cannot turn off.
const ALWAYS_ON: [&str; 3] =
    ["disable_coordinates", "enable_acl_replication", "enable_token_replication"];

/// The settings that switch on the service mesh. Most published configuration files have these
/// settings without using the mesh, so they share one warning. A service that does use the mesh is
/// rejected.
const MESH_SWITCHES: [&str; 4] =
    ["connect.enabled", "peering.enabled", "ports.grpc", "ports.grpc_tls"];

/// The `telemetry` settings that configure other metrics sinks.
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

/// The top-level settings that are rejected.
const TOP_LEVEL: &[&str] = &[
    "auto_config",
    "non_voting_server",
    "partition",
    "primary_gateways",
    "protocol",
    "raft_protocol",
    "read_replica",
    "segment",
    "segments",
];

/// Removes all unsupported and ignored settings from `fields`, so that they do not count as
/// unknown. If a value asks for an effect, records an error for an unsupported setting and a
/// warning for an ignored one.
pub(super) fn consume(fields: &mut Fields<'_>) {
    for &(section, keys) in UNSUPPORTED_KEYS {
        fields.section(section).reject_unsupported(keys);
    }
    for &(section, keys) in IGNORED_KEYS {
        for &key in keys {
            if let Some(field) = fields.section(section).remove(key)
                && asks_for_effect(key, &field.node.value)
            {
                field.warn("has no effect");
            }
        }
    }
    // `mesh_warning` warns about these together.
    for path in MESH_SWITCHES {
        let (section, key) = path.rsplit_once('.').unwrap_or(("", path));
        fields.section(section).skip(&[key]);
    }
}

/// Returns whether `value` asks for something other than what herald does anyway.
fn asks_for_effect(key: &str, value: &Value) -> bool {
    let turns_feature_off = is_no_op(key, value);
    // herald lacks most of these features, so turning one on asks for an effect. For a feature that
    // is always on, turning it off does.
    if ALWAYS_ON.contains(&key) && matches!(value, Value::Boolean(_)) {
        return turns_feature_off;
    }
    !turns_feature_off
}

/// Returns one warning for all settings in `tree` that switch on the service mesh.
pub(super) fn mesh_warning(tree: &Node) -> Option<String> {
    let is_on = |path: &str| tree.find(path).is_some_and(|node| !is_no_op(path, &node.value));
    let paths = MESH_SWITCHES.into_iter().filter(|path| is_on(path)).join(", ");
    if paths.is_empty() {
        return None;
    }
    Some(format!(
        "herald has no service mesh, cluster peering or gRPC port, so these settings have no effect: {paths}. \
         Service discovery works without them; sidecar proxies and gateways do not."
    ))
}
