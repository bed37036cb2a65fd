//! The trusted CAs, and the verification of a certificate chain against them.

use rustls::DistinguishedName;
use rustls::pki_types::{CertificateDer, SignatureVerificationAlgorithm, TrustAnchor, UnixTime};
use webpki::VerifiedPath;
use x509_parser::certificate::X509Certificate;
use x509_parser::x509::X509Version;

use super::leaf::{self, Leaf, unix_time};
use super::rejection::{Purpose, Rejection};

/// The certificates of trusted CAs.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Authorities {
    certificates: Vec<CertificateDer<'static>>,
    /// What webpki needs of each certificate, in the same order.
    anchors: Vec<TrustAnchor<'static>>,
    /// Whether the only certificate is that of a server which signs for `auto_encrypt`, and so is no CA.
    is_delegating_server: bool,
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

    /// Trusts what the server with this certificate has signed for `auto_encrypt`.
    pub(super) fn from_delegating_server(
        server: CertificateDer<'static>,
    ) -> Result<Self, Rejection> {
        let mut authorities = Self { is_delegating_server: true, ..Self::default() };
        authorities.add(server)?;
        Ok(authorities)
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
        self.anchors.iter().map(|anchor| DistinguishedName::in_sequence(&anchor.subject)).collect()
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

        let verify_issuers = |path: &VerifiedPath<'_>| self.verify_issuers(certificate, path, now);
        let verified = end_entity.verify_for_usage(
            &algorithms,
            &self.anchors,
            intermediates,
            now,
            purpose,
            None,
            Some(&verify_issuers),
        );

        match verified {
            Ok(_) => Ok(()),
            // webpki does not say which certificate has expired. If not the leaf, it is an issuer.
            Err(webpki::Error::CertExpired { not_after, .. }) if now <= leaf.not_after() => {
                Err(Rejection::IssuerExpired(not_after))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Checks the dates and the basic constraints of the root CA of `leaf`, and the key usage of all
    /// its issuers. webpki omits these checks, but Consul's agents and most other peers make them.
    fn verify_issuers(
        &self,
        leaf: &[u8],
        path: &VerifiedPath<'_>,
        time: UnixTime,
    ) -> Result<(), webpki::Error> {
        for intermediate in path.intermediate_certificates() {
            verify_may_issue(&parse_issuer(&intermediate.der())?)?;
        }

        // Compare addresses, because a CA that was renewed with its old key has an equal anchor.
        let index = self.anchors.iter().position(|anchor| std::ptr::eq(anchor, path.anchor()));
        let root_der = &self.certificates[index.ok_or(webpki::Error::UnknownIssuer)?];
        let root = parse_issuer(root_der)?;
        // A self-signed certificate in `ca_file` stands for itself, even if it may issue no others.
        if !self.is_delegating_server && root_der.as_ref() != leaf {
            verify_may_issue(&root)?;
        }

        let not_before = unix_time(root.validity().not_before);
        let not_after = unix_time(root.validity().not_after);
        if time < not_before {
            return Err(webpki::Error::CertNotValidYet { time, not_before });
        }
        if time > not_after {
            return Err(webpki::Error::CertExpired { time, not_after });
        }
        Ok(())
    }
}

fn parse_issuer(der: &[u8]) -> Result<X509Certificate<'_>, webpki::Error> {
    leaf::parse(der).map_err(|_| webpki::Error::BadDer)
}

/// Verifies that the holder of `issuer` may sign certificates (RFC 5280 §6.1.4 (k) and (n)).
fn verify_may_issue(issuer: &X509Certificate<'_>) -> Result<(), webpki::Error> {
    // A certificate of version 1 has no extensions, so it cannot declare that it is a CA.
    let is_ca = issuer.is_ca() || issuer.version() == X509Version::V1;
    let usage = issuer.key_usage().map_err(|_| webpki::Error::BadDer)?;
    if !is_ca || usage.is_some_and(|usage| !usage.value.key_cert_sign()) {
        return Err(webpki::Error::EndEntityUsedAsCa);
    }
    Ok(())
}
