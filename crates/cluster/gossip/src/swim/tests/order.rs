//! Tests that duplicated or reordered input does not change the result.
//!
//! In these tests, all accusations (suspect or dead reports) against one node use the same
//! incarnation. With different incarnations the result depends on timing; `state_updates` tests
//! those rules one by one.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;

const NAMES: [&str; 3] = ["a", "b", "c"];

/// The state and incarnation of each node, by name.
type Table = BTreeMap<&'static str, Option<(SwimState, u32)>>;

/// The state and incarnation that one side of a push/pull reports for each node in `NAMES`.
type Side = [(SwimState, u32); 3];

fn table(fixture: &Fixture) -> Table {
    let names = NAMES.into_iter().chain(["own"]);
    names.map(|name| (name, fixture.state(name))).collect()
}

fn merge_side(fixture: &mut Fixture, side: Side) {
    let nodes: Vec<_> = NAMES
        .iter()
        .zip(side)
        .map(|(name, (state, incarnation))| (*name, incarnation, state))
        .collect();
    fixture.receive_push_pull(&nodes).unwrap();
}

/// Generates one side of a push/pull. `accused` has the incarnation at which each node in `NAMES`
/// is reported if it is suspect or dead.
fn side(accused: [u32; 3]) -> impl Strategy<Value = Side> {
    accused.map(|accused| {
        prop_oneof![
            (1_u32..9).prop_map(|incarnation| (SwimState::Alive, incarnation)),
            Just((SwimState::Suspect, accused)),
            Just((SwimState::Dead, accused)),
        ]
    })
}

/// Generates the sides of several push/pulls, which all accuse a node at the same incarnation.
fn sides() -> impl Strategy<Value = Vec<Side>> {
    proptest::array::uniform3(1_u32..9)
        .prop_flat_map(|accused| proptest::collection::vec(side(accused), 1..6))
}

/// Generates the arguments for `Fixture::apply`: the kind of update, the node and the incarnation.
fn any_update() -> impl Strategy<Value = (Update, &'static str, u32)> {
    let kinds =
        prop::sample::select(vec![Update::Alive, Update::Suspect, Update::Dead, Update::Leave]);
    let names = prop::sample::select(vec!["a", "b", "c", "own", "new"]);
    (kinds, names, 0_u32..9)
}

proptest! {
    #[test]
    fn push_pull_order_does_not_matter(sides in sides(), seed in any::<u64>()) {
        let mut shuffled = sides.clone();
        let mut random = SmallRng::seed_from_u64(seed);
        for last in (1..shuffled.len()).rev() {
            shuffled.swap(random.random_range(0..=last), last);
        }

        let mut one = Fixture::with_peers(&NAMES);
        let mut other = Fixture::with_peers(&NAMES);
        for side in sides {
            merge_side(&mut one, side);
        }
        for side in shuffled {
            merge_side(&mut other, side);
        }
        prop_assert_eq!(table(&one), table(&other));
    }

    #[test]
    fn push_pull_is_idempotent(sides in sides()) {
        let mut once = Fixture::with_peers(&NAMES);
        let mut twice = Fixture::with_peers(&NAMES);
        for side in sides {
            merge_side(&mut once, side);
            merge_side(&mut twice, side);
            once.take_broadcasts();
            twice.take_broadcasts();
            merge_side(&mut twice, side);
            prop_assert_eq!(table(&once), table(&twice));
            prop_assert_eq!(twice.take_broadcasts(), Vec::<String>::new());
        }
        prop_assert_eq!(once.events(), twice.events());
    }

    #[test]
    fn state_update_is_idempotent(updates in proptest::collection::vec(any_update(), 1..20)) {
        let mut fixture = Fixture::with_peers(&NAMES);
        for (kind, name, incarnation) in updates {
            fixture.apply(kind, name, incarnation);
            fixture.take_broadcasts();
            let before = (table(&fixture), fixture.swim.health_score());
            fixture.events();
            fixture.apply(kind, name, incarnation);
            prop_assert_eq!((table(&fixture), fixture.swim.health_score()), before);
            prop_assert_eq!(fixture.take_broadcasts(), Vec::<String>::new());
            prop_assert_eq!(fixture.events(), Vec::<String>::new());
        }
    }

    #[test]
    fn nodes_converge_after_push_pull(ours in sides(), theirs in sides()) {
        let mut one = Fixture::with_peers(&NAMES);
        let mut other = Fixture::with_peers(&NAMES);
        for side in ours {
            merge_side(&mut one, side);
        }
        for side in theirs {
            merge_side(&mut other, side);
        }

        for _ in 0..2 {
            exchange(&mut one, &mut other);
        }

        for name in NAMES {
            let (our_state, _) = one.state(name).unwrap();
            let (their_state, _) = other.state(name).unwrap();
            prop_assert_eq!(our_state, their_state, "{}", name);
        }
    }
}

/// Runs a push/pull in which both sides write their state before either merges.
fn exchange(one: &mut Fixture, other: &mut Fixture) {
    let join = false;
    let offer = true;
    let mut ours = Vec::new();
    one.swim.write_push_pull(join, offer, &mut one.delegate, &mut ours);
    let mut theirs = Vec::new();
    other.swim.write_push_pull(join, offer, &mut other.delegate, &mut theirs);

    for (fixture, bytes) in [(one, theirs), (other, ours)] {
        let Ok(StreamMessage::PushPull(mut remote)) = StreamMessage::decode(&bytes) else {
            panic!("{bytes:?} is not a push/pull");
        };
        // Both fixtures are named `own`, so each would mistake the other's entry for a report about
        // itself.
        remote.nodes.retain(|node| node.name != "own");
        let from = address_of("z");
        fixture.handle(Input::PushPull { from, remote }).unwrap();
    }
}
