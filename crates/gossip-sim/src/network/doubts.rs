//! The servers of a simulated pool. They are its fast probers, and the first one watches
//! unreachable members as a leader does. The Raft log between them is not simulated.

use std::collections::BTreeMap;
use std::time::Duration;

use herald_gossip::actions::Time;
use herald_gossip::swim::{Input, Name, Verdict, WitnessInput};

use super::{Happening, Network, name_of};

/// Members 0 to 2 are the servers.
pub(crate) const SERVERS: usize = 3;
/// Maximum delay until the leader sees a new unreachable mark.
const REVIEW: Duration = Duration::from_millis(100);

/// The unreachable marks of a pool.
#[derive(Debug, Default)]
pub(crate) struct Doubts {
    /// The current marks and when each was set.
    pub(crate) open: BTreeMap<Name, Time>,
    /// How long each cleared mark lasted.
    pub(crate) ended: Vec<Duration>,
}

impl Network {
    /// Makes the servers fast probers.
    pub(crate) fn appoint_witnesses(&mut self) {
        let witnesses = WitnessInput::Witnesses((0..SERVERS).map(name_of).collect());
        for index in 0..self.len() {
            self.handle(index, Input::Witness(witnesses.clone()));
        }
    }

    /// Sets or clears an unreachable mark.
    pub(crate) fn take_verdict(&mut self, verdict: Verdict) {
        if !verdict.reachable {
            self.doubts.open.entry(verdict.node).or_insert(self.now);
            let review = self.now + self.random_time(REVIEW);
            self.calendar.add(review, Happening::Review);
        } else if let Some(begin) = self.doubts.open.remove(&verdict.node) {
            self.doubts.ended.push(self.now.saturating_sub(begin));
        }
    }

    pub(super) fn review(&mut self) {
        let doubted = self.doubts.open.keys().cloned().collect();
        self.handle(0, Input::Witness(WitnessInput::Await(doubted)));
    }
}
