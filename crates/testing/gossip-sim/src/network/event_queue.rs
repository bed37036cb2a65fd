//! The simulator's queue of scheduled events.

use std::cmp::{Ordering, Reverse};
use std::collections::BinaryHeap;

use herald_gossip::actions::Time;

/// Events ordered by time, and by insertion order within the same time.
pub(super) struct EventQueue<T> {
    /// `Reverse` makes the heap return the earliest entry first.
    entries: BinaryHeap<Reverse<Entry<T>>>,
    /// Number of events scheduled so far. It gives each entry its `order`.
    added: u64,
}

struct Entry<T> {
    at: Time,
    order: u64,
    event: T,
}

impl<T> Default for EventQueue<T> {
    fn default() -> Self {
        Self { entries: BinaryHeap::new(), added: 0 }
    }
}

impl<T> EventQueue<T> {
    /// Schedules an event for the time `at`.
    pub(super) fn schedule(&mut self, at: Time, event: T) {
        self.added += 1;
        let order = self.added;
        self.entries.push(Reverse(Entry { at, order, event }));
    }

    /// Removes and returns the next event, unless it is later than `until`.
    pub(super) fn pop_due(&mut self, until: Time) -> Option<(Time, T)> {
        let Reverse(next) = self.entries.peek()?;
        if next.at > until {
            return None;
        }
        let Reverse(entry) = self.entries.pop()?;
        Some((entry.at, entry.event))
    }
}

impl<T> PartialEq for Entry<T> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl<T> Eq for Entry<T> {}

impl<T> PartialOrd for Entry<T> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<T> Ord for Entry<T> {
    fn cmp(&self, other: &Self) -> Ordering {
        (self.at, self.order).cmp(&(other.at, other.order))
    }
}
