//! Tests with requests that no correct server would send, passed directly to a server's Raft node
//! (`raft.node`). The Raft node rejects them and keeps running.

use std::io::Write as _;

use openraft::alias::{LogIdOf, SnapshotMetaOf, VoteOf};
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::impls::leader_id_adv::LeaderId;
use openraft::raft::AppendEntriesRequest;
use openraft::{Membership, StoredMembership};

use super::*;
use crate::peer::PeerService as _;
use crate::types::Types;

/// A server that is not a member of the cluster.
const STRANGER: ServerId = ServerId(9);

/// Returns the ID of an entry written by `STRANGER` as leader.
fn stranger_log_id(term: u64, index: u64) -> LogIdOf<Types> {
    let node_id = STRANGER;
    LogIdOf::<Types>::new(LeaderId { term, node_id }, index)
}

#[tokio::test]
async fn unreadable_snapshot_is_not_installed() {
    let mut cluster = Cluster::start(1).await;
    let leader = cluster.leader().await;
    let before = leader.write().await;
    let term = leader.status().term + 1;
    let vote = VoteOf::<Types>::new_committed(term, STRANGER);
    let voters = vec![std::collections::BTreeSet::from([STRANGER])];
    let peers = BTreeMap::from([(STRANGER, leader.config.peer.clone())]);
    let servers = Membership::new(voters, peers).unwrap();
    let last = Some(stranger_log_id(term, before.0 + 100));
    let meta = SnapshotMetaOf::<Types> {
        last_log_id: last,
        last_membership: StoredMembership::new(last, servers),
    };

    let node = &leader.raft.node;
    // The second attempt shows that a rejected snapshot does not block the next transfer.
    for _ in 0..2 {
        let mut incoming = node.begin_snapshot(STRANGER).unwrap();
        incoming.write_all(b"no snapshot at all").unwrap();
        let image = incoming.finish().unwrap();
        let rejected = node.install_snapshot(vote, meta.clone(), image).await;
        assert!(rejected.is_err(), "{rejected:?}");
    }

    assert!(leader.write().await > before);
    cluster.stop().await;
}

#[tokio::test]
async fn entries_that_contradict_the_committed_log_are_rejected() {
    let mut cluster = Cluster::start(1).await;
    let leader = cluster.leader().await;
    let before = leader.write().await;
    let metrics = leader.raft.node.core.openraft.metrics();
    let committed = metrics.borrow_watched().local_committed.unwrap();
    let term = committed.leader_id.term + 1;
    // The request claims that the committed entry is from a later term than it really is.
    let request = AppendEntriesRequest::<Types> {
        vote: VoteOf::<Types>::new_committed(term, STRANGER),
        prev_log_id: Some(stranger_log_id(term, committed.index)),
        entries: Vec::new(),
        leader_commit: None,
    };

    let rejected = leader.raft.node.append(request).await;
    assert!(rejected.is_err(), "{rejected:?}");
    assert!(leader.write().await > before);
    cluster.stop().await;
}

#[tokio::test]
async fn leadership_transfer_to_a_non_voter_is_rejected() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await.id();
    let term = cluster.leader().await.status().term;
    let is_follower = |server: &&TestServer| server.id() != leader;
    let follower = cluster.servers.iter().find(is_follower).unwrap();
    // `STRANGER` asks for a vote, and claims that the leader has transferred leadership to it.
    let vote = VoteOf::<Types>::new(term + 1, STRANGER);
    let mut request = openraft::raft::VoteRequest::new(vote, Some(stranger_log_id(term, 1_000)));
    request.leadership_transfer_from = Some(VoteOf::<Types>::new_committed(term, leader));

    let is_pre_vote = false;
    let rejected = follower.raft.node.vote(request, is_pre_vote).await;
    assert!(rejected.is_err(), "{rejected:?}");
    assert_eq!(follower.raft.node.log_position().term, term);
    cluster.stop().await;
}

#[tokio::test]
async fn server_that_has_only_voted_is_not_initialized() {
    let network = Firewall::default();
    let server = TestServer::start(config(1, None), &network).await.unwrap();
    let node = &server.raft.node;
    let vote = VoteOf::<Types>::new(1, STRANGER);
    // A new server votes only for a candidate whose log ends at the bootstrap entry, index 0.
    let request = openraft::raft::VoteRequest::new(vote, Some(stranger_log_id(0, 0)));

    let is_pre_vote = false;
    let response = node.vote(request, is_pre_vote).await.unwrap();
    assert!(response.vote_granted);
    assert!(!node.is_initialized());
    assert_eq!(node.log_position().term, 1);
    server.stop().await;
}
