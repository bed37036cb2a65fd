//! A minimal SWIM delegate, which is the layer that SWIM notifies of changes. In an agent, that
//! layer is serf.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use herald_gossip::actions::{Actions, Time};
use herald_gossip::admission::AdmissionError;
use herald_gossip::swim::{Delegate, Event, Name, Node, PacketBudget, Reachability, SwimState};

/// A dummy ack payload with the size of a real network coordinate.
const COORDINATE: [u8; 130] = [1; 130];

/// Records the failed members, as targets for reconnecting. Also buffers deaths and the results of
/// the servers' reachability checks until the simulator collects them.
#[derive(Debug, Default)]
pub(super) struct SimDelegate {
    pub(super) failed: BTreeMap<Name, SocketAddr>,
    pub(super) new_deaths: Vec<SocketAddr>,
    pub(super) reachability: Vec<Reachability>,
}

impl Delegate for SimDelegate {
    fn check_node(&mut self, _node: &Node, _state: SwimState) -> Result<(), AdmissionError> {
        Ok(())
    }

    fn check_merge(&mut self, _nodes: &[(Node, SwimState)]) -> Result<(), AdmissionError> {
        Ok(())
    }

    fn on_event(&mut self, _now: Time, event: Event<'_>, _actions: &mut Actions) {
        match event {
            Event::Joined(node) => drop(self.failed.remove(&node.name)),
            // SWIM reports both a death and a leave as `Left`, but simulated members never leave.
            Event::Left(node) => {
                self.failed.insert(node.name.clone(), node.address);
                self.new_deaths.push(node.address);
            }
            Event::Reachability(result) => self.reachability.push(result.clone()),
            _ => {}
        }
    }

    fn write_ack_payload(&mut self, out: &mut Vec<u8>) {
        out.extend_from_slice(&COORDINATE);
    }

    fn piggyback(&mut self, _budget: &mut PacketBudget<'_>, _retransmit_limit: u32) {}

    fn write_state(&mut self, _join: bool, _out: &mut Vec<u8>) {}

    fn merge_state(&mut self, _now: Time, _join: bool, _bytes: &[u8], _actions: &mut Actions) {}
}
