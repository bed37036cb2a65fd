//! Sessions and transactions through agents that are not the leader, and across leader changes.

use std::net::SocketAddr;
use std::time::Duration;

use serde_json::json;

use herald_base::clock;

use crate::kv::{acquires, on_key, said, send, session, transact};
use crate::support::cluster::{Server, TestCluster, within};

fn at(server: &Server) -> SocketAddr {
    (server.client, 8500).into()
}

#[tokio::test]
async fn followers_and_client_agents_serve_what_only_the_leader_knows() {
    let cluster = TestCluster::start(3).await;
    let mut client = cluster.client("c", 9);
    let follower = &cluster.servers[(cluster.elects().await + 1) % 3];
    for agent in [follower, &client] {
        let (name, at) = (&agent.name, at(agent));
        let checks = format!("/v1/health/node/{name}");
        within(async || agent.get(&checks).await.is_ok_and(|it| it[0].is_object())).await;
        let id = session(at, json!({"TTL": "1h", "LockDelay": "1m"})).await;
        let renewed = send(at, &format!("PUT session/renew/{id}"), "")
            .await
            .json();
        assert_eq!(renewed[0]["Node"], *name);
        within(async || send(at, "GET session/list", "").await.json()[0]["ExpiresIn"].is_string())
            .await;

        let results = transact(at, &[on_key("set", name), on_key("get", name)])
            .await
            .json();
        assert_eq!(results["Results"][1]["KV"]["Value"], "dg==");
        assert_eq!(transact(at, &[on_key("cas", name)]).await.status, 409);
        assert_eq!(
            transact(at, &[on_key("get", name)]).await.json()["KnownLeader"],
            true
        );
        assert_eq!(said(at, &format!("GET kv/{name}?raw"), "").await, "200 v");
        assert_eq!(
            said(at, &format!("GET kv/{name}?keys"), "").await,
            format!(r#"200 ["{name}"]"#)
        );

        assert!(acquires(at, name, &id).await);
        send(at, &format!("PUT session/destroy/{id}"), "").await;
        assert_eq!(
            send(at, &format!("PUT session/renew/{id}"), "")
                .await
                .status,
            404
        );
        let gone = said(at, &format!("PUT kv/{name}?acquire={id}"), "").await;
        assert!(
            gone.starts_with("500 ") && gone.contains("invalid session"),
            "{gone}"
        );
        let next = format!("PUT kv/{name}?acquire={}", session(at, json!({})).await);
        within(async || {
            send(at, &next, "")
                .await
                .header("X-Herald-Lock-Delay")
                .is_some()
        })
        .await;
        if agent.name == follower.name {
            send(
                at,
                &format!("PUT session/destroy/{}", &next[next.len() - 36..]),
                "",
            )
            .await;
        }
    }
    // The last session is invalidated when its agent dies.
    client.kill();
    within(async || said(at(follower), "GET session/list", "").await == "200 []").await;
}

#[tokio::test]
async fn a_new_leader_counts_sessions_and_lock_delays_from_their_whole_length() {
    let mut cluster = TestCluster::empty();
    for number in 1..=3 {
        cluster.add(
            number,
            &["-bootstrap-expect=3", r#"-hcl=session_ttl_min = "1s""#],
        );
    }
    let leader = cluster.elects().await;
    let follower = &cluster.servers[(leader + 1) % 3];
    within(async || follower.register("x", [10, 0, 0, 1].into()).await.is_ok()).await;
    let at = at(follower);
    let create = async |ttl| {
        session(
            at,
            json!({"Node": "node-x", "Checks": [], "TTL": ttl, "LockDelay": "4s"}),
        )
        .await
    };
    let (holder, next) = (create("").await, create("").await);
    assert!(acquires(at, "k", &holder).await);
    send(at, &format!("PUT session/destroy/{holder}"), "").await;
    let info = format!("/v1/session/info/{}", create("2s").await);
    // Let half a second of both timers elapse under the old leader.
    send(at, "GET kv/none?index=1&wait=500ms", "").await;

    cluster.servers[leader].kill();
    let killed = clock::now();
    cluster.elects().await;
    let follower = &cluster.servers[(leader + 1) % 3];
    let expires = async {
        within(async || follower.get(&info).await.is_ok_and(|it| it == json!([]))).await;
        clock::now() - killed
    };
    let is_free = async {
        let path = format!("/v1/kv/k?acquire={next}");
        let http = follower.http();
        within(async || {
            http.put(&path, &json!(1))
                .await
                .is_ok_and(|it| it.text() == "true")
        })
        .await;
        clock::now() - killed
    };
    let times = tokio::join!(expires, is_free);
    assert!(times.0.min(times.1) >= Duration::from_secs(4), "{times:?}");
}
