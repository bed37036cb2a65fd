//! Which agent owns a node name when an agent returns at another address, a machine is replaced, or
//! two agents accidentally use the same name.

use serde_json::json;

use herald_testkit::Directory;

use crate::cli::agent::AgentProcess;
use crate::cli::program;
use crate::support::agent::TestAgent;
use crate::support::eventually;
use crate::support::http::get;

/// Starts a client agent `c1` at `ip`, with `data` as its data directory and one service.
async fn client(server: &TestAgent, ip: &str, data: &Directory, service: &str) -> AgentProcess {
    let services = json!({"services": [{"name": service, "port": 80}]});
    let file = data.write("agent.json", &services.to_string());
    let bind = format!("-bind={ip}");
    let join = format!("-retry-join={}", server.lan());
    let arguments = [
        "-node=c1",
        "-retry-interval=100ms",
        &bind,
        &join,
        "-data-dir",
        data.0.to_str().unwrap(),
        "-config-file",
        file.to_str().unwrap(),
    ];
    AgentProcess::start(program(), &arguments).await
}

/// Waits until `web` resolves to `ip` only.
async fn wait_for_web_at(server: &TestAgent, ip: &str) {
    eventually(async || server.query("web.service.consul A").await.data() == [ip]).await;
}

#[tokio::test]
async fn killed_agent_that_returns_at_a_new_address_resolves_immediately() {
    let server = TestAgent::start().await;
    let data = Directory::new();
    let mut first = client(&server, "127.0.0.2", &data, "web").await;
    wait_for_web_at(&server, "127.0.0.2").await;

    first.child.kill().await.unwrap();
    let mut restarted = client(&server, "127.0.0.3", &data, "web").await;

    wait_for_web_at(&server, "127.0.0.3").await;
    restarted.child.kill().await.unwrap();
    server.stop().await;
}

#[tokio::test]
async fn replacement_for_a_dead_node_resolves_immediately() {
    let server = TestAgent::start().await;
    // A new data directory gives the replacement a different node ID.
    let old = Directory::new();
    let new = Directory::new();
    let mut first = client(&server, "127.0.0.2", &old, "web").await;
    wait_for_web_at(&server, "127.0.0.2").await;

    first.child.kill().await.unwrap();
    let mut second = client(&server, "127.0.0.3", &new, "web").await;

    wait_for_web_at(&server, "127.0.0.3").await;
    second.child.kill().await.unwrap();
    server.stop().await;
}

#[tokio::test]
async fn duplicate_of_a_live_node_does_not_change_the_catalog() {
    let server = TestAgent::start().await;
    let first_data = Directory::new();
    let second_data = Directory::new();
    let mut first = client(&server, "127.0.0.2", &first_data, "web").await;
    wait_for_web_at(&server, "127.0.0.2").await;

    let mut second = client(&server, "127.0.0.3", &second_data, "intruder").await;

    let addresses =
        [format!("127.0.0.2:{}", first.port("LAN")), format!("127.0.0.3:{}", second.port("LAN"))];
    // Both agents log the conflict with both addresses, and the catalog rejects the second agent's
    // services.
    let conflict = ["uses the name c1", &addresses[0], &addresses[1]];
    let rejected = ["syncing to the catalog failed", "is reserved by node"];
    first.wait_for_lines(&[&conflict]).await;
    second.wait_for_lines(&[&conflict, &rejected]).await;
    let services = async || {
        let node = get(server.http_address(), "/v1/catalog/node/c1").await.json();
        let names = node["Services"].as_object().unwrap().keys();
        names.cloned().collect::<Vec<_>>()
    };
    assert_eq!(services().await, ["web"]);

    // When the second agent leaves, the first agent must not be treated as having left.
    let (code, _, lines) = second.stop_with("TERM").await;
    assert_eq!(code, 0, "{lines:?}");
    assert_eq!(services().await, ["web"]);
    let members = get(server.http_address(), "/v1/agent/members").await;
    assert_eq!(members.json()[0]["Name"], "c1");
    // Status 1 is alive.
    assert_eq!(members.json()[0]["Status"], 1);
    wait_for_web_at(&server, "127.0.0.2").await;
    first.child.kill().await.unwrap();
    server.stop().await;
}
