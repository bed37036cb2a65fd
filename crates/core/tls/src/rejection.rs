//! The reasons why a certificate is rejected, with messages that are written for operators.

use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::UnixTime;
use rustls::{CertificateError, OtherError};
use webpki::{ExtendedKeyUsageValidator, KeyPurposeId, KeyPurposeIdIter, KeyUsage};

use herald_runtime::clock::Utc;

/// The side of a connection that presents a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display)]
pub(super) enum Purpose {
    #[strum(serialize = "serverAuth")]
    Server,
    #[strum(serialize = "clientAuth")]
    Client,
}

/// A certificate is not accepted.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum Rejection {
    #[error("certificate expired at {}", utc(*not_after))]
    Expired { time: UnixTime, not_after: UnixTime },
    #[error("certificate depends on a CA certificate that expired at {}", utc(*.0))]
    IssuerExpired(UnixTime),
    #[error("certificate or its CA is not valid before {}; check the clocks", utc(*.0))]
    NotYetValid(UnixTime),
    #[error("certificate is signed by an authority that is not trusted here")]
    UnknownIssuer,
    #[error("certificate not valid for name {expected:?}, only for {presented:?}")]
    Name { expected: String, presented: Vec<String> },
    #[error(
        "certificate not valid for name {0:?}: it has no subject alternative names, and its common \
         name does not count"
    )]
    NoNames(String),
    #[error("certificate or an intermediate CA has an extended key usage that lacks {0}")]
    Purpose(Purpose),
    #[error(
        "certificate has a signature that does not verify: it is from another CA of the same \
         name, or the CA has an RSA key of fewer than 2048 bits"
    )]
    Signature,
    #[error(
        "certificate or an intermediate CA is signed with an algorithm that is not supported, such \
         as SHA-1: use RSA or ECDSA with SHA-256, SHA-384 or SHA-512, or Ed25519"
    )]
    Algorithm,
    #[error("certificate has an RSA key of fewer than 2048 bits, which is not supported")]
    WeakKey,
    #[error("certificate does not belong to the key that has signed the handshake")]
    HandshakeSignature,
    #[error("certificate or an intermediate CA has a critical extension that is not supported")]
    CriticalExtension,
    #[error("certificate has a name that the name constraints of its CA do not allow")]
    NameConstraint,
    #[error(
        "certificate is signed by a certificate that is not a CA (with CA:TRUE, and with keyCertSign if it has a key usage)"
    )]
    IssuerNotCa,
    #[error("certificate has more intermediate CAs than a CA's path length allows")]
    PathLength,
    #[error("certificate is not in the format X.509")]
    Malformed,
    #[error("certificate or its chain cannot be verified ({0})")]
    Other(webpki::Error),
}

impl Rejection {
    /// Returns whether the reason is the current time.
    pub(super) fn is_time_related(&self) -> bool {
        matches!(self, Self::Expired { .. } | Self::IssuerExpired(_) | Self::NotYetValid(_))
    }
}

impl From<webpki::Error> for Rejection {
    fn from(error: webpki::Error) -> Self {
        use webpki::Error;
        match error {
            Error::CertExpired { time, not_after } => Self::Expired { time, not_after },
            Error::CertNotValidYet { not_before, .. } => Self::NotYetValid(not_before),
            Error::UnknownIssuer => Self::UnknownIssuer,
            Error::RequiredEkuNotFoundContext(context) => {
                if context.required == KeyUsage::server_auth() {
                    Self::Purpose(Purpose::Server)
                } else {
                    Self::Purpose(Purpose::Client)
                }
            }
            Error::InvalidSignatureForPublicKey => Self::Signature,
            Error::UnsupportedSignatureAlgorithmContext(_)
            | Error::UnsupportedSignatureAlgorithmForPublicKeyContext(_) => Self::Algorithm,
            Error::UnsupportedCriticalExtension => Self::CriticalExtension,
            Error::NameConstraintViolation => Self::NameConstraint,
            // If a peer's own certificate is X.509 v1, `Leaf` shows it to webpki as v3. So the
            // certificate with the unsupported version is an intermediate, and an X.509 v1
            // certificate cannot say that it is a CA.
            Error::EndEntityUsedAsCa | Error::UnsupportedCertVersion => Self::IssuerNotCa,
            Error::PathLenConstraintViolated => Self::PathLength,
            other => Self::Other(other),
        }
    }
}

impl From<Rejection> for rustls::Error {
    fn from(rejection: Rejection) -> Self {
        // Use rustls's own variants for the most common reasons, so that it sends the peer an alert
        // which names the reason.
        Self::InvalidCertificate(match rejection {
            Rejection::UnknownIssuer => CertificateError::UnknownIssuer,
            Rejection::Expired { time, not_after } => {
                CertificateError::ExpiredContext { time, not_after }
            }
            other => CertificateError::Other(OtherError(Arc::new(other))),
        })
    }
}

impl ExtendedKeyUsageValidator for Purpose {
    /// Unlike webpki's own validator, this also accepts `anyExtendedKeyUsage`, as Consul does.
    fn validate(&self, listed: KeyPurposeIdIter<'_, '_>) -> Result<(), webpki::Error> {
        // The object identifiers of `anyExtendedKeyUsage`, `serverAuth` and `clientAuth`, in DER
        // (RFC 5280 §4.2.1.12).
        const ANY: KeyPurposeId<'_> = KeyPurposeId::new(b"\x55\x1d\x25\x00");
        const SERVER: KeyPurposeId<'_> = KeyPurposeId::new(b"\x2b\x06\x01\x05\x05\x07\x03\x01");
        const CLIENT: KeyPurposeId<'_> = KeyPurposeId::new(b"\x2b\x06\x01\x05\x05\x07\x03\x02");
        let (id, required) = match self {
            Self::Server => (SERVER, KeyUsage::server_auth()),
            Self::Client => (CLIENT, KeyUsage::client_auth()),
        };

        let listed = listed.collect::<Result<Vec<_>, _>>()?;
        // A certificate without the extension may be used for any purpose.
        if listed.is_empty() || listed.contains(&id) || listed.contains(&ANY) {
            return Ok(());
        }

        let present = listed.iter().map(KeyPurposeId::to_decoded_oid).collect();
        let context = webpki::RequiredEkuNotFoundContext { required, present };
        Err(webpki::Error::RequiredEkuNotFoundContext(context))
    }
}

fn utc(time: UnixTime) -> Utc {
    Utc::new(Duration::from_secs(time.as_secs()))
}
