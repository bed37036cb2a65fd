//! Admission rules of the WAN pool.

use std::sync::{Arc, OnceLock};

use itertools::Itertools as _;

use herald_types::{Datacenter, MemberStatus};

use super::{Admission, Candidate, Refusal};
use crate::tags::Server;

/// Tells by its node whether a server is outside this one's cluster. A new server cannot know that.
type IsOutside = dyn Fn(&str) -> bool + Send + Sync;

/// The rules of a WAN pool: all live members are servers, and a join brings no second cluster with
/// the name of this datacenter. Clones share what they know.
///
/// Servers may be of any kind: nothing is replicated between datacenters.
#[derive(Clone, derive_more::Debug)]
pub struct Wan {
    datacenter: Datacenter,
    #[debug(skip)]
    is_outside: Arc<OnceLock<Box<IsOutside>>>,
}

impl Wan {
    /// Makes the rules for a server of `datacenter`.
    pub fn new(datacenter: Datacenter) -> Self {
        Self {
            datacenter,
            is_outside: Arc::default(),
        }
    }

    /// Lets the rules tell the servers of this cluster from others, by their nodes.
    pub fn know_cluster(&self, is_outside: impl Fn(&str) -> bool + Send + Sync + 'static) {
        self.is_outside.get_or_init(|| Box::new(is_outside));
    }

    /// Whether it is a server of another cluster with this datacenter's name. One of herald that joins
    /// here may be new to this cluster, so those count only where this server `joins` them.
    fn is_namesake(&self, candidate: &Candidate<'_>, joins: bool) -> bool {
        let server = read(candidate).filter(|it| it.datacenter == self.datacenter);
        let is_outside = self.is_outside.get();
        server.zip(is_outside).is_some_and(|(server, is_outside)| {
            candidate.is_present() && (joins || !server.is_herald()) && is_outside(server.node())
        })
    }

    fn admit(&self, candidates: &[Candidate<'_>], joins: bool) -> Result<(), Refusal> {
        candidates.iter().try_for_each(|it| self.may_enter(it))?;
        let namesakes = candidates.iter().filter(|it| self.is_namesake(it, joins));
        match namesakes
            .map(|it| format!("'{}' at {}", it.name, it.address))
            .join(", ")
        {
            named if named.is_empty() => Ok(()),
            named => Err(Refusal(format!(
                "another cluster has the name of this datacenter, '{}': {named}",
                self.datacenter
            ))),
        }
    }
}

impl Admission for Wan {
    fn may_join(&self, present: &[Candidate<'_>]) -> Result<(), Refusal> {
        self.admit(present, true)
    }

    fn may_merge(&self, candidates: &[Candidate<'_>]) -> Result<(), Refusal> {
        self.admit(candidates, false)
    }

    fn may_enter(&self, candidate: &Candidate<'_>) -> Result<(), Refusal> {
        if candidate.is_present() && read(candidate).is_none() {
            return Err(Refusal(format!(
                "Member '{}' is not a server",
                candidate.name
            )));
        }
        Ok(())
    }

    fn obstacles(&self, candidates: &[Candidate<'_>]) -> Vec<usize> {
        candidates
            .iter()
            .positions(|it| self.is_namesake(it, true))
            .collect()
    }
}

fn read(candidate: &Candidate<'_>) -> Option<Server> {
    Server::read(
        candidate.name,
        candidate.address.ip(),
        candidate.tags,
        MemberStatus::None,
    )
}
