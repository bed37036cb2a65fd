//! Consul settings for features that herald does not support yet. Such a setting is rejected by
//! name, unless its value leaves the corresponding feature disabled. Settings that could have no
//! effect in herald are accepted with any value.

use herald_base::document::keys::{UNSUPPORTED, is_no_op};
use herald_base::document::{Fields, FromField as _, Node, Problem};

/// The unsupported settings, by section.
const UNSUPPORTED_KEYS: [(&str, &[&str]); 14] = [
    ("", &TOP_LEVEL),
    ("auto_encrypt", &["dns_san", "ip_san"]),
    ("addresses", &["grpc", "grpc_tls"]),
    (
        "ports",
        &[
            "grpc",
            "grpc_tls",
            "sidecar_min_port",
            "sidecar_max_port",
            "expose_min_port",
            "expose_max_port",
        ],
    ),
    (
        "limits",
        &["rpc_client_timeout", "rpc_max_burst", "rpc_rate"],
    ),
    (
        "autopilot",
        &[
            "disable_upgrade_migration",
            "redundancy_zone_tag",
            "upgrade_version_tag",
        ],
    ),
    (
        "dns_config",
        &["cache_max_age", "prefer_namespace", "use_cache"],
    ),
    (
        "http_config",
        &[
            "allow_write_http_from",
            "block_endpoints",
            "max_header_bytes",
            "read_timeout",
            "response_headers",
            "use_cache",
            "write_timeout",
        ],
    ),
    ("telemetry", &TELEMETRY),
    // herald has no gRPC listener.
    ("tls", &["grpc"]),
    ("tls.https", &TLS),
    ("tls.defaults", &TLS),
    ("tls.internal_rpc", &TLS),
    (
        "ui_config",
        &[
            "dir",
            "metrics_provider",
            "metrics_provider_files",
            "metrics_provider_options_json",
            "metrics_proxy",
        ],
    ),
];

/// Settings that are accepted with any value, by section. They concern the service mesh,
/// alternative ways to produce the same results, or licensing.
const IGNORED_KEYS: [(&str, &[&str]); 3] = [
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
            "acl_enforce_version_8",
            "default_intention_policy",
            "enable_acl_replication",
            "experiments",
            "raft_prevote_disabled",
            "reporting",
            "rpc",
            "tls_prefer_server_cipher_suites",
            "use_streaming_backend",
            "xds",
        ],
    ),
    (
        "performance",
        &[
            "enable_xds_load_balancing",
            "grpc_keepalive_interval",
            "grpc_keepalive_timeout",
        ],
    ),
];

/// The ignored settings that get a warning, because an operator may expect an effect. All are
/// top-level.
const IGNORED_WITH_WARNING: [&str; 3] = [
    "acl_enforce_version_8",
    "experiments",
    "tls_prefer_server_cipher_suites",
];

/// The unsupported `telemetry` settings. They configure metrics sinks other than Prometheus, or
/// host names in metric names. A Prometheus scraper adds the host as a label itself.
const TELEMETRY: [&str; 22] = [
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
    "disable_compat_1.9",
    "disable_hostname",
    "disable_per_tenancy_usage_metrics",
    "dogstatsd_addr",
    "dogstatsd_tags",
    "enable_host_metrics",
    "retry_failed_connection",
    "statsd_address",
    "statsite_address",
];

const TLS: [&str; 1] = ["tls_cipher_suites"];

const TOP_LEVEL: [&str; 43] = [
    "advertise_addr_ipv4",
    "advertise_addr_ipv6",
    "advertise_addr_wan_ipv4",
    "advertise_addr_wan_ipv6",
    "advertise_reconnect_timeout",
    "auto_config",
    "auto_reload_config",
    "cache",
    "cloud",
    "config_entries",
    "connect",
    "disable_anonymous_signature",
    "disable_host_node_id",
    "disable_http_unprintable_char_filter",
    "disable_update_check",
    "discard_check_output",
    "discovery_max_stale",
    "enable_agent_tls_for_checks",
    "enable_central_service_config",
    "enable_debug",
    "enable_syslog",
    "license_path",
    "locality",
    "non_voting_server",
    "partition",
    "peering",
    "primary_gateways",
    "primary_gateways_interval",
    "protocol",
    "raft_boltdb",
    "raft_logstore",
    "raft_protocol",
    "raft_snapshot_interval",
    "read_replica",
    "segment",
    "segments",
    "server_name",
    "server_rejoin_age_max",
    "syslog_facility",
    "tagged_addresses",
    "tls_cipher_suites",
    "ui_dir",
    "unix_sockets",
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
    // The `disable_` settings in the tables above turn off features that herald lacks, so they may
    // be `true`. `disable_coordinates` is different: herald has network coordinates and cannot turn
    // them off, so only `false` is accepted.
    if let Some(mut field) = fields.remove("disable_coordinates")
        && field.non_empty().and_then(bool::from_field) == Some(true)
    {
        field.reject::<()>(UNSUPPORTED);
    }
}

/// Returns a warning for each top-level setting in `tree` that requests an effect but has none.
pub(super) fn ignored_warnings(tree: &Node) -> Vec<Problem> {
    let entries = tree.entries().iter().filter(|entry| {
        entry.has_key_in(&IGNORED_WITH_WARNING) && !is_no_op(&entry.key, &entry.node.value)
    });
    entries
        .map(|entry| Problem::at(entry.location.clone(), "has no effect").with_parent(&entry.key))
        .collect()
}
