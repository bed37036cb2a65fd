//! Tests of the status transitions caused by joins, failures and intents. An intent is a broadcast
//! that announces a join or a leave at a Lamport time. The local node is named `own`.
//!
//! The number in `join("m", 2)`, `die` and `node` is the last byte of the node's IP address. The
//! number in `join_intent("m", 10)` and the other intents, and beside a status, is a Lamport time.

use std::time::Duration;

use super::*;
use crate::actions::StreamRequest;
use crate::serf::SnapshotRecord;
use crate::serf::state::{PushPullState, TimedEvent};

use MemberStatus::{Alive, Failed, Leaving, Left};

/// Creates a harness with a member `m` that has the given `status` and whose last intent was at
/// Lamport time 10.
fn harness_with(status: MemberStatus) -> Harness {
    let mut harness = Harness::new();
    harness.join("m", 2);
    match status {
        Alive | Failed => harness.join_intent("m", 10),
        _ => harness.leave_intent("m", 10),
    }
    if matches!(status, Failed | Left) {
        harness.die("m", 2);
    }
    assert_eq!(harness.status("m"), Some((status, 10)));
    harness.take_broadcasts();
    harness.actions.clear();
    harness
}

/// An input about the member `m`: a leave or join intent with its Lamport time, or SWIM reporting
/// that the member is dead or alive again.
#[derive(Clone, Copy, Debug)]
enum Stimulus {
    Leave(u64),
    Join(u64),
    Die,
    Revive,
}

#[test]
fn status_transitions_match_table() {
    use Stimulus::{Die, Join, Leave, Revive};
    // Columns: status before, input, status after, Lamport time of that status, whether the input
    // is rebroadcast, and the member change that is reported.
    let table = [
        (Alive, Leave(11), Leaving, 11, true, None),
        (Alive, Leave(10), Alive, 10, false, None),
        (Alive, Leave(9), Alive, 10, false, None),
        (Alive, Join(11), Alive, 11, true, None),
        (Alive, Join(10), Alive, 10, false, None),
        (Alive, Die, Failed, 10, false, Some(MemberChange::Failed)),
        (Leaving, Leave(11), Leaving, 11, true, None),
        (Leaving, Leave(10), Leaving, 10, false, None),
        (Leaving, Join(11), Alive, 11, true, None),
        (Leaving, Join(10), Leaving, 10, false, None),
        (Leaving, Die, Left, 10, false, Some(MemberChange::Left)),
        (Leaving, Revive, Alive, 10, false, Some(MemberChange::Joined)),
        (Left, Leave(11), Left, 11, true, None),
        (Left, Leave(10), Left, 10, false, None),
        (Left, Join(11), Left, 11, true, None),
        (Left, Die, Left, 10, false, None),
        (Left, Revive, Alive, 10, false, Some(MemberChange::Joined)),
        (Failed, Leave(11), Left, 11, true, Some(MemberChange::Left)),
        (Failed, Leave(10), Failed, 10, false, None),
        (Failed, Join(11), Failed, 11, true, None),
        (Failed, Join(9), Failed, 10, false, None),
        (Failed, Die, Failed, 10, false, None),
        (Failed, Revive, Alive, 10, false, Some(MemberChange::Joined)),
    ];
    for (before, stimulus, status, time, rebroadcast, notified) in table {
        let mut harness = harness_with(before);
        match stimulus {
            Leave(time) => harness.leave_intent("m", time),
            Join(time) => harness.join_intent("m", time),
            Die => harness.die("m", 2),
            Revive => harness.join("m", 2),
        }

        let row = format!("{before:?} {stimulus:?}");
        assert_eq!(harness.status("m"), Some((status, time)), "{row}");
        assert_eq!(!harness.take_broadcasts().is_empty(), rebroadcast, "{row}");
        let expected = match notified {
            Some(change) => vec![(change, "m".to_owned())],
            None => Vec::new(),
        };
        assert_eq!(harness.changes(), expected, "{row}");
    }
}

#[test]
fn intents_for_unknown_nodes_are_buffered_and_rebroadcast_once() {
    let mut harness = Harness::new();
    harness.leave_intent("goes", 20);
    harness.leave_intent("goes", 20);
    harness.join_intent("comes", 21);
    assert_eq!(harness.take_broadcasts().len(), 2);

    harness.join("goes", 2);
    harness.join("comes", 3);
    assert_eq!(harness.status("goes"), Some((Leaving, 20)));
    assert_eq!(harness.status("comes"), Some((Alive, 21)));

    harness.die("goes", 2);
    let left = (MemberChange::Left, "goes".to_owned());
    assert_eq!(harness.changes().last(), Some(&left));
}

#[test]
fn leave_intent_about_self_is_refuted() {
    let mut harness = Harness::new();
    harness.join("m", 2);
    harness.leave_intent("own", 500);
    assert_eq!(harness.status("own"), Some((Alive, 501)));
    let broadcasts = harness.take_broadcasts();
    let join = message::Join { time: 501, node: "own" };
    assert_eq!(broadcasts.len(), 1);
    assert_eq!(Message::decode(&broadcasts[0]), Ok(Message::Join(join)));

    // A delayed duplicate is stale.
    harness.leave_intent("own", 500);
    assert_eq!(harness.take_broadcasts(), Vec::<Vec<u8>>::new());
}

#[test]
fn local_node_cannot_be_pruned() {
    let mut harness = Harness::new();
    harness.join("m", 2);
    harness.prune_intent("own", 500);
    harness.advance(Duration::from_secs(60));

    assert_eq!(harness.status("own"), Some((Alive, 501)));
}

#[test]
fn an_intent_from_the_far_future_is_ignored() {
    let mut harness = harness_with(Alive);
    harness.leave_intent("m", u64::MAX);
    // A time may be at most 2^32 ahead of the local clock.
    harness.join_intent("m", 1 << 40);

    assert_eq!(harness.status("m"), Some((Alive, 10)));
    assert_eq!(harness.layer.clock.time(), 11);
    assert_eq!(harness.take_broadcasts(), Vec::<Vec<u8>>::new());
}

#[test]
fn force_leave_marks_a_failed_member_as_left() {
    let mut harness = harness_with(Failed);
    // An intent is broadcast only if there is a live peer.
    harness.join("other", 3);
    harness.actions.clear();

    let prune = false;
    harness.layer.force_leave(harness.now, "m", prune, &mut harness.actions).unwrap();

    assert_eq!(harness.status("m"), Some((Left, 11)));
    assert_eq!(harness.changes(), [(MemberChange::Left, "m".to_owned())]);
    let leave = message::Leave { time: 11, node: "m", prune };
    let broadcasts = harness.take_broadcasts();
    assert_eq!(Message::decode(&broadcasts[0]), Ok(Message::Leave(leave)));
}

#[test]
fn pruning_a_failed_member_removes_it_immediately() {
    let mut harness = harness_with(Failed);
    harness.prune_intent("m", 11);

    assert_eq!(harness.status("m"), None);
    let expected = [(MemberChange::Left, "m".to_owned()), (MemberChange::Reaped, "m".to_owned())];
    assert_eq!(harness.changes(), expected);
    assert_eq!(harness.layer.to_forget.len(), 1);
    assert!(!harness.layer.members.has_address(address(2)));
}

#[test]
fn pruning_a_leaving_member_is_delayed() {
    let mut harness = harness_with(Alive);
    harness.prune_intent("m", 11);
    // A second intent does not schedule another removal.
    harness.prune_intent("m", 12);
    // Removal waits for the broadcast timeout (5 s) plus the propagation delay (3 s).
    let wait = Duration::from_secs(5 + 3);
    assert_eq!(harness.layer.deadline(), harness.now + wait);

    harness.advance(Duration::from_millis(7_999));
    assert_eq!(harness.status("m"), Some((Leaving, 12)));

    harness.advance(Duration::from_millis(1));
    assert_eq!(harness.status("m"), None);

    // A member that refutes the leave in the meantime is not removed.
    let mut harness = harness_with(Alive);
    harness.prune_intent("m", 11);
    harness.join_intent("m", 12);
    harness.advance(wait);
    assert_eq!(harness.status("m"), Some((Alive, 12)));

    // A member that refutes the leave and then fails is not removed either, because the forced
    // leave predates the failure.
    let mut harness = harness_with(Alive);
    harness.prune_intent("m", 11);
    harness.join_intent("m", 12);
    harness.die("m", 2);
    harness.advance(wait);
    assert_eq!(harness.status("m"), Some((Failed, 12)));
}

#[test]
fn failed_and_left_members_are_reaped_after_timeout() {
    for (status, hours) in [(Failed, 72), (Left, 24)] {
        let mut harness = harness_with(status);
        let time = Duration::from_secs(hours * 3_600);
        harness.advance(time);
        assert!(harness.status("m").is_some(), "{status:?}");

        harness.take_notices();
        // The next scan for members to reap runs 15 s later.
        harness.advance(Duration::from_secs(15));
        assert_eq!(harness.status("m"), None, "{status:?}");
        assert_eq!(harness.changes(), [(MemberChange::Reaped, "m".to_owned())]);
    }

    // An alive member is never reaped.
    let mut harness = harness_with(Alive);
    harness.advance(Duration::from_secs(1_000 * 3_600));
    assert!(harness.status("m").is_some());
}

#[test]
fn member_with_a_short_reconnect_timeout_tag_is_reaped_sooner() {
    let mut harness = Harness::new();
    let mut short_lived = node("m", 2);
    let short_timeout_tags = tags(&[("rc_tm", "1m0s")]);
    short_lived.meta = meta::encode(&short_timeout_tags).unwrap().into();
    harness.event(Event::Joined(&short_lived));
    harness.die("m", 2);
    harness.advance(Duration::from_secs(60));
    assert!(harness.status("m").is_some());

    // The next scan for members to reap runs 15 s later.
    harness.advance(Duration::from_secs(15));
    assert_eq!(harness.status("m"), None);
}

#[test]
fn reconnects_only_to_failed_members() {
    let attempts = |status| {
        let mut harness = harness_with(status);
        // A reconnect attempt is due every 30 s.
        harness.advance(Duration::from_secs(30));
        std::mem::take(&mut harness.actions.requests)
    };
    let to = address(2);
    assert_eq!(attempts(Failed), [StreamRequest::PushPull { to, join: true }]);
    assert_eq!(attempts(Left), []);
    assert_eq!(attempts(Alive), []);
}

#[test]
fn reconnect_probability_falls_with_pool_size() {
    let mut harness = harness_with(Failed);
    for number in 3..=11 {
        harness.join(&format!("n{number}"), number);
    }

    let mut attempts = 0;
    for _ in 0..1_000 {
        harness.advance(Duration::from_secs(30));
        attempts += std::mem::take(&mut harness.actions.requests).len();
    }

    // With one failed and ten alive members, each round reconnects with a probability of 1/10.
    assert!((60..140).contains(&attempts), "{attempts}");
}

#[test]
fn member_and_clock_changes_are_persisted() {
    let mut harness = Harness::new();
    harness.join("m", 2);
    harness.event(Event::Updated(&node("m", 3)));
    harness.die("m", 3);
    harness.join_intent("m", 40);
    harness.layer.finish_input(&mut harness.actions);
    // The second call must not persist the clock again.
    harness.layer.finish_input(&mut harness.actions);

    let records: Vec<_> = harness
        .take_notices()
        .into_iter()
        .filter_map(|notice| match notice {
            Notice::Persist(record) => Some(record),
            _ => None,
        })
        .collect();
    let expected = [
        SnapshotRecord::Alive("m".into(), address(2)),
        SnapshotRecord::Alive("m".into(), address(3)),
        SnapshotRecord::NotAlive("m".into()),
        SnapshotRecord::Clock(40),
    ];
    assert_eq!(records, expected);
}

#[test]
fn clocks_resume_after_restart() {
    let mut harness = Harness::with_saved_state(&SavedState {
        clock: 5,
        event_clock: 6,
        query_clock: 7,
        ..SavedState::default()
    });
    let layer = &harness.layer;
    // Each clock continues one above its saved time.
    assert_eq!(layer.clock.time(), 6);
    assert_eq!(layer.event_clock.time(), 7);
    assert_eq!(layer.query_clock.time(), 8);

    harness.layer.finish_input(&mut harness.actions);
    assert_eq!(harness.take_notices(), []);

    // Events from before the restart are not delivered again.
    let event = |time| message::Event { time, name: "deploy", payload: b"", coalesce: false };
    harness.receive(&Message::Event(event(6)));
    assert_eq!(harness.take_notices(), []);

    harness.receive(&Message::Event(event(7)));
    assert_eq!(harness.take_notices().len(), 1);
}

#[test]
fn update_is_reported_only_if_the_member_changed() {
    let mut harness = harness_with(Alive);

    harness.event(Event::Updated(&node("m", 2)));
    assert_eq!(harness.changes(), []);

    let mut other = node("m", 2);
    other.meta = meta::encode(&tags(&[("role", "db")])).unwrap().into();
    harness.event(Event::Updated(&other));
    assert_eq!(harness.changes(), [(MemberChange::Updated, "m".to_owned())]);
    let record = harness.layer.members.get("m").unwrap();
    assert_eq!(*record.tags, tags(&[("role", "db")]));

    harness.event(Event::Updated(&node("m", 5)));
    assert!(harness.layer.members.has_address(address(5)));
    assert!(!harness.layer.members.has_address(address(2)));
}

#[test]
fn name_conflict_is_reported_at_most_once_a_minute() {
    let mut harness = harness_with(Alive);
    let known = node("m", 2);
    let other = address(8);
    let conflict = Event::Conflict { known: &known, other };
    harness.event(conflict);
    harness.event(conflict);
    assert_eq!(harness.take_notices().len(), 1);

    harness.now += Duration::from_secs(60);
    harness.event(conflict);
    assert_eq!(harness.take_notices().len(), 1);
}

#[test]
fn node_with_malformed_tags_is_rejected() {
    let mut harness = Harness::new();
    let mut bad = node("bad", 2);
    // The encoded map ends after its first key.
    bad.meta = b"\xff\x81\xa1k".as_slice().into();

    let result = harness.layer.check_node(&bad, swim::SwimState::Alive);
    assert!(result.unwrap_err().to_string().contains("'bad' has invalid tags"));
    assert_eq!(harness.layer.check_node(&node("m", 2), swim::SwimState::Alive), Ok(()));
}

#[test]
fn full_member_table_evicts_the_member_that_died_first() {
    let own = node("own", 1);
    // The table holds at most three members.
    let mut members = crate::serf::members::Members::new(&own, 3);
    members.insert(&node("a", 2));
    members.insert(&node("b", 3));
    members.mark_dead("b", Time::from_secs(1));
    members.mark_dead("a", Time::from_secs(2));

    let evicted = members.insert(&node("c", 4)).unwrap();
    assert_eq!(evicted.name.as_ref(), "b");
    assert_eq!(members.len(), 3);
}

#[test]
fn push_pull_carries_left_members_and_status_times() {
    let mut sender = harness_with(Left);
    sender.join("here", 3);
    sender.join_intent("here", 12);
    sender.join("going", 4);
    sender.leave_intent("going", 13);
    let mut bytes = Vec::new();
    sender.layer.write_state(AS_JOIN, &mut bytes);
    let state = PushPullState::decode(&bytes).unwrap();
    // `going` is omitted, because it is still leaving.
    assert_eq!(state.statuses, [("here", 12), ("m", 10), ("own", 0)]);
    assert_eq!(state.left, ["m"]);
    // Each clock holds the next time to use. The last intent had time 13, and there was no event or
    // query.
    assert_eq!((state.time, state.event_time, state.query_time), (14, 1, 1));

    let mut harness = Harness::new();
    harness.join("m", 2);
    harness.join("here", 3);
    harness.take_broadcasts();
    harness.layer.merge_state(harness.now, AS_JOIN, &bytes, &mut harness.actions);
    // `m` counts as left only once SWIM reports it as gone.
    assert_eq!(harness.status("m"), Some((Leaving, 10)));
    assert_eq!(harness.status("here"), Some((Alive, 12)));
    assert_eq!(harness.layer.clock.time(), 14);
    assert_eq!(harness.take_broadcasts(), Vec::<Vec<u8>>::new());
}

#[test]
fn local_node_refutes_a_push_pull_that_lists_it_as_left() {
    let mut harness = Harness::new();

    harness.join("m", 2);
    let state = PushPullState {
        time: 31,
        statuses: vec![("own", 30)],
        left: vec!["own"],
        ..PushPullState::default()
    };
    harness.layer.merge(harness.now, AS_JOIN, &state, &mut harness.actions);

    // Peers that learn of a leave through a push/pull add one to its time. They may thus have
    // recorded this leave at time 31, so the refutation uses time 32.
    assert_eq!(harness.status("own"), Some((Alive, 32)));
    assert_eq!(harness.take_broadcasts().len(), 1);
}

#[test]
fn join_intent_after_a_rejoin_is_newer_than_any_leave_that_peers_recorded() {
    // The peers may know that this node has left, or only that it is leaving. In both cases its
    // status time is 30, and peers may record the leave at time 31.
    for left in [vec!["own"], vec![]] {
        let mut harness = Harness::new();
        harness.join("m", 2);
        let state = PushPullState {
            time: 31,
            statuses: vec![("own", 30)],
            left,
            ..PushPullState::default()
        };
        harness.layer.merge(harness.now, AS_JOIN, &state, &mut harness.actions);
        // `Serf` does this after it has merged a join.
        if harness.layer.needs_join_intent() {
            harness.layer.broadcast_join();
        }
        assert_eq!(harness.status("own"), Some((Alive, 32)));

        // A delayed push/pull arrives from a peer that lists the leave at time 31. Other peers may
        // thus record it at time 32, so the refutation uses time 33.
        let late = PushPullState {
            time: 33,
            statuses: vec![("own", 31)],
            left: vec!["own"],
            ..PushPullState::default()
        };
        harness.layer.merge(harness.now, AS_PERIODIC, &late, &mut harness.actions);
        assert_eq!(harness.status("own"), Some((Alive, 33)));
    }
}

#[test]
fn ignore_old_skips_events_from_before_the_join() {
    let old = TimedEvent { time: 6, name: "old", payload: b"" };
    let state = PushPullState { event_time: 8, events: vec![old], ..PushPullState::default() };

    let mut harness = Harness::new();
    harness.layer.ignore_old = true;
    harness.layer.merge(harness.now, AS_JOIN, &state, &mut harness.actions);
    assert_eq!(harness.take_notices(), []);

    let mut harness = Harness::new();
    harness.layer.merge(harness.now, AS_JOIN, &state, &mut harness.actions);
    assert_eq!(harness.take_notices().len(), 1);
}

#[test]
fn join_is_renewed_for_a_peer_that_may_have_a_leave_at_the_same_time() {
    let mut harness = Harness::new();
    harness.join("m", 2);
    harness.layer.broadcast_join();
    let (_, joined_at) = harness.status("own").unwrap();

    // A peer does not list a member that it considers to be leaving.
    let state = PushPullState { time: joined_at + 1, ..PushPullState::default() };
    harness.layer.merge(harness.now, AS_PERIODIC, &state, &mut harness.actions);

    let (_, renewed_at) = harness.status("own").unwrap();
    assert!(renewed_at > joined_at);
}

#[test]
fn next_run_is_newer_than_a_leave_even_without_its_join_intent() {
    let mut harness = Harness::new();
    harness.layer.start_leave(harness.now, &mut harness.actions).unwrap();
    let (_, left_at) = harness.status("own").unwrap();
    let mut saved_state = SavedState::default();
    for notice in &harness.actions.notices {
        if let Notice::Persist(SnapshotRecord::Clock(time)) = notice {
            saved_state.clock = *time;
        }
    }

    let (_, started_at) = Harness::with_saved_state(&saved_state).status("own").unwrap();

    // Peers may have recorded the leave one later.
    assert!(started_at > left_at + 1);
}

#[test]
fn push_pull_does_not_report_an_old_leave_at_the_time_of_a_new_join() {
    // The sender has received the member's join intent, but not its alive message.
    let mut sender = harness_with(Left);
    sender.join_intent("m", 20);
    let mut bytes = Vec::new();
    sender.layer.write_state(AS_PERIODIC, &mut bytes);
    let mut receiver = Harness::new();
    receiver.join("m", 2);
    receiver.join_intent("m", 20);

    let state = PushPullState::decode(&bytes).unwrap();
    receiver.layer.merge(receiver.now, AS_PERIODIC, &state, &mut receiver.actions);

    assert_eq!(receiver.status("m"), Some((MemberStatus::Alive, 20)));
}
