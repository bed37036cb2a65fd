//! The negative cache: names that servers reported as missing. Entries expire quickly and have
//! their own limit, so that a flood of them cannot evict names that exist.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use tokio::time::Instant;

use super::ViewKey;

/// The names that do not exist, but that the agent keeps watching with a blocking query. Unlike the
/// entries of `NegativeCache`, they have no TTL. DNS workers read the set without a lock.
#[derive(Clone, Debug, Default)]
pub struct AbsentNames(Arc<ArcSwap<imbl::HashSet<ViewKey>>>);

impl AbsentNames {
    /// Returns whether the name is known not to exist. The answer is as current as the latest
    /// response to the name's blocking query.
    pub fn contains(&self, key: &ViewKey) -> bool {
        self.0.load().contains(key)
    }

    /// Adds or removes a name. Only one task calls this, so no concurrent update can be lost.
    pub(super) fn set(&self, key: &ViewKey, is_absent: bool) {
        // Copy the set only if it changes, because this runs on every update.
        let names = self.0.load();
        match (names.contains(key), is_absent) {
            (false, true) => self.0.store(Arc::new(names.update(key.clone()))),
            (true, false) => self.0.store(Arc::new(names.without(key))),
            _ => {}
        }
    }
}

/// A bounded set of missing names, each with an expiry.
#[derive(Debug)]
pub(super) struct NegativeCache {
    /// The expiry of each entry.
    expiries: HashMap<ViewKey, Instant>,
    /// The entries in order of expiry. An entry whose time differs from the one in `expiries` is
    /// obsolete.
    order: VecDeque<(Instant, ViewKey)>,
    max_entries: usize,
    ttl: Duration,
}

impl NegativeCache {
    /// Creates an empty cache with the given capacity and TTL.
    pub(super) fn new(max_entries: usize, ttl: Duration) -> Self {
        Self {
            expiries: HashMap::new(),
            order: VecDeque::new(),
            max_entries,
            ttl,
        }
    }

    /// Returns whether the name is known not to exist.
    pub(super) fn contains(&self, key: &ViewKey, now: Instant) -> bool {
        self.expiries.get(key).is_some_and(|expiry| *expiry > now)
    }

    /// Records that a name does not exist, evicting the oldest entry if the cache is full.
    pub(super) fn put(&mut self, key: ViewKey, now: Instant) {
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
    pub(super) fn remove(&mut self, key: &ViewKey) {
        self.expiries.remove(key);
    }

    /// Removes expired entries.
    pub(super) fn sweep(&mut self, now: Instant) {
        while self.order.front().is_some_and(|(expiry, _)| *expiry <= now) {
            self.pop();
        }
    }

    /// Returns the number of entries.
    pub(super) fn len(&self) -> usize {
        self.expiries.len()
    }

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
    use herald_base::clock;

    fn name(number: usize) -> ViewKey {
        ViewKey::Service(format!("n{number}").parse().unwrap())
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
