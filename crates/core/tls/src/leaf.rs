//! The certificate that a peer presents as its own, and the checks that need no CA.
//!
//! webpki refuses two kinds of certificates that Go, and thus Consul, accepts: those of X.509
//! version 1, and those with `CA:TRUE`, which `openssl req -x509` creates. webpki has no option to
//! accept either. It is therefore given a *copy* of the certificate, in which only the offending
//! field is changed. All other checks of webpki apply to the copy as usual.
//!
//! **Invariant**: the issuer's signature is verified over the original, never over the copy.

use std::net::IpAddr;
use std::time::Duration;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::pki_types::{
    AlgorithmIdentifier, CertificateDer, InvalidSignature, ServerName,
    SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer, UnixTime,
};
use rustls::{DigitallySignedStruct, Error, PeerMisbehaved};
use webpki::{EndEntityCert, RawPublicKeyEntity};
use x509_parser::asn1_rs::{FromDer as _, Sequence, ToDer as _};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::nom::Offset as _;
use x509_parser::oid_registry::OID_X509_EXT_BASIC_CONSTRAINTS;
use x509_parser::public_key::PublicKey;
use x509_parser::time::ASN1Time;
use x509_parser::x509::X509Version;

use super::provider::signature_algorithms;
use super::rejection::Rejection;

/// ring verifies no signature of a shorter RSA key.
const MIN_RSA_BYTES: usize = 2_048 / 8;

/// A peer's own certificate, prepared for webpki.
pub(super) struct Leaf<'a> {
    original: X509Certificate<'a>,
    /// The signed part (`tbsCertificate`) of `copy`.
    copied_content: Vec<u8>,
    copy: CertificateDer<'static>,
}

impl<'a> Leaf<'a> {
    pub(super) fn new(der: &'a [u8]) -> Result<Self, Rejection> {
        let original = parse(der)?;
        let copied_content = copy_content(&original).ok_or(Rejection::Malformed)?;

        // A certificate is a sequence of its signed part, the algorithm and the signature (RFC 5280
        // §4.1). The copy has the original's last two fields.
        let fields = sequence_content(der).ok_or(Rejection::Malformed)?;
        let signed_bytes = original.tbs_certificate.as_ref().len();
        let algorithm_and_signature = fields.get(signed_bytes..).ok_or(Rejection::Malformed)?;
        let copy =
            sequence(&copied_content, algorithm_and_signature).ok_or(Rejection::Malformed)?;
        Ok(Self { original, copied_content, copy: copy.into() })
    }

    /// Returns the copy. Its signature verifies only with [`Leaf::signature_algorithms`].
    pub(super) fn end_entity(&self) -> Result<EndEntityCert<'_>, Rejection> {
        Ok(EndEntityCert::try_from(&self.copy)?)
    }

    /// Returns all supported algorithms, for the verification of this certificate's chain.
    pub(super) fn signature_algorithms(&self) -> Vec<OverOriginal<'_>> {
        let algorithms = signature_algorithms().all.iter();
        let over_original = algorithms.map(|&inner| OverOriginal {
            inner,
            original: self.original.tbs_certificate.as_ref(),
            copy: &self.copied_content,
        });
        over_original.collect()
    }

    pub(super) fn not_after(&self) -> UnixTime {
        unix_time(self.original.validity().not_after)
    }
}

/// A signature algorithm that substitutes `original` for `copy`. webpki asks it to verify the
/// issuer's signature over the copy, but the issuer has signed the original. Any other message,
/// such as an intermediate certificate, is verified as it is.
#[derive(Debug)]
pub(super) struct OverOriginal<'a> {
    inner: &'static dyn SignatureVerificationAlgorithm,
    original: &'a [u8],
    copy: &'a [u8],
}

impl SignatureVerificationAlgorithm for OverOriginal<'_> {
    fn verify_signature(
        &self,
        public_key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let signed = if message == self.copy { self.original } else { message };
        self.inner.verify_signature(public_key, signed, signature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.inner.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.inner.signature_alg_id()
    }
}

pub(super) fn parse(der: &[u8]) -> Result<X509Certificate<'_>, Rejection> {
    let (_, certificate) =
        x509_parser::parse_x509_certificate(der).map_err(|_| Rejection::Malformed)?;
    Ok(certificate)
}

/// Converts a time in a certificate. One before 1970 becomes the epoch.
pub(super) fn unix_time(time: ASN1Time) -> UnixTime {
    let seconds = time.timestamp().try_into().unwrap_or(0);
    UnixTime::since_unix_epoch(Duration::from_secs(seconds))
}

/// Checks that `certificate` has the name `name`. Does not check who signed it.
pub(super) fn verify_name(certificate: &[u8], name: &ServerName<'_>) -> Result<(), Rejection> {
    let leaf = Leaf::new(certificate)?;
    match leaf.end_entity()?.verify_is_valid_for_subject_name(name) {
        Ok(()) => return Ok(()),
        Err(webpki::Error::CertNotValidForName(_)) => {}
        Err(error) => return Err(error.into()),
    }

    // The name does not match, so report the names that the certificate has.
    let expected = name.to_str().into_owned();
    let Ok(Some(names)) = leaf.original.subject_alternative_name() else {
        return Err(Rejection::NoNames(expected));
    };
    let presented = names.value.general_names.iter().filter_map(host_name);
    Err(Rejection::Name { expected, presented: presented.collect() })
}

/// Returns `name` as text, if it is a host name or an IP address.
fn host_name(name: &GeneralName<'_>) -> Option<String> {
    match *name {
        GeneralName::DNSName(name) => Some(name.to_owned()),
        GeneralName::IPAddress(bytes) => {
            let address = match <[u8; 4]>::try_from(bytes) {
                Ok(v4) => IpAddr::from(v4),
                Err(_) => IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?),
            };
            Some(address.to_string())
        }
        _ => None,
    }
}

/// Verifies the signature of a TLS 1.2 handshake. This reads only the key of `certificate`, so that
/// nothing else in it matters to a client that accepts any certificate.
pub(super) fn verify_tls12_signature(
    message: &[u8],
    certificate: &[u8],
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let key = handshake_key(certificate)?;
    let mut schemes = signature_algorithms().mapping.iter();
    let Some((_, algorithms)) = schemes.find(|(scheme, _)| *scheme == signed.scheme) else {
        return Err(PeerMisbehaved::SignedHandshakeWithUnadvertisedSigScheme.into());
    };
    if !is_signed_by(&key, algorithms, message, signed.signature()) {
        return Err(Rejection::HandshakeSignature.into());
    }
    Ok(HandshakeSignatureValid::assertion())
}

/// Like [`verify_tls12_signature`], for TLS 1.3.
pub(super) fn verify_tls13_signature(
    message: &[u8],
    certificate: &[u8],
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let key = handshake_key(certificate)?;
    let algorithms = signature_algorithms();
    rustls::crypto::verify_tls13_signature_with_raw_key(message, &key, signed, &algorithms)
}

/// Returns whether `key` has signed `message` with one of `algorithms`.
pub(super) fn is_signed_by(
    key: &SubjectPublicKeyInfoDer<'_>,
    algorithms: &[&dyn SignatureVerificationAlgorithm],
    message: &[u8],
    signature: &[u8],
) -> bool {
    let Ok(key) = RawPublicKeyEntity::try_from(key) else {
        return false;
    };
    algorithms.iter().any(|algorithm| key.verify_signature(*algorithm, message, signature).is_ok())
}

/// Returns the public key of `certificate`, unless it is too weak to verify a handshake.
fn handshake_key(certificate: &[u8]) -> Result<SubjectPublicKeyInfoDer<'_>, Rejection> {
    let key = parse(certificate)?.tbs_certificate.subject_pki;
    // Check the size here, because ring would report a short key as a wrong signature.
    if matches!(key.parsed(), Ok(PublicKey::RSA(rsa)) if rsa.modulus.len() < MIN_RSA_BYTES) {
        return Err(Rejection::WeakKey);
    }
    Ok(key.raw.into())
}

/// Returns the signed part of `certificate`, with version 3 in place of 1, or with `CA:FALSE` in
/// place of `CA:TRUE`.
fn copy_content(certificate: &X509Certificate<'_>) -> Option<Vec<u8>> {
    // The DER encodings of the version field (RFC 5280 §4.1) and of the boolean true.
    const VERSION_3: &[u8] = b"\xa0\x03\x02\x01\x02";
    const TRUE: &[u8] = b"\x01\x01\xff";
    // The tag and the length of a short sequence.
    const HEADER_BYTES: usize = 2;

    let content: &[u8] = certificate.tbs_certificate.as_ref();
    if certificate.version() == X509Version::V1 {
        // Version 1 is the default, so the certificate has no version field. Insert one at the
        // start.
        return sequence(VERSION_3, &sequence_content(content)?);
    }

    let mut copy = content.to_vec();
    let constraints = certificate.get_extension_unique(&OID_X509_EXT_BASIC_CONSTRAINTS);
    // The extension is a short sequence, which begins with the flag `CA` (RFC 5280 §4.2.1.9).
    if let Some(constraints) = constraints.ok()?
        && let Some(flag) = constraints.value.get(HEADER_BYTES..HEADER_BYTES + TRUE.len())
        && flag == TRUE
    {
        // The last byte of a boolean is its value, and 0 is false.
        let value_offset = content.offset(flag) + TRUE.len() - 1;
        *copy.get_mut(value_offset)? = 0;
    }
    Some(copy)
}

/// Returns the content of a DER sequence, without its tag and length.
fn sequence_content(der: &[u8]) -> Option<Vec<u8>> {
    let (_, sequence) = Sequence::from_der(der).ok()?;
    Some(sequence.into_content().into_owned())
}

/// Encodes a DER sequence whose content is `first` followed by `rest`.
fn sequence(first: &[u8], rest: &[u8]) -> Option<Vec<u8>> {
    Sequence::new([first, rest].concat().into()).to_der_vec().ok()
}
