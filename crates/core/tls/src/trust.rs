//! Decides which certificates a TLS client accepts.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, DigitallySignedStruct, SignatureScheme};

use super::authorities::Authorities;
use super::config::TlsConfig;
use super::error::TlsError;
use super::leaf;
use super::provider::{WallClock, signature_algorithms};
use super::rejection::Purpose;

/// Which server certificates a client accepts. The server must always hold the certificate's key.
#[derive(Debug)]
pub enum Trust {
    /// Certificates from these CAs that match the server name.
    MatchingName(Arc<Authorities>),
    /// Certificates from these CAs, with any name. The certificates of a cluster often do not
    /// include the addresses of its servers.
    AnyName(Arc<Authorities>),
    /// Any certificate: the connection is encrypted but not authenticated (`tls_skip_verify`).
    AnyCertificate,
}

impl Trust {
    /// Builds a client configuration that presents `identity`, if given.
    ///
    /// # Errors
    /// [`TlsError`] if rustls rejects the protocol versions.
    pub fn client_config(
        self,
        identity: Option<Arc<CertifiedKey>>,
    ) -> Result<ClientConfig, TlsError> {
        self.client_config_from(&TlsConfig::default(), identity)
    }

    /// Like [`Trust::client_config`], but uses only the versions and algorithms of `config`.
    pub(super) fn client_config_from(
        self,
        config: &TlsConfig,
        identity: Option<Arc<CertifiedKey>>,
    ) -> Result<ClientConfig, TlsError> {
        // rustls accepts a custom verifier only through `dangerous`, however strict the verifier
        // is.
        let builder = ClientConfig::builder_with_details(config.provider(), Arc::new(WallClock))
            .with_protocol_versions(&config.min_version.and_later())
            .map_err(TlsError::Versions)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(self));
        let Some(identity) = identity else {
            return Ok(builder.with_no_client_auth());
        };
        Ok(builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity))))
    }
}

/// Loads the system's trusted CAs. `SSL_CERT_FILE` and `SSL_CERT_DIR` override their location.
///
/// # Errors
/// [`TlsError::NoAuthorities`] if no usable CA is found.
pub fn system_roots() -> Result<Authorities, TlsError> {
    let native = rustls_native_certs::load_native_certs();
    // Some systems have CA certificates that cannot be parsed.
    let authorities = Authorities::from_parsable(native.certs);
    if authorities.is_empty() {
        let reasons: Vec<_> = native.errors.iter().map(ToString::to_string).collect();
        return Err(TlsError::NoAuthorities(reasons.join(", ")));
    }
    Ok(authorities)
}

impl ServerCertVerifier for Trust {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _stapled: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        match self {
            Self::MatchingName(authorities) => {
                authorities.verify(certificate, intermediates, Purpose::Server, now)?;
                leaf::verify_name(certificate, name)?;
            }
            Self::AnyName(authorities) => {
                authorities.verify(certificate, intermediates, Purpose::Server, now)?;
            }
            Self::AnyCertificate => {}
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        leaf::verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        leaf::verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        signature_algorithms().supported_schemes()
    }
}
