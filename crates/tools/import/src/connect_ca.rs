//! Collects Consul's Connect CA, which has signed the certificates of agents with `auto_encrypt`.
//! herald continues to use it as its CA for client agents.

use herald_store::cluster::{AgentCa, AgentRoot};
use herald_wire::{Decode as _, DecodeError, record};

use super::entry::unlimited;

record! {
    /// A trusted root. `ExternalTrustDomain` is the trust domain without `.consul`.
    Root {
        "RootCert" certificate: String,
        "IntermediateCerts" intermediates: Vec<String>,
        "ExternalTrustDomain" cluster_id: String,
        "Active" is_active: bool,
        "ModifyIndex" modify_index: u64,
    }

    /// A key of Consul's built-in provider. In a secondary datacenter, it is that of an intermediate.
    ProviderState {
        "ID" id: String,
        "PrivateKey" key: String,
        "RootCert" root: String,
        "IntermediateCert" intermediate: String,
    }

    /// A change of the CA. New roots apply only if the old ones were written at `Index`.
    Change {
        "Op" verb: String,
        "Index" expected_index: u64,
        "Roots" roots: Vec<Root>,
        "ProviderState" provider: ProviderState,
    }
}

/// The records of the CA so far.
#[derive(Debug, Default)]
pub(crate) struct ConnectCa {
    pub(crate) roots: Vec<Root>,
    pub(crate) providers: Vec<ProviderState>,
}

impl ConnectCa {
    /// Applies the command with this `body`, which the log has at `index`.
    pub(crate) fn replay(&mut self, index: u64, body: &[u8]) -> Result<(), DecodeError> {
        let change = Change::read(&mut unlimited(body))?;
        match change.verb.as_str() {
            "set-roots" | "set-roots-config" => {
                // All roots are written together, so they have the same index.
                let current_index = self.roots.first().map_or(0, |root| root.modify_index);
                let active_count = change.roots.iter().filter(|root| root.is_active).count();
                // Repeat Consul's checks, because the log also holds the commands that Consul
                // refused.
                if change.expected_index == current_index && active_count == 1 {
                    self.roots = change.roots;
                    for root in &mut self.roots {
                        root.modify_index = index;
                    }
                }
            }
            "set-provider-state" => {
                self.providers.retain(|old| old.id != change.provider.id);
                self.providers.push(change.provider);
            }
            "delete-provider-state" => self.providers.retain(|old| old.id != change.provider.id),
            _ => {}
        }
        Ok(())
    }

    /// Returns the CA with the key of its active root, and without any other key. Returns `None` if
    /// no root is active. The key is empty if Consul's built-in provider does not have it.
    pub(crate) fn convert(&self) -> Option<AgentCa> {
        let active = self.roots.iter().find(|root| root.is_active)?;
        let mut authority = AgentCa::default();
        if !active.cluster_id.is_empty() {
            authority.trust_domain = format!("{}.consul", active.cluster_id.to_ascii_lowercase());
        }

        let provider = self.providers.iter().rfind(|provider| provider.signs_for(active));
        authority.roots.push(AgentRoot {
            key: provider.map(|provider| provider.key.clone()).unwrap_or_default(),
            ..active.to_model()
        });
        // `keep_trusting` adds only the roots that are missing, so the active one keeps its key.
        let all: Vec<AgentRoot> = self.roots.iter().map(Root::to_model).collect();
        authority.keep_trusting(&all);
        Some(authority)
    }
}

impl Root {
    fn to_model(&self) -> AgentRoot {
        AgentRoot {
            certificate: self.certificate.clone(),
            intermediates: self.intermediates.clone(),
            ..AgentRoot::default()
        }
    }
}

impl ProviderState {
    /// Returns whether this key belongs to `root`, or to one of its intermediates.
    fn signs_for(&self, root: &Root) -> bool {
        // Consul adds a final newline to some copies of a certificate.
        if self.root.trim() != root.certificate.trim() {
            return false;
        }
        self.intermediate.is_empty()
            || root.intermediates.iter().any(|pem| pem.trim() == self.intermediate.trim())
    }
}

#[cfg(test)]
mod tests {
    use herald_wire::encode;

    use super::*;

    fn root(certificate: &str, is_active: bool) -> Root {
        Root {
            certificate: certificate.to_owned(),
            cluster_id: "ID".to_owned(),
            is_active,
            ..Root::default()
        }
    }

    fn set_roots(expected_index: u64, roots: Vec<Root>) -> Change {
        Change { verb: "set-roots".to_owned(), expected_index, roots, ..Change::default() }
    }

    fn set_key(root: &str) -> Change {
        Change {
            verb: "set-provider-state".to_owned(),
            provider: ProviderState {
                id: root.to_owned(),
                key: format!("key of {root}"),
                root: format!("{root}\n"),
                intermediate: String::new(),
            },
            ..Change::default()
        }
    }

    #[test]
    fn rotation_keeps_both_roots_and_only_the_active_key() {
        // The changes get the indexes 1 to 6. The last one expects the roots of index 2, which
        // those of index 4 have replaced.
        let changes = [
            set_key("old"),
            set_roots(0, vec![root("old", true)]),
            set_key("new"),
            set_roots(2, vec![root("old", false), root("new", true)]),
            set_key("refused"),
            set_roots(2, vec![root("refused", true)]),
        ];
        let mut records = ConnectCa::default();
        for (index, change) in (1..).zip(&changes) {
            records.replay(index, &encode(change)).unwrap();
        }

        let authority = records.convert().unwrap();
        assert_eq!(authority.trust_domain, "id.consul");
        let active = AgentRoot { key: "key of new".to_owned(), ..root("new", true).to_model() };
        assert_eq!(authority.roots, [active, root("old", false).to_model()]);
    }
}
