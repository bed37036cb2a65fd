//! The negative cache: names that servers reported as missing. Entries expire quickly and have
//! their own limit, so that a flood of them cannot evict names that exist.

use std::collections::{HashMap, VecDeque};
use std::hash::Hash;
use std::time::Duration;

use tokio::time::Instant;

/// A bounded set of missing names, each with an expiry.
#[derive(Debug)]
pub struct NegativeCache<K> {
    /// The expiry of each entry.
    expiries: HashMap<K, Instant>,
    /// The entries in order of expiry. An entry is obsolete if `expiries` has another time or none
    /// for its name, because the name has since been added again or removed.
    order: VecDeque<(Instant, K)>,
    max_entries: usize,
    ttl: Duration,
}

impl<K: Clone + Eq + Hash> NegativeCache<K> {
    /// Creates an empty cache with the given capacity and TTL.
    pub fn new(max_entries: usize, ttl: Duration) -> Self {
        Self { expiries: HashMap::new(), order: VecDeque::new(), max_entries, ttl }
    }

    /// Returns whether the name is known not to exist.
    pub fn contains(&self, key: &K, now: Instant) -> bool {
        self.expiries.get(key).is_some_and(|expiry| *expiry > now)
    }

    /// Records that a name does not exist, evicting the oldest entry if the cache is full.
    pub fn put(&mut self, key: K, now: Instant) {
        self.sweep(now);
        let expiry = now + self.ttl;
        // A second queue entry with the same expiry would be indistinguishable from the first.
        if self.expiries.get(&key) == Some(&expiry) {
            return;
        }
        self.expiries.insert(key.clone(), expiry);
        self.order.push_back((expiry, key));
        // Limit the queue rather than the map, because obsolete entries take memory too.
        while self.order.len() > self.max_entries {
            self.pop();
        }
    }

    /// Forgets a name that now exists.
    pub fn remove(&mut self, key: &K) {
        self.expiries.remove(key);
    }

    /// Removes expired entries.
    pub fn sweep(&mut self, now: Instant) {
        while self.order.front().is_some_and(|(expiry, _)| *expiry <= now) {
            self.pop();
        }
    }

    /// Returns the number of entries.
    #[expect(clippy::len_without_is_empty, reason = "it is only read for a metric")]
    pub fn len(&self) -> usize {
        self.expiries.len()
    }

    /// Removes the oldest entry of the queue, and forgets its name unless the entry is obsolete.
    fn pop(&mut self) {
        if let Some((expiry, key)) = self.order.pop_front()
            // If the name was added again later, this queue entry is obsolete and must not remove
            // it.
            && self.expiries.get(&key) == Some(&expiry)
        {
            self.expiries.remove(&key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock;

    fn name(number: usize) -> String {
        format!("n{number}")
    }

    #[tokio::test(start_paused = true)]
    async fn entry_expires_after_its_ttl() {
        let mut missing = NegativeCache::new(4, Duration::from_secs(1));
        missing.put(name(1), clock::now());
        assert!(missing.contains(&name(1), clock::now()));
        tokio::time::advance(Duration::from_secs(1)).await;
        assert!(!missing.contains(&name(1), clock::now()));
        missing.sweep(clock::now());
        assert_eq!((missing.len(), missing.order.len()), (0, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn full_cache_evicts_the_oldest_entry() {
        let mut missing = NegativeCache::new(4, Duration::from_secs(1));
        for number in 0..100 {
            missing.put(name(number), clock::now());
            tokio::time::advance(Duration::from_millis(1)).await;
            // This name is added again in every round, so it must survive.
            missing.put(name(1_000), clock::now());
            assert!(missing.len() <= 4 && missing.order.len() <= 4);
        }
        assert!(missing.contains(&name(1_000), clock::now()));
        assert!(missing.contains(&name(99), clock::now()));
        assert!(!missing.contains(&name(0), clock::now()));
        missing.remove(&name(99));
        assert!(!missing.contains(&name(99), clock::now()));
    }
}
