//! Tests of settings and values that are written for Consul.

use serde_json::json;

use herald_document::keys::UNSUPPORTED;

use super::*;

/// Loads `settings`, which must be valid, and returns its only warning.
fn only_warning(settings: &serde_json::Value) -> String {
    let config = read(&settings.to_string()).unwrap();
    let [warning] = &config.warnings[..] else {
        panic!("{settings}: {:?}", config.warnings);
    };
    warning.clone()
}

#[test]
fn ignored_setting_that_asks_for_an_effect_gets_a_warning() {
    for (settings, key) in [
        (json!({"default_intention_policy": "allow"}), "default_intention_policy"),
        (json!({"disable_coordinates": true}), "disable_coordinates"),
        (json!({"disable_host_node_id": false}), "disable_host_node_id"),
        (json!({"raft_logstore": {"backend": "default"}}), "raft_logstore"),
        (json!({"telemetry": {"statsite_address": "a:1"}}), "telemetry.statsite_address"),
        (json!({"use_streaming_backend": true}), "use_streaming_backend"),
    ] {
        let warning = only_warning(&settings);
        assert!(warning.ends_with(&format!("c.json:1: {key}: has no effect")), "{warning}");
    }
}

#[test]
fn configuration_of_consuls_test_server_is_accepted() {
    let settings = json!({
        "bootstrap": true, "server": true, "segments": null, "disable_update_check": true,
        "performance": {"raft_multiplier": 1}, "addresses": {}, "raft_protocol": 3,
        "ports": {"dns": 1, "http": 2, "https": 3, "serf_lan": 4, "serf_wan": 5, "server": 6,
            "grpc": 7, "grpc_tls": 8, "proxy_min_port": 9, "proxy_max_port": 10},
        "acl": {"enabled": true, "tokens": {"master": "root"}}, "audit": {"enabled": true},
        "connect": {"enabled": true, "ca_config": {"cluster_id": "1"}},
        "peering": {"enabled": true}, "enable_debug": true, "skip_leave_on_interrupt": true,
        "locality": {"region": "r", "zone": "z"},
        "limits": {"http_max_conns_per_client": -1, "rpc_max_conns_per_client": -1},
    });
    let config = read(&settings.to_string()).unwrap();
    // The HTTPS port stays closed, because there is no certificate.
    assert!(config.http.listen_tls.is_empty());
    let per_client = config.http.max_connections_per_client;
    // -1 removes a per-client limit, which leaves only the total limit.
    assert_eq!(per_client.remote, config.http.max_connections);
    let rpc = config.rpc.as_ref().unwrap();
    assert_eq!(rpc.max_conns_per_client, rpc.max_connections);
    let warnings = config.warnings.join("\n");
    for key in ["ports.https", "audit.enabled"] {
        assert!(warnings.contains(&format!("{key}: has no effect without")), "{warnings}");
    }
}

#[test]
fn empty_file_has_no_settings() {
    let directory = TempDirectory::new();
    directory.write("a.json", r#"{"datacenter": "dc7"}"#);
    directory.write("b.json", "");
    directory.write("c.json", " \n");
    directory.write("d.hcl", "");
    let config = load(&[&directory.0], Vec::new()).unwrap();
    assert_eq!(config.identity.datacenter.as_str(), "dc7");
}

#[test]
fn acl_datacenter_enables_acls_unless_they_are_turned_off() {
    let config = read(r#"{"acl_datacenter": "dc1"}"#).unwrap();
    assert!(config.acl.enabled && config.leader.has_acls);
    assert_eq!(config.acl.primary_datacenter.unwrap().as_str(), "dc1");
    for text in
        [r#"{"acl_datacenter": ""}"#, r#"{"acl_datacenter": "dc1", "acl": {"enabled": false}}"#]
    {
        assert!(!read(text).unwrap().acl.enabled, "{text}");
    }
}

#[test]
fn value_out_of_range_is_adjusted_with_a_warning() {
    let text = r#"{"retry_interval": "1ms", "check_output_max_size": 2000000,
        "limits": {"rpc_handshake_timeout": "0s"}}"#;
    let config = read(text).unwrap();
    assert_eq!(config.gossip.lan.join.interval, Duration::from_millis(100));
    assert_eq!(config.local.limits.max_output_bytes, 1_048_576);
    assert_eq!(config.rpc.unwrap().handshake_timeout, Duration::from_secs(5));
    for (settings, expected) in [
        (json!({"reconnect_timeout": "1h"}), "herald uses 8h0m0s"),
        (json!({"limits": {"kv_max_value_size": 9_000_000}}), "herald uses 3145728"),
        (json!({"telemetry": {"prefix_filter": ["+a", "b"]}}), "item 2: is ignored"),
    ] {
        let warning = only_warning(&settings);
        assert!(warning.contains(expected), "{warning}");
    }
}

#[test]
fn tls_algorithms_that_herald_lacks_are_named() {
    let suites = "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256, TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305,\
                  TLS_RSA_WITH_AES_128_CBC_SHA";
    for (settings, expected) in [
        (json!({"tls_cipher_suites": suites}), "does not have TLS_RSA_WITH_AES_128_CBC_SHA"),
        (json!({"tls": {"https": {"tls_ecdh_curves": "X448,P-256"}}}), "does not have X448"),
        (json!({"tls_min_version": "tls10"}), "peers need at least that"),
    ] {
        let warning = only_warning(&settings);
        assert!(warning.ends_with(expected), "{warning}");
    }
    let settings = json!({"tls": {"https": {"tls_cipher_suites": suites}}});
    let tls = read(&settings.to_string()).unwrap().tls;
    assert!(tls.select(Protocol::Https).cipher_suites.is_some());
    assert!(tls.rpc().cipher_suites.is_none());
}

/// Returns the name under which a component declares the setting `key`.
fn declared_name(key: &str) -> &str {
    let mut legacy = herald_acl::LEGACY_KEYS.into_iter();
    if let Some((_, current)) = legacy.find(|(old, _)| *old == key) {
        return current;
    }
    match key {
        "ui_config.content_path" => "ui_content_path",
        "ui_config.dir" => "ui_dir",
        "ui_config.enabled" => "ui",
        _ if key.starts_with("tls.") => key.rsplit('.').next().unwrap(),
        _ => key,
    }
}

/// `consul_keys.txt` lists the settings of Consul 1.22, and a few of earlier and later releases. It
/// leaves out the definitions of services and checks.
#[test]
fn every_consul_setting_is_stored_refused_or_warned_about() {
    let descriptions = reference::descriptions();
    let declared: Vec<_> = descriptions.iter().flat_map(|key| key.names.split('|')).collect();
    for key in include_str!("consul_keys.txt").lines() {
        // Set the key to 0.5. Every setting that herald stores rejects that value, and no ignored
        // or unsupported setting takes it to mean "off".
        let settings = key.rsplit('.').fold(json!(0.5), |value, name| json!({name: value}));
        match read(&settings.to_string()) {
            Ok(config) => assert!(!config.warnings.is_empty(), "{key} is dropped silently"),
            Err(error) if error.to_string().contains(UNSUPPORTED) => {}
            // The value was rejected, so a component must declare the setting.
            Err(error) => {
                assert!(!error.to_string().contains("invalid config key"), "{error}");
                assert!(declared.contains(&declared_name(key)), "{key} is not stored");
            }
        }
    }
}
