//! Tests of voter decisions, singly and over the lifetime of whole clusters.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use herald_raft::{ClusterRelation, Identity, Peer, Server, ServerId};
use herald_types::{Member, MemberStatus};

use super::super::Autopilot;
use super::super::fixture::{foreign, id, now, own, peer, server, with};
use super::plan::{Answer, Calls, DEAD_AFTER, Plan, Record, plan};
use super::*;

mod lives;

const LONG: Duration = Duration::from_secs(59);

fn voter(number: u8) -> Server {
    Server {
        id: id(number),
        peer: peer(number),
        voter: true,
    }
}

fn learner(number: u8) -> Server {
    Server {
        voter: false,
        ..voter(number)
    }
}

/// What server 1 knows as the leader.
#[derive(Default)]
struct Known {
    members: Vec<Member>,
    servers: Vec<Server>,
    records: BTreeMap<ServerId, Record>,
    calls: Calls,
}

impl Known {
    fn new(members: &[Member], servers: &[Server]) -> Self {
        Self {
            members: members.to_vec(),
            servers: servers.to_vec(),
            ..Self::default()
        }
    }

    /// Sets how long the server has been silent.
    fn silent(mut self, number: u8, silent: Duration) -> Self {
        self.records.entry(id(number)).or_default().silent = silent;
        self
    }

    /// Sets how long the server has been caught up.
    fn close(mut self, number: u8, close: Duration) -> Self {
        self.records.entry(id(number)).or_default().close = close;
        self
    }

    /// Sets the identity that responds at the server's advertised address.
    fn answers(mut self, number: u8, peer: Peer, standing: ClusterRelation, leaving: bool) -> Self {
        let place = (id(number), peer.address);
        let identity = Identity {
            peer,
            standing,
            leaving,
        };
        self.calls.insert(place, Answer::Identity(identity));
        self
    }

    fn plan(&self) -> Plan {
        let own = own(1, 0);
        plan(
            &own,
            &self.members,
            &self.servers,
            &self.records,
            &self.calls,
        )
    }

    fn change(&self) -> Option<Change> {
        self.plan().change.map(|(change, _)| change)
    }
}

#[expect(
    clippy::unnecessary_wraps,
    reason = "it is compared with what a plan has"
)]
fn remove(numbers: &[u8]) -> Option<Change> {
    Some(Change::Remove(numbers.iter().map(|it| id(*it)).collect()))
}

#[expect(
    clippy::unnecessary_wraps,
    reason = "it is compared with what a plan has"
)]
fn promote(numbers: &[u8]) -> Option<Change> {
    Some(Change::Promote(numbers.iter().map(|it| id(*it)).collect()))
}

/// Returns these servers as alive gossip members.
fn alive(numbers: std::ops::RangeInclusive<u8>) -> Vec<Member> {
    numbers.map(|number| server(number, 0)).collect()
}

fn voters(numbers: std::ops::RangeInclusive<u8>) -> Vec<Server> {
    numbers.map(voter).collect()
}

#[test]
fn a_new_server_is_called_before_it_gets_a_place_and_learns_first() {
    let known = Known::new(&alive(1..=2), &voters(1..=1));
    let plan = known.plan();
    assert_eq!(plan.change, None);
    assert_eq!(plan.calls, BTreeSet::from([(id(2), peer(2).address)]));
    let known = known.answers(2, peer(2), ClusterRelation::Free, false);
    assert_eq!(known.change(), Some(Change::AddLearner(id(2), peer(2))));
}

#[test]
fn a_name_that_nobody_answers_for_gets_no_place() {
    let mut known = Known::new(&alive(1..=2), &voters(1..=1));
    let mut after = |calls| {
        let place = (id(2), peer(2).address);
        known.calls.insert(place, Answer::Silence(calls));
        let plan = known.plan();
        assert_eq!(plan.change, None);
        assert!(plan.soon && plan.calls.is_empty());
        plan.refused
    };
    // It may just be starting.
    assert_eq!(after(1), Vec::<String>::new());
    assert!(after(5)[0].contains("s2 is not added: it does not answer at 10.0.0.2:8300"));
}

#[test]
fn a_server_with_the_log_of_another_cluster_is_told_what_to_do() {
    let known = Known::new(&alive(1..=2), &voters(1..=1));
    let plan = known
        .answers(2, peer(2), ClusterRelation::Foreign, false)
        .plan();
    assert_eq!(plan.change, None);
    assert!(plan.refused[0].contains("the log of another cluster"));
}

#[test]
fn a_guest_of_a_single_server_does_not_become_a_vote_that_can_kill_the_cluster() {
    let servers = [voter(1), learner(2)];
    let known = Known::new(&alive(1..=2), &servers).close(2, LONG);
    assert_eq!(known.plan(), Plan::default());
    // With a third server, both votes add fault tolerance.
    let servers = [voter(1), learner(2), learner(3)];
    let known = Known::new(&alive(1..=3), &servers).close(2, LONG);
    let waits = known.plan();
    assert!(waits.soon && waits.change.is_none());
    assert_eq!(known.close(3, LONG).change(), promote(&[2, 3]));
}

#[test]
fn a_new_server_votes_after_the_stabilization_time_where_that_makes_the_voters_odd() {
    let servers = [voter(1), voter(2), learner(3)];
    let early = Duration::from_millis(9_999);
    let known = Known::new(&alive(1..=3), &servers).close(3, early);
    assert!(known.plan().soon);
    assert_eq!(known.change(), None);
    let known = known.close(3, Duration::from_secs(10));
    assert_eq!(known.change(), promote(&[3]));
}

#[test]
fn a_server_that_never_answered_loses_its_place_after_a_minute() {
    let servers = [voter(1), learner(2)];
    let known = Known::new(&alive(1..=2), &servers).silent(2, LONG);
    assert_eq!(known.change(), None);
    let known = known.silent(2, Duration::from_secs(60));
    assert_eq!(known.change(), remove(&[2]));
}

#[test]
fn servers_of_others_are_left_alone() {
    for other in [
        foreign(server(2, 0)),
        with(server(2, 0), "dc", "dc2"),
        with(server(2, 0), "role", "node"),
        now(server(2, 0), MemberStatus::Failed),
        now(server(2, 0), MemberStatus::Leaving),
    ] {
        let known = Known::new(&[server(1, 0), other], &voters(1..=1));
        let known = known.answers(2, peer(2), ClusterRelation::Free, false);
        assert_eq!(known.plan(), Plan::default());
    }
}

#[test]
fn a_server_that_only_reads_never_votes() {
    let reads = with(server(3, 0), "read_replica", "1");
    let servers = [voter(1), voter(2), learner(3)];
    let known = Known::new(&[server(1, 0), server(2, 0), reads], &servers);
    assert_eq!(known.close(3, LONG).plan(), Plan::default());
}

#[test]
fn a_voter_loses_its_place_neither_to_gossip_alone_nor_to_silence_alone() {
    let mut members = alive(1..=4);
    members[3].status = MemberStatus::Failed;
    // It answers the leader.
    let known = Known::new(&members, &voters(1..=4));
    assert_eq!(known.change(), None);
    let restarts = known.silent(4, DEAD_AFTER / 2);
    assert_eq!(restarts.change(), None);
    assert!(restarts.plan().soon);
    assert_eq!(restarts.silent(4, DEAD_AFTER).change(), remove(&[4]));
    // Others still see it.
    let known = Known::new(&alive(1..=4), &voters(1..=4)).silent(4, LONG);
    assert_eq!(known.change(), None);
}

#[test]
fn a_server_that_leaves_goes_once_it_confirms_that_or_is_gone() {
    let mut members = alive(1..=3);
    members[2].status = MemberStatus::Left;
    let known = || Known::new(&members, &voters(1..=3));
    let plan = known().plan();
    assert_eq!(plan.change, None);
    assert_eq!(plan.calls, BTreeSet::from([(id(3), peer(3).address)]));
    let denies = known().answers(3, peer(3), ClusterRelation::Proven, false);
    assert_eq!(denies.change(), None);
    let somebody = known().answers(3, peer(3), ClusterRelation::Foreign, true);
    assert_eq!(somebody.change(), None);
    let confirms = known().answers(3, peer(3), ClusterRelation::Proven, true);
    assert_eq!(confirms.change(), remove(&[3]));
    assert_eq!(known().silent(3, DEAD_AFTER).change(), remove(&[3]));
}

#[test]
fn a_server_that_leaves_beside_a_dead_one_takes_the_dead_vote_with_it() {
    let members = [
        server(1, 0),
        now(server(2, 0), MemberStatus::Left),
        now(server(3, 0), MemberStatus::Failed),
    ];
    let known = Known::new(&members, &voters(1..=3)).silent(3, LONG);
    let known = known.answers(2, peer(2), ClusterRelation::Proven, true);
    assert_eq!(known.change(), remove(&[2, 3]));
}

#[test]
fn no_leave_takes_the_majority_from_the_voters_that_are_alive() {
    let members = [
        server(1, 0),
        now(server(2, 0), MemberStatus::Left),
        now(server(3, 0), MemberStatus::Failed),
    ];
    let known = Known::new(&members, &voters(1..=3)).silent(2, LONG);
    let plan = known.plan();
    assert_eq!(plan.change, None);
    assert!(plan.refused[0].contains("s2 stays a voter"), "{plan:?}");
    // A learner does not count towards the majority.
    let servers = [voter(1), learner(2), voter(3)];
    let known = Known::new(&members, &servers).silent(2, LONG);
    assert_eq!(known.change(), remove(&[2]));
}

#[test]
fn a_rebuilt_machine_enters_as_new_and_replaces_its_dead_namesake() {
    let rebuilt = Member {
        name: "S3".to_owned(),
        ..server(9, 0)
    };
    let place = Peer {
        name: "S3".to_owned(),
        ..peer(9)
    };
    let members = [server(1, 0), server(2, 0), rebuilt];
    // The old server responds, so another machine has taken its name.
    let known = Known::new(&members, &voters(1..=3));
    let known = known.answers(9, place.clone(), ClusterRelation::Free, false);
    let plan = known.plan();
    assert_eq!(plan.change, None);
    assert!(plan.refused[0].contains("has its name"), "{plan:?}");
    let known = known.silent(3, DEAD_AFTER);
    assert_eq!(
        known.change(),
        Some(Change::AddLearner(id(9), place.clone()))
    );
    // The new server is promoted first, so there are never only two voters.
    let with_new = |voter| {
        let new = Server {
            id: id(9),
            peer: place.clone(),
            voter,
        };
        let servers = [voters(1..=3), vec![new]].concat();
        Known::new(&members, &servers)
            .silent(3, LONG)
            .close(9, LONG)
    };
    assert_eq!(with_new(false).change(), promote(&[9]));
    let (change, why) = with_new(true).plan().change.unwrap();
    assert_eq!(Some(change), remove(&[3]));
    assert!(why.starts_with("the former s3 goes, dead: "), "{why}");
}

#[test]
fn a_voter_moves_once_it_has_proven_at_the_new_place_who_it_is() {
    let there = Peer {
        address: ([10, 9, 9, 9], 8300).into(),
        ..peer(2)
    };
    let moved = Member {
        address: there.address.ip(),
        ..server(2, 0)
    };
    let known = || Known::new(&[server(1, 0), moved.clone()], &voters(1..=2));
    let plan = known().plan();
    assert_eq!(plan.change, None);
    assert_eq!(plan.calls, BTreeSet::from([(id(2), there.address)]));
    for standing in [ClusterRelation::Foreign, ClusterRelation::Free] {
        let known = known().answers(2, there.clone(), standing, false);
        let plan = known.plan();
        assert_eq!(plan.change, None, "{standing:?}");
        assert!(plan.refused[0].contains("s2 keeps its place"), "{plan:?}");
    }
    // The real server responds through a relay, and reports its own address.
    let mut relayed = known();
    let identity = Identity {
        peer: peer(2),
        standing: ClusterRelation::Proven,
        leaving: false,
    };
    let place = (id(2), there.address);
    relayed.calls.insert(place, Answer::Identity(identity));
    assert_eq!(relayed.change(), None);
    let known = known().answers(2, there.clone(), ClusterRelation::Proven, false);
    assert_eq!(known.change(), Some(Change::Update(id(2), there)));
}

#[test]
fn a_second_member_with_the_id_of_a_voter_changes_nothing() {
    let double = Member {
        name: "double".to_owned(),
        ..with(server(9, 0), "id", &id(2).to_string())
    };
    for members in [
        [server(1, 0), server(2, 0), double.clone()],
        [server(1, 0), double, server(2, 0)],
    ] {
        assert_eq!(Known::new(&members, &voters(1..=2)).plan(), Plan::default());
    }
}

#[test]
fn this_server_knows_its_own_address_from_its_configuration() {
    let elsewhere = Member {
        address: [10, 9, 9, 9].into(),
        ..server(1, 0)
    };
    let known = Known::new(&[elsewhere], &voters(1..=1));
    assert_eq!(known.plan(), Plan::default());
    let before = Server {
        peer: peer(9),
        ..voter(1)
    };
    let known = Known::new(&alive(1..=1), &[before]);
    assert_eq!(known.change(), Some(Change::Update(id(1), peer(1))));
}

#[test]
fn two_servers_that_lead_alone_are_not_put_together() {
    let own = OwnServer {
        bootstrap: true,
        ..own(1, 0)
    };
    let members = [server(1, 0), with(server(2, 0), "bootstrap", "1")];
    let plan = plan(&own, &members, &[voter(1)], &BTreeMap::new(), &Calls::new());
    assert_eq!(plan.change, None);
    assert!(plan.refused[0].contains("s2 is not added"), "{plan:?}");
}

#[tokio::test(start_paused = true)]
async fn made_up_names_do_not_flood_the_log() {
    let (mut refusals, start) = (Refusals::default(), clock::now());
    let names = |names: std::ops::Range<u32>| names.map(|name| name.to_string()).collect();
    assert_eq!(refusals.log(names(0..3), start), 3);
    assert_eq!(refusals.log(names(0..3), start), 0);
    assert_eq!(refusals.log(names(0..1_000), start), 7);
    let later = start + Duration::from_secs(60);
    assert_eq!(refusals.log(names(0..1_000), later), 10);
    assert_eq!(refusals.log(names(0..3), start + REMIND), 3);
}
