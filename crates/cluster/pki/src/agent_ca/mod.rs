//! The certificates of the CA that signs for Consul's `auto_encrypt` protocol. The servers keep
//! this CA in the replicated state, so everything here takes and returns PEM.
//!
//! **Invariant**: an issued certificate has an agent's SPIFFE ID (a `spiffe://` URI that names the
//! agent), is not that of a CA, and has no server's name.
//!
//! Source: certificates and calls of Consul 1.8.7.

mod request;

use std::time::Duration;

use herald_runtime::clock;
use herald_tls::{Tls, load_key};
use herald_types::Timestamp;
use rcgen::ExtendedKeyUsagePurpose;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::SigningKey;
use x509_parser::extensions::ParsedExtension;
use x509_parser::time::ASN1Time;

pub use self::request::{RequestError, SigningRequest, create_request};
use self::request::{alternative_names, spiffe_id};
use crate::authority::{
    Authority, ca_params, certificate_pem, common_params, generate_key, key_pem,
};
use crate::enrolment::AUTO_ENCRYPT_LIFETIME;
use crate::error::PkiError;

/// Lifetime of a new root: ten years, as in Consul.
const ROOT_LIFETIME: Duration = Duration::from_secs(3_650 * 86_400);
/// A `Timestamp` counts milliseconds, whereas the times in a certificate count seconds.
const MILLIS_PER_SECOND: u64 = 1_000;

/// The details of a certificate that Consul's agents receive. Binary values are written as
/// `0a:1b:…`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// The SHA-1 hash of the certificate, by which Consul identifies a root.
    pub fingerprint: String,
    /// The serial number.
    pub serial_number: String,
    /// The subject key identifier, or empty if there is none.
    pub key_id: String,
    /// The start of the validity.
    pub not_before: Timestamp,
    /// The end of the validity.
    pub not_after: Timestamp,
}

/// A new, self-signed root.
pub struct NewRoot {
    /// Its certificate, in PEM.
    pub certificate: String,
    /// Its private key, in PEM.
    pub key: String,
}

/// The domains and the datacenter to which an agent belongs.
#[derive(Clone, Copy, Debug)]
pub struct Realm<'a> {
    /// The host part of the cluster's SPIFFE IDs.
    pub trust_domain: &'a str,
    /// The datacenter.
    pub datacenter: &'a str,
    /// The cluster's DNS domain, such as `consul.`.
    pub dns_domain: &'a str,
}

/// A certificate that a [`Signer`] has issued.
#[derive(Clone, Debug)]
pub struct Issued {
    /// The certificate and the intermediates, in PEM.
    pub chain: String,
    /// The agent's SPIFFE ID.
    pub spiffe_id: String,
    /// The requested DNS names that the certificate lacks, because they are reserved or invalid.
    pub omitted_names: Vec<String>,
}

/// A root or an intermediate, with its key.
pub struct Signer {
    authority: Authority,
    key_id: String,
    /// The certificates that follow the issued one in each chain, in PEM.
    intermediates: String,
}

impl Summary {
    /// Describes the first certificate in `pem`. Returns `None` if it cannot be parsed.
    pub fn of(pem: &str) -> Option<Self> {
        let der = CertificateDer::from_pem_slice(pem.as_bytes()).ok()?;
        let (_, certificate) = x509_parser::parse_x509_certificate(&der).ok()?;

        let mut key_id = String::new();
        for extension in certificate.extensions() {
            if let ParsedExtension::SubjectKeyIdentifier(id) = extension.parsed_extension() {
                key_id = colon_hex(id.0);
            }
        }

        Some(Self {
            fingerprint: colon_hex(digest(&SHA1_FOR_LEGACY_USE_ONLY, &der).as_ref()),
            serial_number: colon_hex(certificate.raw_serial()),
            key_id,
            not_before: timestamp(certificate.validity().not_before),
            not_after: timestamp(certificate.validity().not_after),
        })
    }
}

impl NewRoot {
    /// Creates a key and its certificate.
    ///
    /// # Errors
    /// [`PkiError::Create`].
    pub fn create() -> Result<Self, PkiError> {
        let key = generate_key()?;
        let certificate = ca_params(None, Some(ROOT_LIFETIME)).self_signed(&key)?;
        Ok(Self { certificate: certificate.pem(), key: key_pem(&key)? })
    }
}

impl Signer {
    /// Creates a signer from `key` and its certificate, which is `root` or one of `intermediates`.
    ///
    /// That certificate must be able to sign, and must not expire before a certificate that is
    /// issued now. Returns `None` if there is no such certificate. Intermediates that expire that
    /// early are also left out of the issued chains.
    pub fn load(root: &str, intermediates: &[String], key: &str) -> Option<Self> {
        let key_der = PrivateKeyDer::from_pem_slice(key.as_bytes()).ok()?;
        let signing_key = load_key(&key_der)?;
        let needed_until_secs = (clock::since_epoch() + AUTO_ENCRYPT_LIFETIME).as_secs();
        let intermediate_pems = intermediates.iter().map(String::as_str);

        for candidate in std::iter::once(root).chain(intermediate_pems.clone()) {
            let Some(authority) = load_authority(candidate, &*signing_key) else {
                continue;
            };
            let Some(Summary { key_id, .. }) = Summary::of(candidate) else {
                continue;
            };
            // Without a key identifier, Consul's agents would take each issued certificate to be
            // outdated (see `Signer::key_id`).
            if key_id.is_empty() || authority.expiry() < needed_until_secs.cast_signed() {
                continue;
            }

            // Leave out intermediates that expire too early. After a rotation of its CA, Consul
            // keeps a cross-signed certificate that is valid for only a few days.
            let lasting = intermediate_pems.filter(|pem| is_valid_until(pem, needed_until_secs));
            return Some(Self { authority, key_id, intermediates: join_pem(lasting) });
        }
        None
    }

    /// Returns the authority key identifier of the certificates that this signs. Consul's agents
    /// renew a certificate that has a different identifier.
    pub fn key_id(&self) -> &str {
        &self.key_id
    }

    /// Issues a certificate with which an agent makes RPC calls and serves HTTPS. The caller must
    /// have authorized `request.node`.
    ///
    /// # Errors
    /// [`PkiError::Create`].
    pub fn sign(&self, mut request: SigningRequest, realm: Realm<'_>) -> Result<Issued, PkiError> {
        let omitted_names = request.remove_reserved_names(realm.dns_domain);
        let spiffe_id = spiffe_id(realm.trust_domain, realm.datacenter, &request.node);

        // The space keeps the common name from passing as a host name.
        let common_name = format!("node {}", request.node);
        let mut params = common_params(&common_name, Some(AUTO_ENCRYPT_LIFETIME));
        params.subject_alt_names =
            alternative_names(&spiffe_id, &request.dns_names, &request.addresses)?;
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ClientAuth, ExtendedKeyUsagePurpose::ServerAuth];
        params.use_authority_key_identifier_extension = true;

        let certificate = self.authority.sign(&params, &request.key)?;
        let chain = certificate.pem() + &self.intermediates;
        Ok(Issued { chain, spiffe_id, omitted_names })
    }
}

/// Returns the configured CAs of `tls`, each in PEM.
pub fn configured_roots(tls: &Tls) -> Vec<String> {
    tls.ca_certificates_der().iter().map(certificate_pem).collect()
}

/// Concatenates PEM texts, each of which may lack its final newline.
pub fn join_pem<'a>(texts: impl IntoIterator<Item = &'a str>) -> String {
    let mut joined = String::new();
    for text in texts {
        joined.push_str(text.trim_end());
        joined.push('\n');
    }
    joined
}

/// Returns an authority that signs as the certificate in `pem`, if `key` belongs to it.
pub(crate) fn load_authority(pem: &str, key: &dyn SigningKey) -> Option<Authority> {
    let der = CertificateDer::from_pem_slice(pem.as_bytes()).ok()?;
    let (_, certificate) = x509_parser::parse_x509_certificate(&der).ok()?;
    if key.public_key().as_deref() != Some(certificate.public_key().raw) {
        return None;
    }
    Authority::new(&der, key).ok()
}

/// Returns whether the certificate in `pem` can be parsed, and does not expire before `unix_secs`.
fn is_valid_until(pem: &str, unix_secs: u64) -> bool {
    Summary::of(pem).is_some_and(|summary| summary.not_after.0 / MILLIS_PER_SECOND >= unix_secs)
}

fn colon_hex(bytes: &[u8]) -> String {
    let pairs: Vec<String> = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    pairs.join(":")
}

/// Converts a time in a certificate. A time before the Unix epoch becomes the epoch.
fn timestamp(time: ASN1Time) -> Timestamp {
    let seconds = u64::try_from(time.timestamp()).unwrap_or(0);
    Timestamp(seconds.saturating_mul(MILLIS_PER_SECOND))
}

#[cfg(test)]
mod tests;
