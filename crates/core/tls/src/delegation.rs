//! Decides which certificates of clients a port accepts, including *delegated* ones. A delegated
//! certificate is one that a server has signed with its own key, for `auto_encrypt`.
//!
//! Servers do not have the key of a configured CA. A server therefore signs with the key of its own
//! certificate, and the client presents its certificate together with the server's. Every server
//! can verify such a chain with the CA alone, so the servers share no state.
//!
//! **Invariant**: only the holder of a server's certificate can delegate, and only one level deep.

use std::sync::Arc;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};

use super::agent_roots::AgentRoots;
use super::authorities::Authorities;
use super::leaf::{self, verify_name};
use super::provider::signature_algorithms;
use super::rejection::Purpose;

/// Accepts certificates from the trusted CAs.
#[derive(Debug)]
pub(super) struct ClientVerifier {
    authorities: Arc<Authorities>,
    subjects: Vec<DistinguishedName>,
    /// If set, certificates that a server of this name has signed are accepted too.
    delegating_server: Option<ServerName<'static>>,
    /// If `delegating_server` is set, client agents' certificates from these roots are accepted
    /// too.
    agent_roots: Arc<AgentRoots>,
}

impl ClientVerifier {
    pub(super) fn new(
        authorities: Arc<Authorities>,
        delegating_server: Option<ServerName<'static>>,
        agent_roots: Arc<AgentRoots>,
    ) -> Self {
        Self { subjects: authorities.subjects(), authorities, delegating_server, agent_roots }
    }
}

/// Returns whether a certificate that came with `intermediates` claims to be signed by a server:
/// its first intermediate has the name `server`. Verifies no signature.
pub(super) fn is_delegated(intermediates: &[CertificateDer<'_>], server: &ServerName<'_>) -> bool {
    let signer = intermediates.first();
    signer.is_some_and(|signer| verify_name(signer, server).is_ok())
}

/// Returns whether `certificate` is a CA's, or has the key of one of `authorities`. A server with
/// such a certificate must not delegate: whatever it signs would count as signed by a CA, so its
/// clients could hide that their certificates are delegated.
pub(super) fn acts_as_ca(certificate: &[u8], authorities: &Authorities) -> bool {
    let Ok(own) = leaf::parse(certificate) else {
        return false;
    };
    let has_own_key = |der: &CertificateDer<'_>| {
        leaf::parse(der).is_ok_and(|ca| ca.public_key().raw == own.public_key().raw)
    };
    own.is_ca() || authorities.certificates().iter().any(has_own_key)
}

impl ClientCertVerifier for ClientVerifier {
    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        if self.delegating_server.is_some()
            && self.agent_roots.admits(certificate, intermediates, now)
        {
            return Ok(ClientCertVerified::assertion());
        }

        if let Some(name) = &self.delegating_server
            && is_delegated(intermediates, name)
            && let Some((server, server_intermediates)) = intermediates.split_first()
        {
            // The chain is verified in two steps, because the server's certificate is not a CA's:
            // first from the server to a CA, and then from the client to the server. The second
            // step allows no intermediates, so a delegated certificate cannot delegate again.
            self.authorities.verify(server, server_intermediates, Purpose::Client, now)?;
            let anchor = Authorities::from_delegating_server(server.clone().into_owned())?;
            anchor.verify(certificate, &[], Purpose::Client, now)?;
        } else {
            self.authorities.verify(certificate, intermediates, Purpose::Client, now)?;
        }
        Ok(ClientCertVerified::assertion())
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.subjects
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        leaf::verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        leaf::verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        signature_algorithms().supported_schemes()
    }
}
