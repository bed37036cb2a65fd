//! Tests of server restarts. In these tests, `server.write()` commits a command and returns its
//! Raft index, and `cluster.converge()` waits until all servers have applied the same index.

use futures_util::FutureExt as _;
use openraft::raft::AppendEntriesRequest;
use openraft::storage::RaftLogReader as _;

use super::*;
use crate::log_store::LogStore;
use crate::peer::PeerService as _;
use crate::types::{Admission, AppendResponse, Proposal, Types};

/// Long enough for several election timeouts to expire.
const SEVERAL_ELECTION_TIMEOUTS: Duration = Duration::from_secs(3);

/// Removes the configuration of server `id` from `configs`, and returns it.
fn take_config(configs: &mut Vec<Config>, id: ServerId) -> Config {
    let position = configs.iter().position(|config| config.id == id).unwrap();
    configs.remove(position)
}

#[tokio::test]
async fn restarted_cluster_recovers_its_state() {
    let directory = TempDir::new();
    let mut cluster = Cluster::from_configs(directory.configs(3)).await;
    for _ in 0..20 {
        cluster.leader().await.write().await;
    }
    compact(cluster.leader().await).await;
    let last_index = cluster.leader().await.write().await;
    // The next command notifies the followers that the previous one is committed.
    cluster.leader().await.write().await;
    cluster.converge().await;

    let configs = cluster.stop().await;
    let mut cluster = Cluster::without_bootstrap(configs).await;

    for server in &cluster.servers {
        // The state is restored before any leader is elected.
        assert!(server.reader.applied() >= last_index);
    }
    assert!(cluster.leader().await.write().await > last_index);
    cluster.converge().await;
    cluster.stop().await;
}

#[tokio::test]
async fn lone_restarted_server_serves_stale_reads() {
    let directory = TempDir::new();
    let mut cluster = Cluster::from_configs(directory.configs(3)).await;
    let last_index = cluster.leader().await.write().await;
    // The next command notifies the followers that the previous one is committed.
    cluster.leader().await.write().await;
    cluster.converge().await;

    let mut configs = cluster.stop().await;
    configs.truncate(1);
    configs[0].hold_timeout = Duration::from_millis(200);
    let cluster = Cluster::without_bootstrap(configs).await;

    let server = &cluster.servers[0];
    assert!(server.raft.wait_until_fresh(Consistency::Stale).await.unwrap() >= last_index);
    assert!(server.reader.applied() >= last_index);
    assert_eq!(server.propose().await, Err(ProposeError::NoLeader));
    let fresh = server.raft.wait_until_fresh(Consistency::Default).await;
    assert_eq!(fresh, Err(FreshnessError::NoLeader));
    cluster.stop().await;
}

#[tokio::test]
async fn single_server_becomes_leader_soon_after_a_restart() {
    let directory = TempDir::new();
    let cluster = Cluster::from_configs(directory.configs(1)).await;
    let last_index = cluster.servers[0].write().await;

    let mut cluster = Cluster::without_bootstrap(cluster.stop().await).await;
    let start = herald_runtime::clock::monotonic();
    cluster.leader().await;
    assert!(start.elapsed() < TIMEOUT / 2);
    assert!(cluster.servers[0].write().await > last_index);
    cluster.stop().await;
}

#[tokio::test]
async fn missing_snapshot_fails_the_start_with_advice_for_the_operator() {
    let directory = TempDir::new();
    let cluster = Cluster::from_configs(directory.configs(1)).await;
    cluster.servers[0].write().await;
    compact(&cluster.servers[0]).await;
    let config = cluster.stop().await.remove(0);
    let path = config.directory.as_ref().unwrap().join("snapshots");
    std::fs::remove_dir_all(path).unwrap();

    let started = TestServer::start(config, &Firewall::default()).await;
    let Err(error @ StartError::Gap { .. }) = started else {
        panic!("it must not start");
    };
    // The error tells the operator what to do.
    assert!(error.to_string().contains("move"), "{error}");
}

/// A leader can stop before it has stored its last entries, even though its followers have stored
/// them. It must therefore not resume as leader in the same term.
#[tokio::test]
async fn restarted_leader_must_be_elected_again() {
    for count in [1, 3] {
        let directory = TempDir::new();
        let mut cluster = Cluster::from_configs(directory.configs(count)).await;
        cluster.leader().await.write().await;
        cluster.converge().await;
        // Prevent elections while the servers stop one by one.
        for number in 1..=count {
            cluster.network.isolate(ServerId(number));
        }
        let terms = cluster.servers.iter().map(|server| server.status().term);
        let term = terms.max().unwrap();

        let mut cluster = Cluster::without_bootstrap(cluster.stop().await).await;
        let new_term = cluster.leader().await.status().term;
        assert!(new_term > term, "{count}: {new_term} after {term}");
        cluster.stop().await;
    }
}

/// Some entries are committed while only the leader and one follower store them. That follower then
/// loses its log. It must not help to elect the third server, which never received those entries.
#[tokio::test]
async fn server_that_lost_its_log_cannot_elect_an_outdated_leader() {
    let directory = TempDir::new();
    let mut cluster = Cluster::from_configs(directory.configs(3)).await;
    cluster.leader().await.write().await;
    cluster.converge().await;
    let [leader, behind, wiped] = cluster.roles().await;
    let network = cluster.network.clone();
    network.isolate(behind);
    let last_index = cluster.leader().await.write().await;
    let mut configs = cluster.stop().await;
    let wiped_config = configs.iter().find(|config| config.id == wiped).unwrap();
    std::fs::remove_dir_all(wiped_config.directory.as_ref().unwrap()).unwrap();
    let up_to_date = take_config(&mut configs, leader);

    let mut cluster = Cluster::behind(network, configs).await;
    tokio::time::sleep(SEVERAL_ELECTION_TIMEOUTS).await;
    assert!(cluster.servers.iter().all(|server| !server.status().is_leader()));

    // With the up-to-date server, there is a majority again.
    cluster.start_server(up_to_date).await;
    let new_leader = cluster.leader().await;
    assert_eq!(new_leader.id(), leader);
    assert!(new_leader.write().await > last_index);
    cluster.converge().await;

    // Having caught up, the wiped server votes again.
    cluster.network.isolate(leader);
    eventually("another server becomes the leader", async || {
        let mut candidates = cluster.servers.iter().filter(|server| server.id() != leader);
        candidates.any(|server| server.status().is_leader())
    })
    .await;
    cluster.server(wiped).write().await;
    cluster.stop().await;
}

/// Returns an append request that a leader could send to an empty server. It carries the log of the
/// server in `config` except for the last entry, and its commit index points at that last entry.
async fn partial_log_request(config: &Config) -> AppendEntriesRequest<Types> {
    let tasks = Tasks::new();
    let mut log = LogStore::open(config.directory.as_deref(), &tasks).unwrap();
    let vote = log.read_vote().await.unwrap().unwrap();
    let mut entries = log.try_get_log_entries(..).await.unwrap();
    let last_log_id = entries.pop().map(|entry| entry.log_id);
    log.close();
    drop(log);
    assert!(tasks.stop(TIMEOUT).await);
    AppendEntriesRequest { vote, prev_log_id: None, entries, leader_commit: last_log_id }
}

/// Like `server_that_lost_its_log_cannot_elect_an_outdated_leader`, but the server that lost its
/// log gets part of it back and then restarts. Its log is no longer empty but is still incomplete,
/// so it must not vote.
#[tokio::test]
async fn partly_restored_server_does_not_vote_after_a_restart() {
    let directory = TempDir::new();
    let mut cluster = Cluster::from_configs(directory.configs(3)).await;
    cluster.leader().await.write().await;
    cluster.converge().await;
    let [leader, behind, wiped] = cluster.roles().await;
    let network = cluster.network.clone();
    network.isolate(behind);
    let last_index = cluster.leader().await.write().await;
    let cluster_id = cluster.server(leader).raft.node.cluster_id().unwrap();
    let mut configs = cluster.stop().await;
    let up_to_date = take_config(&mut configs, leader);
    let behind_config = take_config(&mut configs, behind);
    let wiped_config = take_config(&mut configs, wiped);
    std::fs::remove_dir_all(wiped_config.directory.as_ref().unwrap()).unwrap();

    // The wiped server receives all of the log except for the last entry.
    let alone = TestServer::start(wiped_config, &network).await.unwrap();
    let request = partial_log_request(&up_to_date).await;
    let node = &alone.raft.node;
    node.join_cluster(cluster_id).await.unwrap();
    let Ok(AppendResponse::NotAdmitted(incarnation)) = node.append(request.clone()).await else {
        panic!("the entries must be refused at first");
    };
    // Admit the server as the leader would. The admission names the entry that the request leaves
    // out, so the log stays incomplete.
    let admission = Admission {
        incarnation,
        leader: request.vote,
        entry: request.leader_commit.unwrap().index,
        recovery_proofs: Vec::new(),
    };
    node.admit(admission).await.unwrap();
    let response = node.append(request).await;
    assert_eq!(response.unwrap(), AppendResponse::Success);
    eventually("the server has part of the log", async || {
        let status = alone.status();
        status.is_initialized() && status.log_incomplete
    })
    .await;

    // After a restart, it does not help to elect the outdated server.
    let wiped_config = alone.stop().await;
    let mut cluster = Cluster::behind(network, vec![behind_config, wiped_config]).await;
    assert!(cluster.server(wiped).status().log_incomplete);
    tokio::time::sleep(SEVERAL_ELECTION_TIMEOUTS).await;
    assert!(cluster.servers.iter().all(|server| !server.status().is_leader()));

    // With the up-to-date server, there is a majority again.
    cluster.start_server(up_to_date).await;
    let new_leader = cluster.leader().await;
    assert_eq!(new_leader.id(), leader);
    assert!(new_leader.write().await > last_index);
    cluster.converge().await;
    let restored = cluster.server(wiped);
    eventually("the server has the complete log", async || !restored.status().log_incomplete).await;

    // The log has recorded that it is complete, so no leader is needed after another restart.
    let restored_config = cluster.stop_server(wiped).await;
    cluster.network.isolate(wiped);
    cluster.start_server(restored_config).await;
    assert!(!cluster.server(wiped).status().log_incomplete);
    cluster.stop().await;
}

#[tokio::test]
async fn unreadable_entry_stops_writes_but_not_reads() {
    let mut cluster = Cluster::start(1).await;
    let server = cluster.leader().await;
    let last_index = server.write().await;
    let openraft = &server.raft.node.core.openraft;
    let has_metric = |text: &str| server.metrics.to_prometheus().contains(text);
    assert!(has_metric("raft_stopped 0"), "{}", server.metrics.to_prometheus());

    // Write to openraft directly, to get bytes into the log that do not decode as a command.
    let unreadable = Proposal(bytes::Bytes::from_static(b"of a newer release"));
    assert!(openraft.client_write(unreadable).await.is_err());

    eventually("Raft stops", async || server.status().role == Role::Stopped).await;
    assert!(has_metric("raft_stopped 1"), "{}", server.metrics.to_prometheus());
    eventually("the cause is reported", async || {
        matches!(server.raft.problems()[..], [Problem::Stopped(_)])
    })
    .await;
    assert_eq!(server.propose().await, Err(ProposeError::NoLeader));
    let stale = server.raft.wait_until_fresh(Consistency::Stale).await;
    assert_eq!(stale, Ok(last_index));
    assert_eq!(server.reader.applied(), last_index);
    cluster.stop().await;
}

#[tokio::test]
async fn failed_log_write_before_the_bootstrap_stops_raft() {
    let directory = TempDir::new();
    let cluster = Cluster::without_bootstrap(directory.configs(1)).await;
    let server = &cluster.servers[0];
    let node = &server.raft.node;
    // Let openraft finish its start, and the log write all that is queued. Otherwise a write of
    // openraft's own could fail, after which it stops by itself.
    assert!(!node.core.openraft.is_initialized().await.unwrap());
    node.log.set_owner(server.id()).await.unwrap();

    // A bootstrap first writes the cluster id, which openraft knows nothing about.
    node.log.fail_next_write();
    let peers = [(server.id(), server.config.peer.clone())].into();
    server.raft.bootstrap(peers).await.unwrap_err();

    eventually("Raft stops", async || server.status().role == Role::Stopped).await;
    let problems = server.raft.problems();
    assert!(problems.iter().any(|problem| matches!(problem, Problem::Stopped(_))), "{problems:?}");
    cluster.stop().await;
}

#[tokio::test]
async fn server_can_call_the_leader_after_its_join_was_cancelled() {
    let directory = TempDir::new();
    let mut cluster = Cluster::start(1).await;
    let config = Config { directory: Some(directory.0.join("2")), ..cluster.new_config(2).await };
    let change = MembershipChange::AddLearner(config.id, config.peer.clone());
    cluster.start_server(config).await;
    let leader = cluster.server(ServerId(1));
    let follower = cluster.server(ServerId(2));

    // This happens if the leader's connection closes while the cluster id is being written.
    let cluster_id = leader.raft.node.cluster_id().unwrap();
    drop(follower.raft.node.join_cluster(cluster_id).now_or_never());
    leader.raft.change_membership(change).await.unwrap();

    eventually("the follower has caught up", async || follower.status().has_state(follower.id()))
        .await;
    follower.write().await;
    cluster.stop().await;
}
