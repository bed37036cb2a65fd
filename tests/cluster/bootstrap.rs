//! Bootstrapping a cluster.

use std::net::Ipv4Addr;

use serde_json::json;

use herald_testkit::Directory;

use crate::support::cluster::{SLOW_SUSPICION, Server, TestCluster, wait_until};
use crate::support::load::Load;
use crate::support::loopback;

const WEB: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 1);

#[tokio::test]
async fn three_servers_elect_a_leader_and_all_serve_reads_and_writes() {
    let cluster = TestCluster::start(3).await;
    cluster.wait_for_voters(&["s1", "s2", "s3"]).await;

    for (service, server) in ["one", "two", "three"].iter().zip(&cluster.servers) {
        server.register(service, WEB).await.unwrap();
        // The server that acknowledged the registration resolves the service immediately.
        assert_eq!(server.addresses(service).await, ["10.0.0.1"], "{service}");
        cluster.wait_for_addresses(service, &[WEB]).await;
    }

    for server in &cluster.servers {
        let registration = json!({"Name": format!("own-{}", server.name), "Port": 80});
        server.put("/v1/agent/service/register", &registration).await.unwrap();
    }

    for server in &cluster.servers {
        let service = format!("own-{}", server.name);
        cluster.wait_for_addresses(&service, &[server.ip]).await;
    }

    for server in &cluster.servers {
        // No DNS answer carries an extended DNS error (RFC 8914), such as "Stale Answer".
        assert_eq!(server.extended_errors("one").await, [] as [u16; 0]);
    }
    cluster.wait_for_same_catalog().await;
}

#[tokio::test]
async fn bootstrap_logs_no_sync_or_raft_warning_even_if_the_other_servers_start_late() {
    let mut cluster = TestCluster::empty();
    // `SLOW_SUSPICION` is a flag that keeps gossip from declaring any member dead.
    let flags = ["-bootstrap-expect=3", SLOW_SUSPICION];
    let first = cluster.add(1, &flags);
    // Let the first server run alone until it has failed, for lack of a leader, to sync its local
    // state to the catalog.
    wait_until(async || first.metric("herald_local_sync_failures_total").await > Some(0)).await;
    cluster.add(2, &flags);
    cluster.add(3, &flags);
    cluster.wait_for_leader().await;

    for server in &cluster.servers {
        // Check only for these two warnings, because a busy machine may cause others.
        let log = server.log();
        let warnings = ["syncing to the catalog failed", "rejected a Raft connection"];
        assert!(!warnings.iter().any(|text| log.contains(text)), "{log}");
    }
}

/// Starts the agent `guide{number}` with double-dash flags, as setup guides write them.
fn spawn_as_in_guides(number: u8, flags: &[&str]) -> Server {
    let name = format!("guide{number}");
    let ip = loopback(number);
    let directory = Directory::new();

    let mut arguments = vec!["agent".to_owned()];
    arguments.extend(flags.iter().copied().map(str::to_owned));
    arguments.extend([
        format!("--node={name}"),
        format!("--bind={ip}"),
        format!("--client={ip}"),
        format!("--data-dir={}", directory.0.join("data").display()),
    ]);
    Server::spawn(&name, ip, directory, &arguments)
}

#[tokio::test]
async fn command_lines_from_common_setup_guides_start_three_servers_and_a_client_agent() {
    let mut cluster = TestCluster::empty();
    cluster.servers.push(spawn_as_in_guides(1, &["--server=true", "--bootstrap-expect=3"]));
    let first = &cluster.servers[0];
    wait_until(async || first.get("/v1/agent/self").await.is_ok()).await;

    let first_ip = first.ip.to_string();
    for number in [2, 3] {
        cluster.servers.push(spawn_as_in_guides(number, &["--server=true", "--join", &first_ip]));
    }
    cluster.wait_for_leader().await;
    cluster.wait_for_voters(&["guide1", "guide2", "guide3"]).await;

    let client = spawn_as_in_guides(4, &["--server=false", "--join", &first_ip]);
    wait_until(async || client.get("/v1/agent/self").await.is_ok()).await;
    let web = json!({"Name": "web", "Port": 80});
    client.put("/v1/agent/service/register", &web).await.unwrap();
    cluster.wait_for_addresses("web", &[client.ip]).await;
}

#[tokio::test]
async fn mismatched_bootstrap_expect_is_logged_and_prevents_bootstrap() {
    let mut cluster = TestCluster::empty();
    cluster.add(1, &["-bootstrap-expect=2"]);
    cluster.add(2, &["-bootstrap-expect=3"]);
    let [first, second] = &*cluster.servers else {
        panic!("the cluster has two servers");
    };

    wait_until(async || first.log().contains("s2 has bootstrap_expect 3")).await;
    wait_until(async || second.log().contains("s1 has bootstrap_expect 2")).await;
    for server in &cluster.servers {
        assert_eq!(server.leader().await, "");
        assert_eq!(server.voters().await, []);
        // The server has never loaded a catalog, so its DNS answer carries the extended error 14,
        // "Not Ready" (RFC 8914 §4.15).
        assert_eq!(server.extended_errors("web").await, [14]);
    }
}

#[tokio::test]
async fn fourth_server_stays_a_learner_until_a_fifth_joins() {
    // `Load` writes and reads in the background, and checks in `finish` that nothing was lost.
    // `wait_for_progress` waits until the servers at the given positions in `cluster.servers` have
    // acknowledged more writes.
    let mut cluster = TestCluster::start(3).await;
    let load = Load::start(&cluster).await;
    let leader = cluster.wait_for_leader().await;
    cluster.servers[leader].register("web", WEB).await.unwrap();

    cluster.add(4, &[]);
    // The new server is a learner (a non-voting Raft member), because a fourth voter would make the
    // number of voters even. It answers queries all the same.
    cluster.wait_for_addresses("web", &[WEB]).await;
    cluster.wait_for_voters(&["s1", "s2", "s3"]).await;

    cluster.add(5, &[]);
    let all = ["s1", "s2", "s3", "s4", "s5"];
    cluster.wait_for_voters(&all).await;
    load.wait_for_progress(&[0, 1, 2]).await;

    let former_learner = &cluster.servers[3];
    former_learner.register("late", WEB).await.unwrap();
    cluster.wait_for_addresses("late", &[WEB]).await;
    load.finish(&cluster).await;
}

#[tokio::test]
async fn server_with_a_raft_log_does_not_bootstrap_again() {
    let mut cluster = TestCluster::empty();
    cluster.add(1, &["-bootstrap-expect=1"]);
    cluster.wait_for_leader().await;
    let load = Load::start(&cluster).await;
    load.wait_for_progress(&[0]).await;
    let server = &mut cluster.servers[0];
    server.register("web", WEB).await.unwrap();

    server.kill();
    server.start();
    cluster.wait_for_leader().await;

    cluster.wait_for_addresses("web", &[WEB]).await;
    load.wait_for_progress(&[0]).await;
    load.finish(&cluster).await;
    let log = cluster.servers[0].log();
    assert!(log.contains("already in a cluster"), "{log}");
}
