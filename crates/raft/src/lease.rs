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

use std::time::Instant;

use parking_lot::Mutex;
use tokio::sync::watch;

use herald_base::clock;
use herald_types::Index;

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
    until: Option<Instant>,
    read_index: Index,
    revocations: u64,
}

/// The start of a renewal.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Renewal(u64);

impl Lease {
    /// Returns the index that a read must see, or `None` if this server holds no lease.
    pub(crate) fn read_index(&self) -> Option<Index> {
        let state = self.state.lock();
        let until = state.until?;
        (clock::monotonic() < until).then_some(state.read_index)
    }

    /// Starts a renewal. Call this before asking openraft.
    pub(crate) fn begin_renewal(&self) -> Renewal {
        Renewal(self.state.lock().revocations)
    }

    /// Records openraft's confirmation of the leadership, with its read index. The lease then lasts
    /// until `until`, unless it was revoked during the renewal.
    pub(crate) fn renew(&self, renewal: Renewal, until: Option<Instant>, read_index: Index) {
        let mut state = self.state.lock();
        state.read_index = state.read_index.max(read_index);
        if state.revocations == renewal.0 {
            state.until = state.until.max(until);
        }
    }

    /// Ends the lease.
    pub(crate) fn revoke(&self) {
        let mut state = self.state.lock();
        (state.until, state.revocations) = (None, state.revocations + 1);
    }

    /// Records a commit index that is about to be sent to another server.
    pub(crate) fn announce(&self, committed: Option<LogId>) {
        let mut state = self.state.lock();
        state.read_index = state
            .read_index
            .max(Index(committed.map_or(0, |it| it.index)));
    }

    /// Records that a follower cannot answer a caller until it knows that `index` is committed.
    pub(crate) fn await_commit(&self, index: Index) {
        self.awaited
            .send_if_modified(|awaited| std::mem::replace(awaited, index.max(*awaited)) < index);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn in_an_hour() -> Instant {
        clock::monotonic() + Duration::from_secs(3_600)
    }

    #[test]
    fn lease_holds_until_it_expires_or_is_revoked() {
        let lease = Lease::default();
        lease.renew(lease.begin_renewal(), Some(clock::monotonic()), Index(7));
        assert_eq!(lease.read_index(), None);
        lease.renew(lease.begin_renewal(), Some(in_an_hour()), Index(5));
        assert_eq!(lease.read_index(), Some(Index(7)));
        lease.revoke();
        assert_eq!(lease.read_index(), None);
    }

    #[test]
    fn renewal_that_overlaps_a_revocation_is_ignored() {
        let lease = Lease::default();
        let renewal = lease.begin_renewal();
        lease.revoke();
        lease.renew(renewal, Some(in_an_hour()), Index(5));
        assert_eq!(lease.read_index(), None);
    }
}
