//! A minimal SWIM delegate that stands in for serf.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use herald_gossip::actions::{Actions, Time};
use herald_gossip::admission::Refusal;
use herald_gossip::swim::{Delegate, Event, Name, Node, Room, State, Verdict};

/// A dummy ack payload with the size of a real coordinate.
const COORDINATE: [u8; 130] = [1; 130];

/// Records the failed members to reconnect to, and the deaths and probe results not yet collected.
#[derive(Debug, Default)]
pub(super) struct Above {
    pub(super) failed: BTreeMap<Name, SocketAddr>,
    pub(super) lost: Vec<SocketAddr>,
    pub(super) verdicts: Vec<Verdict>,
}

impl Delegate for Above {
    fn may_enter(&mut self, _node: &Node, _state: State) -> Result<(), Refusal> {
        Ok(())
    }

    fn may_merge(&mut self, _nodes: &[(Node, State)]) -> Result<(), Refusal> {
        Ok(())
    }

    fn event(&mut self, _now: Time, event: Event<'_>, _actions: &mut Actions) {
        match event {
            Event::Joined(node) => drop(self.failed.remove(&node.name)),
            Event::Left(node) => {
                self.failed.insert(node.name.clone(), node.address);
                self.lost.push(node.address);
            }
            Event::Verdict(verdict) => self.verdicts.push(verdict.clone()),
            _ => {}
        }
    }

    fn write_ack_payload(&mut self, out: &mut Vec<u8>) {
        out.extend_from_slice(&COORDINATE);
    }

    fn ride_along(&mut self, _room: &mut Room<'_>, _transmits_max: u32) {}

    fn write_state(&mut self, _join: bool, _out: &mut Vec<u8>) {}

    fn merge_state(&mut self, _now: Time, _join: bool, _octets: &[u8], _actions: &mut Actions) {}
}
