//! Replication from the primary datacenter.

use super::*;
use crate::cli::herald;
use crate::datacenters::datacenter;

/// Starts the primary datacenter and a secondary one, with one server each.
async fn start_both() -> (TestCluster, TestCluster) {
    start_both_with("").await
}

/// Like `start_both`, with more `settings` in the `acl` block.
async fn start_both_with(settings: &str) -> (TestCluster, TestCluster) {
    let replication = format!(r#"-hcl=acl {{ tokens {{ replication = "{ROOT}" }} }}"#);
    let flags = [&*acl_flag(settings), r#"-hcl=primary_datacenter = "dc1""#, &replication];
    let dc1 = datacenter(1, 1, &flags).await;
    let join = format!("-retry-join-wan={}", dc1.servers[0].ip);
    let dc2 = datacenter(2, 1, &[&flags[..], &[&join]].concat()).await;
    wait_until(async || status(&dc2.servers[0], ROOT, "PUT /v1/kv/a?dc=dc1").await == 200).await;
    (dc1, dc2)
}

#[tokio::test]
async fn global_tokens_outlive_the_primary_and_local_tokens_stay_local() {
    let (mut dc1, mut dc2) = start_both().await;
    let primary = &dc1.servers[0];
    let secondary = &dc2.servers[0];
    manage(secondary, "PUT /v1/kv/a", json!(1)).await;

    // The secondary forwards these writes, and their tokens work on both sides at once.
    let kept = grant(secondary, "key:read:a").await;
    let deleted = grant(secondary, "key:read:a").await;
    for agent in [primary, secondary] {
        assert_eq!(status(agent, &kept.secret, "GET /v1/kv/a").await, 200);
        assert_eq!(status(agent, &deleted.secret, "GET /v1/kv/a").await, 200);
    }

    // A local token works only in the datacenter that created it.
    for (home, other, other_name) in [(primary, secondary, "dc2"), (secondary, primary, "dc1")] {
        let body = json!({"Local": true, "Policies": [{"ID": kept.policy}]});
        let local = text(&manage(home, "PUT /v1/acl/token", body).await["SecretID"]);
        assert_eq!(status(home, &local, "GET /v1/kv/a").await, 200);
        assert_eq!(status(other, &local, "GET /v1/kv/a").await, 403);
        assert_eq!(status(home, &local, &format!("GET /v1/kv/a?dc={other_name}")).await, 403);
    }

    // Changes in the primary take effect in the secondary.
    deleted.delete(primary).await;
    wait_until(async || status(secondary, &deleted.secret, "GET /v1/kv/a").await == 403).await;
    kept.set_rules(primary, &rules("key:write:a")).await;
    wait_until(async || status(secondary, &kept.secret, "PUT /v1/kv/a").await == 200).await;
    // A new secondary asks the primary about tokens, so the requests above could succeed without
    // replication. Wait until the secondary's own lists show the changes.
    let policy = format!("GET /v1/acl/policy/{}", kept.policy);
    wait_until(async || {
        let policies = call(secondary, ROOT, "GET /v1/acl/policies", "").await;
        let tokens = call(secondary, ROOT, "GET /v1/acl/tokens", "").await;
        policies.text().contains(&kept.policy)
            && call(secondary, ROOT, &policy, "").await.text().contains("write")
            && !tokens.text().contains(&deleted.accessor)
    })
    .await;
    let replication = manage(secondary, "GET /v1/acl/replication", Value::Null).await;
    assert_eq!(replication["Running"], true);
    assert_eq!(replication["SourceDatacenter"], "dc1");

    // The secondary restarts while the primary is down.
    dc1.servers[0].kill();
    dc2.servers[0].kill();
    dc2.servers[0].start();
    let secondary = &dc2.servers[0];
    wait_until_ready(secondary).await;
    assert_eq!(status(secondary, &kept.secret, "PUT /v1/kv/a").await, 200);
    assert_eq!(status(secondary, &deleted.secret, "GET /v1/kv/a").await, 403);
    let body = json!({"Local": true, "Policies": [{"ID": kept.policy}]});
    manage(secondary, "PUT /v1/acl/token", body).await;
}

#[tokio::test]
async fn weak_replication_token_damages_nothing_and_is_reported() {
    let (dc1, dc2) = start_both().await;
    let primary = &dc1.servers[0];
    let secondary = &dc2.servers[0];
    let user = grant(primary, "key:write:a").await;
    let update_user = format!("PUT /v1/acl/token/{}", user.accessor);
    // The token list shows what has been replicated. A read of one token would not, because the
    // secondary asks the primary for a token that it lacks.
    let copies = async || call(secondary, ROOT, "GET /v1/acl/tokens", "").await.text();
    wait_until(async || copies().await.contains(&user.accessor)).await;
    let none = grant(primary, "").await;
    let reader = grant(primary, "acl:read").await;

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
        // With `acl:read`, secrets are listed as `<hidden>`. That text must not become a secret.
        assert_eq!(status(secondary, "<hidden>", "PUT /v1/kv/a").await, 403);
    }

    set_agent_token(secondary, "replication", ROOT).await;
    user.delete(primary).await;
    wait_until(async || !copies().await.contains(&user.accessor)).await;
}

#[tokio::test]
async fn deletion_takes_effect_while_replication_fails() {
    // The key `b` does not exist, so 404 means that a token is accepted. `without_primary` is the
    // status for a valid global token once the primary is down.
    for (down_policy, without_primary) in [("extend-cache", 404), ("deny", 403)] {
        let settings = format!(r#"token_ttl = "1s" down_policy = "{down_policy}""#);
        let (mut dc1, dc2) = start_both_with(&settings).await;
        let primary = &dc1.servers[0];
        let secondary = &dc2.servers[0];
        let kept = grant(primary, "key:read:b").await;
        let deleted = grant(primary, "key:read:b").await;
        let copies = async || call(secondary, ROOT, "GET /v1/acl/tokens", "").await.text();
        wait_until(async || copies().await.contains(&deleted.accessor)).await;
        let body = json!({"Local": true, "Policies": [{"Name": "global-management"}]});
        let local = text(&manage(secondary, "PUT /v1/acl/token", body).await["SecretID"]);
        let read = async |secret| status(secondary, secret, "GET /v1/kv/b").await;

        // Break replication. `herald status` then exits with 2, which means degraded.
        set_agent_token(secondary, "replication", UNKNOWN).await;
        let address = format!("-http-addr={}:8500", secondary.ip);
        let token = format!("-token={local}");
        wait_until(async || {
            let status = herald(&["status", &address, &token]).await;
            status.code == 2 && status.out.contains("ACL replication fails: ")
        })
        .await;
        assert!(metrics(secondary, &local).await.contains("herald_acl_replication_failing 1"));
        wait_until(async || read(&deleted.secret).await == 404).await;

        deleted.delete(primary).await;

        wait_until(async || read(&deleted.secret).await == 403).await;
        wait_until(async || read(&kept.secret).await == 404).await;
        dc1.servers[0].kill();
        wait_until(async || read(&kept.secret).await == without_primary).await;
        assert_eq!(read(&deleted.secret).await, 403);
        assert_eq!(read(&local).await, 404);
    }
}

#[tokio::test]
async fn restart_of_a_secondary_does_not_revive_a_deleted_token() {
    let (dc1, mut dc2) = start_both_with(r#"token_ttl = "1h""#).await;
    let primary = &dc1.servers[0];
    let secondary = &mut dc2.servers[0];
    let deleted = grant(primary, "key:read:b").await;
    wait_until(async || {
        let copies = call(secondary, ROOT, "GET /v1/acl/tokens", "").await;
        copies.text().contains(&deleted.accessor)
    })
    .await;
    secondary.kill();
    deleted.delete(primary).await;

    // Break replication, so that the secondary keeps its copy of the deleted token.
    secondary.add_flag(&format!(r#"-hcl=acl {{ tokens {{ replication = "{UNKNOWN}" }} }}"#));
    secondary.start();

    wait_until_ready(secondary).await;
    wait_until(async || status(secondary, &deleted.secret, "GET /v1/kv/b").await == 403).await;
    let copies = call(secondary, ROOT, "GET /v1/acl/tokens", "").await;
    assert!(copies.text().contains(&deleted.accessor));
}
