//! Tests of whole configurations: files, flags and their errors.
//!
//! This file is long because each expected error message is listed next to the input that causes
//! it.

use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use herald_types::NodeId;

use super::*;

/// A temporary directory that is removed on drop.
struct TempDirectory(PathBuf);

impl TempDirectory {
    fn new() -> Self {
        static NUMBER: AtomicU32 = AtomicU32::new(0);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let name = format!("herald-config-{}-{number}", std::process::id());
        let path = std::env::temp_dir().join(name);
        fs::create_dir(&path).unwrap();
        Self(path)
    }

    fn write(&self, name: &str, text: &str) -> PathBuf {
        let path = self.0.join(name);
        fs::write(&path, text).unwrap();
        path
    }
}

impl Drop for TempDirectory {
    fn drop(&mut self) {
        drop(fs::remove_dir_all(&self.0));
    }
}

/// Loads `files` in development mode, in which the agent is a server by default. `settings` stand
/// for command-line flags.
fn load(files: &[&Path], settings: Vec<Setting>) -> Result<Config, ConfigError> {
    Config::load(&Flags {
        development: true,
        files: files.iter().map(|path| (*path).to_owned()).collect(),
        settings,
        ..Flags::default()
    })
}

/// An error in a file of a temporary directory. Its message omits the directory, because that name
/// differs from run to run.
#[derive(Debug, thiserror::Error)]
#[error("{}", .error.to_string().replace(.prefix.as_str(), ""))]
struct LoadError {
    error: Box<ConfigError>,
    /// The directory's path, with a trailing slash.
    prefix: String,
}

impl LoadError {
    fn new(error: ConfigError, directory: &TempDirectory) -> Self {
        Self { error: Box::new(error), prefix: format!("{}/", directory.0.display()) }
    }
}

/// Loads `text` as the file `c.json` in development mode.
fn read(text: &str) -> Result<Config, LoadError> {
    let directory = TempDirectory::new();
    let file = directory.write("c.json", text);
    load(&[&file], Vec::new()).map_err(|error| LoadError::new(error, &directory))
}

/// Loads `text` like `read`, and returns the error that it must cause.
fn load_error(text: &str) -> String {
    read(text).unwrap_err().to_string()
}

/// Builds the setting that results when the command-line flag `flag` sets `key` to `value`.
fn flag(flag: &'static str, key: &'static str, value: SettingValue) -> Setting {
    Setting { flag, key, value }
}

#[test]
fn callers_are_counted_by_default_unless_the_kernel_answers() {
    let counts = |keys| read(&format!(r#"{{"dns_config": {{{keys}}}}}"#)).unwrap().counts_callers();
    assert!(counts(""));
    assert!(!counts(r#""kernel_interfaces": ["lo"]"#));
    assert!(counts(r#""kernel_interfaces": ["lo"], "callers": {"enabled": true}"#));
}

#[test]
fn dev_mode_is_one_server_on_loopback() {
    let config = load(&[], Vec::new()).unwrap();
    assert!(config.identity.development && config.identity.server && config.http.ui);
    assert_eq!(config.identity.datacenter.as_str(), "dc1");
    assert_eq!(config.http.listen, ["127.0.0.1:8500".parse().unwrap()]);
    assert_eq!(config.identity.server_address.to_string(), "127.0.0.1:8300");
    assert_eq!(config.log.level, Level::Debug);
    let dns = config.dns.unwrap();
    assert_eq!((dns.port, dns.addresses), (8600, vec![[127, 0, 0, 1].into()]));
    assert!(!config.leave.on_terminate && !config.leave.on_interrupt);
}

#[test]
fn data_dir_is_required_outside_dev_mode() {
    let error = Config::load(&Flags::default()).unwrap_err();
    assert_eq!(error.to_string(), "data_dir cannot be empty");

    let bind = flag("bind", "bind_addr", SettingValue::Text("127.0.0.1".into()));
    let data = flag("data-dir", "data_dir", SettingValue::Text("/d".into()));
    let config = Config::load(&Flags { settings: vec![bind, data], ..Flags::default() }).unwrap();
    assert!(!config.identity.server && !config.identity.development && !config.http.ui);
    assert!(config.leave.on_terminate && config.leave.on_interrupt);
    assert_eq!(config.log.level, Level::Info);
}

#[test]
fn every_setting_reaches_its_component() {
    let config = read(
        r#"{
        "addresses": {"dns": "127.0.0.2 ::1", "http": "127.0.0.3"},
        "advertise_addr": "10.1.2.3", "alt_domain": "alt.", "bind_addr": "0.0.0.0",
        "check_allowed_networks": ["169.254.7.0/24"], "check_output_max_size": 512,
        "check_update_interval": "7m", "client_addr": "127.0.0.4",
        "datacenter": "DC2", "default_query_time": "30s", "max_query_time": "60s",
        "dns_config": {
            "a_record_limit": 9, "allow_stale": false, "disable_compression": true,
            "enable_additional_node_meta_txt": false, "enable_truncate": true, "max_stale": "5s",
            "node_ttl": "11s", "only_passing": true, "queueing_deadline": "50ms",
            "reverse_zones": ["10.in-addr.arpa"], "service_ttl": {"*": "5s", "Web*": "23s"},
            "soa": {"expire": 4, "min_ttl": 3, "refresh": 2, "retry": 1},
            "max_tcp_conns": 17, "udp_answer_limit": 5, "max_udp_size": 4096,
            "workers": 2
        },
        "domain": "Example.", "enable_local_script_checks": true, "enable_script_checks": true,
        "leave_on_terminate": true, "skip_leave_on_interrupt": false,
        "limits": {"catalog_max_bytes": 1000000, "http_max_conns_per_client": 21},
        "log_json": true, "log_level": "warn",
        "node_id": "11111111-2222-3333-4444-555555555555", "node_meta": {"rack": "7"},
        "node_name": "n1", "pid_file": "/p",
        "ports": {"dns": 8601, "http": -1, "serf_lan": 8311, "serf_wan": -1, "server": 8310},
        "server": false, "ui": false, "zones_dir": "/z"
    }"#,
    )
    .unwrap();

    let identity = &config.identity;
    assert_eq!(identity.node.as_str(), "n1");
    assert_eq!(identity.node_id.to_string(), "11111111-2222-3333-4444-555555555555");
    assert_eq!(identity.datacenter.as_str(), "dc2");
    assert_eq!(identity.meta.get("rack"), Some("7"));
    assert_eq!(identity.server_address.to_string(), "10.1.2.3:8310");
    assert_eq!((identity.serf_lan.port(), identity.serf_wan), (8311, None));
    assert!(!identity.server && !config.http.ui && config.http.listen.is_empty());
    assert!(config.leave.on_terminate && config.leave.on_interrupt);
    assert!(config.log.json && config.log.level == Level::Warn);
    assert_eq!(config.pid_file.as_deref(), Some(Path::new("/p")));
    assert_eq!(config.zones_dir.as_deref(), Some(Path::new("/z")));
    assert_eq!(config.api.default_query_time, Duration::from_secs(30));
    assert_eq!(config.api.max_query_time, Duration::from_secs(60));
    assert_eq!(config.local.limits.max_output_bytes, 512);
    assert_eq!(config.local.limits.check_update_interval, Duration::from_secs(420));
    let limits = &config.local.limits;
    assert!(limits.enable_local_script_checks && limits.enable_script_checks);
    assert_eq!(limits.check_allowed_networks, ["169.254.7.0/24".parse().unwrap()]);
    assert_eq!(config.http.max_connections_per_client.loopback, 21);
    assert_eq!(config.max_catalog_bytes, 1_000_000);

    let dns = config.dns.unwrap();
    assert_eq!(dns.addresses, ["127.0.0.2", "::1"].map(|ip| ip.parse::<IpAddr>().unwrap()));
    assert_eq!((dns.port, dns.workers.map(usize::from)), (8601, Some(2)));
    assert_eq!(dns.queue_deadline, Duration::from_millis(50));
    assert_eq!(dns.tcp.max_connections, 17);
}

#[test]
fn dns_config_reaches_dns_options() {
    let options = read(
        r#"{"domain": "Example.", "alt_domain": "alt", "dns_config": {
            "a_record_limit": 9, "allow_stale": false, "disable_compression": true,
            "enable_additional_node_meta_txt": false, "enable_truncate": true, "max_stale": "5s",
            "node_ttl": "11s", "only_passing": true, "reverse_zones": ["10.in-addr.arpa"],
            "service_ttl": {"*": "5s", "Web*": "23s"},
            "soa": {"expire": 4, "min_ttl": 3, "refresh": 2, "retry": 1},
            "udp_answer_limit": 5, "max_udp_size": 4096
        }}"#,
    )
    .unwrap()
    .dns_options;
    assert_eq!((options.domain.as_str(), options.alt_domain.as_deref()), ("example", Some("alt")));
    assert_eq!((options.a_record_limit, options.udp_answer_limit), (9, 5));
    assert!(!options.allow_stale && options.disable_compression && options.enable_truncate);
    assert!(!options.enable_additional_node_meta_txt && options.only_passing);
    assert_eq!(options.max_stale, Duration::from_secs(5));
    assert_eq!(options.node_ttl, Duration::from_secs(11));
    assert_eq!(options.reverse_zones, ["10.in-addr.arpa"]);
    assert_eq!(options.service_ttl["Web*"], Duration::from_secs(23));
    assert_eq!(options.soa.expire, Some(Duration::from_secs(4)));
    assert_eq!(options.soa.min_ttl, Duration::from_secs(3));
    assert_eq!(options.soa.refresh, Some(Duration::from_secs(2)));
    assert_eq!(options.soa.retry, Some(Duration::from_secs(1)));
    assert_eq!(options.max_udp_size, Some(4096));
}

#[test]
fn domains_that_shadow_arpa_or_each_other_are_rejected() {
    let arpa_error = |key: &str, domain: &str| {
        format!(
            "{key}: domain {domain:?} is in the arpa zone, which is reserved for reverse lookups"
        )
    };
    let duplicate_error =
        |domain: &str| format!("alt_domain: domain {domain:?} is the same as the domain setting");
    for (keys, expected) in [
        (r#"{"domain": "arpa"}"#, arpa_error("domain", "arpa")),
        (r#"{"alt_domain": "10.In-Addr.ARPA."}"#, arpa_error("alt_domain", "10.in-addr.arpa")),
        (r#"{"alt_domain": "Consul."}"#, duplicate_error("consul")),
        (r#"{"domain": "a.example", "alt_domain": "A.Example."}"#, duplicate_error("a.example")),
        (
            r#"{"domain": "x.arpa", "alt_domain": "x.arpa"}"#,
            [
                arpa_error("domain", "x.arpa"),
                arpa_error("alt_domain", "x.arpa"),
                duplicate_error("x.arpa"),
            ]
            .join("\n"),
        ),
    ] {
        assert_eq!(load_error(keys), expected);
    }
    for keys in [
        r#"{"domain": "notarpa", "alt_domain": "arpa.example"}"#,
        r#"{"alt_domain": "sub.consul"}"#,
        r#"{"alt_domain": ""}"#,
    ] {
        read(keys).unwrap();
    }
}

#[test]
fn unknown_key_error_has_location_and_suggestion() {
    assert_eq!(
        load_error("{\n  \"serevr\": true\n}"),
        "c.json:2: invalid config key serevr, did you mean server?"
    );
    assert_eq!(
        load_error("{\"dns_config\": {\n\n\"node_tll\": \"1s\"}}"),
        "c.json:3: invalid config key dns_config.node_tll, did you mean node_ttl?"
    );
    assert_eq!(load_error(r#"{"bogus_key": 1}"#), "c.json:1: invalid config key bogus_key");
}

#[test]
fn error_for_wrong_type_states_key_expected_type_and_value() {
    for (text, message) in [
        (
            r#"{"dns_config": {"node_ttl": 5}}"#,
            "c.json:1: dns_config.node_ttl: expected a duration such as \"10s\", found 5",
        ),
        (
            "{\"check_allowed_networks\":\n[\"169.254.7.1\"]}",
            "c.json:2: check_allowed_networks.item 1: \"169.254.7.1\" is not a network such as \
             \"10.0.0.0/8\"",
        ),
        (r#"{"server": "yes"}"#, "c.json:1: server: expected a boolean, found string \"yes\""),
        (
            "{\"ports\":\n{\"dns\": \"53\"}}",
            "c.json:2: ports.dns: expected a whole number from -1 to 65535, found string \"53\"",
        ),
        (
            r#"{"dns_config": {"reverse_zones": "10.in-addr.arpa"}}"#,
            "c.json:1: dns_config.reverse_zones: expected a list, found string \
             \"10.in-addr.arpa\"",
        ),
        (r#"{"dns_config": 1}"#, "c.json:1: dns_config: expected an object, found 1"),
        (
            r#"{"node_name": ["n", "m"]}"#,
            "c.json:1: node_name: expected a node name as a string, found a list",
        ),
    ] {
        assert_eq!(load_error(text), message);
    }
}

#[test]
fn error_for_invalid_value_states_what_is_allowed() {
    for (text, parts) in [
        (r#"{"ports": {"dns": 65536}}"#, ["ports.dns", "65536", "65535"]),
        (r#"{"ports": {"http": -2}}"#, ["ports.http", "-2", "-1"]),
        (r#"{"dns_config": {"max_udp_size": 511}}"#, ["max_udp_size", "511", "512"]),
        (r#"{"dns_config": {"udp_answer_limit": 0}}"#, ["udp_answer_limit", "found 0", "from 1"]),
        (
            r#"{"dns_config": {"node_ttl": "2147483648s"}}"#,
            ["node_ttl", "2147483648 s", "2147483647 s"],
        ),
        (r#"{"max_query_time": "20"}"#, ["max_query_time", "\"20\"", "missing unit"]),
        (r#"{"max_query_time": "-5s"}"#, ["max_query_time", "\"-5s\"", "negative"]),
        (r#"{"bootstrap_expect": -1}"#, ["bootstrap_expect", "found -1", "from 0"]),
        (
            r#"{"performance": {"raft_multiplier": 11}}"#,
            ["performance.raft_multiplier", "11", "10"],
        ),
        (
            r#"{"performance": {"raft_multiplier": 0}}"#,
            ["performance.raft_multiplier", "found 0", "from 1"],
        ),
        (r#"{"datacenter": "d c"}"#, ["datacenter", "\"d c\"", "letters"]),
        (r#"{"log_level": "loud"}"#, ["log_level", "\"loud\"", "debug"]),
        (r#"{"bind_addr": "host"}"#, ["bind_addr", "\"host\"", "IP address"]),
        (r#"{"bind_addr": "{{ GetNothing }}"}"#, ["bind_addr", "GetNothing", "not supported here"]),
        (r#"{"node_id": "x"}"#, ["node_id", "\"x\"", "UUID"]),
        (r#"{"node_meta": {"consul-x": "1"}}"#, ["node_meta", "consul-x", "reserved"]),
    ] {
        let error = load_error(text);
        let has_all_parts = parts.iter().all(|part| error.contains(part));
        assert!(has_all_parts && error.starts_with("c.json:1: "), "{error}");
    }
}

#[test]
fn duplicate_key_uses_last_value_and_warns() {
    let config = read(
        "{\"ui\": true,\n \"node_meta\": {\"a\": \"1\",\n \"a\": \"2\"},\n \"ui\": false,
        \"services\": [{\"name\": \"x\", \"name\": \"y\"}]}",
    )
    .unwrap();
    assert!(!config.http.ui);
    assert_eq!(config.identity.meta.get("a"), Some("2"));
    let without_directory: Vec<_> =
        config.warnings.iter().map(|warning| warning.rsplit('/').next().unwrap()).collect();
    assert_eq!(
        without_directory,
        [
            "c.json:3: node_meta.a: is given twice, first in line 2: the last value is used",
            "c.json:4: ui: is given twice, first in line 1: the last value is used",
            "c.json:5: services.item 1.name: is given twice, first in line 5: the last value is used",
        ]
    );

    // Two different spellings of one key in the same object are an error, as they are in Consul.
    assert_eq!(
        load_error("{\"ui\": true,\n \"UI\": false}"),
        "c.json:2: UI: is given twice, first as \"ui\""
    );
}

#[test]
fn single_element_list_is_unwrapped() {
    let config = read(
        r#"{"ports": [{"dns": [8601]}], "datacenter": ["dc2"], "ui": [false],
            "node_meta": [{"rack": "7"}], "dns_config": [{"soa": [{"retry": 9}]}],
            "services": [{"name": "web", "weights": [{"passing": 3}],
                "tagged_addresses": {"wan": [{"address": "192.0.2.1"}]},
                "check": [{"http": "http://h/", "interval": "5s", "header": [{"X": ["1"]}]}]}]}"#,
    )
    .unwrap();
    assert_eq!(config.dns.unwrap().port, 8601);
    assert_eq!(config.identity.datacenter.as_str(), "dc2");
    assert_eq!(config.identity.meta.get("rack"), Some("7"));
    assert_eq!(config.dns_options.soa.retry, Some(Duration::from_secs(9)));
    let service = &config.definitions.services[0].definition;
    assert_eq!(service.service.weights.passing, 3);
    assert_eq!(service.checks.len(), 1);

    // Single-element lists are also unwrapped when several files are merged.
    let directory = TempDirectory::new();
    directory.write("a.json", r#"{"ports": [{"dns": 1}]}"#);
    directory.write("b.json", r#"{"ports": [{"http": 2}]}"#);
    let config = load(&[&directory.0], Vec::new()).unwrap();
    assert_eq!(config.http.listen[0].port(), 2);
    assert_eq!(config.dns.unwrap().port, 1);
}

#[test]
fn later_file_replaces_a_scalar_written_as_a_list_but_extends_a_list_setting() {
    let directory = TempDirectory::new();
    directory.write("a.json", r#"{"datacenter": ["a"], "retry_join": ["a"]}"#);
    directory.write("b.json", r#"{"datacenter": ["b"], "retry_join": ["b"]}"#);
    let config = load(&[&directory.0], Vec::new()).unwrap();
    assert_eq!(config.identity.datacenter.as_str(), "b");
    assert_eq!(config.gossip.lan.join.retry, ["a", "b"]);
}

#[test]
fn integers_may_be_written_as_floats() {
    let config = read(r#"{"ports": {"dns": 8601.0, "http": 8.5e3}}"#).unwrap();
    assert_eq!(config.dns.unwrap().port, 8601);
    assert_eq!(config.http.listen[0].port(), 8500);
    assert_eq!(
        load_error(r#"{"ports": {"dns": 8601.5}}"#),
        "c.json:1: ports.dns: expected a whole number from -1 to 65535, found 8601.5"
    );
}

#[test]
fn unsupported_settings_are_rejected_unless_off() {
    assert_eq!(
        load_error("{\n\"primary_gateways\": [\"192.0.2.1\"]}"),
        "c.json:2: primary_gateways: is not supported yet"
    );
    assert!(load_error(r#"{"protocol": 4}"#).contains("protocol: is not supported yet"));
    let gateways = r#"{"connect": {"enable_mesh_gateway_wan_federation": true}}"#;
    assert!(load_error(gateways).contains("federation: is not supported yet"));

    let mesh = read(r#"{"connect": {"enabled": true}, "ports": {"grpc": 8502}}"#).unwrap();
    assert!(matches!(&mesh.warnings[..], [only] if only.contains("connect.enabled, ports.grpc")));

    // Each value here is off or the default. That is accepted for any setting, supported or not.
    let all_disabled = r#"{"primary_gateways": [], "enable_debug": false, "acl": {}, "log_file": "",
        "disable_update_check": true, "protocol": 3, "raft_protocol": 3,
        "ui_content_path": "/ui/", "discovery_max_stale": "0s", "ports": {"https": -1}, "encrypt_verify_incoming": null}"#;
    assert!(read(all_disabled).is_ok());
}

#[test]
fn unknown_check_user_is_rejected() {
    let error = load_error(r#"{"check_user": "no-such-user"}"#);
    let expected = r#"c.json:1: check_user: this machine has no user "no-such-user""#;
    assert!(error.contains(expected), "{error}");
}

#[test]
fn disabled_features_and_no_op_settings_are_accepted() {
    for text in [
        r#""acl": {"enabled": false}"#,
        r#""audit": {"enabled": false}"#,
        r#""auto_config": {"enabled": false}"#,
        r#""auto_encrypt": {"tls": false, "allow_tls": false}"#,
        r#""autopilot": {"cleanup_dead_servers": true}"#,
        r#""cloud": {}"#,
        r#""config_entries": {"bootstrap": []}"#,
        r#""connect": {"enabled": false}"#,
        r#""datacenter": "dc7", "primary_datacenter": "DC7""#,
        r#""disable_coordinates": false, "acl": {"enable_token_replication": true}"#,
        r#""disable_update_check": true, "telemetry": {"disable_hostname": true}"#,
        r#""limits": {"request_limits": {"mode": "disabled", "read_rate": 9}}"#,
        r#""partition": "", "service": {"name": "a", "namespace": "default"}"#,
        r#""partition": "default""#,
        r#""peering": {"enabled": false}"#,
        r#""ui_config": {"enabled": true, "content_path": "/ui/"}"#,
    ] {
        let config = read(&format!("{{{text}}}")).unwrap_or_else(|error| panic!("{text}: {error}"));
        assert_eq!(config.warnings, [""; 0], "{text}");
    }
    read(r#"{"primary_datacenter": "dc2"}"#).unwrap();

    let old = r#"{"experiments": ["v1dns"], "acl_enforce_version_8": true}"#;
    let warnings = read(old).unwrap().warnings;
    assert_eq!(warnings.len(), 2);
    assert!(warnings[1].ends_with("c.json:1: experiments: has no effect"));
}

#[test]
fn last_file_wins_whichever_name_it_uses_for_the_ui_setting() {
    let directory = TempDirectory::new();
    for (first, second, expected) in [
        (r#"{"ui": false}"#, r#"{"ui_config": {"enabled": true}}"#, true),
        (r#"{"ui_config": {"enabled": true}}"#, r#"{"ui": false}"#, false),
        (r#"{"ui": true}"#, r#"{"ui_config": {"enabled": false}}"#, false),
    ] {
        directory.write("a.json", first);
        directory.write("b.json", second);
        let config = load(&[&directory.0], Vec::new()).unwrap();
        assert_eq!(config.http.ui, expected, "{first} {second}");
    }
}

#[test]
fn invalid_console_path_or_link_is_rejected() {
    for (keys, reason) in [
        (r#""content_path": "/""#, "must not be / or under /v1/"),
        (r#""content_path": "v1/kv""#, "must not be / or under /v1/"),
        (r#""content_path": "/{name}/""#, "may contain only letters"),
        (r#""dashboard_url_templates": {"service": "ftp://x"}"#, "must begin with http"),
    ] {
        let error = load_error(&format!(r#"{{"ui_config": {{{keys}}}}}"#));
        assert!(error.contains(reason), "{error}");
    }
}

#[test]
fn log_file_settings_are_applied() {
    let file = |keys: &str| read(&format!("{{{keys}}}")).unwrap().log.file;
    assert_eq!(file(r#""log_file": "", "log_rotate_bytes": 9"#), None);

    let defaults = file(r#""log_file": "/l/a.log""#).unwrap();
    assert_eq!((defaults.max_bytes, defaults.max_rotated_files), (None, None));
    assert_eq!(defaults.max_age, Duration::from_secs(86_400));

    let limited = file(
        r#""log_file": "/l/", "log_rotate_bytes": 9, "log_rotate_duration": "1h",
            "log_rotate_max_files": 2"#,
    )
    .unwrap();
    assert_eq!((limited.max_bytes, limited.max_rotated_files), (Some(9), Some(2)));
    assert_eq!(limited.max_age, Duration::from_secs(3_600));

    let no_rotated_files = file(r#""log_file": "/l/", "log_rotate_max_files": -1"#);
    // -1 keeps no rotated file.
    assert_eq!(no_rotated_files.unwrap().max_rotated_files, Some(0));
}

#[test]
fn gossip_key_can_be_read_from_file() {
    let directory = TempDirectory::new();
    let key = "cg8StVXbQJ0gPvMd9o7yrg==";
    let file = directory.write("gossip.key", &format!("{key}\n"));
    let encrypt = |text: String| flag("encrypt", "encrypt", SettingValue::Text(text));
    let config = load(&[], vec![encrypt(format!("@{}", file.display()))]).unwrap();
    assert_eq!(config.gossip.encrypt, Some(key.parse().unwrap()));
    let missing = load(&[], vec![encrypt("@/nowhere/k".to_owned())]).unwrap_err();
    assert_eq!(
        missing.to_string(),
        "flag -encrypt: encrypt: cannot read the key in /nowhere/k: no such file or directory"
    );
}

/// Sets a file's permission bits.
fn set_mode(path: &Path, mode: u32) {
    use std::os::unix::fs::PermissionsExt as _;
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}

#[test]
fn only_dangerous_configurations_get_warnings() {
    let directory = TempDirectory::new();
    set_mode(&directory.0, 0o755);
    let key = directory.write("gossip.key", "cg8StVXbQJ0gPvMd9o7yrg==");
    let file = directory.0.join("c.json");
    // Loads `text` from a world-readable file and returns its warnings. `KEY` in the text stands
    // for a reference to the key file, which gets the permissions `key_file_mode`.
    let warnings = |text: &str, key_file_mode: u32| {
        let text = text.replace("KEY", &format!("@{}", key.display()));
        fs::write(&file, text).unwrap();
        set_mode(&file, 0o644);
        set_mode(&key, key_file_mode);
        load(&[&file], Vec::new()).unwrap().warnings
    };
    let exposed = r#""bind_addr": "0.0.0.0", "advertise_addr": "10.0.0.1""#;

    for (text, key_file_mode, part) in [
        (
            r#"{"enable_script_checks": true, "client_addr": "10.0.0.1"}"#.to_owned(),
            0o600,
            "HTTP listens on 10.0.0.1:8500: any machine that can reach it can run programs",
        ),
        (
            format!("{{{exposed}}}"),
            0o600,
            "any machine that can reach 10.0.0.1 can join the cluster",
        ),
        (
            r#"{"encrypt": "KEY"}"#.to_owned(),
            0o644,
            "gossip.key holds the gossip key, and every user",
        ),
        (
            r#"{"encrypt": "cg8StVXbQJ0gPvMd9o7yrg=="}"#.to_owned(),
            0o600,
            "c.json holds the gossip key, and every user",
        ),
    ] {
        let found = warnings(&text, key_file_mode);
        assert!(found.len() == 1 && found[0].contains(part), "{text}: {found:?}");
    }

    // These configurations are safe.
    for text in [
        "{}".to_owned(),
        r#"{"enable_script_checks": true}"#.to_owned(),
        r#"{"enable_local_script_checks": true, "client_addr": "10.0.0.1"}"#.to_owned(),
        format!(r#"{{{exposed}, "encrypt": "KEY"}}"#),
        format!(r#"{{{exposed}, "server": false}}"#),
    ] {
        assert_eq!(warnings(&text, 0o640), [""; 0], "{text}");
    }

    // A file in a private directory is not exposed, whatever its own mode.
    set_mode(&directory.0, 0o700);
    assert_eq!(warnings(r#"{"encrypt": "KEY"}"#, 0o644), [""; 0]);

    // A key on the command line causes a warning, because every local user can see it.
    let text = SettingValue::Text("cg8StVXbQJ0gPvMd9o7yrg==".to_owned());
    let config = load(&[], vec![flag("encrypt", "encrypt", text)]).unwrap();
    assert!(config.warnings[0].contains("is on the command line"));
}

#[test]
fn telemetry_settings_control_metric_names_and_filters() {
    let config = read("{}").unwrap();
    assert_eq!(config.metrics, herald_runtime::metrics::Naming::default());
    assert!(!config.http.prometheus_retention.is_zero());
    let config = read(
        r#"{"telemetry": {"prometheus_retention_time": "0s", "metrics_prefix": "a.b",
            "filter_default": false, "prefix_filter": ["+a.b.dns"], "disable_hostname": true,
            "statsd_address": ""}}"#,
    )
    .unwrap();
    assert_eq!(config.metrics.prefix, "a_b");
    assert!(!config.metrics.filter_default);
    assert_eq!(config.metrics.rules, ["+a_b_dns".parse().unwrap()]);
    assert!(config.http.prometheus_retention.is_zero());
}

#[test]
fn invalid_telemetry_settings_are_rejected() {
    let error = |keys: &str| load_error(&format!("{{\"telemetry\": {keys}}}"));
    for (keys, expected) in [
        (
            r#"{"metrics_prefix": "9"}"#,
            "c.json:1: telemetry.metrics_prefix: prefix \"9\" must consist of letters, digits, '_' \
             and '.', and not begin with a digit",
        ),
        (
            r#"{"prometheus_retention_time": "-1s"}"#,
            "c.json:1: telemetry.prometheus_retention_time: duration \"-1s\" is negative",
        ),
        (
            r#"{"statsd_address": "127.0.0.1"}"#,
            "c.json:1: telemetry.statsd_address: \"127.0.0.1\" is not of the form host:port",
        ),
    ] {
        assert_eq!(error(keys), expected);
    }
}

#[test]
fn every_consul_setting_is_recognized() {
    // Each Consul setting is accepted or rejected as unsupported, but never reported as unknown.
    for key in "addresses advertise_addr advertise_addr_wan alt_domain autopilot bind_addr bootstrap \
        bootstrap_expect check checks check_output_max_size check_update_interval client_addr \
        data_dir datacenter default_query_time disable_anonymous_signature disable_coordinates \
        disable_host_node_id disable_http_unprintable_char_filter disable_keyring_file \
        disable_remote_exec disable_update_check discard_check_output discovery_max_stale dns_config \
        domain enable_debug enable_local_script_checks enable_syslog encrypt_verify_incoming \
        encrypt_verify_outgoing gossip_lan gossip_wan http_config leave_on_terminate limits log_file \
        log_json log_level log_rotate_bytes log_rotate_duration log_rotate_max_files max_query_time \
        node_id node_meta node_name performance pid_file ports primary_datacenter protocol \
        raft_protocol raft_snapshot_interval raft_snapshot_threshold raft_trailing_logs \
        reconnect_timeout reconnect_timeout_wan recursors rejoin_after_leave retry_interval \
        retry_interval_wan retry_join retry_join_wan retry_max serf_lan serf_wan server service \
        services session_ttl_min skip_leave_on_interrupt start_join start_join_wan syslog_facility \
        tagged_addresses telemetry translate_wan_addrs ui ui_content_path unix_sockets \
        verify_incoming verify_outgoing watches"
        .split_whitespace()
    {
        // Only the key matters here, so the value is arbitrary and usually invalid.
        if let Err(error) = read(&format!("{{\"{key}\": [[1]]}}")) {
            assert!(!error.to_string().contains("invalid config key"), "{error}");
        }
    }
}

#[test]
fn later_files_override_values_and_extend_lists() {
    let directory = TempDirectory::new();
    let first = directory.write(
        "a.json",
        r#"{"datacenter": "one", "node_meta": {"a": "1", "b": "1"},
            "dns_config": {"reverse_zones": ["10.in-addr.arpa"], "node_ttl": "1s"}}"#,
    );
    directory.write("z.json", r#"{"DataCenter": "three", "node_meta": {"b": "2", "B": "3"}}"#);
    directory.write("m.json", r#"{"datacenter": "two"}"#);
    directory.write("ignored.txt", "not read");
    let later = TempDirectory::new();
    let last =
        later.write("l.json", r#"{"dns_config": {"reverse_zones": ["16.172.in-addr.arpa"]}}"#);
    let config = load(&[&first, &directory.0, &last], Vec::new()).unwrap();
    // The files of a directory are read in name order, so `z.json` wins.
    assert_eq!(config.identity.datacenter.as_str(), "three");
    let meta: Vec<_> = config.identity.meta.iter().collect();
    // Unlike the names of settings, metadata keys are case-sensitive.
    assert_eq!(meta, [("B", "3"), ("a", "1"), ("b", "2")]);
    assert_eq!(config.dns_options.node_ttl, Duration::from_secs(1));
    // `a.json` is read twice: once by name, and once as part of its directory.
    let zones = ["10.in-addr.arpa", "10.in-addr.arpa", "16.172.in-addr.arpa"];
    assert_eq!(config.dns_options.reverse_zones, zones);
}

#[test]
fn flags_override_files_and_are_named_in_errors() {
    let directory = TempDirectory::new();
    let file =
        directory.write("c.json", r#"{"datacenter": "one", "ports": {"dns": 1, "http": 2}}"#);
    let settings = vec![
        flag("dns-port", "ports.dns", SettingValue::Number(0)),
        flag("node-meta", "node_meta", SettingValue::Pair("a".into(), "1".into())),
        flag("node-meta", "node_meta", SettingValue::Pair("b.c".into(), "2".into())),
    ];
    // The error names `b.c` as an invalid metadata key. This shows that the key was not split at
    // the dot like a setting path.
    let error = load(&[&file], settings).unwrap_err().to_string();
    assert!(error.contains("b.c"), "{error}");

    let port = flag("dns-port", "ports.dns", SettingValue::Number(70_000));
    assert_eq!(
        load(&[&file], vec![port]).unwrap_err().to_string(),
        "flag -dns-port: ports.dns: expected a whole number from -1 to 65535, found 70000"
    );

    let port = flag("dns-port", "ports.dns", SettingValue::Number(3));
    let config = load(&[&file], vec![port]).unwrap();
    assert_eq!(config.dns.unwrap().port, 3);
    assert_eq!(config.http.listen.first().unwrap().port(), 2);
}

#[test]
fn overridden_invalid_value_is_still_an_error() {
    let directory = TempDirectory::new();
    let first = directory.write("a.json", r#"{"ui": 1}"#);
    let second = directory.write("b.json", r#"{"ui": true}"#);
    assert!(load(&[&first, &second], Vec::new()).is_err());
}

#[test]
fn unreadable_file_is_named_in_error() {
    let directory = TempDirectory::new();
    let missing = directory.0.join("missing.json");
    let error = load(&[&missing], Vec::new()).unwrap_err().to_string();
    assert!(error.contains("missing.json") && error.contains("no such file"), "{error}");
    let other = directory.write("c.conf", "{}");
    assert!(load(&[&other], Vec::new()).is_err());
}

#[test]
fn invalid_json_is_rejected_with_line() {
    assert!(load_error("{\n\"ui\": tru\n}").starts_with("c.json:2: not valid JSON"));
    assert!(load_error("[]").contains("one object"));
    // Deep nesting must cause an error, not a stack overflow.
    let deep = format!("{{\"acl\": {}{}}}", "[".repeat(100_000), "]".repeat(100_000));
    assert!(load_error(&deep).contains("c.json:1"));
}

mod consul;
mod definitions;
mod hcl;
mod membership;
mod raft;
mod rpc;
mod security;

mod arbitrary {
    use proptest::prelude::*;
    use serde_json::Value as Json;

    use super::super::assemble;
    use herald_document::Node;

    /// Real setting names, so that values get past the unknown-key check.
    const KEYS: [&str; 12] = [
        "ports",
        "dns_config",
        "server",
        "node_meta",
        "addresses",
        "dns",
        "service_ttl",
        "soa",
        "recursors",
        "limits",
        "bind_addr",
        "datacenter",
    ];

    fn json() -> impl Strategy<Value = Json> {
        let leaf = prop_oneof![
            Just(Json::Null),
            any::<bool>().prop_map(Json::from),
            any::<i64>().prop_map(Json::from),
            any::<f64>().prop_map(Json::from),
            ".{0,20}".prop_map(Json::from),
        ];
        leaf.prop_recursive(4, 32, 6, |inner| {
            let key =
                prop_oneof![proptest::sample::select(&KEYS[..]).prop_map(str::to_owned), ".{0,8}"];
            prop_oneof![
                proptest::collection::vec(inner.clone(), 0..4).prop_map(Json::from),
                proptest::collection::btree_map(key, inner, 0..6)
                    .prop_map(|map| Json::Object(map.into_iter().collect())),
            ]
        })
    }

    proptest! {
        #[test]
        fn parsing_arbitrary_text_never_panics(text in ".{0,200}") {
            drop(Node::parse("x", &text));
        }

        #[test]
        fn every_error_has_a_location(value in json()) {
            let text = serde_json::to_string_pretty(&value).unwrap();
            let result = Node::parse("x", &text)
                .map_err(|problem| vec![problem])
                .and_then(|node| assemble::read(&node));
            for problem in result.err().unwrap_or_default() {
                prop_assert!(problem.to_string().starts_with("x:"), "{problem}");
            }
        }

        #[test]
        fn merging_a_document_with_itself_does_not_change_its_validity(value in json()) {
            let text = value.to_string();
            if let Ok(node) = Node::parse("x", &text) {
                let once = assemble::read(&node).is_ok();
                let twice = node.clone().merge(node);
                prop_assert_eq!(assemble::read(&twice).is_ok(), once);
            }
        }
    }
}

#[test]
fn recursors_must_not_be_this_agent() {
    let config = read(r#"{"recursors": ["192.0.2.1", "[fd00::1]:5353", "192.0.2.1:53"]}"#).unwrap();
    let addresses = config.dns_options.recursors.addresses;
    assert_eq!(format!("{addresses:?}"), "[192.0.2.1:53, [fd00::1]:5353]");
    for (content, expected) in [
        (r#"{"recursors": ["ns..example"]}"#, "cannot be resolved"),
        // 8600 is the default DNS port.
        (r#"{"recursors": ["localhost:8600"]}"#, "is this agent itself"),
        (r#"{"recursors": ["0.0.0.0"]}"#, "wildcard address"),
        (r#"{"recursors": ["127.0.0.1:8600"]}"#, "is this agent itself"),
        (r#"{"recursors": ["127.0.0.9:8600"], "client_addr": "0.0.0.0"}"#, "is this agent itself"),
        (r#"{"dns_config": {"recursor_strategy": "any"}}"#, "neither sequential nor random"),
    ] {
        let error = load_error(content);
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn transfer_key_is_validated_and_secret_is_hidden() {
    let secret = "c2l4dGVlbiBvY3RldHMgb3IgbW9yZQ==";
    let transfer = |keys: &str| format!(r#"{{"dns_config": {{"transfer": {{{keys}}}}}}}"#);
    let config =
        read(&transfer(&format!(r#""key_name": "Herald.", "key_secret": "{secret}""#))).unwrap();
    assert_eq!(config.dns_options.transfer.key_name.as_deref(), Some("herald"));
    assert!(!format!("{} {:?}", config.to_debug_json(), config.dns_options).contains(secret));

    // The invalid secrets contain the word `hidden`, which no error message may repeat.
    for (keys, expected) in [
        (r#""key_name": "k""#, "must be set together"),
        (r#""key_name": "k", "key_secret": "hidden!""#, "is not base64"),
        (r#""key_name": "k", "key_secret": "hiddenAA""#, "has 6 bytes, at least 16"),
        (r#""allow": ["10.0.0.1"]"#, "is not a network"),
        (r#""notify": ["ns.example"]"#, "needs an IP address"),
        (r#""max_records_per_type": 0"#, "from 1 to 1000"),
    ] {
        let error = load_error(&transfer(keys));
        assert!(error.contains(expected) && !error.contains("hidden"), "{error}");
    }
}
