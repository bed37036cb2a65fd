//! Tests of alive, suspect and dead messages.
//!
//! The local node is named `own`. The fixture writes a message as its type, node and incarnation,
//! followed by the accuser if there is one. It writes the event for both a death and a leave as
//! `left`, and the completion of the local node's leave as `leave spread`.

use super::*;

/// The highest incarnation that any message may claim for a node. The range above it (the headroom)
/// is reserved so that a node can always refute such a claim.
const CEILING: u32 = u32::MAX - (1 << 20);

/// Delivers a state update chosen by letter: (A)live, (S)uspect, (D)ead or (L)eave.
pub(super) fn apply_update(fixture: &mut Fixture, kind: char, node: &str, incarnation: u32) {
    fixture.receive(match kind {
        'A' => Message::Alive(alive(node, incarnation)),
        'S' => Message::Suspect(accusation(node, incarnation, "b")),
        'D' => Message::Dead(accusation(node, incarnation, "b")),
        'L' => Message::Dead(accusation(node, incarnation, node)),
        other => panic!("unknown update kind {other}"),
    });
}

#[test]
fn higher_incarnation_wins_and_accusations_win_ties() {
    use SwimState::{Alive, Dead, Left, Suspect};
    // Columns: the state before (at incarnation 5), the update, and the results if the update has
    // incarnation 4, 5 or 6. The letters are those of `apply_update`.
    let table = [
        ('A', 'A', [(Alive, 5), (Alive, 5), (Alive, 6)]),
        ('A', 'S', [(Alive, 5), (Suspect, 5), (Suspect, 6)]),
        ('A', 'D', [(Alive, 5), (Dead, 5), (Dead, 6)]),
        ('A', 'L', [(Alive, 5), (Left, 5), (Left, 6)]),
        ('S', 'A', [(Suspect, 5), (Suspect, 5), (Alive, 6)]),
        ('S', 'S', [(Suspect, 5), (Suspect, 5), (Suspect, 5)]),
        ('S', 'D', [(Suspect, 5), (Dead, 5), (Dead, 6)]),
        ('S', 'L', [(Suspect, 5), (Left, 5), (Left, 6)]),
        ('D', 'A', [(Dead, 5), (Dead, 5), (Alive, 6)]),
        ('D', 'S', [(Dead, 5), (Dead, 5), (Dead, 5)]),
        ('D', 'D', [(Dead, 5), (Dead, 5), (Dead, 5)]),
        ('D', 'L', [(Dead, 5), (Dead, 5), (Dead, 5)]),
        ('L', 'A', [(Left, 5), (Left, 5), (Alive, 6)]),
        ('L', 'S', [(Left, 5), (Left, 5), (Left, 5)]),
        ('L', 'D', [(Left, 5), (Left, 5), (Left, 5)]),
        ('L', 'L', [(Left, 5), (Left, 5), (Left, 5)]),
    ];
    for (before, update, after) in table {
        for (incarnation, expected) in (4..).zip(after) {
            let mut fixture = Fixture::with_peers(&["b", "c", "d"]);
            apply_update(&mut fixture, 'A', "a", 5);
            if before != 'A' {
                apply_update(&mut fixture, before, "a", 5);
            }
            fixture.take_broadcasts();
            let old_state = fixture.state("a").unwrap();
            apply_update(&mut fixture, update, "a", incarnation);
            let new_state = fixture.state("a").unwrap();
            assert_eq!(new_state, expected, "{before} {update} {incarnation}");
            // An update is rebroadcast only if it changed something.
            assert_eq!(
                fixture.take_broadcasts().len(),
                usize::from(new_state != old_state),
                "{before} {update} {incarnation}"
            );
        }
    }
}

#[test]
fn only_alive_messages_add_unknown_nodes() {
    let mut fixture = Fixture::with_peers(&["b"]);
    for kind in ['S', 'D', 'L'] {
        apply_update(&mut fixture, kind, "a", 3);
    }
    // Incarnation 0 is invalid, so this message does not add the node either.
    apply_update(&mut fixture, 'A', "a", 0);
    assert_eq!((fixture.state("a"), fixture.events().len()), (None, 0));
    apply_update(&mut fixture, 'A', "a", 1);
    assert_eq!(fixture.state("a"), Some((SwimState::Alive, 1)));
    assert_eq!(fixture.events(), ["joined a"]);
}

#[test]
fn events_report_liveness_and_meta_but_not_suspicion() {
    let mut fixture = Fixture::with_peers(&["b"]);
    apply_update(&mut fixture, 'A', "a", 1);
    apply_update(&mut fixture, 'S', "a", 1);
    apply_update(&mut fixture, 'A', "a", 2);
    let changed = Alive { meta: b"new", ..alive("a", 3) };
    fixture.receive(Message::Alive(changed));
    apply_update(&mut fixture, 'D', "a", 3);
    apply_update(&mut fixture, 'A', "a", 4);
    apply_update(&mut fixture, 'L', "a", 4);
    let events = ["joined a", "updated a", "left a", "joined a", "left a"];
    assert_eq!(fixture.events(), events);
}

#[test]
fn false_claims_about_self_are_refuted() {
    // Columns: the kind of claim, its incarnation, and this node's incarnation afterwards. This
    // node starts at incarnation 1.
    for (kind, incarnation, expected) in [
        ('S', 0, 1),
        ('S', 1, 2),
        ('S', 50, 51),
        ('D', 0, 1),
        ('D', 1, 2),
        ('D', 7, 8),
        ('L', 1, 2),
        ('A', 0, 1),
        ('A', 1, 1),
        ('A', 2, 3),
        ('S', 1 << 31, 1 + (1 << 31)),
        ('A', CEILING, CEILING + 1),
        // Implausible incarnations are ignored.
        ('D', CEILING + 1, 1),
        ('D', u32::MAX, 1),
        ('A', u32::MAX, 1),
    ] {
        let mut fixture = Fixture::with_peers(&["a"]);
        apply_update(&mut fixture, kind, "own", incarnation);
        let after = fixture.state("own").unwrap();
        assert_eq!(after, (SwimState::Alive, expected), "{kind} {incarnation}");
        let refuted = expected != 1;
        assert_eq!(fixture.swim.health_score(), u32::from(refuted));
        let broadcasts = refuted.then(|| format!("alive own {expected}"));
        assert_eq!(fixture.take_broadcasts(), Vec::from_iter(broadcasts), "{kind} {incarnation}");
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
    for kind in ['A', 'S', 'D'] {
        for claimed in [2, 1 << 20, 1 << 31, CEILING] {
            let (mut accused, mut other) =
                (Fixture::with_peers(&["a"]), Fixture::with_peers(&["own2"]));
            // The peer accepts the claim about the node it knows as `own2`.
            apply_update(&mut other, kind, "own2", claimed);
            assert_eq!(other.state("own2").unwrap().1, claimed, "{kind}");
            let claim = Alive { meta: b"another", ..alive("own", claimed) };
            match kind {
                'A' => accused.receive(Message::Alive(claim)),
                _ => apply_update(&mut accused, kind, "own", claimed),
            }
            let refuted = accused.state("own").unwrap();
            assert_eq!(refuted, (SwimState::Alive, claimed + 1), "{kind}");
            apply_update(&mut other, 'A', "own2", refuted.1);
            let believed = other.state("own2");
            assert_eq!(believed, Some((SwimState::Alive, claimed + 1)), "{kind}");
        }
    }
}

#[test]
fn incarnation_headroom_is_reserved_for_refutation() {
    for kind in ['A', 'S', 'D', 'L'] {
        let mut fixture = Fixture::with_peers(&["a", "b"]);
        apply_update(&mut fixture, kind, "a", CEILING + 1);
        assert_eq!(fixture.state("a"), Some((SwimState::Alive, 1)), "{kind}");
        apply_update(&mut fixture, kind, "new", CEILING + 1);
        assert_eq!(fixture.state("new"), None, "{kind}");
        apply_update(&mut fixture, kind, "own", CEILING + 1);
        assert_eq!(fixture.state("own"), Some((SwimState::Alive, 1)), "{kind}");
        apply_update(&mut fixture, kind, "a", CEILING);
        assert_eq!(fixture.state("a").unwrap().1, CEILING, "{kind}");
        // Above `CEILING`, an update may raise the incarnation by at most 1,024.
        apply_update(&mut fixture, 'A', "a", CEILING + 1);
        assert_eq!(fixture.state("a"), Some((SwimState::Alive, CEILING + 1)));
        apply_update(&mut fixture, kind, "a", CEILING + 1_026);
        assert_eq!(fixture.state("a"), Some((SwimState::Alive, CEILING + 1)));
        apply_update(&mut fixture, kind, "a", CEILING + 1_025);
        assert_eq!(fixture.state("a").unwrap().1, CEILING + 1_025, "{kind}");
    }
}

#[test]
fn own_incarnation_saturates() {
    let mut fixture = Fixture::with_peers(&["a"]);
    // Slot 0 is the local node.
    fixture.swim.members.get_mut(0).unwrap().incarnation = u32::MAX - 1;
    for _ in 0..3 {
        let own = fixture.state("own").unwrap().1;
        apply_update(&mut fixture, 'S', "own", own);
        assert_eq!(fixture.state("own"), Some((SwimState::Alive, u32::MAX)));
    }
}

#[test]
fn own_name_at_other_address_is_a_conflict_without_refutation() {
    let mut fixture = Fixture::with_peers(&["a"]);
    let other = Alive { address: "10.0.0.99:8301".parse().unwrap(), ..alive("own", 9) };
    fixture.receive(Message::Alive(other));
    assert_eq!(fixture.events(), ["conflict own 10.0.0.99:8301"]);
    assert_eq!(
        (fixture.state("own"), fixture.take_broadcasts().len()),
        (Some((SwimState::Alive, 1)), 0)
    );
}

#[test]
fn port_0_in_an_alive_message_is_replaced_by_the_local_port() {
    let mut fixture = Fixture::with_peers(&["b"]);
    let old = Alive { address: "10.0.0.1:0".parse().unwrap(), ..alive("a", 1) };
    fixture.receive(Message::Alive(old));
    assert_eq!(fixture.swim.find("a").unwrap().0.address, address_of("a"));
}

#[test]
fn invalid_alive_messages_are_ignored() {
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
    apply_update(&mut fixture, 'A', "a", 1);
    assert_eq!(fixture.events(), ["refused a 10.0.0.1:8301: a is not admitted"]);
    assert_eq!((fixture.state("a"), fixture.take_broadcasts().len()), (None, 0));
}

#[test]
fn full_table_evicts_oldest_dead_node_but_no_live_one() {
    let config = SwimConfig { max_nodes: 4, ..SwimConfig::lan() };
    let mut fixture = Fixture::configured(config, &["a", "b", "c"]);
    apply_update(&mut fixture, 'A', "d", 1);
    assert_eq!((fixture.state("d"), fixture.swim.len()), (None, 4));
    apply_update(&mut fixture, 'D', "c", 1);
    fixture.now += Duration::from_secs(1);
    apply_update(&mut fixture, 'D', "a", 1);
    apply_update(&mut fixture, 'A', "d", 1);
    assert_eq!(fixture.state("d"), Some((SwimState::Alive, 1)));
    assert_eq!((fixture.state("c"), fixture.swim.len()), (None, 4));
}

#[test]
fn only_dead_nodes_can_be_forgotten() {
    let mut fixture = Fixture::with_peers(&["a", "b"]);
    for name in ["a", "own", "nobody"] {
        fixture.swim.forget(name);
    }
    assert_eq!(fixture.swim.len(), 3);
    apply_update(&mut fixture, 'D', "a", 1);
    fixture.swim.forget("a");
    assert_eq!((fixture.state("a"), fixture.swim.len()), (None, 2));
}

#[test]
fn silent_suspect_is_declared_dead_at_timeout() {
    // In a pool of three, no other node could confirm the suspicion, so the minimum timeout
    // applies.
    let mut fixture = Fixture::with_peers(&["a", "b"]);
    apply_update(&mut fixture, 'S', "a", 1);
    fixture.advance(Duration::from_millis(3_999));
    assert_eq!(fixture.state("a"), Some((SwimState::Suspect, 1)));
    fixture.advance(Duration::from_millis(1));
    assert_eq!(fixture.state("a"), Some((SwimState::Dead, 1)));
    assert_eq!(fixture.events(), ["left a"]);
}

#[test]
fn confirmations_shorten_suspicion_timeout() {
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
        let (end, _) = fixture.swim.members.next_suspicion().unwrap();
        assert_eq!(end, Duration::from_millis(millis), "{accusers:?}");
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
    apply_update(&mut fixture, 'S', "a", 1);
    apply_update(&mut fixture, 'A', "a", 2);
    assert_eq!(fixture.swim.members.next_suspicion(), None);
    assert_eq!(fixture.take_broadcasts(), ["alive a 2"]);
}

#[test]
fn local_stall_extends_suspicion_timeouts() {
    let mut fixture = Fixture::with_peers(&["a", "b"]);
    apply_update(&mut fixture, 'S', "a", 1);
    fixture.advance(Duration::from_secs(1));
    let before = fixture.swim.deadline();
    fixture.now += Duration::from_secs(600);
    let lag = fixture.now.saturating_sub(before);
    fixture.handle(Input::Tick).unwrap();
    assert_eq!(fixture.state("a"), Some((SwimState::Suspect, 1)));
    let (end, _) = fixture.swim.members.next_suspicion().unwrap();
    assert_eq!(end, Duration::from_secs(4) + lag);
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
    fixture.handle(Input::Leave).unwrap();
    for kind in ['S', 'D', 'A'] {
        apply_update(&mut fixture, kind, "own", 2);
    }
    assert_eq!(fixture.state("own"), Some((SwimState::Left, 1)));
    assert_eq!(fixture.events(), Vec::<String>::new());
    let sent = fixture.advance(Duration::from_secs(1));
    let leaves = sent.iter().filter(|(_, _, texts)| texts.contains(&"dead own 1 own".to_owned()));
    // The retransmit limit of a pool this small is four.
    assert_eq!(leaves.count(), 4);
    assert_eq!(fixture.events(), ["leave spread"]);
}

#[test]
fn leave_completes_immediately_without_peers() {
    let mut fixture = Fixture::with_peers(&[]);
    fixture.handle(Input::Leave).unwrap();
    assert_eq!(fixture.events(), ["leave spread"]);
    // The leave also completes if the last peer dies while it is in progress.
    let mut fixture = Fixture::with_peers(&["a"]);
    fixture.handle(Input::Leave).unwrap();
    apply_update(&mut fixture, 'D', "a", 1);
    fixture.events();
    fixture.advance(Duration::from_millis(200));
    assert_eq!(fixture.events(), ["leave spread"]);
}

#[test]
fn new_node_broadcasts_its_alive_message() {
    let mut fixture = Fixture::new(SwimConfig::lan());
    fixture.receive(Message::Alive(alive("a", 1)));
    let broadcasts = fixture.take_broadcasts();
    assert!(broadcasts.contains(&"alive own 1".to_owned()), "{broadcasts:?}");
}
