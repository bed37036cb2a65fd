//! Tests that no other server is elected while a leader serves reads under its lease.

use herald_runtime::clock;

use super::*;

/// For at least this long after a heartbeat, every server refuses to vote for another candidate,
/// whatever its `raft_multiplier`. The leader's lease relies on this promise.
const PROMISE: Duration = Duration::from_millis(400);

#[tokio::test]
async fn restarted_follower_is_not_elected_within_the_lease_that_it_has_renewed() {
    let directory = TempDir::new();
    let mut cluster = Cluster::from_configs(directory.configs(3)).await;
    // The election timeout is random, so one round could pass by chance.
    for _ in 0..3 {
        cluster.leader().await.write().await;
        cluster.converge().await;
        let [leader, cut_off, restarted] = cluster.roles().await;
        // Once `cut_off` has given up on the leader, the lease rests on `restarted` alone.
        cluster.network.separate(leader, cut_off);
        eventually("the follower would vote for another server", async || {
            cluster.server(cut_off).status().leader.is_none()
        })
        .await;

        // The two followers are a majority. They could elect a leader at once if the restart made
        // `restarted` forget its promise.
        cluster.network.separate(leader, restarted);
        let separated_at = clock::now();
        let config = cluster.stop_server(restarted).await;
        cluster.start_server(config).await;

        let successor = cluster.successor_of(leader).await;
        assert!(separated_at.elapsed() >= PROMISE);
        successor.write().await;
        assert_eq!(cluster.server(leader).raft.leased_read_index(), None);
        cluster.network.heal();
        cluster.converge().await;
    }
    cluster.stop().await;
}

#[tokio::test]
async fn leader_with_longer_timeouts_relies_only_on_what_the_others_promise() {
    let mut configs: Vec<_> = (1..=3).map(|number| config(number, None)).collect();
    configs[0].multiplier = 10;
    let mut cluster = Cluster::from_configs(configs).await;
    let slow = ServerId(1);
    while cluster.leader().await.id() != slow {
        let leader = cluster.leader().await;
        leader.raft.transfer_leadership(Some(slow)).await;
    }
    let raft = &cluster.server(slow).raft;
    eventually("a read renews the lease", async || {
        drop(raft.wait_until_fresh(Consistency::Default).await);
        raft.leased_read_index().is_some()
    })
    .await;

    cluster.network.isolate(slow);
    let promise_ends = clock::now() + PROMISE;

    tokio::time::sleep_until(promise_ends).await;
    assert_eq!(raft.leased_read_index(), None);
    let read = raft.wait_until_fresh(Consistency::Default).await;
    assert!(read.is_err(), "{read:?}");
    cluster.stop().await;
}
