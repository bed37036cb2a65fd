//! Simulates the servers of a gossip pool, which act as its fast probers: they quickly check any
//! member that misses a ping, and mark it unreachable if it does not answer. The first server acts
//! as the leader. It watches the marked members, which means that it keeps pinging them to detect
//! their return. The Raft log that replicates the marks is not simulated.

use std::collections::BTreeMap;
use std::time::Duration;

use herald_gossip::actions::Time;
use herald_gossip::swim::{FastProbeInput, Input, Name, Reachability};

use super::{Network, SimEvent, name_of};

/// The number of servers. They are members 0 to 2.
pub(crate) const SERVERS: usize = 3;
/// The index of the server that acts as the leader.
pub(super) const LEADER: usize = 0;
/// Maximum delay until the leader sees a new unreachable mark.
const MAX_LEADER_DELAY: Duration = Duration::from_millis(100);

/// The unreachable marks of a pool.
#[derive(Debug, Default)]
pub(crate) struct UnreachableMarks {
    /// The current marks and when each was set.
    pub(crate) active: BTreeMap<Name, Time>,
    /// How long each cleared mark lasted.
    pub(crate) cleared: Vec<Duration>,
}

impl Network {
    /// Makes the servers fast probers.
    pub(crate) fn enable_fast_probing(&mut self) {
        let probers = FastProbeInput::SetProbers((0..SERVERS).map(name_of).collect());
        for index in 0..self.len() {
            self.handle(index, Input::FastProbe(probers.clone()));
        }
    }

    /// Sets or clears an unreachable mark.
    pub(crate) fn apply_reachability(&mut self, result: Reachability) {
        if !result.reachable {
            self.unreachable_marks.active.entry(result.node).or_insert(self.now);
            let update_at = self.now + self.random_time(MAX_LEADER_DELAY);
            self.events.schedule(update_at, SimEvent::UpdateWatched);
        } else if let Some(marked_at) = self.unreachable_marks.active.remove(&result.node) {
            self.unreachable_marks.cleared.push(self.now.saturating_sub(marked_at));
        }
    }

    /// Makes the leader watch exactly the members that are marked unreachable.
    pub(super) fn update_watched(&mut self) {
        let unreachable = self.unreachable_marks.active.keys().cloned().collect();
        self.handle(LEADER, Input::FastProbe(FastProbeInput::Watch(unreachable)));
    }
}
