//! Tests of servers that start without their log. Such a server acknowledges nothing until the
//! leader has admitted it.

use super::*;

impl Cluster {
    /// Stops a server, deletes its log, and returns its configuration.
    async fn wipe(&mut self, id: ServerId) -> Config {
        let config = self.stop_server(id).await;
        std::fs::remove_dir_all(config.directory.as_ref().unwrap()).unwrap();
        config
    }

    /// Waits until every server has a complete log that is applied up to `index`.
    async fn wait_until_complete(&self, index: Index) {
        let is_complete = |server: &TestServer| {
            !server.status().log_incomplete && server.reader.applied() >= index
        };
        eventually("all logs are complete", async || self.servers.iter().all(is_complete)).await;
    }
}

#[tokio::test]
async fn server_that_lost_its_log_does_not_confirm_a_deposed_leader() {
    let directory = TempDir::new();
    let mut configs = directory.configs(3);
    for config in &mut configs {
        // This is long enough for the deposed leader to try all servers again.
        config.hold_timeout = Duration::from_secs(3);
    }
    let mut cluster = Cluster::from_configs(configs).await;
    let index = cluster.leader().await.write().await;
    cluster.wait_until_complete(index).await;
    let [deposed, one, other] = cluster.roles().await;
    cluster.network.isolate(deposed);
    let successor = cluster.successor_of(deposed).await.id();
    let acknowledged = cluster.server(successor).write().await;
    let wiped = if successor == one { other } else { one };

    // The successor's follower returns without its log, and can reach only the deposed leader. The
    // two would be a majority, but both lack the acknowledged write.
    let config = cluster.wipe(wiped).await;
    cluster.network.isolate(successor);
    cluster.network.reconnect(deposed, wiped);
    cluster.start_server(config).await;

    let raft = &cluster.server(deposed).raft;
    let write = cluster.server(deposed).propose().await;
    assert!(write.is_err(), "{write:?}");
    let read = raft.wait_until_fresh(Consistency::Consistent).await;
    assert!(read.is_err(), "{read:?}");
    assert_eq!(cluster.server(wiped).status().last_log, Index::ZERO);

    cluster.network.heal();
    cluster.wait_until_complete(acknowledged).await;
    assert!(cluster.server(wiped).write().await > acknowledged);
    cluster.stop().await;
}

#[tokio::test]
async fn leader_of_two_voters_admits_the_other_one() {
    let directory = TempDir::new();
    let mut cluster = Cluster::from_configs(directory.configs(2)).await;
    let index = cluster.leader().await.write().await;
    let leader = cluster.leader().await.id();
    let follower = if leader == ServerId(1) { ServerId(2) } else { ServerId(1) };

    let config = cluster.wipe(follower).await;
    cluster.start_server(config).await;

    cluster.wait_until_complete(index).await;
    assert!(cluster.server(follower).write().await > index);
    cluster.stop().await;
}

#[tokio::test]
async fn two_of_five_voters_return_without_their_logs_at_once() {
    let directory = TempDir::new();
    let mut cluster = Cluster::from_configs(directory.configs(5)).await;
    let index = cluster.leader().await.write().await;
    cluster.wait_until_complete(index).await;
    compact(cluster.leader().await).await;
    let leader = cluster.leader().await.id();

    let mut configs = Vec::new();
    for id in (1..=5).map(ServerId).filter(|id| *id != leader).take(2) {
        configs.push(cluster.wipe(id).await);
    }
    for config in configs {
        cluster.start_server(config).await;
    }

    cluster.wait_until_complete(index).await;
    cluster.stop().await;
}

#[tokio::test]
async fn learners_that_are_promoted_at_once_are_admitted_first() {
    let mut cluster = Cluster::start(1).await;
    let learners = [cluster.new_config(2).await, cluster.new_config(3).await];
    let raft = cluster.leader().await.raft.clone();
    for learner in &learners {
        let add = MembershipChange::AddLearner(learner.id, learner.peer.clone());
        raft.change_membership(add).await.unwrap();
    }

    // The learners start only while the promotion is running, so it has to wait for their
    // admission.
    let promote = MembershipChange::Promote([ServerId(2), ServerId(3)].into());
    let start_learners = async {
        for learner in learners {
            cluster.start_server(learner).await;
        }
    };
    let (promoted, ()) = tokio::join!(raft.change_membership(promote), start_learners);

    assert_eq!(promoted, Ok(()));
    cluster.server(ServerId(3)).write().await;
    cluster.stop().await;
}

#[tokio::test]
async fn voter_is_not_removed_while_the_majority_would_need_one_that_lost_its_log() {
    let directory = TempDir::new();
    let mut cluster = Cluster::from_configs(directory.configs(3)).await;
    let index = cluster.leader().await.write().await;
    cluster.wait_until_complete(index).await;
    let [leader, wiped, leaving] = cluster.roles().await;
    let config = cluster.wipe(wiped).await;
    let removal = || MembershipChange::Remove([leaving].into());

    let refused = cluster.server(leader).raft.change_membership(removal()).await;

    assert_eq!(refused, Err(ChangeError::NoMajorityLeft));
    let index = cluster.server(leader).write().await;
    cluster.start_server(config).await;
    cluster.wait_until_complete(index).await;
    cluster.server(leader).raft.change_membership(removal()).await.unwrap();
    cluster.stop().await;
}
