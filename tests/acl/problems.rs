//! The problems that tokens cause, as other agents show them. `tests/operator/problems.rs` has the rest.

use super::*;
use crate::cli::{Finished, herald};

async fn run(agent: &Server, command: &str, arguments: &[&str]) -> Finished {
    let address = format!("-http-addr={}:8500", agent.client);
    let token = format!("-token={ROOT}");
    herald(&[&[command, &address, &token], arguments].concat()).await
}

/// Returns the problems that `secret` may read, as `node/kind`.
async fn problems(agent: &Server, secret: &str) -> Option<Vec<String>> {
    let reply = call(agent, secret, "GET /v1/internal/ui/overview?stale", "").await;
    if reply.status != 200 {
        return None;
    }
    let overview = reply.json();
    let listed = overview["Problems"]["Listed"].as_array().into_iter().flatten();
    let describe =
        |problem: &Value| format!("{}/{}", text(&problem["Node"]), text(&problem["Kind"]));
    Some(listed.map(describe).collect())
}

async fn wait_for_problems(agent: &Server, secret: &str, expected: &[&str]) {
    wait_until(async || problems(agent, secret).await.is_some_and(|found| found == expected)).await;
}

/// Returns the flag for an agent with ACLs and only these `tokens`, apart from a valid one for DNS.
fn flag_with(tokens: &str) -> String {
    let tokens = format!(r#"tokens {{ dns = "{ROOT}" {tokens} }}"#);
    format!(r#"-hcl=acl {{ enabled = true default_policy = "deny" {tokens} }}"#)
}

async fn start_servers(count: u8) -> TestCluster {
    let flag = flag_with(&format!(r#"initial_management = "{ROOT}" agent = "{ROOT}""#));
    TestCluster::start_with(count, &[&flag]).await
}

#[tokio::test]
async fn agent_without_a_token_reports_its_refused_services_to_all_servers() {
    let cluster = start_servers(3).await;
    let services = r#"-hcl=services = [{ name = "db" }, { name = "web" }]"#;
    let client = cluster.client_with("c1", 9, &[&flag_with(""), services]);
    for agent in cluster.servers.iter().chain([&client]) {
        wait_for_problems(agent, ROOT, &["c1/permission"]).await;
    }

    let server = &cluster.servers[0];
    let expected = "c1: the servers refuse service db and 2 more: ";
    for (command, arguments, code) in
        [("status", &[][..], 2), ("doctor", &[], 3), ("explain", &["web.service.consul"], 0)]
    {
        wait_until(async || {
            let finished = run(server, command, arguments).await;
            let has_fix = finished.out.contains("give the token the permission");
            finished.code == code && finished.out.contains(expected) && has_fix
        })
        .await;
    }
    let unrelated = run(server, "explain", &["cache.service.consul"]).await;
    assert!(!unrelated.out.contains("refuse"), "{unrelated:?}");

    // The text names a service and a node.
    for permissions in ["operator:read node:read:*", "operator:read service:read:*"] {
        let token = grant(server, permissions).await;
        wait_for_problems(&client, &token.secret, &[]).await;
    }

    set_agent_token(&client, "default", ROOT).await;
    wait_until(async || run(server, "status", &[]).await.code == 0).await;
}

#[tokio::test]
async fn deleted_dns_token_is_reported_without_gossip_and_across_restarts() {
    let mut cluster = start_servers(1).await;
    let flag = flag_with(&format!(r#"agent = "{ROOT}""#));
    let mut client = cluster.client_with("c1", 9, &[&flag, "-hcl=gossip = false"]);
    wait_until_ready(&client).await;
    let server = &mut cluster.servers[0];
    let token = grant(server, "service:read:* node:read:*").await;
    set_agent_token(&client, "dns", &token.secret).await;

    token.delete(server).await;

    wait_for_problems(server, ROOT, &["c1/dns_token"]).await;
    for agent in [&*server, &client] {
        let series = r#"herald_agent_problems{kind="dns_token"} 1"#;
        assert!(metrics(agent, ROOT).await.contains(series), "{}", agent.name);
    }
    let explained = run(&client, "explain", &["consul.service.consul"]).await;
    assert!(explained.out.contains("builtin/dns"), "{explained:?}");
    let without_nodes = grant(server, "operator:read").await;
    wait_for_problems(server, &without_nodes.secret, &[]).await;

    server.kill();
    server.start();
    wait_until_ready(server).await;
    wait_for_problems(server, ROOT, &["c1/dns_token"]).await;

    // The agent starts with the valid token of its configuration.
    client.kill();
    client.start();
    wait_for_problems(server, ROOT, &[]).await;
}

#[tokio::test]
async fn server_without_a_dns_token_is_not_healthy() {
    let (cluster, client) = start(1, "").await;
    set_agent_token(&client, "dns", ROOT).await;
    wait_for_problems(&client, ROOT, &["s1/dns_token"]).await;
    wait_until(async || run(&client, "status", &[]).await.out.starts_with("s1 reports a problem"))
        .await;

    set_agent_token(&cluster.servers[0], "dns", ROOT).await;
    wait_for_problems(&client, ROOT, &[]).await;
}

#[tokio::test]
async fn machine_without_a_token_cannot_report_for_another_node() {
    let cluster = start_servers(1).await;
    let server = &cluster.servers[0];
    let node = json!({"Node": "c1", "Address": "10.0.0.1"});
    wait_until_ready(server).await;
    manage(server, "PUT /v1/catalog/register", node).await;

    let flags = [&*flag_with(""), "-hcl=gossip = false", "-log-level=debug"];
    let impostor = cluster.client_with("c1", 9, &flags);

    let is_refusal =
        |line: &str| line.contains("cannot report problems") && line.contains("node:write");
    wait_until(async || impostor.log().lines().any(is_refusal)).await;
    assert_eq!(problems(server, ROOT).await, Some(Vec::new()));
}
