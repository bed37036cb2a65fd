//! Tests of settings and values that are written for Consul.

use serde_json::json;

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
        (
            json!({"default_intention_policy": "allow"}),
            "default_intention_policy",
        ),
        (json!({"disable_coordinates": true}), "disable_coordinates"),
        (
            json!({"disable_host_node_id": false}),
            "disable_host_node_id",
        ),
        (
            json!({"raft_logstore": {"backend": "default"}}),
            "raft_logstore",
        ),
        (
            json!({"telemetry": {"statsite_address": "a:1"}}),
            "telemetry.statsite_address",
        ),
        (
            json!({"use_streaming_backend": true}),
            "use_streaming_backend",
        ),
    ] {
        let warning = only_warning(&settings);
        assert!(
            warning.ends_with(&format!("c.json:1: {key}: has no effect")),
            "{warning}"
        );
    }
}
