//! Flap damping: a node that is doubted again and again returns later each time, so that a bad link
//! does not turn the answers over every second.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use herald_types::NodeName;

/// Doubts within [`MEMORY`] after which a node still returns at once.
const FREE: usize = 2;
/// Time for which a doubt counts against its node.
pub(super) const MEMORY: Duration = Duration::from_secs(60);
/// The first hold-down time; each further one is twice as long.
const HOLD_MIN: Duration = Duration::from_secs(1);
/// The longest hold-down time.
const HOLD_MAX: Duration = Duration::from_secs(30);

/// The recent doubts of all nodes, as the leader has seen them.
#[derive(Debug, Default)]
pub(super) struct Damping {
    pub(super) flaps: BTreeMap<NodeName, Flaps>,
    doubted: BTreeSet<NodeName>,
}

/// The recent doubts of one node.
#[derive(Debug, Default)]
pub(super) struct Flaps {
    /// When they began, oldest first.
    begins: Vec<Instant>,
    /// Least duration of the newest one.
    hold: Duration,
}

impl Damping {
    /// Takes the nodes that are doubted now.
    pub(super) fn note<'a>(&mut self, doubted: impl Iterator<Item = &'a NodeName>, now: Instant) {
        self.flaps.retain(|_, flaps| {
            flaps.begins.retain(|begin| now - *begin <= MEMORY);
            !flaps.begins.is_empty()
        });
        let before = std::mem::replace(&mut self.doubted, doubted.cloned().collect());
        for name in self.doubted.difference(&before) {
            let flaps = self.flaps.entry(name.clone()).or_default();
            flaps.begins.push(now);
            // Once begun, the hold-down doubles until a minute passes without a new doubt.
            if flaps.begins.len() > FREE || !flaps.hold.is_zero() {
                flaps.hold = (flaps.hold * 2).clamp(HOLD_MIN, HOLD_MAX);
            }
        }
    }

    /// Whether any node was doubted at the last [`Damping::note`].
    pub(super) fn has_doubts(&self) -> bool {
        !self.doubted.is_empty()
    }

    /// Whether a node's hold-down time is over.
    pub(super) fn may_return(&self, name: &NodeName, now: Instant) -> bool {
        let flaps = self.flaps.get(name);
        let end = flaps.and_then(|flaps| Some(*flaps.begins.last()? + flaps.hold));
        end.is_none_or(|end| end <= now)
    }
}
