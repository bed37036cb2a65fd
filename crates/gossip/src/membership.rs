//! The pools of one agent.

use super::pool::Pool;

/// Prefix of the LAN user events that users send to all agents; the user's name for the event follows.
pub const EVENT_PREFIX: &str = "consul:event:";

/// Name of the user event by which the server that leads tells its datacenter of an election. The
/// payload is the name of its node.
pub const NEW_LEADER_EVENT: &str = "consul:new-leader";

/// The pools that this agent is in. Clones share them.
#[derive(Clone, Debug)]
pub struct Membership {
    /// The agents of its datacenter.
    pub lan: Pool,
    /// The servers of all datacenters; `None` for a client agent, or where it is off.
    pub wan: Option<Pool>,
}
