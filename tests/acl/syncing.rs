//! Agents whose tokens do not, or no longer, let them sync their services.

use super::*;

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
        assert_eq!(
            status(&client, &caller.secret, &line).await,
            200,
            "{change}"
        );

        wait_until(async || passing_count(&client).await == expected).await;
        let history = call(&client, ROOT, "GET /v1/internal/ui/history?service=web", "").await;
        assert!(
            history.text().contains(&caller.accessor),
            "{change}: {}",
            history.text()
        );
    }
}
