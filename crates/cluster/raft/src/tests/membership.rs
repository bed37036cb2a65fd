//! Tests of membership changes and leadership transfer. In these tests, `server.write()` commits a
//! command and returns its Raft index.

use std::collections::BTreeSet;

use openraft::ChangeMembers;

use super::*;

/// Returns the match index of server `id` (the highest log index known to be replicated to it), or
/// `None` if that server is not responding to the leader.
fn matched(leader: &TestServer, id: ServerId) -> Option<Index> {
    let contacts = leader.raft.contacts();
    contacts.get(&id).filter(|contact| contact.responsive)?.matched
}

#[tokio::test]
async fn leader_transfers_leadership() {
    let mut cluster = Cluster::start(3).await;
    let old_id = cluster.leader().await.id();
    let earlier_index = cluster.leader().await.write().await;

    assert!(cluster.leader().await.raft.step_down().await);

    let old = cluster.server(old_id);
    assert!(!old.status().is_leader());
    assert!(old.write().await > earlier_index);
    assert!(old.raft.step_down().await, "a follower has nothing to step down from");
    cluster.stop().await;
}

#[tokio::test]
async fn leader_whose_lease_has_lapsed_steps_down_only_with_a_successor() {
    let mut cluster = Cluster::start(3).await;
    let [leader, ..] = cluster.roles().await;
    let old = cluster.server(leader);
    cluster.network.isolate(leader);
    eventually("the lease lapses", async || !old.status().is_leader()).await;

    let (has_stepped_down, ()) = tokio::join!(old.raft.step_down(), async {
        cluster.network.heal();
    });

    assert!(has_stepped_down);
    assert!(old.status().leader.is_some_and(|new| new != leader));
    cluster.stop().await;
}

#[tokio::test]
async fn single_voter_cannot_step_down_and_still_takes_writes() {
    let mut cluster = Cluster::start(1).await;
    let server = cluster.leader().await;
    assert!(!server.raft.step_down().await);
    server.write().await;
    cluster.stop().await;
}

#[tokio::test]
async fn lease_ends_with_a_leadership_transfer() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    eventually("a read renews the lease", async || {
        drop(leader.raft.wait_until_fresh(Consistency::Default).await);
        leader.raft.leased_read_index().is_some()
    })
    .await;
    let index = leader.write().await;
    assert!(leader.raft.leased_read_index().is_none_or(|read_index| read_index >= index));

    // The successor is elected without waiting for the lease to expire, so the transfer itself must
    // end the lease.
    assert!(leader.raft.step_down().await);
    assert_eq!(leader.raft.leased_read_index(), None);
    cluster.stop().await;
}

#[tokio::test]
async fn server_is_added_promoted_updated_and_removed() {
    let mut cluster = Cluster::start(1).await;
    let network = cluster.network.clone();
    let second = TestServer::start(config(2, None), &network).await.unwrap();
    let id = second.id();
    let peer = second.config.peer.clone();

    // Only the leader can change the membership.
    let rejected = second.raft.change_membership(MembershipChange::Promote([id].into())).await;
    assert_eq!(rejected, Err(ChangeError::NotLeader));

    let leader = cluster.leader().await;
    let change = |change| leader.raft.change_membership(change);
    let index = leader.write().await;
    // A server must be added as a learner before it can be promoted.
    let unknown = change(MembershipChange::Promote([id].into())).await;
    assert!(matches!(unknown, Err(ChangeError::Failed(_))));

    change(MembershipChange::AddLearner(id, peer.clone())).await.unwrap();
    eventually("the learner catches up", async || second.reader.applied() >= index).await;
    eventually("the server knows that it is a learner", async || {
        second.status().role == Role::Learner
    })
    .await;
    eventually("the leader sees its match index", async || matched(leader, id) >= Some(index))
        .await;

    change(MembershipChange::Promote([id].into())).await.unwrap();
    eventually("the learner becomes a voter", async || second.status().role == Role::Follower)
        .await;

    let moved = Peer { name: "moved".to_owned(), address: ([127, 0, 0, 2], 0).into() };
    change(MembershipChange::Update(id, moved.clone())).await.unwrap();
    let knows_new_address = |server: &TestServer| {
        let status = server.status();
        status.servers.iter().any(|server| server.peer == moved && server.voter)
    };
    eventually("both know the new address", async || {
        knows_new_address(leader) && knows_new_address(&second)
    })
    .await;

    change(MembershipChange::Remove([id].into())).await.unwrap();
    eventually("the server is removed", async || leader.status().servers.len() == 1).await;
    leader.write().await;

    // The last voter cannot be removed.
    let remove_leader = MembershipChange::Remove([leader.id()].into());
    let refused = change(remove_leader).await;
    assert!(matches!(refused, Err(ChangeError::Failed(_))));
    second.stop().await;
    cluster.stop().await;
}

#[tokio::test]
async fn cluster_can_be_bootstrapped_only_once() {
    let mut cluster = Cluster::start(3).await;
    cluster.leader().await.write().await;
    cluster.converge().await;

    for server in &cluster.servers {
        eventually("the server knows all members", async || server.status().servers.len() == 3)
            .await;
        assert!(server.status().is_initialized());
        let servers = BTreeMap::from([(server.id(), server.config.peer.clone())]);
        let bootstrapped = server.raft.bootstrap(servers).await;
        assert_eq!(bootstrapped, Err(ChangeError::AlreadyInitialized));
    }
    cluster.stop().await;
}

#[tokio::test]
async fn cluster_size_is_limited() {
    let mut cluster = Cluster::start(1).await;
    let leader = cluster.leader().await;
    let peer = leader.config.peer.clone();
    // The leader is server 1, so this fills the cluster to its limit of 64.
    for number in 2..=64 {
        let learner = MembershipChange::AddLearner(ServerId(number), peer.clone());
        assert_eq!(leader.raft.change_membership(learner).await, Ok(()));
    }

    let one_too_many = MembershipChange::AddLearner(ServerId(65), peer.clone());
    let text = leader.raft.change_membership(one_too_many).await.unwrap_err().to_string();
    assert_eq!(text, "a cluster has at most 64 servers");

    // An existing member can still be added again.
    let known = MembershipChange::AddLearner(ServerId(64), peer);
    assert_eq!(leader.raft.change_membership(known).await, Ok(()));
    cluster.stop().await;
}

#[tokio::test]
async fn server_that_was_never_reached_has_no_match_index() {
    let mut cluster = Cluster::start(1).await;
    let network = cluster.network.clone();
    let second = TestServer::start(config(2, None), &network).await.unwrap();
    let id = second.id();
    let peer = second.config.peer.clone();
    network.isolate(id);
    let leader = cluster.leader().await;

    let added = leader.raft.change_membership(MembershipChange::AddLearner(id, peer)).await;
    assert_eq!(added, Ok(()));
    let index = leader.write().await;
    assert_eq!(matched(leader, id), None);

    network.heal();
    eventually("the learner catches up", async || matched(leader, id) >= Some(index)).await;
    // The learner applies the entry only after it learns that the entry is committed.
    eventually("the learner applies the entry", async || second.reader.applied() >= index).await;
    cluster.stop().await;
}

/// A membership change has two steps. Between them the cluster is in joint consensus, which needs a
/// majority of both the old and the new voters. This test cancels the change after the first step,
/// as if the leader had been deposed.
#[tokio::test]
async fn interrupted_change_can_be_completed() {
    let mut cluster = Cluster::start(1).await;
    let network = cluster.network.clone();
    let second = TestServer::start(config(2, None), &network).await.unwrap();
    // A change of a single voter needs no joint consensus, so two are promoted.
    let third = TestServer::start(config(3, None), &network).await.unwrap();
    let leader = cluster.leader().await;
    for learner in [&second, &third] {
        let add = MembershipChange::AddLearner(learner.id(), learner.config.peer.clone());
        assert_eq!(leader.raft.change_membership(add).await, Ok(()));
        let has_log = async || !learner.status().log_incomplete;
        eventually("the learner catches up", has_log).await;
    }

    // Without the others, the first step cannot be committed, so the change stalls there.
    network.isolate(leader.id());
    let openraft = leader.raft.node.core.openraft.clone();
    let promote = ChangeMembers::AddVoterIds(BTreeSet::from([second.id(), third.id()]));
    let keep_removed_as_learners = true;
    // Leaving the `select!` drops the change, so its second step never runs.
    tokio::select! {
        changed = openraft.change_membership(promote, keep_removed_as_learners) => {
            panic!("{changed:?}")
        }
        () = eventually("joint consensus begins", async || leader.status().joint_consensus) => {}
    }
    network.heal();
    let index = leader.write().await;
    eventually("both servers apply the write", async || {
        [leader, &second]
            .iter()
            .all(|server| server.reader.applied() >= index && server.status().joint_consensus)
    })
    .await;

    let has_three_voters = |server: &TestServer| {
        let status = server.status();
        let voters = status.servers.iter().filter(|server| server.voter).count();
        !status.joint_consensus && voters == 3
    };
    let rejected = second.raft.change_membership(MembershipChange::LeaveJoint).await;
    assert_eq!(rejected, Err(ChangeError::NotLeader));
    assert_eq!(leader.raft.change_membership(MembershipChange::LeaveJoint).await, Ok(()));
    eventually("joint consensus ends with three voters", async || {
        has_three_voters(leader) && has_three_voters(&second)
    })
    .await;

    // With no change in progress, `LeaveJoint` has no effect.
    assert_eq!(leader.raft.change_membership(MembershipChange::LeaveJoint).await, Ok(()));
    assert!(has_three_voters(leader));
    assert!(leader.write().await > index);
    second.stop().await;
    third.stop().await;
    cluster.stop().await;
}
