//! Tests the leader's decisions to add, promote and remove servers, one decision at a time.
//! The submodule `lifecycle` tests sequences of decisions.
//!
//! Servers are identified by number, and server 1 leads. `server(number, 0)` is a server's gossip
//! member, without `bootstrap_expect`; `voter` and `learner` are its entry in the Raft
//! configuration.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use herald_raft::{ClusterRelation, Identity, Peer, Server, ServerId};
use herald_types::{Member, MemberStatus};

use super::super::fixture::{as_consul, id, local_server, peer, server, with_status, with_tag};
use super::plan::{DEAD_AFTER, Observation, Plan, ProbeResult, ProbeResults, plan};
use super::*;
use herald_store::cluster::Autopilot;

mod lifecycle;

/// Long enough for a learner to be promoted or a voter to count as dead, but just below the minute
/// after which a silent learner is removed.
const LONG: Duration = Duration::from_secs(59);

fn voter(number: u8) -> Server {
    Server { id: id(number), peer: peer(number), voter: true }
}

fn learner(number: u8) -> Server {
    Server { voter: false, ..voter(number) }
}

/// What server 1 knows as the leader.
#[derive(Default)]
struct Scenario {
    members: Vec<Member>,
    servers: Vec<Server>,
    observations: BTreeMap<ServerId, Observation>,
    probe_results: ProbeResults,
}

impl Scenario {
    fn new(members: &[Member], servers: &[Server]) -> Self {
        Self { members: members.to_vec(), servers: servers.to_vec(), ..Self::default() }
    }

    /// Sets how long server `number` has not responded to the leader.
    fn silent(mut self, number: u8, silent: Duration) -> Self {
        self.observations.entry(id(number)).or_default().silent_for = silent;
        self
    }

    /// Sets how long server `number` has been caught up with the leader's log.
    fn caught_up(mut self, number: u8, duration: Duration) -> Self {
        self.observations.entry(id(number)).or_default().caught_up_for = duration;
        self
    }

    /// Records that a probe of server `number` at `peer.address` was answered with this identity.
    fn responds_as(self, number: u8, peer: Peer, relation: ClusterRelation) -> Self {
        self.responds_with(number, Identity { peer, relation, leaving: false })
    }

    /// Like `responds_as`, for a server that says that it is leaving the cluster.
    fn responds_as_leaving(self, number: u8, peer: Peer, relation: ClusterRelation) -> Self {
        self.responds_with(number, Identity { peer, relation, leaving: true })
    }

    fn responds_with(mut self, number: u8, identity: Identity) -> Self {
        let endpoint = (id(number), identity.peer.address);
        self.probe_results.insert(endpoint, ProbeResult::Identity(identity));
        self
    }

    fn plan(&self) -> Plan {
        let local = local_server(1, 0);
        plan(&local, &self.members, &self.servers, &self.observations, &self.probe_results)
    }

    fn change(&self) -> Option<MembershipChange> {
        self.plan().decision.map(|decision| decision.change)
    }
}

#[expect(clippy::unnecessary_wraps, reason = "the result is compared with `Scenario::change`")]
fn remove(numbers: &[u8]) -> Option<MembershipChange> {
    Some(MembershipChange::Remove(numbers.iter().map(|number| id(*number)).collect()))
}

#[expect(clippy::unnecessary_wraps, reason = "the result is compared with `Scenario::change`")]
fn promote(numbers: &[u8]) -> Option<MembershipChange> {
    Some(MembershipChange::Promote(numbers.iter().map(|number| id(*number)).collect()))
}

/// Returns these servers as alive gossip members.
fn alive(numbers: std::ops::RangeInclusive<u8>) -> Vec<Member> {
    numbers.map(|number| server(number, 0)).collect()
}

fn voters(numbers: std::ops::RangeInclusive<u8>) -> Vec<Server> {
    numbers.map(voter).collect()
}

#[test]
fn new_server_is_probed_then_added_as_learner() {
    let scenario = Scenario::new(&alive(1..=2), &voters(1..=1));
    let plan = scenario.plan();
    assert_eq!(plan.decision, None);
    assert_eq!(plan.probes, BTreeSet::from([(id(2), peer(2).address)]));

    let scenario = scenario.responds_as(2, peer(2), ClusterRelation::NoCluster);
    assert_eq!(scenario.change(), Some(MembershipChange::AddLearner(id(2), peer(2))));
}

#[test]
fn forced_leave_removes_a_silent_voter_that_gossip_does_not_list() {
    let forced_out = |silent_for| {
        let mut scenario = Scenario::new(&alive(1..=2), &voters(1..=3)).silent(3, silent_for);
        assert_eq!(scenario.change(), None);
        let observation = scenario.observations.entry(id(3)).or_default();
        observation.is_forced_out = true;
        scenario.change()
    };

    assert_eq!(forced_out(LONG), remove(&[3]));
    // A server that still responds must confirm the leave itself.
    assert_eq!(forced_out(Duration::ZERO), None);
}

#[test]
fn unresponsive_server_is_not_added() {
    let mut scenario = Scenario::new(&alive(1..=2), &voters(1..=1));
    let mut rejections_after = |failed_probes| {
        let endpoint = (id(2), peer(2).address);
        scenario.probe_results.insert(endpoint, ProbeResult::NoResponse(failed_probes));
        let plan = scenario.plan();
        assert_eq!(plan.decision, None);
        assert!(plan.recheck_soon && plan.probes.is_empty());
        plan.rejected
    };

    // One failed probe is not reported, since the server may still be starting.
    assert_eq!(rejections_after(1), Vec::<String>::new());
    assert!(
        rejections_after(5)[0].contains("s2 is not added: it does not respond at 10.0.0.2:8300")
    );
}

#[test]
fn server_with_foreign_log_is_rejected_with_advice() {
    let scenario = Scenario::new(&alive(1..=2), &voters(1..=1));
    let plan = scenario.responds_as(2, peer(2), ClusterRelation::OtherCluster).plan();
    assert_eq!(plan.decision, None);
    assert!(plan.rejected[0].contains("the log of another cluster"));
}

#[test]
fn single_voter_does_not_promote_a_lone_learner() {
    let servers = [voter(1), learner(2)];
    let scenario = Scenario::new(&alive(1..=2), &servers).caught_up(2, LONG);
    assert_eq!(scenario.plan(), Plan::default());

    // With a third server, both learners are promoted together, once both have caught up.
    let servers = [voter(1), learner(2), learner(3)];
    let scenario = Scenario::new(&alive(1..=3), &servers).caught_up(2, LONG);
    let plan = scenario.plan();
    assert!(plan.recheck_soon && plan.decision.is_none());
    assert_eq!(scenario.caught_up(3, LONG).change(), promote(&[2, 3]));
}

#[test]
fn stable_learner_is_promoted_if_that_makes_the_voter_count_odd() {
    let servers = [voter(1), voter(2), learner(3)];
    // This is just below the default stabilization time of 10 s.
    let early = Duration::from_millis(9_999);
    let scenario = Scenario::new(&alive(1..=3), &servers).caught_up(3, early);
    assert!(scenario.plan().recheck_soon);
    assert_eq!(scenario.change(), None);

    let scenario = scenario.caught_up(3, Duration::from_secs(10));
    assert_eq!(scenario.change(), promote(&[3]));
}

#[test]
fn silent_learner_is_removed_after_a_minute() {
    let servers = [voter(1), learner(2)];
    let scenario = Scenario::new(&alive(1..=2), &servers).silent(2, LONG);
    assert_eq!(scenario.change(), None);

    let scenario = scenario.silent(2, Duration::from_secs(60));
    assert_eq!(scenario.change(), remove(&[2]));
}

#[test]
fn ineligible_members_are_ignored() {
    for other in [
        as_consul(server(2, 0)),
        with_tag(server(2, 0), "dc", "dc2"),
        with_tag(server(2, 0), "role", "node"),
        with_status(server(2, 0), MemberStatus::Failed),
        with_status(server(2, 0), MemberStatus::Leaving),
    ] {
        let scenario = Scenario::new(&[server(1, 0), other], &voters(1..=1)).responds_as(
            2,
            peer(2),
            ClusterRelation::NoCluster,
        );
        assert_eq!(scenario.plan(), Plan::default());
    }
}

#[test]
fn read_replica_is_never_promoted() {
    let replica = with_tag(server(3, 0), "read_replica", "1");
    let servers = [voter(1), voter(2), learner(3)];
    let scenario = Scenario::new(&[server(1, 0), server(2, 0), replica], &servers);
    assert_eq!(scenario.caught_up(3, LONG).plan(), Plan::default());
}

#[test]
fn voter_is_removed_only_if_failed_in_gossip_and_silent_to_the_leader() {
    let mut members = alive(1..=4);
    members[3].status = MemberStatus::Failed;
    // Gossip reports s4 as failed, but s4 still responds to the leader.
    let scenario = Scenario::new(&members, &voters(1..=4));
    assert_eq!(scenario.change(), None);

    let briefly_silent = scenario.silent(4, DEAD_AFTER / 2);
    assert_eq!(briefly_silent.change(), None);
    assert!(briefly_silent.plan().recheck_soon);
    assert_eq!(briefly_silent.silent(4, DEAD_AFTER).change(), remove(&[4]));

    // s4 does not respond to the leader, but gossip reports it as alive.
    let scenario = Scenario::new(&alive(1..=4), &voters(1..=4)).silent(4, LONG);
    assert_eq!(scenario.change(), None);
}

#[test]
fn server_that_has_left_is_removed_once_it_confirms_or_is_silent() {
    let mut members = alive(1..=3);
    members[2].status = MemberStatus::Left;
    let scenario = || Scenario::new(&members, &voters(1..=3));
    let plan = scenario().plan();
    assert_eq!(plan.decision, None);
    assert_eq!(plan.probes, BTreeSet::from([(id(3), peer(3).address)]));

    let denies = scenario().responds_as(3, peer(3), ClusterRelation::SameCluster);
    assert_eq!(denies.change(), None);

    let impostor = scenario().responds_as_leaving(3, peer(3), ClusterRelation::OtherCluster);
    assert_eq!(impostor.change(), None);

    let confirms = scenario().responds_as_leaving(3, peer(3), ClusterRelation::SameCluster);
    assert_eq!(confirms.change(), remove(&[3]));
    assert_eq!(scenario().silent(3, DEAD_AFTER).change(), remove(&[3]));
}

#[test]
fn dead_voter_is_removed_with_a_leaving_voter_to_keep_a_majority() {
    let members = [
        server(1, 0),
        with_status(server(2, 0), MemberStatus::Left),
        with_status(server(3, 0), MemberStatus::Failed),
    ];
    let scenario = Scenario::new(&members, &voters(1..=3)).silent(3, LONG).responds_as_leaving(
        2,
        peer(2),
        ClusterRelation::SameCluster,
    );
    assert_eq!(scenario.change(), remove(&[2, 3]));
}

#[test]
fn voter_that_has_left_stays_if_its_removal_would_lose_the_majority() {
    let members = [
        server(1, 0),
        with_status(server(2, 0), MemberStatus::Left),
        with_status(server(3, 0), MemberStatus::Failed),
    ];
    // s3 still responds to the leader, so it is not dead and cannot be removed together with s2.
    let scenario = Scenario::new(&members, &voters(1..=3)).silent(2, LONG);
    let plan = scenario.plan();
    assert_eq!(plan.decision, None);
    assert!(plan.rejected[0].contains("s2 stays a voter"), "{plan:?}");

    // A learner does not count towards the majority.
    let servers = [voter(1), learner(2), voter(3)];
    let scenario = Scenario::new(&members, &servers).silent(2, LONG);
    assert_eq!(scenario.change(), remove(&[2]));
}

#[test]
fn rebuilt_machine_joins_as_a_new_server_and_replaces_the_dead_one() {
    // The rebuilt machine has the new ID 9. Server names are case-insensitive, so `S3` is `s3`.
    let rebuilt = Member { name: "S3".to_owned(), ..server(9, 0) };
    let rebuilt_peer = Peer { name: "S3".to_owned(), ..peer(9) };
    let members = [server(1, 0), server(2, 0), rebuilt];

    // The old s3 still responds to the leader, so the new machine is rejected for using its name.
    let scenario = Scenario::new(&members, &voters(1..=3)).responds_as(
        9,
        rebuilt_peer.clone(),
        ClusterRelation::NoCluster,
    );
    let plan = scenario.plan();
    assert_eq!(plan.decision, None);
    assert!(plan.rejected[0].contains("has its name"), "{plan:?}");

    let scenario = scenario.silent(3, DEAD_AFTER);
    assert_eq!(scenario.change(), Some(MembershipChange::AddLearner(id(9), rebuilt_peer.clone())));

    // The new server is promoted first, so there are never only two voters.
    let with_new_as_voter = |voter| {
        let new = Server { id: id(9), peer: rebuilt_peer.clone(), voter };
        let servers = [voters(1..=3), vec![new]].concat();
        Scenario::new(&members, &servers).silent(3, LONG).caught_up(9, LONG)
    };
    assert_eq!(with_new_as_voter(false).change(), promote(&[9]));
    let Decision { change, reason } = with_new_as_voter(true).plan().decision.unwrap();
    assert_eq!(Some(change), remove(&[3]));
    assert!(reason.starts_with("the former s3 is dead and removed: "), "{reason}");
}

#[test]
fn voter_moves_after_proving_identity_at_new_address() {
    let new_peer = Peer { address: ([10, 9, 9, 9], 8300).into(), ..peer(2) };
    let moved = Member { address: new_peer.address.ip(), ..server(2, 0) };
    let scenario = || Scenario::new(&[server(1, 0), moved.clone()], &voters(1..=2));
    let plan = scenario().plan();
    assert_eq!(plan.decision, None);
    assert_eq!(plan.probes, BTreeSet::from([(id(2), new_peer.address)]));

    for relation in [ClusterRelation::OtherCluster, ClusterRelation::NoCluster] {
        let scenario = scenario().responds_as(2, new_peer.clone(), relation);
        let plan = scenario.plan();
        assert_eq!(plan.decision, None, "{relation:?}");
        assert!(plan.rejected[0].contains("s2 stays at"), "{plan:?}");
    }

    // The new address only relays to the real server, which still reports its old address.
    let mut relayed = scenario();
    let identity =
        Identity { peer: peer(2), relation: ClusterRelation::SameCluster, leaving: false };
    let endpoint = (id(2), new_peer.address);
    relayed.probe_results.insert(endpoint, ProbeResult::Identity(identity));
    assert_eq!(relayed.change(), None);

    let scenario = scenario().responds_as(2, new_peer.clone(), ClusterRelation::SameCluster);
    assert_eq!(scenario.change(), Some(MembershipChange::Update(id(2), new_peer)));
}

#[test]
fn a_second_member_with_the_id_of_a_voter_changes_nothing() {
    let double =
        Member { name: "double".to_owned(), ..with_tag(server(9, 0), "id", &id(2).to_string()) };
    for members in
        [[server(1, 0), server(2, 0), double.clone()], [server(1, 0), double, server(2, 0)]]
    {
        assert_eq!(Scenario::new(&members, &voters(1..=2)).plan(), Plan::default());
    }
}

#[test]
fn local_address_comes_from_the_agent_configuration_not_from_gossip() {
    // Gossip lists the local server at a wrong address.
    let elsewhere = Member { address: [10, 9, 9, 9].into(), ..server(1, 0) };
    let scenario = Scenario::new(&[elsewhere], &voters(1..=1));
    assert_eq!(scenario.plan(), Plan::default());

    // The Raft configuration has an outdated name and address for the local server.
    let before = Server { peer: peer(9), ..voter(1) };
    let scenario = Scenario::new(&alive(1..=1), &[before]);
    assert_eq!(scenario.change(), Some(MembershipChange::Update(id(1), peer(1))));
}

#[test]
fn two_bootstrap_servers_are_not_merged() {
    let local = LocalServer { bootstrap: true, ..local_server(1, 0) };
    let members = [server(1, 0), with_tag(server(2, 0), "bootstrap", "1")];
    let plan = plan(&local, &members, &[voter(1)], &BTreeMap::new(), &ProbeResults::new());
    assert_eq!(plan.decision, None);
    assert!(plan.rejected[0].contains("s2 is not added"), "{plan:?}");
}

/// `log` takes the current rejection messages, and returns how many of them it logged.
#[tokio::test(start_paused = true)]
async fn rejections_are_deduplicated_and_rate_limited_in_the_log() {
    let mut rejections = RejectionLog::default();
    let start = clock::now();
    let names = |names: std::ops::Range<u32>| names.map(|name| name.to_string()).collect();

    assert_eq!(rejections.log(names(0..3), start), 3);
    assert_eq!(rejections.log(names(0..3), start), 0);
    // At most ten rejections are logged per minute, and the first call has used three of them.
    assert_eq!(rejections.log(names(0..1_000), start), 7);
    let later = start + Duration::from_secs(60);
    assert_eq!(rejections.log(names(0..1_000), later), 10);
    // A rejection that still applies is logged again after `REPEAT_INTERVAL`.
    assert_eq!(rejections.log(names(0..3), start + REPEAT_INTERVAL), 3);
}

#[test]
fn update_of_a_server_names_only_what_has_changed() {
    let peer = |name: &str, host| herald_raft::Peer {
        name: name.to_owned(),
        address: ([10, 0, 0, host], 8300).into(),
    };
    let describe = |new| super::plan::describe_update(&peer("s1", 1), &new);
    let moved = "moved from 10.0.0.1:8300 to 10.0.0.2:8300";
    assert_eq!(describe(peer("s1", 2)), format!("s1 {moved}"));
    assert_eq!(describe(peer("t1", 1)), "s1 was renamed to t1");
    assert_eq!(describe(peer("t1", 2)), format!("s1 was renamed to t1 and {moved}"));
}

#[test]
fn leader_that_has_lost_its_vote_is_promoted() {
    let scenario = Scenario::new(&alive(1..=3), &[learner(1), voter(2), voter(3)]);
    assert_eq!(scenario.change(), promote(&[1]));
}
