//! Tests of bootstrap, Raft and autopilot settings.

use herald_raft::CompactionConfig;
use herald_store::cluster::Autopilot;

use super::*;

/// Loads `text` as the file `c.json`, outside development mode.
fn server(text: &str) -> Result<Config, LoadError> {
    let directory = TempDirectory::new();
    let file = directory.write("c.json", text);
    let setting =
        |key, value: &str| Setting { flag: key, key, value: SettingValue::Text(value.to_owned()) };
    let data_dir = directory.0.join("data").display().to_string();
    let loaded = Config::load(&Flags {
        files: vec![file],
        settings: vec![
            setting("data_dir", &data_dir),
            setting("bind_addr", "127.0.0.1"),
            setting("node_name", "n1"),
        ],
        ..Flags::default()
    });
    loaded.map_err(|error| LoadError::new(error, &directory))
}

#[test]
fn bootstrap_expect_of_one_means_bootstrap() {
    for (keys, bootstrap, expect) in [
        ("", false, 0),
        (r#", "bootstrap": true"#, true, 0),
        (r#", "bootstrap_expect": 0"#, false, 0),
        (r#", "bootstrap": true, "bootstrap_expect": 0"#, true, 0),
        (r#", "bootstrap_expect": 1"#, true, 0),
        (r#", "bootstrap_expect": 2"#, false, 2),
        (r#", "bootstrap_expect": 5"#, false, 5),
    ] {
        let config = server(&format!("{{\"server\": true{keys}}}")).unwrap();
        let configured = (config.identity.bootstrap, config.identity.bootstrap_expect);
        assert_eq!(configured, (bootstrap, expect), "{keys}");
    }
}

#[test]
fn conflicting_bootstrap_settings_are_rejected() {
    for (text, expected) in [
        (
            r#"{"server": true, "bootstrap": true, "bootstrap_expect": 3}"#,
            "c.json:1: bootstrap_expect: 3 conflicts with bootstrap, which starts a cluster of one \
             server",
        ),
        (
            r#"{"bootstrap_expect": 3}"#,
            "c.json:1: bootstrap_expect: only a server can bootstrap a cluster: add -server",
        ),
        (
            r#"{"bootstrap": true}"#,
            "c.json:1: bootstrap: only a server can bootstrap a cluster: add -server",
        ),
    ] {
        assert_eq!(server(text).unwrap_err().to_string(), expected);
    }
    // Unlike the helper `server`, the helper `load_error` loads its text in development mode.
    assert_eq!(
        load_error(r#"{"bootstrap_expect": 3}"#),
        "c.json:1: bootstrap_expect: 3 conflicts with -dev, which always runs a single server"
    );
}

#[test]
fn raft_timers_default_to_consul_values() {
    let config = server(r#"{"server": true}"#).unwrap();
    assert_eq!(config.raft.multiplier, 5);
    assert_eq!(config.raft.hold_timeout, Duration::from_secs(7));
    assert_eq!(config.leave.drain, Duration::from_secs(5));
    let config = server(
        r#"{"server": true, "performance": {"raft_multiplier": 1, "leave_drain_time": "1s",
            "rpc_hold_timeout": "2s"}}"#,
    )
    .unwrap();
    assert_eq!(config.raft.multiplier, 1);
    assert_eq!(config.raft.hold_timeout, Duration::from_secs(2));
    assert_eq!(config.leave.drain, Duration::from_secs(1));
}

#[test]
fn autopilot_defaults_to_consul_values() {
    let rules = |keys: &str| {
        let text = format!(r#"{{"server": true, "autopilot": {{{keys}}}}}"#);
        server(&text).unwrap().api.autopilot
    };
    let defaults = Autopilot::default();
    assert_eq!(defaults.stabilization_time, Duration::from_secs(10));
    assert_eq!(rules(""), defaults);
    assert_eq!(rules(r#""min_quorum": 0"#), defaults);

    let configured = r#""cleanup_dead_servers": false, "min_quorum": 5,
        "server_stabilization_time": "1m", "max_trailing_logs": 7, "last_contact_threshold": "1s""#;
    let expected = Autopilot {
        stabilization_time: Duration::from_secs(60),
        cleanup_dead_servers: false,
        min_quorum: 5,
        max_trailing_logs: 7,
        last_contact_threshold: Duration::from_secs(1),
        ..Autopilot::default()
    };
    assert_eq!(rules(configured), expected);

    let harmless = r#""min_quorum": 2, "max_trailing_logs": 0, "redundancy_zone_tag": "zone",
        "disable_upgrade_migration": true, "upgrade_version_tag": "build""#;
    let settings = rules(harmless);
    assert_eq!(settings.min_quorum, 2);
    // `min_quorum` is stored as given, but at least three voters always remain.
    assert_eq!(settings.min_voters(), 3);
    // A `max_trailing_logs` of 0 selects the default.
    assert_eq!(settings.max_lag(), 250);
}

#[test]
fn compaction_settings_are_applied() {
    let compaction = |text: &str| server(text).unwrap().raft.compaction;
    let defaults = CompactionConfig::default();
    assert_eq!(compaction(r#"{"server": true}"#), defaults);

    let configured =
        r#"{"server": true, "raft_snapshot_threshold": 500, "raft_trailing_logs": 100}"#;
    let expected = CompactionConfig { snapshot_threshold: 500, trailing_logs: 100 };
    assert_eq!(compaction(configured), expected);

    // 0 selects the default.
    let zero = r#"{"server": true, "raft_snapshot_threshold": 0, "raft_trailing_logs": 0}"#;
    assert_eq!(compaction(zero), defaults);

    for (key, value) in [("raft_snapshot_threshold", 16_777_217), ("raft_trailing_logs", -1)] {
        let error = load_error(&format!(r#"{{"{key}": {value}}}"#));
        let expected_parts = [key, &value.to_string(), "from 0 to 16777216"];
        assert!(expected_parts.iter().all(|text| error.contains(text)), "{error}");
    }
}

#[test]
fn raft_log_is_in_data_dir_except_in_dev_mode() {
    let config = server(r#"{"server": true}"#).unwrap();
    let directory = config.raft.directory.unwrap();
    assert!(directory.ends_with("data/raft"), "{directory:?}");
    // Unlike the helper `server`, the helper `read` loads its text in development mode.
    let config = read(r#"{"data_dir": "/nowhere"}"#).unwrap();
    assert_eq!(config.raft.directory, None);
}
