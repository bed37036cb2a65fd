//! Tests of alive, suspect and dead messages.
//!
//! The local node is named `own`. The fixture writes a message as its type, node and incarnation,
//! followed by the accuser if there is one. It writes the event for both a death and a leave as
//! `left`.

use super::*;
use crate::swim::members::LOCAL_SLOT;

/// The highest incarnation that any message may claim for a node. The range above it (the headroom)
/// is reserved so that a node can always refute such a claim.
const CEILING: u32 = u32::MAX - (1 << 20);

#[test]
fn higher_incarnation_wins_and_accusations_win_ties() {
    use SwimState::{Alive, Dead, Left, Suspect};
    // Columns: a first update (at incarnation 5), a second update, and the results if the second
    // has incarnation 4, 5 or 6.
    let table = [
        (Update::Alive, Update::Alive, [(Alive, 5), (Alive, 5), (Alive, 6)]),
        (Update::Alive, Update::Suspect, [(Alive, 5), (Suspect, 5), (Suspect, 6)]),
        (Update::Alive, Update::Dead, [(Alive, 5), (Dead, 5), (Dead, 6)]),
        (Update::Alive, Update::Leave, [(Alive, 5), (Left, 5), (Left, 6)]),
        (Update::Suspect, Update::Alive, [(Suspect, 5), (Suspect, 5), (Alive, 6)]),
        (Update::Suspect, Update::Suspect, [(Suspect, 5), (Suspect, 5), (Suspect, 5)]),
        (Update::Suspect, Update::Dead, [(Suspect, 5), (Dead, 5), (Dead, 6)]),
        (Update::Suspect, Update::Leave, [(Suspect, 5), (Left, 5), (Left, 6)]),
        (Update::Dead, Update::Alive, [(Dead, 5), (Dead, 5), (Alive, 6)]),
        (Update::Dead, Update::Suspect, [(Dead, 5), (Dead, 5), (Dead, 5)]),
        (Update::Dead, Update::Dead, [(Dead, 5), (Dead, 5), (Dead, 5)]),
        (Update::Dead, Update::Leave, [(Dead, 5), (Dead, 5), (Dead, 5)]),
        (Update::Leave, Update::Alive, [(Left, 5), (Left, 5), (Alive, 6)]),
        (Update::Leave, Update::Suspect, [(Left, 5), (Left, 5), (Left, 5)]),
        (Update::Leave, Update::Dead, [(Left, 5), (Left, 5), (Left, 5)]),
        (Update::Leave, Update::Leave, [(Left, 5), (Left, 5), (Left, 5)]),
    ];
    for (before, update, after) in table {
        for (incarnation, expected) in (4..).zip(after) {
            let mut fixture = Fixture::with_peers(&["b", "c", "d"]);
            fixture.apply(Update::Alive, "a", 5);
            if before != Update::Alive {
                fixture.apply(before, "a", 5);
            }
            fixture.take_broadcasts();
            let old_state = fixture.state("a").unwrap();
            fixture.apply(update, "a", incarnation);

            let new_state = fixture.state("a").unwrap();
            let case = format!("{before:?} {update:?} {incarnation}");
            assert_eq!(new_state, expected, "{case}");
            // An update is rebroadcast only if it changed something.
            let has_changed = new_state != old_state;
            assert_eq!(fixture.take_broadcasts().len(), usize::from(has_changed), "{case}");
        }
    }
}

#[test]
fn only_alive_messages_add_unknown_nodes() {
    let mut fixture = Fixture::with_peers(&["b"]);
    for kind in [Update::Suspect, Update::Dead, Update::Leave] {
        fixture.apply(kind, "a", 3);
    }
    // Incarnation 0 is invalid, so this message does not add the node either.
    fixture.apply(Update::Alive, "a", 0);
    assert_eq!(fixture.state("a"), None);
    assert!(fixture.events().is_empty());

    fixture.apply(Update::Alive, "a", 1);
    assert_eq!(fixture.state("a"), Some((SwimState::Alive, 1)));
    assert_eq!(fixture.events(), ["joined a"]);
}

#[test]
fn events_report_liveness_and_meta_but_not_suspicion() {
    let mut fixture = Fixture::with_peers(&["b"]);
    fixture.apply(Update::Alive, "a", 1);
    fixture.apply(Update::Suspect, "a", 1);
    fixture.apply(Update::Alive, "a", 2);
    let changed = Alive { meta: b"new", ..alive("a", 3) };
    fixture.receive(Message::Alive(changed));
    fixture.apply(Update::Dead, "a", 3);
    fixture.apply(Update::Alive, "a", 4);
    fixture.apply(Update::Leave, "a", 4);

    let events = ["joined a", "updated a", "left a", "joined a", "left a"];
    assert_eq!(fixture.events(), events);
}

#[test]
fn false_claims_about_self_are_refuted() {
    // Columns: the kind of claim, its incarnation, and this node's incarnation afterwards. This
    // node starts at incarnation 1.
    for (kind, incarnation, expected) in [
        // A claim with incarnation 0 is stale, and needs no refutation.
        (Update::Suspect, 0, 1),
        (Update::Suspect, 1, 2),
        (Update::Suspect, 50, 51),
        (Update::Dead, 0, 1),
        (Update::Dead, 1, 2),
        (Update::Dead, 7, 8),
        (Update::Leave, 1, 2),
        (Update::Alive, 0, 1),
        // This claim only repeats the node's own announcement.
        (Update::Alive, 1, 1),
        (Update::Alive, 2, 3),
        (Update::Suspect, 1 << 31, 1 + (1 << 31)),
        (Update::Alive, CEILING, CEILING + 1),
        // Implausible incarnations are ignored.
        (Update::Dead, CEILING + 1, 1),
        (Update::Dead, u32::MAX, 1),
        (Update::Alive, u32::MAX, 1),
    ] {
        let mut fixture = Fixture::with_peers(&["a"]);

        fixture.apply(kind, "own", incarnation);
        let after = fixture.state("own").unwrap();
        assert_eq!(after, (SwimState::Alive, expected), "{kind:?} {incarnation}");

        let is_refuted = expected != 1;
        if is_refuted {
            assert_eq!(fixture.swim.health_score(), 1);
            let refutation = format!("alive own {expected}");
            assert_eq!(fixture.take_broadcasts(), [refutation], "{kind:?} {incarnation}");
        } else {
            assert_eq!(fixture.swim.health_score(), 0);
            assert!(fixture.take_broadcasts().is_empty(), "{kind:?} {incarnation}");
        }
        assert_eq!(fixture.events(), Vec::<String>::new());
    }
}

#[test]
fn different_meta_at_same_incarnation_is_refuted() {
    let mut fixture = Fixture::with_peers(&["a"]);
    let other = Alive { meta: b"old", ..alive("own", 1) };
    fixture.receive(Message::Alive(other));

    assert_eq!(fixture.take_broadcasts(), ["alive own 2"]);
    assert!(fixture.swim.own().meta.is_empty());
}

#[test]
fn every_claim_that_peers_accept_is_refuted() {
    for kind in [Update::Alive, Update::Suspect, Update::Dead] {
        for claimed in [2, 1 << 20, 1 << 31, CEILING] {
            let mut accused = Fixture::with_peers(&["a"]);
            let mut other = Fixture::with_peers(&["own2"]);

            // The peer accepts the claim. The peer is named `own` too, so it knows the accused node
            // as `own2`.
            other.apply(kind, "own2", claimed);
            assert_eq!(other.incarnation("own2"), claimed, "{kind:?}");

            let claim = Alive { meta: b"another", ..alive("own", claimed) };
            match kind {
                Update::Alive => accused.receive(Message::Alive(claim)),
                _ => accused.apply(kind, "own", claimed),
            }
            assert_eq!(accused.state("own"), Some((SwimState::Alive, claimed + 1)), "{kind:?}");

            // The peer accepts the refutation.
            other.apply(Update::Alive, "own2", accused.incarnation("own"));
            let believed = other.state("own2");
            assert_eq!(believed, Some((SwimState::Alive, claimed + 1)), "{kind:?}");
        }
    }
}

#[test]
fn incarnation_headroom_is_reserved_for_refutation() {
    for kind in [Update::Alive, Update::Suspect, Update::Dead, Update::Leave] {
        let mut fixture = Fixture::with_peers(&["a", "b"]);

        fixture.apply(kind, "a", CEILING + 1);
        assert_eq!(fixture.state("a"), Some((SwimState::Alive, 1)), "{kind:?}");

        fixture.apply(kind, "new", CEILING + 1);
        assert_eq!(fixture.state("new"), None, "{kind:?}");

        fixture.apply(kind, "own", CEILING + 1);
        assert_eq!(fixture.state("own"), Some((SwimState::Alive, 1)), "{kind:?}");

        fixture.apply(kind, "a", CEILING);
        assert_eq!(fixture.incarnation("a"), CEILING, "{kind:?}");

        // Above `CEILING`, an update may raise the incarnation by at most 1,024.
        fixture.apply(Update::Alive, "a", CEILING + 1);
        assert_eq!(fixture.state("a"), Some((SwimState::Alive, CEILING + 1)));

        fixture.apply(kind, "a", CEILING + 1_026);
        assert_eq!(fixture.state("a"), Some((SwimState::Alive, CEILING + 1)));

        fixture.apply(kind, "a", CEILING + 1_025);
        assert_eq!(fixture.incarnation("a"), CEILING + 1_025, "{kind:?}");
    }
}

#[test]
fn own_incarnation_saturates() {
    let mut fixture = Fixture::with_peers(&["a"]);
    fixture.swim.members.get_mut(LOCAL_SLOT).unwrap().incarnation = u32::MAX - 1;
    for _ in 0..3 {
        let own = fixture.incarnation("own");
        fixture.apply(Update::Suspect, "own", own);
        assert_eq!(fixture.state("own"), Some((SwimState::Alive, u32::MAX)));
    }
}

#[test]
fn own_name_at_other_address_is_a_conflict_without_refutation() {
    let mut fixture = Fixture::with_peers(&["a"]);
    let other = Alive { address: "10.0.0.99:8301".parse().unwrap(), ..alive("own", 9) };
    fixture.receive(Message::Alive(other));

    assert_eq!(fixture.events(), ["conflict own 10.0.0.99:8301"]);
    assert_eq!(fixture.state("own"), Some((SwimState::Alive, 1)));
    assert!(fixture.take_broadcasts().is_empty());
}

#[test]
fn port_0_in_an_alive_message_is_replaced_by_the_local_port() {
    let mut fixture = Fixture::with_peers(&["b"]);
    let old = Alive { address: "10.0.0.1:0".parse().unwrap(), ..alive("a", 1) };
    fixture.receive(Message::Alive(old));

    let added = fixture.swim.find("a").unwrap().node;
    assert_eq!(added.address, address_of("a"));
}

#[test]
fn invalid_alive_messages_are_ignored() {
    // A name has at most 255 bytes, and meta at most 512.
    let long_name = "n".repeat(256);
    let base = alive("a", 1);
    let bad = [
        Alive { node: "", ..base },
        Alive { node: &long_name, ..base },
        Alive { meta: &[0; 513], ..base },
        // The first two versions are the minimum and maximum of memberlist. They must form a range
        // that starts at 1 or above.
        Alive { versions: Versions([0, 5, 2, 2, 5, 4]), ..base },
        Alive { versions: Versions([1, 0, 2, 2, 5, 4]), ..base },
        Alive { versions: Versions([3, 2, 2, 2, 5, 4]), ..base },
        Alive { address: "0.0.0.0:8301".parse().unwrap(), ..base },
        Alive { address: "[::]:8301".parse().unwrap(), ..base },
        Alive { address: "224.0.0.1:8301".parse().unwrap(), ..base },
        Alive { address: "255.255.255.255:8301".parse().unwrap(), ..base },
    ];
    for alive in bad {
        let mut fixture = Fixture::with_peers(&["b"]);
        fixture.receive(Message::Alive(alive));

        assert_eq!(fixture.swim.len(), 2, "{alive:?}");
        assert_eq!(fixture.take_broadcasts().len(), 0);
    }
}

#[test]
fn node_rejected_by_delegate_is_not_added() {
    let mut fixture = Fixture::with_peers(&["b"]);
    fixture.delegate.rejected_name = Some("a");
    fixture.apply(Update::Alive, "a", 1);

    assert_eq!(fixture.events(), ["rejected a 10.0.0.1:8301: Member 'a' is not a server"]);
    assert_eq!(fixture.state("a"), None);
    assert!(fixture.take_broadcasts().is_empty());
}

#[test]
fn full_table_evicts_oldest_dead_node_but_no_live_one() {
    // The local node and three peers fill the table.
    let config = SwimConfig { max_nodes: 4, ..SwimConfig::lan() };
    let mut fixture = Fixture::configured(config, &["a", "b", "c"]);
    fixture.apply(Update::Alive, "d", 1);
    assert_eq!(fixture.state("d"), None);
    assert_eq!(fixture.swim.len(), 4);

    fixture.apply(Update::Dead, "c", 1);
    fixture.now += Duration::from_secs(1);
    fixture.apply(Update::Dead, "a", 1);
    fixture.apply(Update::Alive, "d", 1);
    assert_eq!(fixture.state("d"), Some((SwimState::Alive, 1)));
    assert_eq!(fixture.state("c"), None);
    assert_eq!(fixture.swim.len(), 4);
}

#[test]
fn only_dead_nodes_can_be_forgotten() {
    let mut fixture = Fixture::with_peers(&["a", "b"]);

    for name in ["a", "own", "nobody"] {
        fixture.swim.forget(name);
    }
    assert_eq!(fixture.swim.len(), 3);

    fixture.apply(Update::Dead, "a", 1);
    fixture.swim.forget("a");
    assert_eq!(fixture.state("a"), None);
    assert_eq!(fixture.swim.len(), 2);
}

#[test]
fn silent_suspect_is_declared_dead_at_timeout() {
    // In a pool of three, no other node could confirm the suspicion, so the minimum timeout
    // applies.
    let mut fixture = Fixture::with_peers(&["a", "b"]);
    fixture.apply(Update::Suspect, "a", 1);
    fixture.advance(Duration::from_millis(3_999));
    assert_eq!(fixture.state("a"), Some((SwimState::Suspect, 1)));

    fixture.advance(Duration::from_millis(1));
    assert_eq!(fixture.state("a"), Some((SwimState::Dead, 1)));
    assert_eq!(fixture.events(), ["left a"]);
}

#[test]
fn confirmations_shorten_suspicion_timeout() {
    // The first accuser starts the suspicion. Each further distinct accuser shortens the timeout,
    // until two have confirmed it.
    for (accusers, millis) in [
        (&["b"][..], 24_000),
        (&["b", "b", "b"], 24_000),
        (&["b", "c"], 11_381),
        (&["b", "c", "d", "e"], 4_000),
    ] {
        let mut fixture = Fixture::with_peers(&["a", "b", "c", "d", "e"]);
        for from in accusers {
            fixture.receive(Message::Suspect(accusation("a", 1, from)));
        }

        let (deadline, _) = fixture.swim.members.next_suspicion().unwrap();
        assert_eq!(deadline, Duration::from_millis(millis), "{accusers:?}");
    }
}

#[test]
fn new_confirmation_is_rebroadcast() {
    let mut fixture = Fixture::with_peers(&["a", "b", "c", "d", "e"]);
    for (from, broadcasts) in [
        ("b", &["suspect a 1 b"][..]),
        ("b", &[]),
        ("c", &["suspect a 1 c"]),
        ("d", &["suspect a 1 d"]),
        // Two confirmations already give the minimum timeout, so a third is not rebroadcast.
        ("e", &[]),
    ] {
        fixture.receive(Message::Suspect(accusation("a", 1, from)));
        assert_eq!(fixture.take_broadcasts(), broadcasts, "{from}");
    }
}

#[test]
fn refutation_clears_suspicion() {
    let mut fixture = Fixture::with_peers(&["a", "b", "c", "d"]);
    fixture.apply(Update::Suspect, "a", 1);
    fixture.apply(Update::Alive, "a", 2);

    assert_eq!(fixture.swim.members.next_suspicion(), None);
    assert_eq!(fixture.take_broadcasts(), ["alive a 2"]);
}

#[test]
fn local_stall_extends_suspicion_timeouts() {
    let mut fixture = Fixture::with_peers(&["a", "b"]);
    fixture.apply(Update::Suspect, "a", 1);
    fixture.advance(Duration::from_secs(1));
    let before = fixture.swim.deadline();
    fixture.now += Duration::from_secs(600);
    let lag = fixture.now.saturating_sub(before);
    fixture.handle(Input::Tick).unwrap();

    assert_eq!(fixture.state("a"), Some((SwimState::Suspect, 1)));
    let (deadline, _) = fixture.swim.members.next_suspicion().unwrap();
    // Without the stall, the suspicion would have expired at 4 s.
    assert_eq!(deadline, Duration::from_secs(4) + lag);
}

#[test]
fn meta_update_is_broadcast_with_next_incarnation() {
    let mut fixture = Fixture::with_peers(&["a"]);
    let meta = || b"new".as_slice().into();
    fixture.handle(Input::Update { meta: meta() }).unwrap();
    assert_eq!(fixture.take_broadcasts(), ["alive own 2"]);
    assert_eq!(*fixture.swim.own().meta, *b"new");

    let long = Input::Update { meta: vec![0; 513].into() };
    let error = fixture.handle(long).unwrap_err();
    assert_eq!(error.to_string(), "meta has 513 bytes, at most 512 are allowed");
    assert_eq!(fixture.take_broadcasts().len(), 0);

    // Once the node is leaving, an update has no effect.
    fixture.handle(Input::Leave).unwrap();
    fixture.take_broadcasts();
    fixture.handle(Input::Update { meta: meta() }).unwrap();
    assert_eq!(fixture.take_broadcasts().len(), 0);
}

#[test]
fn leave_is_retransmitted_and_stops_refutation() {
    let mut fixture = Fixture::with_peers(&["a", "b"]);
    fixture.handle(Input::Leave).unwrap();
    // A repeated leave has no effect.
    fixture.handle(Input::Leave).unwrap();
    for kind in [Update::Suspect, Update::Dead, Update::Alive] {
        fixture.apply(kind, "own", 2);
    }
    assert_eq!(fixture.state("own"), Some((SwimState::Left, 1)));
    assert_eq!(fixture.events(), Vec::<String>::new());

    let sent = fixture.advance(Duration::from_secs(1));
    let leaves = sent.iter().filter(|packet| packet.contains("dead own 1 own"));
    // The retransmit limit of a pool this small is four.
    assert_eq!(leaves.count(), 4);
    assert_eq!(fixture.events(), ["leave broadcast done"]);
}

#[test]
fn leave_completes_immediately_without_peers() {
    let mut fixture = Fixture::with_peers(&[]);

    fixture.handle(Input::Leave).unwrap();
    assert_eq!(fixture.events(), ["leave broadcast done"]);

    // The leave also completes if the last peer dies while it is in progress.
    let mut fixture = Fixture::with_peers(&["a"]);
    fixture.handle(Input::Leave).unwrap();
    fixture.apply(Update::Dead, "a", 1);
    fixture.events();
    // The next gossip round, at most 200 ms later, finds that no peer is left.
    fixture.advance(Duration::from_millis(200));
    assert_eq!(fixture.events(), ["leave broadcast done"]);
}

#[test]
fn new_node_broadcasts_its_alive_message() {
    let mut fixture = Fixture::new(SwimConfig::lan());
    fixture.receive(Message::Alive(alive("a", 1)));

    let broadcasts = fixture.take_broadcasts();
    assert!(broadcasts.contains(&"alive own 1".to_owned()), "{broadcasts:?}");
}
