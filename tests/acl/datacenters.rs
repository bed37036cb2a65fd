//! Replication from the primary datacenter.

use super::*;
use crate::datacenters::datacenter;

#[tokio::test]
async fn global_tokens_outlive_the_primary_and_local_tokens_stay_local() {
    let replication = format!(r#"-hcl=acl {{ tokens {{ replication = "{ROOT}" }} }}"#);
    let flags = [
        &*acl_flag(""),
        r#"-hcl=primary_datacenter = "dc1""#,
        &replication,
    ];
    let mut dc1 = datacenter(1, 1, &flags).await;
    let join = format!("-retry-join-wan={}", dc1.servers[0].ip);
    let mut dc2 = datacenter(2, 1, &[&flags[..], &[&join]].concat()).await;
    let (primary, secondary) = (&dc1.servers[0], &dc2.servers[0]);
    wait_until(async || status(secondary, ROOT, "PUT /v1/kv/a?dc=dc1").await == 200).await;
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
