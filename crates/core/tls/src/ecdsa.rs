//! Algorithms that deployed certificates use but ring lacks: the curve P-521, and ECDSA with
//! SHA-512. The arithmetic comes from the crates `p256`, `p384` and `p521`.

use p521::ecdh::EphemeralSecret;
use p521::ecdsa::signature::hazmat::{PrehashSigner as _, PrehashVerifier as _};
use p521::elliptic_curve::Generate as _;
use p521::elliptic_curve::sec1::ToSec1Point as _;
use ring::digest::{self, digest};
use rustls::crypto::{ActiveKeyExchange, SharedSecret, SupportedKxGroup};
use rustls::pki_types::{
    AlgorithmIdentifier, InvalidSignature, PrivateKeyDer, SignatureVerificationAlgorithm,
    SubjectPublicKeyInfoDer, alg_id,
};
use rustls::sign::{Signer, SigningKey, public_key_to_spki};
use rustls::{Error, NamedGroup, PeerMisbehaved, SignatureAlgorithm, SignatureScheme};

/// TLS sends the points of a curve uncompressed (RFC 8422 §5.1.2).
const COMPRESS_POINTS: bool = false;

pub(super) const P256_SHA512: &dyn SignatureVerificationAlgorithm =
    &Ecdsa { curve: Curve::P256, hash: Hash::Sha512 };
pub(super) const P384_SHA512: &dyn SignatureVerificationAlgorithm =
    &Ecdsa { curve: Curve::P384, hash: Hash::Sha512 };
pub(super) const P521_SHA256: &dyn SignatureVerificationAlgorithm =
    &Ecdsa { curve: Curve::P521, hash: Hash::Sha256 };
pub(super) const P521_SHA384: &dyn SignatureVerificationAlgorithm =
    &Ecdsa { curve: Curve::P521, hash: Hash::Sha384 };
pub(super) const P521_SHA512: &dyn SignatureVerificationAlgorithm =
    &Ecdsa { curve: Curve::P521, hash: Hash::Sha512 };

#[derive(Clone, Copy, Debug)]
enum Curve {
    P256,
    P384,
    P521,
}

#[derive(Clone, Copy, Debug)]
enum Hash {
    Sha256,
    Sha384,
    Sha512,
}

impl Hash {
    fn of(self, message: &[u8]) -> digest::Digest {
        match self {
            Self::Sha256 => digest(&digest::SHA256, message),
            Self::Sha384 => digest(&digest::SHA384, message),
            Self::Sha512 => digest(&digest::SHA512, message),
        }
    }
}

/// Verifies the signatures of one curve and hash function.
#[derive(Debug)]
struct Ecdsa {
    curve: Curve,
    hash: Hash,
}

impl Curve {
    /// Verifies that the signature `der` over `hash` was made with `key`, a SEC 1 point on this
    /// curve.
    fn verify(self, key: &[u8], hash: &[u8], der: &[u8]) -> Result<(), p521::ecdsa::Error> {
        match self {
            Self::P256 => p256::ecdsa::VerifyingKey::from_sec1_bytes(key)?
                .verify_prehash(hash, &p256::ecdsa::Signature::from_der(der)?),
            Self::P384 => p384::ecdsa::VerifyingKey::from_sec1_bytes(key)?
                .verify_prehash(hash, &p384::ecdsa::Signature::from_der(der)?),
            Self::P521 => p521::ecdsa::VerifyingKey::from_sec1_bytes(key)?
                .verify_prehash(hash, &p521::ecdsa::Signature::from_der(der)?),
        }
    }
}

impl SignatureVerificationAlgorithm for Ecdsa {
    fn verify_signature(
        &self,
        public_key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let hash = self.hash.of(message);
        let verified = self.curve.verify(public_key, hash.as_ref(), signature);
        verified.map_err(|_| InvalidSignature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        match self.curve {
            Curve::P256 => alg_id::ECDSA_P256,
            Curve::P384 => alg_id::ECDSA_P384,
            Curve::P521 => alg_id::ECDSA_P521,
        }
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        match self.hash {
            Hash::Sha256 => alg_id::ECDSA_SHA256,
            Hash::Sha384 => alg_id::ECDSA_SHA384,
            Hash::Sha512 => alg_id::ECDSA_SHA512,
        }
    }
}

/// A private key on the curve P-521.
#[derive(derive_more::Debug)]
pub(super) struct P521Key(#[debug(skip)] p521::ecdsa::SigningKey);

impl P521Key {
    /// Returns `None` unless `der` is such a key, in the format PKCS #8 or SEC 1.
    pub(super) fn parse(der: &PrivateKeyDer<'_>) -> Option<Self> {
        let key = p521::SecretKey::from_der(der.secret_der()).ok()?;
        Some(Self(key.into()))
    }
}

impl SigningKey for P521Key {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        // In TLS 1.2 and in certificates, a scheme names only the hash function and not the curve.
        // This key can therefore also sign with the scheme whose name has P-384.
        let usable = [
            (SignatureScheme::ECDSA_NISTP521_SHA512, Hash::Sha512),
            (SignatureScheme::ECDSA_NISTP384_SHA384, Hash::Sha384),
        ];
        let (scheme, hash) = usable.into_iter().find(|(scheme, _)| offered.contains(scheme))?;
        let key = self.0.clone();
        Some(Box::new(P521Signer { key, scheme, hash }))
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        let point = self.0.verifying_key().to_sec1_point(COMPRESS_POINTS);
        Some(public_key_to_spki(&alg_id::ECDSA_P521, point))
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::ECDSA
    }
}

#[derive(derive_more::Debug)]
struct P521Signer {
    #[debug(skip)]
    key: p521::ecdsa::SigningKey,
    scheme: SignatureScheme,
    hash: Hash,
}

impl Signer for P521Signer {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        let signed = self.key.sign_prehash(self.hash.of(message).as_ref());
        let signature: p521::ecdsa::DerSignature =
            signed.map_err(|error| Error::General(error.to_string()))?;
        Ok(signature.as_bytes().to_vec())
    }

    fn scheme(&self) -> SignatureScheme {
        self.scheme
    }
}

/// Key exchange on the curve P-521. In TLS 1.2, a server uses a certificate only if the client
/// offers its curve for the key exchange (RFC 8422 §5.1).
#[derive(Debug)]
pub(super) struct P521Group;

impl SupportedKxGroup for P521Group {
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, Error> {
        let secret = EphemeralSecret::generate_from_rng(&mut rand::rng());
        let public = secret.public_key().to_sec1_point(COMPRESS_POINTS);
        Ok(Box::new(P521Exchange { secret, public }))
    }

    fn name(&self) -> NamedGroup {
        NamedGroup::secp521r1
    }
}

struct P521Exchange {
    secret: EphemeralSecret,
    public: p521::Sec1Point,
}

impl ActiveKeyExchange for P521Exchange {
    fn complete(self: Box<Self>, peer_key: &[u8]) -> Result<SharedSecret, Error> {
        // This rejects points that are not on the curve, and the point at infinity.
        let peer_key = p521::PublicKey::from_sec1_bytes(peer_key)
            .map_err(|_| PeerMisbehaved::InvalidKeyShare)?;
        let shared = self.secret.diffie_hellman(&peer_key);
        Ok(SharedSecret::from(shared.raw_secret_bytes().as_slice()))
    }

    fn pub_key(&self) -> &[u8] {
        self.public.as_bytes()
    }

    fn group(&self) -> NamedGroup {
        NamedGroup::secp521r1
    }
}
