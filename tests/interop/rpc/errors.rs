//! An unsupported method is an error that the agent returns immediately, without affecting other
//! calls.

use std::time::Duration;

use serde_json::{Value, json};

use super::{Pair, pair};
use crate::support::http::{self, Reply};

/// Maximum time until an error: far less than the agent spends on retrying a call.
const AT_ONCE: Duration = Duration::from_secs(3);

async fn ask(pair: &Pair, method: &str, path: &str, body: &Value) -> Reply {
    let body = if body.is_null() {
        String::new()
    } else {
        body.to_string()
    };
    let asked = http::request(pair.agent.http(), method, path, &[], &body);
    let reply = tokio::time::timeout(AT_ONCE, asked).await;
    reply.unwrap_or_else(|_| panic!("{method} {path} hangs"))
}

#[tokio::test]
#[ignore = "needs Consul"]
async fn what_is_not_served_is_an_error_at_once() {
    let pair = pair().await;
    pair.register(json!({"Name": "web", "Port": 80, "Address": "10.1.0.1"}))
        .await;
    let none = Value::Null;
    for (method, path, body, text) in [
        ("GET", "config/service-defaults", &none, "ConfigEntry.List"),
        ("GET", "connect/intentions", &none, "Intention.List"),
        ("GET", "discovery-chain/web", &none, "DiscoveryChain.Get"),
        (
            "GET",
            "operator/autopilot/configuration",
            &none,
            "Operator.",
        ),
    ] {
        let path = format!("/v1/{path}");
        let reply = ask(&pair, method, &path, body).await;
        let have = reply.text();
        assert_eq!(reply.status, 500, "{path}: {have}");
        assert!(have.contains("rpc: can't find"), "{path}: {have}");
        assert!(have.contains(text), "{path}: {have}");
    }
    // Features that Consul can disable are reported as disabled, with Consul's messages.
    for (path, status) in [
        ("/v1/acl/tokens", 401),
        ("/v1/connect/ca/roots", 500),
        ("/v1/query/none/execute", 404),
    ] {
        let reply = ask(&pair, "GET", path, &none).await;
        assert_eq!(reply.status, status, "{path}: {}", reply.text());
    }
    assert_eq!(
        format!("{:?}", pair.agent.ask("none.query.consul A").await.code()),
        "NXDomain"
    );
    let saved = pair.agent.run(&["snapshot", "save", "/dev/null"]).await;
    assert_ne!(saved.code, 0, "{}", saved.out);
    assert!(!saved.err.is_empty());
    // Other calls still work over the same connection.
    pair.resolves("web.service.consul A", &["10.1.0.1"]).await;
    assert_eq!(pair.agree("/v1/health/service/web").await.status, 200);
}

/// Returns invalid registration bodies, with their expected errors.
fn wrong_registrations() -> [(Value, &'static str); 4] {
    [
        (
            json!({"Node": "ext"}),
            "rpc error making call: Must provide address if SkipNodeUpdate is not set",
        ),
        (
            json!({"Node": "ext", "Address": "10.2.0.1", "Service": {"ID": "x"}}),
            "rpc error making call: Must provide service name with ID",
        ),
        (
            json!({"Node": "ext", "ID": "short", "Address": "10.2.0.1"}),
            "rpc error making call: Bad node ID",
        ),
        (
            json!({"Node": "ext", "Address": "10.2.0.1", "Check": {"Node": "other", "Name": "n"}}),
            "does not match node",
        ),
    ]
}

#[tokio::test]
#[ignore = "needs Consul"]
async fn mistakes_are_told_in_the_same_words() {
    let pair = pair().await;
    let refused = async |method, path, body: &Value, expected: &str| {
        let reply = ask(&pair, method, path, body).await;
        let have = reply.text();
        assert_eq!(reply.status, 500, "{path} {body}: {have}");
        assert!(have.contains(expected), "{path} {body}: {have}");
    };
    for (path, expected) in [
        (
            "/v1/health/service/web?filter=(",
            "rpc error making call: Failed to create boolean expression evaluator",
        ),
        (
            "/v1/catalog/nodes?filter=Color%20==%20red",
            "Selector \"Color\" is not valid",
        ),
        ("/v1/catalog/nodes?dc=dc9", "No path to datacenter"),
    ] {
        refused("GET", path, &Value::Null, expected).await;
    }
    for (body, expected) in &wrong_registrations() {
        refused("PUT", "/v1/catalog/register", body, expected).await;
    }
    let text = "rpc error making call: Must provide node";
    refused("PUT", "/v1/catalog/deregister", &json!({}), text).await;
    let body = json!({"Node": "c", "Coord": {"Vec": [0.0], "Error": 1.0}});
    let text = "rpc error making call: incompatible coordinate";
    refused("PUT", "/v1/coordinate/update", &body, text).await;
    assert!(!pair.server.has_node("ext").await, "nothing has changed");
    let missing = pair.agent.ask("web.service.dc9.consul A").await;
    assert_eq!(format!("{:?}", missing.code()), "NXDomain");
}
