//! The roots of the CA that signs for client agents with Consul's `auto_encrypt` protocol. With
//! `auto_encrypt`, a client agent gets its certificate from the servers. The roots come from the
//! replicated state, not from files.
//!
//! **Invariant**: these roots vouch only for certificates with an agent's SPIFFE ID, and such a
//! certificate is never a server's. The services of Consul's mesh have certificates from the same
//! roots, but those certificates are not accepted.

use parking_lot::RwLock;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, UnixTime};
use x509_parser::extensions::GeneralName;

use super::authorities::Authorities;
use super::leaf;
use super::rejection::Purpose;

/// The roots in use. At first there are none.
#[derive(Debug, Default)]
pub(super) struct AgentRoots(RwLock<Authorities>);

impl AgentRoots {
    /// Trusts the certificates in `pem` instead of the current ones.
    pub(super) fn replace(&self, pem: &str) {
        let certificates = CertificateDer::pem_slice_iter(pem.as_bytes()).map_while(Result::ok);
        *self.0.write() = Authorities::from_parsable(certificates);
    }

    /// Returns whether `certificate` is that of a client agent, and leads to one of the roots.
    pub(super) fn admits(
        &self,
        certificate: &[u8],
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> bool {
        if !is_agent_certificate(certificate) {
            return false;
        }
        let roots = self.0.read();
        let verified = roots.verify(certificate, intermediates, Purpose::Client, now);
        verified.is_ok()
    }
}

/// Returns the node name, still percent-encoded, if `uri` has the form
/// `spiffe://DOMAIN/agent/client/dc/DATACENTER/id/NODE`.
pub fn node_of_spiffe_id(uri: &str) -> Option<&str> {
    let segments: Vec<&str> = uri.strip_prefix("spiffe://")?.split('/').collect();
    match segments[..] {
        [_, "agent", "client", "dc", _, "id", node] => Some(node),
        _ => None,
    }
}

/// Returns whether the only URI in `certificate` is an agent's SPIFFE ID. Does not check who signed
/// the certificate.
pub(super) fn is_agent_certificate(certificate: &[u8]) -> bool {
    let Ok(parsed) = leaf::parse(certificate) else {
        return false;
    };
    let Ok(Some(names)) = parsed.subject_alternative_name() else {
        return false;
    };
    let mut uris = Vec::new();
    for name in &names.value.general_names {
        if let GeneralName::URI(uri) = name {
            uris.push(*uri);
        }
    }
    matches!(uris[..], [uri] if node_of_spiffe_id(uri).is_some())
}
