//! Errors of TLS settings and of handshakes.

use std::io;

use super::credentials::CredentialsError;

/// Why settings cannot be used. Nothing was sent.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file cannot be used.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    /// Two settings exclude each other, or one lacks the other.
    #[error("{0}")]
    Combination(&'static str),
    /// One setting lacks another.
    #[error("{setting} needs {lacking}")]
    Lacking {
        /// The setting that asks for more.
        setting: &'static str,
        /// What is missing, and why.
        lacking: &'static str,
    },
    /// The system has no authorities to trust.
    #[error("no authorities to trust on this system ({0}): name a file of them")]
    NoAuthorities(String),
    /// A name that no certificate can carry.
    #[error("server name {0:?} is neither a host name nor an IP address")]
    ServerName(String),
    /// A name of servers that no certificate can carry.
    #[error("server name {0:?} is no host name")]
    ClusterName(String),
    /// The authorities cannot be used to check anything.
    #[error("authorities: {0}")]
    Authorities(#[from] rustls::server::VerifierBuilderError),
    /// The library refuses the protocol versions.
    #[error("protocol versions: {0}")]
    Versions(rustls::Error),
}

/// Rewords a failed handshake for operators.
pub fn in_plain_words(error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), refusal(error))
}

/// Words a TLS failure as rustls does, except for verdicts that only its authors
/// understand.
fn refusal(error: &io::Error) -> String {
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref());
    let Some(rustls::Error::InvalidCertificate(verdict)) = inner else {
        return error.to_string();
    };
    match verdict {
        rustls::CertificateError::UnknownIssuer => {
            "certificate is signed by an authority that is not trusted here".to_owned()
        }
        // An authority's certificate where another is due: mostly one that signs itself.
        rustls::CertificateError::Other(other)
            if other.to_string().contains("CaUsedAsEndEntity") =>
        {
            "certificate is self-signed or an authority's own, which proves nothing of who shows it"
                .to_owned()
        }
        _ => error.to_string(),
    }
}
