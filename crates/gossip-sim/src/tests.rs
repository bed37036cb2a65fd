//! Runs the properties and scenarios at sizes that suit a debug build.

use std::time::Duration;

use crate::{properties, scenarios};

/// Checks the property with index `number` for the first `seeds` seeds.
fn holds(number: usize, seeds: u64) {
    let (name, property) = properties::ALL[number];
    for seed in 0..seeds {
        if let Err(wrong) = property(seed) {
            panic!("{name}: {wrong}\nrepeat with: cargo run -p herald-gossip-sim -- {seed}");
        }
    }
}

#[test]
fn all_who_live_see_each_other_alive_after_faults() {
    holds(0, 24);
}

#[test]
fn a_dead_member_is_detected_by_all_in_time() {
    holds(1, 38);
}

#[test]
fn a_third_dying_takes_no_survivor_along() {
    holds(2, 4);
}

#[test]
fn heavy_packet_loss_raises_no_doubt_and_a_wrong_one_ends_within_half_a_second() {
    let mut pool = scenarios::lossy(0, 20, Duration::from_secs(600), true);
    assert!(pool.doubts.open.is_empty() && pool.doubts.ended.is_empty());
    let times = scenarios::wrong_doubts(&mut pool).unwrap();
    assert_eq!(times.len(), 17);
    assert!(
        times.iter().all(|time| time.as_millis() <= 500),
        "{times:?}"
    );
}

#[test]
fn members_that_vanish_are_doubted_after_a_median_of_at_most_two_and_a_half_seconds() {
    let mut times = scenarios::attrition(0, 100, 11).unwrap().doubted_after;
    times.sort_unstable();
    assert!(times[5].as_millis() <= 2_500, "{times:?}");
}

#[test]
fn members_that_join_at_once_know_each_other_within_ten_seconds() {
    let (_, took) = scenarios::storm(0, 150).unwrap();
    assert!(took.as_secs() <= 10, "{took:?}");
}
