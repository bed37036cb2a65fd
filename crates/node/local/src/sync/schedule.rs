//! Schedules full syncs, in which an agent compares all its registrations with the catalog. They
//! are less frequent in larger clusters, so that servers do not spend all their time on agents
//! without changes.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;

/// The largest cluster that syncs at the base interval.
const SCALE_THRESHOLD: u64 = 128;
/// Maximum delay of the full sync after a server joins.
const MAX_SERVER_JOIN_DELAY: Duration = Duration::from_secs(2);
/// Minimum delay of the full syncs that follow a failure.
const MIN_RECHECK_DELAY: Duration = Duration::from_secs(10);

/// A function that returns the current number of nodes. The default returns one.
#[derive(Clone)]
pub struct NodeCount(Arc<dyn Fn() -> usize + Send + Sync>);

impl NodeCount {
    /// Wraps `count`, which must not block.
    pub fn new(count: impl Fn() -> usize + Send + Sync + 'static) -> Self {
        Self(Arc::new(count))
    }

    /// Returns the current number of nodes.
    pub fn get(&self) -> usize {
        (self.0)()
    }
}

impl Default for NodeCount {
    fn default() -> Self {
        Self::new(|| 1)
    }
}

impl fmt::Debug for NodeCount {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let count = self.get();
        formatter.debug_tuple("NodeCount").field(&count).finish()
    }
}

/// Returns the delay until the next full sync: one to two intervals, scaled by cluster size.
pub(super) fn full_sync_delay(interval: Duration, nodes: usize) -> Duration {
    with_jitter(interval.saturating_mul(scale_factor(nodes)))
}

/// Returns the longest delay until the next full sync, if a sync has failed `age` ago.
///
/// A write that has timed out may still wait at a suspended server, and undo newer writes when that
/// resumes. This grows less likely with time, so the delay soon exceeds the normal one.
pub(super) fn recheck_delay(age: Duration, nodes: usize) -> Duration {
    full_sync_delay(MIN_RECHECK_DELAY.max(age / 2), nodes)
}

/// Returns a random delay for the full sync after a server joins.
pub(super) fn server_join_delay() -> Duration {
    MAX_SERVER_JOIN_DELAY.mul_f64(rand::rng().random())
}

/// Adds up to 100% of random jitter to `duration`, so that agents do not act in lockstep.
pub(super) fn with_jitter(duration: Duration) -> Duration {
    duration.saturating_add(duration.mul_f64(rand::rng().random()))
}

/// Returns the multiplier of the sync interval, which grows by one each time the number of nodes
/// doubles beyond [`SCALE_THRESHOLD`].
fn scale_factor(nodes: usize) -> u32 {
    let nodes = u64::try_from(nodes).unwrap_or(u64::MAX);
    // `doublings` is ceil(log2(nodes)), as in Consul's anti-entropy scaling.
    let doublings = match nodes.checked_next_power_of_two() {
        Some(power) => power.ilog2(),
        None => u64::BITS,
    };
    doublings.saturating_sub(SCALE_THRESHOLD.ilog2()) + 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sync_interval_scales_with_cluster_size() {
        // The factor is 1 up to 128 nodes, and grows by one for each doubling beyond that.
        for (nodes, expected) in [
            (0, 1),
            (1, 1),
            (100, 1),
            (128, 1),
            (129, 2),
            (200, 2),
            (256, 2),
            (257, 3),
            (1_000, 4),
            (2_000, 5),
            (10_000, 8),
            (1_000_000, 14),
            (usize::MAX, 58),
        ] {
            assert_eq!(scale_factor(nodes), expected, "{nodes} nodes");
        }
    }

    #[test]
    fn full_syncs_are_jittered() {
        let minute = Duration::from_secs(60);
        let second = Duration::from_secs(1);

        // 300 nodes scale the interval by 3, and jitter adds up to 100%.
        let times: Vec<_> = (0..100).map(|_| full_sync_delay(minute, 300)).collect();

        assert!(times.iter().all(|time| (3 * minute..=6 * minute).contains(time)));
        let first = times.iter().min().unwrap();
        let last = times.iter().max().unwrap();
        assert!(last.abs_diff(*first) > 10 * second, "{first:?} to {last:?}");
        assert!(server_join_delay() <= 2 * second);
    }

    #[test]
    fn node_count_is_read_on_each_call() {
        use std::sync::atomic::{AtomicUsize, Ordering};
        let nodes = Arc::new(AtomicUsize::new(3));
        let counter = Arc::clone(&nodes);
        let count = NodeCount::new(move || counter.load(Ordering::Relaxed));
        assert_eq!(count.get(), 3);

        nodes.store(300, Ordering::Relaxed);
        assert_eq!(count.get(), 300);
        assert_eq!(format!("{:?}", NodeCount::default()), "NodeCount(1)");
    }

    #[test]
    fn rechecks_after_a_failure_grow_less_frequent() {
        let seconds = |age, nodes| recheck_delay(Duration::from_secs(age), nodes).as_secs();

        assert!((10..=20).contains(&seconds(0, 1)));
        assert!((120..=240).contains(&seconds(240, 1)));
        assert!((80..=160).contains(&seconds(0, 10_000)));
    }
}
