//! The leader's count of the check-ins that its followers have missed (see `node::check_in`).
//!
//! A check-in is a request that shows the leader that a follower can call it. A follower that
//! misses too many check-ins is *blocked*.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;

use crate::types::ServerId;

/// After this many intervals without a check-in, a server counts as unable to call the leader. That
/// leaves time to replace a connection that has broken.
const MAX_SILENT_INTERVALS: u32 = 5;

/// For each server that is expected to check in, the number of intervals since it last did.
#[derive(Debug, Default)]
pub(crate) struct Callers(Mutex<BTreeMap<ServerId, u32>>);

impl Callers {
    /// Records a check-in. Check-ins of servers that are not expected are ignored, so that the map
    /// stays bounded.
    pub(crate) fn record(&self, id: ServerId) {
        if let Some(intervals) = self.0.lock().get_mut(&id) {
            *intervals = 0;
        }
    }

    /// Ends an interval in which the `expected` servers should have checked in, and forgets all
    /// other servers. Returns the blocked servers.
    pub(crate) fn count_interval(&self, expected: &BTreeSet<ServerId>) -> BTreeSet<ServerId> {
        let mut silent = self.0.lock();
        silent.retain(|id, _| expected.contains(id));

        let mut blocked = BTreeSet::new();
        for id in expected {
            let intervals = silent.entry(*id).or_default();
            *intervals = intervals.saturating_add(1);
            if *intervals >= MAX_SILENT_INTERVALS {
                blocked.insert(*id);
            }
        }
        blocked
    }

    /// Returns whether the server cannot call this one.
    pub(crate) fn is_blocked(&self, id: ServerId) -> bool {
        let silent = self.0.lock();
        silent.get(&id).is_some_and(|intervals| *intervals >= MAX_SILENT_INTERVALS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_is_blocked_while_it_is_expected_and_does_not_check_in() {
        let callers = Callers::default();
        let calling = ServerId(1);
        let silent = ServerId(2);
        let both = BTreeSet::from([calling, silent]);

        for _ in 1..MAX_SILENT_INTERVALS {
            assert_eq!(callers.count_interval(&both), BTreeSet::new());
            callers.record(calling);
        }
        assert_eq!(callers.count_interval(&both), [silent].into());
        assert!(callers.is_blocked(silent));
        assert!(!callers.is_blocked(calling));

        // A server that is not expected for one interval, as when it is down, starts again at 0.
        callers.count_interval(&[calling].into());
        assert_eq!(callers.count_interval(&both), BTreeSet::new());
    }
}
