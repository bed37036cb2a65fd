//! Tests of gossip settings and flags. The helpers `read` and `load` use development mode, in which
//! the agent is a server by default. `read` and `load_error` load their text as a file named
//! `c.json`.

use super::*;

/// The 16-byte key `0123456789abcdef`, in base64.
const KEY: &str = "MDEyMzQ1Njc4OWFiY2RlZg==";

#[test]
fn a_server_is_in_both_pools_and_a_client_agent_in_one() {
    let server = read(r#"{"bind_addr": "0.0.0.0", "advertise_addr": "10.1.2.3"}"#).unwrap();
    let lan = &server.gossip.lan;
    let wan = server.gossip.wan.unwrap();
    assert_eq!(lan.bind.to_string(), "0.0.0.0:8301");
    assert_eq!(lan.advertise.to_string(), "10.1.2.3:8301");
    assert_eq!(wan.bind.to_string(), "0.0.0.0:8302");
    assert_eq!(wan.advertise.to_string(), "10.1.2.3:8302");
    assert_eq!((&lan.keyring_file, &lan.snapshot), (&None, &None));
    assert_eq!(server.gossip.encrypt, None);
    assert!(server.gossip.verify_incoming && server.gossip.verify_outgoing);
    assert!(!server.gossip.rejoin_after_leave);

    let client = read(r#"{"server": false}"#).unwrap();
    assert!(client.gossip.wan.is_none());

    let off = read(r#"{"ports": {"serf_wan": -1}}"#).unwrap();
    assert!(off.gossip.wan.is_none() && off.identity.serf_wan.is_none());
}

#[test]
fn addresses_of_each_family_become_tagged_addresses() {
    let text = r#"{"advertise_addr_ipv6": "fd00::1", "advertise_addr_wan_ipv4": "192.0.2.1"}"#;
    let node = read(text).unwrap().local.node;
    let tagged: Vec<_> =
        node.tagged_addresses.iter().map(|(label, ip)| format!("{label}={ip}")).collect();
    assert_eq!(
        tagged.join(" "),
        "lan=127.0.0.1 lan_ipv4=127.0.0.1 lan_ipv6=fd00::1 wan=127.0.0.1 wan_ipv4=192.0.2.1"
    );
    let error = load_error(r#"{"advertise_addr_ipv4": "fd00::1"}"#);
    assert!(error.ends_with("fd00::1 is not a single IPv4 address"), "{error}");
}

#[test]
fn advertised_address_that_nothing_listens_on_gets_a_warning() {
    for (bind, advertised, warning_count) in [
        ("0.0.0.0", "fd00::1", 0),
        // NAT may forward this advertised address to the bind address.
        ("198.51.100.1", "203.0.113.1", 0),
        // NAT does not forward to another family, to loopback or from loopback.
        ("198.51.100.1", "fd00::1", 1),
        ("127.0.0.1", "203.0.113.1", 1),
        ("198.51.100.1", "127.0.0.1", 1),
    ] {
        let text = format!(r#"{{"bind_addr": "{bind}", "advertise_addr": "{advertised}"}}"#);
        let warnings = read(&text).unwrap().warnings;
        let found = warnings.iter().filter(|warning| warning.contains("listens only on"));
        assert_eq!(found.count(), warning_count, "{text}");
    }
}

#[test]
fn every_gossip_setting_reaches_its_pool() {
    let config = read(&format!(
        r#"{{
        "advertise_addr": "10.0.0.1", "advertise_addr_wan": "192.0.2.1", "bind_addr": "10.0.0.1",
        "serf_lan": "10.0.0.2", "serf_wan": "[fd00::3]", "data_dir": "/nowhere/data",
        "ports": {{"serf_lan": 0, "serf_wan": 9302}}, "encrypt": "{KEY}",
        "encrypt_verify_incoming": false, "encrypt_verify_outgoing": false,
        "serf_lan_allowed_cidrs": ["10.1.2.3/8"], "serf_wan_allowed_cidrs": ["fd00::/8", "::/0"],
        "gossip_lan": {{"gossip_interval": "20ms", "gossip_nodes": 5, "probe_interval": "30ms",
            "probe_timeout": "10ms", "retransmit_mult": 6, "suspicion_mult": 7}},
        "gossip_wan": {{"gossip_interval": "2s"}},
        "reconnect_timeout": "8h", "reconnect_timeout_wan": "9h", "rejoin_after_leave": true,
        "start_join": ["a:1"], "start_join_wan": ["b"], "retry_join": ["[::1]:2", "10.0.0.9"],
        "retry_join_wan": ["c"], "retry_interval": "5s", "retry_interval_wan": "6s",
        "retry_max": 7, "retry_max_wan": 8
    }}"#
    ))
    .unwrap();

    let gossip = config.gossip;
    let lan = gossip.lan;
    let wan = gossip.wan.unwrap();
    assert_eq!(lan.bind.to_string(), "10.0.0.2:0");
    assert_eq!(lan.advertise.to_string(), "10.0.0.1:0");
    assert_eq!(wan.bind.to_string(), "[fd00::3]:9302");
    assert_eq!(wan.advertise.to_string(), "192.0.2.1:9302");
    assert_eq!(gossip.encrypt.unwrap().as_bytes(), b"0123456789abcdef");
    assert!(!gossip.verify_incoming && !gossip.verify_outgoing && gossip.rejoin_after_leave);

    let shown = |networks: &[herald_types::Network]| {
        networks
            .iter()
            .map(|network| format!("{}/{}", network.address, network.prefix))
            .collect::<Vec<_>>()
    };
    assert_eq!(shown(&lan.allowed), ["10.0.0.0/8"]);
    assert_eq!(shown(&wan.allowed), ["fd00::/8", "::/0"]);

    assert_eq!(lan.swim.gossip_interval, Duration::from_millis(20));
    assert_eq!(lan.swim.probe_interval, Duration::from_millis(30));
    assert_eq!(lan.swim.probe_timeout, Duration::from_millis(10));
    assert_eq!(lan.swim.gossip_nodes, 5);
    assert_eq!(lan.swim.retransmit_multiplier, 6);
    assert_eq!(lan.swim.suspicion_multiplier, 7);
    assert_eq!(wan.swim.gossip_interval, Duration::from_secs(2));
    let hours = |hours: u64| Duration::from_secs(3_600 * hours);
    assert_eq!(lan.serf.reconnect_timeout, hours(8));
    assert_eq!(wan.serf.reconnect_timeout, hours(9));

    let path = |path: &Option<PathBuf>| path.as_ref().unwrap().display().to_string();
    assert_eq!(path(&lan.keyring_file), "/nowhere/data/serf/local.keyring");
    assert_eq!(path(&lan.snapshot), "/nowhere/data/serf/local.snapshot");
    assert_eq!(path(&wan.keyring_file), "/nowhere/data/serf/remote.keyring");
    assert_eq!(path(&wan.snapshot), "/nowhere/data/serf/remote.snapshot");

    let expected = |start: &[&str], retry: &[&str], interval_seconds, max_attempts| Join {
        start: start.iter().map(|target| (*target).to_owned()).collect(),
        retry: retry.iter().map(|target| (*target).to_owned()).collect(),
        interval: Duration::from_secs(interval_seconds),
        max_attempts,
    };
    assert_eq!(lan.join, expected(&["a:1"], &["[::1]:2", "10.0.0.9"], 5, 7));
    assert_eq!(wan.join, expected(&["b"], &["c"], 6, 8));
}

#[test]
fn gossip_timing_defaults_match_consul() {
    let milliseconds = Duration::from_millis;
    let development = load(&[], Vec::new()).unwrap().gossip;
    for swim in [development.lan.swim, development.wan.unwrap().swim] {
        assert_eq!(swim.gossip_interval, milliseconds(100));
        assert_eq!(swim.probe_interval, milliseconds(100));
        assert_eq!(swim.probe_timeout, milliseconds(100));
        assert_eq!(swim.suspicion_multiplier, 3);
    }

    // Outside development mode, the pools have their ordinary timing.
    let text = |value: &str| SettingValue::Text(value.to_owned());
    let config = Config::load(&Flags {
        settings: vec![
            flag("bind", "bind_addr", text("127.0.0.1")),
            flag("data-dir", "data_dir", text("/nowhere")),
            flag("server", "server", SettingValue::Boolean(true)),
        ],
        ..Flags::default()
    });
    let gossip = config.unwrap().gossip;
    assert_eq!(gossip.lan.swim, herald_gossip::swim::SwimConfig::lan());
    assert_eq!(gossip.wan.unwrap().swim, herald_gossip::swim::SwimConfig::wan());
    let join = gossip.lan.join;
    assert_eq!((join.interval, join.max_attempts), (milliseconds(30_000), 0));
}

/// Takes pairs of an invalid setting and its error message, and asserts that a file with that
/// setting fails with that message.
#[track_caller]
fn assert_errors(cases: &[(&str, &str)]) {
    for (keys, expected) in cases {
        let text = format!("{{\n{keys}}}");
        assert_eq!(load_error(&text), format!("c.json:2: {expected}"));
    }
}

#[test]
fn invalid_gossip_keys_and_join_addresses_are_rejected_with_location() {
    assert_errors(&[
        (r#""encrypt": "c2hvcnQ=""#, "encrypt: key has 5 bytes, it must have 16, 24 or 32"),
        (r#""encrypt": "x y""#, "encrypt: key is not base64 text"),
        (r#""encrypt": 7"#, "encrypt: expected a base64-encoded key as a string, found 7"),
        (
            r#""retry_join": ["a", "provider=aws secret_access_key=x="]"#,
            "retry_join.item 2: argument 3 is not of the form key=value: write a value that has a \
             space or '=' in double quotes",
        ),
        (
            r#""retry_join": ["a b"]"#,
            "retry_join.item 1: \"a b\" is not a valid join address: expected a name or address with an \
             optional port",
        ),
        (
            r#""start_join": ["a:70000"]"#,
            "start_join.item 1: \"a:70000\" is not a valid join address: its port is not a number from 1 to \
             65535",
        ),
        (r#""retry_join": "a""#, "retry_join: expected a list, found string \"a\""),
    ]);
}

#[test]
fn out_of_range_gossip_settings_are_rejected_with_location() {
    assert_errors(&[
        (r#""retry_max": -1"#, "retry_max: expected a whole number from 0 to 4294967295, found -1"),
        (
            r#""serf_lan_allowed_cidrs": ["10.0.0.0/33"]"#,
            "serf_lan_allowed_cidrs.item 1: \"10.0.0.0/33\" is not a network such as \
             \"10.0.0.0/8\"",
        ),
        (
            r#""serf_wan_allowed_cidrs": ["10.0.0.1"]"#,
            "serf_wan_allowed_cidrs.item 1: \"10.0.0.1\" is not a network such as \"10.0.0.0/8\"",
        ),
        (r#""serf_lan": "x""#, "serf_lan: \"x\" is not an IP address"),
        (
            r#""ports": {"serf_lan": -1}"#,
            "ports.serf_lan: expected a whole number from 0 to 65535, found -1",
        ),
        (
            r#""gossip_lan": {"gossip_interval": "9ms"}"#,
            "gossip_lan.gossip_interval: duration of 9ms, it must be from 10ms to 1h0m0s",
        ),
        (
            r#""gossip_wan": {"gossip_nodes": 0}"#,
            "gossip_wan.gossip_nodes: expected a whole number from 1 to 1000, found 0",
        ),
        (r#""segment": "a""#, "segment: is not supported yet"),
    ]);
    let error = load_error(r#"{"advertise_addr_wan": "::"}"#);
    assert_eq!(error, "advertise_addr_wan :: is a wildcard address: specify a single address");
}

#[test]
fn repeated_flags_extend_a_list_from_a_file() {
    let directory = TempDirectory::new();
    let file = directory.write("c.json", r#"{"retry_join": ["a"], "retry_max": 3}"#);
    let item = |target: &str| {
        let value = SettingValue::Item(target.to_owned());
        flag("retry-join", "retry_join", value)
    };
    let config = load(&[&file], vec![item("b"), item("c:1")]).unwrap();
    assert_eq!(config.gossip.lan.join.retry, ["a", "b", "c:1"]);
    assert_eq!(config.gossip.lan.join.max_attempts, 3);
    let error = load(&[&file], vec![item("b"), item("provider=x provider=y")]).unwrap_err();
    assert_eq!(
        error.to_string(),
        "flag -retry-join: retry_join.item 3: argument 2 repeats an earlier key"
    );
}

#[test]
fn provider_is_shown_without_its_arguments() {
    let entry = "secret_access_key=hunter2 access_key_id=a provider=aws tag_key=k addr_type=v9";
    let config = read(&format!(r#"{{"retry_join_wan": ["{entry}"]}}"#)).unwrap();
    let shown = config.to_debug_json();
    assert_eq!(shown["RetryJoinWAN"], serde_json::json!(["provider=aws"]));
    assert!(!format!("{shown} {:?}", config.warnings).contains("hunter2"));
    assert!(config.warnings[0].starts_with("Joining through provider=aws: addr_type is not"));
}

#[test]
fn node_id_is_loaded_from_data_dir() {
    let directory = TempDirectory::new();
    let text = format!(r#"{{"data_dir": "{}"}}"#, directory.0.display());
    let id = |text: &str| read(text).unwrap().identity.node_id.to_string();
    // Loading does not save the generated ID, so each load generates a different one.
    assert_ne!(id(&text), id(&text));

    let saved = "11111111-2222-3333-4444-555555555555";
    let file = directory.write("node-id", &format!("{saved}\n"));
    assert_eq!(id(&text), saved);

    let explicit = "99999999-2222-3333-4444-555555555555";
    let with_explicit_id = text.replace('{', &format!("{{\"node_id\": \"{explicit}\", "));
    assert_eq!(id(&with_explicit_id), explicit);

    // A corrupt file is an error.
    directory.write("node-id", "x");
    let error = load_error(&text);
    let expected_prefix = format!("{}: node id \"x\" is not a UUID", file.display());
    assert!(error.starts_with(&expected_prefix), "{error}");
}

#[test]
fn node_id_persists_across_restarts() {
    let directory = TempDirectory::new();
    let data = directory.0.join("a/b");
    let text = format!(r#"{{"data_dir": "{}"}}"#, data.display());
    let first = read(&text).unwrap().identity;
    first.persist_node_id().unwrap();
    assert_eq!(read(&text).unwrap().identity.node_id, first.node_id);

    // An explicit ID replaces the saved one.
    let mut second = read(&text).unwrap().identity;
    second.node_id = NodeId::random();
    second.persist_node_id().unwrap();
    assert_eq!(read(&text).unwrap().identity.node_id, second.node_id);

    // Saving fails if `data_dir` is a regular file.
    second.data_dir = Some(directory.write("c.json", ""));
    let error = second.persist_node_id().unwrap_err().to_string();
    assert!(error.starts_with("cannot save the node id in "), "{error}");

    // Without a `data_dir` there is nothing to save.
    second.data_dir = None;
    second.persist_node_id().unwrap();
}

#[test]
fn debug_output_hides_gossip_key() {
    let config = read(&format!(r#"{{"encrypt": "{KEY}"}}"#)).unwrap();
    let shown = format!("{config:?}");
    // `48, 49, 50` is how `Debug` would print the first bytes of the key.
    assert!(!shown.contains(KEY) && !shown.contains("48, 49, 50"), "{shown}");
}

#[test]
fn only_a_client_agent_with_a_server_to_join_can_disable_gossip() {
    let client = read(r#"{"server": false, "gossip": false, "retry_join": ["s1"]}"#).unwrap();
    assert!(client.local.node.lacks_gossip());
    assert!(!read(r#"{"server": false}"#).unwrap().local.node.lacks_gossip());

    for (text, reason) in [
        (r#"{"gossip": false, "retry_join": ["s1"]}"#, "cannot be disabled on a server"),
        (r#"{"server": false, "gossip": false}"#, "needs the address of a server"),
        (r#"{"node_meta": {"herald-no-gossip": "1"}}"#, "is reserved"),
    ] {
        let error = load_error(text);
        assert!(error.contains(reason), "{error}");
    }
}
