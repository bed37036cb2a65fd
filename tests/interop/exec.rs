//! `exec` and `watch` of herald and Consul, in a cluster with agents of both.

use serde_json::json;

use super::agents::{HttpAgent, Role, sees};
use crate::support::eventually;
use crate::support::loopback;

/// Runs `exec` from each binary on both agents, and compares their `watch` output for keys.
async fn work_together(server: &HttpAgent, client: &HttpAgent) {
    server.leads().await;
    assert_eq!(client.join(server.address).await.code, 0);
    sees(server, "c", "alive").await;
    for node in ["s", "c"] {
        // A session needs the check of its node.
        let path = format!("/v1/health/node/{node}");
        eventually(async || server.get(&path).await.text().contains("passing")).await;
    }
    let exec = ["exec", "echo hi; exit 3"];
    for finished in <[_; 2]>::from(tokio::join!(server.run(&exec), client.run(&exec))) {
        for line in [
            "    s: hi",
            "    c: hi",
            "==> s: finished with exit code 3",
            "==> c: finished with exit code 3",
            "2 / 2 node(s) completed / acknowledged",
        ] {
            assert!(finished.out.lines().any(|it| it == line), "{finished:?}");
        }
        assert_eq!(finished.code, 2);
    }
    assert_eq!(
        server.put("/v1/kv/a/b?flags=7", &json!(1)).await.status,
        200
    );
    for watch in [
        ["watch", "-type=key", "-key=a/b"],
        ["watch", "-type=key", "-key=none"],
        ["watch", "-type=keyprefix", "-prefix=/a"],
        ["watch", "-type=keyprefix", "-prefix=none"],
    ] {
        server
            .run(&watch)
            .await
            .is(0, &client.run(&watch).await.out, "");
    }
}

#[tokio::test]
#[ignore = "needs Consul"]
async fn with_a_server_of_herald_and_a_client_agent_of_consul() {
    let more = json!({"disable_remote_exec": false});
    let client = HttpAgent::consul("c", loopback(2), Role::Client, more.clone()).await;
    let server = HttpAgent::herald("s", loopback(1), Role::Server, more).await;
    work_together(&server, &client).await;
}

#[tokio::test]
#[ignore = "needs Consul"]
async fn with_a_server_of_consul_and_a_client_agent_of_herald() {
    let more = json!({"disable_remote_exec": false});
    let server = HttpAgent::consul("s", loopback(1), Role::Server, more.clone()).await;
    let client = HttpAgent::herald("c", loopback(2), Role::Client, more).await;
    work_together(&server, &client).await;
}
