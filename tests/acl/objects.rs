//! Bootstrap, and the life cycle of tokens, policies and roles.

use super::*;

#[tokio::test]
async fn bootstrap_works_once_and_again_after_a_reset() {
    let cluster =
        TestCluster::start_with(1, &[r#"-hcl=acl { enabled = true default_policy = "deny" }"#])
            .await;
    let server = &cluster.servers[0];
    let early = call(server, UNKNOWN, "GET /v1/kv/a", "").await.text();
    assert!(early.starts_with("ACL system must be bootstrapped"), "{early}");
    let first = text(&call(server, "", "PUT /v1/acl/bootstrap", "").await.json()["SecretID"]);
    let refusal = call(server, "", "PUT /v1/acl/bootstrap", "").await;
    assert_eq!(refusal.status, 403);
    // The refusal names the reset index, which an operator must write to the reset file.
    let index: String = refusal.text().chars().filter(char::is_ascii_digit).collect();

    server.directory.write("data/acl-bootstrap-reset", &index);
    let body = json!({"BootstrapSecret": ROOT}).to_string();
    assert_eq!(call(server, "", "PUT /v1/acl/bootstrap", &body).await.status, 200);
    assert_eq!(status(server, "", "PUT /v1/acl/bootstrap").await, 403);
    for secret in [&first, ROOT] {
        assert_eq!(status(server, secret, "GET /v1/acl/tokens").await, 200);
    }
}

#[tokio::test]
async fn invalid_object_gets_400_with_the_reason_and_changes_nothing() {
    let (cluster, client) = start(1, "").await;
    // This is the ID of the built-in policy `global-management`.
    let management = "PUT /v1/acl/policy/00000000-0000-0000-0000-000000000001";
    let policy = |rules| json!({"Name": "p", "Rules": rules});
    let objects = async || {
        let list = async |kind| manage(&client, &format!("GET /v1/acl/{kind}"), Value::Null).await;
        [list("tokens").await, list("policies").await, list("roles").await]
    };
    let before = objects().await;

    for (line, body, reason) in [
        // The error gives the line of the syntax error.
        ("PUT /v1/acl/policy", policy("\nkey \"a\" { policy = "), "2:"),
        ("PUT /v1/acl/policy", policy(r#"keys "a" { policy = "read" }"#), "key"),
        ("PUT /v1/acl/policy", policy(r#"node "a" { policy = "list" }"#), "list"),
        ("PUT /v1/acl/policy", json!({"Name": "a b"}), "invalid Name"),
        ("PUT /v1/acl/policy", json!({"Name": "Global-Management"}), "already exists"),
        (management, json!({"Name": "global-management", "Rules": ""}), "Rules"),
        ("PUT /v1/acl/role", json!({"Name": "r", "Policies": [{"Name": "none"}]}), "none"),
        ("PUT /v1/acl/token", json!({"ExpirationTTL": "5s"}), "Expiration"),
        ("PUT /v1/acl/token", json!({"SecretID": ROOT}), "SecretID"),
        ("PUT /v1/acl/token", json!({"ServiceIdentities": [{"ServiceName": "Web"}]}), "lowercase"),
        ("PUT /v1/acl/token", json!({"Polices": []}), "Polices"),
    ] {
        for agent in [&cluster.servers[0], &client] {
            let reply = call(agent, ROOT, line, &body.to_string()).await;
            let text = reply.text();
            assert!(
                reply.status == 400 && text.contains(reason),
                "{body}: {} {text}",
                reply.status
            );
            assert!(!text.contains(ROOT));
        }
    }
    assert_eq!(objects().await, before);
}

#[tokio::test]
async fn roles_and_identities_grant_until_they_are_deleted_and_survive_a_restart() {
    let (mut cluster, client) = start(1, "").await;
    let keys = grant(&client, "key:write:app/*").await;
    let definition = json!({
        "Name": "r",
        "Policies": [{"ID": keys.policy}],
        "ServiceIdentities": [{"ServiceName": "web"}],
    });
    let role = manage(&client, "PUT /v1/acl/role", definition).await;
    let token = json!({"Roles": [{"Name": "r"}], "NodeIdentities": [{"NodeName": "vm", "Datacenter": "dc1"}],
        "ServiceIdentities": [{"ServiceName": "db", "Datacenters": ["dc2"]}]});
    let secret = text(&manage(&client, "PUT /v1/acl/token", token).await["SecretID"]);
    let resources = [("key", "app/a"), ("service", "web"), ("node", "vm"), ("service", "db")];
    let writes = resources
        .map(|(resource, name)| json!({"Resource": resource, "Segment": name, "Access": "write"}));
    let body = json!(writes).to_string();
    // Returns whether the token may write each of `resources`.
    let allowed = async |agent: &Server| {
        let decisions = call(agent, &secret, "POST /v1/internal/acl/authorize", &body).await.json();
        [0, 1, 2, 3].map(|position| decisions[position]["Allow"] == true)
    };

    cluster.servers[0].kill();
    cluster.servers[0].start();
    let server = &cluster.servers[0];
    wait_until_ready(server).await;
    // The identity for `db` applies only in dc2.
    assert_eq!(allowed(server).await, [true, true, true, false]);

    manage(server, &format!("DELETE /v1/acl/policy/{}", keys.policy), Value::Null).await;
    assert_eq!(allowed(server).await, [false, true, true, false]);

    manage(server, &format!("DELETE /v1/acl/role/{}", text(&role["ID"])), Value::Null).await;
    assert_eq!(allowed(server).await, [false, false, true, false]);
}

#[tokio::test]
async fn weak_token_gains_no_secret_and_no_tree() {
    let (_cluster, client) = start(1, "").await;
    let weak = grant(&client, "acl:read key:write:* key:read:app/config query:write:*").await;
    let query = json!({"Name": "q", "Token": ROOT, "Service": {"Service": "db"}});
    manage(&client, "POST /v1/query", query).await;
    let root_token = manage(&client, "GET /v1/acl/token/self", Value::Null).await;
    let root_path = format!("acl/token/{}", text(&root_token["AccessorID"]));
    let expanded_path = format!("{root_path}?expanded");

    for path in ["acl/tokens", &root_path, &expanded_path, "query", "query/q/explain"] {
        let reply = call(&client, &weak.secret, &format!("GET /v1/{path}"), "").await.text();
        assert!(reply.contains("hidden") && !reply.contains(ROOT), "{path}: {reply}");
    }

    // A filter must not be an oracle for the hidden secret.
    let filter_by_secret = async |guess: &str| {
        let line = format!("GET /v1/acl/tokens?filter=SecretID+==+%22{guess}%22");
        call(&client, &weak.secret, &line, "").await
    };
    let hit = filter_by_secret(ROOT).await;
    let miss = filter_by_secret(UNKNOWN).await;
    assert_eq!((hit.status, hit.body.len()), (miss.status, miss.body.len()));

    // An accessor ID does not work as a secret.
    assert_eq!(status(&client, &weak.accessor, "GET /v1/kv/a").await, 403);
    // The tree `app` contains `app/config`, which the token may only read.
    assert_eq!(status(&client, &weak.secret, "DELETE /v1/kv/app?recurse").await, 403);
    assert_eq!(status(&client, &weak.secret, "DELETE /v1/kv/other?recurse").await, 200);
}

#[tokio::test]
async fn key_list_policy_separates_listing_from_reading() {
    let (_cluster, client) = start(1, "enable_key_list_policy = true").await;
    manage(&client, "PUT /v1/kv/app/a", json!(1)).await;
    for (access, listing) in [("read", 403), ("list", 200), ("write", 200)] {
        let token = grant(&client, &format!("key:{access}:app/*")).await;
        for (path, expected) in [("a", 200), ("?keys", listing), ("?recurse", listing)] {
            let line = format!("GET /v1/kv/app/{path}");
            assert_eq!(status(&client, &token.secret, &line).await, expected, "{access} {line}");
        }
    }
}

#[tokio::test]
async fn default_policy_allow_does_not_open_acls() {
    let (_cluster, client) = start(1, r#"default_policy = "allow""#).await;
    assert_eq!(status(&client, "", "PUT /v1/kv/a").await, 200);
    assert_eq!(status(&client, "", "GET /v1/acl/tokens").await, 403);
    assert_eq!(status(&client, UNKNOWN, "GET /v1/kv/a").await, 403);
}

#[tokio::test]
async fn filtered_response_says_so_to_a_token_but_not_to_the_anonymous_caller() {
    let (cluster, client) = start(1, "").await;
    let token = grant(&client, "node:read:c1").await;
    for agent in [&cluster.servers[0], &client] {
        for (secret, expected) in [(&*token.secret, Some("true")), (ROOT, None), ("", None)] {
            let reply = call(agent, secret, "GET /v1/catalog/nodes", "").await;
            assert_eq!(
                reply.header("X-Consul-Results-Filtered-By-ACLs"),
                expected,
                "{}",
                agent.name
            );
        }
    }
}

#[tokio::test]
async fn transaction_reports_invalid_and_refused_operations_together() {
    let (_cluster, client) = start(1, "").await;
    let token = grant(&client, "key:write:own").await;
    let operations = [("set", "other"), ("bogus", "own"), ("set", "own"), ("delete", "other")]
        .map(|(verb, key)| json!({"KV": {"Verb": verb, "Key": key}}));
    let body = json!(operations).to_string();

    let reply = call(&client, &token.secret, "PUT /v1/txn", &body).await.json();

    let errors = reply["Errors"].as_array().unwrap();
    let positions: Value = errors.iter().map(|error| error["OpIndex"].clone()).collect();
    // Only the operation at position 2 is both valid and allowed.
    assert_eq!(positions, json!([0, 1, 3]), "{reply}");
    assert_eq!(status(&client, ROOT, "GET /v1/kv/own").await, 404);
}
