//! RPC edge cases with a Consul client agent: responses larger than the flow-control window of
//! yamux (the multiplexer that carries RPC), connections that outlive a keepalive ping, several
//! agents, and registrations that use unsupported features.
//!
//! `pair()` starts the herald server `h` (`pair.server`) and the Consul client agent `c`
//! (`pair.agent`), which joins it. In a control run (`is_control`), a Consul server takes the place
//! of the herald server.

use std::time::Duration;

use serde_json::{Value, json};

use herald_runtime::clock::monotonic;

use super::{is_control, join, pair, pair_with, wait_for_records, wait_within};
use crate::interop::agents::{HttpAgent, Role, wait_for_status};
use crate::support::http::{self, Reply};
use crate::support::loopback;

#[tokio::test]
#[ignore = "needs Consul"]
async fn responses_larger_than_the_yamux_window_arrive_intact() {
    let pair = pair().await;
    // The response has about 900 kB; the yamux window is 256 KiB.
    let mut registering = tokio::task::JoinSet::new();
    for number in 0..1_000 {
        let address = pair.server.http();
        let body = json!({
            "Node": format!("n{number}"), "Address": "10.3.0.1",
            "Service": {"Service": "big", "Port": 80, "Meta": {"padding": "x".repeat(500)}}
        });
        registering.spawn(async move {
            http::put(address, "/v1/catalog/register", &body.to_string()).await
        });
        // Keep at most 50 registrations in flight.
        if registering.len() >= 50 {
            let reply = registering.join_next().await.unwrap().unwrap();
            assert_eq!(reply.status, 200, "{}", reply.text());
        }
    }
    while let Some(reply) = registering.join_next().await {
        assert_eq!(reply.unwrap().status, 200);
    }

    let reply = pair.wait_for_same_response("/v1/health/service/big").await;
    assert!(reply.body.len() > 3 * 256 * 1024, "{}", reply.body.len());
    assert_eq!(reply.json().as_array().unwrap().len(), 1_000);

    // Concurrent reads share the connection, and small ones are not starved.
    let mut reading = tokio::task::JoinSet::new();
    for number in 0..20 {
        let address = pair.agent.http();
        let (path, expected_rows) = match number % 2 {
            0 => ("/v1/health/service/big", 1_000),
            _ => ("/v1/catalog/datacenters", 1),
        };
        reading.spawn(async move {
            let reply = http::get(address, path).await;
            assert_eq!(reply.status, 200, "{path}");
            assert_eq!(reply.json().as_array().unwrap().len(), expected_rows, "{path}");
        });
    }
    reading.join_all().await;
}

#[tokio::test]
#[ignore = "needs Consul"]
async fn connection_survives_keepalive_pings() {
    let pair = pair().await;
    pair.register(json!({"Name": "web", "Port": 80})).await;
    pair.wait_for_count("web", "", 1).await;

    // The agent sends a keepalive ping every 30 s and closes the connection if the ping is not
    // answered within 10 s. A 42 s query outlasts both periods together.
    let path = "/v1/health/service/web";
    let index = pair.agent.get(path).await.index();
    let blocking_path = format!("{path}?index={index}&wait=42s");
    let started = monotonic();
    let mut connection = http::Connection::open(pair.agent.http()).await;
    let request = format!("GET {blocking_path} HTTP/1.1\r\nHost: localhost\r\n\r\n");
    connection.send(request.as_bytes()).await;
    let reply = connection.reply_within(Duration::from_secs(60)).await.expect("a response");

    assert_eq!((reply.status, reply.index()), (200, index));
    assert!(started.elapsed() >= Duration::from_secs(42));
    let log = pair.agent.process.log();
    // The agent would have logged a failed keepalive ping.
    assert!(!log.contains("keepalive"), "{log}");
}

#[tokio::test]
#[ignore = "needs Consul"]
async fn agents_see_each_other_through_the_server() {
    let pair = pair().await;
    let second = HttpAgent::consul("d", loopback(3), Role::Client, json!({})).await;
    // The second agent joins through the first, and discovers the server itself.
    join(&second, pair.agent.address).await;
    wait_for_status(&second, "h", "alive").await;

    for (agent, number) in [(&pair.agent, 1), (&second, 2)] {
        let body = json!({"ID": format!("web-{number}"), "Name": "web", "Port": 80,
            "Address": format!("10.1.0.{number}")});
        let reply = agent.put("/v1/agent/service/register", &body).await;
        assert_eq!(reply.status, 200, "{}", reply.text());
    }
    for agent in [&pair.server, &pair.agent, &second] {
        wait_for_records(agent, "web.service.consul A", &["10.1.0.1", "10.1.0.2"]).await;
        wait_for_records(agent, "d.node.consul A", &[&loopback(3).to_string()]).await;
    }

    // An updated registration replaces the old one.
    let body = json!({"ID": "web-2", "Name": "web", "Port": 81, "Tags": ["new"],
        "Address": "10.1.0.9"});
    let reply = second.put("/v1/agent/service/register", &body).await;
    assert_eq!(reply.status, 200, "{}", reply.text());
    wait_for_records(&pair.agent, "new.web.service.consul A", &["10.1.0.9"]).await;
    wait_for_records(&pair.agent, "web.service.consul A", &["10.1.0.1", "10.1.0.9"]).await;
}

/// Returns the rows of `reply` with `ServiceProxy` cleared in the first row, which excludes that
/// field from comparisons.
fn without_proxy(reply: &Reply) -> Value {
    let mut rows = reply.json();
    rows[0]["ServiceProxy"].take();
    super::without_later_fields(rows)
}

#[tokio::test]
#[ignore = "needs Consul"]
async fn service_with_a_sidecar_proxy_is_discovered_like_any_other() {
    let pair = pair().await;
    pair.register(json!({
        "Name": "web", "Port": 80, "Address": "10.1.0.1",
        "Connect": {"SidecarService": {"Port": 21000, "Proxy": {
            "Upstreams": [{"DestinationName": "db", "LocalBindPort": 9191}]}}}
    }))
    .await;
    pair.wait_for_count("web", "", 1).await;
    pair.wait_for_count("web-sidecar-proxy", "", 1).await;
    pair.wait_for_records("web.service.consul A", &["10.1.0.1"]).await;

    let path = "/v1/catalog/service/web-sidecar-proxy";
    wait_within(10, "both return the same row", async || {
        let forwarded = pair.agent.get(path).await;
        let direct = pair.server.get(path).await;
        without_proxy(&forwarded) == without_proxy(&direct)
    })
    .await;
    let row = pair.agent.get(path).await.json()[0].clone();
    assert_eq!(row["ServicePort"], 21000);
    assert_eq!(row["ServiceKind"], "connect-proxy");
    // The agent gets back the proxy configuration that it registered.
    assert_eq!(row["ServiceProxy"]["Upstreams"][0]["DestinationName"], "db");

    // herald has no service mesh, so the proxy configuration has no effect, and herald warns the
    // operator.
    if !is_control() {
        let log = pair.server.process.log();
        let warnings: Vec<&str> = log
            .lines()
            .filter(|line| line.contains("mesh") && line.contains("web-sidecar-proxy"))
            .collect();
        assert_eq!(warnings.len(), 1, "{warnings:?}");
    }

    // The agent keeps making service mesh calls for the proxy, which herald does not support. They
    // do not affect its other calls.
    pair.register(json!({"Name": "db", "Port": 81})).await;
    pair.wait_for_count("db", "", 1).await;
    wait_within(10, "the agent has synced all services", async || {
        let node = pair.agent.get("/v1/catalog/node/c").await.json();
        // The services are `web`, its sidecar proxy and `db`.
        node["Services"].as_object().unwrap().len() == 3
    })
    .await;
}

#[tokio::test]
#[ignore = "needs Consul"]
async fn services_resync_when_herald_replaces_a_consul_server() {
    let agent = HttpAgent::consul("c", loopback(2), Role::Client, json!({})).await;
    let mut old = HttpAgent::consul("s", loopback(1), Role::Server, json!({})).await;
    old.wait_for_leader().await;
    join(&agent, old.address).await;
    let body = json!({"Name": "web", "Port": 80, "Address": "10.1.0.1"});
    let reply = agent.put("/v1/agent/service/register", &body).await;
    assert_eq!(reply.status, 200, "{}", reply.text());
    wait_for_records(&agent, "web.service.consul A", &["10.1.0.1"]).await;

    old.process.kill().unwrap();
    wait_for_status(&agent, "s", "failed").await;
    let server = HttpAgent::herald("h", loopback(4), Role::Server, json!({})).await;
    join(&server, agent.address).await;
    wait_for_status(&agent, "h", "alive").await;

    // The agent runs a full sync when it discovers a new server.
    for agent in [&server, &agent] {
        wait_for_records(agent, "web.service.consul A", &["10.1.0.1"]).await;
    }
    let leader = agent.get("/v1/status/leader").await.json();
    assert_eq!(leader, format!("{}:8300", loopback(4)));
}

#[tokio::test]
#[ignore = "needs Consul"]
async fn agent_responds_with_429_if_it_exceeds_the_servers_rate_limit() {
    // Consul 1.8.7 servers lack `request_limits`. So a control run sets the agent's own rate limit,
    // which causes the same error.
    let pair = if is_control() {
        pair_with(json!({}), json!({"limits": {"rpc_rate": 1, "rpc_max_burst": 10}})).await
    } else {
        let limits = json!({"mode": "enforcing", "write_rate": 1});
        pair_with(json!({"limits": {"request_limits": limits}}), json!({})).await
    };
    let write = async || pair.agent.put("/v1/kv/key", &json!(1)).await.status;
    wait_within(15, "a write gets 429", async || write().await == 429).await;
    wait_within(15, "a write succeeds again", async || write().await == 200).await;
}
