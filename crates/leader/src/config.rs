//! Settings of the leader's duties.

use std::time::Duration;

use herald_base::document::Field;
use herald_base::document::keys;
use herald_raft::{Peer, ServerId};
use herald_types::{Datacenter, Node};

/// Whose server this is.
#[derive(Clone, Debug)]
pub struct Config {
    /// This agent's node, as it is created if it is missing.
    pub node: Node,
    /// Its datacenter; members of others have no entry.
    pub datacenter: Datacenter,
    /// Time between two looks where no member changes, and the longest pause after failures; not zero.
    /// Nodes that the pool does not know go no earlier than this long after the start. Default 60 s.
    pub interval: Duration,
}

/// This server, as a part of the cluster that it is to be in.
#[derive(Clone, Debug)]
pub struct OwnServer {
    /// Its id.
    pub id: ServerId,
    /// Its name and where it takes connections of others.
    pub peer: Peer,
    /// Its datacenter; servers of others are in other clusters.
    pub datacenter: Datacenter,
    /// Whether it founds a cluster alone if it is in none.
    pub bootstrap: bool,
    /// Servers to wait for before it founds one with them; 0 if it founds none that way.
    pub expect: u32,
    /// Whether it has addresses to join, so that there may be a cluster that it does not see yet.
    pub joins: bool,
    /// The rules for voters while it leads.
    pub autopilot: Autopilot,
}

keys! {
    /// The rules by which a leader gives and takes votes.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Autopilot {
        /// Time for which a new server must keep up with the log before it votes.
        stabilization: Duration = Duration::from_secs(10)
            => key("autopilot.server_stabilization_time")
                .shown_as("AutopilotServerStabilizationTime", time),
        /// Removes dead servers from the voters where that lowers the quorum.
        removes_dead: bool = true
            => key("autopilot.cleanup_dead_servers").shown("AutopilotCleanupDeadServers"),
        /// Fewest voters that the removal of dead servers leaves. It must be odd; 0 and 1 mean the
        /// default.
        voters_min: usize = 3
            => key_with("autopilot.min_quorum", quorum).shown("AutopilotMinQuorum"),
    }
}

fn quorum(field: &mut Field<'_>) -> Option<usize> {
    match field.integer::<usize>(0..=63)? {
        0 | 1 => None,
        even if even.is_multiple_of(2) => field.refuse(format!(
            "{even} is even: an even number of servers survives no more failures than one less"
        )),
        odd => Some(odd),
    }
}
