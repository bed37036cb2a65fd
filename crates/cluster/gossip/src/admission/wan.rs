//! Admission rules of the WAN pool.

use std::sync::{Arc, OnceLock};

use itertools::Itertools as _;

use herald_types::{Datacenter, MemberStatus};

use super::{Admission, AdmissionError, Candidate, Violation};
use crate::tags::Server;

/// Returns whether the server with the given node name is known to be foreign, which means that it
/// belongs to another cluster. While the local server is new, it does not know its cluster yet, and
/// the result is always `false`.
type IsForeign = dyn Fn(&str) -> bool + Send + Sync;

/// The rules of a WAN pool: every live member must be a server, and a join must not bring in a
/// second cluster with this datacenter's name. Clones share their state.
///
/// Both herald and Consul servers are admitted, because nothing is replicated between datacenters.
#[derive(Clone, derive_more::Debug)]
pub struct WanAdmission {
    datacenter: Datacenter,
    #[debug(skip)]
    is_foreign: Arc<OnceLock<Box<IsForeign>>>,
}

/// The side that has started a join.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Initiator {
    ThisServer,
    Peer,
}

impl WanAdmission {
    /// Creates the rules for a server in `datacenter`.
    pub fn new(datacenter: Datacenter) -> Self {
        Self { datacenter, is_foreign: Arc::default() }
    }

    /// Installs the predicate that returns `true` for the node name of another cluster's server.
    /// Only the first call has an effect.
    pub fn set_foreign_server_predicate(
        &self,
        is_foreign: impl Fn(&str) -> bool + Send + Sync + 'static,
    ) {
        self.is_foreign.get_or_init(|| Box::new(is_foreign));
    }

    /// Whether the candidate is a server of another cluster that also uses this datacenter's name.
    fn is_from_duplicate_datacenter(
        &self,
        candidate: &Candidate<'_>,
        initiator: Initiator,
    ) -> bool {
        let Some(server) = parse_server(candidate) else {
            return false;
        };
        if server.datacenter != self.datacenter || !candidate.is_present() {
            return false;
        }
        // When a peer joins this server, accept unknown herald servers. They may be new servers of
        // this cluster that have not reached the LAN pool yet.
        if initiator == Initiator::Peer && server.is_herald() {
            return false;
        }
        // Until the predicate is installed, no server counts as belonging to another cluster.
        self.is_foreign.get().is_some_and(|is_foreign| is_foreign(server.node()))
    }

    /// Checks each candidate, and rejects servers of another cluster with this datacenter's name.
    fn admit(
        &self,
        candidates: &[Candidate<'_>],
        initiator: Initiator,
    ) -> Result<(), AdmissionError> {
        let mut duplicates = Vec::new();
        for candidate in candidates {
            self.check_node(candidate)?;
            if self.is_from_duplicate_datacenter(candidate, initiator) {
                duplicates.push((candidate.name.to_owned(), candidate.address));
            }
        }
        if duplicates.is_empty() {
            return Ok(());
        }
        Err(AdmissionError::DuplicateDatacenter {
            datacenter: self.datacenter.clone(),
            servers: duplicates,
        })
    }
}

impl Admission for WanAdmission {
    fn check_join(&self, present: &[Candidate<'_>]) -> Result<(), AdmissionError> {
        self.admit(present, Initiator::ThisServer)
    }

    fn check_merge(&self, candidates: &[Candidate<'_>]) -> Result<(), AdmissionError> {
        self.admit(candidates, Initiator::Peer)
    }

    fn check_node(&self, candidate: &Candidate<'_>) -> Result<(), AdmissionError> {
        if candidate.is_present() && parse_server(candidate).is_none() {
            return Err(AdmissionError::member(candidate.name, Violation::NotAServer));
        }
        Ok(())
    }

    fn merge_blockers(&self, candidates: &[Candidate<'_>]) -> Vec<usize> {
        // Either side may have started the join. The check for `ThisServer` is the stricter one, so
        // it finds the blockers of both cases.
        candidates
            .iter()
            .positions(|candidate| {
                self.is_from_duplicate_datacenter(candidate, Initiator::ThisServer)
            })
            .collect()
    }
}

/// Returns the server that the candidate's tags describe, or `None` if they describe no server. A
/// candidate is not a member yet, so it has no member status.
fn parse_server(candidate: &Candidate<'_>) -> Option<Server> {
    let ip = candidate.address.ip();
    Server::parse(candidate.name, ip, candidate.tags, MemberStatus::None)
}
