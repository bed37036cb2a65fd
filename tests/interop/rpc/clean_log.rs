//! A Consul client agent that only does service discovery logs no warnings or errors.
//!
//! `pair()` starts the herald server `h` (`pair.server`) and the Consul client agent `c`
//! (`pair.agent`), which joins it. In a control run (`is_control`), a Consul server takes the place
//! of the herald server.

use serde_json::{Value, json};

use super::{Pair, is_control, join, pair, wait_within};

/// Warnings that are expected with a herald server and with a Consul server alike.
const EXPECTED_WARNINGS: &[&str] = &[
    // The test itself puts the service's check into these states.
    "Check is now critical",
    "Check is now warning",
];

/// Returns the unexpected warnings and errors in a log.
fn unexpected_warnings(log: &str) -> Vec<&str> {
    let warnings = log.lines().filter(|line| line.contains("[WARN]") || line.contains("[ERROR]"));
    warnings
        .filter(|line| !EXPECTED_WARNINGS.iter().any(|expected| line.contains(expected)))
        .collect()
}

#[tokio::test]
#[ignore = "needs Consul"]
async fn normal_run_leaves_no_warnings_in_the_agent_log() {
    let pair = pair().await;
    pair.register(json!({"ID": "web-1", "Name": "web", "Address": "10.1.0.1", "Port": 80,
        "Check": {"CheckID": "beat", "TTL": "1h"}}))
        .await;
    for state in ["pass", "warn", "fail", "pass"] {
        pair.put_ok(&format!("/v1/agent/check/{state}/beat")).await;
    }
    pair.wait_for_records("web.service.consul A", &["10.1.0.1"]).await;

    for path in [
        "/v1/health/service/web",
        "/v1/health/service/web?cached",
        "/v1/health/service/web?stale",
        "/v1/health/state/any",
        "/v1/catalog/nodes",
        "/v1/catalog/datacenters",
        "/v1/status/leader",
        "/v1/coordinate/nodes",
    ] {
        assert_eq!(pair.agent.get(path).await.status, 200, "{path}");
    }
    let index = pair.agent.get("/v1/health/service/web").await.index();
    let blocking_path = format!("/v1/health/service/web?index={index}&wait=1s");
    assert_eq!(pair.agent.get(&blocking_path).await.index(), index);
    for question in ["web.service.consul SRV", "c.node.consul A", "consul NS"] {
        pair.agent.query(question).await;
    }

    pair.put_ok("/v1/agent/maintenance?enable=true").await;
    pair.put_ok("/v1/agent/maintenance?enable=false").await;
    pair.put_ok("/v1/agent/service/deregister/web-1").await;
    pair.wait_for_count("web", "", 0).await;
    // Wait until the agent has also sent its coordinate.
    wait_within(60, "the agent has a coordinate in the catalog", async || {
        pair.server.get("/v1/coordinate/node/c").await.status == 200
    })
    .await;

    let log = pair.agent.process.log();
    assert!(log.contains("Synced service"), "the agent's log was not captured");
    // The agent starts without a server, and logs sync failures until it finds one. Ignore that
    // part of the log.
    let (_, after_join) = log.split_once("adding server").unwrap();
    assert_eq!(unexpected_warnings(after_join), Vec::<&str>::new());
    if !is_control() {
        assert_eq!(unexpected_warnings(&pair.server.process.log()), Vec::<&str>::new());
    }
}

/// Waits until the server has `service`, and returns the service's `ModifyIndex`.
async fn modify_index(pair: &Pair, service: &Value) -> Value {
    let name = service["Name"].as_str().unwrap();
    pair.wait_for_count(name, "", 1).await;
    let rows = pair.server.get(&format!("/v1/health/service/{name}")).await.json();
    rows[0]["Service"]["ModifyIndex"].clone()
}

#[tokio::test]
#[ignore = "needs Consul"]
async fn anti_entropy_finds_services_in_sync_and_rewrites_none() {
    let mut pair = pair().await;
    let services = [
        json!({"Name": "plain", "Port": 80}),
        json!({"Name": "empty", "Tags": [], "Meta": {}}),
        json!({"Name": "native", "Connect": {"Native": true}}),
        json!({"Name": "open", "EnableTagOverride": true, "Check": {"TTL": "1h"}}),
        json!({"Name": "proxy", "Kind": "connect-proxy", "Port": 21_000, "Proxy": {
            "DestinationServiceName": "plain", "Config": {"limit": 3, "name": "x"},
            "Upstreams": [{"DestinationName": "db", "LocalBindPort": 9191}],
        }}),
    ];
    for service in &services {
        pair.register(service.clone()).await;
    }
    let mut indexes = Vec::new();
    for service in &services {
        indexes.push(modify_index(&pair, service).await);
    }

    // After a restart, the agent compares all its persisted services with the server's catalog.
    pair.agent.process.kill().unwrap();
    let restart_offset = pair.agent.process.log().len();
    pair.agent.restart().await;
    join(&pair.agent, pair.server.address).await;
    // The agent logs "Service in sync" for an unchanged service, and "Synced service" for one that
    // it rewrites.
    wait_within(60, "every service was compared", async || {
        let log = pair.agent.process.log();
        let since_restart = &log[restart_offset..];
        since_restart.matches("Service in sync").count() >= services.len()
            || since_restart.contains("Synced service")
    })
    .await;

    let log = pair.agent.process.log();
    assert!(!log[restart_offset..].contains("Synced service"));
    for (service, index) in services.iter().zip(indexes) {
        assert_eq!(modify_index(&pair, service).await, index, "{service}");
    }
}
