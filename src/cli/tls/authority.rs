//! A certificate authority read from files.

use anyhow::{Context as _, Result, ensure};
use data_encoding::BASE64;
use rcgen::{
    Certificate, CertificateParams, Issuer, KeyPair, PublicKeyData, SignatureAlgorithm,
    SubjectPublicKeyInfo,
};
use rustls::SignatureScheme;
use rustls::crypto::ring::sign::any_supported_type;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::Signer;

use herald_base::clock;

/// For each type of key, the signature scheme that rcgen names in the certificates that it signs.
const SCHEMES: [SignatureScheme; 4] = [
    SignatureScheme::ECDSA_NISTP256_SHA256,
    SignatureScheme::ECDSA_NISTP384_SHA384,
    SignatureScheme::ED25519,
    SignatureScheme::RSA_PKCS1_SHA256,
];

/// A CA that can sign certificates.
pub(super) struct Authority {
    issuer: Issuer<'static, CaKey>,
    expiry: i64,
}

/// A CA's private key. rustls does the signing, because rcgen reads only PKCS #8, and Consul writes
/// its keys in the SEC 1 format.
struct CaKey {
    signer: Box<dyn Signer>,
    public: SubjectPublicKeyInfo,
}

impl Authority {
    /// Reads the first certificate of one PEM file, and its key from another.
    ///
    /// # Errors
    /// A file cannot be read, the key belongs to another certificate, or the certificate has expired
    /// or is not that of a CA.
    pub(super) fn read(certificate_file: &str, key_file: &str) -> Result<Self> {
        let der: CertificateDer<'_> = read_pem("certificate", certificate_file)?;
        let (_, certificate) = x509_parser::parse_x509_certificate(&der)
            .with_context(|| format!("Invalid certificate in {certificate_file}"))?;
        ensure!(
            certificate.is_ca(),
            "{certificate_file} is not the certificate of a CA"
        );
        let expiry = certificate.validity().not_after.timestamp();
        let now = clock::since_epoch().as_secs().cast_signed();
        ensure!(now < expiry, "The CA in {certificate_file} has expired");

        let key = any_supported_type(&read_pem::<PrivateKeyDer<'_>>("key", key_file)?).ok();
        let (signer, public) = key
            .as_ref()
            .and_then(|key| key.choose_scheme(&SCHEMES).zip(key.public_key()))
            .with_context(|| {
                format!("The key in {key_file} is not RSA, P-256, P-384 or Ed25519")
            })?;
        ensure!(
            *public == *certificate.public_key().raw,
            "The key in {key_file} does not belong to the certificate in {certificate_file}"
        );
        let public = SubjectPublicKeyInfo::from_der(&public)?;
        let issuer = Issuer::from_ca_cert_der(&der, CaKey { signer, public })?;
        Ok(Self { issuer, expiry })
    }

    /// Returns when the CA expires, in seconds since the Unix epoch.
    pub(super) fn expiry(&self) -> i64 {
        self.expiry
    }

    /// Creates a certificate for `key`.
    pub(super) fn sign(&self, params: &CertificateParams, key: &KeyPair) -> Result<Certificate> {
        Ok(params.signed_by(key, &self.issuer)?)
    }
}

impl PublicKeyData for CaKey {
    fn der_bytes(&self) -> &[u8] {
        self.public.der_bytes()
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        self.public.algorithm()
    }
}

impl rcgen::SigningKey for CaKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        let signature = self.signer.sign(message);
        signature.map_err(|_| rcgen::Error::RemoteKeyError)
    }
}

/// Encodes a P-256 key as an `EC PRIVATE KEY` (RFC 5915). Consul 1.8 cannot sign with a CA key in
/// PKCS #8, which is the only format that rcgen writes.
pub(super) fn sec1_pem(key: &KeyPair) -> Result<String> {
    // In DER: version 1 and the header of the 32-byte private key; the curve; the header of the
    // public key.
    const VERSION: &[u8] = b"\x02\x01\x01\x04\x20";
    const CURVE: &[u8] = b"\xa0\x0a\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07";
    const PUBLIC: &[u8] = b"\xa1\x44\x03\x42\x00";
    // PKCS #8 wraps the same structure, but leaves out the curve.
    let mut windows = key.serialized_der().windows(VERSION.len() + 32);
    let private = windows.find(|it| it.starts_with(VERSION));
    let private = private.context("The key is not on the curve P-256")?;
    let der = [b"\x30\x77", private, CURVE, PUBLIC, key.public_key_raw()].concat();
    let lines: Vec<_> = der.chunks(48).map(|it| BASE64.encode(it) + "\n").collect();
    let (label, lines) = ("EC PRIVATE KEY", lines.concat());
    Ok(format!(
        "-----BEGIN {label}-----\n{lines}-----END {label}-----\n"
    ))
}

/// Reads the first item of type `T` from a PEM file. `kind` names that type in errors.
fn read_pem<T: PemObject>(kind: &str, path: &str) -> Result<T> {
    let content = std::fs::read(path).with_context(|| {
        format!("Cannot read the CA's {kind} {path} (`herald tls ca create` creates a CA)")
    })?;
    // The parser's error is left out, because it can quote a line of the key.
    let item = T::from_pem_slice(&content).ok();
    item.with_context(|| format!("{path} contains no {kind} in PEM format"))
}
