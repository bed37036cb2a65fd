//! Agents whose tokens do not, or no longer, let them sync their services.

use std::time::Duration;

use super::*;
use crate::cli::herald;

/// Registers the service `web` at `agent` with a new token, and waits until it is passing.
async fn register_web(agent: &Server) -> Granted {
    let token = grant(agent, "service:write:web").await;
    let web = json!({"Name": "web", "Check": {"TTL": "1h", "Status": "passing"}}).to_string();
    let registered = call(agent, &token.secret, "PUT /v1/agent/service/register", &web).await;
    assert_eq!(registered.status, 200);
    wait_until(async || passing_count(agent).await == 1).await;
    token
}

async fn passing_count(agent: &Server) -> usize {
    let instances = manage(agent, "GET /v1/health/service/web?passing", Value::Null).await;
    instances.as_array().unwrap().len()
}

#[tokio::test]
async fn changes_reach_the_catalog_with_their_callers_token_after_that_of_the_service_is_deleted() {
    let (_cluster, client) = start(1, "").await;
    register_web(&client).await.delete(&client).await;
    let node = grant(&client, "node:write:c1 service:read:*").await;
    set_agent_token(&client, "agent", &node.secret).await;

    // `expected` is the number of passing instances after the change.
    for (change, expected) in [
        ("service/maintenance/web?enable=true", 0),
        ("service/maintenance/web?enable=false", 1),
        ("service/drain/web?enable=true", 0),
        ("service/drain/web?enable=false", 1),
        ("check/fail/service:web", 0),
        ("check/pass/service:web", 1),
        ("service/deregister/web", 0),
    ] {
        let caller = grant(&client, "service:write:web").await;
        let line = format!("PUT /v1/agent/{change}");
        assert_eq!(status(&client, &caller.secret, &line).await, 200, "{change}");

        wait_until(async || passing_count(&client).await == expected).await;
        let history = call(&client, ROOT, "GET /v1/internal/ui/history?service=web", "").await;
        // The history names no author for the result of a check.
        let has_author = !change.starts_with("check/");
        assert_eq!(
            history.text().contains(&caller.accessor),
            has_author,
            "{change}: {}",
            history.text()
        );
    }
}

#[tokio::test]
async fn change_that_the_servers_refuse_is_reported_as_failed() {
    let cluster = TestCluster::start_with(1, &[&acl_flag("")]).await;
    let server = &cluster.servers[0];
    // Without ACLs of its own, an agent accepts changes that the servers do not.
    let client = cluster.client_with("c1", 9, &[]);
    wait_until_ready(server).await;
    wait_until_ready(&client).await;
    let token = grant(server, "service:write:web").await;
    let web = json!({"Name": "web"}).to_string();
    call(&client, &token.secret, "PUT /v1/agent/service/register", &web).await;
    wait_until(async || {
        let instances = call(server, ROOT, "GET /v1/health/service/web", "").await;
        instances.status == 200 && instances.json() != json!([])
    })
    .await;
    token.delete(server).await;

    for change in [
        "service/maintenance/web?enable=true",
        "service/drain/web?enable=true",
        "maintenance?enable=true",
    ] {
        // The agent waits only briefly for the servers' verdict. On a busy machine the first
        // request may therefore succeed, so repeat it until it reports the refusal.
        let line = format!("PUT /v1/agent/{change}");
        wait_until(async || {
            let reply = call(&client, "", &line, "").await;
            reply.status == 500 && reply.text().contains("not in the catalog")
        })
        .await;
    }
    assert_eq!(passing_count(server).await, 1);
    assert!(client.metric("herald_local_sync_refused").await > Some(0));

    // Repeating a change with a better token makes it work.
    let line = "PUT /v1/agent/service/maintenance/web?enable=true";
    wait_until(async || status(&client, ROOT, line).await == 200).await;
    assert_eq!(passing_count(server).await, 0);
}

#[tokio::test]
async fn restore_onto_new_servers_keeps_the_services_whose_tokens_they_have_refused() {
    let (mut cluster, client) = start(1, "").await;
    let token = register_web(&client).await;
    let server = &mut cluster.servers[0];
    let path = client.directory.0.join("a.snap").display().to_string();
    let address = format!("-http-addr={}:8500", server.ip);
    let root_token = format!("-token={ROOT}");
    let snapshot = async |verb| {
        let finished = herald(&["snapshot", verb, &address, &root_token, &path]).await;
        assert_eq!(finished.code, 0, "{finished:?}");
    };
    snapshot("save").await;

    // The server starts again without its state, so it refuses the token of `web`.
    server.kill();
    std::fs::remove_dir_all(server.directory.0.join("data/raft")).unwrap();
    server.start();
    wait_until_ready(&client).await;
    assert_eq!(status(&client, ROOT, "PUT /v1/agent/check/warn/service:web").await, 200);
    wait_until(async || client.log().contains("lacks permission to sync")).await;

    snapshot("restore").await;

    let instances = async || manage(server, "GET /v1/health/service/web", Value::Null).await;
    assert_eq!(instances().await.as_array().unwrap().len(), 1);
    // The restore itself must make the agent sync. The timeout rules out the next regular full
    // sync, which is a minute away.
    let synced = wait_until(async || instances().await.to_string().contains("warning"));
    tokio::time::timeout(Duration::from_secs(30), synced).await.unwrap();
    assert_eq!(status(&client, &token.secret, "PUT /v1/agent/check/pass/service:web").await, 200);
}

#[tokio::test]
async fn member_without_a_token_does_not_get_an_external_node() {
    let cluster = TestCluster::start_with(1, &[&acl_flag("")]).await;
    let server = &cluster.servers[0];
    wait_until_ready(server).await;
    let external = json!({"Node": "db", "Address": "10.0.0.1", "Service": {"Service": "web"}});
    manage(server, "PUT /v1/catalog/register", external).await;
    let before = manage(server, "GET /v1/health/service/web", Value::Null).await;

    let mut member = cluster.client_with("db", 9, &["-hcl=acl { enabled = true }"]);

    // Wait until the leader has dealt with the member: it either refuses the name, or wrongly adds
    // the member's check to the external node.
    let node_checks = async || manage(server, "GET /v1/health/node/db", Value::Null).await;
    wait_until(async || {
        server.log().contains("of another node") || node_checks().await != json!([])
    })
    .await;
    member.terminate().await;
    assert_eq!(manage(server, "GET /v1/health/service/web", Value::Null).await, before);
}

#[tokio::test]
async fn rebuilt_agent_gets_its_node_with_its_token() {
    let (cluster, mut client) = start(1, "").await;
    register_web(&client).await;
    client.kill();
    // Without its data directory, the agent generates a new node ID.
    std::fs::remove_dir_all(client.directory.0.join("data")).unwrap();

    client.start();

    wait_until(async || !client.leader().await.is_empty()).await;
    let id = std::fs::read_to_string(client.directory.0.join("data/node-id")).unwrap();
    let node = async || manage(&cluster.servers[0], "GET /v1/catalog/node/c1", Value::Null).await;
    wait_until(async || node().await["Node"]["ID"] == id.trim()).await;
    register_web(&client).await;
}
