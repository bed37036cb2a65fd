//! The `exec` and `watch` commands of herald and of Consul, in a cluster that has agents of both
//! programs.

use serde_json::json;

use super::agents::{HttpAgent, Role, wait_for_status};
use crate::support::eventually;
use crate::support::loopback;

/// Asserts that `exec`, started from either agent, runs on both, and that `watch` on keys prints
/// the same output with both binaries.
async fn assert_exec_and_watch_interoperate(server: &HttpAgent, client: &HttpAgent) {
    server.wait_for_leader().await;
    assert_eq!(client.join(server.address).await.code, 0);
    wait_for_status(server, "c", "alive").await;
    for node in ["s", "c"] {
        // `exec` creates a session, which requires the node's `serfHealth` check to be passing.
        let path = format!("/v1/health/node/{node}");
        eventually(async || server.get(&path).await.text().contains("passing")).await;
    }

    let exec = ["exec", "echo hi; exit 3"];
    let (from_server, from_client) = tokio::join!(server.run(&exec), client.run(&exec));
    for finished in [from_server, from_client] {
        for line in [
            "    s: hi",
            "    c: hi",
            "==> s: finished with exit code 3",
            "==> c: finished with exit code 3",
            "2 / 2 node(s) completed / acknowledged",
        ] {
            assert!(finished.out.lines().any(|output_line| output_line == line), "{finished:?}");
        }
        // `exec` exits with 2 if the command failed on any node.
        assert_eq!(finished.code, 2);
    }

    assert_eq!(server.put("/v1/kv/a/b?flags=7", &json!(1)).await.status, 200);
    for watch in [
        ["watch", "-type=key", "-key=a/b"],
        ["watch", "-type=key", "-key=none"],
        ["watch", "-type=keyprefix", "-prefix=/a"],
        ["watch", "-type=keyprefix", "-prefix=none"],
    ] {
        let at_server = server.run(&watch).await;
        let at_client = client.run(&watch).await;
        at_server.assert_output(0, &at_client.out, "");
    }
}

#[tokio::test]
#[ignore = "needs Consul"]
async fn exec_and_watch_work_with_a_herald_server_and_a_consul_client() {
    let extra = json!({"disable_remote_exec": false});
    let client = HttpAgent::consul("c", loopback(2), Role::Client, extra.clone()).await;
    let server = HttpAgent::herald("s", loopback(1), Role::Server, extra).await;
    assert_exec_and_watch_interoperate(&server, &client).await;
}

#[tokio::test]
#[ignore = "needs Consul"]
async fn exec_and_watch_work_with_a_consul_server_and_a_herald_client() {
    let extra = json!({"disable_remote_exec": false});
    let server = HttpAgent::consul("s", loopback(1), Role::Server, extra.clone()).await;
    let client = HttpAgent::herald("c", loopback(2), Role::Client, extra).await;
    assert_exec_and_watch_interoperate(&server, &client).await;
}
