//! Settings of the leader's duties, the background tasks that run only on the Raft leader.

use std::time::Duration;

use herald_base::document::Field;
use herald_base::document::keys;
use herald_raft::{Peer, ServerId};
use herald_types::{Datacenter, Node};

/// Settings of the node reconciler, which maintains a catalog node for each gossip member.
#[derive(Clone, Debug)]
pub struct ReconcilerConfig {
    /// This agent's own node, which is added to the catalog if it is missing there.
    pub node: Node,
    /// The local datacenter. Members of other datacenters get no node.
    pub datacenter: Datacenter,
    /// Interval between reconciliations while no member changes, and the maximum retry backoff.
    /// Must not be zero. Default 60 s.
    ///
    /// A new leader also waits this long before it removes nodes that the gossip pool does not
    /// list.
    pub interval: Duration,
    /// Whether a member that claims to be a server gets its node only once it is in the Raft
    /// configuration. That takes a server's certificate, whereas the claim takes only the gossip key.
    pub verifies_servers: bool,
}

/// The local server's identity and cluster settings.
#[derive(Clone, Debug)]
pub struct LocalServer {
    /// The server ID.
    pub id: ServerId,
    /// The server's name and RPC address.
    pub peer: Peer,
    /// The local datacenter. Servers of other datacenters belong to other clusters.
    pub datacenter: Datacenter,
    /// Whether to bootstrap a single-server cluster if this server is in none.
    pub bootstrap: bool,
    /// Number of servers to wait for before bootstrapping with them. 0 disables this.
    pub bootstrap_expect: u32,
    /// Whether join addresses are configured. If so, a cluster may exist that this server has not
    /// seen yet.
    pub has_join_addresses: bool,
    /// The rules for managing voters while this server leads.
    pub autopilot: Autopilot,
}

keys! {
    /// The rules by which the leader promotes and removes voters.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Autopilot {
        /// How long a new server must keep up with the log before it becomes a voter.
        stabilization_time: Duration = Duration::from_secs(10)
            => key("autopilot.server_stabilization_time")
                .shown_as("AutopilotServerStabilizationTime", as_go_duration),
        /// Whether the leader removes dead servers from the voters. It does so only if the removal
        /// lowers the number of votes needed for a quorum, as when five voters become three.
        cleanup_dead_servers: bool = true
            => key("autopilot.cleanup_dead_servers").shown("AutopilotCleanupDeadServers"),
        /// The minimum number of voters that must remain after dead servers are removed. The value
        /// must be odd. 0 and 1 select the default.
        min_voters: usize = 3
            => key_with("autopilot.min_quorum", parse_min_quorum).shown("AutopilotMinQuorum"),
    }
}

fn parse_min_quorum(field: &mut Field<'_>) -> Option<usize> {
    match field.integer::<usize>(0..=63)? {
        0 | 1 => None,
        even if even.is_multiple_of(2) => field.reject(format!(
            "{even} is even: an even number of servers survives no more failures than one less"
        )),
        odd => Some(odd),
    }
}
