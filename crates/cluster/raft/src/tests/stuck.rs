//! Tests of a server whose `Writer` or Raft thread makes no progress.

use herald_runtime::clock;

use super::compaction::large_command;
use super::*;

/// With this interval, a server counts as stuck after two seconds (ten checks).
const MONITOR_INTERVAL: Duration = Duration::from_millis(200);

/// Starts a cluster whose servers check for problems every [`MONITOR_INTERVAL`].
async fn start_monitored(count: u128) -> Cluster {
    let monitored = |number| Config { monitor_interval: MONITOR_INTERVAL, ..config(number, None) };
    let mut cluster = Cluster::from_configs((1..=count).map(monitored).collect()).await;
    cluster.leader().await.write().await;
    cluster
}

/// Waits until `server` reports that `thread` is stuck, and checks that its status says so.
async fn wait_until_reported(server: &TestServer, thread: &'static str) {
    eventually("the server reports that it is stuck", async || {
        server.raft.problems().contains(&Problem::Stuck(thread))
    })
    .await;
    let status = server.status();
    assert!(server.raft.is_stuck());
    assert!(status.leader_lost);
    assert!(!status.is_leader());
    assert!(status.last_contact(clock::now()) >= Some(10 * MONITOR_INTERVAL));
}

#[tokio::test]
async fn stuck_raft_thread_fails_requests_until_it_recovers() {
    let cluster = start_monitored(1).await;
    let server = &cluster.servers[0];
    let (blocker, block) = Blocker::new();
    // Block the Raft thread.
    server.raft.node.runtime.spawn(async { block() });

    // This write is queued for the thread before anybody knows that it is stuck.
    assert_eq!(server.propose().await, Err(ProposeError::NoLeader));
    wait_until_reported(server, "the Raft thread").await;
    let read = server.raft.wait_until_fresh(Consistency::Default).await;
    assert_eq!(read, Err(FreshnessError::NoLeader));
    let applied = server.raft.wait_until_fresh(Consistency::Stale).await.unwrap();

    drop(blocker);
    eventually("the server recovers", async || {
        server.raft.problems().is_empty() && server.status().is_leader()
    })
    .await;
    assert_eq!(server.write().await, applied.next(), "the failed write is not applied");
    cluster.stop().await;
}

#[tokio::test]
async fn answers_are_stale_before_a_silent_raft_thread_counts_as_stuck() {
    // Answers are stale after five checks, and the thread counts as stuck after ten. The longer
    // interval leaves three seconds between the two.
    let config = Config { monitor_interval: 3 * MONITOR_INTERVAL, ..config(1, None) };
    let mut cluster = Cluster::from_configs(vec![config]).await;
    let server = cluster.leader().await;
    let (blocker, block) = Blocker::new();

    // Block the Raft thread.
    server.raft.node.runtime.spawn(async { block() });

    eventually("the answers are stale", async || server.status().leader_lost).await;
    assert!(!server.raft.is_stuck());
    drop(blocker);
    eventually("the server recovers", async || server.status().is_leader()).await;
    cluster.stop().await;
}

#[tokio::test]
async fn leader_with_a_stuck_writer_hands_over() {
    let mut cluster = start_monitored(3).await;
    let [leader, follower, _] = cluster.roles().await;
    let server = cluster.server(leader);
    let blocker = server.block_writer().await;

    let context = RequestContext::default();
    let written = server.raft.propose(&context, large_command(1 << 20)).await;

    assert!(matches!(written, Err(ProposeError::Deadline { .. })), "{written:?}");
    wait_until_reported(server, "the thread that applies writes").await;
    cluster.successor_of(leader).await;
    cluster.server(follower).write().await;
    drop(blocker);
    eventually("the server recovers", async || !server.raft.is_stuck()).await;
    cluster.converge().await;
    cluster.stop().await;
}

#[tokio::test]
async fn server_without_a_quorum_is_not_stuck() {
    let mut cluster = start_monitored(3).await;
    let [leader, ..] = cluster.roles().await;
    cluster.network.isolate(leader);
    let server = cluster.server(leader);

    // The write waits for a leader for longer than the ten checks after which a server without
    // progress would count as stuck.
    let start = clock::now();
    server.propose().await.unwrap_err();

    assert!(start.elapsed() > 15 * MONITOR_INTERVAL);
    assert!(!server.raft.is_stuck());
    cluster.stop().await;
}
