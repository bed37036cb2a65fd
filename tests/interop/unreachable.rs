//! A herald server marks a node as unreachable before gossip declares the node failed, and omits
//! the node's instances from DNS answers and from `?passing` results. These tests check what Consul
//! and serf agents see meanwhile.

use serde_json::{Value, json};

use super::agents::{
    Agent as _, GOSSIP_PORT, HttpAgent, Role, SerfAgent, Statuses, wait_for_status,
};
use crate::support::cluster::wait_until;
use crate::support::loopback;

/// Returns settings with which gossip declares no member dead during a test.
fn slow_suspicion() -> Value {
    json!({
        "gossip_lan": {"suspicion_mult": 100},
        "retry_join": [loopback(1).to_string()], "retry_interval": "1s"
    })
}

async fn consul_client(name: &str, number: u8) -> HttpAgent {
    let mut settings = slow_suspicion();
    settings["service"] = json!({"name": "web", "port": 80});
    HttpAgent::consul(name, loopback(number), Role::Client, settings).await
}

/// Waits until DNS and `?passing` on `agent` return this many instances.
async fn wait_for_instances(agent: &HttpAgent, instances: usize) {
    wait_until(async || agent.query("web.service.consul A").await.data().len() == instances).await;
    let rows = agent.get("/v1/health/service/web?passing").await.json();
    assert_eq!(rows.as_array().unwrap().len(), instances);
}

/// What an agent reports about the node `c1` and the pool. The catalog entries include their Raft
/// indexes.
#[derive(Debug, PartialEq)]
struct ClusterState {
    node: Value,
    checks: Value,
    members: Statuses,
}

async fn cluster_state(agent: &HttpAgent) -> ClusterState {
    ClusterState {
        node: agent.get("/v1/catalog/node/c1").await.json(),
        checks: agent.get("/v1/health/node/c1").await.json(),
        members: agent.statuses().await,
    }
}

#[tokio::test]
#[ignore = "needs Consul and serf"]
async fn killed_consul_agent_is_omitted_from_answers_while_members_and_catalog_stay_the_same() {
    let server = HttpAgent::herald("h", loopback(1), Role::Server, slow_suspicion()).await;
    let mut first = consul_client("c1", 2).await;
    let second = consul_client("c2", 3).await;
    // Use serf's slowest timers, with which a suspect member is declared dead only after half a
    // minute.
    let join = format!("-join={}:{GOSSIP_PORT}", server.address);
    let serf = SerfAgent::start("s", loopback(4), &[&join, "-profile=wan"]).await;
    wait_for_instances(&second, 2).await;
    for name in ["c1", "c2", "s"] {
        wait_for_status(&serf, name, "alive").await;
        wait_for_status(&second, name, "alive").await;
    }
    // Wait until the checks of `c1` include `serfHealth`, so that the catalog no longer changes.
    wait_until(async || cluster_state(&second).await.checks[0]["CheckID"] == "serfHealth").await;
    let before = cluster_state(&second).await;

    first.process.kill().unwrap();
    wait_for_instances(&server, 1).await;
    wait_for_instances(&second, 1).await;
    assert_eq!(cluster_state(&second).await, before);
    assert_eq!(serf.statuses().await, before.members);

    first.restart().await;
    wait_for_instances(&second, 2).await;
    assert_eq!(cluster_state(&second).await, before);
    for log in [second.process.log(), serf.process.log()] {
        assert!(!log.contains("EventMemberFailed"), "{log}");
    }
}
