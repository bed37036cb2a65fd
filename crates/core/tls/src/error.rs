//! TLS configuration and handshake errors.

use std::io;

use rustls::{AlertDescription, CertificateError, Error, InvalidMessage, PeerIncompatible};

use super::credentials::CredentialsError;
use super::flaw::Flaw;
use super::rejection::Rejection;

/// The TLS settings are invalid.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file cannot be used.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    /// The text that was given as a CA has no usable certificate.
    #[error("the CA is not a certificate in PEM format")]
    InvalidAuthority,
    /// Both a CA file and a CA directory are set.
    #[error("specify either a CA file or a CA directory, not both")]
    CaFileAndDirectory,
    /// Only one of a client certificate and its key is set.
    #[error("a client certificate and its key must be specified together")]
    IncompleteIdentity,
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
    /// Peers would reject the agent's certificate.
    #[error(transparent)]
    Flaw(#[from] Flaw),
    /// rustls rejects the protocol versions.
    #[error("protocol versions: {0}")]
    Versions(rustls::Error),
}

/// A failed handshake, in words for operators.
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
struct ExplainedError {
    text: String,
    /// The rustls error that `text` rewords, if any. It is not marked as the source, because a
    /// printed chain of causes would then repeat the wording that `text` replaces.
    original: Option<Error>,
}

/// Rewords a handshake error for operators.
pub fn explain_handshake_error(error: &io::Error) -> io::Error {
    let explained = ExplainedError { text: describe(error), original: tls_cause(error).cloned() };
    io::Error::new(error.kind(), explained)
}

/// Returns the TLS error behind the failure of a handshake, a read or a write, even if
/// [`explain_handshake_error`] has reworded it.
pub fn tls_cause(error: &io::Error) -> Option<&Error> {
    let inner = error.get_ref()?;
    match inner.downcast_ref::<ExplainedError>() {
        Some(explained) => explained.original.as_ref(),
        None => inner.downcast_ref::<Error>(),
    }
}

/// Returns the rustls message, except for errors whose wording is cryptic.
fn describe(error: &io::Error) -> String {
    use io::ErrorKind::{ConnectionReset, UnexpectedEof};
    const NO_CIPHER: &str = "the peer has no cipher suite in common with herald, which needs ECDHE \
                             with AES-GCM or ChaCha20";

    let Some(cause) = tls_cause(error) else {
        if matches!(error.kind(), UnexpectedEof | ConnectionReset) {
            return "the peer closed the connection during the TLS handshake; it may have no \
                    certificate, not use TLS, or have no cipher suite in common with herald"
                .to_owned();
        }
        return error.to_string();
    };

    match cause {
        Error::InvalidCertificate(CertificateError::UnknownIssuer) => {
            Rejection::UnknownIssuer.to_string()
        }
        Error::InvalidCertificate(CertificateError::Other(rejection)) => {
            format!("invalid peer certificate: {rejection}")
        }
        Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
            "the peer does not use TLS".to_owned()
        }
        // In TLS 1.2, servers send this alert for either reason.
        Error::AlertReceived(AlertDescription::HandshakeFailure) => {
            format!("{NO_CIPHER}, or it requires a client certificate")
        }
        Error::AlertReceived(AlertDescription::InsufficientSecurity)
        | Error::PeerIncompatible(PeerIncompatible::NoCipherSuitesInCommon) => NO_CIPHER.to_owned(),
        Error::AlertReceived(AlertDescription::ProtocolVersion)
        | Error::PeerIncompatible(PeerIncompatible::ServerDoesNotSupportTls12Or13) => {
            "the peer has no version of TLS in common with herald, which needs 1.2 or 1.3"
                .to_owned()
        }
        _ => error.to_string(),
    }
}
