//! Unreachable marks, as Consul and serf agents see them.

use serde_json::{Value, json};

use super::agents::{Agent as _, HttpAgent, PORT, Role, SerfAgent, sees};
use crate::support::cluster::within;
use crate::support::loopback;

/// Returns settings with which gossip declares no member dead during a test.
fn patient() -> Value {
    json!({
        "gossip_lan": {"suspicion_mult": 100},
        "retry_join": [loopback(1).to_string()], "retry_interval": "1s"
    })
}

async fn consul_client(name: &str, number: u8) -> HttpAgent {
    let mut settings = patient();
    settings["service"] = json!({"name": "web", "port": 80});
    HttpAgent::consul(name, loopback(number), Role::Client, settings).await
}

/// Waits until DNS and `?passing` on `agent` return this many instances.
async fn answers(agent: &HttpAgent, instances: usize) {
    within(async || agent.ask("web.service.consul A").await.data().len() == instances).await;
    let rows = agent.get("/v1/health/service/web?passing").await.json();
    assert_eq!(rows.as_array().unwrap().len(), instances);
}

/// Returns the node, services and checks of `c1`, with their indexes.
async fn entries(agent: &HttpAgent) -> [Value; 2] {
    let node = agent.get("/v1/catalog/node/c1").await.json();
    [node, agent.get("/v1/health/node/c1").await.json()]
}

#[tokio::test]
#[ignore = "needs Consul and serf"]
async fn a_killed_consul_agent_leaves_the_answers_while_members_and_entries_stay() {
    let server = HttpAgent::herald("h", loopback(1), Role::Server, patient()).await;
    let (mut one, two) = (consul_client("c1", 2).await, consul_client("c2", 3).await);
    // Serf's slowest timers: a suspect is declared dead after half a minute.
    let join = format!("-join={}:{PORT}", server.address);
    let serf = SerfAgent::start("s", loopback(4), &[&join, "-profile=wan"]).await;
    answers(&two, 2).await;
    for name in ["c1", "c2", "s"] {
        sees(&serf, name, "alive").await;
        sees(&two, name, "alive").await;
    }
    within(async || entries(&two).await[1][0]["CheckID"] == "serfHealth").await;
    let before = (entries(&two).await, two.statuses().await);

    one.process.kill().unwrap();
    answers(&server, 1).await;
    answers(&two, 1).await;
    assert_eq!((entries(&two).await, two.statuses().await), before);
    assert_eq!(serf.statuses().await, before.1);

    one.restart().await;
    answers(&two, 2).await;
    assert_eq!((entries(&two).await, two.statuses().await), before);
    for log in [two.process.log(), serf.process.log()] {
        assert!(!log.contains("EventMemberFailed"), "{log}");
    }
}
