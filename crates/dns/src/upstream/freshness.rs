//! How far this server's memory may lag behind the cluster.

use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant};

use tokio::sync::SetOnce;

use herald_base::clock;

/// Stands in place of a time while this server leads.
const LEADING: i64 = i64::MAX;

/// The time of the last contact with a leader. The agent writes it, DNS workers read it; lock-free.
#[derive(Debug, smart_default::SmartDefault)]
pub struct Freshness {
    /// Set once a first state is in memory.
    loaded: SetOnce<()>,
    /// Milliseconds between `start` and the last word from a leader, or [`LEADING`].
    #[default(AtomicI64::new(LEADING))]
    heard: AtomicI64,
    #[default(clock::monotonic())]
    start: Instant,
}

impl Freshness {
    /// The greatest age: that of a server which has heard from no leader since its start. It is below the
    /// default of `max_stale`, so that such a server keeps no query waiting for a leader.
    pub const UNHEARD: Duration = Duration::from_secs(365 * 24 * 3_600);

    /// No state is loaded yet; this server counts as the leader until told otherwise.
    pub fn new() -> Self {
        Self::default()
    }

    /// A state is loaded and this server leads, as a single server does once it has started.
    pub fn fresh() -> Self {
        let freshness = Self::new();
        freshness.set_loaded();
        freshness
    }

    /// A first state of the catalog is in memory; before this, queries for names wait.
    pub fn set_loaded(&self) {
        if !self.is_loaded() {
            // Another thread may have been faster.
            drop(self.loaded.set(()));
        }
    }

    /// Waits until a first state is in memory, or until `limit`.
    pub(crate) async fn loaded_by(&self, limit: tokio::time::Instant) {
        if !self.is_loaded() {
            drop(tokio::time::timeout_at(limit, self.loaded.wait()).await);
        }
    }

    /// This server leads: what it answers is never stale.
    pub fn lead(&self) {
        self.heard.store(LEADING, Ordering::Relaxed);
    }

    /// This server follows and heard from its leader `ago`.
    pub fn heard(&self, ago: Duration) {
        let then = self.now().saturating_sub(millis(ago.min(Self::UNHEARD)));
        self.heard.store(then, Ordering::Relaxed);
    }

    fn now(&self) -> i64 {
        millis(clock::monotonic().duration_since(self.start))
    }

    /// Whether a first state is in memory.
    pub fn is_loaded(&self) -> bool {
        self.loaded.initialized()
    }

    /// Whether this server leads, so that nothing it answers is older than what others know.
    pub fn leads(&self) -> bool {
        self.heard.load(Ordering::Relaxed) == LEADING
    }

    /// Time since this server last heard from a leader; zero while it leads, which is told without
    /// reading a clock.
    pub fn age(&self) -> Duration {
        match self.heard.load(Ordering::Relaxed) {
            LEADING => Duration::ZERO,
            then => {
                let age = self.now().saturating_sub(then);
                Duration::from_millis(u64::try_from(age).unwrap_or(0))
            }
        }
    }
}

fn millis(time: Duration) -> i64 {
    i64::try_from(time.as_millis()).unwrap_or(LEADING - 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_is_stale_from_the_last_word_of_its_leader() {
        let freshness = Freshness::new();
        assert!(!freshness.is_loaded());
        assert_eq!(freshness.age(), Duration::ZERO);
        freshness.heard(Duration::from_secs(6));
        assert!(freshness.age() >= Duration::from_secs(6));
        freshness.heard(Duration::MAX);
        assert!(freshness.age() < 2 * Freshness::UNHEARD);
        freshness.lead();
        assert_eq!(freshness.age(), Duration::ZERO);
        assert!(Freshness::fresh().is_loaded());
    }
}
