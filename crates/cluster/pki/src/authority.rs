//! Signs certificates with a key from a file, and encodes keys and certificates as PEM.

use std::path::Path;
use std::time::{Duration, SystemTime};

use data_encoding::BASE64;
use rcgen::{
    BasicConstraints, Certificate, CertificateParams, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, PublicKeyData, SanType,
    SignatureAlgorithm,
};
use rustls::SignatureScheme;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{Signer, SigningKey};

use herald_runtime::clock;
use herald_tls::{SUPPORTED_KEYS, load_key};

use crate::error::{PkiError, read_text};

/// A new certificate is valid from this long ago, so that a machine whose clock is behind accepts
/// it.
const CLOCK_SKEW: Duration = Duration::from_secs(300);
/// The size of a private key on the curve P-256, in bytes.
const P256_PRIVATE_KEY_BYTES: usize = 32;
/// The bytes in one line of PEM, which has 64 characters of base64.
const PEM_LINE_BYTES: usize = 48;

/// For each type of key, a signature scheme and rcgen's name for it. rcgen has no name for P-521.
/// But in a certificate, the name of an ECDSA algorithm identifies only the hash function, not the
/// curve. So a P-521 key signs with the entry for P-384.
static SCHEMES: [(SignatureScheme, &SignatureAlgorithm); 4] = [
    (SignatureScheme::ECDSA_NISTP256_SHA256, &rcgen::PKCS_ECDSA_P256_SHA256),
    (SignatureScheme::ECDSA_NISTP384_SHA384, &rcgen::PKCS_ECDSA_P384_SHA384),
    (SignatureScheme::ED25519, &rcgen::PKCS_ED25519),
    (SignatureScheme::RSA_PKCS1_SHA256, &rcgen::PKCS_RSA_SHA256),
];

/// A certificate and its key, which sign other certificates.
pub struct Authority {
    issuer: Issuer<'static, CaKey>,
    /// When the certificate expires, in seconds since the Unix epoch.
    expiry: i64,
}

/// A CA's private key. rustls does the signing, because rcgen reads only PKCS #8, and Consul writes
/// its keys in the SEC 1 format.
struct CaKey {
    signer: Box<dyn Signer>,
    algorithm: &'static SignatureAlgorithm,
    public_key: Vec<u8>,
}

impl Authority {
    /// Reads the first certificate of one PEM file, and its key from another.
    ///
    /// # Errors
    /// A file cannot be read, the key belongs to another certificate, or the certificate has
    /// expired or is not that of a CA.
    pub fn read(certificate_file: &Path, key_file: &Path) -> Result<Self, PkiError> {
        let invalid = |reason| PkiError::content(certificate_file, reason);
        let der: CertificateDer<'_> = read_pem("certificate", certificate_file)?;
        let (_, certificate) = x509_parser::parse_x509_certificate(&der)
            .map_err(|_| invalid("contains an invalid certificate"))?;
        if !certificate.is_ca() {
            return Err(invalid("is not the certificate of a CA"));
        }
        let expiry = certificate.validity().not_after.timestamp();
        if expiry <= clock::since_epoch().as_secs().cast_signed() {
            return Err(invalid("has expired"));
        }

        let key_der: PrivateKeyDer<'_> = read_pem("key", key_file)?;
        let key = load_key(&key_der)
            .ok_or_else(|| PkiError::content(key_file, format!("is not {SUPPORTED_KEYS}")))?;
        if key.public_key().as_deref() != Some(certificate.public_key().raw) {
            let certificate_file = certificate_file.display();
            let reason = format!("does not belong to the certificate in {certificate_file}");
            return Err(PkiError::content(key_file, reason));
        }
        Self::new(&der, &*key)
    }

    /// Creates an authority from the certificate `der` and its key. Unlike [`Authority::read`],
    /// this does not require the certificate of a CA.
    pub(crate) fn new(der: &CertificateDer<'_>, key: &dyn SigningKey) -> Result<Self, PkiError> {
        let (_, certificate) = x509_parser::parse_x509_certificate(der)
            .map_err(|_| rcgen::Error::CouldNotParseCertificate)?;
        let public_key = &certificate.public_key().subject_public_key.data;
        let ca_key =
            CaKey::new(key, public_key).ok_or(rcgen::Error::UnsupportedSignatureAlgorithm)?;
        Ok(Self {
            issuer: Issuer::from_ca_cert_der(der, ca_key)?,
            expiry: certificate.validity().not_after.timestamp(),
        })
    }

    /// Returns when the authority's own certificate expires, in seconds since the Unix epoch.
    pub fn expiry(&self) -> i64 {
        self.expiry
    }

    /// Creates a certificate for `key`.
    ///
    /// # Errors
    /// [`PkiError::Create`].
    pub fn sign(
        &self,
        params: &CertificateParams,
        key: &impl PublicKeyData,
    ) -> Result<Certificate, PkiError> {
        Ok(params.signed_by(key, &self.issuer)?)
    }
}

impl CaKey {
    /// Creates a key that signs with the first of [`SCHEMES`] that `key` supports. Returns `None`
    /// if it supports none.
    fn new(key: &dyn SigningKey, public_key: &[u8]) -> Option<Self> {
        for &(scheme, algorithm) in &SCHEMES {
            if let Some(signer) = key.choose_scheme(&[scheme]) {
                return Some(Self { signer, algorithm, public_key: public_key.to_vec() });
            }
        }
        None
    }
}

impl PublicKeyData for CaKey {
    fn der_bytes(&self) -> &[u8] {
        &self.public_key
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        self.algorithm
    }
}

impl rcgen::SigningKey for CaKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        self.signer.sign(message).map_err(|_| rcgen::Error::RemoteKeyError)
    }
}

/// Returns the content that all certificates share. Without a `lifetime`, the certificate has
/// rcgen's default validity, from 1975 to 4096, so that no clock can invalidate it.
pub fn common_params(common_name: &str, lifetime: Option<Duration>) -> CertificateParams {
    let mut params = CertificateParams::default();
    if let Some(lifetime) = lifetime {
        let now = SystemTime::UNIX_EPOCH + clock::since_epoch();
        params.not_before = (now - CLOCK_SKEW).into();
        params.not_after = (now + lifetime).into();
    }
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.is_ca = IsCa::ExplicitNoCa;
    params
}

/// Returns the content of a CA's certificate. Without a `common_name`, the CA gets a name with a
/// random number.
pub fn ca_params(common_name: Option<String>, lifetime: Option<Duration>) -> CertificateParams {
    // Clients find a CA by its name, so two CAs that are both trusted during a rotation need
    // different names.
    let name = common_name.unwrap_or_else(|| format!("herald agent CA {}", rand::random::<u64>()));
    let mut params = common_params(&name, lifetime);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages.extend([KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign]);
    params
}

/// Returns the content of an agent's certificate for RPC. Peers verify only `role_name`, such as
/// `client.dc1.consul`.
pub(crate) fn agent_params(
    node: &str,
    role_name: &str,
    lifetime: Option<Duration>,
) -> Result<CertificateParams, PkiError> {
    // The prefix keeps a node name from passing as a host name with peers that still read host
    // names from the common name.
    let mut params = common_params(&format!("node {node}"), lifetime);
    let name = role_name.trim_end_matches('.').try_into()?;
    params.subject_alt_names = vec![SanType::DnsName(name)];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}

/// Encodes a P-256 key as an `EC PRIVATE KEY` (RFC 5915). Consul 1.8 cannot sign with a CA key in
/// PKCS #8, which is the only format that rcgen writes.
///
/// # Errors
/// The key is of another type.
pub fn key_pem(key: &KeyPair) -> Result<String, PkiError> {
    // The fixed parts of the structure, in DER. First, a sequence of 119 bytes.
    const SEQUENCE_HEADER: &[u8] = b"\x30\x77";
    // The integer 1, then the header of a string of 32 bytes.
    const VERSION_AND_PRIVATE_KEY_HEADER: &[u8] = b"\x02\x01\x01\x04\x20";
    // Field 0: the object identifier of P-256, 1.2.840.10045.3.1.7.
    const CURVE: &[u8] = b"\xa0\x0a\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07";
    // Field 1: the header of a bit string of 65 bytes, with no unused bits.
    const PUBLIC_KEY_HEADER: &[u8] = b"\xa1\x44\x03\x42\x00";

    // PKCS #8 wraps the same structure, but leaves out the curve. So the version and the private
    // key can be copied from rcgen's PKCS #8 encoding.
    let version_and_private_key = key
        .serialized_der()
        .windows(VERSION_AND_PRIVATE_KEY_HEADER.len() + P256_PRIVATE_KEY_BYTES)
        .find(|window| window.starts_with(VERSION_AND_PRIVATE_KEY_HEADER))
        .ok_or(rcgen::Error::UnsupportedSignatureAlgorithm)?;

    let public_key = key.public_key_raw();
    let der =
        [SEQUENCE_HEADER, version_and_private_key, CURVE, PUBLIC_KEY_HEADER, public_key].concat();
    Ok(pem("EC PRIVATE KEY", &der))
}

/// Returns the time from the start of a certificate's validity to its end, or `None` if the
/// certificate is invalid.
pub fn lifetime(certificate: &CertificateDer<'_>) -> Option<Duration> {
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
    let validity = parsed.validity();
    let seconds = validity.not_after.timestamp() - validity.not_before.timestamp();
    Some(Duration::from_secs(seconds.try_into().ok()?))
}

/// Encodes a certificate as PEM.
pub fn certificate_pem(certificate: &CertificateDer<'_>) -> String {
    pem("CERTIFICATE", certificate)
}

fn pem(label: &str, der: &[u8]) -> String {
    let lines: Vec<_> = der.chunks(PEM_LINE_BYTES).map(|chunk| BASE64.encode(chunk)).collect();
    let body = lines.join("\n");
    format!("-----BEGIN {label}-----\n{body}\n-----END {label}-----\n")
}

/// Reads the first item of type `T` from a PEM file. `kind` names that type in errors.
pub(crate) fn read_pem<T: PemObject>(kind: &str, path: &Path) -> Result<T, PkiError> {
    // The parser's error is left out, because it can quote a line of the key.
    T::from_pem_slice(read_text(path)?.as_bytes())
        .map_err(|_| PkiError::content(path, format!("contains no {kind} in PEM format")))
}

/// Generates a key on the curve P-256, which Consul uses too. rcgen's default differs between its
/// releases.
///
/// # Errors
/// The system has no source of randomness.
pub fn generate_key() -> Result<rcgen::KeyPair, rcgen::Error> {
    rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}

#[cfg(test)]
mod tests {
    use x509_parser::extensions::GeneralName;

    use super::*;
    use crate::fixtures::{Agent, assert_error, assert_signed_by, certificates, parse};

    fn read_pair(certificate: &str, key: &str) -> Result<Authority, PkiError> {
        let agent = Agent::empty();
        Authority::read(&agent.write("ca.pem", certificate), &agent.write("key.pem", key))
    }

    #[test]
    fn authority_signs_with_each_type_of_key() {
        for algorithm in
            [&rcgen::PKCS_ECDSA_P256_SHA256, &rcgen::PKCS_ECDSA_P384_SHA384, &rcgen::PKCS_ED25519]
        {
            let key = KeyPair::generate_for(algorithm).unwrap();
            let params = ca_params(None, None);
            let ca = params.self_signed(&key).unwrap();
            let authority = read_pair(&ca.pem(), &key.serialize_pem()).unwrap();
            assert_eq!(authority.expiry(), params.not_after.unix_timestamp());
            assert_eq!(authority.issuer.key().der_bytes(), key.public_key_raw());

            let issued = authority.sign(&common_params("a", None), &generate_key().unwrap());
            assert_signed_by(issued.unwrap().der(), ca.der());
        }
    }

    #[test]
    fn authority_must_be_a_current_ca_with_its_own_key() {
        let key = generate_key().unwrap();
        let own_key = key_pem(&key).unwrap();
        let other_key = key_pem(&generate_key().unwrap()).unwrap();
        let signed = |params: CertificateParams| params.self_signed(&key).unwrap().pem();
        let ca = signed(ca_params(None, None));

        for (certificate, private_key, expected) in [
            (String::new(), &own_key, "ca.pem contains no certificate in PEM format"),
            (pem("CERTIFICATE", b"x"), &own_key, "ca.pem contains an invalid certificate"),
            (signed(common_params("a", None)), &own_key, "ca.pem is not the certificate of a CA"),
            (signed(ca_params(None, Some(Duration::ZERO))), &own_key, "ca.pem has expired"),
            (ca.clone(), &ca, "key.pem contains no key in PEM format"),
            (ca.clone(), &pem("PRIVATE KEY", b"x"), "key.pem is not "),
            (ca.clone(), &other_key, "key.pem does not belong to the certificate"),
        ] {
            assert_error(read_pair(&certificate, private_key), expected);
        }
    }

    #[test]
    fn certificate_is_valid_from_five_minutes_ago_for_its_lifetime() {
        let before = clock::since_epoch().as_secs().cast_signed();
        let params = common_params("a", Some(Duration::from_secs(1_000)));
        let after = clock::since_epoch().as_secs().cast_signed();

        let now = before..=after;
        assert!(now.contains(&(params.not_before.unix_timestamp() + 300)));
        assert!(now.contains(&(params.not_after.unix_timestamp() - 1_000)));
    }

    #[test]
    fn certificate_without_a_lifetime_suits_any_clock() {
        let params = common_params("a", None);
        assert_eq!([params.not_before.year(), params.not_after.year()], [1975, 4096]);
    }

    #[test]
    fn ca_has_a_unique_name_unless_one_is_given() {
        let name =
            |given: Option<&str>| ca_params(given.map(str::to_owned), None).distinguished_name;
        assert_ne!(name(None), name(None));
        assert_eq!(name(Some("a")), common_params("a", None).distinguished_name);
    }

    #[test]
    fn agent_certificate_has_the_name_of_its_role_and_serves_only_clients() {
        let params = agent_params("n1", "client.dc1.consul.", None).unwrap();
        let signed = params.self_signed(&generate_key().unwrap()).unwrap();
        let certificate = parse(signed.der());
        assert_eq!(certificate.subject().to_string(), "CN=node n1");
        let names = certificate.subject_alternative_name().unwrap().unwrap();
        assert_eq!(names.value.general_names, [GeneralName::DNSName("client.dc1.consul")]);
        assert_eq!(params.extended_key_usages, [ExtendedKeyUsagePurpose::ClientAuth]);
        assert!(!certificate.is_ca());
    }

    #[test]
    fn only_a_p256_key_is_written_as_an_ec_private_key() {
        let text = key_pem(&generate_key().unwrap()).unwrap();
        let der = PrivateKeyDer::from_pem_slice(text.as_bytes()).unwrap();
        assert!(matches!(der, PrivateKeyDer::Sec1(_)));
        assert!(load_key(&der).is_some());

        let larger = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384).unwrap();
        assert!(key_pem(&larger).is_err());
    }

    #[test]
    fn pem_has_lines_of_64_characters() {
        // One byte more than fits in a line. That byte takes four characters of base64.
        let der = CertificateDer::from(vec![7; 49]);
        let text = certificate_pem(&der);

        // The first and the last line are the BEGIN and END markers.
        let line_lengths: Vec<_> = text.lines().map(str::len).collect();
        assert_eq!(line_lengths, [27, 64, 4, 25]);
        assert_eq!(certificates(&text), [der]);
    }
}
