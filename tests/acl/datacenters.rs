//! Replication from the primary datacenter.

use super::*;
use crate::datacenters::datacenter;

/// Starts the primary datacenter and a secondary one, with one server each.
async fn start_both() -> (TestCluster, TestCluster) {
    let replication = format!(r#"-hcl=acl {{ tokens {{ replication = "{ROOT}" }} }}"#);
    let flags = [
        &*acl_flag(""),
        r#"-hcl=primary_datacenter = "dc1""#,
        &replication,
    ];
    let dc1 = datacenter(1, 1, &flags).await;
    let join = format!("-retry-join-wan={}", dc1.servers[0].ip);
    let dc2 = datacenter(2, 1, &[&flags[..], &[&join]].concat()).await;
    wait_until(async || status(&dc2.servers[0], ROOT, "PUT /v1/kv/a?dc=dc1").await == 200).await;
    (dc1, dc2)
}

#[tokio::test]
async fn global_tokens_outlive_the_primary_and_local_tokens_stay_local() {
    let (mut dc1, mut dc2) = start_both().await;
    let (primary, secondary) = (&dc1.servers[0], &dc2.servers[0]);
    manage(secondary, "PUT /v1/kv/a", json!(1)).await;

    // The secondary forwards these writes, and their tokens work on both sides at once.
    let (kept, deleted) = (
        grant(secondary, "key:read:a").await,
        grant(secondary, "key:read:a").await,
    );
    for agent in [primary, secondary] {
        assert_eq!(status(agent, &kept.secret, "GET /v1/kv/a").await, 200);
        assert_eq!(status(agent, &deleted.secret, "GET /v1/kv/a").await, 200);
    }
    for (home, other, other_name) in [(primary, secondary, "dc2"), (secondary, primary, "dc1")] {
        let body = json!({"Local": true, "Policies": [{"ID": kept.policy}]});
        let local = text(&manage(home, "PUT /v1/acl/token", body).await["SecretID"]);
        assert_eq!(status(home, &local, "GET /v1/kv/a").await, 200);
        assert_eq!(status(other, &local, "GET /v1/kv/a").await, 403);
        assert_eq!(
            status(home, &local, &format!("GET /v1/kv/a?dc={other_name}")).await,
            403
        );
    }
    deleted.delete(primary).await;
    wait_until(async || status(secondary, &deleted.secret, "GET /v1/kv/a").await == 403).await;
    kept.set_rules(primary, &rules("key:write:a")).await;
    wait_until(async || status(secondary, &kept.secret, "PUT /v1/kv/a").await == 200).await;
    let replication = manage(secondary, "GET /v1/acl/replication", Value::Null).await;
    assert_eq!(
        (&replication["Running"], &replication["SourceDatacenter"]),
        (&json!(true), &json!("dc1"))
    );

    dc1.servers[0].kill();
    dc2.servers[0].kill();
    dc2.servers[0].start();
    let secondary = &dc2.servers[0];
    wait_until_ready(secondary).await;
    assert_eq!(status(secondary, &kept.secret, "PUT /v1/kv/a").await, 200);
    assert_eq!(
        status(secondary, &deleted.secret, "GET /v1/kv/a").await,
        403
    );
    let body = json!({"Local": true, "Policies": [{"ID": kept.policy}]});
    manage(secondary, "PUT /v1/acl/token", body).await;
}

#[tokio::test]
async fn weak_replication_token_damages_nothing_and_is_reported() {
    let (dc1, dc2) = start_both().await;
    let (primary, secondary) = (&dc1.servers[0], &dc2.servers[0]);
    let user = grant(primary, "key:write:a").await;
    let update_user = format!("PUT /v1/acl/token/{}", user.accessor);
    // The secondary would ask the primary for a token that it lacks, but not for a list.
    let copies = async || call(secondary, ROOT, "GET /v1/acl/tokens", "").await.text();
    wait_until(async || copies().await.contains(&user.accessor)).await;
    let (none, reader) = (grant(primary, "").await, grant(primary, "acl:read").await);
    for (secret, reason) in [
        (UNKNOWN, "ACL not found"),
        (&none.secret, "lacks permission 'acl:read'"),
        (&reader.secret, "needs acl:write"),
    ] {
        set_agent_token(secondary, "replication", secret).await;
        wait_until(async || {
            // This gives replication a token to fetch.
            let update = json!({"Description": new_id(), "Policies": [{"ID": user.policy}]});
            manage(primary, &update_user, update).await;
            let state = manage(secondary, "GET /v1/acl/replication", Value::Null).await;
            text(&state["LastErrorMessage"]).contains(reason)
        })
        .await;
        assert!(copies().await.contains(&user.accessor), "{reason}");
        assert_eq!(status(secondary, &user.secret, "PUT /v1/kv/a").await, 200);
        assert_eq!(status(secondary, "<hidden>", "PUT /v1/kv/a").await, 403);
    }
    set_agent_token(secondary, "replication", ROOT).await;
    user.delete(primary).await;
    wait_until(async || !copies().await.contains(&user.accessor)).await;
}
