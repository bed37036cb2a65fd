//! A fixed-size table of token buckets that any thread can use without locking or allocating.
//!
//! Each key, such as a client's address, has a bucket. A bucket is a single number, the time at
//! which it will be full again (the generic cell rate algorithm, ITU-T I.371). The time that
//! remains until then is the key's *debt*. A key without debt needs no entry, so the table only has
//! to hold the keys that are busy right now.
//!
//! **Invariant**: a new key replaces the entry with the least debt, so a flood of new keys does not
//! make the table forget the keys that are over their limit.

use std::hash::{BuildHasher as _, Hash, RandomState};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::clock;

/// Number of entries in a set. A key hashes to one set, and can occupy any of its entries.
const WAYS: usize = 4;
/// The bits of an entry that hold the time at which its bucket is full again, in nanoseconds since
/// the table was created. They wrap around every 78 hours.
const TIME_MASK: u64 = (1 << 48) - 1;
/// The other 16 bits of an entry. They hold its tag, a part of the key's hash by which a key
/// recognises its own entry.
const TAG_MASK: u64 = !TIME_MASK;
/// The lowest tag that a key can have. The tag 0 marks an unused entry.
const MIN_TAG: u64 = TIME_MASK + 1;
/// How far a thread's clock reading may lag behind that of the thread that wrote an entry.
const MAX_LAG_NANOS: u64 = 10_000_000_000;

/// A sustained rate, and the burst that a key may use after a pause.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rate {
    /// The debt that one event adds.
    interval_nanos: u64,
    /// The debt of a whole burst. An event that would exceed it is rejected.
    max_debt_nanos: u64,
}

impl Rate {
    /// Allows one event per `interval` on average, and `burst` events at once. `interval * burst`
    /// must be less than a day.
    pub const fn new(interval: Duration, burst: u32) -> Self {
        let interval_nanos = interval.as_secs() * 1_000_000_000 + interval.subsec_nanos() as u64;
        Self { interval_nanos, max_debt_nanos: interval_nanos * burst as u64 }
    }

    /// Allows `count` events per second on average, and `count * burst_seconds` events at once.
    /// Returns `None`, which stands for no limit, if `count` is 0.
    pub fn per_second(count: u32, burst_seconds: u32) -> Option<Self> {
        let interval = Duration::from_secs(1).checked_div(count)?;
        Some(Self::new(interval, count.saturating_mul(burst_seconds)))
    }

    /// Returns the debt of `entry` at `now`, both in nanoseconds.
    fn debt(self, entry: u64, now: u64) -> u64 {
        // If the entry's time is in the past, the subtraction wraps around. The result then exceeds
        // any real debt, and counts as 0. After a multiple of 78 hours, an unused entry seems to be
        // in debt again for a moment, which is harmless.
        let debt = entry.wrapping_sub(now) & TIME_MASK;
        let is_pending = debt <= self.max_debt_nanos + MAX_LAG_NANOS;
        if is_pending { debt } else { 0 }
    }
}

/// Limits the rate of events for each key, in a fixed amount of memory.
#[derive(derive_more::Debug)]
pub struct RateTable {
    #[debug(skip)]
    sets: Box<[[AtomicU64; WAYS]]>,
    /// The hash is keyed, so that a client cannot choose a key that collides with another's.
    hasher: RandomState,
    started: Instant,
}

impl RateTable {
    /// Creates a table for about `capacity` busy keys. Each takes 8 bytes.
    pub fn new(capacity: usize) -> Self {
        let set_count = capacity.div_ceil(WAYS).max(1);
        Self {
            sets: (0..set_count).map(|_| Default::default()).collect(),
            hasher: RandomState::new(),
            started: clock::monotonic(),
        }
    }

    /// Counts an event of `key`, unless it exceeds `rate`. Returns whether it was counted.
    pub fn try_acquire(&self, key: impl Hash, rate: Rate) -> bool {
        self.try_acquire_at(key, rate, clock::monotonic() - self.started)
    }

    #[expect(
        clippy::cast_possible_truncation,
        reason = "only the low bits of the hash and of the time are used"
    )]
    fn try_acquire_at(&self, key: impl Hash, rate: Rate, since_start: Duration) -> bool {
        let hash = self.hasher.hash_one(key);
        let now = since_start.as_nanos() as u64;
        let set = &self.sets[hash as usize % self.sets.len()];
        let tag = hash.max(MIN_TAG) & TAG_MASK;
        let is_own = |entry: u64| entry & TAG_MASK == tag;

        loop {
            // Use the key's own entry if it has one, and otherwise the entry with the least debt.
            let entries = set.iter().map(|slot| (slot, slot.load(Ordering::Relaxed)));
            let own = entries.clone().find(|(_, entry)| is_own(*entry));
            let chosen = own.or_else(|| entries.min_by_key(|(_, entry)| rate.debt(*entry, now)));
            // A set is never empty, so an entry is always chosen.
            let Some((slot, old)) = chosen else {
                return true;
            };

            // A key that takes over another key's entry starts without debt.
            let own_debt = if is_own(old) { rate.debt(old, now) } else { 0 };
            let debt = own_debt + rate.interval_nanos;
            // A rejection writes nothing, so the threads that serve a flood do not contend.
            if debt > rate.max_debt_nanos {
                return false;
            }

            let new = tag | (now.wrapping_add(debt) & TIME_MASK);
            // The exchange fails only if another thread has changed the entry. Start again then.
            let exchanged = slot.compare_exchange(old, new, Ordering::Relaxed, Ordering::Relaxed);
            if exchanged.is_ok() {
                return true;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how many of 1,000 events of `key`, all at the time `milliseconds`, pass a limit of
    /// 50 per second with a burst of 50.
    fn passed(table: &RateTable, key: u32, milliseconds: u64) -> usize {
        let rate = Rate::per_second(50, 1).unwrap();
        let now = Duration::from_millis(milliseconds);
        let mut count = 0;
        for _ in 0..1_000 {
            if table.try_acquire_at(key, rate, now) {
                count += 1;
            }
        }
        count
    }

    #[test]
    fn each_key_gets_its_burst_and_then_the_rate() {
        let table = RateTable::new(1_024);
        assert_eq!(passed(&table, 1, 0), 50);
        assert_eq!(passed(&table, 2, 0), 50);
        // Rejected events add no debt, so 100 ms later there is capacity for five more.
        assert_eq!(passed(&table, 1, 100), 5);
        // A pause saves up no more than the burst.
        assert_eq!(passed(&table, 1, 60_000), 50);
    }

    #[test]
    fn late_clock_reading_does_not_refill_the_bucket() {
        let table = RateTable::new(1_024);
        assert_eq!(passed(&table, 1, 5_000), 50);
        assert_eq!(passed(&table, 1, 4_000), 0);
    }

    #[test]
    fn limit_holds_while_the_time_wraps_around() {
        let table = RateTable::new(1_024);
        let wrap_milliseconds = TIME_MASK / 1_000_000;
        assert_eq!(passed(&table, 1, wrap_milliseconds - 50), 50);
        assert_eq!(passed(&table, 1, wrap_milliseconds + 50), 5);
    }

    #[test]
    fn flood_of_new_keys_neither_frees_a_limited_key_nor_limits_others() {
        let table = RateTable::new(1_024);
        let rate = Rate::per_second(50, 1).unwrap();
        assert_eq!(passed(&table, 0, 0), 50);

        let new_keys = 1..=20_000_u32;
        let rejected = new_keys.filter(|key| !table.try_acquire_at(key, rate, Duration::ZERO));
        // A new key is rejected only if it has both the set and the tag of the limited key, as one
        // key in 16 million does.
        assert!(rejected.count() <= 2);
        assert_eq!(passed(&table, 0, 0), 0);
    }

    #[test]
    fn threads_share_one_bucket() {
        let table = RateTable::new(1_024);
        let total: usize = std::thread::scope(|scope| {
            let threads = [(); 4].map(|()| scope.spawn(|| passed(&table, 1, 0)));
            threads.into_iter().map(|thread| thread.join().unwrap()).sum()
        });
        assert_eq!(total, 50);
    }
}
