//! Tests of name conflicts, in which a node at another address (the claimant) announces the name of
//! a known node (the holder).

use super::*;

const OTHER_ADDRESS: &str = "10.0.0.99:8301";

/// Builds an alive message for node `a` from a different address.
fn moved(incarnation: u32) -> Message<'static> {
    Message::Alive(Alive { address: OTHER_ADDRESS.parse().unwrap(), ..alive("a", incarnation) })
}

impl Fixture {
    fn address(&self, name: &str) -> SocketAddr {
        self.swim.find(name).unwrap().0.address
    }

    /// Takes the pending TCP ping, and returns its destination and sequence number.
    fn take_stream_ping(&mut self) -> Option<(SocketAddr, u32)> {
        let ping = self.actions.requests.drain(..).find_map(|it| match it {
            StreamRequest::Ping { to, sequence, .. } => Some((to, sequence)),
            StreamRequest::PushPull { .. } => None,
        });
        self.actions.clear();
        ping
    }
}

#[test]
fn moved_node_is_accepted_when_its_old_address_refuses_the_tcp_ping() {
    let mut fixture = Fixture::with_peers(&["a", "b"]);
    fixture.receive(moved(1));
    assert_eq!(fixture.address("a"), address_of("a"));
    let (to, sequence) = fixture.take_stream_ping().unwrap();
    assert_eq!(to, address_of("a"));
    fixture.handle(Input::StreamRefused { sequence }).unwrap();
    assert_eq!(fixture.events(), ["updated a"]);
    assert_eq!(fixture.address("a"), OTHER_ADDRESS.parse().unwrap());
    assert!(fixture.take_broadcasts().contains(&"alive a 1".to_owned()));
    // A suspect message is sent to the new address, so that the moved node raises its incarnation
    // above any stale gossip about its old address.
    let sent = fixture.sent();
    let accused = sent.iter().find(|(to, ..)| *to == OTHER_ADDRESS.parse().unwrap());
    assert_eq!(accused.unwrap().2[0], "suspect a 1 own");
}

#[test]
fn moved_node_is_accepted_after_a_second_without_ack() {
    let mut fixture = Fixture::with_peers(&["a", "b"]);
    fixture.receive(moved(1));
    fixture.advance(Duration::from_millis(999));
    assert_eq!(fixture.address("a"), address_of("a"));
    fixture.advance(Duration::from_millis(1));
    assert_eq!(fixture.address("a"), OTHER_ADDRESS.parse().unwrap());
}

#[test]
fn duplicate_name_is_rejected_and_both_sides_are_notified_once_a_minute() {
    let mut fixture = Fixture::with_peers(&["a", "b"]);
    // The holder acks, so the claim is rejected. Returns the events, and the destination and first
    // message of each packet that is sent.
    let reject_claim = |fixture: &mut Fixture| {
        fixture.receive(moved(9));
        let (_, sequence) = fixture.take_stream_ping().unwrap();
        fixture.handle(Input::StreamAck { sequence }).unwrap();
        assert_eq!(fixture.state("a"), Some((SwimState::Alive, 1)));
        assert_eq!(fixture.address("a"), address_of("a"));
        let reported: Vec<_> =
            (fixture.sent().into_iter()).map(|(to, _, texts)| (to, texts[0].clone())).collect();
        (fixture.events(), reported)
    };
    let (events, reported) = reject_claim(&mut fixture);
    assert_eq!(events, ["conflict a 10.0.0.99:8301"]);
    let both = [
        (address_of("a"), "alive a 9".to_owned()),
        (OTHER_ADDRESS.parse().unwrap(), "alive a 1".to_owned()),
    ];
    assert_eq!(reported, both);
    assert!(fixture.swim.rejected_name_claim("a", [10, 0, 0, 99].into()));
    assert!(!fixture.swim.rejected_name_claim("a", [10, 0, 0, 1].into()));
    fixture.now += Duration::from_secs(30);
    assert_eq!(reject_claim(&mut fixture), (vec![], vec![]));
    fixture.now += Duration::from_secs(30);
    assert_eq!(reject_claim(&mut fixture).1.len(), 2);
}

#[test]
fn rejected_claimant_gets_the_name_when_the_holder_stops_responding() {
    // The holder is reported as (S)uspect or (D)ead.
    for kind in ['S', 'D'] {
        let mut fixture = Fixture::with_peers(&["a", "b"]);
        fixture.receive(moved(9));
        let (_, sequence) = fixture.take_stream_ping().unwrap();
        fixture.handle(Input::StreamAck { sequence }).unwrap();
        fixture.now += Duration::from_secs(20);
        state_updates::apply_update(&mut fixture, kind, "a", 1);
        // A suspect holder is pinged once more. A dead holder has already lost the name.
        if let Some((_, sequence)) = fixture.take_stream_ping() {
            fixture.handle(Input::StreamRefused { sequence }).unwrap();
            // The holder may only be restarting, so it keeps the name for now.
            assert_eq!(fixture.address("a"), address_of("a"));
            fixture.advance(Duration::from_secs(30));
        }
        assert_eq!(fixture.address("a"), OTHER_ADDRESS.parse().unwrap(), "{kind}");
        assert!(!fixture.swim.rejected_name_claim("a", [10, 0, 0, 99].into()));
    }
}

#[test]
fn rejected_claimant_cannot_make_the_holder_leave() {
    let mut fixture = Fixture::with_peers(&["a", "b"]);
    fixture.receive(moved(1));
    let (_, sequence) = fixture.take_stream_ping().unwrap();
    fixture.handle(Input::StreamAck { sequence }).unwrap();
    // `'L'` delivers a leave under the disputed name. Such a leave may come from the claimant.
    state_updates::apply_update(&mut fixture, 'L', "a", 1);
    assert_eq!(fixture.state("a"), Some((SwimState::Alive, 1)));
    // The claimant withdrew its claim by leaving, so it does not get the name when the holder dies
    // (`'D'`).
    state_updates::apply_update(&mut fixture, 'D', "a", 1);
    assert_eq!(fixture.address("a"), address_of("a"));
}

#[test]
fn node_detects_that_peers_list_its_name_at_another_address() {
    let mut fixture = Fixture::with_peers(&["a"]);
    let mut is_displaced_after_push_pull = |address: &str| {
        let own = PushPullNode {
            name: "own",
            address: address.parse().unwrap(),
            meta: &[],
            incarnation: 1,
            state: SwimState::Alive as u8,
            versions: Versions::OWN,
        };
        let remote = PushPull { join: false, nodes: vec![own], user_state: &[] };
        let from = address_of("a");
        fixture.handle(Input::PushPull { from, remote }).unwrap();
        fixture.swim.is_displaced()
    };
    assert!(is_displaced_after_push_pull(OTHER_ADDRESS));
    assert!(!is_displaced_after_push_pull(&address_of("own").to_string()));
}

#[test]
fn challenged_node_is_declared_dead_when_it_refuses_the_tcp_ping() {
    let mut fixture = Fixture::with_peers(&["a", "b"]);
    // A challenge checks whether a node is still alive after another node has taken its ID.
    fixture.handle(Input::Challenge { node: "a" }).unwrap();
    let (to, sequence) = fixture.take_stream_ping().unwrap();
    assert_eq!(to, address_of("a"));
    fixture.handle(Input::StreamRefused { sequence }).unwrap();
    assert_eq!(fixture.state("a"), Some((SwimState::Dead, 1)));
    // A challenged node that acks stays alive.
    fixture.handle(Input::Challenge { node: "b" }).unwrap();
    let (_, sequence) = fixture.take_stream_ping().unwrap();
    fixture.handle(Input::StreamAck { sequence }).unwrap();
    fixture.now += Duration::from_secs(2);
    fixture.handle(Input::Tick).unwrap();
    assert_eq!(fixture.state("b"), Some((SwimState::Alive, 1)));
}

#[test]
fn name_of_dead_or_left_node_is_free_immediately() {
    // The holder is reported as (D)ead or as having (L)eft.
    for kind in ['D', 'L'] {
        let mut fixture = Fixture::with_peers(&["a", "b"]);
        state_updates::apply_update(&mut fixture, kind, "a", 8);
        fixture.events();
        fixture.receive(moved(1));
        assert_eq!(fixture.events(), ["joined a"]);
        assert_eq!(fixture.state("a"), Some((SwimState::Alive, 1)));
        assert_eq!(fixture.address("a"), OTHER_ADDRESS.parse().unwrap());
    }
}

#[test]
fn stale_gossip_about_previous_address_is_not_a_conflict() {
    let mut fixture = Fixture::with_peers(&["a", "b"]);
    fixture.receive(moved(1));
    let (_, sequence) = fixture.take_stream_ping().unwrap();
    fixture.handle(Input::StreamRefused { sequence }).unwrap();
    fixture.events();
    fixture.receive(Message::Alive(alive("a", 1)));
    let (to, sequence) = fixture.take_stream_ping().unwrap();
    assert_eq!(to, OTHER_ADDRESS.parse().unwrap());
    fixture.handle(Input::StreamAck { sequence }).unwrap();
    assert!(fixture.events().is_empty());
    assert_eq!(fixture.address("a"), OTHER_ADDRESS.parse().unwrap());
}

#[test]
fn claims_are_bounded_and_rate_limited() {
    let mut fixture = Fixture::with_peers(&["a"]);
    for port in 1..=1_000 {
        fixture.receive(Message::Alive(Alive {
            address: SocketAddr::from(([10, 0, 0, 99], port)),
            ..alive("a", 1)
        }));
    }
    // At most 256 claims are tracked, and each causes one TCP ping.
    assert_eq!(fixture.actions.requests.len(), 256);
    fixture.actions.clear();
    fixture.receive(moved(1));
    assert!(fixture.take_stream_ping().is_none());
}
