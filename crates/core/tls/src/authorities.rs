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
    /// Whether the only trusted certificate is that of a server which signs its clients'
    /// certificates (see `delegation`). That certificate is not a CA's, so it is not required to be
    /// one.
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

    /// Trusts the certificates that the holder of `server` has signed for `auto_encrypt`.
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
        // `verify_issuers` uses another parser than webpki's, so both must accept the certificate.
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
        // webpki is given a modified copy of the certificate (see `leaf`). These algorithms make it
        // verify the issuer's signature over the original.
        let owned_algorithms = leaf.signature_algorithms();
        let mut algorithms: Vec<&dyn SignatureVerificationAlgorithm> = Vec::new();
        for algorithm in &owned_algorithms {
            algorithms.push(algorithm);
        }

        let verify_issuers = |path: &VerifiedPath<'_>| self.verify_issuers(certificate, path, now);
        let revocation_lists = None;
        let verified = end_entity.verify_for_usage(
            &algorithms,
            &self.anchors,
            intermediates,
            now,
            purpose,
            revocation_lists,
            Some(&verify_issuers),
        );

        match verified {
            Ok(_) => Ok(()),
            // webpki does not say which certificate has expired. If the leaf has not, an issuer
            // has.
            Err(webpki::Error::CertExpired { not_after, .. }) if now <= leaf.not_after() => {
                Err(Rejection::IssuerExpired(not_after))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Checks the issuers on `path`, which leads from the certificate `leaf` to a root CA: the
    /// dates and the basic constraints of the root, and the key usage of every issuer. webpki omits
    /// these checks, but Consul's agents and most other peers make them.
    fn verify_issuers(
        &self,
        leaf: &[u8],
        path: &VerifiedPath<'_>,
        time: UnixTime,
    ) -> Result<(), webpki::Error> {
        for intermediate in path.intermediate_certificates() {
            verify_may_issue(&parse_issuer(&intermediate.der())?)?;
        }

        // Find the root's certificate by the memory address of its anchor. Comparing anchors by
        // value would confuse a CA with its renewal, if that has the same name and key.
        let index = self.anchors.iter().position(|anchor| std::ptr::eq(anchor, path.anchor()));
        let root_der = &self.certificates[index.ok_or(webpki::Error::UnknownIssuer)?];
        let root = parse_issuer(root_der)?;
        // Two kinds of roots need not be allowed to issue certificates: a delegating server, and a
        // self-signed leaf that is itself listed in `ca_file`.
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
    // A certificate of version 1 has no extensions, so it cannot declare that it is a CA, and is
    // taken to be one.
    let is_ca = issuer.is_ca() || issuer.version() == X509Version::V1;
    let usage = issuer.key_usage().map_err(|_| webpki::Error::BadDer)?;
    if !is_ca || usage.is_some_and(|usage| !usage.value.key_cert_sign()) {
        return Err(webpki::Error::EndEntityUsedAsCa);
    }
    Ok(())
}
