//! Saving and restoring snapshots, by hand and on a schedule.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use futures_util::future::join_all;
use serde_json::json;

use super::*;
use crate::acl::{ROOT, acl_flag};
use crate::support::cluster::TestCluster;
use crate::support::load::Load;

async fn serial(server: &Server) -> u32 {
    server.query("consul SOA").await.serial().unwrap()
}

/// Saves and checks the snapshot of a cluster that has one key.
async fn save_one_key(agent: &Server, path: &str) {
    let saved = succeeds(agent, &format!("snapshot save {path}")).await;
    assert!(saved.starts_with("Saved and verified snapshot to index "), "{saved}");
    assert_eq!(fs::metadata(path).unwrap().permissions().mode() & 0o777, 0o600);

    let inspected = succeeds(agent, &format!("snapshot inspect {path}")).await;
    assert!(inspected.contains("\nVersion      1\nDate         20"), "{inspected}");
    assert!(inspected.contains("Keys              1\n"), "{inspected}");
    for command in ["inspect", "verify"] {
        let printed = succeeds(agent, &format!("snapshot {command} -format=json {path}")).await;
        let report: serde_json::Value = serde_json::from_str(&printed).unwrap();
        assert_eq!(report["Counts"]["Keys"], 1, "{command}");
    }
    let verified = succeeds(agent, &format!("snapshot verify {path}")).await;
    assert!(verified.contains("Keys              1\n"));
}

#[tokio::test]
async fn restore_replaces_the_state_and_wakes_every_blocking_query() {
    let cluster = TestCluster::start(3).await;
    let client = cluster.client("c1", 9);
    let server = &cluster.servers[0];
    register_at(&client, &json!({"Name": "before"})).await;
    // A server that registers its node later would wake the queries before the restore does.
    for name in ["s1", "s2", "s3"] {
        wait_until(async || {
            let node = server.get(&format!("/v1/catalog/node/{name}")).await.unwrap_or_default();
            node["Node"]["TaggedAddresses"]["lan"].is_string()
                && node["Services"]["consul"].is_object()
        })
        .await;
    }
    server.register("web", WEB).await.unwrap();
    succeeds(server, "kv put a old").await;
    let path = file(&client, "a.snap");
    save_one_key(&client, &path).await;

    // Change the state after the snapshot. `later` is registered in the catalog, and `after` at the
    // client agent.
    succeeds(server, "kv put a new").await;
    server.register("later", WEB).await.unwrap();
    register_at(&client, &json!({"Name": "after", "Meta": {"dns-failover": "dc2"}})).await;
    succeeds(&client, "services deregister -id=before").await;
    cluster.wait_for_addresses("before", &[]).await;
    let old_serial = serial(server).await;

    // The restore must wake each of these queries, although it changes few of their results.
    let reads =
        ["kv/a", "kv/missing", "health/service/web", "catalog/nodes", "session/list", "query"];
    let agents = || cluster.servers.iter().chain([&client]);
    let mut blocked = Vec::new();
    for agent in agents() {
        for read in reads {
            let index = call(agent, &format!("GET /v1/{read}"), "").await.index();
            blocked.push(async move {
                let woken = call(agent, &format!("GET /v1/{read}?index={index}&wait=5m"), "").await;
                assert!(woken.index() > index, "{} {read}", agent.name);
            });
        }
    }
    let restore = async {
        // Restore only once all the queries are blocked.
        for agent in agents() {
            wait_until(async || {
                agent.metric("herald_http_blocking_queries").await == Some(reads.len() as u64)
            })
            .await;
        }
        let restored = succeeds(&client, &format!("snapshot restore {path}")).await;
        assert_eq!(restored, "Restored snapshot\n");
    };
    tokio::join!(join_all(blocked), restore);

    for agent in agents() {
        assert_eq!(succeeds(agent, "kv get a").await, "old\n");
        let key = call(agent, "GET /v1/kv/a", "").await;
        assert_eq!(key.json()[0]["ModifyIndex"], key.index());
        // The restore does not take the client agent's services back to the snapshot, even for a
        // moment: `after` stays, and `before` does not return.
        let services = agent.get("/v1/catalog/services").await.unwrap();
        assert_eq!(services, json!({"after": [], "consul": [], "web": []}));
    }
    cluster.wait_for_addresses("later", &[]).await;
    // The `dns-failover` value of `after` has survived the restore too. So the service fails over
    // once its only instance is gone.
    succeeds(&client, "services deregister -id=after").await;
    wait_for_output(server, "status", "Failing over").await;
    cluster.wait_for_same_catalog().await;
    assert!(serial(server).await >= old_serial);
}

#[tokio::test]
async fn restore_into_servers_with_the_same_names_keeps_their_nodes_and_raises_indexes() {
    let mut old = TestCluster::start(1).await;
    // Raise the index of the old cluster above any that the new cluster reaches before the restore.
    for number in 0..50 {
        old.servers[0].put("/v1/kv/a", &json!(number)).await.unwrap();
    }
    let path = file(&old.servers[0], "a.snap");
    let index = call(&old.servers[0], "GET /v1/kv/a", "").await.index();
    succeeds(&old.servers[0], &format!("snapshot save {path}")).await;
    old.servers[0].kill();

    let mut new = TestCluster::empty();
    new.add_named("s1", 2, &["-bootstrap"]);
    new.wait_for_leader().await;
    new.wait_for_addresses("consul", &[new.servers[0].ip]).await;
    succeeds(&new.servers[0], &format!("snapshot restore {path}")).await;

    let server = &mut new.servers[0];
    assert_eq!(server.addresses("consul").await, [server.ip.to_string()]);
    register_at(server, &json!({"Name": "own"})).await;
    let restored = call(server, "GET /v1/kv/a", "").await.index();
    assert!(restored > index);

    server.kill();
    server.start();
    wait_until(async || server.put("/v1/kv/a", &json!("next")).await.is_ok()).await;
    assert!(call(server, "GET /v1/kv/a", "").await.index() > restored);
}

#[tokio::test]
async fn unusable_archive_is_refused_and_changes_nothing() {
    let cluster = TestCluster::start(1).await;
    let server = &cluster.servers[0];
    let path = file(server, "a.snap");
    succeeds(server, &format!("snapshot save {path}")).await;
    succeeds(server, "kv put a kept").await;

    let good = fs::read(&path).unwrap();
    let mut altered = good.clone();
    altered[good.len() / 2] ^= 0x10;
    for (bytes, reason) in [
        (Vec::new(), "failed to decompress snapshot: EOF"),
        (vec![b'x'; 8 << 20], "gzip: invalid header"),
        (good[..good.len() / 2].to_vec(), "unexpected EOF"),
        (altered, "failed to read snapshot file"),
    ] {
        fs::write(&path, bytes).unwrap();
        for command in ["restore", "verify", "inspect"] {
            fails(server, &format!("snapshot {command} {path}"), reason).await;
        }
    }
    assert_eq!(succeeds(server, "kv get a").await, "kept\n");

    fails(server, "snapshot save", "Missing FILE argument").await;
    fails(server, &format!("snapshot save {}", file(server, "data")), "is not a regular file")
        .await;
    fails(server, "snapshot save /missing/a.snap", "Error writing unverified snapshot file").await;
    fails(server, "snapshot restore /missing/a.snap", "Error opening snapshot file").await;
    fails(server, &format!("snapshot save -datacenter=dc9 {path}"), "No path to datacenter").await;
    let stale_restore = call(server, "PUT /v1/snapshot?stale", "").await;
    assert_eq!(stale_restore.text(), "stale not allowed for restore");
}

#[tokio::test]
async fn servers_end_equal_if_one_is_killed_during_a_restore_under_load() {
    let mut cluster = TestCluster::start(3).await;
    let load = Load::start(&cluster).await;
    let path = file(&cluster.servers[0], "a.snap");
    // The state needs several log entries, between which a server can die.
    for number in 0..12 {
        let value = json!("x".repeat(400_000));
        wait_until(async || {
            cluster.servers[0].put(&format!("/v1/kv/large/{number}"), &value).await.is_ok()
        })
        .await;
    }
    succeeds(&cluster.servers[0], "kv put a saved").await;
    succeeds(&cluster.servers[0], &format!("snapshot save {path}")).await;

    for kills_leader in [false, true] {
        let leader = cluster.wait_for_leader().await;
        let victim_position = if kills_leader { leader } else { (leader + 1) % 3 };
        // The witness is a follower that stays up, and gets all requests.
        let witness_position = (leader + 2) % 3;
        let [victim, witness] =
            cluster.servers.get_disjoint_mut([victim_position, witness_position]).unwrap();
        succeeds(witness, "kv put a changed").await;
        let index = call(witness, "GET /v1/kv/a", "").await.index();
        let line = format!("snapshot restore {path}");

        // Kill the victim while its log holds part of the snapshot, or else once the restore is
        // done.
        let kill = async {
            wait_until(async || {
                victim.metric("herald_restore_staged").await == Some(1)
                    || cli(witness, "kv get a").await.out == "saved\n"
            })
            .await;
            victim.kill();
        };
        let restore = async {
            // A restore that loses its leader has happened completely or not at all, so it can be
            // repeated until it succeeds.
            wait_until(async || cli(witness, &line).await.code == 0).await;
        };
        let watch = wait_until(async || {
            let woken = witness.get(&format!("/v1/kv/a?index={index}&wait=5m")).await;
            // The query may time out only if the restore has not happened yet.
            if matches!(woken, Err(herald_http_client::RequestError::Timeout(..))) {
                assert_ne!(cli(witness, "kv get a").await.out, "saved\n");
            }
            // "c2F2ZWQ=" is "saved" in base64.
            woken.is_ok_and(|entries| entries[0]["Value"] == "c2F2ZWQ=")
        });
        tokio::join!(kill, restore, watch);

        victim.start();
        load.wait_for_progress(&[0, 1, 2]).await;
    }

    load.finish_after_restore(&cluster).await;
    for server in &cluster.servers {
        assert_eq!(succeeds(server, "kv get -stale a").await, "saved\n");
        wait_until(async || server.metric("herald_restore_staged").await == Some(0)).await;
    }
}

#[tokio::test]
async fn snapshots_need_a_management_token_and_the_restore_names_the_one_that_will_work() {
    let cluster = TestCluster::start_with(1, &[&acl_flag("")]).await;
    let server = &cluster.servers[0];
    let path = file(server, "a.snap");
    wait_until(async || {
        cli(server, &format!("snapshot save -token={ROOT} {path}")).await.code == 0
    })
    .await;

    for command in ["save", "restore"] {
        fails(server, &format!("snapshot {command} {path}"), "lacks permission 'acl:write'").await;
    }

    let line =
        format!("acl token create -token={ROOT} -policy-name=global-management -format=json");
    let token: Value = serde_json::from_str(&succeeds(server, &line).await).unwrap();
    let secret = token["SecretID"].as_str().unwrap();
    // This token is newer than the snapshot, so the restore deletes it. The command lists the
    // tokens that will work instead, but without their secrets.
    let restored = cli(server, &format!("snapshot restore -token={secret} {path}")).await;
    assert!(restored.err.contains("Use the secret of one of these"), "{restored:?}");
    assert!(!restored.err.contains(ROOT), "{restored:?}");

    fails(server, &format!("kv put -token={secret} a b"), "ACL not found").await;
    succeeds(server, &format!("kv put -token={ROOT} a b")).await;
}

#[tokio::test]
async fn scheduled_snapshots_are_rotated_and_their_failure_is_reported() {
    let flag = r#"-hcl=snapshots { dir = "backups" interval = "300ms" retain = 2 }"#;
    let cluster = TestCluster::start_with(1, &[flag]).await;
    let server = &cluster.servers[0];
    let directory = file(server, "backups");

    wait_until(async || server.log().matches("saved snapshot").count() >= 4).await;
    wait_until(async || {
        let entries = fs::read_dir(&directory).unwrap();
        let paths: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
        if paths.len() != 2 {
            return false;
        }
        cli(server, &format!("snapshot verify {}", paths[1].display())).await.code == 0
    })
    .await;
    assert!(server.metric("herald_backup_last_success_timestamp_seconds").await > Some(0));
    // The 2 is the first digit of the year.
    wait_for_output(server, "status", "saved by s1 at 2").await;

    // Make saving fail by putting a file in the directory's place. Retry, because the server may
    // create the directory again between the two steps.
    wait_until(async || {
        drop(fs::remove_dir_all(&directory));
        fs::write(&directory, "").is_ok()
    })
    .await;
    let status = wait_for_output(server, "status", "; overdue; cannot save").await;
    // `status` exits with 2 if something is degraded, and `doctor` with 3 after a failed check.
    assert_eq!(status.code, 2);
    let doctor =
        wait_for_output(server, "doctor", "make sure that snapshots.dir is writable").await;
    assert_eq!(doctor.code, 3);
    assert!(server.metric("herald_backup_failures_total").await > Some(0));
}

/// Programs such as stolon take the index for `cas` from the header `X-Consul-Index`, not from the
/// key's `ModifyIndex`.
#[tokio::test]
async fn index_of_a_read_works_for_check_and_set_after_a_restore() {
    let cluster = TestCluster::start(1).await;
    let server = &cluster.servers[0];
    succeeds(server, "kv put same old").await;
    succeeds(server, "kv put undone old").await;
    let path = file(server, "a.snap");
    succeeds(server, &format!("snapshot save {path}")).await;
    succeeds(server, "kv put undone new").await;

    succeeds(server, &format!("snapshot restore {path}")).await;

    for key in ["same", "undone"] {
        let index = call(server, &format!("GET /v1/kv/{key}?consistent"), "").await.index();
        let written = call(server, &format!("PUT /v1/kv/{key}?cas={index}"), "next").await;
        assert_eq!(written.json(), true, "{key}");
    }
}

/// The answers are those that herald 0.2.0 gave when it saved the snapshot.
#[tokio::test]
async fn snapshot_of_release_0_2_0_restores_with_equal_answers() {
    let vectors = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/vectors/snapshots");
    let cluster = TestCluster::start(3).await;
    let recorded = fs::read(format!("{vectors}/0.2.0.json")).unwrap();
    let mut answers: serde_json::Map<String, Value> = serde_json::from_slice(&recorded).unwrap();

    succeeds(&cluster.servers[0], &format!("snapshot restore {vectors}/0.2.0.snap")).await;

    // The keys are new to this cluster, so they get the index of the restore.
    let restored_at = call(&cluster.servers[0], "GET /v1/kv/missing", "").await.index();
    for key in answers["/v1/kv/app/?recurse"].as_array_mut().unwrap() {
        key["ModifyIndex"] = restored_at.into();
    }
    for server in &cluster.servers {
        for (path, expected) in &answers {
            assert_eq!(&server.get(path).await.unwrap(), expected, "{path}");
        }
    }
    let healthy = [WEB, Ipv4Addr::new(10, 0, 0, 2)];
    cluster.wait_for_addresses("web", &healthy).await;
}
