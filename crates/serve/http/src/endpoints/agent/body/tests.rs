use std::time::Duration;

use proptest::prelude::*;

use herald_local::{CHECK_FIELDS, CheckKind};
use herald_types::{CheckType, Weights};

use super::*;
use crate::arbitrary::body;
use crate::extract::decode_body;

/// Decodes and validates a service registration.
fn service(text: &str) -> ApiResult<ServiceDefinition> {
    decode_body::<ServiceBody>(text.as_bytes())?.validate()
}

/// Decodes and validates a check registration.
fn check(text: &str) -> ApiResult<CheckDefinition> {
    decode_body::<CheckBody>(text.as_bytes())?.validate()
}

/// Returns the error of a rejected registration as `<status> <message>`.
fn rejection<T: std::fmt::Debug>(result: ApiResult<T>) -> String {
    let error = result.unwrap_err();
    format!("{} {}", error.status().as_u16(), error.text())
}

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

#[test]
fn service_needs_only_a_name() {
    let definition = service(r#"{"Name":"web"}"#).unwrap();
    assert_eq!(definition.service.id.as_str(), "web");
    assert_eq!(definition.service.weights, Weights::default());
    assert_eq!(definition.service.tagged_addresses, None);
    assert!(definition.checks.is_empty());
}

#[test]
fn spring_cloud_consul_registers_with_an_http_check() {
    let definition = service(
        r#"{"ID":"app-8080","Name":"app","Tags":["v=1"],"Address":"10.0.0.1",
            "Meta":{"secure":"false"},"Port":8080,"EnableTagOverride":null,"Checks":null,
            "Check":{"Interval":"10s","HTTP":"http://10.0.0.1:8080/actuator/health","Timeout":"2s",
                "Header":{"X-Probe":["a","b"]},"TLSSkipVerify":null,
                "DeregisterCriticalServiceAfter":"90s"}}"#,
    )
    .unwrap();
    let [check] = &definition.checks[..] else {
        panic!("{:?}", definition.checks);
    };
    assert_eq!(check.kind.check_type(), CheckType::Http);
    assert_eq!(check.deregister_critical_service_after, Some(seconds(90)));
    assert_eq!(definition.service.meta.get("secure"), Some("false"));
}

#[test]
fn spring_cloud_consul_registers_with_a_ttl_check() {
    let definition =
        service(r#"{"ID":"app","Name":"app","Check":{"TTL":"30s","Status":null}}"#).unwrap();
    assert_eq!(definition.checks[0].kind, CheckKind::Ttl(seconds(30)));
}

#[test]
fn python_consul_sends_lowercase_keys() {
    let definition = service(
        r#"{"name":"foo","id":"f1","address":"10.0.0.2","port":5000,"tags":["a"],
            "enabletagoverride":true,"meta":{"k":"v"},"weights":{"passing":3,"warning":1},
            "check":{"http":"http://10.0.0.2:5000","interval":"10s","timeout":"5s",
                "DeregisterCriticalServiceAfter":"1m","header":{"x":["y"]},"TLSSkipVerify":true},
            "checks":[{"ttl":"20s","name":"beat","checkid":"b1","notes":"n"}]}"#,
    )
    .unwrap();
    assert!(definition.service.enable_tag_override);
    // The arguments are the passing and the warning weight.
    assert_eq!(definition.service.weights, Weights::validated(3, 1).unwrap());
    // Checks from the `checks` list come before the single `check`.
    let [ttl, http] = &definition.checks[..] else {
        panic!("{:?}", definition.checks);
    };
    assert_eq!(ttl.id.as_ref().unwrap().as_str(), "b1");
    assert_eq!(ttl.kind, CheckKind::Ttl(seconds(20)));
    assert_eq!(http.kind.check_type(), CheckType::Http);
}

#[test]
fn python_consul_registers_standalone_checks() {
    let definition =
        check(r#"{"name":"disk","id":"d1","ttl":"10s","notes":"n","serviceid":"f1"}"#).unwrap();
    assert_eq!(definition.id.unwrap().as_str(), "d1");
    assert_eq!(definition.service_id.unwrap().as_str(), "f1");
}

#[test]
fn every_check_field_is_accepted_in_every_spelling() {
    // `CHECK_FIELDS` pairs the snake_case name of each check field with a sample value in JSON. The
    // values asserted below are those samples.
    let spellings = [
        |name: &str| name.to_owned(),
        |name: &str| name.replace('_', ""),
        |name: &str| name.replace('_', "").to_uppercase(),
    ];
    for spell in spellings {
        let members: Vec<_> = CHECK_FIELDS
            .iter()
            .map(|(name, value)| format!("\"{}\":{value}", spell(name)))
            .collect();
        let fields = members.join(",");

        let standalone = check(&format!("{{{fields}}}")).unwrap();
        let web = service(&format!(r#"{{"Name":"web","Check":{{{fields}}}}}"#)).unwrap();

        let [embedded] = &web.checks[..] else {
            panic!("{web:?}");
        };
        let CheckKind::Http(_, http) = &embedded.kind else {
            panic!("{embedded:?}");
        };
        assert!(http.disable_redirects && http.tls_skip_verify);
        assert_eq!((&*http.tls_server_name, &*http.method), ("x", "PUT"));
        assert_eq!(standalone.kind, embedded.kind);
        assert_eq!(standalone.service_id.unwrap().as_str(), "web");
        assert_eq!((embedded.success_before_passing, embedded.failures_before_warning), (2, 2));
    }
}

#[test]
fn service_accepts_fields_of_newer_consul_versions() {
    let register = |fields: &str| service(&format!(r#"{{"Name":"web",{fields}}}"#));
    let port = |fields: &str| register(fields).unwrap().service.port;

    // The service's port is the default entry of `Ports`, which `Port` may only repeat.
    let ports = r#""Ports":[{"Name":"a","Port":81},{"Name":"b","Port":82,"Default":true}]"#;
    assert_eq!(port(ports), 82);
    assert_eq!(port(&format!(r#""Port":82,{ports}"#)), 82);
    let without_default = r#""ports":[{"name":"a","port":81}]"#;
    for invalid in [without_default, &format!(r#""Port":80,{ports}"#)] {
        let error = rejection(register(invalid));
        assert!(error.contains("Invalid Ports"), "{error}");
    }

    let other_fields =
        r#""Namespace":"default","Partition":"","SocketPath":"/x","Locality":{"Region":"r"}"#;
    // These fields are accepted. The body has no `Port`, which defaults to 0.
    assert_eq!(port(other_fields), 0);
    let error = rejection(register(r#""Partition":"other""#));
    assert!(error.starts_with("400 ") && error.contains("Partition"), "{error}");
}

#[test]
fn invalid_address_is_rejected_with_field_name() {
    for fields in [
        r#""Address":"http://localhost""#,
        r#""Address":"10.0.0.9:8080""#,
        r#""TaggedAddresses":{"lan_ipv4":{"Address":"${HOST_IP}","Port":1}}"#,
    ] {
        let error = rejection(service(&format!(r#"{{"Name":"web",{fields}}}"#)));
        assert!(error.starts_with("400 ") && error.contains("Address: "), "{error}");
    }
}

#[test]
fn snake_case_is_accepted_as_in_consul() {
    let definition = service(
        r#"{"name":"a","enable_tag_override":true,
            "tagged_addresses":{"lan":{"address":"10.0.0.1","port":1}},
            "check":{"ttl":"1s","deregister_critical_service_after":"2s"}}"#,
    )
    .unwrap();
    assert!(definition.service.enable_tag_override);
    let tagged = definition.service.tagged_addresses.unwrap();
    assert_eq!(tagged.get("lan").unwrap().port, 1);
    let after = definition.checks[0].deregister_critical_service_after;
    assert_eq!(after, Some(seconds(2)));

    let docker = check(
        r#"{"name":"a","script_args":["x"],"interval":"1s","docker_container_id":"c",
            "tls_skip_verify":true,"service_id":"s"}"#,
    );
    assert_eq!(docker.unwrap().kind.check_type(), CheckType::Docker);
}

#[test]
fn tls_defaults_on_for_h2ping_and_off_for_grpc() {
    let tls = |fields: &str| {
        let body = format!(r#"{{"name":"a","interval":"1s",{fields}}}"#);
        match check(&body).unwrap().kind {
            CheckKind::H2Ping { tls, .. } | CheckKind::Grpc { tls, .. } => tls,
            other => panic!("{other:?}"),
        }
    };
    assert!(tls(r#""h2ping":"a:1""#));
    assert!(!tls(r#""h2ping":"a:1","h2pingusetls":false"#));
    assert!(!tls(r#""grpc":"a:1""#));
    assert!(tls(r#""grpc":"a:1","grpcusetls":true"#));
}

#[test]
fn empty_checks_are_ignored() {
    let definition =
        service(r#"{"Name":"a","Check":{},"Checks":[{},null,{"Name":null}]}"#).unwrap();
    assert!(definition.checks.is_empty());
}

#[test]
fn checks_list_precedes_single_check() {
    let definition =
        service(r#"{"Name":"a","Check":{"TTL":"1s"},"Checks":[{"TTL":"2s"}]}"#).unwrap();
    let ttls: Vec<_> = definition.checks.iter().filter_map(|check| check.kind.ttl()).collect();
    assert_eq!(ttls, [seconds(2), seconds(1)]);
}

#[test]
fn trailing_data_after_body_is_ignored() {
    assert!(service(r#"{"Name":"a"} junk"#).is_ok());
}

/// Asserts that each body is rejected with 400 and the given message.
fn assert_rejected(cases: &[(&str, &str)]) {
    for (body, expected) in cases {
        let expected = format!("400 {expected}");
        assert_eq!(rejection(service(body)), expected, "{body}");
    }
}

#[test]
fn undecodable_bodies_are_rejected() {
    assert_rejected(&[
        ("", "Request decode failed: EOF"),
        (r#"{"Name":"a""#, "Request decode failed: unexpected EOF"),
        (r#"{"Name":"a","Bogus":null}"#, r#"Request decode failed: json: unknown field "Bogus""#),
        (
            r#"{"Name":"a","Datacenter":"dc1"}"#,
            r#"Request decode failed: json: unknown field "Datacenter""#,
        ),
        (
            r#"{"Name":"a","Check":{"ID":"x","TTL":"1s"}}"#,
            r#"Request decode failed: json: unknown field "Check.ID""#,
        ),
        (
            r#"{"Name":"a","Check":{"Script":"x","Interval":"1s"}}"#,
            r#"Request decode failed: json: unknown field "Check.Script""#,
        ),
        (
            r#"{"Name":"a","Port":70000}"#,
            "Request decode failed: field Port: expected an integer of 0 to 65535, got 70000",
        ),
        (
            r#"{"Name":"a","Port":-1}"#,
            "Request decode failed: field Port: expected an integer of 0 to 65535, got -1",
        ),
        (
            r#"{"Name":"a","Check":{"TTL":""}}"#,
            r#"Request decode failed: field Check.TTL: time: invalid duration """#,
        ),
        (
            r#"{"Name":"a","Check":{"TTL":"20"}}"#,
            r#"Request decode failed: field Check.TTL: time: missing unit in duration "20""#,
        ),
    ]);
}

#[test]
fn invalid_services_are_rejected() {
    // One byte more than a DNS label may have.
    let label = "x".repeat(64);
    assert_rejected(&[
        ("{}", "Missing service name"),
        (r#"{"Name":null}"#, "Missing service name"),
        (
            &format!(r#"{{"Name":"{label}"}}"#),
            &format!(
                "service name \"{label}\" has a label of 64 bytes, 1 to 63 are allowed (RFC 1035 section 2.3.4)"
            ),
        ),
        (
            r#"{"Name":"a","Weights":{"Passing":0}}"#,
            "Invalid Weights: Passing must be greater than 0",
        ),
        (
            r#"{"Name":"a","Weights":{"Passing":1,"Warning":65536}}"#,
            "Invalid Weights: DNS Weight must be between 0 and 65535",
        ),
    ]);
}

#[test]
fn metadata_limits_are_enforced() {
    // Each of these exceeds its limit by one.
    let key = "k".repeat(129);
    let value = "v".repeat(513);
    let pairs: Vec<_> = (0..65).map(|number| format!(r#""k{number}":"""#)).collect();
    let too_many_pairs = pairs.join(",");

    let message = |key: &str, value: &str, reason: &str| {
        format!("Invalid Service Meta: Couldn't load metadata pair ('{key}', '{value}'): {reason}")
    };
    assert_rejected(&[
        (
            r#"{"Name":"a","Meta":{"a\tb":"x"}}"#,
            &message("a\tb", "x", "Key contains invalid characters"),
        ),
        (
            &format!(r#"{{"Name":"a","Meta":{{"{key}":""}}}}"#),
            &message(&key, "", "Key is too long (limit: 128 characters)"),
        ),
        (
            &format!(r#"{{"Name":"a","Meta":{{"k":"{value}"}}}}"#),
            &message("k", &value, "Value is too long (limit: 512 characters)"),
        ),
        (
            &format!(r#"{{"Name":"a","Meta":{{{too_many_pairs}}}}}"#),
            "Invalid Service Meta: Node metadata cannot contain more than 64 key/value pairs",
        ),
    ]);
}

#[test]
fn invalid_service_checks_are_rejected() {
    assert_rejected(&[
        (
            r#"{"Name":"a","Check":{"TTL":"1s","Status":"PASSING"}}"#,
            "Status for checks must 'passing', 'warning', 'critical'",
        ),
        (r#"{"Name":"a","Check":{"Notes":"n"}}"#, "Invalid check: TTL must be > 0 for TTL checks"),
        (
            r#"{"Name":"a","Check":{"HTTP":"http://a/"}}"#,
            "Invalid check: Interval must be > 0 for Script, HTTP, or TCP checks",
        ),
        (
            r#"{"Name":"a","Check":{"TTL":"1s","Interval":"1s"}}"#,
            "Invalid check: Interval and TTL cannot both be specified",
        ),
        (
            r#"{"Name":"a","Check":{"TTL":"1s","AliasNode":"n"}}"#,
            "Invalid check: TTL must be not be set for Alias checks",
        ),
    ]);
}

#[test]
fn http_check_without_scheme_is_rejected_with_suggestion() {
    let body = |url| format!(r#"{{"Name":"a","Check":{{"HTTP":"{url}","Interval":"1s"}}}}"#);
    for (url, suggestion) in [
        ("localhost:80/health", "http://localhost:80/health"),
        ("10.0.0.1", "http://10.0.0.1"),
        ("user:secret@a:80/b@c", "http://a:80/b@c"),
        ("htp:/user:secret@a/b", "http://host:8080/health"),
        ("tcp://a:80", "http://a:80"),
    ] {
        let text = "Invalid check: HTTP must begin with http:// or https://, as in";
        assert_rejected(&[(&body(url), &format!("{text} \"{suggestion}\""))]);
    }
    // A bare path refers to the service's own address and port, and leading spaces are ignored.
    for url in ["http://a", "HTTPS://a/b", "/health", " http://a/"] {
        assert!(service(&body(url)).is_ok(), "{url}");
    }
}

#[test]
fn invalid_checks_are_rejected_with_field_value_and_limit() {
    for (body, expected) in [
        (r#"{"TTL":"1s"}"#, "Missing check name"),
        (
            r#"{"Name":"a","CheckID":"x","TTL":"1s"}"#,
            r#"Request decode failed: json: unknown field "CheckID""#,
        ),
        (r#"{"Name":"a","TTL":"1s","Status":"bogus"}"#, "Bad check status"),
        (
            r#"{"Name":"a","TTL":"-1s"}"#,
            r#"Request decode failed: field TTL: duration "-1s" is below zero"#,
        ),
    ] {
        assert_eq!(rejection(check(body)), format!("400 {expected}"), "{body}");
    }
}

/// The keys from which the property tests build request bodies.
const FIELDS: &[&str] = &[
    "ID",
    "Name",
    "Tags",
    "Address",
    "Port",
    "Meta",
    "EnableTagOverride",
    "TaggedAddresses",
    "Weights",
    "Passing",
    "Warning",
    "Check",
    "Checks",
    "CheckID",
    "ServiceID",
    "Notes",
    "Status",
    "Output",
    "TTL",
    "Interval",
    "Timeout",
    "HTTP",
    "Header",
    "Method",
    "TCP",
    "Args",
    "AliasNode",
    "OutputMaxSize",
    "FailuresBeforeCritical",
    "DeregisterCriticalServiceAfter",
    "lan",
];

/// Returns the error's status code, or `None` on success.
fn status<T>(result: Result<T, ApiError>) -> Option<u16> {
    result.err().map(|error| error.status().as_u16())
}

proptest! {
    #[test]
    fn any_json_is_accepted_or_gets_400(text in body(FIELDS)) {
        let bytes = text.as_bytes();
        let service = decode_body(bytes).and_then(ServiceBody::validate);
        let check = decode_body(bytes).and_then(CheckBody::validate);
        let update = decode_body::<UpdateBody>(bytes);
        for status in [status(service), status(check), status(update)] {
            prop_assert!(matches!(status, None | Some(400)), "{status:?}");
        }
    }

    #[test]
    fn arbitrary_bytes_do_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
        drop(decode_body::<ServiceBody>(&bytes));
        drop(decode_body::<CheckBody>(&bytes));
    }

    #[test]
    fn accepted_services_have_valid_values(name in ".{0,80}", port in any::<i32>()) {
        let body = serde_json::json!({"Name": name, "Port": port}).to_string();
        let is_label = (1..=63).contains(&name.len()) && !name.contains('.');
        let is_port = (0..=65_535).contains(&port);
        // A valid name and port are always accepted, and an invalid port never is.
        if is_label && is_port {
            prop_assert!(service(&body).is_ok());
        }
        if !is_port {
            prop_assert!(service(&body).is_err());
        }
    }
}
