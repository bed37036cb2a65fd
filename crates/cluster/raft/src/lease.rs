//! A copy of the leader's lease, so that a read need not ask openraft's thread. The lease is the
//! time during which no other server can be elected, so the leader may serve reads without
//! contacting the others.
//!
//! A read that finds no valid lease here asks openraft, and renews this copy with the answer. Until
//! the copy expires, other reads only check the clock and the applied index.
//!
//! **Invariant**: the lease is revoked before this server votes, and before it lets others vote by
//! transferring its leadership.
//!
//! **Invariant**: a commit index is announced here before any other server learns it. A follower
//! can therefore never have shown a write that a read under the lease would miss.
//!
//! **Invariant**: the lease also runs out while the machine is suspended. openraft's monotonic
//! clock stops during a suspend, so the lease is measured in the time since boot, which keeps
//! running.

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
    /// The highest index for which a follower is waiting to learn that it is committed. The link to
    /// a follower watches this, and sends such a commit index without delay.
    pub(crate) awaited: watch::Sender<Index>,
}

#[derive(Debug, Default)]
struct State {
    /// The end of the lease, as a time since boot. `None` before the first renewal and after a
    /// revocation.
    until: Option<Duration>,
    /// The index up to which the log must be applied before a read is served. It never decreases.
    read_index: Index,
    /// The number of revocations so far, by which a renewal detects one that happened meanwhile.
    revocations: u64,
    /// An earlier reading of both clocks. openraft reports monotonic times, and this converts them
    /// to times since boot.
    reference: Option<Clocks>,
}

/// A reading of both clocks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clocks {
    since_boot: Duration,
    pub(crate) monotonic: Instant,
}

/// A renewal in progress: what was known before openraft was asked.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Renewal {
    /// The value of `State::revocations` when the renewal began.
    revocations: u64,
    /// The end of the lease according to the last acknowledgement by a majority. `None` if that
    /// time has passed or is unknown.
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

    /// Starts a renewal. `acked` is when the last request that a majority has acknowledged was
    /// sent. Call this before asking openraft.
    pub(crate) fn begin_renewal(&self, now: Clocks, acked: Option<Instant>) -> Renewal {
        let mut state = self.state.lock();
        let without_lease = Renewal { revocations: state.revocations, until: None };
        let Some(reference) = state.reference else {
            state.reference = Some(now);
            return without_lease;
        };
        // An acknowledgement from before the reference cannot be converted, so it does not count.
        let Some(start) = acked.and_then(|acked| reference.earliest_since_boot(acked)) else {
            return without_lease;
        };

        let until = start + READ_LEASE;
        if now.since_boot >= until {
            // Take a new reference, in case the machine has been suspended since the old one. The
            // old reference would then make every later acknowledgement look too old as well.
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
        // The second one starts the lease. Its lower read index does not replace the 7.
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
