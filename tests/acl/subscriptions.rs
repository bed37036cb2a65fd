//! What a client agent serves from its subscription and its saved names, and the feed of changes:
//! with ACLs, and across a restore and an outage.

use super::*;
use crate::cli::herald;
use crate::datacenters::query_summary;

const STALE_ANSWER: u16 = 3;
const WEB_ON_A: &str = "service:read:web node:read:a";
const WEB_ON_BOTH: &str = "service:read:web node:read:a node:read:b";

/// Registers an instance of `web` whose check has `status`.
async fn register(server: &Server, node: &str, address: &str, status: &str) {
    let body = json!({
        "Node": node, "Address": address, "NodeMeta": {"rack": "1"},
        "Service": {"Service": "web", "Port": 80, "Tags": [node], "Meta": {"version": "2"}},
        "Checks": [
            {"CheckID": "disk", "Name": "disk", "Status": "passing"},
            {"CheckID": "http", "Name": "http", "Status": status, "ServiceID": "web"},
        ],
    });
    manage(server, "PUT /v1/catalog/register", body).await;
}

/// Starts a server that has `web` on the nodes `a` and `b`, and a client agent whose DNS token may
/// read the first.
async fn start_with_web() -> (TestCluster, Server, Granted) {
    let (cluster, client) = start(1, "enable_token_persistence = true").await;
    let server = &cluster.servers[0];
    register(server, "a", "10.0.0.1", "passing").await;
    register(server, "b", "10.0.0.2", "passing").await;
    let token = grant(server, WEB_ON_A).await;
    set_agent_token(&client, "dns", &token.secret).await;
    wait_for_address(&client, "10.0.0.1").await;
    (cluster, client, token)
}

async fn wait_for_address(agent: &Server, address: &str) {
    wait_until(async || agent.try_addresses("web").await.is_some_and(|found| found == [address]))
        .await;
}

async fn snapshot(server: &Server, verb: &str) {
    let path = server.directory.0.join("a.snap").display().to_string();
    let address = format!("-http-addr={}:8500", server.ip);
    let finished = herald(&["snapshot", verb, &address, &format!("-token={ROOT}"), &path]).await;
    assert_eq!(finished.code, 0, "{finished:?}");
}

async fn has_metric(agent: &Server, line: &str) -> bool {
    metrics(agent, ROOT).await.lines().any(|found| found == line)
}

/// Reads the changes after `index`, and returns the next index and a summary.
async fn changes(agent: &Server, token: &Granted, index: u64, filter: &str) -> (u64, String) {
    let line = format!("GET /v1/health/changes?index={index}&wait=10ms&filter={filter}");
    let reply = call(agent, &token.secret, &line, "").await;
    let body = reply.json();
    let mut words = vec![if body["Reset"] == true { "reset" } else { "delta" }.to_owned()];
    for row in body["Changed"].as_array().unwrap() {
        words.push(format!("+{}", text(&row["Node"]["Node"])));
    }
    for row in body["Removed"].as_array().unwrap() {
        words.push(format!("-{}", text(&row["Node"])));
    }
    (reply.index(), words.join(" "))
}

#[tokio::test]
async fn health_reads_from_the_subscription_equal_those_of_the_server() {
    let (cluster, client, token) = start_with_web().await;
    let server = &cluster.servers[0];

    for status in ["warning", "passing"] {
        let index = call(server, ROOT, "GET /v1/health/service/web", "").await.index();
        register(server, "a", "10.0.0.1", status).await;
        for secret in [ROOT, &token.secret] {
            for query in
                ["", "passing", "tag=b", "node-meta=rack:2", "filter=Node.Node==a", "cached"]
            {
                let line = format!("GET /v1/health/service/web?index={index}&{query}");
                let expected = call(server, secret, &line, "").await;
                let found = call(&client, secret, &line, "").await;

                assert_eq!(found.text(), expected.text(), "{query}");
                for header in ["x-consul-index", "x-consul-results-filtered-by-acls"] {
                    assert_eq!(found.header(header), expected.header(header), "{query}");
                }
            }
        }
    }

    // One stream carries `consul` and `web` for DNS, and `web` for each of the two tokens.
    assert!(has_metric(server, "herald_agent_subscriptions 1").await);
    wait_until(async || has_metric(server, "herald_agent_subscription_names 4").await).await;
}

#[tokio::test]
async fn restore_takes_dns_health_reads_and_the_feed_back() {
    let (cluster, client, token) = start_with_web().await;
    let server = &cluster.servers[0];
    snapshot(server, "save").await;
    register(server, "a", "10.0.0.9", "passing").await;
    wait_for_address(&client, "10.0.0.9").await;
    let health_index = call(&client, ROOT, "GET /v1/health/service/web?cached", "").await.index();
    let (feed_index, _) = changes(&client, &token, 0, "").await;

    snapshot(server, "restore").await;

    wait_for_address(&client, "10.0.0.1").await;
    let line = format!("GET /v1/health/service/web?index={health_index}");
    assert_eq!(call(&client, ROOT, &line, "").await.json()[0]["Node"]["Address"], "10.0.0.1");
    assert_eq!(changes(&client, &token, feed_index, "").await.1, "reset +a");
}

#[tokio::test]
async fn saved_names_are_served_stale_after_a_restart_during_an_outage() {
    let (mut cluster, mut client, _token) = start_with_web().await;
    cluster.servers[0].kill();
    client.terminate().await;

    client.start();

    wait_for_address(&client, "10.0.0.1").await;
    assert_eq!(client.extended_errors("web").await, [STALE_ANSWER]);
    assert!(query_summary(&client, "b.node.consul A").await.starts_with("SERVFAIL"));

    cluster.servers[0].start();
    let server = &cluster.servers[0];
    wait_until_ready(server).await;
    let join = format!("PUT /v1/agent/join/{}", client.ip);
    wait_until(async || status(server, ROOT, &join).await == 200).await;
    register(server, "a", "10.0.0.9", "passing").await;
    wait_for_address(&client, "10.0.0.9").await;
    wait_until(async || client.extended_errors("web").await.is_empty()).await;
}

#[tokio::test]
async fn feed_has_only_what_has_changed_and_the_token_may_read() {
    let (cluster, client, token) = start_with_web().await;
    let server = &cluster.servers[0];
    let (first, all) = changes(&client, &token, 0, "").await;
    assert_eq!(all, "reset +a");

    register(server, "b", "10.0.0.2", "critical").await;
    let (second, hidden) = changes(&client, &token, first, "").await;
    assert_eq!(hidden, "delta");

    token.set_rules(server, &rules(WEB_ON_BOTH)).await;
    let (third, widened) = changes(&client, &token, second, "").await;
    assert_eq!(widened, "reset +a +b");

    register(server, "a", "10.0.0.1", "warning").await;
    let (fourth, _) = changes(&client, &token, third, "").await;
    manage(server, "PUT /v1/catalog/deregister", json!({"Node": "b"})).await;
    // Callers with different indexes must not share a response.
    for agent in [server, &client] {
        assert_eq!(changes(agent, &token, fourth, "").await.1, "delta -b");
        assert_eq!(changes(agent, &token, third, "").await.1, "delta +a -b");
        assert_eq!(changes(agent, &token, third, "Service.Port==81").await.1, "delta -b -a");
        assert_eq!(changes(agent, &token, 1_000_000, "").await.1, "reset +a");
    }
}
