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
    "18446744073709551615",
    "2562047h",
    "%00",
    "%ff",
    "%F0%9F%A6%80.%E2%80%AE",
    "a%0d%0aX-Injected:%201%0d%0a%0d%0a%3Cb%3E",
];
/// Endpoints that stop the agent, connect to other machines or never finish their response.
const SKIPPED: [&str; 4] =
    ["/v1/agent/leave", "/v1/agent/join/", "/v1/agent/monitor", "/v1/agent/dns/queries"];

/// Returns the targets that put `value` into the path of an operation, and into each of its query
/// parameters in turn.
fn targets(api: &Value, path: &str, operation: &Value, value: &str) -> Vec<String> {
    let fill = |value| {
        let segments = path.split('/').map(|it| if it.starts_with('{') { value } else { it });
        segments.collect::<Vec<_>>().join("/")
    };
    let mut targets = vec![fill(value)];
    for parameter in operation["parameters"].as_array().into_iter().flatten() {
        let shared = parameter["$ref"].as_str().and_then(|it| api.pointer(&it[1..]));
        let parameter = shared.unwrap_or(parameter);
        let name = parameter["name"].as_str().unwrap();
        if parameter["in"] == "query" {
            // The first `wait` counts. The second keeps a valid index from blocking the request.
            targets.push(format!("{}?{name}={value}&wait=1ms", fill("consul")));
        }
    }
    targets
}

#[tokio::test]
async fn odd_parameters_get_a_response_without_injected_content_from_every_endpoint() {
    let agent = TestAgent::start_registered().await;
    let api: Value = serde_json::from_str(include_str!("../../docs/openapi.json")).unwrap();
    let paths = api["paths"].as_object().unwrap().iter();
    let mut count = 0;
    for (path, operations) in
        paths.filter(|(path, _)| !SKIPPED.iter().any(|it| path.starts_with(it)))
    {
        for (method, operation) in operations.as_object().unwrap() {
            let method = method.to_uppercase();
            let all = ODD_VALUES.iter().flat_map(|it| targets(&api, path, operation, it));
            for target in all.unique() {
                // A handler that panics closes the connection, which makes `request` fail.
                let headers = [("Content-Type", "text/html"), ("Accept", "text/html")];
                let reply = request(agent.http_address(), &method, &target, &headers, "").await;
                assert_eq!(reply.header("X-Injected"), None, "{method} {target}");
                let is_html = reply.header("Content-Type").is_some_and(|it| it.contains("html"));
                assert!(!(is_html && reply.text().contains("<b>")), "{method} {target}");
                count += 1;
            }
        }
    }
    assert!(count > 1_000, "{count}");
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
    agent.register(json!({"Name": "wpad-files"})).await;
    agent.stop().await;
    let from_file = TestAgent::try_with_config(r#"{"service": {"name": "wpad"}}"#).await;
    assert!(from_file.err().unwrap().to_string().contains("is reserved"));
}
