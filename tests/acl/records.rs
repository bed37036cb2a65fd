//! What is recorded about callers: the dry run (the rules that `default_policy = "deny"` would
//! require), the audit log and the history.

use super::*;

#[tokio::test]
async fn suggested_rules_are_what_a_token_has_used() {
    let (_cluster, client) = start(1, r#"default_policy = "allow""#).await;
    let token = grant(&client, "key:read:known").await;
    // The server authorizes the first two requests, and the client agent the third. The token's own
    // rule covers the first request, so nothing is suggested for it.
    for (line, body) in
        [("GET /v1/kv/known", ""), ("PUT /v1/kv/app/a", "x"), ("GET /v1/agent/self", "")]
    {
        assert_ne!(call(&client, &token.secret, line, body).await.status, 403);
    }

    let expected = rules("agent:read:c1 key:write:app/*");
    wait_until(async || suggested_rules(&client, &token).await == expected).await;

    token.set_rules(&client, &expected).await;
    assert_eq!(suggested_rules(&client, &token).await, "");
}

/// Returns the content of all audit files of `agent`.
fn audit_log(agent: &Server) -> String {
    let mut log = String::new();
    for file in std::fs::read_dir(&agent.directory.0).unwrap().map(Result::unwrap) {
        if file.file_name().to_string_lossy().starts_with("audit") {
            log += &std::fs::read_to_string(file.path()).unwrap();
        }
    }
    log
}

/// Waits until the audit log of `agent` has `count` entries by `token`, and returns them. Asserts
/// that the log contains no secret.
async fn wait_for_audit_entries(agent: &Server, token: &Granted, count: usize) -> Vec<Value> {
    let mut entries = Vec::new();
    wait_until(async || {
        let log = audit_log(agent);
        assert!(!log.contains(&token.secret) && !log.contains(ROOT));
        entries = log
            .lines()
            .filter_map(|line| serde_json::from_str::<Value>(line).ok())
            .filter(|entry| entry["accessor"] == *token.accessor)
            .collect();
        entries.len() == count
    })
    .await;
    entries
}

#[tokio::test]
async fn audit_log_and_history_name_the_author() {
    let audit = r#"-hcl=audit { enabled = true sink "file" { path = "audit.json" } }"#;
    let flags = [&*acl_flag(""), audit];
    let cluster = TestCluster::start_with(1, &flags).await;
    let client = cluster.client_with("c1", 9, &flags);
    wait_until_ready(&client).await;
    let token = grant(&client, "node:write:vm service:write:db").await;

    // Give the secret where the accessor ID belongs, as a user might by mistake. The audit log must
    // not record it.
    for agent in [&cluster.servers[0], &client] {
        manage(agent, &format!("DELETE /v1/acl/token/{}", token.secret), Value::Null).await;
    }
    let body = r#"{"Node": "vm", "Address": "10.0.0.1", "Service": {"Service": "db"}}"#;
    let line = format!("PUT /v1/catalog/register?token={}", token.secret);
    assert_eq!(call(&client, "", &line, body).await.status, 200);
    assert_eq!(status(&client, &token.secret, "GET /v1/catalog/nodes").await, 200);
    assert_eq!(status(&client, &token.secret, "PUT /v1/kv/a").await, 403);

    // The two writes have entries, and the read has none.
    let requests = wait_for_audit_entries(&client, &token, 2).await;
    assert_eq!(requests[0]["subject"], "/v1/catalog/register");
    assert_eq!(requests[0]["status"], 200);
    assert_eq!(requests[1]["subject"], "/v1/kv/a");
    assert_eq!(requests[1]["status"], 403);

    let writes = wait_for_audit_entries(&cluster.servers[0], &token, 2).await;
    assert_eq!(writes[0]["operation"], "Catalog.Register");
    assert_eq!(writes[0]["client"], json!(client.ip));
    assert!(writes[0]["time"].is_string() && writes[1]["error"].is_string(), "{writes:?}");

    let history = manage(&client, "GET /v1/internal/ui/history?service=db", Value::Null).await;
    assert!(history.to_string().contains(&token.accessor), "{history}");
}
