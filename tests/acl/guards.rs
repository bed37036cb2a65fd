//! A token cannot reach a forbidden name in an indirect way.

use super::*;

async fn send(agent: &Server, token: &Granted, line: &str, body: Value) -> u16 {
    call(agent, &token.secret, line, &body.to_string()).await.status
}

#[tokio::test]
async fn other_spelling_does_not_evade_a_deny_rule() {
    let (_cluster, client) = start(1, "").await;
    let token = grant(
        &client,
        "node:write:* service:write:* service:deny:pay session:write:* session:deny:c1",
    )
    .await;
    for (name, expected) in [("Pay", 403), ("Shop", 200)] {
        let body = json!({"Node": "vm", "Address": "10.0.0.1", "Service": {"Service": name}});
        assert_eq!(send(&client, &token, "PUT /v1/catalog/register", body).await, expected);
    }
    assert_eq!(send(&client, &token, "PUT /v1/session/create", json!({"Node": "C1"})).await, 403);
}

#[tokio::test]
async fn service_neither_takes_nor_reads_the_check_of_another() {
    const REGISTER: &str = "PUT /v1/agent/service/register";
    let (_cluster, client) = start(1, "").await;
    let check = json!({"TTL": "1h"});
    manage(&client, REGISTER, json!({"Name": "web", "Checks": [check, check]})).await;
    manage(&client, "PUT /v1/agent/check/fail/service:web:1?note=private", Value::Null).await;
    manage(&client, "PUT /v1/agent/check/pass/service:web:2", Value::Null).await;
    let token = grant(&client, "service:write:api").await;
    // The check of the instance `web:1` gets the default ID `service:web:1`, which is also the ID
    // of the first check of `web`.
    let colliding = json!({"ID": "web:1", "Name": "api", "Check": check});
    assert_eq!(send(&client, &token, REGISTER, colliding).await, 403);

    // An alias check may follow `web`, but must not show the output of its checks.
    let alias = json!({"Name": "api", "Check": {"AliasService": "web"}});
    assert_eq!(send(&client, &token, REGISTER, alias).await, 200);
    let checks = async || call(&client, &token.secret, "GET /v1/agent/checks", "").await.text();
    wait_until(async || checks().await.contains("Aliased check")).await;
    assert!(!checks().await.contains("private"));
}

#[tokio::test]
async fn each_step_of_a_transaction_is_authorized_after_the_steps_before_it() {
    let (_cluster, client) = start(1, "").await;
    let id = new_id();
    let entry = json!({"ID": id, "Node": "a", "Address": "10.0.0.1", "Service": {"Service": "db"}});
    manage(&client, "PUT /v1/catalog/register", entry).await;
    let check = |node, service| {
        let definition = json!({"Node": node, "CheckID": "c", "Name": "c", "ServiceID": service});
        json!({"Check": {"Verb": "set", "Check": definition}})
    };

    // The second step adds a check to a service that only the first step creates.
    let service = json!({"ID": "web", "Service": "web"});
    let add = json!({"Service": {"Verb": "set", "Node": "a", "Service": service}});
    let web = grant(&client, "service:write:web").await;
    assert_eq!(send(&client, &web, "PUT /v1/txn", json!([add, check("a", "web")])).await, 200);

    // The first step renames the node `a` to `b`. The second step then refers to the service `db`,
    // which the token may not write.
    let rename =
        json!({"Node": {"Verb": "set", "Node": {"ID": id, "Node": "b", "Address": "10.0.0.1"}}});
    let nodes = grant(&client, "node:write:* service:write:web").await;
    let operations = json!([rename, check("b", "db")]).to_string();
    let reply = call(&client, &nodes.secret, "PUT /v1/txn", &operations).await;
    assert!(reply.status == 409 && reply.text().contains("'service:write'"), "{}", reply.text());
}

#[tokio::test]
async fn nothing_hints_at_hidden_rows() {
    let (cluster, client) = start(1, "").await;
    manage(&client, "PUT /v1/kv/hidden/a", json!(1)).await;
    let entry = json!({"Node": "vm", "Address": "10.0.0.1", "NodeMeta": {"rack": "a"}, "Service": {"Service": "db"},
        "Check": {"Name": "c", "ServiceID": "db", "Status": "critical", "Output": "private"}});
    manage(&client, "PUT /v1/catalog/register", entry).await;
    let token = grant(&client, "service:read:db").await;

    for agent in [&cluster.servers[0], &client] {
        let get =
            async |path: &str| call(agent, &token.secret, &format!("GET /v1/{path}"), "").await;
        // `%` stands for a guess: `a` matches a hidden row, and `b` matches nothing.
        for path in ["kv/hidden/%?keys", "kv/hidden/%?recurse", "catalog/nodes?node-meta=rack:%"] {
            let hit = get(&path.replace('%', "a")).await;
            let miss = get(&path.replace('%', "b")).await;
            let header = "X-Consul-Results-Filtered-By-ACLs";
            assert_eq!(
                (hit.status, hit.header(header)),
                (miss.status, miss.header(header)),
                "{path}"
            );
        }
        let overview = get("internal/ui/overview/services").await.text();
        assert!(!overview.contains("db") && !overview.contains("private"), "{overview}");
    }
}

#[tokio::test]
async fn rate_limit_of_the_servers_is_not_an_outage() {
    let limit = r#"-hcl=limits { request_limits { mode = "enforcing" read_rate = 5 } }"#;
    // If the client agent took the rate limit for an outage, this would admit the unknown token.
    let flag = acl_flag(r#"down_policy = "allow""#);
    let cluster = TestCluster::start_with(1, &[&flag, limit]).await;
    let client = cluster.client_with("c1", 9, &[&flag]);
    wait_until_ready(&client).await;
    wait_until(async || {
        let requests = (0..20).map(|_| call(&client, UNKNOWN, "GET /v1/agent/self", ""));
        let replies = futures_util::future::join_all(requests).await;
        assert!(replies.iter().all(|reply| reply.status == 403));
        replies.iter().any(|reply| reply.text().contains("rate limit"))
    })
    .await;
}

#[tokio::test]
async fn reader_of_a_node_adds_nothing_to_the_log_by_registering_it_unchanged() {
    let (cluster, _client) = start(1, "").await;
    let server = &cluster.servers[0];
    let node = json!({"Node": "vm", "Address": "10.0.0.1"});
    manage(server, "PUT /v1/catalog/register", node.clone()).await;
    let reader = grant(server, "node:read:vm").await;
    let index_of_a_write = async |value: u8| {
        manage(server, "PUT /v1/kv/mark", json!(value)).await;
        let rows = manage(server, "GET /v1/kv/mark", Value::Null).await;
        rows[0]["ModifyIndex"].as_u64().unwrap()
    };
    let transaction = json!([{"Node": {"Verb": "set", "Node": node}}]);
    let before = index_of_a_write(1).await;

    for (line, body) in [("PUT /v1/catalog/register", &node), ("PUT /v1/txn", &transaction)] {
        for _ in 0..30 {
            let reply = call(server, &reader.secret, line, &body.to_string()).await;
            assert_eq!(reply.status, 200, "{line}: {}", reply.text());
        }
    }

    // Either kind of request would have added 30 entries. The agents' own syncs may add a few.
    assert!(index_of_a_write(2).await < before + 30);
}
