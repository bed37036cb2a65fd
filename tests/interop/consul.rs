//! herald and Consul agents in one gossip pool. A client agent of either program works with a
//! server of the other, but herald servers and Consul servers must never share a pool.

use serde_json::json;

use super::agents::{Agent as _, HttpAgent, Role, wait_for_status, wait_until_persisted};
use crate::support::eventually;
use crate::support::loopback;

/// The expected state of a `serfHealth` check.
#[derive(Clone, Copy)]
struct SerfHealth {
    status: &'static str,
    output: &'static str,
}

/// The `serfHealth` check of a live member.
const PASSING: SerfHealth = SerfHealth { status: "passing", output: "Agent alive and reachable" };
/// The `serfHealth` check of a failed member.
const CRITICAL: SerfHealth =
    SerfHealth { status: "critical", output: "Agent not live or unreachable" };

/// Waits until the `serfHealth` check of `node` is as expected in the catalog of `agent`.
async fn wait_for_serf_health(agent: &HttpAgent, node: &str, expected: SerfHealth) {
    eventually(async || {
        let body = agent.get(&format!("/v1/health/node/{node}")).await.json();
        let Some(checks) = body.as_array() else {
            return false;
        };
        checks.iter().any(|check| {
            check["CheckID"] == "serfHealth"
                && check["Status"] == expected.status
                && check["Output"] == expected.output
        })
    })
    .await;
}

/// Waits until a Consul client has completed `count` anti-entropy syncs. A test must wait for this
/// before the client leaves, because a sync that runs after the leave may register the node again,
/// with either a herald server or a Consul server.
async fn wait_for_sync(client: &HttpAgent, count: usize) {
    let synced = async || client.process.log().matches("Node info in sync").count() >= count;
    eventually(synced).await;
}

#[tokio::test]
#[ignore = "needs Consul"]
async fn herald_server_tracks_a_consul_client_through_kill_restart_and_leave() {
    let mut client = HttpAgent::consul("c", loopback(2), Role::Client, json!({})).await;
    let herald = HttpAgent::herald("h", loopback(1), Role::Server, json!({})).await;
    let joined = client.join(herald.address).await;
    assert_eq!(joined.code, 0, "{}", joined.err);
    wait_for_status(&herald, "c", "alive").await;
    wait_for_status(&client, "h", "alive").await;

    let listed = herald.run(&["members"]).await;
    let row = listed.out.lines().find(|line| line.starts_with("c ")).unwrap();
    let columns: Vec<&str> = row.split_whitespace().collect();
    let expected = ["c", &format!("{}:8301", loopback(2)), "alive", "client", "1.8.7"];
    assert_eq!(columns[..5], expected, "{row}");
    wait_for_serf_health(&herald, "c", PASSING).await;
    wait_for_sync(&client, 1).await;

    // The node is critical after a kill, passing after a restart, and removed after a leave. Before
    // the kill, the client must have saved the server in its serf snapshot, so that it rejoins when
    // it restarts.
    wait_until_persisted(&client, "h", &herald).await;
    client.process.kill().unwrap();
    wait_for_status(&herald, "c", "failed").await;
    wait_for_serf_health(&herald, "c", CRITICAL).await;

    client.restart().await;
    wait_for_status(&herald, "c", "alive").await;
    wait_for_serf_health(&herald, "c", PASSING).await;
    wait_for_sync(&client, 2).await;

    let finished = client.run(&["leave"]).await;
    assert_eq!(finished.code, 0, "{}", finished.err);
    wait_for_status(&herald, "c", "left").await;
    eventually(async || !herald.has_node("c").await).await;
}

#[tokio::test]
#[ignore = "needs Consul"]
async fn consul_server_tracks_a_herald_client_through_kill_restart_and_leave() {
    let server = HttpAgent::consul("s", loopback(1), Role::Server, json!({})).await;
    server.wait_for_leader().await;
    let mut client = HttpAgent::herald("h", loopback(2), Role::Client, json!({})).await;
    let joined = client.join(server.address).await;
    joined.assert_output(0, "Successfully joined cluster by contacting 1 nodes.\n", "");
    wait_for_status(&server, "h", "alive").await;
    wait_for_serf_health(&server, "h", PASSING).await;

    let listed = server.run(&["members"]).await;
    let row = listed.out.lines().find(|line| line.starts_with("h ")).unwrap();
    let columns: Vec<&str> = row.split_whitespace().collect();
    // herald reports the Consul version that it imitates.
    let expected = ["h", &format!("{}:8301", loopback(2)), "alive", "client", "2.1.0"];
    assert_eq!(columns[..5], expected, "{row}");

    // The client must have saved the server in its serf snapshot, so that it rejoins when it
    // restarts. The client is also the herald agent that fires events during the wait.
    wait_until_persisted(&client, "s", &client).await;
    client.process.kill().unwrap();
    wait_for_status(&server, "h", "failed").await;

    client.restart().await;
    wait_for_status(&server, "h", "alive").await;

    client.run(&["leave"]).await.assert_output(0, "Graceful leave complete\n", "");
    wait_for_status(&server, "h", "left").await;
}

#[tokio::test]
#[ignore = "needs Consul"]
async fn a_herald_server_does_not_join_a_pool_with_a_consul_server() {
    let server = HttpAgent::consul("s", loopback(1), Role::Server, json!({})).await;
    server.wait_for_leader().await;
    let client = HttpAgent::consul("c", loopback(2), Role::Client, json!({})).await;
    assert_eq!(client.join(server.address).await.code, 0);
    wait_for_status(&client, "s", "alive").await;
    let herald = HttpAgent::herald("h", loopback(3), Role::Server, json!({})).await;

    // The join fails both through the server and through one of its clients.
    for target in [server.address, client.address] {
        let rejected = herald.join(target).await;
        assert_eq!(rejected.code, 1, "{}", rejected.out);
        assert!(rejected.err.contains("'s'"), "the error names the member: {}", rejected.err);
    }

    assert_eq!(herald.statuses().await.len(), 1);
    for agent in [&server, &client] {
        assert!(!agent.statuses().await.contains_key("h"));
    }
}

#[tokio::test]
#[ignore = "needs Consul"]
async fn consul_server_that_joins_a_herald_pool_is_rejected() {
    let server = HttpAgent::consul("s", loopback(1), Role::Server, json!({})).await;
    server.wait_for_leader().await;
    let herald = HttpAgent::herald("h", loopback(2), Role::Server, json!({})).await;
    let client = HttpAgent::herald("c", loopback(3), Role::Client, json!({})).await;
    assert_eq!(client.join(herald.address).await.code, 0);
    wait_for_status(&herald, "c", "alive").await;

    // The exit code of the join does not matter, only its effect on both pools.
    let _ = server.join(herald.address).await;

    // herald counts and logs the rejection, and loses none of its members because of it.
    eventually(async || {
        let metrics = herald.get("/v1/agent/metrics?format=prometheus").await.text();
        metrics
            .lines()
            .any(|line| line.starts_with("herald_gossip_rejected") && !line.ends_with(" 0"))
    })
    .await;
    assert!(herald.process.log().contains("'s'"));
    let statuses = herald.statuses().await;
    assert!(!statuses.contains_key("s"), "{statuses:?}");
    assert_eq!(statuses["c"], "alive");
    assert!(!herald.has_node("s").await);

    // The Consul server has not learned of the members of herald's pool. If it had, it would add
    // the herald server as a Raft peer.
    let statuses = server.statuses().await;
    assert_eq!(statuses.len(), 1, "{statuses:?}");
}
