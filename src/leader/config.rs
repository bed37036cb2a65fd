//! Settings of the leader's duties.

use std::time::Duration;

use crate::raft::{Peer, ServerId};
use crate::types::{Datacenter, Node};

/// Whose server this is.
#[derive(Clone, Debug)]
pub struct Config {
    /// This agent's node, as it is created if it is missing.
    pub node: Node,
    /// Its datacenter; members of others have no entry.
    pub datacenter: Datacenter,
    /// Time between two looks where no member changes, and the longest pause after failures; not
    /// zero. Nodes that nobody in the pool knows go no earlier than this long after the start.
    /// Default 60 s.
    pub interval: Duration,
}

/// This server, as a part of the cluster that it is to be in.
#[derive(Clone, Debug)]
pub struct OwnServer {
    /// Who it is.
    pub id: ServerId,
    /// Its name and where it takes connections of others.
    pub peer: Peer,
    /// Its datacenter; servers of others are in other clusters.
    pub datacenter: Datacenter,
    /// Whether it founds a cluster alone if it is in none.
    pub bootstrap: bool,
    /// Servers to wait for before it founds one with them; 0 if it founds none that way.
    pub expect: u32,
    /// Whether it is told whom to join, so that there may be a cluster that it does not see yet.
    pub joins: bool,
    /// Who votes while it leads.
    pub autopilot: Autopilot,
}

/// Who gets a vote in the cluster that a server leads, and who loses it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Autopilot {
    /// How long a new server must have kept up before it votes (`server_stabilization_time`).
    /// Default 10 s.
    pub stabilization: Duration,
    /// Whether dead servers lose their votes where that lowers the majority needed
    /// (`cleanup_dead_servers`). Default yes.
    pub removes_dead: bool,
    /// Voters that are left by that at least (`min_quorum`), an odd number. Default 3.
    pub voters_min: usize,
}

impl Default for Autopilot {
    fn default() -> Self {
        Self {
            stabilization: Duration::from_secs(10),
            removes_dead: true,
            voters_min: 3,
        }
    }
}
