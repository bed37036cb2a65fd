//! `herald services drain` with three servers.

use nix::sys::signal::Signal;
use serde_json::json;

use crate::cli::{Finished, herald};
use crate::support::cluster::{PATIENT, Server, TestCluster, within};

async fn register(agent: &Server) {
    let body = json!({"Name": "web", "Port": 80});
    within(async || agent.put("/v1/agent/service/register", &body).await.is_ok()).await;
}

async fn drain(agent: &Server, flags: &[&str]) -> Finished {
    let address = format!("-http-addr={}:8500", agent.ip);
    herald(&[&["services", "drain", &address, "web"], flags].concat()).await
}

#[tokio::test]
async fn no_server_answers_an_instance_once_its_drain_has_returned() {
    let cluster = TestCluster::patient().await;
    let client = cluster.client_with("c1", 11, &[PATIENT]);
    for agent in [&client, &cluster.servers[1]] {
        register(agent).await;
        cluster.all_answer("web", &[agent.ip]).await;

        let drained = drain(agent, &["-wait=30s"]).await;

        drained.is(0, "Drained service: web (3 of 3 servers confirm)\n", "");
        for server in cluster.running() {
            assert_eq!(server.addresses("web").await, [""; 0]);
        }
    }
}

#[tokio::test]
async fn a_server_that_lags_is_named_and_catches_up() {
    let cluster = TestCluster::patient().await;
    let leader = cluster.elects().await;
    let (agent, lagging) = (&cluster.servers[leader], &cluster.servers[(leader + 1) % 3]);
    register(agent).await;
    cluster.all_answer("web", &[agent.ip]).await;

    lagging.signal(Signal::SIGSTOP);
    let drained = drain(agent, &[]).await;
    lagging.signal(Signal::SIGCONT);

    let text = format!(
        "The agent has the change of service web and passes it on, but no confirmation came within 2s \
         from {}:8300.\n",
        lagging.ip
    );
    drained.is(2, "", &text);
    cluster.all_answer("web", &[]).await;
}

#[tokio::test]
async fn a_drain_and_its_end_by_a_registration_survive_a_crash_of_the_agent() {
    let cluster = TestCluster::patient().await;
    let mut client = cluster.client_with("c1", 11, &[PATIENT, r#"-hcl=drain_hold_time = "0s""#]);
    register(&client).await;
    cluster.all_answer("web", &[client.ip]).await;
    assert_eq!(drain(&client, &["-wait=30s"]).await.code, 0);

    for is_drained in [true, false] {
        client.kill();
        client.start();
        within(async || client.get("/v1/agent/checks").await.is_ok()).await;
        let checks = client.get("/v1/agent/checks").await.unwrap();
        assert_eq!(checks.get("_service_drain:web").is_some(), is_drained);
        register(&client).await;
    }
    cluster.all_answer("web", &[client.ip]).await;
}

#[tokio::test]
async fn servers_confirm_whatever_an_id_holds_and_however_it_is_spelled() {
    let cluster = TestCluster::patient().await;
    let agent = &cluster.servers[0];
    let address = format!("-http-addr={}:8500", agent.ip);
    for id in ["Web", "a`b", "a\"b\\n", "a/b", "é b"] {
        let body = json!({"Name": "web", "ID": id});
        within(async || agent.put("/v1/agent/service/register", &body).await.is_ok()).await;
        let id = id.to_ascii_uppercase();
        let drained = herald(&["services", "drain", &address, "-wait=30s", &id]).await;
        assert_eq!(drained.code, 0, "{drained:?}");
    }
}
