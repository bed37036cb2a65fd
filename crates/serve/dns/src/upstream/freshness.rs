//! Tracks how far this agent's memory may lag behind the cluster. The *age* is the time since the
//! last contact with a leader.

use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU8, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use tokio::sync::SetOnce;

use herald_runtime::clock;
use herald_store::catalog::index::AnswerCopies;

/// Sentinel stored instead of a time while this server is the leader.
const LEADING: i64 = i64::MAX;
/// The bit of [`Freshness::missing`] for the catalog.
const STATE: u8 = 1;
/// The bit of [`Freshness::missing`] for the permissions of the DNS token.
const ACCESS: u8 = 2;
/// Maximum time that a query waits for the agents of a new cluster to register their services.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval at which such a query checks whether they have.
const REGISTRATION_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The time of the last contact with a leader. The agent writes it and DNS workers read it, without
/// locks.
#[derive(Debug, smart_default::SmartDefault)]
pub struct Freshness {
    /// Set once the initial state is in memory.
    loaded: SetOnce<()>,
    /// The bits of what must still arrive before `loaded` is set: [`STATE`], and with ACLs also
    /// [`ACCESS`].
    #[default(AtomicU8::new(STATE))]
    missing: AtomicU8,
    /// Whether agents may still have to register their services, as in a new cluster.
    is_incomplete: AtomicBool,
    /// Milliseconds from `start` to the last contact with a leader, or [`LEADING`].
    #[default(AtomicI64::new(LEADING))]
    last_contact: AtomicI64,
    #[default(clock::monotonic())]
    start: Instant,
    /// Set if copies of answers are kept elsewhere, as in the kernel. They must be invalidated when
    /// the age jumps.
    pub copies: OnceLock<Arc<dyn AnswerCopies>>,
}

impl Freshness {
    /// The age of a server that has not heard from any leader since it started, and the highest age
    /// that can be set. Queries wait for a leader above the age in the setting `max_stale`. The
    /// default of that setting is higher than this value, so by default such a server answers
    /// without waiting.
    pub const MAX_AGE: Duration = Duration::from_secs(365 * 24 * 3_600);

    /// A jump of the age up to this value does not invalidate the copies of answers. Code that
    /// makes such copies must therefore assume at least this age.
    pub(crate) const RECENT: Duration = Duration::from_millis(500);

    /// Creates a tracker with no state loaded. The server counts as the leader until notified
    /// otherwise.
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a tracker for a leader whose state is loaded, such as a single server after startup.
    pub fn fresh() -> Self {
        let freshness = Self::new();
        freshness.set_loaded();
        freshness
    }

    /// Marks the initial catalog state as loaded. Until then, queries for names wait.
    pub fn set_loaded(&self) {
        self.mark_ready(STATE);
    }

    /// Sets whether services may exist that are not registered yet, as in a new cluster. A query
    /// for a missing service then waits, and may get SERVFAIL.
    pub fn set_incomplete(&self, is_incomplete: bool) {
        self.is_incomplete.store(is_incomplete, Ordering::Release);
    }

    pub(crate) fn is_incomplete(&self) -> bool {
        self.is_incomplete.load(Ordering::Acquire)
    }

    /// Waits briefly for the agents to register their services, at most until `deadline`.
    pub(crate) async fn wait_until_complete(&self, deadline: tokio::time::Instant) {
        let deadline = deadline.min(clock::now() + REGISTRATION_TIMEOUT);
        while self.is_incomplete() && clock::now() < deadline {
            tokio::time::sleep(REGISTRATION_POLL_INTERVAL).await;
        }
    }

    /// Makes queries also wait for [`Freshness::set_access_known`]. Call this before any other
    /// method, because it has no effect once the state is loaded.
    pub fn require_access(&self) {
        self.missing.fetch_or(ACCESS, Ordering::AcqRel);
    }

    /// Reports that the settings have the permissions of the DNS token.
    pub fn set_access_known(&self) {
        self.mark_ready(ACCESS);
    }

    /// Clears the bit `part` in `missing`, and marks the state as loaded if no other bit is left.
    fn mark_ready(&self, part: u8) {
        if self.is_loaded() {
            return;
        }
        let was_missing = self.missing.fetch_and(!part, Ordering::AcqRel);
        let still_missing = was_missing & !part;
        if still_missing == 0 {
            // Another thread may have set it first.
            drop(self.loaded.set(()));
        }
    }

    /// Waits until the initial state is loaded, or until `deadline`.
    pub(crate) async fn wait_until_loaded(&self, deadline: tokio::time::Instant) {
        if !self.is_loaded() {
            drop(tokio::time::timeout_at(deadline, self.loaded.wait()).await);
        }
    }

    /// Marks this server as the leader, whose answers are never stale.
    pub fn set_leader(&self) {
        self.last_contact.store(LEADING, Ordering::Relaxed);
    }

    /// Marks this server as a follower whose last contact with the leader was `ago`.
    pub fn set_last_contact(&self, ago: Duration) {
        // The contact may predate `start`, which is why the stored time is signed.
        let then = self.now().saturating_sub(millis(ago.min(Self::MAX_AGE)));
        let store = || self.last_contact.store(then, Ordering::Relaxed);
        match self.copies.get() {
            // Copies stay valid only while the age grows no faster than time passes. Here the age
            // jumps, so remove all copies (`None`) before the new time is stored.
            Some(copies) if ago > self.age().max(Self::RECENT) => {
                copies.invalidate(None, Box::new(store));
            }
            _ => store(),
        }
    }

    /// Returns the milliseconds since `start`.
    fn now(&self) -> i64 {
        millis(clock::monotonic().duration_since(self.start))
    }

    /// Returns whether the initial state is in memory.
    pub fn is_loaded(&self) -> bool {
        self.loaded.initialized()
    }

    /// Returns whether this server is the leader, so that its answers are never stale.
    pub fn is_leader(&self) -> bool {
        self.last_contact.load(Ordering::Relaxed) == LEADING
    }

    /// Returns the time since the last contact with a leader. On the leader it returns zero without
    /// reading a clock.
    pub fn age(&self) -> Duration {
        match self.last_contact.load(Ordering::Relaxed) {
            LEADING => Duration::ZERO,
            then => {
                let age = self.now().saturating_sub(then);
                Duration::from_millis(u64::try_from(age).unwrap_or(0))
            }
        }
    }
}

/// Converts to milliseconds, saturating just below the sentinel [`LEADING`].
fn millis(time: Duration) -> i64 {
    i64::try_from(time.as_millis()).unwrap_or(LEADING - 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn age_counts_from_last_leader_contact() {
        let freshness = Freshness::new();
        assert!(!freshness.is_loaded());
        assert_eq!(freshness.age(), Duration::ZERO);

        freshness.set_last_contact(Duration::from_secs(6));
        assert!(freshness.age() >= Duration::from_secs(6));

        freshness.set_last_contact(Duration::MAX);
        assert!(freshness.age() < 2 * Freshness::MAX_AGE);

        freshness.set_leader();
        assert_eq!(freshness.age(), Duration::ZERO);

        assert!(Freshness::fresh().is_loaded());
    }
}
