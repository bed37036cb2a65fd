//! Client certificates that a server has signed with its own key, for `auto_encrypt`.
//!
//! Servers do not have the key of a configured CA. A server therefore signs with the key of its own
//! certificate, and the client presents both certificates. Every server can verify such a chain
//! with the CA alone, so the servers share no state.
//!
//! **Invariant**: only the holder of a server's certificate can delegate, and only one level deep.

use std::sync::Arc;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme};

use crate::tls::crypto_provider;

/// Accepts what `direct` accepts, and certificates signed by a server that `direct` accepts.
#[derive(Debug)]
pub(super) struct DelegationVerifier {
    pub(super) direct: Arc<dyn ClientCertVerifier>,
    pub(super) server_name: ServerName<'static>,
}

/// Checks that `certificate` has the name `name`. Does not check who signed it.
pub(super) fn verify_name(
    certificate: &CertificateDer<'_>,
    name: &ServerName<'_>,
) -> Result<(), Error> {
    verify_server_name(&ParsedCertificate::try_from(certificate)?, name)
}

/// Returns whether a certificate that came with `intermediates` claims to be signed by a server.
pub(super) fn is_delegated(intermediates: &[CertificateDer<'_>], server: &ServerName<'_>) -> bool {
    let signer = intermediates.first();
    signer.is_some_and(|signer| verify_name(signer, server).is_ok())
}

impl ClientCertVerifier for DelegationVerifier {
    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let chain = intermediates.split_first();
        let chain = chain.filter(|_| is_delegated(intermediates, &self.server_name));
        let Some((server, above_server)) = chain else {
            return self
                .direct
                .verify_client_cert(certificate, intermediates, now);
        };
        self.direct.verify_client_cert(server, above_server, now)?;
        // A trust anchor need not be a CA, unlike an intermediate certificate.
        let mut anchor = RootCertStore::empty();
        anchor.add(server.clone())?;
        let provider = crypto_provider();
        let verifier = WebPkiClientVerifier::builder_with_provider(anchor.into(), provider).build();
        let verifier = verifier.map_err(|error| Error::General(error.to_string()))?;
        verifier.verify_client_cert(certificate, &[], now)
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.direct.root_hint_subjects()
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.direct
            .verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.direct
            .verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.direct.supported_verify_schemes()
    }
}
