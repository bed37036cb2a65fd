use std::collections::BTreeSet;

use herald_types::{Address, Status};

use super::*;
use crate::tests::fixture::Fixture;

/// The setting `only_passing` in these tests.
const ONLY_PASSING: bool = false;

/// Builds the service `web` with one instance per item of `addresses`. Each number stands for an
/// address in 10.1.x.x, so equal numbers give instances with the same address.
fn service(addresses: impl IntoIterator<Item = usize>) -> Fixture {
    let mut fixture = Fixture::new();
    fixture.node("n1", "10.0.0.1");
    for (number, address) in addresses.into_iter().enumerate() {
        let high = address / 250;
        let low = address % 250;
        fixture.instance("n1", &format!("web-{number}"), |service| {
            service.address = Address::from_text(&format!("10.1.{high}.{low}"));
        });
    }
    fixture
}

/// Calls `action` with the instances of `web` that may appear in answers.
fn with_eligible<R>(fixture: &Fixture, action: impl FnOnce(&Eligible) -> R) -> R {
    let slot = fixture.sources.catalog.dns().service(b"web").unwrap();
    action(slot.load().as_ref().unwrap().all.eligible(ONLY_PASSING))
}

/// Draws until no instance is left, and returns the method used and the addresses in the order
/// drawn. `capacity` is the expected number of draws, which determines the method.
fn draw(eligible: &Eligible, capacity: usize, random: &mut Random) -> (DrawMethod, Vec<IpAddr>) {
    let mut scratch = Scratch::default();
    let spans = Spans::for_kind(eligible, RecordKind::V4, ONLY_PASSING);
    let selection = Selection::new(
        eligible,
        RecordKind::V4,
        spans,
        DrawFrom::Spans,
        capacity,
        &mut scratch,
        random,
    );
    let method = selection.method;
    (method, selection.filter_map(|(_, view)| view.any()).collect())
}

#[test]
fn every_method_draws_each_instance_once() {
    let mut random = Random::from_seed(3);
    for (instances, capacity, expected) in [
        (100, 3, DrawMethod::Few),
        (100, 20, DrawMethod::Listed),
        (3000, 100, DrawMethod::Few),
        (3000, 150, DrawMethod::Many),
        (3000, 4000, DrawMethod::Listed),
    ] {
        let fixture = service(0..instances);
        with_eligible(&fixture, |eligible| {
            let (method, drawn) = draw(eligible, capacity, &mut random);
            assert_eq!(method, expected);
            assert_eq!(drawn.len(), instances);
            assert_eq!(drawn.iter().collect::<BTreeSet<_>>().len(), instances);
        });
    }
}

#[test]
fn duplicate_records_are_drawn_once() {
    let mut random = Random::from_seed(4);
    // Address N is shared by N instances, for N from 1 to 60. Some instances have a warning.
    let addresses = (1..=60_usize).flat_map(|run| std::iter::repeat_n(run, run));
    let mut fixture = service(addresses);
    for number in (0..1800).step_by(37) {
        let id = format!("web-{number}");
        fixture.check("n1", &id, Some(&id), Status::Warning);
    }
    with_eligible(&fixture, |eligible| {
        for (capacity, expected) in [(3, DrawMethod::Few), (4000, DrawMethod::Runs)] {
            let (method, drawn) = draw(eligible, capacity, &mut random);
            assert_eq!(method, expected);
            assert_eq!(drawn.len(), 60);
            assert_eq!(drawn.iter().collect::<BTreeSet<_>>().len(), 60);
        }
    });
}

/// An address that 300 of 400 instances share comes first in three quarters of the draws, as if all
/// instances were shuffled and repeated addresses then removed.
#[test]
fn shared_address_comes_first_more_often() {
    let mut random = Random::from_seed(5);
    let shared = std::iter::repeat_n(1, 300);
    let fixture = service(shared.chain(2..102));
    let shared_address = IpAddr::from([10, 1, 0, 1]);

    with_eligible(&fixture, |eligible| {
        // The capacities select `DrawMethod::Few` and `DrawMethod::Runs`.
        for capacity in [3, 4000] {
            let mut count = 0;
            for _ in 0..400 {
                let (_, drawn) = draw(eligible, capacity, &mut random);
                if drawn[0] == shared_address {
                    count += 1;
                }
            }
            assert!((260..340).contains(&count), "{count} of 400, 300 expected");
        }
    });
}

#[test]
fn each_instance_is_first_about_equally_often() {
    let mut random = Random::from_seed(6);
    let fixture = service(0..40);
    with_eligible(&fixture, |eligible| {
        // The capacities select `DrawMethod::Few` and `DrawMethod::Listed`.
        for capacity in [3, 40] {
            let mut counts = HashMap::<IpAddr, usize>::new();
            for _ in 0..8000 {
                let (_, drawn) = draw(eligible, capacity, &mut random);
                *counts.entry(drawn[0]).or_default() += 1;
            }
            // Each instance is expected to come first 200 times.
            assert_eq!(counts.len(), 40);
            assert!(counts.values().all(|count| (130..270).contains(count)), "{counts:?}");
        }
    });
}

#[test]
fn filtered_selection_draws_only_matching_instances() {
    let mut random = Random::from_seed(7);
    let fixture = service(0..50);
    with_eligible(&fixture, |eligible| {
        let mut scratch = Scratch::default();
        let spans = Spans::for_kind(eligible, RecordKind::Target, ONLY_PASSING);
        let count = scratch.list(eligible, &spans, |view| view.v4.unwrap().octets()[3] < 10);
        assert_eq!(count, 10);

        let capacity = 3;
        let selection = Selection::new(
            eligible,
            RecordKind::Target,
            spans,
            DrawFrom::List,
            capacity,
            &mut scratch,
            &mut random,
        );
        let drawn: BTreeSet<usize> = selection.map(|(position, _)| position).collect();
        // Instances are sorted by address, so the matching ones have the first ten positions.
        assert_eq!(drawn, (0..10).collect());
    });
}
