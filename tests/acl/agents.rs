//! What agents do with tokens: revocation, outages, their own tokens, and syncing.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use super::*;
use crate::cli::herald;
use crate::cluster::clock::{set_clock_offset, start_with_fake_clock};
use crate::support::http::Connection;

#[tokio::test]
async fn deleted_token_ends_blocking_queries_and_streams_on_every_agent() {
    let (cluster, client) = start(3, "").await;
    let token = grant(&client, "key:read:a service:read:* agent:read:*").await;
    manage(&client, "PUT /v1/kv/a", json!(1)).await;
    manage(&client, "PUT /v1/agent/service/register", json!({"Name": "web"})).await;
    let local_service = manage(&client, "GET /v1/agent/service/web", Value::Null).await;
    let local_path = format!("/v1/agent/service/web?hash={}", text(&local_service["ContentHash"]));
    let agents: Vec<&Server> = cluster.servers.iter().chain([&client]).collect();
    // The queries below need a current index. With an index beyond the servers' index, each would
    // return after a second.
    let service = async || call(&client, ROOT, "GET /v1/catalog/service/web", "").await;
    wait_until(async || service().await.text().contains("web")).await;
    let index = service().await.index();

    let mut blocking_queries = Vec::new();
    for &agent in &agents {
        for path in ["kv/a?pretty", "kv/a?stale", "catalog/service/web?cached"] {
            blocking_queries.push((agent, format!("/v1/{path}&index={index}")));
        }
    }
    blocking_queries.push((&client, local_path));
    let mut waiting = Vec::new();
    for (agent, path) in blocking_queries {
        let mut connection = Connection::open((agent.ip, 8500).into()).await;
        let head = format!("GET {path}&token={} HTTP/1.1\r\nHost: localhost\r\n\r\n", token.secret);
        connection.send(head.as_bytes()).await;
        // This request is a barrier: by its end, the agent has accepted the token of the blocking
        // query above.
        assert_eq!(status(agent, &token.secret, "GET /v1/agent/self").await, 200);
        waiting.push((connection, path));
    }

    let monitor = client.http().with_token(Some(&token.secret));
    let (started, has_started) = tokio::sync::watch::channel(false);
    let stream = monitor.stream("/v1/agent/monitor", |_| {
        started.send_replace(true);
        std::ops::ControlFlow::Continue(())
    });
    let delete = async {
        // Wait until the log stream has started. Each reload writes a line for it to receive.
        wait_until(async || {
            status(&client, ROOT, "PUT /v1/agent/reload").await == 200 && *has_started.borrow()
        })
        .await;
        for (connection, path) in &mut waiting {
            assert!(!connection.has_response(), "{path}");
        }
        token.delete(&client).await;
    };
    // This returns only if the deletion ends the log stream.
    drop(tokio::join!(stream, delete));

    for (mut connection, path) in waiting {
        assert_eq!(connection.reply().await.unwrap().status, 403, "{path}");
    }
    for agent in agents {
        wait_until(async || status(agent, &token.secret, "GET /v1/agent/self").await == 403).await;
    }
}

#[tokio::test]
#[ignore = "needs libfaketime"]
async fn expired_token_is_refused_on_every_agent() {
    let (mut cluster, mut client) = start(1, "").await;
    for agent in [&mut cluster.servers[0], &mut client] {
        agent.kill();
        start_with_fake_clock(agent);
        wait_until_ready(agent).await;
    }
    let policies = json!([{"Name": "global-management"}]);
    let definition = json!({"Policies": policies, "ExpirationTTL": "1h"});
    let token = manage(&client, "PUT /v1/acl/token", definition).await;
    let secret = text(&token["SecretID"]);
    let agents = [&cluster.servers[0], &client];

    // The token expires after 3,600 s. The clock offsets are in seconds too.
    for (offset, expected) in [("+3000", 200), ("+3700", 403)] {
        for agent in agents {
            set_clock_offset(agent, offset);
        }
        for agent in agents {
            for line in ["GET /v1/agent/self", "GET /v1/acl/token/self", "PUT /v1/kv/a"] {
                assert_eq!(status(agent, &secret, line).await, expected, "{offset} {line}");
            }
        }
    }
    let tokens = call(&client, ROOT, "GET /v1/acl/tokens", "").await.text();
    assert!(!tokens.contains(&text(&token["AccessorID"])), "{tokens}");
}

#[tokio::test]
async fn new_server_gets_the_tokens_in_a_snapshot() {
    let flags = [&*acl_flag(""), "-hcl=raft_snapshot_threshold = 20 raft_trailing_logs = 1"];
    let mut cluster = TestCluster::start_with(1, &flags).await;
    let first = &cluster.servers[0];
    wait_until_ready(first).await;
    let kept = grant(first, "key:read:a").await;
    let deleted = grant(first, "key:read:a").await;
    deleted.delete(first).await;
    // By the third snapshot, the log no longer has the entries that created the tokens.
    wait_until(async || {
        manage(first, "PUT /v1/kv/a", json!(new_id())).await;
        let exported = metrics(first, ROOT).await;
        let count = exported
            .lines()
            .find_map(|line| line.strip_prefix("herald_raft_snapshot_seconds_count "));
        count.is_some_and(|count| count.parse::<f64>().unwrap() >= 3.0)
    })
    .await;

    let second = cluster.add(2, &flags);
    wait_until_ready(second).await;

    assert_eq!(status(second, &kept.secret, "GET /v1/kv/a?stale").await, 200);
    assert_eq!(status(second, &kept.secret, "PUT /v1/kv/a").await, 403);
    assert_eq!(status(second, &deleted.secret, "GET /v1/kv/a?stale").await, 403);
    // The snapshot also records that the cluster has been bootstrapped.
    assert_eq!(status(second, "", "PUT /v1/acl/bootstrap").await, 403);
}

#[tokio::test]
async fn agents_whose_servers_differ_in_acls_say_so() {
    // Only the client agent has ACLs.
    for (policy, expected_status, expected_addresses) in [("allow", 200, 1), ("deny", 403, 0)] {
        let cluster = TestCluster::start(1).await;
        let client =
            cluster.client_with("c1", 9, &[&acl_flag(&format!("default_policy = {policy:?}"))]);
        wait_until(async || client.log().contains("the server s1 has ACLs disabled")).await;
        wait_until(async || !client.leader().await.is_empty()).await;
        assert_eq!(status(&client, ROOT, "GET /v1/agent/self").await, expected_status);
        wait_until(async || {
            let answer = client.try_addresses("consul").await;
            answer.is_some_and(|addresses| addresses.len() == expected_addresses)
        })
        .await;
    }

    // Only the server has ACLs.
    let cluster = TestCluster::start_with(1, &[&acl_flag("")]).await;
    let client = cluster.client("c1", 9);
    wait_until(async || client.log().contains("the server s1 has ACLs enabled")).await;
    let own = manage(&cluster.servers[0], "GET /v1/agent/self", Value::Null).await;
    assert_eq!(own["Stats"]["consul"]["acl"], "enabled");
    assert!(cluster.servers[0].log().contains("ACLs do not protect an open cluster"));
}

#[tokio::test]
async fn new_token_works_at_once_on_every_agent() {
    let (cluster, client) = start(3, "").await;
    for _ in 0..10 {
        let token = grant(&client, "agent:read:* key:read:a").await;
        for agent in cluster.servers.iter().chain([&client]) {
            // 404 means that the read is allowed and the key is missing.
            assert_eq!(status(agent, &token.secret, "GET /v1/kv/a?stale").await, 404);
            assert_eq!(status(agent, &token.secret, "GET /v1/agent/self").await, 200);
        }
    }
}

#[tokio::test]
async fn down_policy_decides_while_no_server_responds() {
    let mut cluster = TestCluster::start_with(1, &[&acl_flag("")]).await;
    let known = grant(&cluster.servers[0], "agent:read:*").await.secret;
    let mut clients = Vec::new();
    // `number` is the last byte of the agent's IP address. `expected` holds the statuses for a
    // known and for an unknown token during the outage.
    for (number, policy, expected) in
        [(7, "extend-cache", [200, 403]), (8, "deny", [403, 403]), (9, "allow", [200, 200])]
    {
        let flag = acl_flag(&format!(r#"down_policy = "{policy}" token_ttl = "1ms""#));
        let recovery = r#"-hcl=acl { tokens { agent_recovery = "recovery" } }"#;
        let client = cluster.client_with(policy, number, &[&flag, recovery]);
        wait_until_ready(&client).await;
        assert_eq!(status(&client, &known, "GET /v1/agent/self").await, 200);
        clients.push((client, expected));
    }

    cluster.servers[0].kill();

    // The agent with `deny` goes first. Once it has noticed the outage, the others have too.
    clients.swap(0, 1);
    for (client, expected) in &clients {
        let status = async |secret| status(client, secret, "GET /v1/agent/self").await;
        wait_until(async || [status(&known).await, status(UNKNOWN).await] == *expected).await;
        assert_eq!(status("recovery").await, 200);
    }
}

#[tokio::test]
async fn agent_token_is_persisted_privately_and_shown_nowhere() {
    let (cluster, mut client) = start(1, "enable_token_persistence = true").await;
    let token = grant(&client, "key:read:a service:write:web").await;
    set_agent_token(&client, "default", &token.secret).await;
    let register = format!("PUT /v1/agent/service/register?token={}", token.secret);
    assert_eq!(call(&client, "", &register, r#"{"Name": "web"}"#).await.status, 200);
    client.kill();
    client.start();
    wait_until_ready(&client).await;
    // The default token has survived the restart: without it, the status would be 403.
    assert_eq!(status(&client, "", "GET /v1/kv/a").await, 404);

    // Collect output in which a secret could leak, starting with a refusal.
    let mut shown =
        call(&client, "", &format!("PUT /v1/kv/a?token={}", token.secret), "").await.text();
    assert!(shown.contains(&token.accessor), "{shown}");
    for agent in [&cluster.servers[0], &client] {
        for path in ["self", "metrics", "host", "services", "service/web", "checks", "members"] {
            shown += &call(agent, ROOT, &format!("GET /v1/agent/{path}"), "").await.text();
        }
        shown += &agent.log();
    }
    assert!(!shown.contains(&token.secret) && !shown.contains(ROOT));

    let mut files_with_secret = Vec::new();
    for agent in [&cluster.servers[0], &client] {
        files_with_secret.extend(files_containing(&agent.directory.0.join("data"), &token.secret));
    }
    for path in &files_with_secret {
        let group_and_others = path.metadata().unwrap().permissions().mode() & 0o077;
        assert_eq!(group_and_others, 0, "{}", path.display());
    }
    // The secret is in the client agent's token file, in its file of registrations, and in the
    // server's Raft log.
    assert!(files_with_secret.len() >= 3, "{files_with_secret:?}");
}

/// Returns the files in `directory` and its subdirectories that contain `secret`.
fn files_containing(directory: &Path, secret: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut unvisited = vec![directory.to_owned()];
    while let Some(path) = unvisited.pop() {
        if let Ok(entries) = std::fs::read_dir(&path) {
            unvisited.extend(entries.map(|entry| entry.unwrap().path()));
            continue;
        }
        let content = std::fs::read(&path).unwrap_or_default();
        if String::from_utf8_lossy(&content).contains(secret) {
            found.push(path);
        }
    }
    found
}

#[tokio::test]
async fn each_service_is_synced_with_its_own_token_and_leaves_nothing_behind() {
    let (_cluster, client) = start(1, "").await;
    let node = grant(&client, "node:write:c1 service:read:*").await;
    set_agent_token(&client, "agent", &node.secret).await;
    let is_listed = async |name: &str| {
        manage(&client, "GET /v1/catalog/services", Value::Null).await.get(name).is_some()
    };
    let register = async |name: &str| {
        let token = grant(&client, &format!("service:write:{name}")).await;
        let body = json!({"Name": name, "Check": {"TTL": "1h"}}).to_string();
        let reply = call(&client, &token.secret, "PUT /v1/agent/service/register", &body).await;
        assert_eq!(reply.status, 200);
        wait_until(async || is_listed(name).await).await;
        token
    };
    let deregister = async |name: &str| {
        manage(&client, &format!("PUT /v1/agent/service/deregister/{name}"), Value::Null).await;
        wait_until(async || !is_listed(name).await).await;
    };

    // The agent token removes a service whose token is gone.
    register("web").await.delete(&client).await;
    deregister("web").await;

    // Without an agent token, the service is removed all the same.
    set_agent_token(&client, "agent", "").await;
    register("db").await;
    deregister("db").await;
}

/// The agent rejects an unknown `Host` header to prevent DNS rebinding, unless the request has a
/// valid token. The agent's default token does not count, nor does the built-in token `anonymous`.
#[tokio::test]
async fn host_guard_lapses_only_for_a_valid_token_of_the_request() {
    let (_cluster, client) = start(1, "").await;
    set_agent_token(&client, "default", ROOT).await;
    for (token, expected) in [("", 403), ("anonymous", 403), (UNKNOWN, 403), (ROOT, 200)] {
        let mut connection = Connection::open((client.ip, 8500).into()).await;
        let head = format!(
            "GET /v1/status/leader HTTP/1.1\r\nHost: page.example\r\nX-Consul-Token: {token}\r\n\r\n"
        );
        connection.send(head.as_bytes()).await;
        assert_eq!(connection.reply().await.unwrap().status, expected, "{token}");
    }
}

#[tokio::test]
async fn watch_and_exec_use_their_own_tokens() {
    let cluster = TestCluster::start_with(1, &[&acl_flag("")]).await;
    let server = &cluster.servers[0];
    for key in ["app/open", "app/closed"] {
        manage(server, &format!("PUT /v1/kv/{key}"), json!(1)).await;
    }
    let token = grant(server, "key:read:app/open").await.secret;
    let watch = format!(
        r#"-hcl=watches = [{{ type = "keyprefix" prefix = "app/" token = "{token}" handler = "cat >>seen" }}]"#
    );
    let client =
        cluster.client_with("c1", 9, &[&acl_flag(""), &watch, "-hcl=disable_remote_exec = false"]);
    wait_until(async || !client.directory.lines("seen").is_empty()).await;
    let seen = client.directory.lines("seen").concat();
    assert!(seen.contains("app/open") && !seen.contains("app/closed"), "{seen}");

    wait_until_ready(&client).await;
    let address = format!("-http-addr={}:8500", server.ip);
    let exec = async |permissions| {
        let token = format!("-token={}", grant(server, permissions).await.secret);
        herald(&["exec", &address, &token, "-node=c1", "-wait=1s", "echo ran | tee -a runs"]).await
    };
    let refused = exec("agent:read:* session:write:* event:write:*").await;
    assert!(refused.err.contains("'key:write'"), "{refused:?}");
    let allowed = exec("agent:read:* session:write:* event:write:* key:write:_rexec/*").await;
    assert_eq!(client.directory.lines("runs"), ["ran"], "{allowed:?}");
}
