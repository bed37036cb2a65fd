//! Settings of the leader's duties, the background tasks that run only on the Raft leader.

use std::time::Duration;

use herald_raft::{Peer, ServerId};
use herald_store::cluster::{Autopilot, Format};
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
    /// configuration. Joining the Raft configuration requires a server's certificate, whereas
    /// making the claim requires only the gossip key.
    pub verifies_servers: bool,
    /// Whether ACLs are enabled. Gossip then changes only the nodes of the members themselves.
    pub has_acls: bool,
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
    /// The rules for managing voters while this server leads, unless the cluster has stored
    /// settings of autopilot.
    pub autopilot: Autopilot,
    /// The cluster's stored format. A server that cannot read it is not added.
    pub format: Option<Format>,
}
