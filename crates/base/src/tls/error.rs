//! TLS configuration and handshake errors.

use std::io;

use super::credentials::CredentialsError;

/// The TLS settings are invalid.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file cannot be used.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    /// Two settings conflict, or one requires the other.
    #[error("{0}")]
    Combination(&'static str),
    /// A setting requires another one.
    #[error("{setting} needs {lacking}")]
    MissingSetting {
        /// The setting that has the requirement.
        setting: &'static str,
        /// What is missing, and why.
        lacking: &'static str,
    },
    /// The system has no trusted CAs.
    #[error("no trusted CAs on this system ({0}): specify a CA file")]
    NoAuthorities(String),
    /// The server name is not valid in a certificate.
    #[error("server name {0:?} is neither a host name nor an IP address")]
    ServerName(String),
    /// The cluster's server name is not valid in a certificate.
    #[error("server name {0:?} is not a host name")]
    ClusterName(String),
    /// No verifier can be built from the CAs.
    #[error("CA certificates: {0}")]
    Authorities(#[from] rustls::server::VerifierBuilderError),
    /// rustls rejects the protocol versions.
    #[error("protocol versions: {0}")]
    Versions(rustls::Error),
}

/// Rewords a handshake error for operators.
pub fn explain_handshake_error(error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), describe(error))
}

/// Returns the rustls message, except for errors whose wording is cryptic.
fn describe(error: &io::Error) -> String {
    use io::ErrorKind::{ConnectionReset, UnexpectedEof};
    let cause = match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(rustls::Error::InvalidCertificate(cause)) => cause,
        Some(rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType)) => {
            return "the peer does not use TLS".to_owned();
        }
        None if matches!(error.kind(), UnexpectedEof | ConnectionReset) => {
            return "the peer closed the connection during the TLS handshake; it may have no \
                    certificate or not use TLS"
                .to_owned();
        }
        _ => return error.to_string(),
    };
    match cause {
        rustls::CertificateError::UnknownIssuer => {
            "certificate is signed by an authority that is not trusted here".to_owned()
        }
        // A CA certificate was used as an end-entity certificate; usually it is self-signed.
        rustls::CertificateError::Other(other)
            if other.to_string().contains("CaUsedAsEndEntity") =>
        {
            "certificate is self-signed or a CA certificate, so it does not authenticate the peer"
                .to_owned()
        }
        _ => error.to_string(),
    }
}
