//! Tests of push/pulls and gossip rounds.

use super::*;

#[test]
fn nodes_that_a_push_pull_lists_as_dead_become_suspects() {
    let mut fixture = Fixture::with_peers(&["a", "b", "c", "d"]);
    // Each entry is a name, an incarnation and a state. The local node `own` refutes the report
    // that it is dead.
    let remote = [
        ("a", 2, SwimState::Suspect),
        ("b", 1, SwimState::Dead),
        ("c", 1, SwimState::Left),
        ("d", 3, SwimState::Alive),
        ("e", 1, SwimState::Alive),
        ("f", 1, SwimState::Dead),
        ("own", 4, SwimState::Dead),
    ];

    fixture.receive_push_pull(&remote).unwrap();

    for (name, expected) in [
        ("a", Some((SwimState::Suspect, 2))),
        ("b", Some((SwimState::Suspect, 1))),
        ("c", Some((SwimState::Left, 1))),
        ("d", Some((SwimState::Alive, 3))),
        ("e", Some((SwimState::Alive, 1))),
        // Only an alive entry adds an unknown node.
        ("f", None),
        ("own", Some((SwimState::Alive, 5))),
    ] {
        assert_eq!(fixture.state(name), expected, "{name}");
    }
    assert_eq!(fixture.events(), ["left c", "joined e"]);
    // The fixture sends these bytes as the state of the layer above.
    assert_eq!(fixture.delegate.merged, [b"above"]);
    let broadcasts = fixture.take_broadcasts();
    assert!(broadcasts.contains(&"suspect b 1 own".to_owned()), "{broadcasts:?}");
}

#[test]
fn node_that_is_not_admitted_makes_a_join_fail_but_not_a_periodic_push_pull() {
    let remote = [("a", 1, SwimState::Alive), ("b", 1, SwimState::Alive)];
    let mut fixture = Fixture::with_peers(&[]);
    fixture.delegate.rejected_name = Some("b");

    let error = fixture.receive_join(&remote).unwrap_err();
    assert_eq!(error, SwimError::Rejected(AdmissionError::member("b", Violation::NotAServer)));
    assert_eq!(fixture.swim.len(), 1);
    assert_eq!(fixture.delegate.merged.len(), 0);

    fixture.receive_push_pull(&remote).unwrap();
    // `a` is added, and `b` alone is rejected.
    assert_eq!(fixture.swim.len(), 2);
    assert_eq!(fixture.delegate.merged.len(), 1);
}

#[test]
fn merge_requires_compatible_versions() {
    // Columns: the remote node's versions, its state, and whether the merge succeeds.
    // Versions are the minimum, maximum and current version of memberlist, then of serf.
    for (theirs, state, accepted) in [
        (Versions::OWN, SwimState::Alive, true),
        // The remote node speaks a version that this node does not support.
        (Versions([1, 6, 6, 2, 5, 4]), SwimState::Alive, false),
        (Versions([1, 5, 2, 2, 7, 7]), SwimState::Dead, false),
        // The remote node does not support the version that this node speaks.
        (Versions([3, 5, 3, 2, 5, 4]), SwimState::Alive, false),
        // A dead node does not narrow the range of supported versions.
        (Versions([3, 5, 3, 2, 5, 4]), SwimState::Dead, true),
        // The remote node does not support the version of serf that this node speaks.
        (Versions([1, 5, 2, 2, 3, 3]), SwimState::Alive, false),
        // The remote node reports no versions: the merge succeeds, but the node is not added.
        (Versions([0; 6]), SwimState::Alive, true),
    ] {
        let mut fixture = Fixture::with_peers(&[]);
        let remote = PushPull {
            join: true,
            nodes: vec![PushPullNode {
                name: "a",
                address: address_of("a"),
                meta: &[],
                incarnation: 1,
                state: state as u8,
                versions: theirs,
            }],
            user_state: &[],
        };
        let from = address_of("a");
        let result = fixture.handle(Input::PushPull { from, remote });

        assert_eq!(result.is_ok(), accepted, "{theirs:?} {result:?}");
        let is_added = accepted && state == SwimState::Alive && theirs == Versions::OWN;
        let pool_size = if is_added { 2 } else { 1 };
        assert_eq!(fixture.swim.len(), pool_size, "{theirs:?}");
        // The push/pull has no state of the layer above, so the delegate merges nothing.
        assert_eq!(fixture.delegate.merged.len(), 0);
    }
}

#[test]
fn push_pull_contains_all_nodes_or_none() {
    let mut fixture = Fixture::with_peers(&["a", "b"]);
    fixture.receive(Message::Dead(accusation("b", 1, "a")));
    // State 0 is alive and 2 is dead.
    for (include_nodes, expected) in [(true, &[("own", 0), ("a", 0), ("b", 2)][..]), (false, &[])] {
        let mut out = Vec::new();
        let join = true;
        fixture.swim.write_push_pull(join, include_nodes, &mut fixture.delegate, &mut out);

        let Ok(StreamMessage::PushPull(written)) = StreamMessage::decode(&out) else {
            panic!("{out:?} is not a push/pull");
        };
        assert!(written.join);
        let found: Vec<_> = written.nodes.iter().map(|node| (node.name, node.state)).collect();
        assert_eq!(found, expected);
        // The test delegate writes its state as the byte 9 and the `join` flag.
        assert_eq!(written.user_state, if include_nodes { &[9, 1][..] } else { &[] });
    }
}

#[test]
fn periodic_push_pulls_go_only_to_alive_nodes() {
    let mut fixture = Fixture::with_peers(&["a", "b", "c"]);
    for dead in ["b", "c"] {
        fixture.receive(Message::Dead(accusation(dead, 1, "a")));
    }

    let mut exchanges = 0;
    for _ in 0..100 {
        let (name, sequence) = fixture.next_ping();
        assert_eq!(&*name, "a");

        fixture.receive(Message::Ack(crate::wire::Ack { sequence, payload: &[] }));
        for request in std::mem::take(&mut fixture.actions.requests) {
            let to = address_of("a");
            assert_eq!(request, StreamRequest::PushPull { to, join: false });
            exchanges += 1;
        }
    }

    // The 100 probes take 100 s, and a push/pull is due every 30 s.
    assert!((3..=4).contains(&exchanges), "{exchanges} in 100 s");
}

#[test]
fn gossip_goes_to_three_nodes_until_queue_is_empty() {
    let mut fixture = Fixture::with_peers(&["a", "b", "c", "d", "e"]);
    fixture.receive(Message::Alive(alive("a", 2)));
    // Runs the next gossip round and returns the packets sent. Probes are postponed, so that they
    // send nothing.
    let gossip = |fixture: &mut Fixture| {
        fixture.now = fixture.swim.schedule.gossip;
        fixture.swim.probes.postpone(Duration::from_secs(1));
        fixture.handle(Input::Tick).unwrap();
        fixture.sent()
    };
    let first = gossip(&mut fixture);
    assert_eq!(first.len(), 3, "{first:?}");

    for packet in &first {
        assert!(packet.checksum, "packets to members with protocol version 5 have a checksum");
        assert_eq!(packet.messages, ["alive a 2"]);
    }
    assert_eq!(gossip(&mut fixture).len(), 1, "the message is transmitted four times in all");
    assert_eq!(gossip(&mut fixture).len(), 0);
}

#[test]
fn recently_dead_nodes_receive_gossip_but_left_nodes_do_not() {
    let mut fixture = Fixture::with_peers(&["a", "b"]);
    fixture.receive(Message::Dead(accusation("a", 1, "b")));
    // A dead message from the node itself is a leave.
    fixture.receive(Message::Dead(accusation("b", 1, "b")));
    // Queues a message of the layer above (type 8) and ticks at `after` seconds. Returns the
    // addresses that were sent to.
    let mut recipients_at = |after: u64| {
        fixture.now = Duration::from_secs(after);
        fixture.delegate.broadcasts.push(None, b"\x08news".as_slice().into());
        fixture.handle(Input::Tick).unwrap();
        fixture.delegate.broadcasts.prune(0);
        fixture.sent().iter().map(|packet| packet.to).collect::<Vec<_>>()
    };

    // A dead node receives gossip for 30 s.
    assert_eq!(recipients_at(2), [address_of("a")]);
    assert_eq!(recipients_at(30), [address_of("a")]);
    assert_eq!(recipients_at(31), []);
}

#[test]
fn delegate_broadcasts_follow_swim_broadcasts() {
    let mut fixture = Fixture::with_peers(&["a"]);
    fixture.receive(Message::Suspect(accusation("a", 1, "b")));
    // Type 8 is a message of the layer above. The two bytes after it are its content.
    fixture.delegate.broadcasts.push(None, b"\x08\x03\x80".as_slice().into());
    fixture.now = fixture.swim.schedule.gossip;
    fixture.handle(Input::Tick).unwrap();

    let sent = fixture.sent();
    let expected = ["suspect a 1 b", "user [3, 128]"];
    assert!(sent.iter().any(|packet| packet.messages == expected), "{sent:?}");
}

#[test]
fn user_messages_reach_the_delegate() {
    let mut fixture = Fixture::with_peers(&[]);
    fixture.receive(Message::User(b"x"));
    // The event shows the fixture's default sender, and `x` as a byte.
    assert_eq!(fixture.events(), ["user 192.0.2.9:9 [120]"]);
}
