//! When a Consul client agent calls an RPC method that herald does not support, it gets an error
//! immediately, and its other calls are unaffected.
//!
//! `pair()` starts the herald server `h` (`pair.server`) and the Consul client agent `c`
//! (`pair.agent`), which joins it.

use std::time::Duration;

use serde_json::{Value, json};

use super::{Pair, pair};
use crate::support::http::{self, Reply};

/// How soon an error must arrive. This is far less than the time for which the agent would retry a
/// call.
const ERROR_DEADLINE: Duration = Duration::from_secs(3);

async fn request_with_deadline(pair: &Pair, method: &str, path: &str, body: &Value) -> Reply {
    let body = if body.is_null() { String::new() } else { body.to_string() };
    let pending = http::request(pair.agent.http(), method, path, &[], &body);
    let reply = tokio::time::timeout(ERROR_DEADLINE, pending).await;
    reply.unwrap_or_else(|_| panic!("{method} {path} hangs"))
}

#[tokio::test]
#[ignore = "needs Consul"]
async fn unsupported_methods_fail_immediately() {
    let pair = pair().await;
    pair.register(json!({"Name": "web", "Port": 80, "Address": "10.1.0.1"})).await;
    let no_body = Value::Null;

    // herald answers these with an empty list instead of an error. Agents poll them, and would log
    // an error each time.
    for path in ["/v1/config/service-defaults", "/v1/connect/intentions"] {
        let reply = request_with_deadline(&pair, "GET", path, &no_body).await;
        assert_eq!((reply.status, reply.json()), (200, json!([])), "{path}");
    }

    let reply = request_with_deadline(&pair, "GET", "/v1/discovery-chain/web", &no_body).await;
    let error = reply.text();
    assert_eq!(reply.status, 500, "{error}");
    assert!(error.contains("rpc: can't find") && error.contains("DiscoveryChain.Get"), "{error}");

    // Features that Consul can disable (ACLs and Connect) are reported as disabled, and an unknown
    // prepared query is not found.
    for (path, status) in
        [("/v1/acl/tokens", 401), ("/v1/connect/ca/roots", 500), ("/v1/query/none/execute", 404)]
    {
        let reply = request_with_deadline(&pair, "GET", path, &no_body).await;
        assert_eq!(reply.status, status, "{path}: {}", reply.text());
    }
    assert_eq!(format!("{:?}", pair.agent.query("none.query.consul A").await.code()), "NXDomain");

    // Other calls still work over the same connection.
    pair.wait_for_records("web.service.consul A", &["10.1.0.1"]).await;
    assert_eq!(pair.wait_for_same_response("/v1/health/service/web").await.status, 200);
}

/// Returns invalid registration bodies, with their expected errors.
fn invalid_registrations() -> [(Value, &'static str); 4] {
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
async fn errors_have_consuls_messages() {
    let pair = pair().await;
    let assert_rejected = async |method, path, body: &Value, expected: &str| {
        let reply = request_with_deadline(&pair, method, path, body).await;
        let actual = reply.text();
        assert_eq!(reply.status, 500, "{path} {body}: {actual}");
        assert!(actual.contains(expected), "{path} {body}: {actual}");
    };

    for (path, expected) in [
        (
            "/v1/health/service/web?filter=(",
            "rpc error making call: Failed to create boolean expression evaluator",
        ),
        ("/v1/catalog/nodes?filter=Color%20==%20red", "Selector \"Color\" is not valid"),
        ("/v1/catalog/nodes?dc=dc9", "No path to datacenter"),
    ] {
        assert_rejected("GET", path, &Value::Null, expected).await;
    }

    for (body, expected) in &invalid_registrations() {
        assert_rejected("PUT", "/v1/catalog/register", body, expected).await;
    }

    let text = "rpc error making call: Must provide node";
    assert_rejected("PUT", "/v1/catalog/deregister", &json!({}), text).await;

    // This coordinate has one dimension instead of eight.
    let body = json!({"Node": "c", "Coord": {"Vec": [0.0], "Error": 1.0}});
    let text = "rpc error making call: incompatible coordinate";
    assert_rejected("PUT", "/v1/coordinate/update", &body, text).await;
    assert!(!pair.server.has_node("ext").await, "nothing has changed");

    let missing = pair.agent.query("web.service.dc9.consul A").await;
    assert_eq!(format!("{:?}", missing.code()), "NXDomain");
}
