//! Computes when an agent's certificate stops working. Only the certificates that a peer would use
//! to verify it count, so an expired one that merely remains in a file is ignored.

use rustls::pki_types::CertificateDer;
use x509_parser::certificate::X509Certificate;

use super::authorities::Authorities;
use super::leaf::{self, is_signed_by};
use super::provider::signature_algorithms;

/// When the parts of a certificate chain expire, in seconds since the Unix epoch.
#[derive(Clone, Copy, Debug)]
pub(super) struct ChainExpiry {
    /// The earliest expiry of the certificate and its intermediates.
    pub(super) certificate: i64,
    /// The expiry of the certificate's CA, or `None` if the chain leads to no trusted CA.
    pub(super) authority: Option<i64>,
}

impl ChainExpiry {
    /// Follows the first certificate of `chain` through the others to one of `authorities`, by the
    /// path that lasts longest. Unlike a verification, this also works after the expiry. Returns
    /// `None` if `chain` has no certificate that can be parsed.
    pub(super) fn of(chain: &[CertificateDer<'_>], authorities: &Authorities) -> Option<Self> {
        let chain = parse_all(chain);
        let (own, others) = chain.split_first()?;
        // Skip roots, whose subject is their own issuer. A peer has no use for a root that comes
        // with the chain.
        let intermediates: Vec<_> = others
            .iter()
            .filter(|other| other.subject().as_raw() != other.issuer().as_raw())
            .collect();
        let authorities = parse_all(authorities.certificates());
        Some(longest_path(own, &intermediates, &authorities))
    }

    /// Returns the key by which paths are compared. A path to a trusted CA beats any other path.
    /// After that, the path that lasts longer wins.
    fn rank(&self) -> (bool, i64) {
        let end = self.certificate.min(self.authority.unwrap_or(i64::MAX));
        (self.authority.is_some(), end)
    }
}

/// Returns when the last of `authorities` expires, after which no peer can be verified.
pub(super) fn last_expiry(authorities: &Authorities) -> Option<i64> {
    parse_all(authorities.certificates()).iter().map(not_after).max()
}

/// Returns the expiry of the best path from `certificate` to a CA, by [`ChainExpiry::rank`].
fn longest_path(
    certificate: &X509Certificate<'_>,
    intermediates: &[&X509Certificate<'_>],
    authorities: &[X509Certificate<'_>],
) -> ChainExpiry {
    let without_issuer = ChainExpiry { certificate: not_after(certificate), authority: None };
    let mut paths = Vec::new();
    for (index, issuer) in intermediates.iter().enumerate() {
        if has_issued(issuer, certificate) {
            // Each intermediate is used at most once, so that the recursion ends.
            let mut unused = intermediates.to_vec();
            unused.remove(index);
            let mut path = longest_path(issuer, &unused, authorities);
            path.certificate = path.certificate.min(without_issuer.certificate);
            paths.push(path);
        }
    }
    for issuer in authorities {
        if has_issued(issuer, certificate) {
            let authority = Some(not_after(issuer));
            paths.push(ChainExpiry { authority, ..without_issuer });
        }
    }

    let longest = paths.into_iter().max_by_key(ChainExpiry::rank);
    longest.unwrap_or(without_issuer)
}

fn has_issued(issuer: &X509Certificate<'_>, certificate: &X509Certificate<'_>) -> bool {
    // Check the signature as well as the name, because a new CA often has the name of the old one.
    issuer.subject().as_raw() == certificate.issuer().as_raw()
        && is_signed_by(
            &issuer.public_key().raw.into(),
            signature_algorithms().all,
            certificate.tbs_certificate.as_ref(),
            &certificate.signature_value.data,
        )
}

fn not_after(certificate: &X509Certificate<'_>) -> i64 {
    certificate.validity().not_after.timestamp()
}

/// Parses the certificates, and skips those that are malformed.
fn parse_all<'a>(certificates: &'a [CertificateDer<'_>]) -> Vec<X509Certificate<'a>> {
    certificates.iter().filter_map(|der| leaf::parse(der).ok()).collect()
}
