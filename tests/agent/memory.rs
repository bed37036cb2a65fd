//! Memory limits, which count bytes rather than items.

use serde_json::{Value, json};

use crate::support::agent::TestAgent;
use crate::support::eventually;
use crate::support::http::{Connection, get, put};
use crate::support::in_process::{InProcessApi, config};

/// The catalog limit of [`agent_with_small_catalog`]. A string of this length does not fit.
const CATALOG_MAX_BYTES: usize = 30_000;

async fn agent_with_small_catalog() -> TestAgent {
    let settings = json!({"limits": {"catalog_max_bytes": CATALOG_MAX_BYTES}});
    TestAgent::with_config(&settings.to_string()).await
}

#[tokio::test]
async fn full_catalog_rejects_growth_but_accepts_status_changes() {
    let agent = agent_with_small_catalog().await;
    let long = "x".repeat(CATALOG_MAX_BYTES);
    let register = async |mut body: Value| {
        body["Node"] = json!("x");
        body["Address"] = json!("10.0.0.1");
        put(agent.http_address(), "/v1/catalog/register", &body.to_string()).await.status
    };
    let check = |status: &str, output: &str| json!({"Check": {"Name": "c", "Status": status, "Output": output}});
    assert_eq!(register(json!({"Service": {"Service": "web", "Tags": ["ab"]}})).await, 200);
    assert_eq!(register(check("passing", "fine")).await, 200);

    for growing in [
        json!({"Service": {"Service": "web", "Tags": [long]}}),
        json!({"TaggedAddresses": {&long: "10.0.0.1"}}),
        check("passing", &long),
    ] {
        assert_eq!(register(growing).await, 429);
    }
    // Replacing a tag with one of the same length does not grow the catalog.
    assert_eq!(register(json!({"Service": {"Service": "web", "Tags": ["cd"]}})).await, 200);
    // The status change is accepted, but the output is cut to the length of the previous output.
    assert_eq!(register(check("critical", &long)).await, 200);
    let stored = get(agent.http_address(), "/v1/health/node/x").await.json()[0].take();
    assert_eq!(stored["Status"], "critical");
    assert_eq!(stored["Output"], "xxxx");

    // Maintenance mode can still be enabled, but its notes are cut to 256 bytes. Its check sorts
    // first in the list.
    let maintenance = json!({"CheckID": "_node_maintenance", "Name": "m", "Notes": long});
    assert_eq!(register(json!({"Check": maintenance})).await, 200);
    let stored = get(agent.http_address(), "/v1/health/node/x").await.json()[0].take();
    assert_eq!(stored["Notes"], long[..256]);
    agent.stop().await;
}

#[tokio::test]
async fn status_of_a_check_reaches_a_full_catalog_although_its_service_update_is_rejected() {
    let agent = agent_with_small_catalog().await;
    let long = "x".repeat(CATALOG_MAX_BYTES);
    let service = |tag: &str| json!({"Name": "web", "Tags": [tag], "Check": {"TTL": "1h", "Status": "passing"}});
    let stored = async || get(agent.http_address(), "/v1/health/checks/web").await.json()[0].take();
    agent.register(service("short")).await;
    eventually(async || stored().await["Status"] == "passing").await;

    // The catalog has no room for this tag, so the service update cannot be synced.
    agent.register(service(&long)).await;
    agent.put("/v1/agent/check/fail/service:web", Value::Null).await;

    eventually(async || stored().await["Status"] == "critical").await;
    assert_eq!(stored().await["ServiceTags"], json!(["short"]));
    agent.stop().await;
}

#[tokio::test]
async fn unread_responses_use_bounded_memory() {
    let mut config = config();
    config.max_response_bytes = 2 << 20;
    let development = false;
    let api = InProcessApi::start_with(config, development).await;
    // Store 8 MiB in total, which is more than the sockets of the client and the server can buffer.
    let value = "v".repeat(524_288);
    for key in 0..16 {
        put(api.address, &format!("/v1/kv/{key}"), &value).await;
    }
    // Request all keys and never read the response. It then uses up `max_response_bytes`, the limit
    // on all responses that clients have not received yet.
    let mut idle = Connection::open(api.address).await;
    idle.send(b"GET /v1/kv/?recurse HTTP/1.1\r\nHost: localhost\r\n\r\n").await;
    // Encoding 8 MiB takes an unoptimised build many seconds on a busy machine.
    crate::support::cluster::wait_until(async || idle.has_response()).await;

    // Another large response is rejected, but a small one is still served.
    let rejected = get(api.address, "/v1/kv/0?raw").await;
    assert_eq!((rejected.status, rejected.header("Retry-After")), (503, Some("1")));
    assert_eq!(get(api.address, "/v1/kv/?keys").await.status, 200);
    // If the results of a transaction do not fit into the limit, the error must say that the
    // transaction did run. The wording depends on whether the transaction contains a write.
    for (verb, outcome) in [("get", "has succeeded"), ("delete", "was applied")] {
        let operations =
            json!([{"KV": {"Verb": "get", "Key": "0"}}, {"KV": {"Verb": verb, "Key": "1"}}]);
        let rejected = put(api.address, "/v1/txn", &operations.to_string()).await;
        assert_eq!(rejected.status, 500);
        assert!(rejected.text().contains(outcome), "{}", rejected.text());
    }

    drop(idle);
    eventually(async || get(api.address, "/v1/kv/0?raw").await.status == 200).await;
}
