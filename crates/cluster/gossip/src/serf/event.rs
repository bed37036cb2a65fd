//! Deduplicates recent user events, so that each is delivered to the agent only once.

use std::collections::BTreeMap;

use super::LamportTime;
use super::clock::LamportClock;

/// Maximum number of events per Lamport time. The limit bounds the cost of comparing each new event
/// with all other events of its time. It is rarely reached, because few members send at once.
const MAX_EVENTS_PER_SLOT: usize = 1_024;

/// Number of most recent Lamport times whose events are retained, in one slot each. Older events
/// are dropped without being delivered.
const SLOTS: u64 = 512;
/// Maximum total size of the retained events.
const MAX_BYTES: usize = 4 * 1_024 * 1_024;
/// Approximate bytes per event in addition to its name and payload.
const OVERHEAD_BYTES: usize = 64;

/// An event that has been delivered.
#[derive(Debug)]
pub(super) struct Event {
    pub(super) name: Box<str>,
    pub(super) payload: Box<[u8]>,
}

impl Event {
    /// Returns how much the event counts towards [`MAX_BYTES`].
    fn size_bytes(&self) -> usize {
        self.name.len() + self.payload.len() + OVERHEAD_BYTES
    }
}

/// The events of the last 512 Lamport times.
#[derive(Debug)]
pub(super) struct RecentEvents {
    /// The events of each Lamport time, for at most the last [`SLOTS`] times.
    slots: BTreeMap<LamportTime, Vec<Event>>,
    /// Events before this time are ignored.
    min_time: LamportTime,
    /// Total size of the retained events.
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
        let is_duplicate = |event: &Event| *event.name == *name && *event.payload == *payload;
        if events.len() >= MAX_EVENTS_PER_SLOT || events.iter().any(is_duplicate) {
            return false;
        }

        let event = Event { name: name.into(), payload: payload.into() };
        self.bytes += event.size_bytes();
        events.push(event);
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
        self.bytes -= events.iter().map(Event::size_bytes).sum::<usize>();
        Some(time)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The event buffer and the event clock, as the serf layer holds them.
    struct Receiver {
        events: RecentEvents,
        clock: LamportClock,
    }

    impl Receiver {
        fn new(min_time: LamportTime) -> Self {
            Self { events: RecentEvents::new(min_time), clock: LamportClock::new() }
        }

        /// Receives an event. Returns whether it would be delivered to the agent.
        fn deliver(&mut self, time: LamportTime, name: &str, payload: &[u8]) -> bool {
            self.clock.witness(time);
            self.events.insert(self.clock, time, name, payload)
        }
    }

    #[test]
    fn duplicates_are_dropped_but_distinct_events_share_a_time() {
        let mut receiver = Receiver::new(0);
        assert!(receiver.deliver(5, "a", b"x"));
        assert!(!receiver.deliver(5, "a", b"x"));
        assert!(receiver.deliver(5, "a", b"y"));
        assert!(receiver.deliver(5, "b", b"x"));
        assert!(receiver.deliver(4, "a", b"x"));
        let times: Vec<_> = receiver.events.slots().map(|(time, _)| *time).collect();
        assert_eq!(times, [4, 5]);
    }

    #[test]
    fn an_event_from_before_the_last_512_times_is_dropped() {
        let mut receiver = Receiver::new(0);
        assert!(receiver.deliver(1_000, "a", b""));
        // The clock is now at 1001, so the oldest retained time is 489.
        assert!(!receiver.deliver(488, "a", b""));
        assert!(receiver.deliver(489, "a", b""));
        // This moves the window forward by one, which evicts the slot of time 489.
        assert!(receiver.deliver(1_001, "a", b""));
        assert_eq!(receiver.events.slots().len(), 2);
    }

    #[test]
    fn an_event_below_the_minimum_is_dropped() {
        let mut receiver = Receiver::new(10);
        assert!(!receiver.deliver(9, "a", b""));
        assert!(receiver.deliver(10, "a", b""));
        receiver.events.ignore_before(20);
        // An earlier time does not lower the minimum.
        receiver.events.ignore_before(15);
        assert!(!receiver.deliver(19, "a", b""));
    }

    #[test]
    fn flood_is_bounded_without_redelivery() {
        let mut receiver = Receiver::new(0);
        let payload = vec![0; 9_000];
        for time in 1..=500_u64 {
            for name in ["a", "b"] {
                assert!(receiver.deliver(time, name, &payload));
                assert!(!receiver.deliver(time, name, &payload));
            }
            assert!(receiver.events.bytes <= MAX_BYTES);
        }
        // The events of time 1 have been evicted, but are still not delivered again.
        assert!(!receiver.deliver(1, "a", &payload));
        let retained = receiver.events.slots().len();
        // Each slot holds about 18 kB, so about 230 of the 500 slots fit in `MAX_BYTES`.
        assert!(retained < 500 && retained > 200, "{retained}");
    }

    proptest! {
        #[test]
        fn each_event_is_delivered_once_in_any_order(
            // Each arrival is a time and a payload. All times fit in the window of 512.
            arrivals in proptest::collection::vec((1_u64..400, 0_u8..3), 0..600),
        ) {
            let mut receiver = Receiver::new(0);
            let mut deliveries = BTreeMap::new();

            for (time, payload) in arrivals {
                let count = deliveries.entry((time, payload)).or_insert(0_u32);
                if receiver.deliver(time, "e", &[payload]) {
                    *count += 1;
                }
            }

            prop_assert!(deliveries.values().all(|count| *count == 1), "{deliveries:?}");
        }
    }
}
