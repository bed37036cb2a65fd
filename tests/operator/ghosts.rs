//! Changes that operators make to the instances of another agent. That agent may be gone, or may
//! try to revert the changes when it syncs.

use serde_json::json;

use super::*;
use crate::acl::{ROOT, acl_flag, grant};
use crate::support::cluster::TestCluster;

#[tokio::test]
async fn removed_instance_stays_away_until_it_is_reregistered() {
    let cluster = TestCluster::start(1).await;
    let server = &cluster.servers[0];
    let mut client = cluster.client("c1", 9);
    let web = json!({"Name": "web", "Check": {"TTL": "1h", "Status": "passing"}});
    register_at(&client, &web).await;
    register_at(server, &web).await;

    fails(server, "catalog remove web", "2 nodes have an instance").await;
    fails(server, "catalog remove db", "Cannot find an instance with the ID").await;
    fails(server, "catalog remove consul", "the servers manage their own service").await;

    // The agent is down during the removal, and runs a full sync when it restarts.
    client.kill();
    let removed = succeeds(server, "catalog remove -node=c1 web").await;
    assert!(removed.starts_with("Removed web from c1."));
    client.start();
    wait_until(async || {
        client.get("/v1/agent/services").await.is_ok_and(|services| services == json!({}))
    })
    .await;
    // Once this service resolves, the agent has synced, and would have brought `web` back.
    register_at(&client, &json!({"Name": "other"})).await;
    assert_eq!(server.addresses("web").await, [server.ip.to_string()]);

    register_at(&client, &web).await;
    // Now the agent is running, and a change of health makes it sync.
    succeeds(&client, "catalog remove -node=c1 web").await;
    // The update fails if the agent has already dropped the instance, so ignore its result.
    drop(client.put("/v1/agent/check/warn/service:web", &Value::Null).await);
    wait_until(async || {
        client.get("/v1/agent/services").await.is_ok_and(|services| services["web"].is_null())
    })
    .await;
    assert_eq!(server.addresses("web").await, [server.ip.to_string()]);
    register_at(&client, &web).await;
}

#[tokio::test]
async fn removal_needs_write_access_to_the_service_or_its_node() {
    let cluster = TestCluster::start_with(1, &[&acl_flag("")]).await;
    let server = &cluster.servers[0];
    for permission in ["service:write:web", "node:write:s1"] {
        wait_until(async || {
            cli(server, &format!("services register -token={ROOT} -name=web")).await.code == 0
        })
        .await;
        wait_for_output(server, &format!("catalog services -token={ROOT}"), "web").await;

        fails(server, "catalog remove web", "Permission denied").await;
        let secret = grant(server, permission).await.secret;
        succeeds(server, &format!("catalog remove -token={secret} web")).await;
    }
}

#[tokio::test]
async fn maintenance_in_the_catalog_survives_a_full_sync() {
    let cluster = TestCluster::start(1).await;
    let server = &cluster.servers[0];
    let mut client = cluster.client("c1", 9);
    register_at(&client, &json!({"Name": "web"})).await;

    client.kill();
    let check =
        |id, name| json!({"CheckID": id, "Name": name, "ServiceID": "web", "Status": "critical"});
    let checks =
        [check("_service_maintenance:web", "Catalog Maintenance Mode"), check("stray", "stray")];
    let body =
        json!({"Node": "c1", "Address": client.ip, "SkipNodeUpdate": true, "Checks": checks});
    server.put("/v1/catalog/register", &body).await.unwrap();
    client.start();

    // The agent's full sync removes the checks that the agent does not have, such as `stray`. So
    // once `stray` is gone, that sync has run.
    let remaining = async || server.get("/v1/health/checks/web").await.unwrap();
    wait_until(async || !remaining().await.to_string().contains("stray")).await;
    assert_eq!(remaining().await[0]["CheckID"], "_service_maintenance:web");
}
