//! Admits nodes to a pool: before a join, at a merge, and one by one.
//!
//! [`Lan`] and [`Wan`] ask what Consul agents ask, with their texts, and one thing more: servers of
//! herald and of Consul are never together in a LAN pool, since a leader takes every server that
//! it sees there for one that it can replicate to.

mod lan;
mod wan;

use std::collections::BTreeMap;
use std::net::SocketAddr;

pub use lan::Lan;
pub use wan::Wan;

use super::node::State;

/// A node that is in the pool, or wants to enter it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidate<'a> {
    /// Node name.
    pub name: &'a str,
    /// Gossip address.
    pub address: SocketAddr,
    /// Its tags.
    pub tags: &'a BTreeMap<String, String>,
    /// Its state, as the reporting node sees it.
    pub state: State,
}

impl Candidate<'_> {
    /// Whether it is reported as alive or suspect.
    fn is_present(&self) -> bool {
        matches!(self.state, State::Alive | State::Suspect)
    }
}

/// The reason for keeping a node out, as a text for operators that names the node.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Refusal(pub String);

/// Decides which nodes may be in a pool. Called by the task that owns the pool; must not block.
pub trait Admission: Send + Sync + 'static {
    /// Whether this agent may join the pool whose members are `present`; asked before anything of
    /// this agent is shown to them.
    ///
    /// # Errors
    /// Why not.
    fn may_join(&self, present: &[Candidate<'_>]) -> Result<(), Refusal> {
        self.may_merge(present)
    }

    /// Whether all of `candidates` (the members on the other side of a join) may be in one pool
    /// with this agent.
    ///
    /// # Errors
    /// The refusal; none of them is taken in.
    fn may_merge(&self, candidates: &[Candidate<'_>]) -> Result<(), Refusal> {
        candidates.iter().try_for_each(|it| self.may_enter(it))
    }

    /// Whether a single reported node may be in the pool.
    ///
    /// # Errors
    /// Why not; it is not taken in.
    fn may_enter(&self, candidate: &Candidate<'_>) -> Result<(), Refusal>;

    /// Finds the indexes of the `candidates` whose presence would prevent a merge. A list shows
    /// members as alive for a while after they were stopped, so these are pinged before a merge is
    /// refused because of them.
    fn obstacles(&self, _candidates: &[Candidate<'_>]) -> Vec<usize> {
        Vec::new()
    }
}

/// Admits every node: a pool of plain serf agents.
#[derive(Clone, Copy, Debug)]
pub struct Open;

impl Admission for Open {
    fn may_enter(&self, _candidate: &Candidate<'_>) -> Result<(), Refusal> {
        Ok(())
    }
}

#[cfg(test)]
mod tests;
