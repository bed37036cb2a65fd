//! Tests of name conflicts.

use super::*;

const ELSEWHERE: &str = "10.0.0.99:8301";

/// Builds an alive message for node `a` from a different address.
fn moved(incarnation: u32) -> Message<'static> {
    Message::Alive(Alive {
        address: ELSEWHERE.parse().unwrap(),
        ..alive("a", incarnation)
    })
}

impl Fixture {
    fn address(&self, name: &str) -> SocketAddr {
        self.swim.find(name).unwrap().0.address
    }

    /// Takes the pending TCP ping, and returns its destination and sequence number.
    fn question(&mut self) -> Option<(SocketAddr, u32)> {
        let asked = self.actions.requests.drain(..).find_map(|it| match it {
            Request::Ping { to, sequence, .. } => Some((to, sequence)),
            Request::Exchange { .. } => None,
        });
        self.actions.clear();
        asked
    }
}

#[test]
fn a_node_that_comes_back_elsewhere_counts_as_soon_as_its_old_address_refuses() {
    let mut fixture = Fixture::with(&["a", "b"]);
    fixture.hear(moved(1));
    assert_eq!(fixture.address("a"), address_of("a"));
    let (to, sequence) = fixture.question().unwrap();
    assert_eq!(to, address_of("a"));
    fixture.handle(Input::StreamRefused { sequence }).unwrap();
    assert_eq!(fixture.events(), ["updated a"]);
    assert_eq!(fixture.address("a"), ELSEWHERE.parse().unwrap());
    assert!(fixture.told().contains(&"alive a 1".to_owned()));
    // The suspicion makes it raise its incarnation above stale gossip about the old node.
    let sent = fixture.sent();
    let accused = sent
        .iter()
        .find(|(to, ..)| *to == ELSEWHERE.parse().unwrap());
    assert_eq!(accused.unwrap().2[0], "suspect a 1 own");
}

#[test]
fn a_node_that_comes_back_elsewhere_counts_after_a_second_of_silence() {
    let mut fixture = Fixture::with(&["a", "b"]);
    fixture.hear(moved(1));
    fixture.pass(Duration::from_millis(999));
    assert_eq!(fixture.address("a"), address_of("a"));
    fixture.pass(Duration::from_millis(1));
    assert_eq!(fixture.address("a"), ELSEWHERE.parse().unwrap());
}

#[test]
fn a_second_node_with_the_name_of_a_living_one_stays_out_and_both_hear_of_it_once_a_minute() {
    let mut fixture = Fixture::with(&["a", "b"]);
    let refused = |fixture: &mut Fixture| {
        fixture.hear(moved(9));
        let (_, sequence) = fixture.question().unwrap();
        fixture.handle(Input::StreamAck { sequence }).unwrap();
        assert_eq!(fixture.state("a"), Some((State::Alive, 1)));
        assert_eq!(fixture.address("a"), address_of("a"));
        let told: Vec<_> = (fixture.sent().into_iter())
            .map(|(to, _, texts)| (to, texts[0].clone()))
            .collect();
        (fixture.events(), told)
    };
    let (events, told) = refused(&mut fixture);
    assert_eq!(events, ["conflict a 10.0.0.99:8301"]);
    let both = [
        (address_of("a"), "alive a 9".to_owned()),
        (ELSEWHERE.parse().unwrap(), "alive a 1".to_owned()),
    ];
    assert_eq!(told, both);
    assert!(fixture.swim.refuses("a", [10, 0, 0, 99].into()));
    assert!(!fixture.swim.refuses("a", [10, 0, 0, 1].into()));
    fixture.now += Duration::from_secs(30);
    assert_eq!(refused(&mut fixture), (vec![], vec![]));
    fixture.now += Duration::from_secs(30);
    assert_eq!(refused(&mut fixture).1.len(), 2);
}

#[test]
fn whoever_was_refused_a_name_gets_it_once_the_other_one_is_gone() {
    for kind in ['S', 'D'] {
        let mut fixture = Fixture::with(&["a", "b"]);
        fixture.hear(moved(9));
        let (_, sequence) = fixture.question().unwrap();
        fixture.handle(Input::StreamAck { sequence }).unwrap();
        fixture.now += Duration::from_secs(20);
        rumours::rumour(&mut fixture, kind, "a", 1);
        if let Some((_, sequence)) = fixture.question() {
            fixture.handle(Input::StreamRefused { sequence }).unwrap();
            // It may only be restarting.
            assert_eq!(fixture.address("a"), address_of("a"));
            fixture.pass(Duration::from_secs(30));
        }
        assert_eq!(fixture.address("a"), ELSEWHERE.parse().unwrap(), "{kind}");
        assert!(!fixture.swim.refuses("a", [10, 0, 0, 99].into()));
    }
}

#[test]
fn whoever_was_refused_a_name_cannot_declare_that_its_owner_leaves() {
    let mut fixture = Fixture::with(&["a", "b"]);
    fixture.hear(moved(1));
    let (_, sequence) = fixture.question().unwrap();
    fixture.handle(Input::StreamAck { sequence }).unwrap();
    rumours::rumour(&mut fixture, 'L', "a", 1);
    assert_eq!(fixture.state("a"), Some((State::Alive, 1)));
    // Having withdrawn, it does not get the name when the holder dies either.
    rumours::rumour(&mut fixture, 'D', "a", 1);
    assert_eq!(fixture.address("a"), address_of("a"));
}

#[test]
fn a_node_knows_whether_the_others_take_another_one_for_it() {
    let mut fixture = Fixture::with(&["a"]);
    let mut told = |address: &str| {
        let own = NodeState {
            name: "own",
            address: address.parse().unwrap(),
            meta: &[],
            incarnation: 1,
            state: State::Alive as u8,
            versions: Versions::OWN,
        };
        let remote = PushPull {
            join: false,
            nodes: vec![own],
            user_state: &[],
        };
        let from = address_of("a");
        fixture.handle(Input::Exchange { from, remote }).unwrap();
        fixture.swim.is_displaced()
    };
    assert!(told(ELSEWHERE));
    assert!(!told(&address_of("own").to_string()));
}

#[test]
fn a_node_whose_id_another_one_has_is_dead_as_soon_as_its_address_refuses() {
    let mut fixture = Fixture::with(&["a", "b"]);
    fixture.handle(Input::Challenge { node: "a" }).unwrap();
    let (to, sequence) = fixture.question().unwrap();
    assert_eq!(to, address_of("a"));
    fixture.handle(Input::StreamRefused { sequence }).unwrap();
    assert_eq!(fixture.state("a"), Some((State::Dead, 1)));
    // A challenged node that acks stays alive.
    fixture.handle(Input::Challenge { node: "b" }).unwrap();
    let (_, sequence) = fixture.question().unwrap();
    fixture.handle(Input::StreamAck { sequence }).unwrap();
    fixture.now += Duration::from_secs(2);
    fixture.handle(Input::Tick).unwrap();
    assert_eq!(fixture.state("b"), Some((State::Alive, 1)));
}

#[test]
fn the_name_of_a_node_that_is_dead_or_gone_is_free_at_once() {
    for kind in ['D', 'L'] {
        let mut fixture = Fixture::with(&["a", "b"]);
        rumours::rumour(&mut fixture, kind, "a", 8);
        fixture.events();
        fixture.hear(moved(1));
        assert_eq!(fixture.events(), ["joined a"]);
        assert_eq!(fixture.state("a"), Some((State::Alive, 1)));
        assert_eq!(fixture.address("a"), ELSEWHERE.parse().unwrap());
    }
}

#[test]
fn old_news_of_a_node_that_has_moved_are_no_conflict() {
    let mut fixture = Fixture::with(&["a", "b"]);
    fixture.hear(moved(1));
    let (_, sequence) = fixture.question().unwrap();
    fixture.handle(Input::StreamRefused { sequence }).unwrap();
    fixture.events();
    fixture.hear(Message::Alive(alive("a", 1)));
    let (to, sequence) = fixture.question().unwrap();
    assert_eq!(to, ELSEWHERE.parse().unwrap());
    fixture.handle(Input::StreamAck { sequence }).unwrap();
    assert!(fixture.events().is_empty());
    assert_eq!(fixture.address("a"), ELSEWHERE.parse().unwrap());
}

#[test]
fn claims_are_bounded_and_ask_once_a_second() {
    let mut fixture = Fixture::with(&["a"]);
    for port in 1..=1_000 {
        fixture.hear(Message::Alive(Alive {
            address: SocketAddr::from(([10, 0, 0, 99], port)),
            ..alive("a", 1)
        }));
    }
    assert_eq!(fixture.actions.requests.len(), 256);
    fixture.actions.clear();
    fixture.hear(moved(1));
    assert!(fixture.question().is_none());
}
