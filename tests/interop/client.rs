//! A herald client agent with Consul servers.

use serde_json::{Value, json};

use super::agents::{HttpAgent, Role, wait_for_status, without_later_fields};
use crate::http::console::instance;
use crate::support::eventually;
use crate::support::http::Reply;
use crate::support::loopback;

/// Starts a Consul server `s` and a herald client agent `h` that has joined it.
async fn pair() -> (HttpAgent, HttpAgent) {
    let server = HttpAgent::consul("s", loopback(1), Role::Server, json!({})).await;
    server.wait_for_leader().await;
    let client = HttpAgent::herald("h", loopback(2), Role::Client, json!({"ui": true})).await;
    let joined = client.join(server.address).await;
    assert_eq!(joined.code, 0, "{}", joined.err);
    wait_for_status(&server, "h", "alive").await;
    // Wait until the client has synced its node, which adds the tagged addresses. The status alone
    // does not show this, because an unknown node also gives 200, with the body `null`.
    eventually(async || {
        let node = client.get("/v1/catalog/node/h").await;
        node.status == 200 && node.json()["Node"]["TaggedAddresses"].is_object()
    })
    .await;
    (server, client)
}

/// The service mesh fields and the definition of a check, which are not compared.
const IGNORED_FIELDS: [&str; 5] =
    ["Proxy", "Connect", "ServiceProxy", "ServiceConnect", "Definition"];

/// Removes the [`IGNORED_FIELDS`] and empty values, so that herald's and Consul's rows can be
/// compared.
fn normalised(value: Value) -> Value {
    match without_later_fields(value) {
        Value::Array(rows) => rows.into_iter().map(normalised).collect(),
        Value::Object(fields) => {
            let mut kept = serde_json::Map::new();
            for (name, original) in fields {
                let field = normalised(original);
                let is_empty = field.is_null() || field == json!({}) || field == json!([]);
                if !is_empty && !IGNORED_FIELDS.contains(&name.as_str()) {
                    kept.insert(name, field);
                }
            }
            Value::Object(kept)
        }
        other => other,
    }
}

/// Sends the same GET to both agents. Returns the server's reply, then the client's.
async fn get_from_both(server: &HttpAgent, client: &HttpAgent, path: &str) -> (Reply, Reply) {
    let path = format!("/v1/{path}");
    (server.get(&path).await, client.get(&path).await)
}

#[tokio::test]
#[ignore = "needs Consul"]
async fn herald_client_registrations_reach_a_consul_server() {
    let (server, client) = pair().await;

    let service = json!({
        "Name": "web", "Port": 80, "Tags": ["a"], "Meta": {"k": "v"}, "Check": {"TTL": "1h"}
    });
    let registered = client.put("/v1/agent/service/register", &service).await;
    assert_eq!(registered.status, 200, "{}", registered.text());
    let passed = client.put("/v1/agent/check/pass/service:web", &Value::Null).await;
    assert_eq!(passed.status, 200, "{}", passed.text());

    eventually(async || {
        let rows = server.get("/v1/health/service/web?passing").await.json();
        rows.as_array().is_some_and(|rows| rows.len() == 1)
    })
    .await;

    for path in [
        "catalog/nodes",
        "catalog/services",
        "catalog/service/web",
        "catalog/node/h",
        "health/service/web",
        "health/service/web?passing&consistent",
        "health/service/missing",
        "health/node/h",
        "health/checks/web",
        "health/state/any",
        "catalog/datacenters",
        "status/leader",
        "status/peers",
    ] {
        eventually(async || {
            let (expected, actual) = get_from_both(&server, &client, path).await;
            let equal = normalised(expected.json()) == normalised(actual.json())
                && expected.header("X-Consul-Index") == actual.header("X-Consul-Index");
            if !equal {
                eprintln!("{path}: {}\n{}", expected.text(), actual.text());
            }
            equal
        })
        .await;
    }

    let deregistered = client.put("/v1/agent/service/deregister/web", &Value::Null).await;
    assert_eq!(deregistered.status, 200, "{}", deregistered.text());
    eventually(async || server.get("/v1/catalog/service/web").await.json() == json!([])).await;

    let finished = client.run(&["leave"]).await;
    assert_eq!(finished.code, 0, "{}", finished.err);
    eventually(async || !server.has_node("h").await).await;
}

#[tokio::test]
#[ignore = "needs Consul"]
async fn herald_client_forwards_blocking_queries_and_errors_of_a_consul_server() {
    let (server, client) = pair().await;
    let mut first = client.get("/v1/health/service/db").await;
    // Start a query that stays blocked for 500 ms. Consul gives a missing service the index of the
    // whole catalog, and that index rises until both agents have registered themselves. So a query
    // may return early, but only with a higher index. In that case, start another.
    let waiting = loop {
        let path = format!("/v1/health/service/db?index={}&wait=60s", first.index());
        let client = &client;
        let mut waiting = Box::pin(async move { client.get(&path).await });
        let limit = std::time::Duration::from_millis(500);
        let Ok(early) = tokio::time::timeout(limit, waiting.as_mut()).await else {
            break waiting;
        };
        assert!(early.index() > first.index(), "the query did not block");
        first = early;
    };

    let body = json!({
        "Node": "x", "Address": "10.0.0.1", "Service": {"Service": "db", "Port": 5432}
    });
    let written = client.put("/v1/catalog/register", &body).await;
    assert_eq!((written.status, written.text().trim()), (200, "true"));

    let limit = std::time::Duration::from_secs(15);
    let woken = tokio::time::timeout(limit, waiting)
        .await
        .expect("the query wakes long before its timeout");
    assert!(woken.index() > first.index());
    assert_eq!(woken.json()[0]["Service"]["Port"], 5432);

    // The server rejects a check of an unknown service, and the client passes on the error.
    let orphan = json!({
        "Node": "x", "Address": "10.0.0.1",
        "Check": {"Name": "lost", "ServiceID": "nothing", "Status": "passing"}
    });
    let rejected = client.put("/v1/catalog/register", &orphan).await;
    assert_eq!(rejected.status, 500);
    let text = rejected.text();
    let prefix = "rpc error making call: failed inserting check: Missing service registration";
    assert!(text.starts_with(prefix), "{text}");

    let deregistered = client.put("/v1/catalog/deregister", &json!({"Node": "x"})).await;
    assert_eq!((deregistered.status, deregistered.text().trim()), (200, "true"));
    assert!(!server.has_node("x").await);
}

#[tokio::test]
#[ignore = "needs Consul"]
async fn herald_client_applies_filters_that_a_consul_server_does_not_support() {
    let (server, client) = pair().await;
    let register = async |node: &str, service: &str, status: &str| {
        let body = json!({
            "Node": node, "Address": "10.0.0.1", "NodeMeta": {"rack": node},
            "Service": {"Service": service, "Tags": [node]},
            "Check": {"Name": service, "ServiceID": service, "Status": status},
        });
        assert_eq!(server.put("/v1/catalog/register", &body).await.status, 200);
    };

    register("a", "web", "passing").await;
    register("b", "web", "warning").await;

    for query in ["passing", "tag=A", "node-meta=rack:a", "filter=Node.Node==a"] {
        let rows = client.get(&format!("/v1/health/service/web?{query}")).await.json();
        assert_eq!(rows[0]["Node"]["Node"], "a", "{query}");
        // Only the instance on `a` matches, so there is no second row.
        assert_eq!(rows[1], Value::Null, "{query}");
    }

    let path = "/v1/catalog/services?filter=Node==a";
    let mut latest = client.get(path).await;
    assert_eq!(latest.json(), json!({"web": ["a"]}));

    let watch = async {
        // The agents' own registrations may also wake the query.
        while latest.json()["db"].is_null() {
            let index = latest.index();
            latest = client.get(&format!("{path}&index={index}")).await;
            assert!(latest.index() > index);
        }
    };
    tokio::join!(watch, register("a", "db", "passing"));
}

#[tokio::test]
#[ignore = "needs Consul"]
async fn console_data_matches_consul_and_the_overview_follows_changes() {
    let (server, client) = pair().await;
    let register = async |body| {
        assert_eq!(server.put("/v1/catalog/register", &body).await.status, 200);
    };

    // `instance` builds the catalog registration of a service on a node, with one check that has
    // the given status and output.
    let mut tagged = instance("web", "b", "warning", "slow");
    tagged["Service"]["Tags"] = json!(["z", "a"]);
    tagged["Service"]["Meta"] = json!({"external-source": "nomad"});
    tagged["Checks"] = json!([{"CheckID": "disk", "Status": "passing"}]);
    register(tagged).await;
    register(instance("web", "a", "passing", "")).await;
    register(json!({"Node": "bare", "Address": "10.0.0.2"})).await;

    for path in ["services", "services?filter=Node.Node==a", "node/bare", "node/none", "node/"] {
        let (consul_reply, herald_reply) =
            get_from_both(&server, &client, &format!("internal/ui/{path}")).await;
        assert_eq!(
            (herald_reply.status, herald_reply.text()),
            (consul_reply.status, consul_reply.text()),
            "{path}"
        );
    }

    eventually(async || {
        let (consul_reply, herald_reply) =
            get_from_both(&server, &client, "internal/ui/nodes").await;
        normalised(consul_reply.json()) == normalised(herald_reply.json())
    })
    .await;

    let path = "/v1/internal/ui/overview";
    let mut latest = client.get(path).await;
    // The leader is the server `s`. The overview lists `web` under `Troubled` because one instance
    // has a warning, but both of its instances count as up.
    assert_eq!(latest.json()["Leader"], "s");
    assert_eq!(latest.json()["Troubled"][0]["Up"], 2);

    let watch = async {
        while latest.json()["Troubled"][0]["Up"] != 1 {
            latest = client.get(&format!("{path}?index={}", latest.index())).await;
        }
    };
    tokio::join!(watch, register(instance("web", "a", "critical", "refused")));
}
