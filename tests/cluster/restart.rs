//! Restarts of a client agent, as for an upgrade.

use std::net::SocketAddr;

use hyper::Method;
use hyper::body::Bytes;
use serde_json::{Value, json};

use herald_testkit::Signal;

use super::FAILED;
use crate::cli::lock::{Contender, HOLD};
use crate::cli::program;
use crate::support::cluster::{SLOW_SUSPICION, Server, TestCluster, wait_until};

/// What an agent logs once it has ended the grace period of its restart. During that period, the
/// servers do not treat the agent's absence as a failure.
pub(crate) const RESTARTED: &str = "the servers know that this agent has restarted";

/// Returns the signal that herald's systemd unit sends on `systemctl restart`.
pub(crate) fn restart_signal() -> Signal {
    let mut unit = include_str!("../../packaging/systemd/herald.service").lines();
    let name = unit.find_map(|line| line.strip_prefix("RestartKillSignal="));
    name.unwrap().parse().unwrap()
}

/// The state that a restart must not change. The values include Raft indexes, so they also differ
/// if something was removed and then created again.
#[derive(Debug, PartialEq)]
struct State {
    lock: Value,
    sessions: Value,
    /// The instances of `web`.
    instances: Value,
    /// The checks of `web`.
    checks: Value,
}

async fn state(server: &Server) -> State {
    let mut state = State {
        lock: server.get("/v1/kv/p/.lock").await.unwrap_or_default(),
        sessions: server.get("/v1/session/list").await.unwrap_or_default(),
        instances: server.get("/v1/catalog/service/web").await.unwrap_or_default(),
        checks: server.get("/v1/health/checks/web").await.unwrap_or_default(),
    };
    // Ignore `ExpiresIn`, which changes as time passes.
    if let Some(sessions) = state.sessions.as_array_mut() {
        for session in sessions {
            session["ExpiresIn"] = Value::Null;
        }
    }
    state
}

#[tokio::test]
async fn lock_and_service_survive_ten_restarts_but_not_a_stop() {
    // `SLOW_SUSPICION` keeps gossip from declaring the client agent dead. On a busy machine, a
    // restart could otherwise outlast the short gossip timers that tests use.
    let cluster = TestCluster::start_with(1, &[SLOW_SUSPICION]).await;
    let server = &cluster.servers[0];
    // 9 is the last byte of the client agent's IP address.
    let mut client = cluster.client("c1", 9);
    let web = json!({"Name": "web", "Check": {"TTL": "1h", "Status": "passing"}});
    wait_until(async || client.put("/v1/agent/service/register", &web).await.is_ok()).await;
    // This session is also invalidated if the service's check is ever critical or missing.
    let session = json!({"Checks": ["serfHealth", "service:web"]});
    wait_until(async || client.put("/v1/session/create", &session).await.is_ok()).await;

    // Run `herald lock` on the prefix `p`, with a script that prints `held` and keeps running.
    // Allow many retries: the restarts follow each other so closely that the command may fail to
    // reach the agent many times in a row.
    let address = SocketAddr::from((client.ip, 8500));
    let contender = Contender::start(program(), address, "-monitor-retry=20", HOLD);
    let holder = contender.wait_for_line("held").await;
    let initial_state = state(server).await;
    // The lock is held, and there are two sessions: the lock's and the one created above.
    assert!(initial_state.lock[0]["Session"].is_string(), "{initial_state:?}");
    assert!(initial_state.sessions[1].is_object(), "{initial_state:?}");

    for _ in 0..10 {
        client.signal(restart_signal());
        client.wait_for_exit().await;
        client.start();
        // After a restart, even the first request that the agent answers must be forwarded to a
        // server successfully.
        let mut first_response = None;
        wait_until(async || {
            let response = client.http().send(Method::GET, "/v1/kv/p/.lock", Bytes::new()).await;
            first_response = response.ok();
            first_response.is_some()
        })
        .await;
        assert_eq!(first_response.unwrap().status, 200);
        assert_eq!(state(server).await, initial_state);
    }
    holder.finish().await.assert_output(0, "", "");
    assert_eq!(client.log().matches("Exit code: code=0").count(), 10);

    // Unlike the restart signal, SIGTERM makes the agent leave, which removes the sessions, the
    // instance and its checks.
    client.terminate().await;
    wait_until(async || {
        let State { sessions, instances, checks, .. } = state(server).await;
        sessions == json!([]) && instances == json!([]) && checks == json!([])
    })
    .await;
}

/// Returns the `serfHealth` check of `node`.
async fn serf_health(server: &Server, node: &str) -> Value {
    let checks = server.get(&format!("/v1/health/node/{node}")).await;
    checks.unwrap_or_default()[0].clone()
}

#[tokio::test]
async fn grace_period_outlasts_gossip_and_the_leader_but_ends_with_the_return() {
    let mut cluster = TestCluster::start(3).await;
    let mut client = cluster.client("c1", 9);
    wait_until(async || serf_health(&client, "c1").await["Status"] == "passing").await;
    let before = serf_health(&client, "c1").await;

    // The signal starts the grace period. Keep the agent down until gossip has declared it failed.
    client.signal(restart_signal());
    client.wait_for_exit().await;
    for server in &cluster.servers {
        wait_until(async || {
            let members: Vec<Value> = server.http().get("/v1/agent/members").await.unwrap();
            members.iter().any(|member| member["Name"] == "c1" && member["Status"] == FAILED)
        })
        .await;
    }

    let old = cluster.wait_for_leader().await;
    cluster.servers[old].kill();
    let leader = &cluster.servers[cluster.wait_for_leader().await];
    // The new leader marks the killed server as failed, which shows that it acts on failures. It
    // must still leave the check of the restarting agent alone.
    let killed = &cluster.servers[old].name;
    wait_until(async || serf_health(leader, killed).await["Status"] == "critical").await;
    assert_eq!(serf_health(leader, "c1").await, before);

    client.start();
    wait_until(async || client.log().contains(RESTARTED)).await;
    assert_eq!(serf_health(leader, "c1").await, before);

    // The agent's return has ended the grace period, so a crash now counts as a failure. The leader
    // would log `has not reported back` if the period had run out instead.
    client.kill();
    wait_until(async || serf_health(leader, "c1").await["Status"] == "critical").await;
    assert!(!leader.log().contains("has not reported back"));
}
