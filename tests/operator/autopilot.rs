//! Autopilot's settings and health, and the commands that move or remove servers.

use herald_testkit::Signal;
use serde_json::json;

use super::*;
use crate::support::cluster::TestCluster;
use crate::support::load::Load;

const CONFIGURATION: &str = "/v1/operator/autopilot/configuration";

#[tokio::test]
async fn settings_read_back_as_written() {
    let cluster = TestCluster::start(1).await;
    let server = &cluster.servers[0];
    wait_until(async || server.get(CONFIGURATION).await.is_ok()).await;
    let written = json!({
        "CleanupDeadServers": false, "LastContactThreshold": "0s", "MaxTrailingLogs": 0,
        "MinQuorum": 4, "ServerStabilizationTime": "0s", "RedundancyZoneTag": "zone",
        "DisableUpgradeMigration": true, "UpgradeVersionTag": "build",
    });
    let put = format!("PUT {CONFIGURATION}");
    assert_eq!(call(server, &put, &written.to_string()).await.text(), "true");

    let read = call(server, &format!("GET {CONFIGURATION}"), "").await.json();
    for (name, value) in written.as_object().unwrap() {
        assert_eq!(&read[name], value, "{name}");
    }
    // The settings that were read can be written again.
    assert_eq!(call(server, &put, &read.to_string()).await.text(), "true");
    wait_until(async || server.log().contains("UpgradeVersionTag have no effect")).await;
}

#[tokio::test]
async fn settings_that_are_left_out_keep_their_values() {
    let cluster = TestCluster::start(1).await;
    let client = cluster.client("c1", 9);
    wait_until(async || client.get(CONFIGURATION).await.is_ok()).await;
    let put = async |query: &str, body: &str| {
        call(&client, &format!("PUT {CONFIGURATION}{query}"), body).await
    };

    let partial = r#"{"MaxTrailingLogs": 7, "LastContactThreshold": null}"#;
    assert_eq!(put("", partial).await.text(), "true");
    // The settings do not have the index 0, so this write changes nothing.
    assert_eq!(put("?cas=0", r#"{"MaxTrailingLogs": 8}"#).await.text(), "false");

    for (body, reason) in [
        ("", "EOF"),
        (r#"{"Bogus": 1}"#, "Bogus"),
        (r#"{"LastContactThreshold": "abc"}"#, "abc"),
        (r#"{"ServerStabilizationTime": "-1s"}"#, "below zero"),
        (r#"{"MinQuorum": -1}"#, "MinQuorum"),
    ] {
        let reply = put("", body).await;
        assert!(reply.status == 400 && reply.text().contains(reason), "{body}: {}", reply.text());
    }

    let updated =
        succeeds(&client, "operator autopilot set-config -cleanup-dead-servers false").await;
    assert_eq!(updated, "Configuration updated!\n");
    assert_eq!(
        succeeds(&client, "operator autopilot get-config").await,
        "CleanupDeadServers = false\nLastContactThreshold = 200ms\nMaxTrailingLogs = 7\nMinQuorum = 0\n\
         ServerStabilizationTime = 1s\nRedundancyZoneTag = \"\"\nDisableUpgradeMigration = false\nUpgradeVersionTag = \"\"\n"
    );

    wait_for_output(&client, "operator usage instances", "dc1         2      1         1").await;
    wait_for_output(&client, "operator upgrade status", "not possible, the data needs herald")
        .await;
}

#[tokio::test]
async fn dead_server_makes_it_unsafe_to_stop_another_until_it_is_back() {
    let mut cluster = TestCluster::start(3).await;
    succeeds(&cluster.servers[0], "status -wait").await;

    cluster.servers[2].kill();
    // `leave` must refuse even now, before gossip has noticed the failure.
    fails(&cluster.servers[0], "leave", "which is no quorum").await;
    cluster.wait_for_leader().await;
    let first = &cluster.servers[0];
    wait_for_output(first, "status", "2 of 3 servers, none may fail; s3: it has failed").await;
    // This endpoint responds with 429 while a server is unhealthy.
    wait_until(async || call(first, "GET /v1/operator/autopilot/health", "").await.status == 429)
        .await;
    wait_for_output(first, "operator autopilot state", "Failure Tolerance:  0").await;
    // `list-peers` takes each server's health from the leader, but the status `failed` from the
    // gossip of the queried agent. So wait for both.
    wait_until(async || {
        let peers = cli(first, "operator raft list-peers").await.out;
        let is_failed = |line: &str| line.starts_with("s3") && line.contains(" failed ");
        peers.contains("Trails Leader By") && peers.lines().any(is_failed)
    })
    .await;
    fails(first, "status -wait -timeout=0s", "It is not safe to stop a server").await;
    fails(first, "leave", "which is no quorum; bring back or remove s3 first").await;

    // Without a quorum, a write fails with advice, but a stale snapshot can still be saved.
    cluster.servers[1].kill();
    let first = &cluster.servers[0];
    wait_until(async || {
        cli(first, "kv put a b").await.err.contains("not alive: s2, s3.\nStart the missing servers")
    })
    .await;
    succeeds(first, &format!("snapshot save -stale {}", file(first, "a.snap"))).await;

    // The server that died first has kept its vote, so its return alone restores the quorum.
    cluster.servers[2].start();
    cluster.wait_for_leader().await;
    cluster.servers[1].start();
    succeeds(&cluster.servers[1], "status -wait").await;
}

#[tokio::test]
async fn leadership_moves_without_a_failed_write() {
    let cluster = TestCluster::start(3).await;
    let load = Load::start_for_restarts(&cluster).await;
    for next in [0, 1, 2] {
        let line = format!("operator raft transfer-leader -id={}", node_id(&cluster.servers[next]));
        wait_for_output(&cluster.servers[0], &line, &format!("the leader is s{}", next + 1)).await;
        load.wait_for_progress(&[0, 1, 2]).await;
    }
    load.finish(&cluster).await;
}

/// A leader that learns of no successor cannot respond to the writes that it has in flight.
#[tokio::test]
async fn stopping_leader_follows_its_successor_before_it_exits() {
    let mut cluster = TestCluster::with_slow_suspicion().await;
    let leader = cluster.wait_for_leader().await;

    // SIGUSR2 stops an agent for a restart.
    cluster.servers[leader].signal(Signal::SIGUSR2);
    cluster.servers[leader].wait_for_exit().await;

    let log = cluster.servers[leader].log();
    let (_, while_stopping) = log.split_once("Caught signal").unwrap();
    assert!(while_stopping.contains("is the leader, term"), "{log}");
}

#[tokio::test]
async fn live_server_is_removed_only_by_force_and_then_returns() {
    let cluster = TestCluster::start(3).await;
    succeeds(&cluster.servers[0], "status -wait").await;
    let leader = cluster.wait_for_leader().await;
    // One follower gets the requests to remove the other.
    let follower = &cluster.servers[(leader + 1) % 3];
    let target = &cluster.servers[(leader + 2) % 3];

    for (query, status, text) in [
        ("", 400, "Must specify either ?id"),
        ("id=a&address=b", 400, "Must specify only one of ?id or ?address"),
        ("address=x", 500, r#"address "x" was not found in the Raft configuration"#),
        ("id=x", 500, r#"id "x" was not found in the Raft configuration"#),
    ] {
        let reply = call(follower, &format!("DELETE /v1/operator/raft/peer?{query}"), "").await;
        assert!(reply.status == status && reply.text().contains(text), "{query}: {}", reply.text());
    }

    let notice = cli(follower, &format!("force-leave {}", target.name)).await;
    assert_eq!(notice.code, 0, "{notice:?}");
    assert!(notice.err.contains("is alive, so nothing was changed"), "{notice:?}");
    fails(follower, &format!("force-leave -prune {}", target.name), "is alive").await;
    let prune = format!("PUT /v1/agent/force-leave/{}?prune", target.name);
    let reply = call(follower, &prune, "").await;
    assert_eq!(reply.status, 200);
    assert!(reply.text().contains("is alive"));

    let line = format!("operator raft remove-peer -id={}", target.name);
    fails(follower, &line, "run `herald leave` there, or pass -force").await;
    let removed = succeeds(follower, &format!("{line} -force")).await;
    assert!(removed.starts_with("Removed peer with id "));
    cluster.wait_for_voters(&["s1", "s2", "s3"]).await;
}

#[tokio::test]
async fn health_names_the_threshold_that_a_server_misses() {
    let cluster = TestCluster::with_slow_suspicion().await;
    let leader_position = cluster.wait_for_leader().await;
    let leader = &cluster.servers[leader_position];
    let follower = &cluster.servers[(leader_position + 1) % 3];

    follower.signal(Signal::SIGSTOP);
    wait_for_output(leader, "operator autopilot state", "it has not responded").await;

    follower.signal(Signal::SIGCONT);
    let path = "/v1/operator/autopilot/health";
    wait_until(async || leader.get(path).await.is_ok_and(|health| health["FailureTolerance"] == 1))
        .await;
}

#[tokio::test]
async fn renamed_server_keeps_its_vote() {
    let mut cluster = TestCluster::start(3).await;

    cluster.servers[2].kill();
    cluster.servers[2].add_flag("-node=s9");
    cluster.servers[2].start();

    cluster.wait_for_voters(&["s1", "s2", "s9"]).await;
    register_at(&cluster.servers[2], &json!({"Name": "web"})).await;
    succeeds(&cluster.servers[2], "status -wait").await;
}

#[tokio::test]
async fn peers_file_recovers_two_of_five_servers_from_the_newer_log() {
    let mut cluster = TestCluster::start(5).await;
    // `s1` misses the next write, so `s2` has the newer log of the two servers that are recovered.
    cluster.servers[0].kill();
    wait_until(async || cluster.servers[1].register("web", WEB).await.is_ok()).await;
    cluster.wait_for_addresses("web", &[WEB]).await;

    for server in &mut cluster.servers[1..] {
        server.kill();
    }
    // Recover `s1` and `s2`. `s3` is left out and restarted at the end, and the others stay down.
    let mut forgotten = cluster.servers.swap_remove(2);
    cluster.servers.truncate(2);
    let entry = |server: &Server| {
        let address = format!("{}:8300", server.ip);
        json!({"id": node_id(server), "address": address, "non_voter": false})
    };
    let peers: Value = cluster.servers.iter().map(entry).collect();

    // A file without voters stops the server, and is left in place.
    let first = &mut cluster.servers[0];
    let path = file(first, "data/raft/peers.json");
    std::fs::write(&path, "[]").unwrap();
    first.start();
    first.wait_for_exit().await;
    assert!(first.log().contains("Need at least one voter"));
    assert!(std::fs::exists(&path).unwrap());

    // A server that waits for the other server in `peers.json` logs that, and can be stopped.
    std::fs::write(&path, peers.to_string()).unwrap();
    first.start();
    wait_until(async || first.log().contains("to start with the same peers.json")).await;
    first.terminate().await;

    for server in &mut cluster.servers {
        std::fs::write(file(server, "data/raft/peers.json"), peers.to_string()).unwrap();
        server.start();
    }
    wait_until(async || cluster.servers[0].register("more", WEB).await.is_ok()).await;
    cluster.wait_for_addresses("web", &[WEB]).await;
    cluster.wait_for_addresses("more", &[WEB]).await;
    assert!(!std::fs::exists(path).unwrap());
    fails(&cluster.servers[1], "leave", "this is the only voter").await;

    forgotten.start();
    wait_for_output(&cluster.servers[1], "status", "s3: not in the Raft configuration").await;
}

#[tokio::test]
async fn force_leave_works_at_agents_that_started_after_the_failure() {
    let cluster = TestCluster::start(1).await;
    let server = &cluster.servers[0];
    let mut failed = cluster.client("failed", 7);
    let health = async || call(server, "GET /v1/health/node/failed", "").await.text();
    wait_until(async || health().await.contains("passing")).await;
    failed.kill();
    wait_until(async || health().await.contains("critical")).await;

    let late = cluster.client("late", 8);
    wait_until(async || late.get("/v1/catalog/nodes").await.is_ok()).await;
    // `later` joins through `late` instead of the server. Both started after the failure.
    let join = format!("-retry-join={}", late.ip);
    let later = TestCluster::empty().client_with("later", 9, &[&join]);
    wait_until(async || later.get("/v1/catalog/nodes").await.is_ok()).await;

    succeeds(&later, "force-leave failed").await;

    wait_until(async || health().await == "[]").await;
    fails(&later, "force-leave never", "No node found with name 'never'").await;
}
