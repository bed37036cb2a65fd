//! Maintenance, deregistration, leave, failure and restart, with a Consul client agent and a herald
//! server.
//!
//! `pair()` starts the herald server `h` (`pair.server`) and the Consul client agent `c`
//! (`pair.agent`), which joins it. The agent has the node metadata `rack: r1`.

use serde_json::{Value, json};

use super::{Pair, pair, wait_within};
use crate::interop::agents::{Agent as _, wait_for_status, wait_until_persisted};
use crate::support::loopback;

/// Registers an instance of `web` with a passing TTL check.
async fn register(pair: &Pair, number: u8) {
    pair.register(json!({
        "ID": format!("web-{number}"), "Name": "web", "Address": format!("10.1.0.{number}"),
        "Port": 8080, "Check": {"TTL": "1h"}
    }))
    .await;
    // Report the status with a TTL update rather than in the registration: only a reported status
    // survives a restart of the agent.
    pair.put_ok(&format!("/v1/agent/check/pass/service:web-{number}")).await;
}

/// Returns the IDs of all checks that the server has for the agent's node.
async fn check_ids(pair: &Pair) -> Vec<String> {
    let checks = pair.server.get("/v1/health/node/c").await.json();
    let id = |check: &Value| check["CheckID"].as_str().unwrap().to_owned();
    checks.as_array().unwrap().iter().map(id).collect()
}

/// Returns the status of the agent's `serfHealth` check.
async fn serf_health(pair: &Pair) -> Value {
    let checks = pair.server.get("/v1/health/node/c").await.json();
    let check = checks.as_array().unwrap().iter().find(|check| check["CheckID"] == "serfHealth");
    check.expect("the node has a `serfHealth` check")["Status"].clone()
}

#[tokio::test]
#[ignore = "needs Consul"]
async fn maintenance_removes_and_restores_a_service_or_the_node() {
    let pair = pair().await;
    register(&pair, 1).await;
    register(&pair, 2).await;
    let question = "web.service.consul A";
    let both: &[&str] = &["10.1.0.1", "10.1.0.2"];
    pair.wait_for_records(question, both).await;

    let path = "/v1/agent/service/maintenance/web-1";
    pair.put_ok(&format!("{path}?enable=true&reason=upgrade")).await;
    pair.wait_for_records(question, &["10.1.0.2"]).await;
    let critical = pair.server.get("/v1/health/state/critical").await.json();
    assert_eq!(critical[0]["CheckID"], "_service_maintenance:web-1");
    assert_eq!(critical[0]["Notes"], "upgrade");
    assert_eq!(critical[0]["ServiceName"], "web");

    pair.put_ok(&format!("{path}?enable=false")).await;
    pair.wait_for_records(question, both).await;

    let finished = pair.agent.run(&["maint", "-enable", "-reason=disk"]).await;
    assert_eq!(finished.code, 0, "{}", finished.err);
    pair.wait_for_no_eligible_instances(question).await;
    assert!(check_ids(&pair).await.contains(&"_node_maintenance".into()));

    let finished = pair.agent.run(&["maint", "-disable"]).await;
    assert_eq!(finished.code, 0, "{}", finished.err);
    pair.wait_for_records(question, both).await;
    assert!(!check_ids(&pair).await.contains(&"_node_maintenance".into()));
}

#[tokio::test]
#[ignore = "needs Consul"]
async fn deregistration_and_leave_remove_catalog_entries() {
    let mut pair = pair().await;
    register(&pair, 1).await;
    register(&pair, 2).await;
    let check = json!({"ID": "disk", "Name": "disk", "TTL": "1h", "Status": "passing"});
    let added = pair.agent.put("/v1/agent/check/register", &check).await;
    assert_eq!(added.status, 200, "{}", added.text());
    let service_check = json!({"ID": "extra", "Name": "extra", "TTL": "1h", "Status": "passing",
        "ServiceID": "web-2"});
    let added = pair.agent.put("/v1/agent/check/register", &service_check).await;
    assert_eq!(added.status, 200, "{}", added.text());
    pair.put_ok("/v1/agent/check/pass/extra").await;
    let question = "web.service.consul A";
    pair.wait_for_records(question, &["10.1.0.1", "10.1.0.2"]).await;
    // The checks are `serfHealth`, `disk`, `extra` and one for each instance.
    wait_within(10, "all checks are in the catalog", async || check_ids(&pair).await.len() == 5)
        .await;

    pair.put_ok("/v1/agent/check/deregister/disk").await;
    pair.put_ok("/v1/agent/service/deregister/web-1").await;
    pair.wait_for_records(question, &["10.1.0.2"]).await;
    wait_within(10, "the deregistered checks are gone", async || {
        let mut remaining = check_ids(&pair).await;
        remaining.sort();
        remaining == ["extra", "serfHealth", "service:web-2"]
    })
    .await;

    let finished = pair.agent.run(&["leave"]).await;
    assert_eq!(finished.code, 0, "{}", finished.err);
    wait_for_status(&pair.server, "c", "left").await;
    wait_within(15, "the node is gone", async || !pair.server.has_node("c").await).await;
    pair.wait_for_records(question, &[]).await;
    pair.wait_for_records("c.node.consul A", &[]).await;
    let services = pair.server.get("/v1/catalog/services").await.json();
    assert_eq!(services["web"], Value::Null);

    // The agent can rejoin.
    wait_within(15, "the agent has exited", async || {
        pair.agent.process.exit_status().unwrap().is_some()
    })
    .await;
    pair.agent.restart().await;
    let joined = pair.agent.join(pair.server.address).await;
    assert_eq!(joined.code, 0, "{}", joined.err);
    pair.wait_for_records(question, &["10.1.0.2"]).await;
    pair.wait_for_records("c.node.consul A", &[&loopback(2).to_string()]).await;
}

#[tokio::test]
#[ignore = "needs Consul"]
async fn killed_agent_is_omitted_from_dns_and_restores_its_services_on_restart() {
    let mut pair = pair().await;
    register(&pair, 1).await;
    register(&pair, 2).await;
    let question = "web.service.consul A";
    let both: &[&str] = &["10.1.0.1", "10.1.0.2"];
    pair.wait_for_records(question, both).await;

    // The agent must have saved the server in its serf snapshot, so that it rejoins when it
    // restarts.
    wait_until_persisted(&pair.agent, "h", &pair.server).await;
    pair.agent.process.kill().unwrap();
    wait_for_status(&pair.server, "c", "failed").await;
    pair.wait_for_no_eligible_instances(question).await;
    assert_eq!(serf_health(&pair).await, "critical");

    // The failed agent's services stay in the catalog. Deregister one there, to check that the
    // agent restores it.
    pair.wait_for_count("web", "", 2).await;
    let body = json!({"Node": "c", "ServiceID": "web-2"});
    let deregistered = pair.server.put("/v1/catalog/deregister", &body).await;
    assert_eq!(deregistered.status, 200, "{}", deregistered.text());
    pair.wait_for_count("web", "", 1).await;

    pair.agent.restart().await;
    wait_for_status(&pair.server, "c", "alive").await;
    pair.wait_for_records(question, both).await;
    assert_eq!(serf_health(&pair).await, "passing");
}

#[tokio::test]
#[ignore = "needs Consul"]
async fn agent_resyncs_everything_to_a_server_that_lost_its_catalog() {
    let mut pair = pair().await;
    register(&pair, 1).await;
    let question = "web.service.consul A";
    pair.wait_for_records(question, &["10.1.0.1"]).await;
    // Wait until each side has saved the other in its serf snapshot, so that they find each other
    // after the restart. The last argument is the agent that fires events during the wait.
    wait_until_persisted(&pair.server, "c", &pair.server).await;
    wait_until_persisted(&pair.agent, "h", &pair.server).await;

    pair.server.process.kill().unwrap();
    // Without a server, reads fail at once instead of waiting.
    let failed = pair.agent.get("/v1/health/service/web").await;
    assert_eq!(failed.status, 500, "{}", failed.text());
    wait_for_status(&pair.agent, "h", "failed").await;
    let failed = pair.agent.get("/v1/health/service/web").await;
    let expected = (500, "No known Consul servers");
    assert_eq!((failed.status, failed.text().as_str()), expected);

    // Delete the Raft data, or the server (herald or Consul) would restore its catalog on restart.
    let raft = pair.server.directory.0.join("data/raft");
    std::fs::remove_dir_all(&raft).unwrap();
    pair.server.restart().await;
    wait_for_status(&pair.agent, "h", "alive").await;
    wait_for_status(&pair.server, "c", "alive").await;

    wait_within(60, "the instance is back", async || {
        pair.server.query(question).await.data() == ["10.1.0.1"]
    })
    .await;
    let node = pair.server.get("/v1/catalog/node/c").await.json();
    assert_eq!(node["Node"]["Meta"]["rack"], "r1");
    let read = pair.agent.get("/v1/health/service/web?passing").await.json();
    assert_eq!(read.as_array().unwrap().len(), 1);
}

#[tokio::test]
#[ignore = "needs Consul"]
async fn a_server_that_leaves_is_no_longer_known_to_the_agent() {
    let mut pair = pair().await;
    register(&pair, 1).await;
    pair.wait_for_count("web", "", 1).await;

    let finished = pair.server.run(&["leave"]).await;
    assert_eq!(finished.code, 0, "{}", finished.err);
    wait_within(30, "the server has exited", async || {
        pair.server.process.exit_status().unwrap().is_some()
    })
    .await;

    wait_within(30, "the agent knows no server", async || {
        let reply = pair.agent.get("/v1/catalog/nodes").await;
        reply.status == 500 && reply.text() == "No known Consul servers"
    })
    .await;
    assert_eq!(pair.agent.statuses().await["h"], "left");
    // The agent still has its local services.
    let local_services = pair.agent.get("/v1/agent/services").await.json();
    assert_eq!(local_services["web-1"]["Port"], 8080);
}
