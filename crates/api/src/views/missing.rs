//! The negative cache: names that servers reported as missing. Entries expire quickly and have
//! their own limit, so that a flood of them cannot evict names that exist.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use tokio::time::Instant;

use super::ViewKey;

/// The watched names that do not exist. DNS workers read the set without a lock.
#[derive(Clone, Debug, Default)]
pub struct Absent(Arc<ArcSwap<imbl::HashSet<ViewKey>>>);

impl Absent {
    /// Returns whether the name is known not to exist. This holds for as long as its view is up to
    /// date.
    pub fn holds(&self, wanted: &ViewKey) -> bool {
        self.0.load().contains(wanted)
    }

    /// Adds or removes a name. Only the view task calls this, so no update can be lost.
    pub(super) fn set(&self, wanted: &ViewKey, is_absent: bool) {
        let all = self.0.load();
        match (all.contains(wanted), is_absent) {
            (false, true) => self.0.store(Arc::new(all.update(wanted.clone()))),
            (true, false) => self.0.store(Arc::new(all.without(wanted))),
            _ => {}
        }
    }
}

/// A bounded set of missing names, each with an expiry.
#[derive(Debug)]
pub(super) struct NegativeCache {
    /// The expiry of each entry.
    until: HashMap<ViewKey, Instant>,
    /// The entries in expiry order. One whose time differs from that in the map is obsolete.
    order: VecDeque<(Instant, ViewKey)>,
    entries_max: usize,
    time: Duration,
}

impl NegativeCache {
    /// Creates an empty cache with the given capacity and TTL.
    pub(super) fn new(entries_max: usize, time: Duration) -> Self {
        Self {
            until: HashMap::new(),
            order: VecDeque::new(),
            entries_max,
            time,
        }
    }

    /// Returns whether the name is known not to exist.
    pub(super) fn holds(&self, wanted: &ViewKey, now: Instant) -> bool {
        self.until.get(wanted).is_some_and(|until| *until > now)
    }

    /// Records that a name does not exist, evicting the oldest entry if the cache is full.
    pub(super) fn put(&mut self, wanted: ViewKey, now: Instant) {
        self.sweep(now);
        let until = now + self.time;
        if self.until.get(&wanted) == Some(&until) {
            return;
        }
        self.until.insert(wanted.clone(), until);
        self.order.push_back((until, wanted));
        while self.order.len() > self.entries_max {
            self.pop();
        }
    }

    /// Forgets a name that now exists.
    pub(super) fn remove(&mut self, wanted: &ViewKey) {
        self.until.remove(wanted);
    }

    /// Removes expired entries.
    pub(super) fn sweep(&mut self, now: Instant) {
        while self.order.front().is_some_and(|(until, _)| *until <= now) {
            self.pop();
        }
    }

    /// Returns the number of entries.
    pub(super) fn len(&self) -> usize {
        self.until.len()
    }

    fn pop(&mut self) {
        if let Some((until, wanted)) = self.order.pop_front()
            && self.until.get(&wanted) == Some(&until)
        {
            self.until.remove(&wanted);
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
    async fn a_name_is_believed_to_be_missing_for_its_time() {
        let mut missing = NegativeCache::new(4, Duration::from_secs(1));
        missing.put(name(1), clock::now());
        assert!(missing.holds(&name(1), clock::now()));
        tokio::time::advance(Duration::from_secs(1)).await;
        assert!(!missing.holds(&name(1), clock::now()));
        missing.sweep(clock::now());
        assert_eq!((missing.len(), missing.order.len()), (0, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn the_table_is_bounded_and_the_oldest_goes() {
        let mut missing = NegativeCache::new(4, Duration::from_secs(1));
        for number in 0..100 {
            missing.put(name(number), clock::now());
            tokio::time::advance(Duration::from_millis(1)).await;
            missing.put(name(1_000), clock::now());
            assert!(missing.len() <= 4 && missing.order.len() <= 4);
        }
        assert!(missing.holds(&name(1_000), clock::now()));
        assert!(missing.holds(&name(99), clock::now()));
        assert!(!missing.holds(&name(0), clock::now()));
        missing.remove(&name(99));
        assert!(!missing.holds(&name(99), clock::now()));
    }
}
