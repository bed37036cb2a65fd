//! Tests of service and check definitions in configuration files. The helpers `read` and
//! `load_error` load their text as a file named `c.json`.

use herald_local::{CHECK_FIELDS, CheckKind};
use herald_types::Status;

use super::*;

/// Loads the definitions of one file.
fn load_definitions(text: &str) -> herald_local::FileDefinitions {
    read(text).unwrap().definitions
}

#[test]
fn tutorial_service_file_is_accepted() {
    let definitions = load_definitions(
        r#"{"services": [{
            "id": "hello1", "name": "hello", "tags": ["primary"], "address": "localhost",
            "port": 5050,
            "checks": [{"http": "http://localhost:5050/health", "tls_skip_verify": false,
                "method": "GET", "interval": "10s", "timeout": "1s"}]
        }]}"#,
    );
    let [entry] = &definitions.services[..] else {
        panic!("{definitions:?}");
    };
    let service = &entry.definition.service;
    assert_eq!((service.id.as_str(), service.name.as_str()), ("hello1", "hello"));
    assert_eq!(service.port, 5050);
    let [check] = &entry.definition.checks[..] else {
        panic!("{entry:?}");
    };
    let CheckKind::Http(schedule, http) = &check.kind else {
        panic!("{check:?}");
    };
    assert_eq!(schedule.interval, Duration::from_secs(10));
    assert_eq!((&*http.url, &*http.method), ("http://localhost:5050/health", "GET"));
}

#[test]
fn every_check_field_is_accepted_with_and_without_underscores() {
    let spellings: [fn(&str) -> String; 2] =
        [str::to_owned, |name| name.replace('_', "").to_uppercase()];
    for spell in spellings {
        // `CHECK_FIELDS` has the name of each check field, with an example value in JSON.
        let fields = CHECK_FIELDS
            .iter()
            // In files, `args` and `script_args` are the same key.
            .filter(|(name, _)| *name != "script_args")
            .map(|(name, value)| format!("\"{}\":{value}", spell(name)))
            .collect::<Vec<_>>()
            .join(",");
        let definitions = load_definitions(&format!(
            r#"{{"service":{{"name":"web","check":{{{fields}}}}},"check":{{"id":"c",{fields}}}}}"#
        ));

        let embedded = &definitions.services[0].definition.checks[0];
        let CheckKind::Http(_, http) = &embedded.kind else {
            panic!("{embedded:?}");
        };
        assert!(http.disable_redirects && http.tls_skip_verify);
        assert_eq!((&*http.tls_server_name, &*http.method), ("x", "PUT"));
        assert_eq!(definitions.checks[0].definition.kind, embedded.kind);
    }
}

#[test]
fn service_without_port_uses_the_named_port_marked_default() {
    let port = |fields: &str| {
        let text = format!(r#"{{"service":{{"name":"web",{fields}}}}}"#);
        load_definitions(&text).services[0].definition.service.port
    };
    let ports = r#""ports":[{"name":"a","port":81},{"name":"b","port":82,"default":true}]"#;
    assert_eq!(port(ports), 82);
    assert_eq!(port(&format!(r#""port":82,{ports}"#)), 82);
    // Without named ports, the port stays unset.
    assert_eq!(port(r#""socket_path":"/x","locality":{"region":"r"}"#), 0);
}

#[test]
fn invalid_address_is_rejected_with_location() {
    for address in ["http://localhost", "10.0.0.9:8080", "${HOST_IP}"] {
        for fields in [
            format!(r#""address":"{address}""#),
            format!(r#""tagged_addresses":{{"wan":{{"address":"{address}"}}}}"#),
        ] {
            let text = format!(r#"{{"service":{{"name":"web",{fields}}}}}"#);
            let error = load_error(&text);
            assert!(error.contains("address") && error.contains(address), "{error}");
        }
    }
}

#[test]
fn every_key_of_a_service_reaches_its_definition() {
    let definitions = load_definitions(
        r#"{"service": {
            "id": "w1", "name": "web", "tags": ["a", "b"], "address": "10.0.0.1", "port": 80,
            "meta": {"Rack": "7"}, "weights": {"passing": 5, "warning": 2},
            "enable_tag_override": true, "token": "",
            "tagged_addresses": {"wan": {"address": "192.0.2.1", "port": 8080}},
            "check": {"ttl": "1s"}, "checks": [{"tcp": "a:1", "interval": "5s"}]
        }}"#,
    );
    let service = &definitions.services[0].definition.service;
    assert_eq!(service.tags.iter().map(|tag| &**tag).collect::<Vec<_>>(), ["a", "b"]);
    assert_eq!(service.address.to_string(), "10.0.0.1");
    assert_eq!(service.meta.get("Rack"), Some("7"));
    assert_eq!((service.weights.passing, service.weights.warning), (5, 2));
    assert!(service.enable_tag_override);
    assert_eq!(service.tagged_addresses.as_ref().unwrap()["wan"].port, 8080);
    // The entries of `checks` come before `check`, as in a registration over HTTP.
    let checks = &definitions.services[0].definition.checks;
    assert!(matches!(checks[0].kind, CheckKind::Tcp { .. }));
    assert!(matches!(checks[1].kind, CheckKind::Ttl(_)));
}

#[test]
fn missing_weight_defaults_to_1() {
    for (weights, expected) in [
        (r#"{"passing": 5}"#, (5, 1)),
        (r#"{"warning": 5}"#, (1, 5)),
        ("{}", (1, 1)),
        (r#"{"passing": 5, "warning": 0}"#, (5, 0)),
    ] {
        let text = format!(r#"{{"service": {{"name": "web", "weights": {weights}}}}}"#);
        let weights = load_definitions(&text).services[0].definition.service.weights;
        assert_eq!((weights.passing, weights.warning), expected, "{text}");
    }
}

#[test]
fn every_key_of_a_check_reaches_its_definition() {
    let definitions = load_definitions(
        r#"{"check": {
            "check_id": "c", "name": "n", "notes": "text", "http": "https://h/", "method": "put",
            "header": {"X-Probe": ["1", "2"]}, "body": "b", "tls_skip_verify": true,
            "tls_server_name": "s", "disable_redirects": true, "interval": "5s", "timeout": "2s",
            "status": "passing", "success_before_passing": 1, "failures_before_warning": 2,
            "failures_before_critical": 3, "deregister_critical_service_after": "10m",
            "output_max_size": 100, "service_id": "w1"
        }, "checks": [
            {"id": "udp", "udp": "a:1", "interval": "5s"},
            {"id": "grpc", "grpc": "a:1/s", "grpc_use_tls": true, "interval": "5s"},
            {"id": "h2", "h2ping": "a:1", "h2ping_use_tls": false, "interval": "5s"},
            {"id": "h2s", "h2ping": "a:1", "interval": "5s"},
            {"id": "os", "os_service": "sshd", "interval": "5s"},
            {"id": "d", "docker_container_id": "x", "shell": "/bin/sh", "args": ["x"],
                "interval": "10s"},
            {"id": "al", "alias_node": "n", "alias_service": "s"},
            {"id": "sc", "script_args": ["true"], "interval": "10s"}
        ]}"#,
    );
    // The entries of `checks` come before `check`, so the check `c` is last.
    let check = &definitions.checks.last().unwrap().definition;
    assert_eq!(check.id.as_ref().unwrap().as_str(), "c");
    assert_eq!((&*check.name, &*check.notes), ("n", "text"));
    assert_eq!(check.service_id.as_ref().unwrap().as_str(), "w1");
    assert_eq!(check.status, Some(Status::Passing));
    assert_eq!(check.success_before_passing, 1);
    assert_eq!(check.failures_before_warning, 2);
    assert_eq!(check.failures_before_critical, 3);
    assert_eq!(check.max_output_bytes, Some(100));
    assert_eq!(check.deregister_critical_service_after, Some(Duration::from_secs(600)));
    let CheckKind::Http(_, http) = &check.kind else {
        panic!("{check:?}");
    };
    assert!(http.tls_skip_verify && http.disable_redirects);
    assert_eq!((&*http.method, &*http.body, &*http.tls_server_name), ("PUT", "b", "s"));

    let types: Vec<_> = definitions
        .checks
        .iter()
        .map(|entry| entry.definition.kind.check_type().as_str())
        .collect();
    let expected_types = "udp grpc h2ping h2ping os_service docker alias script http";
    assert_eq!(types.join(" "), expected_types);

    let h2ping_uses_tls: Vec<_> = definitions
        .checks
        .iter()
        .filter_map(|entry| match entry.definition.kind {
            CheckKind::H2Ping { tls, .. } => Some(tls),
            _ => None,
        })
        .collect();
    assert_eq!(h2ping_uses_tls, [false, true], "TLS is on by default");
}

#[test]
fn definition_keys_accept_camel_case() {
    let definitions = load_definitions(
        r#"{"Service": {"Name": "web", "EnableTagOverride": true, "Check": {
            "checkID": "c", "TTL": "1s", "DeregisterCriticalServiceAfter": "1m"}}}"#,
    );
    let web = &definitions.services[0].definition;
    assert!(web.service.enable_tag_override);
    assert_eq!(web.checks[0].id.as_ref().unwrap().as_str(), "c");
    // Only the keys of definitions may omit underscores; top-level settings may not.
    assert!(load_error(r#"{"Data_Dir": "/d", "datadir": "/e"}"#).contains("key datadir"));
}

#[test]
fn services_accumulate_across_files() {
    let directory = TempDirectory::new();
    directory.write("a.json", r#"{"service": {"name": "one"}, "services": [{"name": "two"}]}"#);
    directory.write("b.json", r#"{"service": {"name": "three"}}"#);
    directory
        .write("c.json", r#"{"SERVICE": {"name": "four"}, "check": {"name": "c", "ttl": "1s"}}"#);
    directory.write("d.json", r#"{"check": {"name": "d", "ttl": "1s"}}"#);

    let definitions = load(&[&directory.0], Vec::new()).unwrap().definitions;

    let shown: Vec<String> = definitions
        .services
        .iter()
        .map(|entry| {
            let (_, file) = entry.location.rsplit_once('/').unwrap();
            format!("{} {file}", entry.definition.service.name)
        })
        .collect();
    // Within a file, the entries of `services` come before `service`.
    assert_eq!(shown, ["two a.json:1", "one a.json:1", "three b.json:1", "four c.json:1"]);
    let checks: Vec<_> = definitions.checks.iter().map(|entry| &*entry.definition.name).collect();
    assert_eq!(checks, ["c", "d"]);
}

#[test]
fn check_name_defaults_to_id_and_name_or_id_is_required() {
    let definitions = load_definitions(r#"{"check": {"id": "c", "ttl": "1s"}}"#);
    assert_eq!(&*definitions.checks[0].definition.name, "c");
    assert!(load_error(r#"{"check": {"ttl": "1s"}}"#).contains("check: Missing check name"));
}

#[test]
fn registration_errors_have_file_line_and_key() {
    for (text, message) in [
        ("{\"service\":\n{\"port\": 1}}", "c.json:2: service: Missing service name"),
        (
            "{\"services\": [{\"name\": \"a\"},\n{\"name\": \"web\", \"port\": 65536}]}",
            "c.json:2: services.item 2.port: expected a whole number from 0 to 65535, found 65536",
        ),
        (
            "{\"service\": {\"name\": \"web\", \"checks\": [\n{\"http\": \"http://a/\"}]}}",
            "c.json:2: service.checks.item 1: Invalid check: Interval must be > 0 for Script, \
             HTTP, or TCP checks",
        ),
        (
            "{\"check\": {\"name\": \"c\",\n\"ttl\": 30}}",
            "c.json:2: check.ttl: expected a duration such as \"10s\", found 30",
        ),
        (
            "{\"check\": {\"name\": \"c\",\n\"tll\": \"30s\"}}",
            "c.json:2: invalid config key check.tll, did you mean ttl?",
        ),
        (
            r#"{"check": {"name": "c", "ttl": "30s", "status": "ok"}}"#,
            "c.json:1: check: Bad check status",
        ),
        (
            r#"{"service": {"name": "web", "meta": {"a\tb": "1"}}}"#,
            "c.json:1: service: Invalid Service Meta: Couldn't load metadata pair ('a\tb', '1'): \
             Key contains invalid characters",
        ),
        (
            r#"{"service": {"name": "web", "weights": {"passing": 0}}}"#,
            "c.json:1: service: Invalid Weights: Passing must be greater than 0",
        ),
        (
            r#"{"service": {"name": "web", "connect": {"native": true}}}"#,
            "c.json:1: service.connect: is not supported yet",
        ),
        (r#"{"service": "web"}"#, "c.json:1: service: expected a list, found string \"web\""),
    ] {
        assert_eq!(load_error(text), message);
    }
}

#[test]
fn http_check_without_scheme_warns_with_suggestion() {
    let check = r#"{"name": "c", "interval": "1s", "http": "localhost:80/health"}"#;
    for text in [
        format!("{{\n\"check\": {check}}}"),
        format!("{{\n\"service\": {{\"name\": \"web\", \"check\": {check}}}}}"),
    ] {
        let warnings = read(&text).unwrap().warnings;
        let [warning] = &warnings[..] else {
            panic!("{warnings:?}");
        };
        assert!(
            warning.ends_with(
                "c.json:2: Invalid check: HTTP must begin with http:// or https://, as in \
                 \"http://localhost:80/health\". The check will stay critical."
            ),
            "{warning}"
        );
    }
}

#[test]
fn tag_limit_matches_http_api() {
    let tags = |count: usize| {
        let tags = vec!["a"; count];
        serde_json::json!({"service": {"name": "web", "tags": tags}}).to_string()
    };
    assert_eq!(load_definitions(&tags(1_024)).services.len(), 1);
    assert_eq!(load_error(&tags(1_025)), "c.json:1: service: 1025 tags, at most 1024 are allowed");
}

#[test]
fn at_most_100_errors_are_reported() {
    let services = vec![serde_json::json!({"name": "a", "bogus": 1}); 500];
    let text = serde_json::json!({"services": services}).to_string();
    assert_eq!(load_error(&text).lines().count(), 100);
}

#[test]
fn all_errors_are_reported_together() {
    let errors = load_error(
        "{\"primary_gateways\": [\"192.0.2.1\"],\n\"serevr\": true,\n\"ui\": 1,\n\"services\": [\n\
         {\"name\": 1, \"port\": 1},\n{\"name\": \"b\", \"prt\": 2, \"tags\": \"x\"}]}",
    );
    assert_eq!(
        errors.lines().collect::<Vec<_>>(),
        [
            "c.json:1: primary_gateways: is not supported yet",
            "c.json:2: invalid config key serevr, did you mean server?",
            "c.json:3: ui: expected a boolean, found 1",
            "c.json:5: services.item 1.name: expected a string, found 1",
            "c.json:6: invalid config key services.item 2.prt, did you mean port?",
            "c.json:6: services.item 2.tags: expected a list, found string \"x\"",
        ]
    );
}

#[test]
fn only_non_reloadable_changes_need_restart() {
    // `restart_keys` holds the values of the settings that a reload cannot change.
    let restart_keys = |text: &str| read(text).unwrap().restart_keys;
    let before = restart_keys(r#"{"datacenter": "one", "ports": {"dns": 1}, "log_level": "info"}"#);
    let after = restart_keys(
        r#"{"Datacenter": "two", "ports": {"http": 2, "dns": 1}, "log_level": "warn",
            "dns_config": {"node_ttl": "1s", "workers": 1}, "service": {"name": "web"},
            "node_meta": {"a": "1"}, "limits": {"http_max_conns_per_client": 1}}"#,
    );
    assert_eq!(before.needing_restart(&after), ["datacenter", "dns_config.workers", "ports.http"]);
    assert!(before.needing_restart(&before).is_empty());
}

#[test]
fn ignored_fields_and_aliases_are_validated() {
    for (fields, part) in [
        (r#""check": {"service_id": "x"}"#, "TTL must be > 0"),
        (r#""token": 1"#, "token: expected a string"),
        (r#""tagged_addresses": {"a": null}"#, "expected an object"),
        (r#""check": {"id": "a", "check_id": "b"}"#, "check_id: is given twice"),
        (r#""check": {"args": [], "script_args": []}"#, "script_args: is given twice"),
        (r#""check": {"chek_id": "a"}"#, "did you mean check_id?"),
    ] {
        let text = load_error(&format!(r#"{{"service": {{"name": "web", {fields}}}}}"#));
        assert!(text.contains(part), "{text}");
    }
    // A leading zero in an address is rejected.
    assert!(read(r#"{"check_allowed_networks": ["010.0.0.0/8"]}"#).is_err());
}

#[test]
fn socket_path_of_a_service_is_stored() {
    let stored = |fields: &str| {
        let definitions = load_definitions(&format!(r#"{{"service":{{"name":"web"{fields}}}}}"#));
        let service = &definitions.services[0].definition.service;
        let row = herald_api::wire::NodeService::from_model(service);
        row.socket_path.into_owned()
    };
    assert_eq!(stored(r#","socket_path":"/run/web.sock""#), "/run/web.sock");
    assert_eq!(stored(""), "");
}

#[test]
fn h2ping_check_keeps_its_tls_server_name() {
    let definitions = load_definitions(
        r#"{"check": {"name": "ping", "h2ping": "10.0.0.1:443", "interval": "10s",
            "tls_server_name": "web.example"}}"#,
    );
    let kind = &definitions.checks[0].definition.kind;
    let CheckKind::H2Ping { tls: true, tls_server_name, .. } = kind else {
        panic!("{kind:?}");
    };
    assert_eq!(&**tls_server_name, "web.example");
}
