//! Tests of recovery from a lost quorum. In these tests, `server.write()` commits a command and
//! returns its Raft index.

use super::*;
use crate::peer::PeerService as _;
use crate::{RecoverError, StoppedServer};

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
    assert_eq!((first.id(), first.servers().len()), (ServerId(1), 3));
    assert!(first.last_term_and_index().1 >= index.0);
    assert_eq!(first.force_new_cluster().await.unwrap(), configs[0].peer);
    first.close().await;
    let second = StoppedServer::open(&data_dir("2")).await.unwrap();
    let aside = second.move_aside().unwrap();
    second.close().await;
    assert!(aside.join("segments").exists() && !data_dir("2").exists());

    let [first, second, third] = configs.try_into().unwrap();
    let first = TestServer::start(first, &network).await.unwrap();
    eventually("the recovered server becomes the leader", async || {
        first.status().is_leader()
    })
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
    for server in [first, second, third] {
        server.stop().await;
    }
}

#[tokio::test]
async fn directory_without_a_log_is_left_unchanged() {
    let directory = TempDir::new();
    let opened = StoppedServer::open(&directory.0).await;
    assert!(matches!(opened, Err(RecoverError::Missing(_))));
    assert!(!directory.0.join("segments").exists());
}
