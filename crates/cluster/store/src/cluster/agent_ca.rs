//! The certificate authority (CA) that signs for client agents with `auto_encrypt`. Consul calls it
//! the Connect CA.
//!
//! **Invariant**: a restore forgets no root, because running agents may have certificates from it.
//!
//! **Invariant**: a restore never replaces the active root, and no backup has a key. The reason is
//! that any client agent can save and restore a snapshot, unless ACLs deny by default.

use herald_types::Timestamp;

use crate::stored::{Decoder, Encoder, Stored, StoredError, record};
use crate::table::Value;

/// The CA of client agents.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AgentCa {
    /// The host in the SPIFFE IDs of agents: a UUID, followed by `.consul`.
    pub trust_domain: String,
    /// The trusted roots. The first is the active one, and only it has a key.
    pub roots: Vec<AgentRoot>,
}

/// One root of the [`AgentCa`].
#[derive(Clone, derive_more::Debug, Default, PartialEq, Eq)]
pub struct AgentRoot {
    /// The root's certificate, in PEM.
    pub certificate: String,
    /// The certificates that follow an agent's own in its chain, each in PEM.
    pub intermediates: Vec<String>,
    /// The private key of the root or of an intermediate, in PEM. Empty if the cluster lacks it.
    #[debug(skip)]
    pub key: String,
    /// When a root that has been replaced stops being trusted. `None` until a server has set it.
    pub trusted_until: Option<Timestamp>,
}

impl AgentCa {
    /// Adds those of `roots` that this CA lacks, without their keys, so that they are trusted but
    /// do not sign.
    ///
    /// A root in `roots` without `trusted_until` may have signed certificates recently. If this CA
    /// already has that root, its `trusted_until` is therefore cleared.
    pub fn keep_trusting(&mut self, roots: &[AgentRoot]) {
        for root in roots {
            let is_same = |known: &AgentRoot| known.certificate == root.certificate;
            let Some(position) = self.roots.iter().position(is_same) else {
                self.roots.push(AgentRoot { key: String::new(), ..root.clone() });
                continue;
            };
            if root.trusted_until.is_none() {
                self.roots[position].trusted_until = None;
            }
        }
    }
}

impl AgentRoot {
    /// Returns whether certificates from this root are accepted at the time `now`.
    pub fn is_trusted(&self, now: Timestamp) -> bool {
        self.trusted_until.is_none_or(|end| now < end)
    }
}

impl Value for AgentCa {}

record!(AgentCa, "bytes after the last field of a CA" {
    trust_domain: required,
    roots: required,
});

record!(AgentRoot, "bytes after the last field of a CA's root" {
    certificate: required,
    intermediates: required,
    key: required,
    trusted_until: required,
});
