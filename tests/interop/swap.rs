//! herald servers replace Consul servers while the clients keep running.

use serde_json::json;

use super::agents::{Agent as _, HttpAgent, Role, wait_for_status};
use crate::support::eventually;
use crate::support::loopback;

#[tokio::test]
#[ignore = "needs Consul"]
async fn herald_server_replaces_a_consul_server_while_clients_keep_running() {
    let start = async |name: &str, number: u8, role| {
        HttpAgent::consul(name, loopback(number), role, json!({})).await
    };
    let mut server = start("s", 1, Role::Server).await;
    server.wait_for_leader().await;
    let first = start("c1", 2, Role::Client).await;
    let second = start("c2", 3, Role::Client).await;
    for client in [&first, &second] {
        assert_eq!(client.join(server.address).await.code, 0);
    }
    wait_for_status(&first, "c2", "alive").await;

    // herald cannot join while the Consul server is alive, but can once that server has failed.
    let herald = HttpAgent::herald("h", loopback(4), Role::Server, json!({})).await;
    assert_eq!(herald.join(first.address).await.code, 1);

    server.process.kill().unwrap();
    wait_for_status(&first, "s", "failed").await;
    wait_for_status(&second, "s", "failed").await;
    let joined = herald.join(first.address).await;
    joined.assert_output(0, "Successfully joined cluster by contacting 1 nodes.\n", "");
    for client in [&first, &second] {
        wait_for_status(client, "h", "alive").await;
    }
    for name in ["c1", "c2"] {
        wait_for_status(&herald, name, "alive").await;
    }

    // The clients appear in the new server's catalog, and the old server does not.
    for name in ["c1", "c2", "h"] {
        eventually(async || herald.has_node(name).await).await;
    }
    assert!(!herald.has_node("s").await);

    // herald lists itself as a live server.
    let listed = herald.run(&["members"]).await;
    assert!(listed.out.contains("server"), "{}", listed.out);
    assert_eq!(herald.statuses().await["h"], "alive");
}
