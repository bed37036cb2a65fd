use super::*;

/// Maps the container `c` of the image `docker.example/shop/api:2`, which publishes port 80 as
/// 8080, and exposes port 9 without publishing it. Each of `changes` is a JSON pointer into the
/// container, and the value to put there.
fn map_with(
    config: &Config,
    labels: &Value,
    changes: &[(&str, Value)],
) -> Result<Vec<ServiceDefinition>, Skip> {
    let mut container = json!({
        "Name": "/c",
        "Config": {
            "Image": "docker.example/shop/api:2",
            "Labels": labels,
            "Env": null,
            "ExposedPorts": {"80/tcp": {}, "9/tcp": {}},
        },
        "HostConfig": {"NetworkMode": "default"},
        "NetworkSettings": {
            "Ports": {"80/tcp": [{"HostIp": "", "HostPort": "8080"}], "9/tcp": null},
            "Networks": {"back": {"IPAddress": "172.18.0.2"}},
        },
    });
    for (pointer, value) in changes {
        *container.pointer_mut(pointer).unwrap() = value.clone();
    }
    instances(&serde_json::from_value(container).unwrap(), config, &node())
}

/// Returns the node `n1` at 10.0.0.1.
fn node() -> Host {
    Host { name: "n1".into(), ip: [10, 0, 0, 1].into() }
}

fn map(labels: &Value, changes: &[(&str, Value)]) -> Result<Vec<ServiceDefinition>, Skip> {
    map_with(&Config::default(), labels, changes)
}

/// Describes each instance as `NAME ID ADDRESS:PORT TAG+TAG`. An empty address means the node's.
fn describe(definitions: Result<Vec<ServiceDefinition>, Skip>) -> Vec<String> {
    let mut lines = Vec::new();
    for ServiceDefinition { service, .. } in definitions.unwrap() {
        let target = format!("{}:{}", service.address, service.port);
        let tags = service.tags.join("+");
        lines.push(format!("{} {} {target} {tags}", service.name, service.id));
    }
    lines
}

#[test]
fn only_containers_that_ask_are_taken() {
    let all = Config { all: true, ..Config::default() };
    assert_eq!(map(&json!({}), &[]), Ok(Vec::new()));
    assert_eq!(describe(map_with(&all, &json!({}), &[])), ["api n1:c:80 :8080 "]);
    for key in ["SERVICE_IGNORE", "SERVICE_80_IGNORE", "com.docker.compose.oneoff"] {
        let labels = json!({"SERVICE_NAME": "web", key: "True"});
        assert_eq!(map(&labels, &[]), Ok(Vec::new()), "{key}");
    }
}

#[test]
fn each_port_is_an_instance() {
    let ports = json!({
        "53/udp": [{"HostIp": "10.0.0.9", "HostPort": "5353"}],
        "80/tcp": [{"HostIp": "0.0.0.0", "HostPort": "8080"}],
    });
    let labels = json!({
        "SERVICE_NAME": "web",
        "SERVICE_TAGS": r"a,b\,c",
        "SERVICE_80_NAME": "ui",
        "SERVICE_80_ID": "ui-1",
        "SERVICE_80_TAGS": "d",
    });

    let found = describe(map(&labels, &[("/NetworkSettings/Ports", ports)]));

    assert_eq!(found, ["web-53 n1:c:53:udp 10.0.0.9:5353 a+b,c+udp", "ui ui-1 :8080 d"]);
}

#[test]
fn instance_names_the_ports_at_its_address() {
    let binding = |ip: &str, port: &str| json!([{"HostIp": ip, "HostPort": port}]);
    let ports = json!({
        "53/udp": binding("", "5353"),
        "80/tcp": binding("", "8080"),
        "81/tcp": binding("10.0.0.9", "8081"),
        "82/tcp": binding("", "8082"),
    });
    let labels = json!({"SERVICE_80_NAME": "web", "SERVICE_82_IGNORE": "true"});

    let found = map(&labels, &[("/NetworkSettings/Ports", ports)]).unwrap();

    // Port 81 has another address, and port 82 is ignored.
    let registration = json!({
        "Name": "web",
        "Ports": [{"Name": "80", "Port": 8080, "Default": true}, {"Name": "53-udp", "Port": 5353}],
    });
    let expected = validate(&registration).unwrap().service;
    assert_eq!(found[0].service.port, 8080);
    // The named ports are stored in `passthrough`.
    assert!(expected.passthrough.is_some());
    assert_eq!(found[0].service.passthrough, expected.passthrough);
}

#[test]
fn name_of_a_port_may_be_in_lower_case() {
    let labels = json!({"SERVICE_NAME": "web", "SERVICE_80_name": "ui"});
    assert_eq!(describe(map(&labels, &[])), ["ui n1:c:80 :8080 "]);
    // This fails only if the name is recognised: the container has no port 81.
    assert!(map(&json!({"SERVICE_81_name": "ui"}), &[]).is_err());
}

#[test]
fn address_depends_on_the_network() {
    let labels = json!({"SERVICE_80_NAME": "web"});

    let back = Config { network: Some("back".into()), ..Config::default() };
    assert_eq!(describe(map_with(&back, &labels, &[])), ["web n1:c:80 172.18.0.2:80 "]);

    let host = [("/HostConfig/NetworkMode", json!("host")), ("/NetworkSettings/Ports", json!({}))];
    assert_eq!(describe(map(&labels, &host)), ["web n1:c:80 :80 "]);
}

#[test]
fn labels_win_and_variables_never_become_metadata() {
    let variables = json!(["SERVICE_NAME=old", "SERVICE_TAGS=v1", "SERVICE_PASSWORD=secret"]);
    let labels =
        json!({"SERVICE_NAME": "web", "SERVICE_DNS-TTL": "5s", "SERVICE_EXTERNAL-SOURCE": "other"});

    let found = map(&labels, &[("/Config/Env", variables)]);

    let meta = found.clone().unwrap().remove(0).service.meta;
    assert_eq!(meta.iter().collect_vec(), [("dns-ttl", "5s"), ("external-source", "docker")]);
    assert_eq!(describe(found), ["web n1:c:80 :8080 v1"]);
}

#[test]
fn checks_go_to_the_address_that_clients_use() {
    let labels = json!({
        "SERVICE_NAME": "web",
        "SERVICE_CHECK_HTTP": "/up",
        "SERVICE_CHECK_TCP": "true",
        "SERVICE_CHECK_TTL": "9s",
        "SERVICE_CHECK_GRPC": "false",
    });

    let checks = map(&labels, &[]).unwrap().remove(0).checks;

    let text = format!("{checks:?}");
    // HTTP, TCP and TTL. The gRPC check is switched off.
    assert_eq!(checks.len(), 3, "{text}");
    assert!(text.contains("\"http://10.0.0.1:8080/up\""), "{text}");
    assert!(text.contains("\"10.0.0.1:8080\""), "{text}");
}

#[test]
fn bad_setting_skips_the_container_with_a_reason() {
    for (key, value, reason) in [
        ("SERVICE_CHECK_SCRIPT", "true", "SERVICE_CHECK_SCRIPT is refused"),
        ("SERVICE_80_CHECK_CMD", "true", "SERVICE_CHECK_CMD is refused"),
        ("SERVICE_CHECK_HTTP", "health", "must be a path"),
        ("SERVICE_CHECK_HTPP", "/", "is not known"),
        ("SERVICE_CHECK_TTL", "soon", "soon"),
        ("SERVICE_8080_NAME", "web", "exposes no port 8080"),
        ("SERVICE_9_NAME", "web", "9/tcp is not published"),
    ] {
        let skip = map(&json!({"SERVICE_NAME": "web", key: value}), &[]).unwrap_err();
        assert_eq!(skip.service, "web");
        assert!(skip.reason.to_string().contains(reason), "{skip:?}");
    }

    // `~1` is the slash of `80/tcp` in a JSON pointer.
    let loopback = [("/NetworkSettings/Ports/80~1tcp/0/HostIp", json!("127.0.0.1"))];
    let skip = map(&json!({"SERVICE_NAME": "web"}), &loopback).unwrap_err();
    assert!(
        matches!(*skip.reason, SkipReason::Unreachable(EndpointError::LoopbackOnly { .. })),
        "{skip:?}"
    );
}

#[test]
fn stop_signal_is_a_name_or_a_number() {
    for (configured, number) in [
        (json!(null), "15"),
        (json!("SIGQUIT"), "3"),
        (json!("winch"), "28"),
        (json!(10), "10"),
        (json!("SIGRTMIN+3"), "37"),
    ] {
        let container: Container =
            serde_json::from_value(json!({"Config": {"StopSignal": configured}})).unwrap();
        assert!(container.stops_on(number), "{configured}");
        // SIGKILL (9) stops any container, and SIGHUP (1) none of these.
        assert!(container.stops_on("9"), "{configured}");
        assert!(!container.stops_on("1"), "{configured}");
    }
}

/// Returns the checks that `labels` ask for at 10.0.0.1:8080.
fn checks_of(labels: &Value) -> Vec<Value> {
    let container: Container =
        serde_json::from_value(json!({"Config": {"Labels": labels}})).unwrap();
    checks(&Settings::of(&container, "80"), "10.0.0.1:8080".parse().unwrap()).unwrap()
}

/// Maps the service `web` with the ports 1 to `count`, each published under its own number.
fn map_range(count: usize) -> Result<Vec<ServiceDefinition>, Skip> {
    let binding = |port: usize| (format!("{port}/tcp"), json!([{"HostPort": port.to_string()}]));
    let ports: Value = (1..=count).map(binding).collect();
    map(&json!({"SERVICE_NAME": "web"}), &[("/NetworkSettings/Ports", ports)])
}

#[test]
fn settings_of_checks_reach_the_check() {
    let labels = json!({
        "SERVICE_CHECK_HTTPS": "/up",
        "SERVICE_CHECK_HTTPS_METHOD": "HEAD",
        "SERVICE_CHECK_INTERVAL": "3s",
        "SERVICE_CHECK_TIMEOUT": "1s",
        "SERVICE_CHECK_INITIAL_STATUS": "passing",
        "SERVICE_CHECK_TLS_SKIP_VERIFY": "true",
    });
    let expected = json!({
        "HTTP": "https://10.0.0.1:8080/up",
        "Method": "HEAD",
        "Interval": "3s",
        "Timeout": "1s",
        "Status": "passing",
        "TLSSkipVerify": true,
    });
    assert_eq!(checks_of(&labels), [expected]);
}

#[test]
fn check_runs_every_ten_seconds_unless_it_has_a_ttl() {
    let labels = json!({
        "SERVICE_CHECK_GRPC": "true",
        "SERVICE_CHECK_GRPC_USE_TLS": "1",
        "SERVICE_CHECK_TTL": "9s",
    });
    let found = checks_of(&labels);
    assert_eq!(found[0]["GRPC"], "10.0.0.1:8080");
    assert_eq!(found[0]["GRPCUseTLS"], true);
    assert_eq!(found[0]["Interval"], "10s");
    assert_eq!(found[1], json!({"TTL": "9s", "Status": null}));
}

#[test]
fn empty_false_and_zero_switch_a_setting_off() {
    for value in ["", "false", "0"] {
        assert!(checks_of(&json!({"SERVICE_CHECK_TCP": value})).is_empty(), "{value}");
        let labels = json!({"SERVICE_NAME": "web", "SERVICE_IGNORE": value});
        assert_eq!(map(&labels, &[]).unwrap().len(), 1, "{value}");
    }
}

#[test]
fn two_ports_cannot_share_an_id() {
    let labels = json!({"SERVICE_NAME": "web", "SERVICE_ID": "one"});
    // In the host's network, both exposed ports (80 and 9) are reachable.
    let skip = map(&labels, &[("/HostConfig/NetworkMode", json!("host"))]).unwrap_err();
    assert_eq!(skip.reason.to_string(), r#"two ports have the ID "one": use SERVICE_9_ID"#);
}

#[test]
fn container_has_at_most_256_instances() {
    assert_eq!(map_range(256).unwrap().len(), 256);
    assert_eq!(*map_range(257).unwrap_err().reason, SkipReason::TooManyPorts { limit: 256 });
}

#[test]
fn instance_has_at_most_16_named_ports() {
    let endpoint = Endpoint { address: None, port: 8080 };
    let port = |number| Port { number, is_udp: false, endpoint: Ok(endpoint) };
    let numbers = (1..=17).map(|number: u16| number.to_string()).collect_vec();
    let all = numbers.iter().map(String::as_str).map(port).collect_vec();

    // The instance's own port is the last of the 17, and must still be listed.
    let named = named_ports(&Container::default(), &all[16], &all);

    assert_eq!(named.len(), 16);
    assert_eq!(named[0], json!({"Name": "17", "Port": 8080, "Default": true}));
}

#[test]
fn container_without_a_published_port_is_skipped_only_if_it_has_a_name() {
    let unpublished = [("/NetworkSettings/Ports", json!({}))];
    let all = Config { all: true, ..Config::default() };
    assert_eq!(map_with(&all, &json!({}), &unpublished), Ok(Vec::new()));
    let skip = map(&json!({"SERVICE_NAME": "web"}), &unpublished).unwrap_err();
    assert_eq!(
        skip.reason.to_string(),
        "its port 80/tcp is not published: use -p, or set docker.network"
    );
}

#[test]
fn network_gives_its_ipv6_address_if_it_has_no_other() {
    let networks = json!({
        "both": {"IPAddress": "172.18.0.2", "GlobalIPv6Address": "fd00::2"},
        "six": {"GlobalIPv6Address": "fd00::3"},
    });
    let container: Container =
        serde_json::from_value(json!({"NetworkSettings": {"Networks": networks}})).unwrap();
    assert_eq!(network_address(&container, "both").unwrap().to_string(), "172.18.0.2");
    assert_eq!(network_address(&container, "six").unwrap().to_string(), "fd00::3");
    assert!(network_address(&container, "other").is_err());
}

#[test]
fn marker_has_the_first_63_characters_of_the_service_as_its_tag() {
    let skip = Skip::new(&"a".repeat(64), SkipReason::NoPort);
    let marker = skipped(&crate::fixture::container("running"), &skip, &node()).unwrap().service;
    assert_eq!(marker.name.as_str(), "herald-skipped");
    assert_eq!(marker.tags.join("+"), "a".repeat(63));
}
