//! Sessions and transactions through agents that are not the leader, and across leader changes.

use std::net::SocketAddr;
use std::time::Duration;

use serde_json::json;

use herald_runtime::clock;

use crate::kv::{create_session, kv_op, send, status_and_text, transact, try_acquire};
use crate::support::cluster::{Server, TestCluster, wait_until};

fn http_address(server: &Server) -> SocketAddr {
    (server.client, 8500).into()
}

#[tokio::test]
async fn followers_and_clients_forward_session_and_txn_requests() {
    let cluster = TestCluster::start(3).await;
    // 9 is the last byte of the client agent's IP address.
    let mut client = cluster.client("c", 9);
    let follower = &cluster.servers[(cluster.wait_for_leader().await + 1) % 3];
    for agent in [follower, &client] {
        let name = &agent.name;
        let address = http_address(agent);
        // By default, a session needs the `serfHealth` check of its node, so wait until that
        // exists.
        let checks_path = format!("/v1/health/node/{name}");
        let has_check = |checks: serde_json::Value| checks[0].is_object();
        wait_until(async || agent.get(&checks_path).await.is_ok_and(has_check)).await;

        let id = create_session(address, json!({"TTL": "1h", "LockDelay": "1m"})).await;
        let renewed = send(address, &format!("PUT session/renew/{id}"), "").await.json();
        assert_eq!(renewed[0]["Node"], *name);
        wait_until(async || {
            send(address, "GET session/list", "").await.json()[0]["ExpiresIn"].is_string()
        })
        .await;

        // `kv_op` builds an operation on the key `name` with the value `v`, which is `dg==` in
        // base64.
        let results = transact(address, &[kv_op("set", name), kv_op("get", name)]).await.json();
        assert_eq!(results["Results"][1]["KV"]["Value"], "dg==");
        // `kv_op` sets no `Index`, so this `cas` may only create the key. It fails, because the key
        // exists.
        assert_eq!(transact(address, &[kv_op("cas", name)]).await.status, 409);
        assert_eq!(transact(address, &[kv_op("get", name)]).await.json()["KnownLeader"], true);
        assert_eq!(status_and_text(address, &format!("GET kv/{name}?raw"), "").await, "200 v");
        assert_eq!(
            status_and_text(address, &format!("GET kv/{name}?keys"), "").await,
            format!(r#"200 ["{name}"]"#)
        );

        assert!(try_acquire(address, name, &id).await);
        send(address, &format!("PUT session/destroy/{id}"), "").await;
        assert_eq!(send(address, &format!("PUT session/renew/{id}"), "").await.status, 404);
        let rejected = status_and_text(address, &format!("PUT kv/{name}?acquire={id}"), "").await;
        assert!(rejected.starts_with("500 ") && rejected.contains("invalid session"), "{rejected}");

        // Destroying the holder's session has started a lock delay. When a new session tries to
        // acquire the lock, a response header reports that delay.
        let contender = create_session(address, json!({})).await;
        let acquire_request = format!("PUT kv/{name}?acquire={contender}");
        wait_until(async || {
            send(address, &acquire_request, "").await.header("X-Herald-Lock-Delay").is_some()
        })
        .await;
        // Leave only the client agent's session for the last step of the test.
        if agent.name == follower.name {
            send(address, &format!("PUT session/destroy/{contender}"), "").await;
        }
    }

    // The session that the loop left on the client agent's node is invalidated when that agent
    // dies.
    client.kill();
    wait_until(async || {
        status_and_text(http_address(follower), "GET session/list", "").await == "200 []"
    })
    .await;
}

#[tokio::test]
async fn new_leader_restarts_session_ttls_and_lock_delays() {
    let mut cluster = TestCluster::empty();
    for number in 1..=3 {
        cluster.add(number, &["-bootstrap-expect=3", r#"-hcl=session_ttl_min = "1s""#]);
    }
    let leader = cluster.wait_for_leader().await;
    let follower = &cluster.servers[(leader + 1) % 3];
    // This registers the node `node-x`, to which the sessions belong.
    wait_until(async || follower.register("x", [10, 0, 0, 1].into()).await.is_ok()).await;

    let address = http_address(follower);
    let create = async |ttl| {
        create_session(
            address,
            json!({"Node": "node-x", "Checks": [], "TTL": ttl, "LockDelay": "4s"}),
        )
        .await
    };
    // These two sessions have no TTL. Destroying `holder` starts a lock delay, and `contender`
    // cannot acquire the lock until that delay has passed.
    let holder = create("").await;
    let contender = create("").await;
    assert!(try_acquire(address, "k", &holder).await);
    send(address, &format!("PUT session/destroy/{holder}"), "").await;
    let expiring = create("2s").await;
    let info_path = format!("/v1/session/info/{expiring}");
    // Use a blocking query to wait half a second, so that part of the session TTL and of the lock
    // delay elapses under the old leader.
    send(address, "GET kv/none?index=1&wait=500ms", "").await;

    cluster.servers[leader].kill();
    let killed_at = clock::now();
    cluster.wait_for_leader().await;
    let follower = &cluster.servers[(leader + 1) % 3];
    let expires = async {
        wait_until(async || follower.get(&info_path).await.is_ok_and(|info| info == json!([])))
            .await;
        clock::now() - killed_at
    };
    let lock_freed = async {
        let path = format!("/v1/kv/k?acquire={contender}");
        let http = follower.http();
        wait_until(async || {
            http.put(&path, &json!(1)).await.is_ok_and(|reply| reply.text() == "true")
        })
        .await;
        clock::now() - killed_at
    };
    let (session_lifetime, lock_delay) = tokio::join!(expires, lock_freed);

    // The lock delay is 4 s, and the session with a TTL of 2 s expires after twice that TTL. So
    // both timers run for another 4 s if the new leader restarts them.
    assert!(session_lifetime >= Duration::from_secs(4), "{session_lifetime:?}");
    assert!(lock_delay >= Duration::from_secs(4), "{lock_delay:?}");
}
