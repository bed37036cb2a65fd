//! A server's data directory: its size, its format, and the reserve of free disk space that new
//! data may not use.

use std::fs;

use serde_json::json;

use super::*;
use crate::support::cluster::TestCluster;

/// Returns the total size of the server's Raft files. A file that the server deletes meanwhile is
/// skipped.
fn raft_bytes(server: &Server) -> u64 {
    let mut total = 0;
    for folder in ["data/raft", "data/raft/segments"] {
        let Ok(entries) = fs::read_dir(file(server, folder)) else {
            continue;
        };
        for entry in entries.flatten() {
            if let Ok(metadata) = entry.metadata() {
                total += metadata.len();
            }
        }
    }
    total
}

#[tokio::test]
async fn large_log_shrinks_once_the_server_is_idle() {
    let cluster = TestCluster::start(1).await;
    let server = &cluster.servers[0];
    for _ in 0..50 {
        server.put("/v1/kv/a", &json!("x".repeat(400_000))).await.unwrap();
    }
    let full_bytes = raft_bytes(server);
    assert!(full_bytes > 16_000_000, "{full_bytes}");

    // Keep writing a little during the wait, because no real cluster is completely idle: agents
    // report their coordinates and the output of checks.
    let mut polls = 0;
    wait_until(async || {
        polls += 1;
        if polls % 10 == 0 {
            server.put("/v1/kv/b", &json!(polls)).await.unwrap();
        }
        raft_bytes(server) < 3_000_000
    })
    .await;
    succeeds(server, "kv put a b").await;
}

#[tokio::test]
async fn below_the_reserve_only_new_data_is_refused() {
    let mut cluster = TestCluster::start(1).await;
    let server = &mut cluster.servers[0];
    register_at(server, &json!({"Name": "web", "Check": {"TTL": "1h", "Status": "passing"}})).await;
    succeeds(server, "kv put a b").await;

    server.terminate().await;
    // No disk has this much free space, so the server is always below its reserve.
    server.add_flag("-hcl=limits { disk_reserve_bytes = 1000000000000000000 }");
    server.start();

    wait_for_output(server, "status", "s1: new data is rejected").await;
    // The exit code 2 means that something is degraded.
    wait_until(async || cli(server, "status").await.code == 2).await;
    wait_for_output(server, "doctor", "only the reserve is left on s1").await;
    fails(server, "kv put c d", "limits.disk_reserve_bytes").await;
    let path = file(server, "a.snap");
    succeeds(server, &format!("snapshot save {path}")).await;
    fails(server, &format!("snapshot restore {path}"), "limits.disk_reserve_bytes").await;

    // Deletions and changes of health are still accepted.
    succeeds(server, "kv delete a").await;
    server.put("/v1/agent/check/fail/service:web", &Value::Null).await.unwrap();
    cluster.wait_for_addresses("web", &[]).await;
}

#[tokio::test]
async fn data_of_a_later_release_is_refused_with_the_version_it_needs() {
    let mut cluster = TestCluster::start(1).await;
    let server = &mut cluster.servers[0];
    let path = file(server, "data/raft/format");
    wait_until(async || {
        fs::read_to_string(&path).is_ok_and(|format| format.contains(env!("CARGO_PKG_VERSION")))
    })
    .await;

    server.kill();
    // The file holds the number of the format, and the release that is needed to read it.
    fs::write(path, "60000 9.1.0\n").unwrap();
    server.start();
    server.wait_for_exit().await;

    assert!(server.log().contains("has format 60000 and needs herald 9.1.0 or later"));
}
