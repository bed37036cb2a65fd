//! Admission rules of the WAN pool.

use std::sync::{Arc, OnceLock};

use itertools::Itertools as _;

use herald_types::{Datacenter, MemberStatus};

use super::{Admission, Candidate, Refusal};
use crate::tags::Server;

/// Reports whether the server with this node name is outside the local cluster. A new server cannot
/// know that yet.
type IsOutside = dyn Fn(&str) -> bool + Send + Sync;

/// The rules of a WAN pool: every live member must be a server, and a join must not bring in a
/// second cluster with this datacenter's name. Clones share their state.
///
/// Both herald and Consul servers are admitted, because nothing is replicated between datacenters.
#[derive(Clone, derive_more::Debug)]
pub struct Wan {
    datacenter: Datacenter,
    #[debug(skip)]
    is_outside: Arc<OnceLock<Box<IsOutside>>>,
}

impl Wan {
    /// Creates the rules for a server in `datacenter`.
    pub fn new(datacenter: Datacenter) -> Self {
        Self {
            datacenter,
            is_outside: Arc::default(),
        }
    }

    /// Installs the predicate that tells other clusters' servers from this cluster's, by node name.
    pub fn know_cluster(&self, is_outside: impl Fn(&str) -> bool + Send + Sync + 'static) {
        self.is_outside.get_or_init(|| Box::new(is_outside));
    }

    /// Whether the candidate is a server of another cluster with this datacenter's name. An
    /// incoming herald server may be new to this cluster, so herald servers count only if this
    /// server is the one that `joins`.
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
