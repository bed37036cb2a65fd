//! Agents as gossip members: joining, state that survives restarts, and leaving.
//!
//! A `TestAgent` runs in this process, and is by default a server named `n1`. An `AgentProcess` is
//! a child process.

use std::path::Path;

use hickory_proto::op::ResponseCode;
use serde_json::Value;

use herald_testkit::Directory;

use crate::cli::agent::AgentProcess;
use crate::cli::{program, signal};
use crate::support::agent::TestAgent;
use crate::support::eventually;
use crate::support::http::{get, put};
use crate::support::loopback;

/// Two gossip encryption keys.
const KEYS: [&str; 2] = ["MDEyMzQ1Njc4OWFiY2RlZg==", "ZmVkY2JhOTg3NjU0MzIxMA=="];

/// Returns `NAME STATUS` for each member listed at `path`, sorted by name. Status 1 is alive, 3 is
/// left and 4 is failed.
async fn members(agent: &TestAgent, path: &str) -> Vec<String> {
    let body = get(agent.http_address(), path).await.json();
    let mut members: Vec<String> = body
        .as_array()
        .unwrap()
        .iter()
        .map(|member| format!("{} {}", member["Name"].as_str().unwrap(), member["Status"]))
        .collect();
    members.sort();
    members
}

/// Like `members`, for the LAN pool.
async fn lan(agent: &TestAgent) -> Vec<String> {
    members(agent, "/v1/agent/members").await
}

/// Starts a client agent process `c1` that joins `agent` with `-retry-join`. `data` is its data
/// directory, and `extra` holds additional flags.
async fn client(agent: &TestAgent, data: &Path, extra: &[&str]) -> AgentProcess {
    let join = format!("-retry-join={}", agent.lan());
    let arguments = [
        "-node=c1",
        "-bind=127.0.0.1",
        "-retry-interval=100ms",
        "-data-dir",
        data.to_str().unwrap(),
        &join,
    ];
    AgentProcess::start(program(), &[&arguments[..], extra].concat()).await
}

#[tokio::test]
async fn servers_joined_on_the_lan_also_join_on_the_wan() {
    let first = TestAgent::start().await;
    let join = format!(r#"{{"start_join": ["{}"]}}"#, first.lan());
    let second = TestAgent::try_named("n2", &join).await.unwrap();
    // With `start_join`, startup completes only after the join.
    assert_eq!(lan(&second).await, ["n1 1", "n2 1"]);
    eventually(async || lan(&first).await == ["n1 1", "n2 1"]).await;
    for agent in [&first, &second] {
        let both = ["n1.dc1 1", "n2.dc1 1"];
        eventually(async || members(agent, "/v1/agent/members?wan=1").await == both).await;
    }
    let agent_self = get(second.http_address(), "/v1/agent/self").await.json();
    assert_eq!(agent_self["Stats"]["serf_lan"]["members"], "2");
    assert_eq!(agent_self["Stats"]["serf_wan"]["members"], "2");
    second.stop().await;
    first.stop().await;
}

#[tokio::test]
async fn remote_datacenter_names_resolve_and_unknown_ones_are_nxdomain() {
    let first = TestAgent::start().await;
    let code = async |name: &str| first.query(&format!("{name}.consul A")).await.code();
    assert_eq!(code("n2.node.dc2").await, ResponseCode::NXDomain);
    let join = format!(r#"{{"datacenter": "dc2", "start_join_wan": ["{}"]}}"#, first.wan());
    let second = TestAgent::try_named("n2", &join).await.unwrap();
    eventually(async || code("n2.node.dc2").await == ResponseCode::NoError).await;
    assert_eq!(code("n2.node.dc3").await, ResponseCode::NXDomain);
    eventually(async || code("n1.node.dc1").await == ResponseCode::NoError).await;
    second.stop().await;
    first.stop().await;
}

#[tokio::test]
async fn startup_fails_if_no_join_target_is_reachable() {
    // Nothing listens on port 1.
    let join = r#"{"start_join": ["127.0.0.1:1"]}"#;
    let error = TestAgent::try_with_config(join).await.err().unwrap().to_string();
    let error_prefix = "cannot join the LAN pool: 127.0.0.1:1: ";
    assert!(error.starts_with(error_prefix) && error.contains("connection refused"), "{error}");
}

#[tokio::test]
async fn agent_exits_after_retry_max_failed_joins() {
    let directory = Directory::new();
    let data = directory.0.to_str().unwrap();
    let arguments = [
        "-bind=127.0.0.1",
        "-data-dir",
        data,
        "-retry-join=127.0.0.1:1",
        "-retry-interval=100ms",
        "-retry-max=2",
    ];
    let agent = AgentProcess::start(program(), &arguments).await;
    let (code, _, lines) = agent.wait_for_exit().await;
    assert_eq!(code, 1);
    let reason = "cannot join the LAN pool: no agent joined in 2 attempts, the last one: ";
    let is_join_error = |line: &String| line.contains("[ERROR] agent: ") && line.contains(reason);
    assert!(lines.iter().any(is_join_error), "{lines:?}");
}

#[tokio::test]
async fn client_rejoins_after_all_known_servers_are_replaced() {
    let first = TestAgent::start().await;
    let directory = Directory::new();
    // The replacement server gets an address of its own, so that the client can be configured with
    // it before it starts.
    let replacement_address = loopback(1);
    // Shorten the probe timers, so that the client quickly notices that the first server is gone.
    let timing = r#"{"gossip_lan": {"probe_interval": "100ms", "probe_timeout": "100ms"}}"#;
    let timing_file = directory.write("timing.json", timing);
    let join = format!("-retry-join={replacement_address}:8301");
    let extra = ["-config-file", timing_file.to_str().unwrap(), &join];
    let mut process = client(&first, &directory.0, &extra).await;
    eventually(async || lan(&first).await == ["c1 1", "n1 1"]).await;

    first.stop().await;
    let bind = format!("-bind={replacement_address}");
    let arguments = ["-dev", "-node=n2", &bind, "-serf-lan-port=8301"];
    let mut second = AgentProcess::start(program(), &arguments).await;

    let address = ([127, 0, 0, 1], second.port("HTTP")).into();
    eventually(async || {
        // Status 1 is alive.
        let members = get(address, "/v1/agent/members").await.json();
        members[0]["Name"] == "c1" && members[0]["Status"] == 1
    })
    .await;
    process.child.kill().await.unwrap();
    second.child.kill().await.unwrap();
}

#[tokio::test]
async fn healthy_client_agent_logs_no_warnings() {
    let agent = TestAgent::start().await;
    let directory = Directory::new();
    let process = client(&agent, &directory.0, &[]).await;
    eventually(async || agent.query("c1.node.consul A").await.data() == ["127.0.0.1"]).await;

    // `banner` holds the lines printed during startup, and `stop_with` returns the later lines.
    let startup_lines = process.banner.clone();
    let (_, _, later_lines) = process.stop_with("TERM").await;
    let all_lines = startup_lines.iter().chain(&later_lines);
    let warnings: Vec<_> = all_lines.filter(|line| line.contains("[WARN]")).collect();
    assert!(warnings.is_empty(), "{warnings:?}");
    agent.stop().await;
}

#[tokio::test]
async fn client_leaves_on_sigterm_and_serves_until_it_exits() {
    let agent = TestAgent::start().await;
    let directory = Directory::new();
    let process = client(&agent, &directory.0, &[]).await;
    eventually(async || lan(&agent).await == ["c1 1", "n1 1"]).await;

    signal(process.child.id().unwrap(), "TERM");

    // The server sees that the client has left while the client is still waiting for that news to
    // spread. The client still answers DNS in the meantime.
    eventually(async || lan(&agent).await == ["c1 3", "n1 1"]).await;
    assert_eq!(process.query("consul SOA").await.len(), 1);
    let (code, _, lines) = process.wait_for_exit().await;
    assert_eq!(code, 0, "{lines:?}");
    assert!(lines.contains(&"==> Gracefully shutting down agent...".to_owned()));
    assert!(lines.last().unwrap().ends_with("agent: Exit code: code=0"));
    agent.stop().await;
}

#[tokio::test]
async fn second_signal_aborts_a_graceful_leave() {
    let agent = TestAgent::start().await;
    let directory = Directory::new();
    let mut process = client(&agent, &directory.0, &[]).await;
    eventually(async || lan(&agent).await == ["c1 1", "n1 1"]).await;

    let id = process.child.id().unwrap();
    // The agent treats signals that arrive right after the first as duplicates, so keep sending
    // until it exits.
    eventually(async || {
        signal(id, "INT");
        process.child.try_wait().unwrap().is_some()
    })
    .await;
    let (code, _, lines) = process.wait_for_exit().await;
    assert_eq!(code, 1, "{lines:?}");
    let is_second_signal = |line: &String| line.contains("Caught second signal");
    assert!(lines.iter().any(is_second_signal), "{lines:?}");
    agent.stop().await;
}

#[tokio::test]
async fn leave_request_leaves_both_pools_and_exits_with_0() {
    let agent = TestAgent::start().await;
    let join = format!("-join={}", agent.lan());
    let process = AgentProcess::start(program(), &["-dev", "-node=n2", &join]).await;
    let wan = async || members(&agent, "/v1/agent/members?wan=1").await;
    eventually(async || wan().await == ["n1.dc1 1", "n2.dc1 1"]).await;

    let address = ([127, 0, 0, 1], process.port("HTTP")).into();
    let reply = put(address, "/v1/agent/leave", "").await;
    assert_eq!((reply.status, &*reply.text()), (200, ""));
    eventually(async || wan().await == ["n1.dc1 1", "n2.dc1 3"]).await;
    eventually(async || lan(&agent).await == ["n1 1", "n2 3"]).await;
    let (code, _, lines) = process.wait_for_exit().await;
    assert_eq!(code, 0, "{lines:?}");
    agent.stop().await;
}

#[tokio::test]
async fn restart_keeps_node_id_gossip_keys_and_known_members() {
    let agent = TestAgent::with_config(&format!(r#"{{"encrypt": "{}"}}"#, KEYS[0])).await;
    let directory = Directory::new();
    let id = |process: &AgentProcess| {
        let mut lines = process.banner.iter();
        let line = lines.find(|line| line.contains("Node ID: ")).unwrap();
        line.trim().to_owned()
    };
    let encrypt = format!("-encrypt={}", KEYS[0]);
    // Without a graceful leave, the server sees the stopped client as failed.
    let no_leave = "-hcl=leave_on_terminate = false";
    let process = client(&agent, &directory.0, &[&encrypt, no_leave]).await;
    let encrypted = |line: &String| line.contains("Encrypt: Gossip: true, ");
    assert!(process.banner.iter().any(encrypted), "{:?}", process.banner);
    eventually(async || lan(&agent).await == ["c1 1", "n1 1"]).await;
    let original_id = id(&process);

    let (code, _, _) = process.stop_with("TERM").await;
    assert_eq!(code, 0);
    eventually(async || lan(&agent).await == ["c1 4", "n1 1"]).await;

    // Restart without a join address, and with a key that differs from the one in the client's
    // saved keyring. The client must rejoin using its saved members and its saved key.
    let other_key_flag = format!("-encrypt={}", KEYS[1]);
    let data = directory.0.to_str().unwrap();
    let arguments = ["-node=c1", "-bind=127.0.0.1", "-data-dir", data];
    let extra = [&other_key_flag, no_leave];
    let restarted = AgentProcess::start(program(), &[&arguments[..], &extra].concat()).await;

    assert_eq!(id(&restarted), original_id);
    eventually(async || lan(&agent).await == ["c1 1", "n1 1"]).await;
    let warned = |line: &String| line.contains("the LAN keyring does not contain the key");
    assert!(restarted.banner.iter().any(warned), "{:?}", restarted.banner);
    restarted.stop_with("TERM").await;
    agent.stop().await;
}

#[tokio::test]
async fn join_fails_without_the_encryption_key() {
    let agent = TestAgent::with_config(&format!(r#"{{"encrypt": "{}"}}"#, KEYS[0])).await;
    // Try without a key, then with the wrong key (`KEYS[1]`).
    for keys in ["", r#""encrypt": "ZmVkY2JhOTg3NjU0MzIxMA==", "#] {
        let text = format!(r#"{{{keys}"start_join": ["{}"]}}"#, agent.lan());
        let error = TestAgent::try_named("n2", &text).await.err().unwrap().to_string();
        assert!(error.starts_with("cannot join the LAN pool: "), "{error}");
    }
    assert_eq!(lan(&agent).await, ["n1 1"]);
    agent.stop().await;
}

#[tokio::test]
async fn debug_config_shows_gossip_settings_and_hides_the_key() {
    let text = format!(r#"{{"encrypt": "{}", "retry_max": 3}}"#, KEYS[0]);
    let agent = TestAgent::with_config(&text).await;
    let agent_self = get(agent.http_address(), "/v1/agent/self").await;
    assert!(!agent_self.text().contains(KEYS[0]));
    let debug_config: &Value = &agent_self.json()["DebugConfig"];
    assert_eq!(debug_config["EncryptKey"], "hidden");
    assert_eq!(debug_config["RetryJoinMaxAttemptsLAN"], 3);
    // This is the default in development mode.
    assert_eq!(debug_config["GossipLANProbeInterval"], "100ms");
    agent.stop().await;
}

#[tokio::test]
#[ignore = "needs IPv6"]
async fn agent_that_binds_to_an_ipv6_address_is_a_member_at_that_address() {
    let agent = TestAgent::with_config(r#"{"bind_addr": "::1"}"#).await;
    let listed = get(agent.http_address(), "/v1/agent/members").await.json();
    assert_eq!(listed[0]["Addr"], "::1");
    assert_eq!(listed[0]["Port"], agent.lan().port());
    agent.stop().await;
}
