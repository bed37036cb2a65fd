//! Admission rules for a gossip pool. They are checked before this agent joins a pool, when a join
//! merges the other side's member list into this agent's, and for each individual node that gossip
//! reports.
//!
//! [`LanAdmission`] and [`WanAdmission`] apply the same checks as Consul, with the same messages.
//! There is one additional rule: herald and Consul servers never share a LAN pool, because a leader
//! assumes that it can replicate to every server in its pool.

mod lan;
mod wan;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use itertools::Itertools as _;

use herald_msgpack::ReadError;
use herald_types::Datacenter;

pub use lan::LanAdmission;
pub use wan::WanAdmission;

use super::node::SwimState;

/// A node that is in the pool, or wants to enter it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidate<'a> {
    /// Node name.
    pub name: &'a str,
    /// Gossip address.
    pub address: SocketAddr,
    /// The node's tags.
    pub tags: &'a BTreeMap<String, String>,
    /// The node's state, according to the peer that reported the node.
    pub state: SwimState,
}

impl Candidate<'_> {
    /// Whether the node is reported as alive or suspect.
    fn is_present(&self) -> bool {
        matches!(self.state, SwimState::Alive | SwimState::Suspect)
    }
}

/// Why nodes may not share a pool with this agent. The message is meant for operators.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AdmissionError {
    /// One node is rejected.
    #[error("Member '{name}' {reason}")]
    Member {
        /// The node's name.
        name: Box<str>,
        /// The rule that it violates.
        reason: Violation,
    },
    /// Servers of another cluster use the name of this datacenter.
    #[error("another cluster also uses the datacenter name '{datacenter}': {}", format_servers(.servers))]
    DuplicateDatacenter {
        /// This agent's datacenter.
        datacenter: Datacenter,
        /// The name and gossip address of each of those servers.
        servers: Vec<(String, SocketAddr)>,
    },
}

/// The admission rule that a node violates. The message completes a sentence about the node.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    /// Its tags cannot be decoded.
    #[error("has invalid tags: {0}")]
    InvalidTags(ReadError),
    /// It has this address, which is outside the allowed networks.
    #[error("has address {0}, which is not allowed")]
    AddressNotAllowed(IpAddr),
    /// It has this node ID, which is this agent's.
    #[error("has conflicting node ID '{0}' with this agent's ID")]
    OwnId(Box<str>),
    /// It has the node ID of another member.
    #[error("has conflicting node ID '{id}' with member '{other}'")]
    DuplicateId {
        /// The node ID.
        id: Box<str>,
        /// The name of the other member.
        other: Box<str>,
    },
    /// It is in this other datacenter.
    #[error("part of wrong datacenter '{0}'")]
    WrongDatacenter(Box<str>),
    /// It is in this network segment, instead of the default one.
    #[error("part of wrong segment '{0}' (expected '')")]
    WrongSegment(Box<str>),
    /// It is a server that does not run herald, and this agent is a server too.
    #[error(
        "is not a herald server (build '{build}'), so it cannot share a gossip pool with herald \
         servers"
    )]
    NotHerald {
        /// The value of its tag `build`.
        build: Box<str>,
    },
    /// It is not a server, which every member of a WAN pool must be.
    #[error("is not a server")]
    NotAServer,
}

impl AdmissionError {
    /// Creates the error that rejects the node `name`.
    pub fn member(name: &str, reason: Violation) -> Self {
        Self::Member { name: name.into(), reason }
    }
}

fn format_servers(servers: &[(String, SocketAddr)]) -> String {
    servers.iter().map(|(name, address)| format!("'{name}' at {address}")).join(", ")
}

/// Decides which nodes may be in a pool. The task that owns the pool calls these methods, so they
/// must not block.
pub trait Admission: Send + Sync + 'static {
    /// Checks whether this agent may join a pool with the members `present`. It is called before
    /// this agent reveals anything about itself to them.
    ///
    /// # Errors
    /// The reason why this agent may not join.
    fn check_join(&self, present: &[Candidate<'_>]) -> Result<(), AdmissionError> {
        self.check_merge(present)
    }

    /// Checks whether all `candidates`, the members on the other side of a join, may share a pool
    /// with this agent.
    ///
    /// # Errors
    /// The reason for the rejection. None of the candidates is admitted.
    fn check_merge(&self, candidates: &[Candidate<'_>]) -> Result<(), AdmissionError> {
        candidates.iter().try_for_each(|candidate| self.check_node(candidate))
    }

    /// Checks whether a single reported node may be in the pool.
    ///
    /// # Errors
    /// The reason why the node is not admitted.
    fn check_node(&self, candidate: &Candidate<'_>) -> Result<(), AdmissionError>;

    /// Returns the indexes of the `candidates` that would prevent a merge only while they are
    /// alive. A member that has stopped is still listed as alive for a while, so the caller pings
    /// these candidates before it rejects the merge.
    fn merge_blockers(&self, _candidates: &[Candidate<'_>]) -> Vec<usize> {
        Vec::new()
    }
}

/// Admits every node, for a pool of plain serf agents.
#[derive(Clone, Copy, Debug)]
pub struct AdmitAll;

impl Admission for AdmitAll {
    fn check_node(&self, _candidate: &Candidate<'_>) -> Result<(), AdmissionError> {
        Ok(())
    }
}

#[cfg(test)]
mod tests;
