//! The trusted CAs, and the verification of a certificate chain against them.

use rustls::DistinguishedName;
use rustls::pki_types::{CertificateDer, SignatureVerificationAlgorithm, TrustAnchor, UnixTime};
use webpki::VerifiedPath;

use super::leaf::{self, Leaf, unix_time};
use super::rejection::{Purpose, Rejection};

/// The certificates of trusted CAs.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Authorities {
    certificates: Vec<CertificateDer<'static>>,
    /// What webpki needs of each certificate, in the same order.
    anchors: Vec<TrustAnchor<'static>>,
}

impl Authorities {
    /// Trusts those of `certificates` that can be parsed, and skips the others.
    pub fn from_parsable(certificates: impl IntoIterator<Item = CertificateDer<'static>>) -> Self {
        let mut authorities = Self::default();
        for certificate in certificates {
            drop(authorities.add(certificate));
        }
        authorities
    }

    /// Returns whether no CA is trusted.
    pub fn is_empty(&self) -> bool {
        self.certificates.is_empty()
    }

    pub(super) fn add(&mut self, certificate: CertificateDer<'static>) -> Result<(), Rejection> {
        leaf::parse(&certificate)?;
        let anchor = webpki::anchor_from_trusted_cert(&certificate)?.to_owned();
        self.anchors.push(anchor);
        self.certificates.push(certificate);
        Ok(())
    }

    pub(super) fn certificates(&self) -> &[CertificateDer<'static>] {
        &self.certificates
    }

    /// Returns the names of the CAs, by which a client chooses among its certificates.
    pub(super) fn subjects(&self) -> Vec<DistinguishedName> {
        let anchors = self.anchors.iter();
        anchors
            .map(|anchor| DistinguishedName::in_sequence(&anchor.subject))
            .collect()
    }

    /// Verifies that `certificate` leads to one of the CAs through some of `intermediates`, and that
    /// all of these are valid for `purpose` at the time `now`. Verifies no name.
    pub(super) fn verify(
        &self,
        certificate: &[u8],
        intermediates: &[CertificateDer<'_>],
        purpose: Purpose,
        now: UnixTime,
    ) -> Result<(), Rejection> {
        let leaf = Leaf::new(certificate)?;
        let end_entity = leaf.end_entity()?;
        let owned_algorithms = leaf.signature_algorithms();
        let mut algorithms: Vec<&dyn SignatureVerificationAlgorithm> = Vec::new();
        for algorithm in &owned_algorithms {
            algorithms.push(algorithm);
        }
        let verify_anchor = |path: &VerifiedPath<'_>| self.verify_dates(path.anchor(), now);
        let verified = end_entity.verify_for_usage(
            &algorithms,
            &self.anchors,
            intermediates,
            now,
            purpose,
            None,
            Some(&verify_anchor),
        );
        match verified {
            Ok(_) => Ok(()),
            Err(webpki::Error::CertExpired { not_after, .. }) if now <= leaf.not_after() => {
                Err(Rejection::IssuerExpired(not_after))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Verifies that the CA behind `anchor` is valid at `time`. webpki ignores the dates of a CA,
    /// but Consul's agents and most other peers do not.
    fn verify_dates(&self, anchor: &TrustAnchor<'_>, time: UnixTime) -> Result<(), webpki::Error> {
        // Compare addresses, because a CA that was renewed with its old key has an equal anchor.
        let mut known = self.anchors.iter().zip(&self.certificates);
        let (_, certificate) = known
            .find(|(known, _)| std::ptr::eq(*known, anchor))
            .ok_or(webpki::Error::UnknownIssuer)?;
        let certificate = leaf::parse(certificate).map_err(|_| webpki::Error::BadDer)?;
        let not_before = unix_time(certificate.validity().not_before);
        let not_after = unix_time(certificate.validity().not_after);
        if time < not_before {
            return Err(webpki::Error::CertNotValidYet { time, not_before });
        }
        if time > not_after {
            return Err(webpki::Error::CertExpired { time, not_after });
        }
        Ok(())
    }
}
