//! KV, session and transaction requests that a Consul client agent forwards to a herald server.
//!
//! `pair()` starts the herald server `h` (`pair.server`) and the Consul client agent `c`
//! (`pair.agent`), which joins it.

use serde_json::json;

use super::pair;
use crate::kv::{create_session, kv_op, send, status_and_text, transact, try_acquire};

#[tokio::test]
#[ignore = "needs Consul"]
async fn agent_forwards_keys_sessions_and_transactions() {
    let pair = pair().await;
    let address = pair.agent.http();
    super::wait_within(30, "the agent's node has its serfHealth check", async || {
        send(address, "GET health/node/c", "").await.json()[0].is_object()
    })
    .await;

    let id = create_session(address, json!({"TTL": "1h", "Behavior": "delete"})).await;
    assert!(try_acquire(address, "a/lock", &id).await);
    // With `cas=0`, a write succeeds only if the key does not exist yet.
    assert_eq!(status_and_text(address, "PUT kv/a/b/c?flags=7&cas=0", "v").await, "200 true");
    assert_eq!(status_and_text(address, "PUT kv/a/b/c?cas=0", "w").await, "200 false");
    assert_eq!(send(address, &format!("PUT session/renew/{id}"), "").await.json()[0]["Node"], "c");
    for path in ["kv/a/b/c", "kv/a?recurse", "kv/a/?keys&separator=/", "session/node/c"] {
        assert_eq!(pair.wait_for_same_response(&format!("/v1/{path}")).await.status, 200);
    }

    let node = json!({"Node": {"Verb": "set", "Node": {"Node": "x", "Address": "10.0.0.1"}}});
    let service =
        json!({"Service": {"Verb": "set", "Node": "x", "Service": {"ID": "s", "Service": "s"}}});
    let check = json!({"Check": {"Verb": "set", "Check": {"Node": "x", "CheckID": "c"}}});
    let written = transact(address, &[node, service, check, kv_op("set", "t")]).await.json();
    // The third result is that of the check, which is critical because it was given no status.
    assert_eq!(written["Results"][2]["Check"]["Status"], "critical", "{written}");
    let read = transact(address, &[kv_op("get", "t")]).await.json();
    // "dg==" is "v" in base64, the value that `kv_op` sets.
    assert_eq!(read["Results"][0]["KV"]["Value"], "dg==");
    // `kv_op` sets no `Index`, so this `cas` may only create the key. It fails, because the key
    // exists.
    assert_eq!(transact(address, &[kv_op("cas", "t")]).await.status, 409);

    let index = send(address, "GET kv/a/lock", "").await.index();
    let blocking_read = format!("GET kv/a/lock?index={index}");
    // With the behaviour `delete`, destroying the session deletes the key that it has locked.
    let destroy = format!("PUT session/destroy/{id}");
    let (deleted, _) = tokio::join!(send(address, &blocking_read, ""), send(address, &destroy, ""));
    assert_eq!(deleted.status, 404);
    assert_eq!(send(address, &format!("PUT session/renew/{id}"), "").await.status, 404);
}
