//! The gossip pools that an agent belongs to, and the names of the events sent in them.

use super::pool::Pool;

/// Name prefix of the user events that are broadcast in the LAN pool. The name that the user chose
/// follows the prefix.
pub const EVENT_PREFIX: &str = "consul:event:";

/// Name of the user event with which a newly elected leader announces itself to its datacenter. The
/// payload is its node name.
pub const NEW_LEADER_EVENT: &str = "consul:new-leader";

/// The gossip pools that this agent belongs to. Clones share them.
#[derive(Clone, Debug)]
pub struct Membership {
    /// The pool of all agents in this agent's datacenter.
    pub lan: Pool,
    /// The pool of the servers of all datacenters. `None` on a client agent or if WAN gossip is
    /// disabled.
    pub wan: Option<Pool>,
}
