//! Decides which certificates a TLS client accepts.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_cert_signed_by_trust_anchor};
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};

use super::credentials::Identity;
use super::error::TlsError;
use super::version::TlsVersion;
use crate::tls::crypto_provider;

/// Which server certificates a client accepts. The server must always hold the certificate's key.
pub enum Trust {
    /// Certificates from these CAs that match the server name.
    MatchingName(Arc<RootCertStore>),
    /// Certificates from these CAs, with any name. The certificates of a cluster often do not
    /// include the addresses of its servers.
    AnyName(Arc<RootCertStore>),
    /// Any certificate: the connection is encrypted but not authenticated (`tls_skip_verify`).
    AnyCertificate,
}

impl Trust {
    /// Builds a client configuration that presents `identity`, if given.
    ///
    /// # Errors
    /// [`TlsError`] if rustls rejects the trusted CAs, the protocol versions or the identity.
    pub fn client_config(self, identity: Option<Identity<'_>>) -> Result<ClientConfig, TlsError> {
        self.client_config_from(TlsVersion::default(), identity)
    }

    /// Like [`Trust::client_config`], but uses no protocol version older than `min_version`.
    pub(super) fn client_config_from(
        self,
        min_version: TlsVersion,
        identity: Option<Identity<'_>>,
    ) -> Result<ClientConfig, TlsError> {
        let provider = crypto_provider();
        let algorithms = provider.signature_verification_algorithms;
        let any_name = |authorities| {
            Arc::new(AnyNameVerifier {
                authorities,
                algorithms,
            })
        };
        let verifier: Arc<dyn ServerCertVerifier> = match self {
            Self::MatchingName(roots) => {
                WebPkiServerVerifier::builder_with_provider(roots, Arc::clone(&provider)).build()?
            }
            Self::AnyName(roots) => any_name(Some(roots)),
            Self::AnyCertificate => any_name(None),
        };
        // rustls calls every custom verifier dangerous, even its own WebPKI verifier.
        let builder = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&min_version.and_later())
            .map_err(TlsError::Versions)?
            .dangerous()
            .with_custom_certificate_verifier(verifier);
        let Some(identity) = identity else {
            return Ok(builder.with_no_client_auth());
        };
        Ok(identity.install_with(|chain, key| builder.with_client_auth_cert(chain, key))?)
    }
}

/// Loads the system's trusted CAs. `SSL_CERT_FILE` and `SSL_CERT_DIR` override their location.
///
/// # Errors
/// [`TlsError::NoAuthorities`] if no usable CA is found.
pub fn system_roots() -> Result<RootCertStore, TlsError> {
    let native = rustls_native_certs::load_native_certs();
    let mut store = RootCertStore::empty();
    // Some systems have CA certificates that rustls cannot parse; skip those.
    store.add_parsable_certificates(native.certs);
    if store.is_empty() {
        let reasons: Vec<_> = native.errors.iter().map(ToString::to_string).collect();
        return Err(TlsError::NoAuthorities(reasons.join(", ")));
    }
    Ok(store)
}

/// Verifies the handshake signatures. If `authorities` is set, also verifies the certificate chain
/// and its validity dates. Never verifies the server name.
#[derive(Debug)]
struct AnyNameVerifier {
    authorities: Option<Arc<RootCertStore>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for AnyNameVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _stapled: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if let Some(roots) = &self.authorities {
            let parsed = ParsedCertificate::try_from(certificate)?;
            let algorithms = self.algorithms.all;
            verify_server_cert_signed_by_trust_anchor(&parsed, roots, chain, now, algorithms)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        rustls::crypto::verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        rustls::crypto::verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
