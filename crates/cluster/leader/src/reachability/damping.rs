//! Flap damping: a node that is repeatedly marked unreachable keeps its mark for a minimum time,
//! the hold-down time, which grows with each mark. This keeps a bad link from changing query
//! results every second.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use herald_types::NodeName;

/// Number of times a node can be marked unreachable within [`FLAP_WINDOW`] before it is held down.
const FREE_FLAPS: usize = 2;
/// How long each unreachable mark counts towards a node's hold-down time.
pub(super) const FLAP_WINDOW: Duration = Duration::from_secs(60);
/// The first hold-down time. Each further one doubles.
const MIN_HOLD: Duration = Duration::from_secs(1);
/// The longest hold-down time.
const MAX_HOLD: Duration = Duration::from_secs(30);

/// The recent unreachable marks of all nodes, as seen by the leader.
#[derive(Debug, Default)]
pub(super) struct FlapDamping {
    pub(super) flaps: BTreeMap<NodeName, Flaps>,
    /// The nodes that were marked at the last observation.
    unreachable: BTreeSet<NodeName>,
}

/// The recent unreachable marks of one node.
#[derive(Debug, Default)]
pub(super) struct Flaps {
    /// When the node was marked unreachable, oldest first.
    marked_at: Vec<Instant>,
    /// How long the node must stay unreachable after it was last marked.
    hold: Duration,
}

impl FlapDamping {
    /// Records the set of nodes that are currently marked unreachable.
    pub(super) fn observe<'a>(
        &mut self,
        unreachable: impl Iterator<Item = &'a NodeName>,
        now: Instant,
    ) {
        // Forget old marks. A node without recent marks is dropped, which resets its hold-down
        // time.
        self.flaps.retain(|_, flaps| {
            let is_recent = |marked: &Instant| now - *marked <= FLAP_WINDOW;
            flaps.marked_at.retain(is_recent);
            !flaps.marked_at.is_empty()
        });

        let now_marked = unreachable.cloned().collect();
        let previously_marked = std::mem::replace(&mut self.unreachable, now_marked);
        for name in self.unreachable.difference(&previously_marked) {
            let flaps = self.flaps.entry(name.clone()).or_default();
            flaps.marked_at.push(now);
            // Once started, the hold-down doubles until a minute passes without a new mark.
            if flaps.marked_at.len() > FREE_FLAPS || !flaps.hold.is_zero() {
                flaps.hold = (flaps.hold * 2).clamp(MIN_HOLD, MAX_HOLD);
            }
        }
    }

    /// Returns whether any node was marked at the last [`FlapDamping::observe`].
    pub(super) fn has_unreachable(&self) -> bool {
        !self.unreachable.is_empty()
    }

    /// Returns whether a node's hold-down time has elapsed.
    pub(super) fn hold_down_elapsed(&self, name: &NodeName, now: Instant) -> bool {
        let Some(flaps) = self.flaps.get(name) else {
            return true;
        };
        flaps.marked_at.last().is_none_or(|last_marked| *last_marked + flaps.hold <= now)
    }
}
