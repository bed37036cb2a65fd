//! Tests of recovery from a lost quorum. In these tests, `server.write()` commits a command and
//! returns its Raft index.

use openraft::async_runtime::watch::WatchReceiver as _;

use super::*;
use crate::peer::PeerService as _;
use crate::types::Proposal;
use crate::{RecoverError, StoppedServer};

#[tokio::test]
async fn log_is_moved_aside_up_to_a_thousand_times() {
    let directory = TempDir::new();
    let mut cluster = Cluster::from_configs(directory.configs(1)).await;
    cluster.leader().await.write().await;
    cluster.stop().await;
    let data_dir = directory.0.join("1");
    for number in 1..=999 {
        std::fs::create_dir(data_dir.with_extension(format!("old-{number}"))).unwrap();
    }
    let server = StoppedServer::open(&data_dir).await.unwrap();

    assert_eq!(server.move_aside().unwrap(), data_dir.with_extension("old-1000"));
    let error = server.move_aside().unwrap_err().to_string();
    assert!(error.contains("1000 old logs already exist"), "{error}");
    server.close().await;
}

#[tokio::test]
async fn one_server_recovers_alone_and_the_others_join_as_new() {
    let directory = TempDir::new();
    let mut cluster = Cluster::from_configs(directory.configs(3)).await;
    let index = cluster.leader().await.write().await;
    cluster.converge().await;
    let network = cluster.network.clone();
    let data_dir = |number: &str| directory.0.join(number);
    let running = StoppedServer::open(&data_dir("1")).await;
    assert!(matches!(running, Err(RecoverError::Running(_))));
    let configs = cluster.stop().await;

    let mut first = StoppedServer::open(&data_dir("1")).await.unwrap();
    assert_eq!(first.id(), ServerId(1));
    assert_eq!(first.servers().len(), 3);
    let (_, last_index) = first.last_term_and_index();
    assert!(last_index >= index.0);
    assert_eq!(first.force_new_cluster(None).await.unwrap(), configs[0].peer);
    first.close().await;

    let second = StoppedServer::open(&data_dir("2")).await.unwrap();
    let aside = second.move_aside().unwrap();
    second.close().await;
    assert!(aside.join("segments").exists());
    assert!(!data_dir("2").exists());

    let [first, second, third] = configs.try_into().unwrap();
    let first = TestServer::start(first, &network).await.unwrap();
    eventually("the recovered server becomes the leader", async || first.status().is_leader())
        .await;
    assert_eq!(first.status().servers.len(), 1);
    assert!(first.write().await > index);

    let second = TestServer::start(second, &network).await.unwrap();
    let add_learner = MembershipChange::AddLearner(second.id(), second.config.peer.clone());
    first.raft.change_membership(add_learner).await.unwrap();
    let has_caught_up = async || second.reader.applied() > index;
    eventually("the second server catches up", has_caught_up).await;

    // Recovery created a new cluster, and a server that kept its old log does not belong to it.
    let third = TestServer::start(third, &network).await.unwrap();
    assert_ne!(third.raft.node.cluster_id(), first.raft.node.cluster_id());

    // Every server of the new cluster has the proof that the old cluster was replaced. The third
    // server stands down on that proof, but not on the proof for an unrelated cluster.
    let proofs = second.raft.recovery_proofs();
    assert_eq!(proofs, first.raft.recovery_proofs());
    let unrelated_proof = RecoveryProof::replacing(7);
    third.raft.stand_down_if_replaced(unrelated_proof).await;
    assert!(!third.raft.is_left_out());
    for server in [&first, &third] {
        server.raft.stand_down_if_replaced(proofs[0]).await;
    }
    assert!(!first.raft.is_left_out());
    assert!(third.raft.is_left_out());
    for server in [first, second] {
        server.stop().await;
    }

    let third = TestServer::start(third.stop().await, &network).await.unwrap();
    eventually("the server stands down again", async || third.status().role == Role::Stopped).await;
    assert_eq!(third.raft.problems(), [Problem::LeftOut]);
    assert!(third.reader.applied() >= index);

    assert_recovery_can_be_undone(third.stop().await, proofs[0], index).await;
}

/// Runs a second recovery on a server that has stood down because of `proof`. Asserts that the
/// server then ignores `proof`, and continues its log after `index`.
async fn assert_recovery_can_be_undone(config: Config, proof: RecoveryProof, index: Index) {
    let directory = config.directory.as_ref().unwrap();
    let mut stopped = StoppedServer::open(directory).await.unwrap();
    stopped.force_new_cluster(None).await.unwrap();
    stopped.close().await;

    let mut cluster = Cluster::without_bootstrap(vec![config]).await;
    let leader = cluster.leader().await;
    leader.raft.stand_down_if_replaced(proof).await;
    assert!(leader.write().await > index);
    cluster.stop().await;
}

#[tokio::test]
async fn proof_is_withheld_until_the_recovery_has_replaced_the_cluster() {
    let mut cluster = Cluster::from_configs(vec![config(1, None)]).await;
    let raft = &cluster.leader().await.raft;
    let log = &raft.node.log;
    let proof = RecoveryProof::replacing(1);
    log.set_cluster_id(1).await.unwrap();

    // A recovery may be interrupted between these two writes.
    log.set_recovery_proofs(vec![proof]).await.unwrap();
    assert_eq!(raft.recovery_proofs(), []);
    log.set_cluster_id(2).await.unwrap();
    assert_eq!(raft.recovery_proofs(), [proof]);

    cluster.stop().await;
}

#[tokio::test]
async fn directory_without_a_log_is_left_unchanged() {
    let directory = TempDir::new();
    let opened = StoppedServer::open(&directory.0).await;
    assert!(matches!(opened, Err(RecoverError::Missing(_))));
    assert!(!directory.0.join("segments").exists());
}

#[tokio::test]
async fn cluster_starts_again_without_an_entry_that_no_server_can_apply() {
    let directory = TempDir::new();
    // A follower would reject an entry that it cannot decode, so only a single server commits it.
    let mut cluster = Cluster::from_configs(directory.configs(1)).await;
    let leader = cluster.leader().await;
    let acknowledged = leader.write().await;
    let unusable = Proposal(bytes::Bytes::from_static(b"not a command"));
    let openraft = &leader.raft.node.core.openraft;
    openraft.client_write(unusable).await.unwrap_err();
    let unusable_index = openraft.metrics().borrow_watched().last_log_index.unwrap();
    let config = leader.config.clone();
    cluster.stop().await;
    let data_dir = config.directory.clone().unwrap();

    let mut stopped = StoppedServer::open(&data_dir).await.unwrap();
    // Entry 0 must always be kept, and entry 1,000 is beyond the end of the log.
    for index in [0, 1_000] {
        let refused = stopped.force_new_cluster(Some(index)).await;
        assert!(matches!(refused, Err(RecoverError::NotDiscardable { .. })), "{refused:?}");
    }
    stopped.force_new_cluster(Some(unusable_index)).await.unwrap();
    stopped.close().await;

    let mut cluster = Cluster::without_bootstrap(vec![config]).await;
    assert!(cluster.servers[0].reader.applied() >= acknowledged);
    assert!(cluster.leader().await.write().await > acknowledged);
    cluster.stop().await;
}
