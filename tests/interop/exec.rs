//! `exec` and `watch` of either make, in a cluster with agents of both.

use serde_json::json;

use super::agents::{HttpAgent, Role, sees};
use super::process::address;
use crate::support::eventually;

/// Has the command of each make run a program on both agents, and show keys.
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
async fn with_a_server_of_herald_and_a_client_agent_of_consul() {
    let more = json!({"disable_remote_exec": false});
    let Some(client) = HttpAgent::consul("c", address(231, 2), Role::Client, more.clone()).await
    else {
        return;
    };
    let server = HttpAgent::herald("s", address(231, 1), Role::Server, more).await;
    work_together(&server, &client).await;
}

#[tokio::test]
async fn with_a_server_of_consul_and_a_client_agent_of_herald() {
    let more = json!({"disable_remote_exec": false});
    let Some(server) = HttpAgent::consul("s", address(232, 1), Role::Server, more.clone()).await
    else {
        return;
    };
    let client = HttpAgent::herald("c", address(232, 2), Role::Client, more).await;
    work_together(&server, &client).await;
}
