//! Tests of network partitions. `network.cut(from, to)` drops messages in one direction only.
//! `server.write()` commits a command and returns its Raft index.

use super::*;

/// Long enough for several elections to take place.
const SEVERAL_ELECTIONS: Duration = Duration::from_secs(4);

#[tokio::test]
async fn isolated_leader_rejects_fresh_reads_and_writes() {
    let mut cluster = Cluster::start(3).await;
    let old_leader = cluster.leader().await.id();
    let before = cluster.leader().await.write().await;
    cluster.network.isolate(old_leader);
    let (others, isolated): (Vec<_>, Vec<_>) = cluster
        .servers
        .iter()
        .partition(|server| server.id() != old_leader);
    let isolated = isolated[0];
    eventually("the isolated leader steps down", async || {
        !isolated.status().is_leader()
    })
    .await;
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
    let stale = isolated
        .raft
        .wait_until_fresh(Consistency::Stale)
        .await
        .unwrap();
    assert!((before..index).contains(&stale));
    assert_eq!(isolated.status().leader, None);
    cluster.network.heal();
    cluster.converge().await;
    let isolated = cluster
        .servers
        .iter()
        .find(|server| server.id() == old_leader)
        .unwrap();
    assert!(isolated.write().await > index);
    cluster.stop().await;
}

#[tokio::test]
async fn write_waits_for_a_new_leader() {
    let mut cluster = Cluster::start(3).await;
    let old = cluster.leader().await.id();
    let mut others = cluster.servers.iter().filter(|server| server.id() != old);
    let other = others.next_back().unwrap();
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
    let cut_off = cluster
        .servers
        .iter()
        .find(|server| server.id() != leader)
        .unwrap();
    cluster.network.cut(leader, cut_off.id());
    tokio::time::sleep(SEVERAL_ELECTIONS).await;
    assert_eq!(cut_off.status().leader, None);
    let current_leader = cluster.leader().await;
    assert_eq!(
        (current_leader.id(), current_leader.status().term),
        (leader, term)
    );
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
    let others: Vec<_> = cluster
        .servers
        .iter()
        .filter(|server| server.id() != old)
        .collect();
    eventually("another server becomes the leader", async || {
        others.iter().any(|server| server.status().is_leader())
    })
    .await;
    others[0].write().await;
    tokio::time::sleep(SEVERAL_ELECTIONS).await;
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
    let leader = cluster.leader().await.id();
    let lagging = cluster
        .servers
        .iter()
        .position(|server| server.id() != leader)
        .unwrap();
    let id = cluster.servers[lagging].id();
    cluster.network.isolate(id);
    let leader = cluster.leader().await;
    for _ in 0..50 {
        leader.write().await;
    }
    // Take a snapshot and purge the log, so that the entries that the follower lacks are gone.
    let openraft = leader.raft.node.core.openraft.clone();
    let position = leader.reader.applied().0;
    openraft.trigger().snapshot().await.unwrap();
    let waiter = openraft.wait(Some(TIMEOUT));
    waiter
        .metrics(
            |metrics| metrics.snapshot.is_some_and(|id| id.index >= position),
            "snapshot",
        )
        .await
        .unwrap();
    openraft.trigger().purge_log(position).await.unwrap();
    openraft
        .wait(Some(TIMEOUT))
        .metrics(|metrics| metrics.purged.is_some(), "purged")
        .await
        .unwrap();
    let last = leader.write().await;
    cluster.network.heal();
    cluster.converge().await;
    assert!(cluster.servers[lagging].reader.applied() >= last);
    assert_eq!(cluster.network.snapshots(), 1);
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
        let is_new = |it: &TestServer| it.id() != old && it.status().is_leader();
        eventually("another server becomes the leader", async || {
            cluster.servers.iter().any(is_new)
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
