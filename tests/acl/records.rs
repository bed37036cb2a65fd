//! What is recorded about callers: the dry run, the audit log and the history.

use super::*;

#[tokio::test]
async fn suggested_rules_are_what_a_token_has_used() {
    let (_cluster, client) = start(1, r#"default_policy = "allow""#).await;
    let token = grant(&client, "key:read:known").await;
    // The server decides the first two, and the client agent the third.
    for (line, body) in
        [("GET /v1/kv/known", ""), ("PUT /v1/kv/app/a", "x"), ("GET /v1/agent/self", "")]
    {
        assert_ne!(call(&client, &token.secret, line, body).await.status, 403);
    }
    let suggested = async || {
        let all = manage(&client, "GET /v1/acl/dry-run", Value::Null).await;
        let own = all.as_array().unwrap().iter().find(|it| it["AccessorID"] == *token.accessor);
        own.map(|it| text(&it["Rules"])).unwrap_or_default()
    };
    let expected = rules("agent:read:c1 key:write:app/*");
    wait_until(async || suggested().await == expected).await;
    token.set_rules(&client, &expected).await;
    assert_eq!(suggested().await, "");
}

/// Returns the content of all audit files of `agent`.
fn audit_log(agent: &Server) -> String {
    let files = std::fs::read_dir(&agent.directory.0).unwrap().map(Result::unwrap);
    let logs = files.filter(|it| it.file_name().to_string_lossy().starts_with("audit"));
    logs.map(|it| std::fs::read_to_string(it.path()).unwrap()).collect()
}

#[tokio::test]
async fn audit_log_and_history_name_the_author() {
    let audit = r#"-hcl=audit { enabled = true sink "file" { path = "audit.json" } }"#;
    let flags = [&*acl_flag(""), audit];
    let cluster = TestCluster::start_with(1, &flags).await;
    let client = cluster.client_with("c1", 9, &flags);
    wait_until_ready(&client).await;
    let token = grant(&client, "node:write:vm service:write:db").await;
    // The secret is given by mistake, where the accessor ID belongs.
    for agent in [&cluster.servers[0], &client] {
        manage(agent, &format!("DELETE /v1/acl/token/{}", token.secret), Value::Null).await;
    }
    let body = r#"{"Node": "vm", "Address": "10.0.0.1", "Service": {"Service": "db"}}"#;
    let line = format!("PUT /v1/catalog/register?token={}", token.secret);
    assert_eq!(call(&client, "", &line, body).await.status, 200);
    assert_eq!(status(&client, &token.secret, "GET /v1/catalog/nodes").await, 200);
    assert_eq!(status(&client, &token.secret, "PUT /v1/kv/a").await, 403);

    let entries = async |agent: &Server| {
        let mut entries = Vec::new();
        wait_until(async || {
            let log = audit_log(agent);
            assert!(!log.contains(&token.secret) && !log.contains(ROOT));
            let lines = log.lines().filter_map(|it| serde_json::from_str::<Value>(it).ok());
            entries = lines.filter(|it| it["accessor"] == *token.accessor).collect();
            entries.len() == 2
        })
        .await;
        entries
    };
    let requests = entries(&client).await;
    assert_eq!(
        (&requests[0]["subject"], &requests[0]["status"]),
        (&json!("/v1/catalog/register"), &json!(200))
    );
    assert_eq!(
        (&requests[1]["subject"], &requests[1]["status"]),
        (&json!("/v1/kv/a"), &json!(403))
    );
    let writes = entries(&cluster.servers[0]).await;
    assert_eq!(
        (&writes[0]["operation"], &writes[0]["client"]),
        (&json!("Catalog.Register"), &json!(client.ip))
    );
    assert!(writes[0]["time"].is_string() && writes[1]["error"].is_string(), "{writes:?}");

    let history = manage(&client, "GET /v1/internal/ui/history?service=db", Value::Null).await;
    assert!(history.to_string().contains(&token.accessor), "{history}");
}
