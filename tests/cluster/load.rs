//! Servers that are killed under registration load, and a server that returns after a long absence.

use std::net::Ipv4Addr;
use std::time::Duration;

use futures_util::future::join_all;
use serde_json::json;

use herald_runtime::clock;

use crate::support::cluster::{Server, TestCluster, wait_until};
use crate::support::load::Load;

const WEB: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 1);
/// Default number of times that the leader is killed. `HERALD_LEADER_KILLS` overrides it.
const KILLS: usize = 5;

/// Returns the positions of the running servers in `cluster.servers`.
fn running(cluster: &TestCluster) -> Vec<usize> {
    let servers = cluster.servers.iter().enumerate();
    let running = servers.filter(|(_, server)| server.is_running());
    running.map(|(index, _)| index).collect()
}

/// Returns how long it takes until a running server accepts a registration of `service`. While
/// there is no leader, a server delays a write instead of failing it immediately.
async fn time_until_writable(cluster: &TestCluster, service: &str) -> Duration {
    let start = clock::monotonic();
    wait_until(async || {
        let server = cluster.running().next().expect("a server is running");
        server.register(service, WEB).await.is_ok()
    })
    .await;
    start.elapsed()
}

#[tokio::test]
async fn cluster_survives_repeated_leader_kills() {
    let kills = match std::env::var("HERALD_LEADER_KILLS") {
        Ok(text) => text.parse().unwrap(),
        Err(_) => KILLS,
    };
    let mut cluster = TestCluster::start(3).await;
    // `Load` registers the service `steady`, writes and reads in the background, and checks in
    // `finish` that nothing was lost. `wait_for_progress` waits until the servers at the given
    // positions in `cluster.servers` have acknowledged more writes.
    let load = Load::start(&cluster).await;

    let mut downtimes = Vec::new();
    for number in 0..kills {
        let leader = cluster.wait_for_leader().await;
        load.wait_for_progress(&[0, 1, 2]).await;
        cluster.servers[leader].kill();
        downtimes.push(time_until_writable(&cluster, &format!("killed{number}")).await);
        load.wait_for_progress(&running(&cluster)).await;
        cluster.servers[leader].start();
    }

    cluster.wait_for_leader().await;
    load.wait_for_progress(&[0, 1, 2]).await;
    cluster.wait_for_voters(&["s1", "s2", "s3"]).await;
    for number in 0..kills {
        cluster.wait_for_addresses(&format!("killed{number}"), &[WEB]).await;
    }
    load.finish(&cluster).await;

    downtimes.sort();
    let median = downtimes[downtimes.len() / 2];
    let max = downtimes[downtimes.len() - 1];
    eprintln!("{kills} leaders killed: writable again after {median:?} (median), {max:?} (max)");
}

#[tokio::test]
async fn five_servers_tolerate_two_failures_and_recover_from_a_full_outage() {
    let mut cluster = TestCluster::start(5).await;
    let load = Load::start(&cluster).await;

    let leader = cluster.wait_for_leader().await;
    cluster.servers[leader].kill();
    cluster.servers[(leader + 1) % 5].kill();
    cluster.wait_for_leader().await;
    load.wait_for_progress(&running(&cluster)).await;

    for server in cluster.servers.iter_mut().filter(|server| server.is_running()) {
        server.kill();
    }
    cluster.servers.iter_mut().for_each(Server::start);
    let leader = cluster.wait_for_leader().await;
    load.wait_for_progress(&running(&cluster)).await;

    // Kill three servers. The remaining two are not a majority.
    for offset in 0..3 {
        cluster.servers[(leader + offset) % 5].kill();
    }
    let survivors = running(&cluster);
    wait_until(async || {
        for index in &survivors {
            if !cluster.servers[*index].leader().await.is_empty() {
                return false;
            }
        }
        true
    })
    .await;

    // Without a majority, the survivors must acknowledge no further write.
    let acknowledged = || survivors.iter().map(|index| load.acknowledged_by(*index)).sum::<u64>();
    let initial_count = acknowledged();
    // Try the servers concurrently, because each one waits for `rpc_hold_timeout` before it fails a
    // write.
    join_all(cluster.running().map(async |server| {
        // Extended DNS error 3 is "Stale Answer".
        wait_until(async || server.extended_errors("steady").await == [3]).await;
        server.register("refused", WEB).await.unwrap_err();
    }))
    .await;
    assert_eq!(acknowledged(), initial_count);

    for server in cluster.servers.iter_mut().filter(|server| !server.is_running()) {
        server.start();
    }
    cluster.wait_for_leader().await;
    load.wait_for_progress(&running(&cluster)).await;
    load.finish(&cluster).await;
}

/// Returns the Raft index of a server's newest snapshot.
pub(super) fn newest_snapshot(server: &Server) -> Option<u64> {
    let directory = server.directory.0.join("data/raft/snapshots");
    let files = std::fs::read_dir(directory).ok()?;
    let names = files.filter_map(|file| file.ok()?.file_name().into_string().ok());
    // The name of a snapshot file ends in `-INDEX.snapshot`.
    let indexes = names.filter_map(|name| {
        let (_, index) = name.strip_suffix(".snapshot")?.split_once('-')?;
        index.parse().ok()
    });
    indexes.max()
}

#[tokio::test]
async fn server_behind_the_compacted_log_receives_a_snapshot() {
    let mut cluster = TestCluster::empty();
    for number in 1..=3 {
        let flags = [
            "-bootstrap-expect=3",
            "-hcl=raft_snapshot_threshold = 30",
            "-hcl=raft_trailing_logs = 10",
        ];
        cluster.add(number, &flags);
    }
    let leader = cluster.wait_for_leader().await;
    let load = Load::start(&cluster).await;
    cluster.servers[leader].register("gone", WEB).await.unwrap();
    cluster.wait_for_addresses("gone", &[WEB]).await;

    let lagging = (leader + 1) % 3;
    let (last_applied, _) = cluster.servers[lagging].digest().await.unwrap();
    cluster.servers[lagging].kill();
    let node = json!({"Node": "node-gone"});
    cluster.servers[leader].put("/v1/catalog/deregister", &node).await.unwrap();
    // Wait until the running servers have taken two more snapshots, at 30 entries each. By then
    // they have discarded the log entries that the killed server needs next.
    wait_until(async || {
        let mut running = cluster.running();
        running.all(|server| newest_snapshot(server).is_some_and(|index| index > last_applied + 60))
    })
    .await;

    cluster.servers[lagging].start();
    cluster.wait_for_leader().await;
    cluster.wait_for_addresses("gone", &[]).await;
    load.wait_for_progress(&[0, 1, 2]).await;
    let metric = r#"herald_raft_requests_received_total{kind="snapshot"}"#;
    let received = cluster.servers[lagging].metric(metric).await;
    assert!(received > Some(0), "{received:?}");
    load.finish(&cluster).await;
}
