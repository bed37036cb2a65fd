//! Blocking queries that a Consul client agent forwards to a herald server.
//!
//! `pair()` starts the herald server `h` (`pair.server`) and the Consul client agent `c`
//! (`pair.agent`), which joins it.

use std::time::Duration;

use serde_json::json;

use herald_runtime::clock::monotonic;

use super::{Pair, pair, wait_within};
use crate::support::http;

/// Registers a service without checks.
async fn register(pair: &Pair, name: &str, id: &str) {
    pair.register(json!({"ID": id, "Name": name, "Port": 80})).await;
}

/// Waits until a read on the agent returns `count` rows, and returns the `X-Consul-Index` of that
/// response.
async fn index_of(pair: &Pair, path: &str, count: usize) -> u64 {
    let mut index = 0;
    wait_within(10, &format!("{path} has {count} rows"), async || {
        let reply = pair.agent.get(path).await;
        index = reply.index();
        reply.json().as_array().unwrap().len() == count
    })
    .await;
    index
}

#[tokio::test]
#[ignore = "needs Consul"]
async fn blocking_query_wakes_only_for_its_own_service() {
    let pair = pair().await;
    register(&pair, "web", "web-1").await;
    let path = "/v1/health/service/web";
    let index = index_of(&pair, path, 1).await;

    // A change to another service does not wake the query.
    let blocking = format!("{path}?index={index}&wait=2s");
    let started = monotonic();
    let (reply, ()) = tokio::join!(pair.agent.get(&blocking), register(&pair, "db", "db-1"));
    assert_eq!(reply.index(), index);
    assert!(started.elapsed() >= Duration::from_secs(2));
    assert!(started.elapsed() < Duration::from_secs(10));

    // A change to the watched service wakes the query.
    let blocking = format!("{path}?index={index}&wait=15s");
    let started = monotonic();
    let (reply, ()) = tokio::join!(pair.agent.get(&blocking), register(&pair, "web", "web-2"));
    assert!(started.elapsed() < Duration::from_secs(10));
    assert!(reply.index() > index);
    assert_eq!(reply.json().as_array().unwrap().len(), 2);
    assert_eq!(reply.header("X-Consul-KnownLeader"), Some("true"));
    assert_eq!(reply.header("X-Consul-LastContact"), Some("0"));
}

#[tokio::test]
#[ignore = "needs Consul"]
async fn blocking_query_on_a_missing_service_wakes_on_registration() {
    let pair = pair().await;
    for path in ["/v1/health/service/new", "/v1/catalog/service/new"] {
        let index = index_of(&pair, path, 0).await;
        assert!(index > 0, "{path}");
        let blocking = format!("{path}?index={index}&wait=15s&stale");
        let (reply, ()) = tokio::join!(pair.agent.get(&blocking), register(&pair, "new", "new-1"));
        assert_eq!(reply.json().as_array().unwrap().len(), 1, "{path}");
        assert!(reply.index() > index, "{path}");

        pair.put_ok("/v1/agent/service/deregister/new-1").await;
        pair.wait_for_count("new", "", 0).await;
    }
}

#[tokio::test]
#[ignore = "needs Consul"]
async fn list_endpoints_support_blocking_queries() {
    let pair = pair().await;
    let paths = [
        "/v1/catalog/services",
        "/v1/catalog/node/c",
        "/v1/health/node/c",
        "/v1/health/state/any",
        "/v1/internal/ui/services",
        "/v1/internal/ui/nodes",
    ];
    for (number, path) in paths.into_iter().enumerate() {
        let index = pair.agent.get(path).await.index();
        let id = format!("s-{number}");
        let blocking = format!("{path}?index={index}&wait=15s");
        let change = pair.register(json!({"Name": id, "Port": 80, "Check": {"TTL": "1h"}}));
        let started = monotonic();
        let (reply, ()) = tokio::join!(pair.agent.get(&blocking), change);

        assert!(started.elapsed() < Duration::from_secs(10), "{path}");
        assert!(reply.index() > index, "{path}");
        assert!(reply.text().contains(&id), "{path}: {}", reply.text());
    }

    // The node list changes only when a node is registered, so it needs a different write.
    let path = "/v1/catalog/nodes";
    let index = pair.agent.get(path).await.index();
    let blocking = format!("{path}?index={index}&wait=15s");
    let body = json!({"Node": "ext", "Address": "10.2.0.1"});
    let (reply, _) =
        tokio::join!(pair.agent.get(&blocking), pair.server.put("/v1/catalog/register", &body));
    assert!(reply.text().contains("ext"), "{}", reply.text());
}

#[tokio::test]
#[ignore = "needs Consul"]
async fn agent_cache_follows_changes_at_the_server() {
    let pair = pair().await;
    register(&pair, "web", "web-1").await;
    pair.wait_for_count("web", "", 1).await;

    let path = "/v1/health/service/web?cached";
    let first = pair.agent.get(path).await;
    assert_eq!(first.header("X-Cache"), Some("MISS"));
    let second = pair.agent.get(path).await;
    assert_eq!(second.header("X-Cache"), Some("HIT"));
    assert_eq!(second.json(), first.json());

    register(&pair, "web", "web-2").await;
    wait_within(10, "the cache has the second instance", async || {
        let reply = pair.agent.get(path).await;
        assert_eq!(reply.header("X-Cache"), Some("HIT"));
        reply.json().as_array().unwrap().len() == 2
    })
    .await;
}

#[tokio::test]
#[ignore = "needs Consul"]
async fn many_blocking_queries_do_not_stall_other_calls() {
    let pair = pair().await;
    let path = "/v1/health/service/web";
    register(&pair, "web", "web-1").await;
    let index = index_of(&pair, path, 1).await;
    let mut blocking = tokio::task::JoinSet::new();
    let address = pair.agent.http();
    for _ in 0..150 {
        let path = format!("{path}?index={index}&wait=20s");
        blocking.spawn(async move { http::get(address, &path).await });
    }

    // The agent's other calls still go through.
    for number in 0..5 {
        register(&pair, "other", &format!("other-{number}")).await;
    }
    pair.wait_for_count("other", "", 5).await;
    assert_eq!(pair.agent.get("/v1/catalog/nodes").await.status, 200);

    register(&pair, "web", "web-2").await;
    while let Some(reply) = blocking.join_next().await {
        let reply = reply.unwrap();
        assert_eq!(reply.status, 200, "{}", reply.text());
        assert_eq!(reply.json().as_array().unwrap().len(), 2);
    }
}
