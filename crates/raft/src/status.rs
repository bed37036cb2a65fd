//! The status of the cluster, as other modules read it.

use std::net::SocketAddr;
use std::time::Duration;

use openraft::Membership;
use tokio::time::Instant;

use herald_types::Index;

use super::types::{Peer, ServerId};

/// A server of the cluster, as the log has it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Server {
    /// Its id.
    pub id: ServerId,
    /// Its name and where it was last.
    pub peer: Peer,
    /// Whether it votes; else it only learns.
    pub voter: bool,
}

impl Server {
    /// Lists the servers of a membership, by id.
    pub(super) fn all_of(membership: &Membership<ServerId, Peer>) -> Vec<Self> {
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
    /// It leads, and a majority has confirmed that recently.
    Leader,
    /// It follows a leader, or looks for one.
    #[default]
    Follower,
    /// It only learns: it has no vote (yet).
    Learner,
    /// It has stopped: its storage failed, or an entry could not be applied. Reads go on.
    Stopped,
}

/// This server's knowledge of the cluster.
#[derive(Clone, Debug, Default)]
pub struct Status {
    /// What this server is.
    pub role: Role,
    /// Term that it is in; 0 before the first election.
    pub term: u64,
    /// The leader, as far as this server knows.
    pub leader: Option<ServerId>,
    /// Where the leader takes connections.
    pub leader_address: Option<SocketAddr>,
    /// Whether writes may be committed that this server does not see: it has been without a leader
    /// for longer than an election takes, has applied nothing for 5 s although it is behind, or has
    /// stopped. Reads that are not stale fail at once then.
    pub leader_lost: bool,
    /// When this server last heard from a leader (or, leading, from a majority); `None` before the
    /// first time.
    pub heard: Option<Instant>,
    /// All servers of the newest membership that is known; empty before the bootstrap.
    pub servers: Vec<Server>,
    /// Whether a change of them is half done: the majorities of before and after are both asked
    /// for. Stays so if the leader that made the change ended amid it.
    pub unsettled: bool,
    /// Whether this server lacks what it may have had once: its log was taken away, or it is new.
    pub lacking: bool,
    /// Newest position in the log.
    pub last_log: Index,
    /// Position up to which the log is committed, as far as this server knows.
    pub committed: Index,
    /// Position up to which it is applied here.
    pub applied: Index,
}

impl Status {
    /// How long ago this server last heard from a leader; zero on the leader, `None` if it never
    /// did.
    pub fn last_contact(&self, now: Instant) -> Option<Duration> {
        match self.role {
            Role::Leader => Some(Duration::ZERO),
            _ => self.heard.map(|then| now.saturating_duration_since(then)),
        }
    }

    /// Whether it leads.
    pub fn leads(&self) -> bool {
        self.role == Role::Leader
    }

    /// Whether there is a state of the catalog here that the cluster had, on the server `own`. A new
    /// server lacks what others have until it has caught up. A voter has; a learner has once
    /// everything is applied that it knows to be committed.
    pub fn has_state(&self, own: ServerId) -> bool {
        let in_cluster =
            |server: &Server| server.id == own && (server.voter || self.applied >= self.committed);
        let has_log = !self.lacking && self.applied > Index::ZERO;
        self.leads() || (has_log && self.servers.iter().any(in_cluster))
    }

    /// Whether it is a part of a cluster, so that it must never found another one.
    pub fn is_initialized(&self) -> bool {
        !self.servers.is_empty()
    }
}
