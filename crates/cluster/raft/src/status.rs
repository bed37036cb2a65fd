//! The cluster status that Raft publishes to other modules.

use std::net::SocketAddr;
use std::time::Duration;

use openraft::Membership;
use tokio::time::Instant;

use herald_types::Index;

use super::types::{Peer, ServerId};

/// A member of the cluster, as recorded in the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Server {
    /// The server's id.
    pub id: ServerId,
    /// The server's name and last known address.
    pub peer: Peer,
    /// Whether the server is a voter rather than a learner.
    pub voter: bool,
}

impl Server {
    /// Lists the servers of a membership, ordered by id.
    pub(super) fn from_membership(membership: &Membership<ServerId, Peer>) -> Vec<Self> {
        let voters: Vec<_> = membership.voter_ids().collect();
        let server = |(id, peer): (&ServerId, &Peer)| Self {
            id: *id,
            peer: peer.clone(),
            voter: voters.contains(id),
        };
        membership.nodes().map(server).collect()
    }
}

/// The role of this server in its cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Role {
    /// The leader, recently confirmed by a majority.
    Leader,
    /// A voter that follows a leader or is looking for one.
    #[default]
    Follower,
    /// A member without a vote.
    Learner,
    /// Stopped because storage failed or an entry could not be applied. Reads are still served.
    Stopped,
}

/// This server's view of the cluster.
#[derive(Clone, Debug, Default)]
pub struct Status {
    /// This server's role.
    pub role: Role,
    /// The current term; 0 before the first election.
    pub term: u64,
    /// The leader, as far as this server knows.
    pub leader: Option<ServerId>,
    /// The leader's address.
    pub leader_address: Option<SocketAddr>,
    /// Whether this server may be missing committed writes. If so, reads fail immediately unless
    /// they allow stale results. The flag is set if the server has had no leader for longer than an
    /// election takes, if it is behind and has applied nothing for 5 s, or if Raft has stopped or
    /// is stuck on it.
    pub leader_lost: bool,
    /// When this server last heard from a leader or, as the leader, from a majority. `None` if it
    /// never has.
    pub last_heard: Option<Instant>,
    /// The servers in the latest known membership; empty before bootstrap.
    pub servers: Vec<Server>,
    /// Whether the cluster is in joint consensus, in which it needs majorities of both the old and
    /// the new voters. The cluster remains in joint consensus if the leader fails in the middle of
    /// a membership change.
    pub joint_consensus: bool,
    /// Whether this server may be missing entries that it once had. This is true after a start
    /// without a log, until the server has caught up, because a new server cannot be told from one
    /// whose log was removed.
    pub log_incomplete: bool,
    /// The index of the last log entry.
    pub last_log: Index,
    /// The commit index, as far as this server knows.
    pub committed: Index,
    /// The index of the last entry applied locally.
    pub applied: Index,
}

impl Status {
    /// Returns the time since this server last heard from a leader: zero on the leader, `None` if
    /// it never has.
    pub fn last_contact(&self, now: Instant) -> Option<Duration> {
        match self.role {
            Role::Leader => Some(Duration::ZERO),
            _ => self.last_heard.map(|heard| now.saturating_duration_since(heard)),
        }
    }

    /// Updates the status of a server that has been stuck since `since`. Such a server has missed
    /// whatever happened after that time, so it can no longer tell who the leader is.
    pub(super) fn mark_stuck(&mut self, since: Instant) {
        if self.role == Role::Leader {
            self.role = Role::Follower;
        }
        self.leader = None;
        self.leader_address = None;
        self.leader_lost = true;
        self.last_heard = self.last_heard.min(Some(since));
    }

    /// Returns whether this server is the leader.
    pub fn is_leader(&self) -> bool {
        self.role == Role::Leader
    }

    /// Returns whether the local server, `local_id`, has a complete copy of the cluster's state,
    /// even if that copy is outdated.
    ///
    /// This is true of the leader. Any other server must be a member whose log is complete and has
    /// been applied at least in part. A learner must also have applied everything that it knows to
    /// be committed. So this is false of a new server until it has caught up.
    pub fn has_state(&self, local_id: ServerId) -> bool {
        let is_local_with_state = |server: &Server| {
            server.id == local_id && (server.voter || self.applied >= self.committed)
        };
        let has_log = !self.log_incomplete && self.applied > Index::ZERO;
        self.is_leader() || (has_log && self.servers.iter().any(is_local_with_state))
    }

    /// Returns whether this server belongs to a cluster, and so must never bootstrap another.
    pub fn is_initialized(&self) -> bool {
        !self.servers.is_empty()
    }
}
