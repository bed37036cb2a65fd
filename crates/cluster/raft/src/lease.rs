//! The leader's lease, in memory, so that a read need not ask openraft's thread for it.
//!
//! A read that does ask renews the lease here. Until it expires, other reads only compare the clock
//! and the applied index.
//!
//! **Invariant**: the lease is revoked before this server votes, and before it lets others vote by
//! transferring its leadership.
//!
//! **Invariant**: a commit index is announced here before any other server learns it. A follower can
//! therefore never have shown a write that a read under the lease would miss.
//!
//! **Invariant**: the lease also runs out while the machine is suspended. openraft's clock stops
//! then, so the lease is measured in the time since boot.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::watch;

use herald_runtime::clock;
use herald_types::Index;

use crate::core::timers::READ_LEASE;
use crate::types::LogId;

/// The time during which no other server can be elected, and the index that reads must see.
#[derive(Debug, Default)]
pub(crate) struct Lease {
    state: Mutex<State>,
    /// The highest commit index that a follower is known to be waiting for.
    pub(crate) awaited: watch::Sender<Index>,
}

#[derive(Debug, Default)]
struct State {
    /// The end of the lease, as a time since boot.
    until: Option<Duration>,
    read_index: Index,
    revocations: u64,
    /// The reading by which a later monotonic time is converted to a time since boot.
    reference: Option<Clocks>,
}

/// A reading of both clocks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clocks {
    since_boot: Duration,
    pub(crate) monotonic: Instant,
}

/// The start of a renewal.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Renewal {
    revocations: u64,
    /// The end of the lease according to the last acknowledgement, unless that has passed.
    until: Option<Duration>,
}

impl Clocks {
    pub(crate) fn now() -> Self {
        // In this order, a delay between the two readings makes converted times too early, which
        // only shortens the lease.
        let since_boot = clock::since_boot();
        Self { since_boot, monotonic: clock::monotonic() }
    }

    /// Returns the earliest time since boot at which the monotonic clock can have shown `later`.
    /// The true time is later if the machine has been suspended since this reading.
    fn earliest_since_boot(self, later: Instant) -> Option<Duration> {
        let elapsed = later.checked_duration_since(self.monotonic)?;
        Some(self.since_boot + elapsed)
    }
}

impl Renewal {
    /// Returns whether the lease held when the renewal began. If not, a majority must confirm the
    /// leadership.
    pub(crate) fn is_within_lease(self) -> bool {
        self.until.is_some()
    }
}

impl Lease {
    /// Returns the index that a read must see, or `None` if this server holds no lease at the given
    /// time since boot.
    pub(crate) fn read_index(&self, since_boot: Duration) -> Option<Index> {
        let state = self.state.lock();
        let until = state.until?;
        (since_boot < until).then_some(state.read_index)
    }

    /// Starts a renewal. `acked` is when the last request that a majority has acknowledged was sent.
    /// Call this before asking openraft.
    pub(crate) fn begin_renewal(&self, now: Clocks, acked: Option<Instant>) -> Renewal {
        let mut state = self.state.lock();
        let without_lease = Renewal { revocations: state.revocations, until: None };
        let Some(reference) = state.reference else {
            state.reference = Some(now);
            return without_lease;
        };
        let Some(start) = acked.and_then(|acked| reference.earliest_since_boot(acked)) else {
            return without_lease;
        };

        let until = start + READ_LEASE;
        if now.since_boot >= until {
            // After a suspend, the old reference would make every acknowledgement look too old.
            state.reference = Some(now);
            return without_lease;
        }
        Renewal { revocations: state.revocations, until: Some(until) }
    }

    /// Records openraft's confirmation of the leadership, with its read index. That extends the
    /// lease, unless it was revoked during the renewal.
    pub(crate) fn renew(&self, renewal: Renewal, read_index: Index) {
        let mut state = self.state.lock();
        state.read_index = state.read_index.max(read_index);
        if state.revocations == renewal.revocations {
            state.until = state.until.max(renewal.until);
        }
    }

    /// Ends the lease.
    pub(crate) fn revoke(&self) {
        let mut state = self.state.lock();
        state.until = None;
        state.revocations += 1;
    }

    /// Records a commit index that is about to be sent to another server.
    pub(crate) fn announce(&self, committed: Option<LogId>) {
        let committed = Index(committed.map_or(0, |id| id.index));
        let mut state = self.state.lock();
        state.read_index = state.read_index.max(committed);
    }

    /// Records that a follower cannot answer a caller until it knows that `index` is committed.
    pub(crate) fn await_commit(&self, index: Index) {
        self.awaited.send_if_modified(|awaited| {
            if index <= *awaited {
                return false;
            }
            *awaited = index;
            true
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MILLISECOND: Duration = Duration::from_millis(1);

    impl Clocks {
        /// Returns the reading after the machine has run and been suspended for these times.
        fn after(self, running: Duration, suspended: Duration) -> Self {
            Self {
                since_boot: self.since_boot + running + suspended,
                monotonic: self.monotonic + running,
            }
        }
    }

    /// Returns a lease that a majority has acknowledged at `now`, with the read index 7.
    fn renewed_at(now: Clocks) -> Lease {
        let lease = Lease::default();
        // The first renewal only takes the reference.
        lease.renew(lease.begin_renewal(now, None), Index(7));
        assert_eq!(lease.read_index(now.since_boot), None);
        lease.renew(lease.begin_renewal(now, Some(now.monotonic)), Index(5));
        lease
    }

    #[test]
    fn lease_holds_until_it_expires_or_is_revoked() {
        let now = Clocks::now();
        let lease = renewed_at(now);
        let end = now.since_boot + READ_LEASE;
        assert_eq!(lease.read_index(now.since_boot + MILLISECOND), Some(Index(7)));
        assert_eq!(lease.read_index(end), None);
        lease.revoke();
        assert_eq!(lease.read_index(now.since_boot), None);
    }

    #[test]
    fn renewal_that_overlaps_a_revocation_is_ignored() {
        let now = Clocks::now();
        let lease = renewed_at(now);
        let renewal = lease.begin_renewal(now, Some(now.monotonic));

        lease.revoke();
        lease.renew(renewal, Index(5));

        assert_eq!(lease.read_index(now.since_boot), None);
    }

    #[test]
    fn acknowledgement_from_before_a_suspend_does_not_renew_the_lease() {
        let start = Clocks::now();
        let lease = renewed_at(start);

        let resumed = start.after(MILLISECOND, Duration::from_secs(60));
        assert_eq!(lease.read_index(resumed.since_boot), None);
        // By the monotonic clock, this acknowledgement is a millisecond old. It must not count for
        // the second read either, which has a new reference.
        for _ in 0..2 {
            let renewal = lease.begin_renewal(resumed, Some(start.monotonic));
            assert!(!renewal.is_within_lease());
        }

        let confirmed = resumed.after(MILLISECOND, Duration::ZERO);
        let renewal = lease.begin_renewal(confirmed, Some(confirmed.monotonic));
        lease.renew(renewal, Index(9));
        assert_eq!(lease.read_index(confirmed.since_boot), Some(Index(9)));
    }
}
