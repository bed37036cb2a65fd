//! Sessions: their request formats, invalidation, and lock-delay.
//!
//! `send` and `status_and_text` take a method and a path relative to `/v1/`, such as `GET kv/a`.

use std::time::Duration;

use serde_json::{Value, json};

use herald_runtime::clock;

use super::{create_session, send, status_and_text, try_acquire};
use crate::support::agent::TestAgent;
use crate::support::eventually;

/// Starts an agent that allows short session TTLs, with `limits` as its `limits` setting. Waits
/// until its node `n1` has the `serfHealth` check, which sessions require by default.
async fn agent(limits: Value) -> TestAgent {
    let config = json!({"session_ttl_min": "100ms", "limits": limits});
    let agent = TestAgent::with_config(&config.to_string()).await;
    let address = agent.http_address();
    eventually(async || send(address, "GET health/node/n1", "").await.json()[0].is_object()).await;
    agent
}

#[tokio::test]
async fn session_create_applies_defaults_and_accepts_client_formats() {
    let agent = agent(json!({})).await;
    let address = agent.http_address();
    let health = json!(["serfHealth"]);
    for (body, field, expected) in [
        (json!({}), "LockDelay", json!(15_000_000_000_u64)),
        (json!({"ID": "x", "Other": 1}), "Node", json!("n1")),
        (json!({"Node": "N1"}), "Node", json!("N1")),
        // As in Consul, a number below 1,000 means seconds, and any other number nanoseconds. The
        // response is always in nanoseconds.
        (json!({"LockDelay": 999}), "LockDelay", json!(999_000_000_000_u64)),
        (json!({"LockDelay": 1_000}), "LockDelay", json!(1_000)),
        (json!({"lockdelay": "0.001s"}), "LockDelay", json!(1_000_000)),
        (json!({"ttl": "15.0s"}), "TTL", json!("15.0s")),
        (json!({"Behavior": ""}), "Behavior", json!("release")),
        (json!({"Name": null}), "NodeChecks", health.clone()),
        (json!({"checks": []}), "NodeChecks", json!([])),
        (json!({"Checks": null}), "NodeChecks", json!([])),
        (json!({"NodeChecks": [], "Checks": health}), "Checks", health.clone()),
    ] {
        // Session IDs are case-insensitive.
        let id = create_session(address, body.clone()).await.to_uppercase();
        let info = send(address, &format!("GET session/info/{id}"), "").await.json();
        assert_eq!(info[0][field], expected, "{body}");
    }

    assert_eq!(send(address, "PUT session/create", "").await.status, 200);
    let listed = send(address, "GET session/node/n1", "").await.json();
    let ids: Vec<_> =
        listed.as_array().unwrap().iter().map(|session| session["ID"].as_str()).collect();
    // There is one session for each of the 12 cases, and one from the empty body.
    assert!(ids.len() == 13 && ids.is_sorted());
    agent.stop().await;
}

#[tokio::test]
async fn invalid_session_is_rejected() {
    let agent = agent(json!({"max_sessions_per_node": 1})).await;
    let address = agent.http_address();
    agent.put("/v1/agent/check/register", json!({"Name": "bad", "TTL": "1h"})).await;
    // Wait until the new check, which starts as critical, is in the catalog next to `serfHealth`.
    eventually(async || send(address, "GET health/node/n1", "").await.json()[1].is_object()).await;
    // The message gives the rejected TTL in nanoseconds.
    let ttl_error = "500 Invalid Session TTL '1000000', must be between [100ms=24h0m0s]";
    for (body, expected) in [
        (json!({"TTL": "1ms"}), ttl_error),
        (json!({"TTL": "25h"}), "500 Invalid Session TTL"),
        (json!({"TTL": "-1s"}), "400 Session TTL '-1s' invalid"),
        (json!({"TTL": 10}), "400 Request decode failed"),
        (json!({"LockDelay": "-1s"}), "400 Request decode failed"),
        (json!({"LockDelay": -1}), "400 Request decode failed"),
        (json!({"Behavior": "x"}), "400 Invalid Behavior setting 'x'"),
        (json!({"LockDelay": "25h"}), "400 Invalid LockDelay"),
        (json!({"Name": "n".repeat(8_193)}), "400 Invalid session"),
        (json!({"Node": ""}), "400 Must provide Node"),
        (json!({"Node": "x"}), "400 Missing node registration"),
        (json!({"ServiceChecks": [{"ID": "x"}]}), "400 Missing check 'x' registration"),
        (json!({"Checks": ["bad"]}), "400 Check 'bad' is in critical state"),
    ] {
        let actual = status_and_text(address, "PUT session/create", &body.to_string()).await;
        assert!(actual.starts_with(expected), "{body}: {actual}");
    }

    for (line, expected) in [
        ("GET session/list", "200 []"),
        ("GET session/info/zz", "200 []"),
        ("PUT session/destroy/zz", "200 true"),
        ("PUT session/renew/zz", "404 Session id 'zz' not found"),
        ("PUT session/renew/", "400 Missing session"),
    ] {
        assert_eq!(status_and_text(address, line, "").await, expected);
    }

    // The first session reaches the `max_sessions_per_node` limit of 1, so a second one is
    // rejected.
    create_session(address, json!({})).await;
    let rejected = status_and_text(address, "PUT session/create", "").await;
    assert!(
        rejected.starts_with("429 ") && rejected.contains("max_sessions_per_node"),
        "{rejected}"
    );
    agent.stop().await;
}

#[tokio::test]
async fn session_expires_when_twice_its_ttl_has_passed_since_the_last_renewal() {
    let agent = agent(json!({})).await;
    let address = agent.http_address();
    let long_lived = create_session(address, json!({"TTL": "1h"})).await;
    let listed = send(address, "GET session/list", "").await.json();
    let expires_in = listed[0]["ExpiresIn"].as_str().unwrap();
    assert!(expires_in == "2h0m0s" || expires_in.starts_with("1h59m"), "{expires_in}");

    let id =
        create_session(address, json!({"TTL": "1500ms", "Behavior": "delete", "LockDelay": "1ms"}))
            .await;
    assert!(try_acquire(address, "k", &id).await);
    let held_index = send(address, "GET kv/k", "").await.index();
    // Runs a blocking query on the key for at most `time`, and returns the HTTP status.
    let blocking_status = async |time| {
        send(address, &format!("GET kv/k?index={held_index}&wait={time}"), "").await.status
    };
    assert_eq!(blocking_status("500ms").await, 200);

    let renewed_at = clock::now();
    let renew = format!("PUT session/renew/{id}");
    assert_eq!(send(address, &renew, "").await.json()[0]["ID"], id);
    // The session expires and its key is deleted, 3 s after the renewal at the earliest.
    assert_eq!(blocking_status("15s").await, 404);
    assert!(clock::now() - renewed_at >= Duration::from_secs(3));
    // A lock-delay of one millisecond does not block the next holder.
    assert!(try_acquire(address, "k", &long_lived).await);
    assert_eq!(send(address, &renew, "").await.status, 404);
    agent.stop().await;
}

#[tokio::test]
async fn lock_survives_maintenance_but_is_released_with_a_lock_delay_when_its_check_is_removed() {
    let agent = agent(json!({})).await;
    let address = agent.http_address();
    let check = json!({"TTL": "1h", "Status": "passing"});
    agent.register(json!({"Name": "web", "Check": check})).await;
    eventually(async || send(address, "GET health/checks/web", "").await.json()[0].is_object())
        .await;
    let body = json!({"ServiceChecks": [{"ID": "service:web"}], "LockDelay": "2s"});
    let holder = create_session(address, body).await;
    let contender = create_session(address, json!({})).await;
    assert!(try_acquire(address, "k", &holder).await);

    send(address, "PUT agent/maintenance?enable=true", "").await;
    // Wait until the maintenance check is in the catalog, as the node's third check.
    eventually(async || send(address, "GET health/node/n1", "").await.json()[2].is_object()).await;
    let held = send(address, "GET kv/k", "").await;
    assert_eq!(held.json()[0]["Session"], holder);

    let invalidated_at = clock::now();
    // Deregistering the service removes its check, which invalidates the holder's session.
    send(address, "PUT agent/service/deregister/web", "").await;
    let released = send(address, &format!("GET kv/k?index={}", held.index()), "").await;
    assert_eq!(released.json()[0]["Session"], Value::Null);

    let rejected = send(address, &format!("PUT kv/k?acquire={contender}"), "").await;
    assert_eq!(rejected.json(), false);
    assert!(rejected.header("X-Herald-Lock-Delay").unwrap().ends_with('s'));
    // The lock-delay applies only to the key that was released.
    assert!(try_acquire(address, "other", &contender).await);
    eventually(async || try_acquire(address, "k", &contender).await).await;
    assert!(clock::now() - invalidated_at >= Duration::from_secs(2));
    agent.stop().await;
}

/// Returns a registration of the node `node`, whose service `esm` has the session checks `first`
/// and `second`. A session check is passing while its node has a session with the check's
/// `SessionName`, whatever `status` the registration gives. The node ID is always the same.
fn node_with_session_checks(node: &str, status: &str) -> Value {
    let checks = ["first", "second"].map(|name| {
        json!({
            "CheckID": name, "ServiceID": "esm", "Status": status, "Type": "session",
            "Definition": {"SessionName": name},
        })
    });
    json!({
        "ID": "40e4a748-2192-161a-0510-9bf59fe950b5", "Node": node, "Address": "10.0.0.9",
        "Service": {"Service": "esm"}, "Checks": checks,
    })
}

/// Returns the statuses of the checks `first` and `second`.
async fn session_check_statuses(agent: &TestAgent) -> [Value; 2] {
    let checks = send(agent.http_address(), "GET health/checks/esm", "").await.json();
    [checks[0]["Status"].clone(), checks[1]["Status"].clone()]
}

#[tokio::test]
async fn session_check_passes_while_a_session_of_its_name_exists() {
    let agent = agent(json!({})).await;
    let address = agent.http_address();
    // Creates a session named `name` on `node`, which depends on `checks`.
    let create = async |node: &str, name: &str, checks: &[&str]| {
        create_session(address, json!({"Node": node, "Name": name, "NodeChecks": checks})).await
    };
    let destroy = async |id: &str| send(address, &format!("PUT session/destroy/{id}"), "").await;
    agent.register_in_catalog(node_with_session_checks("x", "passing")).await;
    // A session on another node does not count.
    create("n1", "first", &[]).await;
    assert_eq!(session_check_statuses(&agent).await, ["critical"; 2]);

    let index = send(address, "GET health/service/esm", "").await.index();
    let blocking = format!("GET health/service/esm?index={index}");
    let (woken, first) =
        tokio::join!(send(address, &blocking, ""), create("x", "first", &["first"]));
    assert_eq!(woken.json()[0]["Checks"][0]["Status"], "passing");
    // The check `second` is still critical.
    assert!(agent.query("esm.service.consul A").await.data().is_empty());
    create("x", "second", &["first"]).await;
    assert_eq!(agent.query("esm.service.consul A").await.data(), ["10.0.0.9"]);

    // The check `first` keeps passing while another session of that name exists.
    let twin = create("x", "first", &[]).await;
    destroy(&first).await;
    assert_eq!(session_check_statuses(&agent).await, ["passing"; 2]);
    // The check `first` turns critical. That invalidates the session `second`, which depends on it,
    // so the check `second` turns critical too.
    destroy(&twin).await;
    assert_eq!(session_check_statuses(&agent).await, ["critical"; 2]);
    assert!(agent.query("esm.service.consul A").await.data().is_empty());
    agent.stop().await;
}

#[tokio::test]
async fn session_check_follows_its_session_through_registrations() {
    let agent = agent(json!({})).await;
    let address = agent.http_address();
    agent.register_in_catalog(node_with_session_checks("x", "")).await;
    create_session(address, json!({"Node": "x", "Name": "first", "NodeChecks": ["first"]})).await;
    create_session(address, json!({"Node": "x", "Name": "second", "NodeChecks": []})).await;

    // Registering the checks as critical invalidates only the session `first`, because only that
    // session depends on its check.
    agent.register_in_catalog(node_with_session_checks("x", "critical")).await;
    assert_eq!(session_check_statuses(&agent).await, ["critical", "passing"]);

    // The same node ID with another name renames the node, which leaves it without sessions.
    let mut renamed = node_with_session_checks("y", "");
    renamed["Checks"] = json!([]);
    agent.register_in_catalog(renamed).await;
    assert_eq!(session_check_statuses(&agent).await, ["critical"; 2]);
    agent.stop().await;
}
