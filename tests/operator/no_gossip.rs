//! Client agents without gossip. `tests/e2e/test_no_gossip.py` has real NAT, and the time limits.

use herald_testkit::Signal;
use serde_json::json;

use super::*;
use crate::support::cluster::{NO_GOSSIP, TestCluster};
use crate::support::loopback;
use crate::support::proxy::Proxy;

/// Waits until the `serfHealth` check of `node` is passing, and returns it.
async fn wait_until_alive(agent: &Server, node: &str) -> Value {
    let path = format!("/v1/health/node/{node}");
    let mut check = Value::Null;
    wait_until(async || {
        check = agent.get(&path).await.unwrap_or_default()[0].clone();
        check["Status"] == "passing"
    })
    .await;
    check
}

/// Starts the agent `far` without gossip, and waits until it is alive with an instance of `web`.
async fn start_far(cluster: &TestCluster, flags: &[&str]) -> Server {
    let agent = cluster.client_with("far", 9, &[&[NO_GOSSIP], flags].concat());
    register_at(&agent, &json!({"Name": "web"})).await;
    wait_until_alive(&agent, "far").await;
    agent
}

/// Waits until `herald members` lists these names and statuses.
async fn wait_for_members(agent: &Server, expected: &[&str]) {
    wait_until(async || {
        let table = cli(agent, "members").await.out;
        let rows = table.lines().skip(1).map(|line| line.split_whitespace().collect::<Vec<_>>());
        rows.map(|cells| format!("{} {}", cells[0], cells[2])).collect::<Vec<_>>() == expected
    })
    .await;
}

async fn sessions(server: &Server) -> Value {
    server.get("/v1/session/list").await.unwrap()
}

#[tokio::test]
async fn both_kinds_of_agents_share_members_events_and_exec() {
    let cluster = TestCluster::start(1).await;
    let server = &cluster.servers[0];
    let near = cluster.client("near", 8);
    let mut far = start_far(&cluster, &["-hcl=disable_remote_exec = false"]).await;

    assert!(std::net::UdpSocket::bind((far.ip, 8301)).is_ok());
    for agent in [server, &near, &far] {
        wait_for_members(agent, &["s1 alive", "far alive", "near alive"]).await;
    }

    for (sender, receiver) in [(&far, &near), (&near, &far)] {
        let list = format!("/v1/event/list?name={}", sender.name);
        wait_until(async || {
            // Events are best effort.
            cli(sender, &format!("event -name={}", sender.name)).await;
            receiver.get(&list).await.unwrap() != json!([])
        })
        .await;
    }
    wait_for_output(&far, "exec -node=far echo hello", "far: hello").await;
    fails(&far, "rtt far s1", "its agent runs without gossip").await;
    assert!(call(server, "PUT /v1/agent/force-leave/far", "").await.text().contains("is alive"));

    succeeds(&far, "leave").await;
    far.wait_for_exit().await;
    wait_for_members(&near, &["s1 alive", "near alive"]).await;
    assert_eq!(server.get("/v1/catalog/service/web").await.unwrap(), json!([]));
}

#[tokio::test]
async fn killed_agent_fails_with_its_session_and_can_be_removed() {
    let cluster = TestCluster::start(1).await;
    let server = &cluster.servers[0];
    register_at(server, &json!({"Name": "web"})).await;
    let mut far = start_far(&cluster, &[]).await;
    far.put("/v1/session/create", &json!({})).await.unwrap();

    far.kill();

    cluster.wait_for_addresses("web", &[server.ip]).await;
    wait_for_members(server, &["s1 alive", "far failed"]).await;
    assert_eq!(sessions(server).await, json!([]));
    succeeds(server, "force-leave far").await;
    wait_for_members(server, &["s1 alive"]).await;
}

#[tokio::test]
async fn new_machine_takes_the_name_of_a_dead_one() {
    let cluster = TestCluster::start(1).await;
    start_far(&cluster, &[]).await.kill();

    let successor = cluster.client_with("far", 8, &[NO_GOSSIP]);

    register_at(&successor, &json!({"Name": "web"})).await;
    cluster.wait_for_addresses("web", &[successor.ip]).await;
}

#[tokio::test]
async fn agent_that_knew_only_the_dead_leader_keeps_its_health() {
    let mut cluster = TestCluster::start(3).await;
    let leader = cluster.wait_for_leader().await;
    let mut seed = TestCluster { servers: vec![cluster.servers.remove(leader)] };
    let far = start_far(&seed, &[]).await;
    let before = wait_until_alive(&far, "far").await;

    seed.servers[0].kill();

    register_at(&far, &json!({"Name": "db"})).await;
    wait_until(async || far.log().matches("connected to the server").count() >= 2).await;
    // The check is equal only if its index is.
    assert_eq!(wait_until_alive(&far, "far").await, before);
}

#[tokio::test]
async fn reset_of_a_forwarded_port_and_a_planned_restart_end_no_session() {
    let cluster = TestCluster::start(1).await;
    let server = &cluster.servers[0];
    let mut proxies = Vec::new();
    for _ in 0..2 {
        proxies.push(Proxy::plain((loopback(7), 0).into(), (server.ip, 8300).into()).await);
    }
    let joins = [0, 1].map(|number| format!("-retry-join={}", proxies[number].address));
    let mut far = start_far(&TestCluster::empty(), &[&joins[0], &joins[1]]).await;
    far.put("/v1/session/create", &json!({})).await.unwrap();
    let before = sessions(server).await;
    let has_used = |proxy: &Proxy| far.log().contains(&format!("the server at {}", proxy.address));
    wait_until(async || proxies.iter().any(has_used)).await;

    drop(proxies.remove(proxies.iter().position(has_used).unwrap()));
    wait_until(async || has_used(&proxies[0])).await;

    far.signal(Signal::SIGUSR2);
    far.wait_for_exit().await;
    far.start();
    register_at(&far, &json!({"Name": "db"})).await;
    assert_eq!(sessions(server).await, before);
}

#[tokio::test]
async fn node_returns_after_its_removal_and_survives_a_restore() {
    let cluster = TestCluster::start(1).await;
    let server = &cluster.servers[0];
    let snapshot = file(server, "backup");
    succeeds(server, &format!("snapshot save {snapshot}")).await;
    let far = start_far(&cluster, &[]).await;

    server.put("/v1/catalog/deregister", &json!({"Node": "far"})).await.unwrap();
    cluster.wait_for_addresses("web", &[far.ip]).await;
    wait_until_alive(server, "far").await;

    succeeds(server, &format!("snapshot restore {snapshot}")).await;
    assert_eq!(server.get("/v1/catalog/service/web").await.unwrap()[0]["Node"], "far");
    wait_for_members(server, &["s1 alive", "far alive"]).await;
}

#[tokio::test]
async fn agent_turns_gossip_off_and_on_again() {
    let cluster = TestCluster::start(1).await;
    let server = &cluster.servers[0];
    let mut agent = cluster.client("c1", 9);
    register_at(&agent, &json!({"Name": "web"})).await;

    for (flag, address) in [(NO_GOSSIP, ":0 "), ("-hcl=gossip = true", ":8301 ")] {
        // Without a leave, the node stays in the catalog.
        agent.kill();
        agent.add_flag(flag);
        agent.start();

        wait_for_output(server, "members -status=alive", &format!("{}{address}", agent.ip)).await;
        wait_until_alive(server, "c1").await;
        cluster.wait_for_addresses("web", &[agent.ip]).await;
    }
}

#[tokio::test]
async fn agent_exits_if_a_required_join_reaches_no_server() {
    let join = format!("-join={}", loopback(1));
    let retry_join = format!("-retry-join={}", loopback(1));
    for (flags, reason) in [
        ([NO_GOSSIP, &join, "-retry-max=0"], "no server accepts a connection"),
        ([NO_GOSSIP, &retry_join, "-retry-max=2"], "no server joined in 2 attempts"),
    ] {
        let mut agent = TestCluster::empty().client_with("far", 9, &flags);

        agent.wait_for_exit().await;

        assert!(agent.log().contains(reason), "{}", agent.log());
    }
}

#[tokio::test]
async fn configured_key_and_event_watches_run_their_handlers() {
    let cluster = TestCluster::start(1).await;
    let server = &cluster.servers[0];
    let key = r#"{ type = "key" key = "app" handler = "cat >>keys" }"#;
    let event = r#"{ type = "event" name = "deploy" handler = "cat >>events" }"#;
    let far = start_far(&cluster, &[&format!("-hcl=watches = [{key}, {event}]")]).await;
    let input = |name: &str| far.directory.lines(name).concat();
    // Each handler runs once at startup, so what follows reaches it as a change.
    wait_until(async || !input("keys").is_empty() && !input("events").is_empty()).await;

    succeeds(server, "kv put app x").await;
    // "eA==" is "x" in base64.
    wait_until(async || input("keys").contains(r#""Value":"eA==""#)).await;

    wait_until(async || {
        // Events are best effort.
        cli(server, "event -name=deploy").await;
        input("events").contains(r#""Name":"deploy""#)
    })
    .await;
}
