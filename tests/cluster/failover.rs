//! Servers that are killed, frozen and restarted under load.

use std::net::Ipv4Addr;
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::Value;

use herald_http_client::{Method, RequestError};
use herald_runtime::clock;

use crate::support::cluster::{Server, TestCluster, wait_until};
use crate::support::load::Load;

const WEB: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 1);
/// How long a leader stays frozen (with SIGSTOP): longer than the other servers need to declare it
/// dead and elect a new leader.
const FREEZE_TIME: Duration = Duration::from_secs(10);

/// Registers a service, retrying while there is no leader.
async fn register(server: &Server, service: &str) {
    wait_until(async || server.register(service, WEB).await.is_ok()).await;
}

/// Returns the `X-Consul-Index` of `/v1/catalog/services` with the query string `query`, or `None`
/// if the read fails.
async fn index(server: &Server, query: &str) -> Option<u64> {
    let path = format!("/v1/catalog/services{query}");
    let (headers, _) =
        server.http().send_and_decode::<Value>(Method::GET, &path, String::new()).await.ok()?;
    headers["X-Consul-Index"].to_str().ok()?.parse().ok()
}

/// Like `index`, but retries until a read succeeds.
async fn first_index(server: &Server, query: &str) -> u64 {
    let mut first = None;
    wait_until(async || {
        first = index(server, query).await;
        first.is_some()
    })
    .await;
    first.expect("`wait_until` saw a successful read")
}

#[tokio::test]
async fn killed_leader_is_replaced_and_dns_never_fails() {
    let mut cluster = TestCluster::start(3).await;
    // `Load` writes and reads in the background, and checks in `finish` that nothing was lost.
    // `wait_for_progress` waits until the servers at the given positions in `cluster.servers` have
    // acknowledged more writes.
    let load = Load::start(&cluster).await;
    let leader = cluster.wait_for_leader().await;
    register(&cluster.servers[leader], "web").await;
    cluster.wait_for_addresses("web", &[WEB]).await;
    load.wait_for_progress(&[0, 1, 2]).await;

    cluster.servers[leader].kill();
    // `querying` never completes. It checks every answer until `failover` has finished.
    let querying = async {
        loop {
            for server in cluster.running() {
                assert_eq!(server.addresses("web").await, ["10.0.0.1"], "{}", server.name);
            }
        }
    };
    let failover = async {
        let new_leader = cluster.wait_for_leader().await;
        assert_ne!(new_leader, leader);
        for server in cluster.running() {
            register(server, &format!("after-{}", server.name)).await;
        }
    };
    tokio::select! {
        () = failover => {}
        () = querying => {}
    }

    let names: Vec<_> = cluster.running().map(|server| server.name.clone()).collect();
    cluster.servers[leader].start();
    for name in names {
        cluster.wait_for_addresses(&format!("after-{name}"), &[WEB]).await;
    }
    cluster.wait_for_voters(&["s1", "s2", "s3"]).await;
    load.wait_for_progress(&[0, 1, 2]).await;
    load.finish(&cluster).await;
}

#[tokio::test]
async fn cluster_recovers_everything_after_all_servers_are_killed() {
    let mut cluster = TestCluster::start(3).await;
    let load = Load::start(&cluster).await;
    for number in 0..20 {
        register(&cluster.servers[number % 3], &format!("web{number}")).await;
    }
    load.wait_for_progress(&[0, 1, 2]).await;

    let voters = cluster.servers[0].voters().await;
    let mut old_indexes = Vec::new();
    for server in &cluster.servers {
        old_indexes.push(index(server, "?stale").await.expect("the server is running"));
    }
    let default_read_index = first_index(&cluster.servers[0], "").await;

    cluster.servers.iter_mut().for_each(Server::kill);
    cluster.servers.iter_mut().for_each(Server::start);

    // The index that clients see must not go backwards across the restart, in a stale read here and
    // in a default read below.
    for (server, old_index) in cluster.servers.iter().zip(old_indexes) {
        let current = first_index(server, "?stale").await;
        assert!(current >= old_index, "{}: {current} after {old_index}", server.name);
    }

    cluster.wait_for_leader().await;
    for number in 0..20 {
        cluster.wait_for_addresses(&format!("web{number}"), &[WEB]).await;
    }
    for server in &cluster.servers {
        let current = first_index(server, "").await;
        assert!(
            current >= default_read_index,
            "{}: {current} after {default_read_index}",
            server.name
        );
        assert_eq!(server.voters().await, voters);
    }
    load.wait_for_progress(&[0, 1, 2]).await;
    load.finish(&cluster).await;
}

#[tokio::test]
async fn server_without_quorum_answers_from_its_persisted_state() {
    let mut cluster = TestCluster::start(3).await;
    let load = Load::start(&cluster).await;
    load.wait_for_progress(&[0, 1, 2]).await;
    // A server persists a write before acknowledging it, so the write survives even if the server
    // is killed immediately.
    register(&cluster.servers[0], "web").await;
    let index_before = first_index(&cluster.servers[0], "?stale").await;

    cluster.servers.iter_mut().for_each(Server::kill);
    let restarted = &mut cluster.servers[0];
    restarted.start();
    wait_until(async || restarted.try_addresses("web").await == Some(vec![WEB.to_string()])).await;
    assert!(first_index(restarted, "?stale").await >= index_before);
    // The DNS answer carries the extended error 3, "Stale Answer" (RFC 8914 §4.4).
    assert_eq!(restarted.extended_errors("web").await, [3]);

    // Without a quorum, the restarted server (number 0) must acknowledge no write: neither the one
    // below, nor any that the load sends meanwhile.
    let acknowledged = load.acknowledged_by(0);
    let started = clock::now();
    let rejected = restarted.register("more", WEB).await;
    let Err(RequestError::Status { status, text }) = rejected else {
        panic!("{rejected:?}");
    };
    assert_eq!((status.as_u16(), text.as_str()), (500, "No cluster leader"));
    // The server waited for a leader before it failed the write.
    assert!(started.elapsed() >= Duration::from_secs(1));
    assert_eq!(load.acknowledged_by(0), acknowledged);

    let stale = restarted.get("/v1/catalog/service/web?stale").await.unwrap();
    assert_eq!(stale[0]["Address"], "10.0.0.1");
    assert_eq!(restarted.addresses("web").await, ["10.0.0.1"]);

    for server in cluster.servers.iter_mut().filter(|server| !server.is_running()) {
        server.start();
    }
    cluster.wait_for_leader().await;
    load.wait_for_progress(&[0, 1, 2]).await;
    load.finish(&cluster).await;
}

#[tokio::test]
async fn rolling_restart_loses_nothing() {
    let mut cluster = TestCluster::start(3).await;
    let load = Load::start(&cluster).await;

    for position in 0..3 {
        register(&cluster.servers[position], &format!("before{position}")).await;
        cluster.servers[position].terminate().await;
        register(&cluster.servers[(position + 1) % 3], &format!("during{position}")).await;
        cluster.servers[position].start();
        cluster.wait_for_leader().await;
        load.wait_for_progress(&[0, 1, 2]).await;
    }

    for position in 0..3 {
        cluster.wait_for_addresses(&format!("before{position}"), &[WEB]).await;
        cluster.wait_for_addresses(&format!("during{position}"), &[WEB]).await;
    }
    cluster.wait_for_voters(&["s1", "s2", "s3"]).await;
    load.finish(&cluster).await;
}

#[tokio::test]
async fn frozen_leader_becomes_a_follower_when_it_resumes() {
    let cluster = TestCluster::start(3).await;
    let load = Load::start(&cluster).await;
    let leader = cluster.wait_for_leader().await;
    load.wait_for_progress(&[0, 1, 2]).await;

    let frozen = &cluster.servers[leader];
    let frozen_at = clock::monotonic();
    frozen.signal(Signal::SIGSTOP);
    let others: Vec<_> = (0..3).filter(|position| *position != leader).collect();
    let old_leader_address = format!("{}:8300", frozen.ip);
    wait_until(async || {
        let observed = cluster.servers[others[0]].leader().await;
        !observed.is_empty() && observed != old_leader_address
    })
    .await;
    register(&cluster.servers[others[0]], "web").await;
    while frozen_at.elapsed() < FREEZE_TIME {
        load.wait_for_progress(&others).await;
    }

    let committed_index = first_index(&cluster.servers[others[0]], "").await;
    let waking = async {
        // Let some writes pass, so that the read has been sent before the server resumes.
        load.wait_for_progress(&others).await;
        frozen.signal(Signal::SIGCONT);
    };
    // Send a read while the old leader is still frozen, so that the read is the first thing it sees
    // when it resumes. It must not act as the leader and answer from its outdated state.
    let (first_read, ()) = tokio::join!(index(frozen, ""), waking);
    // `None` means that the read failed, which is allowed.
    assert!(
        first_read.is_none_or(|read_index| read_index >= committed_index),
        "{first_read:?} after {committed_index}"
    );

    cluster.wait_for_leader().await;
    cluster.wait_for_addresses("web", &[WEB]).await;
    register(frozen, "awake").await;
    cluster.wait_for_addresses("awake", &[WEB]).await;
    cluster.wait_for_voters(&["s1", "s2", "s3"]).await;
    load.wait_for_progress(&[0, 1, 2]).await;
    load.finish(&cluster).await;
}
