//! The membership of an agent without gossip rests on its token.

use super::*;
use crate::support::cluster::NO_GOSSIP;

async fn wait_for_streams(server: &Server, count: usize) {
    let line = format!("herald_agents_without_gossip {count}");
    wait_until(async || metrics(server, ROOT).await.contains(&line)).await;
}

#[tokio::test]
async fn agent_is_connected_only_while_its_token_may_write_its_node() {
    let cluster = TestCluster::start_with(1, &[&acl_flag("")]).await;
    let server = &cluster.servers[0];
    wait_until_ready(server).await;
    let token = Granted::new(server, r#"node "other" { policy = "write" }"#).await;
    let acl = format!(
        r#"-hcl=acl {{ enabled = true default_policy = "deny" tokens {{ agent = "{}" }} }}"#,
        token.secret
    );
    let agent = cluster.client_with("far", 9, &[NO_GOSSIP, &acl]);
    wait_until(async || agent.log().contains("acl.tokens.agent needs write permission")).await;
    wait_for_streams(server, 0).await;

    token
        .set_rules(server, r#"node "far" { policy = "write" } event "open" { policy = "read" }"#)
        .await;
    wait_until_ready(&agent).await;
    wait_for_streams(server, 1).await;
    for member in [server, &agent] {
        let list = async |secret| call(member, secret, "GET /v1/agent/members", "").await.json();
        wait_until(async || list(&token.secret).await[0]["Name"] == "far").await;
        assert_eq!(list(&token.secret).await[1], Value::Null);
        assert_eq!(list("").await, json!([]));
        assert_eq!(status(member, &token.secret, "PUT /v1/agent/force-leave/far").await, 403);
    }

    let events = async || call(&agent, ROOT, "GET /v1/event/list", "").await.text();
    wait_until(async || {
        for name in ["secret", "open"] {
            manage(server, &format!("PUT /v1/event/fire/{name}"), Value::Null).await;
        }
        events().await.contains("open")
    })
    .await;
    assert!(!events().await.contains("secret"));

    token.delete(server).await;
    wait_for_streams(server, 0).await;
}
