//! The interface between the SWIM membership protocol and the layer above it, serf.

use std::net::SocketAddr;
use std::time::Duration;

use super::{Node, PacketBudget, Reachability, SwimState};
use crate::actions::{Actions, Time};
use crate::admission::AdmissionError;

/// An event for the layer above. Events are delivered in order. This node's changes to its own
/// state are not reported.
#[derive(Clone, Copy, Debug)]
pub enum Event<'a> {
    /// A node that was unknown, dead or left is now alive.
    Joined(&'a Node),
    /// The fast prober, a server's quick check that runs ahead of SWIM's failure detection, has
    /// determined whether a node is reachable.
    Reachability(&'a Reachability),
    /// A node died or left.
    Left(&'a Node),
    /// A live node's metadata (its encoded tags) or address changed.
    Updated(&'a Node),
    /// A node at another address uses the name of `known`. `known` keeps the name.
    Conflict {
        /// The node that holds the name.
        known: &'a Node,
        /// The other node's address.
        other: SocketAddr,
    },
    /// A direct ping was acked.
    RoundTrip {
        /// The node that acked.
        node: &'a Node,
        /// The round-trip time.
        time: Duration,
        /// The payload that the peer's upper layer added to the ack.
        payload: &'a [u8],
    },
    /// A message for the layer above.
    User {
        /// The sender's address.
        from: SocketAddr,
        /// The message.
        bytes: &'a [u8],
    },
    /// [`Delegate::check_node`] rejected a node.
    Rejected {
        /// The node's name.
        node: &'a str,
        /// The node's address.
        address: SocketAddr,
        /// Why it was rejected.
        reason: &'a AdmissionError,
    },
    /// The broadcast of this node's leave has been sent the maximum number of times, or there is no
    /// live peer to notify.
    LeaveBroadcastDone,
}

/// The hooks through which SWIM calls the layer above.
pub trait Delegate {
    /// Checks whether a node may be in the pool.
    ///
    /// # Errors
    /// The reason why the node is not admitted. SWIM then ignores the message about the node.
    fn check_node(&mut self, node: &Node, state: SwimState) -> Result<(), AdmissionError>;

    /// Checks whether the nodes on the other side of a join may share a pool with the local ones.
    ///
    /// # Errors
    /// The reason why the pools may not merge. SWIM then ignores the whole push/pull.
    fn check_merge(&mut self, nodes: &[(Node, SwimState)]) -> Result<(), AdmissionError>;

    /// Handles an event.
    fn on_event(&mut self, now: Time, event: Event<'_>, actions: &mut Actions);

    /// Appends the payload of an ack.
    fn write_ack_payload(&mut self, out: &mut Vec<u8>);

    /// Piggybacks the upper layer's broadcasts in the remaining space of a packet. This counts as
    /// one transmission of each added broadcast. A broadcast that reaches `retransmit_limit` is
    /// dropped.
    fn piggyback(&mut self, budget: &mut PacketBudget<'_>, retransmit_limit: u32);

    /// Appends the state of the layer above for a push/pull.
    fn write_state(&mut self, join: bool, out: &mut Vec<u8>);

    /// Merges the state of the peer's upper layer. `bytes` is never empty.
    fn merge_state(&mut self, now: Time, join: bool, bytes: &[u8], actions: &mut Actions);
}

/// The context of one input: its time, the delegate, and the resulting actions.
pub(super) struct StepContext<'a> {
    pub(super) now: Time,
    pub(super) delegate: &'a mut dyn Delegate,
    pub(super) actions: &'a mut Actions,
}

impl StepContext<'_> {
    pub(super) fn notify(&mut self, event: Event<'_>) {
        self.delegate.on_event(self.now, event, self.actions);
    }
}
