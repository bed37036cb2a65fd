//! Flap damping: a node that is repeatedly marked unreachable is held down for longer each time, so
//! that a bad link does not change the answers every second.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use herald_types::NodeName;

/// Number of marks within [`MEMORY`] that incur no hold-down.
const FREE: usize = 2;
/// How long a mark counts against its node.
pub(super) const MEMORY: Duration = Duration::from_secs(60);
/// The first hold-down time. Each further one doubles.
const HOLD_MIN: Duration = Duration::from_secs(1);
/// The longest hold-down time.
const HOLD_MAX: Duration = Duration::from_secs(30);

/// The recent unreachable marks of all nodes, as seen by the leader.
#[derive(Debug, Default)]
pub(super) struct Damping {
    pub(super) flaps: BTreeMap<NodeName, Flaps>,
    doubted: BTreeSet<NodeName>,
}

/// The recent unreachable marks of one node.
#[derive(Debug, Default)]
pub(super) struct Flaps {
    /// When each mark was set, oldest first.
    begins: Vec<Instant>,
    /// Minimum duration of the newest mark.
    hold: Duration,
}

impl Damping {
    /// Records the set of nodes that are currently marked unreachable.
    pub(super) fn note<'a>(&mut self, doubted: impl Iterator<Item = &'a NodeName>, now: Instant) {
        self.flaps.retain(|_, flaps| {
            flaps.begins.retain(|begin| now - *begin <= MEMORY);
            !flaps.begins.is_empty()
        });
        let before = std::mem::replace(&mut self.doubted, doubted.cloned().collect());
        for name in self.doubted.difference(&before) {
            let flaps = self.flaps.entry(name.clone()).or_default();
            flaps.begins.push(now);
            // Once started, the hold-down doubles until a minute passes without a new mark.
            if flaps.begins.len() > FREE || !flaps.hold.is_zero() {
                flaps.hold = (flaps.hold * 2).clamp(HOLD_MIN, HOLD_MAX);
            }
        }
    }

    /// Returns whether any node was marked at the last [`Damping::note`].
    pub(super) fn has_doubts(&self) -> bool {
        !self.doubted.is_empty()
    }

    /// Returns whether a node's hold-down time has elapsed.
    pub(super) fn may_return(&self, name: &NodeName, now: Instant) -> bool {
        let flaps = self.flaps.get(name);
        let end = flaps.and_then(|flaps| Some(*flaps.begins.last()? + flaps.hold));
        end.is_none_or(|end| end <= now)
    }
}
