//! Wraps a pool's admission rules with its network allowlist.

use std::net::SocketAddr;
use std::sync::Arc;

use herald_types::Network;

use super::config::is_allowed;
use crate::admission::{Admission, AdmissionError, Candidate, Violation};

/// Checks the allowed networks, then the inner admission rules.
///
/// Only `check_node` checks the networks. A node outside them therefore does not fail a whole join,
/// but is rejected individually during the merge.
pub(super) struct NetworkAllowlist {
    /// The rules for nodes inside the allowed networks.
    pub(super) inner: Arc<dyn Admission>,
    /// The allowed networks; empty allows all.
    pub(super) allowed: Vec<Network>,
    /// This node's own address, which is admitted even if it is outside the allowed networks.
    pub(super) own: SocketAddr,
}

impl Admission for NetworkAllowlist {
    fn check_join(&self, present: &[Candidate<'_>]) -> Result<(), AdmissionError> {
        self.inner.check_join(present)
    }

    fn check_merge(&self, candidates: &[Candidate<'_>]) -> Result<(), AdmissionError> {
        self.inner.check_merge(candidates)
    }

    fn check_node(&self, candidate: &Candidate<'_>) -> Result<(), AdmissionError> {
        let address = candidate.address;
        if address != self.own && !is_allowed(&self.allowed, address.ip()) {
            let reason = Violation::AddressNotAllowed(address.ip());
            return Err(AdmissionError::member(candidate.name, reason));
        }
        self.inner.check_node(candidate)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::admission::AdmitAll;
    use crate::swim::SwimState;

    #[test]
    fn rejects_members_outside_allowed_networks_except_self() {
        let allowlist = NetworkAllowlist {
            inner: Arc::new(AdmitAll),
            allowed: vec!["10.0.0.0/8".parse().unwrap()],
            own: "192.0.2.1:8301".parse().unwrap(),
        };
        let tags = BTreeMap::new();
        for (address, allowed) in
            [("10.1.1.1:8301", true), ("192.0.2.2:8301", false), ("192.0.2.1:8301", true)]
        {
            let candidate = Candidate {
                name: "n",
                address: address.parse().unwrap(),
                tags: &tags,
                state: SwimState::Alive,
            };
            assert_eq!(allowlist.check_node(&candidate).is_ok(), allowed, "{address}");
        }
    }
}
