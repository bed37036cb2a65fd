//! Tests of name conflicts, in which a node at another address (the claimant) announces the name of
//! a known node (the holder).

use std::net::{IpAddr, Ipv4Addr};

use super::*;

/// The claimant's address.
const OTHER_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, 0, 0, 99)), 8301);

/// A TCP ping that the local node has requested.
struct StreamPing {
    to: SocketAddr,
    sequence: u32,
}

/// Builds an alive message for node `a` from a different address.
fn moved(incarnation: u32) -> Message<'static> {
    Message::Alive(Alive { address: OTHER_ADDRESS, ..alive("a", incarnation) })
}

impl Fixture {
    fn address(&self, name: &str) -> SocketAddr {
        self.swim.find(name).unwrap().node.address
    }

    /// Takes the pending TCP ping, and discards all other actions.
    fn take_stream_ping(&mut self) -> Option<StreamPing> {
        let ping = self.actions.requests.drain(..).find_map(|request| match request {
            StreamRequest::Ping { to, sequence, .. } => Some(StreamPing { to, sequence }),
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
    let StreamPing { to, sequence } = fixture.take_stream_ping().unwrap();
    assert_eq!(to, address_of("a"));

    fixture.handle(Input::StreamRefused { sequence }).unwrap();
    assert_eq!(fixture.events(), ["updated a"]);
    assert_eq!(fixture.address("a"), OTHER_ADDRESS);
    assert!(fixture.take_broadcasts().contains(&"alive a 1".to_owned()));
    // A suspect message is sent to the new address, so that the moved node raises its incarnation
    // above any stale gossip about its old address.
    let sent = fixture.sent();
    let to_new_address = sent.iter().find(|packet| packet.to == OTHER_ADDRESS).unwrap();
    assert_eq!(to_new_address.messages[0], "suspect a 1 own");
}

#[test]
fn moved_node_is_accepted_after_a_second_without_ack() {
    let mut fixture = Fixture::with_peers(&["a", "b"]);
    fixture.receive(moved(1));
    fixture.advance(Duration::from_millis(999));
    assert_eq!(fixture.address("a"), address_of("a"));

    fixture.advance(Duration::from_millis(1));
    assert_eq!(fixture.address("a"), OTHER_ADDRESS);
}

/// Delivers a claim on the name `a` with incarnation 9, and the holder's ack, which rejects the
/// claim.
fn reject_claim(fixture: &mut Fixture) {
    fixture.receive(moved(9));
    let sequence = fixture.take_stream_ping().unwrap().sequence;
    fixture.handle(Input::StreamAck { sequence }).unwrap();

    assert_eq!(fixture.state("a"), Some((SwimState::Alive, 1)));
    assert_eq!(fixture.address("a"), address_of("a"));
}

#[test]
fn duplicate_name_is_rejected_and_both_sides_are_notified_once_a_minute() {
    let mut fixture = Fixture::with_peers(&["a", "b"]);

    reject_claim(&mut fixture);
    assert_eq!(fixture.events(), ["conflict a 10.0.0.99:8301"]);
    let to_holder = Sent::new(address_of("a"), &["alive a 9"]);
    let to_claimant = Sent::new(OTHER_ADDRESS, &["alive a 1"]);
    assert_eq!(fixture.sent(), [to_holder, to_claimant]);
    assert!(fixture.swim.rejected_name_claim("a", OTHER_ADDRESS.ip()));
    assert!(!fixture.swim.rejected_name_claim("a", address_of("a").ip()));

    fixture.now += Duration::from_secs(30);
    reject_claim(&mut fixture);
    assert!(fixture.events().is_empty());
    assert_eq!(fixture.sent(), []);

    fixture.now += Duration::from_secs(30);
    reject_claim(&mut fixture);
    assert_eq!(fixture.sent().len(), 2);
}

#[test]
fn rejected_claimant_gets_the_name_when_the_holder_stops_responding() {
    for kind in [Update::Suspect, Update::Dead] {
        let mut fixture = Fixture::with_peers(&["a", "b"]);
        reject_claim(&mut fixture);

        fixture.now += Duration::from_secs(20);
        fixture.apply(kind, "a", 1);
        // A suspect holder is pinged once more. A dead holder has already lost the name.
        if let Some(StreamPing { sequence, .. }) = fixture.take_stream_ping() {
            fixture.handle(Input::StreamRefused { sequence }).unwrap();
            // The holder may only be restarting, so it keeps the name for now.
            assert_eq!(fixture.address("a"), address_of("a"));
            fixture.advance(Duration::from_secs(30));
        }
        assert_eq!(fixture.address("a"), OTHER_ADDRESS, "{kind:?}");
        assert!(!fixture.swim.rejected_name_claim("a", OTHER_ADDRESS.ip()));
    }
}

#[test]
fn rejected_claimant_cannot_make_the_holder_leave() {
    let mut fixture = Fixture::with_peers(&["a", "b"]);
    fixture.receive(moved(1));
    let sequence = fixture.take_stream_ping().unwrap().sequence;
    fixture.handle(Input::StreamAck { sequence }).unwrap();

    // A leave under the disputed name may come from the claimant.
    fixture.apply(Update::Leave, "a", 1);
    assert_eq!(fixture.state("a"), Some((SwimState::Alive, 1)));

    // The claimant withdrew its claim by leaving, so it does not get the name when the holder dies.
    fixture.apply(Update::Dead, "a", 1);
    assert_eq!(fixture.address("a"), address_of("a"));
}

#[test]
fn node_detects_that_peers_list_its_name_at_another_address() {
    let mut fixture = Fixture::with_peers(&["a"]);
    let mut is_displaced_after_push_pull = |address: SocketAddr| {
        let own = PushPullNode {
            name: "own",
            address,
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
    assert!(!is_displaced_after_push_pull(address_of("own")));
}

#[test]
fn challenged_node_is_declared_dead_when_it_refuses_the_tcp_ping() {
    let mut fixture = Fixture::with_peers(&["a", "b"]);

    // A challenge checks whether a node is still alive after another node has taken its ID.
    fixture.handle(Input::Challenge { node: "a" }).unwrap();
    let StreamPing { to, sequence } = fixture.take_stream_ping().unwrap();
    assert_eq!(to, address_of("a"));

    fixture.handle(Input::StreamRefused { sequence }).unwrap();
    assert_eq!(fixture.state("a"), Some((SwimState::Dead, 1)));

    // A challenged node that acks stays alive.
    fixture.handle(Input::Challenge { node: "b" }).unwrap();
    let sequence = fixture.take_stream_ping().unwrap().sequence;
    fixture.handle(Input::StreamAck { sequence }).unwrap();
    // Pass the deadline of the challenge, which is 1 s.
    fixture.now += Duration::from_secs(2);
    fixture.handle(Input::Tick).unwrap();
    assert_eq!(fixture.state("b"), Some((SwimState::Alive, 1)));
}

#[test]
fn name_of_dead_or_left_node_is_free_immediately() {
    for kind in [Update::Dead, Update::Leave] {
        let mut fixture = Fixture::with_peers(&["a", "b"]);
        fixture.apply(kind, "a", 8);
        fixture.events();
        fixture.receive(moved(1));

        assert_eq!(fixture.events(), ["joined a"]);
        assert_eq!(fixture.state("a"), Some((SwimState::Alive, 1)));
        assert_eq!(fixture.address("a"), OTHER_ADDRESS);
    }
}

#[test]
fn stale_gossip_about_previous_address_is_not_a_conflict() {
    let mut fixture = Fixture::with_peers(&["a", "b"]);

    fixture.receive(moved(1));
    let sequence = fixture.take_stream_ping().unwrap().sequence;
    fixture.handle(Input::StreamRefused { sequence }).unwrap();
    fixture.events();

    // Gossip about the old address looks like a claim, so the new address is pinged.
    fixture.receive(Message::Alive(alive("a", 1)));
    let StreamPing { to, sequence } = fixture.take_stream_ping().unwrap();
    assert_eq!(to, OTHER_ADDRESS);

    fixture.handle(Input::StreamAck { sequence }).unwrap();
    assert!(fixture.events().is_empty());
    assert_eq!(fixture.address("a"), OTHER_ADDRESS);
}

#[test]
fn repeated_claim_causes_no_ping_while_one_is_pending() {
    let mut fixture = Fixture::with_peers(&["a", "b"]);
    fixture.receive(moved(9));
    assert!(fixture.take_stream_ping().is_some());

    // The minimum interval between pings passes, but without a tick the ping does not time out.
    fixture.now += Duration::from_secs(1);
    fixture.receive(moved(9));
    assert!(fixture.take_stream_ping().is_none());
}

#[test]
fn rejected_claim_causes_at_most_one_ping_a_second() {
    let mut fixture = Fixture::with_peers(&["a", "b"]);
    reject_claim(&mut fixture);

    fixture.now += Duration::from_millis(999);
    fixture.receive(moved(9));
    assert!(fixture.take_stream_ping().is_none());

    fixture.now += Duration::from_millis(1);
    fixture.receive(moved(9));
    assert!(fixture.take_stream_ping().is_some());
}

#[test]
fn claims_are_bounded() {
    let mut fixture = Fixture::with_peers(&["a"]);

    for port in 1..=1_000 {
        fixture.receive(Message::Alive(Alive {
            address: SocketAddr::from(([10, 0, 0, 99], port)),
            ..alive("a", 1)
        }));
    }
    // At most 256 claims are tracked, and each causes one TCP ping.
    assert_eq!(fixture.actions.requests.len(), 256);

    // The table of claims is full, so a claim from yet another port causes no ping.
    fixture.actions.clear();
    fixture.receive(moved(1));
    assert!(fixture.take_stream_ping().is_none());
}
