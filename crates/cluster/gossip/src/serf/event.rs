//! Deduplicates recent user events, so that each is delivered to the agent only once.

use std::collections::BTreeMap;

use super::LamportTime;
use super::clock::LamportClock;

/// Maximum number of events per Lamport time. Few members send at once, so it is rarely reached. It
/// bounds the cost of comparing each new event with all others of its time.
const MAX_EVENTS_PER_SLOT: usize = 1_024;

/// Number of most recent Lamport times whose events are retained, in one slot each. Older events
/// are dropped without being delivered.
const SLOTS: u64 = 512;
/// Maximum total size of the retained events.
const MAX_BYTES: usize = 4 << 20;
/// Approximate bytes per event in addition to its name and payload.
const OVERHEAD: usize = 64;

/// The name and payload of an event.
type Event = (Box<str>, Box<[u8]>);

/// The events of the last 512 Lamport times.
#[derive(Debug)]
pub(super) struct RecentEvents {
    /// The events of each Lamport time, for at most the last [`SLOTS`] times.
    slots: BTreeMap<LamportTime, Vec<Event>>,
    /// Events before this time are ignored.
    min_time: LamportTime,
    bytes: usize,
}

impl RecentEvents {
    pub(super) fn new(min_time: LamportTime) -> Self {
        Self { slots: BTreeMap::new(), min_time, bytes: 0 }
    }

    /// Ignores all events before `time` from now on.
    pub(super) fn ignore_before(&mut self, time: LamportTime) {
        self.min_time = self.min_time.max(time);
    }

    /// Records an event. `clock` must already have been advanced past the event's `time`. Returns
    /// whether the event is new and should be delivered.
    pub(super) fn insert(
        &mut self,
        clock: LamportClock,
        time: LamportTime,
        name: &str,
        payload: &[u8],
    ) -> bool {
        let oldest = clock.time().saturating_sub(SLOTS);
        while self.slots.keys().next().is_some_and(|time| *time < oldest) {
            self.drop_oldest();
        }
        // For an event this old, a duplicate can no longer be detected, so dropping the event is
        // the only safe choice.
        if time < self.min_time || time < oldest {
            return false;
        }
        let events = self.slots.entry(time).or_default();
        // Different members can fire events at the same Lamport time, so compare name and payload
        // too.
        let is_duplicate = |event: &Event| *event.0 == *name && *event.1 == *payload;
        if events.len() >= MAX_EVENTS_PER_SLOT || events.iter().any(is_duplicate) {
            return false;
        }
        events.push((name.into(), payload.into()));
        self.bytes += name.len() + payload.len() + OVERHEAD;
        self.shrink();
        true
    }

    /// Iterates over the retained Lamport times in order, each with its events.
    pub(super) fn slots(&self) -> impl ExactSizeIterator<Item = (&LamportTime, &Vec<Event>)> {
        self.slots.iter()
    }

    /// Evicts the oldest slots while the events exceed [`MAX_BYTES`]. Also raises `min_time`,
    /// because an evicted event could otherwise be delivered again.
    fn shrink(&mut self) {
        while self.bytes > MAX_BYTES
            && let Some(time) = self.drop_oldest()
        {
            self.ignore_before(time.saturating_add(1));
        }
    }

    /// Removes the oldest slot and returns its time.
    fn drop_oldest(&mut self) -> Option<LamportTime> {
        let (time, events) = self.slots.pop_first()?;
        let bytes = |(name, payload): &Event| name.len() + payload.len() + OVERHEAD;
        self.bytes -= events.iter().map(bytes).sum::<usize>();
        Some(time)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Receives an event as the serf layer does. Returns whether it would be delivered to the
    /// agent.
    fn deliver(
        events: &mut RecentEvents,
        clock: &mut LamportClock,
        time: u64,
        name: &str,
        payload: &[u8],
    ) -> bool {
        clock.witness(time);
        events.insert(*clock, time, name, payload)
    }

    #[test]
    fn duplicates_are_dropped_but_distinct_events_share_a_time() {
        let (mut events, mut clock) = (RecentEvents::new(0), LamportClock::new());
        assert!(deliver(&mut events, &mut clock, 5, "a", b"x"));
        assert!(!deliver(&mut events, &mut clock, 5, "a", b"x"));
        assert!(deliver(&mut events, &mut clock, 5, "a", b"y"));
        assert!(deliver(&mut events, &mut clock, 5, "b", b"x"));
        assert!(deliver(&mut events, &mut clock, 4, "a", b"x"));
        let times: Vec<_> = events.slots().map(|(time, _)| *time).collect();
        assert_eq!(times, [4, 5]);
    }

    #[test]
    fn an_event_from_before_the_last_512_times_is_dropped() {
        let (mut events, mut clock) = (RecentEvents::new(0), LamportClock::new());
        assert!(deliver(&mut events, &mut clock, 1_000, "a", b""));
        // The clock is now at 1001, so the oldest retained time is 489.
        assert!(!deliver(&mut events, &mut clock, 488, "a", b""));
        assert!(deliver(&mut events, &mut clock, 489, "a", b""));
        // This moves the window forward by one, which evicts the slot of time 489.
        assert!(deliver(&mut events, &mut clock, 1_001, "a", b""));
        assert_eq!(events.slots().len(), 2);
    }

    #[test]
    fn an_event_below_the_minimum_is_dropped() {
        let (mut events, mut clock) = (RecentEvents::new(10), LamportClock::new());
        assert!(!deliver(&mut events, &mut clock, 9, "a", b""));
        assert!(deliver(&mut events, &mut clock, 10, "a", b""));
        events.ignore_before(20);
        events.ignore_before(15);
        assert!(!deliver(&mut events, &mut clock, 19, "a", b""));
    }

    #[test]
    fn flood_is_bounded_without_redelivery() {
        let (mut events, mut clock) = (RecentEvents::new(0), LamportClock::new());
        let payload = vec![0; 9_000];
        for time in 1..=500_u64 {
            for name in ["a", "b"] {
                assert!(deliver(&mut events, &mut clock, time, name, &payload));
                assert!(!deliver(&mut events, &mut clock, time, name, &payload));
            }
            assert!(events.bytes <= MAX_BYTES);
        }
        // The events of time 1 have been evicted, but are still not delivered again.
        assert!(!deliver(&mut events, &mut clock, 1, "a", &payload));
        let retained = events.slots().len();
        assert!(retained < 500 && retained > 200, "{retained}");
    }

    proptest! {
        #[test]
        fn each_event_is_delivered_once_in_any_order(
            arrivals in proptest::collection::vec((1_u64..400, 0_u8..3), 0..600),
        ) {
            let (mut events, mut clock) = (RecentEvents::new(0), LamportClock::new());
            let mut count = BTreeMap::new();
            for (time, payload) in &arrivals {
                let first = deliver(&mut events, &mut clock, *time, "e", &[*payload]);
                *count.entry((*time, *payload)).or_insert(0) += u32::from(first);
            }
            prop_assert!(count.values().all(|deliveries| *deliveries == 1), "{count:?}");
        }
    }
}
