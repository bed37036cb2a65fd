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
use std::net::SocketAddr;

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

/// Why a node was rejected, as a message for operators that names the node.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct AdmissionError(pub String);

/// Returns the error that rejects the member `name`. `reason` completes the sentence.
pub(crate) fn reject(name: &str, reason: &str) -> Result<(), AdmissionError> {
    Err(AdmissionError(format!("Member '{name}' {reason}")))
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

    /// Returns the positions in `candidates` of those that would prevent a merge. A member that has
    /// stopped is still listed as alive for a while, so the caller pings these candidates before it
    /// rejects the merge.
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
