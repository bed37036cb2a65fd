//! Prepared queries through the HTTP API and the DNS of a Consul client agent with a herald server.
//!
//! `pair()` starts the herald server (`pair.server`) and the Consul client agent (`pair.agent`),
//! which joins it.

use serde_json::{Value, json};

use super::{pair, wait_for_records};
use crate::support::http::request;

#[tokio::test]
#[ignore = "needs Consul"]
async fn agent_manages_and_executes_prepared_queries() {
    let pair = pair().await;
    for (tag, address) in [("a", "10.1.0.1"), ("b", "10.1.0.2")] {
        pair.register(json!({"ID": tag, "Name": "web", "Tags": [tag], "Address": address})).await;
    }
    let send = async |method, path: &str, body: &Value| {
        let reply = request(pair.agent.http(), method, path, &[], &body.to_string()).await;
        assert_eq!(reply.status, 200, "{method} {path}: {}", reply.text());
        reply
    };

    // This template makes the name `web-TAG` select the instances with the tag `TAG`.
    let mut query = json!({
        "Name": "web-", "Template": {"Type": "name_prefix_match"}, "DNS": {"TTL": "9s"},
        "Service": {"Service": "web", "Tags": ["${name.suffix}"], "Near": "_agent"},
    });
    let id = send("POST", "/v1/query", &query).await.json()["ID"].take();
    let path = format!("/v1/query/{}", id.as_str().unwrap());

    wait_for_records(&pair.agent, "web-a.query.consul A", &["10.1.0.1"]).await;
    wait_for_records(&pair.agent, "web-c.query.consul A", &[]).await;
    pair.wait_for_records("web-b.query.consul A", &["10.1.0.2"]).await;
    assert_eq!(pair.agent.query("web-a.query.consul A").await.message.answers[0].ttl, 9);

    for (path, pointer, expected) in [
        ("/v1/query", "/0/ID", &id),
        (&path, "/0/Service/Tags", &query["Service"]["Tags"]),
        ("/v1/query/web-b/explain", "/Query/Service/Tags", &json!(["b"])),
        ("/v1/query/web-b/execute", "/Nodes/0/Service/ID", &json!("b")),
        ("/v1/query/web-c/execute", "/Nodes", &json!([])),
    ] {
        assert_eq!(pair.agent.get(path).await.json().pointer(pointer), Some(expected), "{path}");
    }

    // Negate the tag, so that `web-a` now selects the instance without the tag `a`.
    query["Service"]["Tags"] = json!(["!${name.suffix}"]);
    send("PUT", &path, &query).await;
    wait_for_records(&pair.agent, "web-a.query.consul A", &["10.1.0.2"]).await;

    send("DELETE", &path, &Value::Null).await;
    assert_eq!(pair.agent.get(&path).await.status, 404);
    wait_for_records(&pair.agent, "web-a.query.consul A", &[]).await;
}
