//! Another datacenter whose servers die, freeze, and come back.

use nix::sys::signal::Signal;

use super::*;

const NAMES: [&str; 2] = ["web.service.dc2.consul A", "new.service.dc2.consul A"];

#[tokio::test]
async fn a_read_goes_on_at_the_next_server_whichever_one_fails() {
    let (dc1, mut dc2) = tokio::join!(datacenter(1, 1, &[]), datacenter(2, 3, &[]));
    join(&[&dc1, &dc2]).await;
    let (server, client) = (&dc1.servers[0], client(&dc1, &[]).await);
    // Each server fails once, so the one that is being asked does too.
    for (place, signal) in [
        (0, Signal::SIGKILL),
        (1, Signal::SIGSTOP),
        (2, Signal::SIGKILL),
    ] {
        let other = (place + 1) % 3;
        dc2.servers[other]
            .put("/v1/kv/k", &json!(place))
            .await
            .unwrap();
        dc2.same_catalogs().await;
        let index = &client.get("/v1/kv/k?dc=dc2").await.unwrap()[0]["ModifyIndex"];
        let path = format!("/v1/kv/k?dc=dc2&stale&index={index}");
        let fail_and_write = async {
            within(async || client.figure("herald_http_blocked_reads").await == Some(1)).await;
            dc2.servers[place].signal(signal);
            server.get("/v1/catalog/nodes?dc=dc2&stale").await.unwrap();
            within(async || {
                dc2.servers[other]
                    .put("/v1/kv/k", &json!("new"))
                    .await
                    .is_ok()
            })
            .await;
        };
        let (woken, ()) = tokio::join!(client.get(&path), fail_and_write);
        assert_eq!(woken.unwrap()[0]["Value"], "Im5ldyI=");
        dc2.servers[place].kill();
        dc2.servers[place].start();
        dc2.elects().await;
        dc2.all_have_voters(&["s21", "s22", "s23"]).await;
    }
}

#[tokio::test]
async fn a_call_does_not_go_round_when_another_datacenter_has_taken_an_address_over() {
    let (dc1, mut dc2) = tokio::join!(datacenter(1, 1, &[]), datacenter(2, 1, &[]));
    join(&[&dc1, &dc2]).await;
    dc2.servers[0].kill();
    let heir = datacenter(2, 1, &["-datacenter=dc4", "-serf-wan-port=8304"]).await;
    let heir = &heir.servers[0];
    heir.put(
        &format!("/v1/agent/join/{}:8302?wan=1", dc1.servers[0].ip),
        &Value::Null,
    )
    .await
    .unwrap();
    within(async || {
        heir.get("/v1/catalog/datacenters")
            .await
            .unwrap()
            .as_array()
            .unwrap()
            .len()
            == 3
    })
    .await;
    let error = heir
        .put("/v1/kv/k?dc=dc2", &json!(1))
        .await
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("the server at its address is of dc4"),
        "{error}"
    );
}

#[tokio::test]
async fn followed_names_outlive_their_datacenter_and_others_fail_without_nxdomain() {
    let (mut dc1, mut dc2) = tokio::join!(datacenter(1, 1, &[]), datacenter(2, 1, &[]));
    join(&[&dc1, &dc2]).await;
    let client = client(&dc1, &[]).await;
    put_web(&dc2.servers[0], 2, "passing", Value::Null).await;
    let gone = json!({"Node": "vm", "Address": "10.1.0.1",
        "Service": {"Service": "gone", "Meta": {"dns-failover": "dc2"}}});
    client.put("/v1/catalog/register", &gone).await.unwrap();
    client
        .put("/v1/catalog/deregister", &json!({"Node": "vm"}))
        .await
        .unwrap();
    let both = async |agent: &Server| [told(agent, NAMES[0]).await, told(agent, NAMES[1]).await];
    for agent in [&dc1.servers[0], &client] {
        assert_eq!(both(agent).await, ["NOERROR 10.2.0.1", "NXDOMAIN"]);
        assert_eq!(told(agent, "gone.service.consul A").await, "NXDOMAIN");
    }
    dc2.servers[0].kill();
    for agent in [&dc1.servers[0], &client] {
        within(async || told(agent, NAMES[0]).await == "NOERROR 10.2.0.1 EDE3").await;
        assert_eq!(told(agent, NAMES[1]).await, "SERVFAIL EDE22");
        assert_eq!(told(agent, "gone.service.consul A").await, "NXDOMAIN EDE19");
        assert!(
            refusal(agent, "/v1/catalog/nodes?dc=dc2")
                .await
                .contains("connection refused")
        );
        assert_eq!(
            told(agent, "s11.node.consul A").await,
            format!("NOERROR {}", dc1.servers[0].ip)
        );
    }
    dc2.servers[0].start();
    for agent in [&dc1.servers[0], &client] {
        within(async || both(agent).await == ["NOERROR 10.2.0.1", "NXDOMAIN"]).await;
    }

    // A server that starts while the other datacenter is away still knows of it.
    dc2.servers[0].kill();
    dc1.servers[0].terminate().await;
    dc1.servers[0].start();
    dc1.elects().await;
    assert_eq!(told(&dc1.servers[0], NAMES[0]).await, "SERVFAIL EDE22");
}
