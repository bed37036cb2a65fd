//! The signature of a JWT: the compact form of a JWS (RFC 7515 §7.1), its algorithms (RFC 7518 §3)
//! and their public keys. The cryptography is that of ring and, for ES512, of `p521`.
//!
//! **Invariant**: a key verifies only the algorithms of its own type. There is no `none`, and no
//! HMAC, which would treat a public key as a shared secret.

use data_encoding::BASE64URL_NOPAD;
use p521::ecdsa::signature::hazmat::PrehashVerifier as _;
use ring::digest::{SHA512, digest};
use ring::signature::{
    self, RsaParameters, RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm,
};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;
use x509_parser::oid_registry::{
    OID_KEY_TYPE_EC_PUBLIC_KEY, OID_PKCS1_RSAENCRYPTION, OID_SIG_ED25519,
};
use x509_parser::prelude::{FromDer as _, SubjectPublicKeyInfo};

use herald_document::tolerant;

/// The first byte of a point that has both X and Y (SEC 1 §2.3.3).
const UNCOMPRESSED_POINT: u8 = 4;

/// The signature algorithms that Consul accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::EnumString)]
#[strum(serialize_all = "UPPERCASE")]
pub(super) enum Algorithm {
    Rs256,
    Rs384,
    Rs512,
    Ps256,
    Ps384,
    Ps512,
    Es256,
    Es384,
    Es512,
    #[strum(serialize = "EdDSA")]
    EdDsa,
}

/// A key that verifies signatures.
#[derive(Debug)]
pub(super) enum PublicKey {
    /// An RSA key in the format PKCS #1.
    RsaDer(Vec<u8>),
    /// An RSA key as two big-endian numbers without leading zeros.
    Rsa {
        modulus: Vec<u8>,
        exponent: Vec<u8>,
    },
    /// A point in the format SEC 1. Its length identifies the curve.
    Ecdsa(Vec<u8>),
    Ed25519(Vec<u8>),
}

/// A JSON Web Key (RFC 7517 §4). Its numbers are in base64url.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Jwk {
    #[serde(rename = "kid", deserialize_with = "tolerant::or_default")]
    pub(super) id: String,
    #[serde(rename = "kty", deserialize_with = "tolerant::or_default")]
    key_type: String,
    #[serde(rename = "crv", deserialize_with = "tolerant::or_default")]
    curve: String,
    #[serde(rename = "n", deserialize_with = "tolerant::or_default")]
    modulus: Option<String>,
    #[serde(rename = "e", deserialize_with = "tolerant::or_default")]
    exponent: Option<String>,
    #[serde(deserialize_with = "tolerant::or_default")]
    x: Option<String>,
    #[serde(deserialize_with = "tolerant::or_default")]
    y: Option<String>,
}

/// The header of a JWS (RFC 7515 §4.1).
#[derive(Default, Deserialize)]
#[serde(default)]
struct Header {
    #[serde(rename = "alg", deserialize_with = "tolerant::or_default")]
    algorithm: Option<String>,
    #[serde(rename = "kid", deserialize_with = "tolerant::or_default")]
    key_id: String,
    #[serde(rename = "crit")]
    critical: Option<IgnoredAny>,
}

/// A JWT whose signature is not verified yet.
pub(super) struct SignedJwt<'a> {
    /// The header's `alg`.
    pub(super) algorithm: String,
    /// The header's `kid`.
    pub(super) key_id: Option<String>,
    /// The header and the payload, as they were sent.
    message: &'a str,
    payload: Vec<u8>,
    signature: Vec<u8>,
}

impl<'a> SignedJwt<'a> {
    /// Returns `None` unless `text` is a JWS that needs no extension.
    pub(super) fn parse(text: &'a str) -> Option<Self> {
        let (message, signature) = text.rsplit_once('.')?;
        let (header, payload) = message.split_once('.')?;
        let json: Value = serde_json::from_slice(&decode(header)?).ok()?;
        let Header { algorithm, key_id, critical } = tolerant::from_object(&json);
        // An extension that is listed as critical must be understood (RFC 7515 §4.1.11), and herald
        // understands none.
        if critical.is_some() {
            return None;
        }
        Some(Self {
            algorithm: algorithm?,
            key_id: if key_id.is_empty() { None } else { Some(key_id) },
            message,
            payload: decode(payload)?,
            signature: decode(signature)?,
        })
    }

    /// Returns the payload if `key` has signed it with `algorithm`.
    pub(super) fn verify(&self, algorithm: Algorithm, key: &PublicKey) -> Option<&[u8]> {
        let is_valid = key.verifies(algorithm, self.message.as_bytes(), &self.signature);
        is_valid.then_some(self.payload.as_slice())
    }
}

impl Algorithm {
    fn rsa_parameters(self) -> Option<&'static RsaParameters> {
        match self {
            Self::Rs256 => Some(&signature::RSA_PKCS1_2048_8192_SHA256),
            Self::Rs384 => Some(&signature::RSA_PKCS1_2048_8192_SHA384),
            Self::Rs512 => Some(&signature::RSA_PKCS1_2048_8192_SHA512),
            Self::Ps256 => Some(&signature::RSA_PSS_2048_8192_SHA256),
            Self::Ps384 => Some(&signature::RSA_PSS_2048_8192_SHA384),
            Self::Ps512 => Some(&signature::RSA_PSS_2048_8192_SHA512),
            Self::Es256 | Self::Es384 | Self::Es512 | Self::EdDsa => None,
        }
    }
}

impl PublicKey {
    /// Parses a `PUBLIC KEY` or a `CERTIFICATE` in PEM format.
    pub(super) fn from_pem(text: &str) -> Option<Self> {
        let (_, pem) = x509_parser::pem::parse_x509_pem(text.trim().as_bytes()).ok()?;
        let key = if pem.label == "CERTIFICATE" {
            pem.parse_x509().ok()?.tbs_certificate.subject_pki
        } else {
            let (_, key) = SubjectPublicKeyInfo::from_der(&pem.contents).ok()?;
            key
        };

        let algorithm = &key.algorithm.algorithm;
        let bytes = key.subject_public_key.data.to_vec();
        if *algorithm == OID_PKCS1_RSAENCRYPTION {
            Some(Self::RsaDer(bytes))
        } else if *algorithm == OID_KEY_TYPE_EC_PUBLIC_KEY {
            Some(Self::Ecdsa(bytes))
        } else if *algorithm == OID_SIG_ED25519 {
            Some(Self::Ed25519(bytes))
        } else {
            None
        }
    }

    /// Parses a JWK (RFC 7518 §6, RFC 8037 §2). Returns `None` for a key of another type.
    pub(super) fn from_jwk(jwk: &Jwk) -> Option<Self> {
        match &*jwk.key_type {
            "RSA" => Some(Self::Rsa {
                modulus: decode_number(jwk.modulus.as_deref()?)?,
                exponent: decode_number(jwk.exponent.as_deref()?)?,
            }),
            "EC" => {
                let x = decode(jwk.x.as_deref()?)?;
                let y = decode(jwk.y.as_deref()?)?;
                Some(Self::Ecdsa([vec![UNCOMPRESSED_POINT], x, y].concat()))
            }
            "OKP" if jwk.curve == "Ed25519" => Some(Self::Ed25519(decode(jwk.x.as_deref()?)?)),
            _ => None,
        }
    }

    /// Returns whether `signed` is this key's signature of `message`. It is not if `algorithm` is
    /// for another type of key.
    fn verifies(&self, algorithm: Algorithm, message: &[u8], signed: &[u8]) -> bool {
        let with_ring = |scheme: &'static dyn VerificationAlgorithm, key: &[u8]| {
            UnparsedPublicKey::new(scheme, key).verify(message, signed).is_ok()
        };
        match (self, algorithm, algorithm.rsa_parameters()) {
            (Self::RsaDer(key), _, Some(parameters)) => with_ring(parameters, key),
            (Self::Rsa { modulus, exponent }, _, Some(parameters)) => {
                let key = RsaPublicKeyComponents { n: modulus, e: exponent };
                key.verify(parameters, message, signed).is_ok()
            }
            (Self::Ecdsa(key), Algorithm::Es256, _) => {
                with_ring(&signature::ECDSA_P256_SHA256_FIXED, key)
            }
            (Self::Ecdsa(key), Algorithm::Es384, _) => {
                with_ring(&signature::ECDSA_P384_SHA384_FIXED, key)
            }
            (Self::Ecdsa(key), Algorithm::Es512, _) => verify_es512(key, message, signed).is_ok(),
            (Self::Ed25519(key), Algorithm::EdDsa, _) => with_ring(&signature::ED25519, key),
            _ => false,
        }
    }
}

fn verify_es512(key: &[u8], message: &[u8], signed: &[u8]) -> Result<(), p521::ecdsa::Error> {
    let key = p521::ecdsa::VerifyingKey::from_sec1_bytes(key)?;
    let signed = p521::ecdsa::Signature::from_slice(signed)?;
    key.verify_prehash(digest(&SHA512, message).as_ref(), &signed)
}

/// Decodes base64url. It should have no padding, but some issuers add it.
fn decode(text: &str) -> Option<Vec<u8>> {
    BASE64URL_NOPAD.decode(text.trim_end_matches('=').as_bytes()).ok()
}

/// Decodes a big-endian number. Some issuers pad it with zeros, which ring rejects.
fn decode_number(text: &str) -> Option<Vec<u8>> {
    Some(decode(text)?.into_iter().skip_while(|byte| *byte == 0).collect())
}

#[cfg(test)]
mod tests {
    use p521::ecdsa::signature::hazmat::PrehashSigner as _;
    use ring::rand::SystemRandom;
    use ring::signature::{EcdsaKeyPair, KeyPair as _};
    use serde_json::json;

    use super::*;
    use crate::login::fixtures::{Issuer, public_key_pem};

    fn encode(bytes: &[u8]) -> String {
        BASE64URL_NOPAD.encode(bytes)
    }

    fn from_jwk(jwk: &Value) -> Option<PublicKey> {
        PublicKey::from_jwk(&tolerant::from_object(jwk))
    }

    fn message(header: &Value) -> String {
        format!("{}.{}", encode(header.to_string().as_bytes()), encode(b"{}"))
    }

    /// Asserts that the JWK of `point` verifies a JWT from `sign`, and no variation of it.
    fn assert_verifies(name: &str, point: &[u8], sign: impl Fn(&[u8]) -> Vec<u8>) {
        // After the first byte, which says that the point is uncompressed, come X and Y.
        let (x, y) = point[1..].split_at(point.len() / 2);
        let jwk = json!({"kty": "EC", "x": encode(x), "y": encode(y)});
        let key = from_jwk(&jwk).unwrap();
        let original = message(&json!({"alg": name}));
        let signed = encode(&sign(original.as_bytes()));
        let is_valid = |text: &str, algorithm: Algorithm| {
            let jwt = format!("{text}.{signed}");
            let parsed = SignedJwt::parse(&jwt).unwrap();
            parsed.verify(algorithm, &key).is_some()
        };
        let algorithm: Algorithm = name.parse().unwrap();
        assert!(is_valid(&original, algorithm), "{name}");
        assert!(!is_valid(&message(&json!({"alg": name, "kid": "a"})), algorithm));
        assert!(!is_valid(&original, Algorithm::Rs256));
        assert!(!is_valid(&original, Algorithm::EdDsa));
    }

    #[test]
    fn es256_and_es384_are_verified() {
        let random = SystemRandom::new();
        for (name, scheme) in [
            ("ES256", &signature::ECDSA_P256_SHA256_FIXED_SIGNING),
            ("ES384", &signature::ECDSA_P384_SHA384_FIXED_SIGNING),
        ] {
            let pkcs8 = EcdsaKeyPair::generate_pkcs8(scheme, &random).unwrap();
            let key = EcdsaKeyPair::from_pkcs8(scheme, pkcs8.as_ref(), &random).unwrap();
            assert_verifies(name, key.public_key().as_ref(), |bytes| {
                key.sign(&random, bytes).unwrap().as_ref().to_vec()
            });
        }
    }

    #[test]
    fn es512_is_verified() {
        // A P-521 private key has 66 bytes. Only the last 16 are random here, which keeps the
        // number below the order of the curve.
        let mut secret = [0; 66];
        secret[50..].copy_from_slice(uuid::Uuid::new_v4().as_bytes());
        let key = p521::ecdsa::SigningKey::from_slice(&secret).unwrap();
        let is_compressed = false;
        let point = key.verifying_key().to_sec1_point(is_compressed);
        assert_verifies("ES512", point.as_bytes(), |bytes| {
            let hash = digest(&SHA512, bytes);
            let signed: p521::ecdsa::Signature = key.sign_prehash(hash.as_ref()).unwrap();
            signed.to_bytes().to_vec()
        });
    }

    #[test]
    fn unsigned_symmetric_and_extended_forms_are_refused() {
        for name in ["none", "HS256", "es256"] {
            assert!(name.parse::<Algorithm>().is_err(), "{name}");
        }
        assert!(from_jwk(&json!({"kty": "oct", "k": "AAAA"})).is_none());
        let parses =
            |header: Value| SignedJwt::parse(&format!("{}.AAAA", message(&header))).is_some();
        assert!(parses(json!({"alg": "RS256"})));
        assert!(!parses(json!({"alg": "RS256", "crit": ["b64"]})));
        assert!(!parses(json!([])));
        assert!(!parses(json!(["RS256"])));
        assert!(!parses(json!({"alg": 256})));
        assert!(parses(json!({"alg": "RS256", "kid": 7, "crit": null})));
    }

    #[test]
    fn eddsa_is_verified_with_a_pem_or_a_jwk() {
        let issuer = Issuer::generate();
        let text = issuer.sign("k", &json!({}));
        let jwt = SignedJwt::parse(&text).unwrap();
        for key in [PublicKey::from_pem(&issuer.pem()), from_jwk(&issuer.jwk("k"))] {
            assert_eq!(jwt.verify(Algorithm::EdDsa, &key.unwrap()), Some(&b"{}"[..]));
        }
        let other = PublicKey::from_pem(&Issuer::generate().pem()).unwrap();
        assert_eq!(jwt.verify(Algorithm::EdDsa, &other), None);
    }

    /// ring cannot generate RSA keys, so this test chooses the signature s = 2^688 and derives a
    /// public key that fits it. Let m be the padded hash. With the exponent 3 and the modulus s^3 -
    /// m, s^3 is congruent to m, so the signature is valid.
    #[test]
    fn rs256_is_verified_with_a_pem_or_a_jwk() {
        // The DER that precedes a SHA-256 hash in a signature (RFC 8017 §9.2).
        const DIGEST_INFO: &[u8] =
            b"\x30\x31\x30\x0d\x06\x09\x60\x86\x48\x01\x65\x03\x04\x02\x01\x05\x00\x04\x20";
        // The DER of a `PUBLIC KEY`, up to the first byte of the modulus.
        const BEFORE_MODULUS: &[u8] = b"\x30\x82\x01\x22\x30\x0d\x06\x09\x2a\x86\x48\x86\xf7\x0d\
            \x01\x01\x01\x05\x00\x03\x82\x01\x0f\x00\x30\x82\x01\x0a\x02\x82\x01\x03\x00";
        // The SHA-256 of this message is odd, as the modulus must be.
        let message = b"abc";
        let hash = digest(&ring::digest::SHA256, message);
        let padded = [&[0, 1][..], &[0xff; 204], &[0], DIGEST_INFO, hash.as_ref()].concat();
        // s^3 is 2^2064, so the modulus is the two's complement of the 258 bytes of m.
        let mut modulus: Vec<u8> = padded.iter().map(|byte| !byte).collect();
        modulus[257] += 1;
        // This is s in big-endian order: a one, followed by 86 zero bytes (688 bits).
        let mut signed = [0; 258];
        signed[171] = 1;

        // The last three bytes are the exponent, as the DER integer 3.
        let pem = public_key_pem(&[BEFORE_MODULUS, &modulus[..], &[2, 1, 3]].concat());
        // In the JWK, both numbers have a leading zero, as some issuers write them.
        let with_zero = [&[0][..], &modulus[..]].concat();
        let jwk = json!({"kty": "RSA", "n": encode(&with_zero), "e": encode(&[0, 3])});
        for key in [PublicKey::from_pem(&pem).unwrap(), from_jwk(&jwk).unwrap()] {
            assert!(key.verifies(Algorithm::Rs256, message, &signed));
            assert!(!key.verifies(Algorithm::Rs256, b"abd", &signed));
            for algorithm in [Algorithm::Rs384, Algorithm::Ps256, Algorithm::Es256] {
                assert!(!key.verifies(algorithm, message, &signed), "{algorithm:?}");
            }
        }
    }

    #[test]
    fn type_of_a_pem_key_is_that_of_its_algorithm_identifier() {
        // Both keys are DER with an algorithm identifier and a placeholder of one byte as the key.
        let elliptic = b"\x30\x0f\x30\x09\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\x03\x02\x00\x04";
        let key = PublicKey::from_pem(&public_key_pem(elliptic));
        assert!(matches!(key, Some(PublicKey::Ecdsa(_))));
        let x25519 = b"\x30\x0b\x30\x05\x06\x03\x2b\x65\x6e\x03\x02\x00\x04";
        assert!(PublicKey::from_pem(&public_key_pem(x25519)).is_none());
        assert!(PublicKey::from_pem("no key").is_none());
    }

    #[test]
    fn jwk_must_be_complete_and_on_a_curve_for_signatures() {
        for jwk in [
            json!({"kty": "OKP", "crv": "X25519", "x": "AAAA"}),
            json!({"kty": "EC", "x": "AAAA"}),
            json!({"kty": "RSA", "n": "!", "e": "AQAB"}),
        ] {
            assert!(from_jwk(&jwk).is_none(), "{jwk}");
        }
    }

    #[test]
    fn jwt_has_three_parts_which_may_be_padded() {
        let signed = message(&json!({"alg": "RS256", "kid": ""}));
        assert_eq!(SignedJwt::parse(&format!("{signed}.AA==")).unwrap().key_id, None);
        assert!(SignedJwt::parse(&signed).is_none());
        assert!(SignedJwt::parse(&format!("{signed}.AA.AA")).is_none());
    }
}
