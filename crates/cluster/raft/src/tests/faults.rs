//! Tests of network partitions. `network.cut(from, to)` drops messages in one direction only.
//! `server.write()` commits a command and returns its Raft index.

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;

use super::*;
use crate::types::Proposal;

/// Long enough for several elections to take place.
const SEVERAL_ELECTIONS: Duration = Duration::from_secs(4);

/// A small snapshot takes three requests: its beginning, one chunk and its end.
#[track_caller]
fn assert_one_snapshot_received(server: &TestServer) {
    let metrics = server.metrics.to_prometheus();
    assert!(metrics.contains("raft_requests_received_total{kind=\"snapshot\"} 3\n"), "{metrics}");
}

#[tokio::test]
async fn isolated_leader_rejects_fresh_reads_and_writes() {
    let mut cluster = Cluster::start(3).await;
    let old_leader = cluster.leader().await.id();
    let before = cluster.leader().await.write().await;

    cluster.network.isolate(old_leader);
    let isolated = cluster.server(old_leader);
    let others: Vec<_> =
        cluster.servers.iter().filter(|server| server.id() != old_leader).collect();
    eventually("the isolated leader steps down", async || !isolated.status().is_leader()).await;
    eventually("another server becomes the leader", async || {
        others.iter().any(|server| server.status().is_leader())
    })
    .await;
    let index = others[0].write().await;
    assert!(index > before);

    // A read with the default consistency relies on the leader's lease.
    let (leased, confirmed, written) = tokio::join!(
        isolated.raft.wait_until_fresh(Consistency::Default),
        isolated.raft.wait_until_fresh(Consistency::Consistent),
        isolated.propose(),
    );
    assert_eq!(leased, Err(FreshnessError::NoLeader));
    assert_eq!(confirmed, Err(FreshnessError::NoLeader));
    assert_eq!(written, Err(ProposeError::NoLeader));

    // The isolated server still serves stale reads.
    let stale = isolated.raft.wait_until_fresh(Consistency::Stale).await.unwrap();
    // It has the write from before the partition, but not the new leader's write.
    assert!((before..index).contains(&stale));
    assert_eq!(isolated.status().leader, None);

    cluster.network.heal();
    cluster.converge().await;
    assert!(isolated.write().await > index);
    cluster.stop().await;
}

#[tokio::test]
async fn write_waits_for_a_new_leader() {
    let mut cluster = Cluster::start(3).await;
    let old = cluster.leader().await.id();
    let other = cluster.servers.iter().rfind(|server| server.id() != old).unwrap();
    let before = other.write().await;

    cluster.network.isolate(old);
    let written = other.propose().await;

    // The write may have been in flight to the old leader, which never responds.
    match written {
        Ok(Outcome::Applied { index, .. }) => assert!(index > before),
        Err(ProposeError::Deadline { .. }) => {}
        written => panic!("{written:?}"),
    }
    assert!(other.write().await > before);
    cluster.stop().await;
}

#[tokio::test]
async fn follower_cut_off_from_the_leader_does_not_disrupt_it() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await.id();
    let term = cluster.leader().await.status().term;
    let cut_off = cluster.servers.iter().find(|server| server.id() != leader).unwrap();

    cluster.network.cut(leader, cut_off.id());
    tokio::time::sleep(SEVERAL_ELECTIONS).await;

    assert_eq!(cut_off.status().leader, None);
    let current_leader = cluster.leader().await;
    assert_eq!(current_leader.id(), leader);
    assert_eq!(current_leader.status().term, term);
    current_leader.write().await;

    cluster.network.heal();
    cluster.converge().await;
    assert_eq!(cluster.leader().await.status().term, term);
    cluster.stop().await;
}

#[tokio::test]
async fn leader_that_cannot_receive_is_replaced_without_endless_elections() {
    let mut cluster = Cluster::start(3).await;
    let old = cluster.leader().await.id();
    let term = cluster.leader().await.status().term;

    for server in &cluster.servers {
        if server.id() != old {
            cluster.network.cut(server.id(), old);
        }
    }
    let others: Vec<_> = cluster.servers.iter().filter(|server| server.id() != old).collect();
    eventually("another server becomes the leader", async || {
        others.iter().any(|server| server.status().is_leader())
    })
    .await;
    others[0].write().await;

    tokio::time::sleep(SEVERAL_ELECTIONS).await;
    // Replacing the leader may take a few elections, and each raises the term.
    let terms = cluster.servers.iter().map(|server| server.status().term);
    assert!(terms.max().unwrap() <= term + 4, "elections did not stop");
    let written = others[0].write().await;

    cluster.network.heal();
    cluster.converge().await;
    assert!(cluster.servers[0].reader.applied() >= written);
    cluster.stop().await;
}

#[tokio::test]
async fn follower_that_lacks_purged_entries_gets_a_snapshot() {
    let mut cluster = Cluster::start(3).await;
    let [_, lagging, _] = cluster.roles().await;
    cluster.network.isolate(lagging);
    let leader = cluster.leader().await;
    for _ in 0..50 {
        leader.write().await;
    }
    // Take a snapshot and purge the log, so that the entries that the follower lacks are gone.
    compact(leader).await;
    let last = leader.write().await;

    cluster.network.heal();
    cluster.converge().await;

    assert!(cluster.server(lagging).reader.applied() >= last);
    assert_one_snapshot_received(cluster.server(lagging));
    cluster.stop().await;
}

#[tokio::test]
async fn last_contact_time_never_decreases_during_an_election() {
    let mut cluster = Cluster::start(3).await;
    let old = cluster.leader().await.id();
    cluster.leader().await.write().await;
    cluster.converge().await;

    let watches = cluster.servers.iter().map(|server| {
        let mut changes = server.raft.subscribe_status();
        async move {
            let mut before = changes.borrow_and_update().last_heard;
            while changes.changed().await.is_ok() {
                let heard = changes.borrow_and_update().last_heard;
                assert!(heard >= before, "{heard:?} after {before:?}");
                before = heard;
            }
        }
    });
    let election = async {
        cluster.network.isolate(old);
        let is_successor = |server: &TestServer| server.id() != old && server.status().is_leader();
        eventually("another server becomes the leader", async || {
            cluster.servers.iter().any(is_successor)
        })
        .await;
        cluster.network.heal();
        cluster.converge().await;
    };

    tokio::select! {
        _ = futures_util::future::join_all(watches) => panic!("Raft has stopped"),
        () = election => {}
    }
    cluster.stop().await;
}

#[tokio::test]
async fn leader_that_takes_no_calls_hands_over() {
    let mut cluster = Cluster::start(3).await;
    cluster.leader().await.write().await;
    let [leader, one, other] = cluster.roles().await;

    cluster.network.block_calls(one, leader);
    cluster.network.block_calls(other, leader);

    let handed_over = tokio::time::timeout(Duration::from_secs(10), cluster.successor_of(leader));
    handed_over.await.expect("the leader hands over within 10 s");
    cluster.server(one).write().await;
    cluster.server(other).write().await;
    cluster.stop().await;
}

#[tokio::test]
async fn one_follower_that_cannot_call_the_leader_is_reported() {
    let mut cluster = Cluster::start(3).await;
    cluster.leader().await.write().await;
    let [leader, blocked, other] = cluster.roles().await;
    let raft = &cluster.server(leader).raft;

    cluster.network.block_calls(blocked, leader);

    let problem = Problem::CannotBeCalled(cluster.server(blocked).config.peer.name.clone());
    eventually("the leader reports it", async || raft.problems().contains(&problem)).await;
    let contacts = raft.contacts();
    assert!(contacts[&blocked].cannot_call);
    assert!(!contacts[&other].cannot_call);

    cluster.network.heal();
    eventually("the problem ends", async || raft.problems().is_empty()).await;
    assert!(raft.status().is_leader());
    cluster.stop().await;
}

#[tokio::test]
async fn leader_that_one_follower_cannot_call_hands_over_to_the_other() {
    let mut cluster = Cluster::start(3).await;
    cluster.leader().await.write().await;
    let [leader, blocked, other] = cluster.roles().await;

    cluster.network.block_calls(blocked, leader);

    assert_eq!(cluster.successor_of(leader).await.id(), other);
    cluster.server(blocked).write().await;
    cluster.stop().await;
}

/// The state of a transfer must not outlast the term in which the transfer began.
#[tokio::test]
async fn leader_accepts_writes_after_an_interrupted_transfer_and_a_new_election() {
    let mut cluster = Cluster::start(3).await;
    cluster.leader().await.write().await;
    let [leader, target, _] = cluster.roles().await;
    let server = cluster.server(leader);
    let term = server.status().term;

    cluster.network.isolate(leader);
    let openraft = &server.raft.node.core.openraft;
    openraft.trigger().transfer_leader(target).await.unwrap();
    cluster.successor_of(leader).await.write().await;
    cluster.network.heal();

    eventually("the first leader is elected again", async || {
        for other in &cluster.servers {
            other.raft.transfer_leadership(Some(leader)).await;
        }
        let status = server.status();
        status.is_leader() && status.term > term
    })
    .await;
    server.write().await;
    cluster.stop().await;
}

/// The follower must discard its own entry at the snapshot's last index, or it would reject every
/// entry after the snapshot.
#[tokio::test]
async fn follower_with_a_diverged_log_needs_only_one_snapshot() {
    let mut cluster = Cluster::start(3).await;
    cluster.leader().await.write().await;
    let [deposed, ..] = cluster.roles().await;
    let old = cluster.server(deposed);
    cluster.network.isolate(deposed);
    // The isolated leader appends entries that are never committed, so its log diverges and reaches
    // past the end of the snapshot below.
    for _ in 0..20 {
        let lost = Proposal(herald_store::stored::encode(&command("lost")));
        old.raft.node.core.openraft.write(lost).await.unwrap();
    }
    let successor = cluster.successor_of(deposed).await;
    let snapshot_end = successor.write().await;
    for server in cluster.servers.iter().filter(|server| server.id() != deposed) {
        eventually("the entry is applied", async || server.reader.applied() >= snapshot_end).await;
        compact(server).await;
    }
    assert!(old.status().last_log > snapshot_end);

    cluster.network.heal();

    let index = successor.write().await;
    eventually("the deposed leader follows", async || old.reader.applied() >= index).await;
    assert_one_snapshot_received(old);
    cluster.stop().await;
}

#[tokio::test]
async fn follower_reports_the_backlog_of_the_leader_as_such() {
    // Filling the backlog can take many seconds on a busy machine. Meanwhile the leader must
    // not count as stuck, and the follower's write must not time out.
    let with_long_timeouts = |base: Config| Config {
        monitor_interval: Duration::from_secs(60),
        multiplier: 10,
        hold_timeout: TIMEOUT,
        queue_limits: QueueLimits { deadline: TIMEOUT, ..QueueLimits::default() },
        ..base
    };
    let mut cluster = Cluster::from_configs(vec![with_long_timeouts(config(1, None))]).await;
    cluster.leader().await.write().await;

    // The follower has no vote. The large entries can delay heartbeats beyond any election timeout,
    // and voters would then elect a leader whose backlog is empty.
    let joining = with_long_timeouts(cluster.new_config(2).await);
    let follower = joining.id;
    let change = MembershipChange::AddLearner(follower, joining.peer.clone());
    cluster.start_server(joining).await;
    let leader = cluster.server(ServerId(1));
    leader.raft.change_membership(change).await.unwrap();
    eventually("the follower has caught up", async || {
        cluster.server(follower).status().has_state(follower)
    })
    .await;

    // As with a slow disk, the leader's writes stay in its backlog.
    let blocker = leader.block_writer().await;
    let context = RequestContext::default();
    // The backlog holds 64 MiB, so 21 commands of 3 MiB fit. The 22nd is rejected at once, and so
    // is the first to finish.
    let large = || super::compaction::large_command(3 << 20);
    let mut pending: FuturesUnordered<_> =
        (0..22).map(|_| leader.raft.propose(&context, large())).collect();
    let first = pending.next().await.unwrap();
    assert!(matches!(first, Err(ProposeError::Backlog { .. })), "{first:?}");

    let forwarded = cluster.server(follower).raft.propose(&context, large()).await;

    assert!(matches!(forwarded, Err(ProposeError::Backlog { .. })), "{forwarded:?}");
    drop(pending);
    drop(blocker);
    cluster.stop().await;
}
