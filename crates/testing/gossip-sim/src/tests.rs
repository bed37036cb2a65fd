//! Runs the gossip simulator's properties and scenarios at sizes that suit a debug build.

use std::time::Duration;

use crate::properties::{self, Property};
use crate::scenarios::{self, Detection};
use crate::{Arguments, Scenario};

/// The seed of the tests that run a scenario once.
const SEED: u64 = 0;

/// Checks `property` with each seed in `0..seeds`.
fn assert_property(property: &Property, seeds: u64) {
    let name = property.name;
    for seed in 0..seeds {
        if let Err(error) = (property.check)(seed) {
            panic!("{name}: {error}\nrepeat with: cargo run -p herald-gossip-sim -- {seed}");
        }
    }
}

#[test]
fn live_members_converge_after_faults() {
    // These seeds cover each of the property's 12 pool sizes twice.
    assert_property(&properties::RECOVERY, 24);
}

#[test]
fn a_dead_member_is_detected_by_all_in_time() {
    // These seeds cover each of the property's 19 pool sizes twice.
    assert_property(&properties::DETECTION, 38);
}

#[test]
fn survivors_stay_alive_when_a_third_of_the_pool_fails() {
    assert_property(&properties::SURVIVAL, 4);
}

#[test]
fn nobody_is_marked_unreachable_under_heavy_loss_and_a_forced_mark_is_cleared_within_500_ms() {
    let members = 20;
    let mut pool =
        scenarios::lossy(SEED, members, Duration::from_secs(600), Detection::FastProbing);
    assert!(pool.unreachable_marks.active.is_empty() && pool.unreachable_marks.cleared.is_empty());

    let times = scenarios::false_unreachable_marks(&mut pool).unwrap();
    // One time for each of the 20 members except the three servers.
    assert_eq!(times.len(), 17);
    assert!(times.iter().all(|time| time.as_millis() <= 500), "{times:?}");
}

#[test]
fn failed_members_are_marked_unreachable_within_a_median_of_2500_ms() {
    let members = 100;
    let minutes = 11;
    let mut times = scenarios::attrition(SEED, members, minutes).unwrap().unreachable_after;
    times.sort_unstable();
    // One member fails in each minute, so there are 11 times.
    let median = times[5];
    assert!(median.as_millis() <= 2_500, "{times:?}");
}

#[test]
fn join_storm_converges_within_ten_seconds() {
    let members = 150;
    let took = scenarios::storm(SEED, members).unwrap().took;
    assert!(took.as_secs() <= 10, "{took:?}");
}

fn parse_arguments(line: &str) -> Option<Arguments> {
    Arguments::parse(line.split_whitespace().map(str::to_owned))
}

#[test]
fn flag_may_precede_or_follow_the_scenario() {
    for (line, scenario) in [
        ("--smoke", None),
        ("--smoke loss", Some(Scenario::Loss)),
        ("large --smoke", Some(Scenario::Large)),
        ("--smoke 7", Some(Scenario::Seed(7))),
    ] {
        assert_eq!(parse_arguments(line), Some(Arguments { scenario, smoke: true }), "{line}");
    }
    assert_eq!(parse_arguments(""), Some(Arguments { scenario: None, smoke: false }));
}

#[test]
fn unknown_argument_and_second_scenario_are_refused() {
    for line in ["lost", "--smoky", "loss large", "loss 7"] {
        assert_eq!(parse_arguments(line), None, "{line}");
    }
}
