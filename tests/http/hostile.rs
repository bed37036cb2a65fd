//! Requests that try to crash the agent, to inject content, or to take over a special name.

use itertools::Itertools as _;
use serde_json::{Value, json};

use crate::support::agent::TestAgent;
use crate::support::http::{get, put, request};

/// Values at the edges of what parameters accept, encoded for a URL. The last has a line break and
/// markup.
const ODD_VALUES: [&str; 9] = [
    "",
    "0",
    "-1",
    // `u64::MAX`, and the longest duration in whole hours that Go can represent.
    "18446744073709551615",
    "2562047h",
    // A NUL, and a byte that is not UTF-8.
    "%00",
    "%ff",
    // An emoji and a right-to-left override.
    "%F0%9F%A6%80.%E2%80%AE",
    "a%0d%0aX-Injected:%201%0d%0a%0d%0a%3Cb%3E",
];
/// Endpoints that stop the agent, connect to other machines or never finish their response.
const SKIPPED: [&str; 4] =
    ["/v1/agent/leave", "/v1/agent/join/", "/v1/agent/monitor", "/v1/agent/dns/queries"];

/// Replaces each placeholder in `path`, such as `{name}`, with `value`.
fn fill_placeholders(path: &str, value: &str) -> String {
    path.split('/').map(|segment| if segment.starts_with('{') { value } else { segment }).join("/")
}

/// Returns the definition of `parameter`, following its `$ref` if it has one.
fn resolve_parameter<'a>(openapi: &'a Value, parameter: &'a Value) -> &'a Value {
    let Some(reference) = parameter["$ref"].as_str() else {
        return parameter;
    };
    // A reference is `#` followed by a JSON pointer.
    openapi.pointer(&reference[1..]).expect("the reference names a shared parameter")
}

/// Returns the targets that put `value` into the path of an operation, and into each of its query
/// parameters in turn.
fn targets(openapi: &Value, path: &str, operation: &Value, value: &str) -> Vec<String> {
    let mut targets = vec![fill_placeholders(path, value)];
    let Some(parameters) = operation["parameters"].as_array() else {
        return targets;
    };

    let valid_path = fill_placeholders(path, "consul");
    for parameter in parameters {
        let definition = resolve_parameter(openapi, parameter);
        let name = definition["name"].as_str().unwrap();
        if definition["in"] == "query" {
            // The final `wait` keeps a valid `index` from blocking the request. If `name` is itself
            // `wait`, the odd value still applies, because the first occurrence counts.
            targets.push(format!("{valid_path}?{name}={value}&wait=1ms"));
        }
    }
    targets
}

/// Sends a request, and asserts that the response has no injected header or markup.
async fn assert_nothing_injected(agent: &TestAgent, method: &str, target: &str) {
    let headers = [("Content-Type", "text/html"), ("Accept", "text/html")];
    // A handler that panics closes the connection, which makes `request` fail.
    let reply = request(agent.http_address(), method, target, &headers, "").await;

    assert_eq!(reply.header("X-Injected"), None, "{method} {target}");
    let content_type = reply.header("Content-Type").unwrap_or_default();
    if content_type.contains("html") {
        assert!(!reply.text().contains("<b>"), "{method} {target}");
    }
}

#[tokio::test]
async fn odd_parameters_get_a_response_without_injected_content_from_every_endpoint() {
    let agent = TestAgent::start_registered().await;
    let openapi: Value = serde_json::from_str(include_str!("../../docs/openapi.json")).unwrap();

    let mut request_count = 0;
    for (path, operations) in openapi["paths"].as_object().unwrap() {
        if SKIPPED.iter().any(|prefix| path.starts_with(prefix)) {
            continue;
        }
        for (method, operation) in operations.as_object().unwrap() {
            let odd_targets =
                ODD_VALUES.iter().flat_map(|value| targets(&openapi, path, operation, value));
            for target in odd_targets.unique() {
                assert_nothing_injected(&agent, &method.to_uppercase(), &target).await;
                request_count += 1;
            }
        }
    }

    // Guard against passing because few operations were found, and check that the agent still
    // works.
    assert!(request_count > 1_000, "{request_count}");
    assert_eq!(put(agent.http_address(), "/v1/kv/a", "b").await.json(), true);
    agent.stop().await;
}

#[tokio::test]
async fn service_names_that_machines_look_up_on_their_own_are_reserved() {
    let agent = TestAgent::start().await;
    let address = agent.http_address();
    agent.register_in_catalog(json!({"Node": "a", "Address": "10.0.0.1"})).await;

    for name in ["wpad", "WPAD", "isatap", "localhost"] {
        let service = json!({"ID": "other", "Service": name});
        for (path, body) in [
            ("/v1/agent/service/register", json!({"ID": "other", "Name": name})),
            (
                "/v1/catalog/register",
                json!({"Node": "a", "Address": "10.0.0.1", "Service": service}),
            ),
            ("/v1/txn", json!([{"Service": {"Verb": "set", "Node": "a", "Service": service}}])),
        ] {
            let reply = put(address, path, &body.to_string()).await;
            let text = reply.text();
            assert!((400..500).contains(&reply.status), "{path}: {text}");
            assert!(text.contains("is reserved"), "{path}: {text}");
        }

        let instances = get(address, &format!("/v1/catalog/service/{name}")).await;
        assert_eq!(instances.json(), json!([]));
    }

    // A name that only begins with a reserved name is accepted.
    agent.register(json!({"Name": "wpad-files"})).await;
    agent.stop().await;

    let from_file = TestAgent::try_with_config(r#"{"service": {"name": "wpad"}}"#).await;
    assert!(from_file.err().unwrap().to_string().contains("is reserved"));
}
