//! The cryptography behind TLS (that of ring, and the additions in `ecdsa` and `hybrid`), and its
//! clock.

use std::sync::{Arc, LazyLock};

use rustls::SignatureScheme;
use rustls::crypto::ring::kx_group::{SECP256R1, SECP384R1, X25519};
use rustls::crypto::ring::sign::any_supported_type;
use rustls::crypto::{CryptoProvider, KeyProvider, WebPkiSupportedAlgorithms};
use rustls::pki_types::{PrivateKeyDer, SignatureVerificationAlgorithm, UnixTime};
use rustls::sign::SigningKey;
use rustls::time_provider::TimeProvider;
use webpki::ring::{ECDSA_P256_SHA256, ECDSA_P256_SHA384, ECDSA_P384_SHA256, ECDSA_P384_SHA384};

use herald_runtime::clock;

use super::ecdsa::{
    P256_SHA512, P384_SHA512, P521_SHA256, P521_SHA384, P521_SHA512, P521Group, P521Key,
};
use super::hybrid::HybridGroup;

/// Gives rustls the agent's wall clock, by which it checks the dates of certificates.
#[derive(Debug)]
pub(super) struct WallClock;

impl TimeProvider for WallClock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(clock::since_epoch()))
    }
}

/// The private keys that [`load_key`] accepts.
pub const SUPPORTED_KEYS: &str =
    "RSA with 2048, 3072 or 4096 bits, ECDSA with P-256, P-384 or P-521, or Ed25519";

type Algorithm = &'static dyn SignatureVerificationAlgorithm;
/// A signature scheme of the handshake, and the algorithms that it stands for. TLS 1.2 allows all
/// of these algorithms, and TLS 1.3 only the first.
type Scheme = (SignatureScheme, &'static [Algorithm]);

/// These replace ring's schemes for ECDSA. The slowest comes last, so that peers prefer the others.
const ECDSA_SCHEMES: [Scheme; 3] = [
    (SignatureScheme::ECDSA_NISTP384_SHA384, &[ECDSA_P384_SHA384, ECDSA_P256_SHA384, P521_SHA384]),
    (SignatureScheme::ECDSA_NISTP256_SHA256, &[ECDSA_P256_SHA256, ECDSA_P384_SHA256, P521_SHA256]),
    (SignatureScheme::ECDSA_NISTP521_SHA512, &[P521_SHA512, P384_SHA512, P256_SHA512]),
];

static ALGORITHMS: LazyLock<Vec<Algorithm>> = LazyLock::new(|| {
    let from_ring = ring_provider().signature_verification_algorithms.all;
    let added = [P256_SHA512, P384_SHA512, P521_SHA256, P521_SHA384, P521_SHA512];
    [from_ring, &added].concat()
});

static SCHEMES: LazyLock<Vec<Scheme>> = LazyLock::new(|| {
    let from_ring = ring_provider().signature_verification_algorithms.mapping;
    let is_ecdsa = |scheme| ECDSA_SCHEMES.iter().any(|(ecdsa, _)| *ecdsa == scheme);
    let others = from_ring.iter().filter(|(scheme, _)| !is_ecdsa(*scheme));
    ECDSA_SCHEMES.iter().chain(others).copied().collect()
});

/// Returns the cipher suites, key exchanges and signature algorithms of all TLS connections.
pub fn crypto_provider() -> Arc<CryptoProvider> {
    let mut provider = ring_provider();
    // A client computes a key share for each of the first two, so both must be fast.
    provider.kx_groups = vec![&HybridGroup, X25519, SECP384R1, SECP256R1, &P521Group];
    provider.signature_verification_algorithms = signature_algorithms();
    provider.key_provider = &KeyLoader;
    Arc::new(provider)
}

/// Prepares a private key for signing. Returns `None` unless it is one of [`SUPPORTED_KEYS`].
pub fn load_key(der: &PrivateKeyDer<'_>) -> Option<Arc<dyn SigningKey>> {
    if let Ok(key) = any_supported_type(der) {
        return Some(key);
    }
    Some(Arc::new(P521Key::parse(der)?))
}

/// Returns the algorithms with which certificates and handshakes may be signed.
pub(super) fn signature_algorithms() -> WebPkiSupportedAlgorithms {
    WebPkiSupportedAlgorithms { all: ALGORITHMS.as_slice(), mapping: SCHEMES.as_slice() }
}

#[expect(
    deprecated,
    reason = "`hybrid` adds the key exchange that ring lacks; aws-lc-rs is a large build in C"
)]
fn ring_provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

#[derive(Debug)]
struct KeyLoader;

impl KeyProvider for KeyLoader {
    fn load_private_key(
        &self,
        der: PrivateKeyDer<'static>,
    ) -> Result<Arc<dyn SigningKey>, rustls::Error> {
        let unsupported = || rustls::Error::General(format!("the key is not {SUPPORTED_KEYS}"));
        load_key(&der).ok_or_else(unsupported)
    }
}
