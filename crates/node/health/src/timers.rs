//! The deadlines of many checks in one queue, so that one task can wait for all of them.

use std::collections::{BTreeMap, BTreeSet};

use tokio::time::Instant;

/// A deadline queue with at most one entry per key. All operations take logarithmic time.
#[derive(Debug, smart_default::SmartDefault)]
pub struct Timers<K> {
    by_time: BTreeSet<(Instant, K)>,
    by_key: BTreeMap<K, Instant>,
}

impl<K: Ord + Clone> Timers<K> {
    /// Sets the deadline of `key`, replacing its previous deadline. `None` removes the deadline.
    pub fn set(&mut self, key: &K, deadline: Option<Instant>) {
        let old_deadline = match deadline {
            Some(deadline) => self.by_key.insert(key.clone(), deadline),
            None => self.by_key.remove(key),
        };
        if old_deadline == deadline {
            return;
        }
        if let Some(old_deadline) = old_deadline {
            self.by_time.remove(&(old_deadline, key.clone()));
        }
        if let Some(deadline) = deadline {
            self.by_time.insert((deadline, key.clone()));
        }
    }

    /// Returns whether `key` has a deadline.
    pub fn contains(&self, key: &K) -> bool {
        self.by_key.contains_key(key)
    }

    /// Returns the earliest deadline.
    pub fn next_deadline(&self) -> Option<Instant> {
        self.by_time.first().map(|(deadline, _)| *deadline)
    }

    /// Removes and returns the key with the earliest deadline, if that deadline has passed.
    pub fn pop_expired(&mut self, now: Instant) -> Option<K> {
        if self.next_deadline()? > now {
            return None;
        }
        let (_, key) = self.by_time.pop_first()?;
        self.by_key.remove(&key);
        Some(key)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use herald_runtime::clock;

    #[test]
    fn keys_pop_in_order_of_current_deadline() {
        let now = clock::now();
        let at = |seconds| now + Duration::from_secs(seconds);
        let mut timers = Timers::default();
        timers.set(&"a", Some(at(1)));
        timers.set(&"b", Some(at(2)));
        timers.set(&"c", Some(at(2)));
        // Postpone `a`, and remove `c`.
        timers.set(&"a", Some(at(3)));
        timers.set(&"c", None);
        assert_eq!(timers.next_deadline(), Some(at(2)));
        assert_eq!(timers.pop_expired(at(1)), None);
        assert_eq!(timers.pop_expired(at(9)), Some("b"));
        assert_eq!(timers.pop_expired(at(9)), Some("a"));
        assert_eq!(timers.pop_expired(at(9)), None);
        assert_eq!(timers.next_deadline(), None);
        assert!(!timers.contains(&"a"));
    }
}
