//! Lets jsonwebtoken verify signatures with ring, which the program already links for TLS.

use jsonwebtoken::crypto::{CryptoProvider, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::signature::{Error, Verifier};
use jsonwebtoken::{Algorithm, DecodingKey, DecodingKeyKind};
use ring::signature::{self, RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm};

static PROVIDER: CryptoProvider = CryptoProvider {
    signer_factory: |_, _| Err(ErrorKind::UnsupportedAlgorithm.into()),
    verifier_factory: |algorithm, key| {
        if algorithm.family() == key.family() {
            Ok(Box::new(RingVerifier(*algorithm, key.clone())))
        } else {
            Err(ErrorKind::InvalidSignature.into())
        }
    },
    key_utils: KeyUtils::new_unimplemented(),
};

struct RingVerifier(Algorithm, DecodingKey);

/// Installs the provider, which jsonwebtoken keeps in a global. Later calls do nothing.
pub(super) fn install() {
    _ = PROVIDER.install_default();
}

impl JwtVerifier for RingVerifier {
    fn algorithm(&self) -> Algorithm {
        self.0
    }
}

impl Verifier<Vec<u8>> for RingVerifier {
    fn verify(&self, message: &[u8], signed: &Vec<u8>) -> Result<(), Error> {
        let rsa = match self.0 {
            Algorithm::RS256 => Some(&signature::RSA_PKCS1_2048_8192_SHA256),
            Algorithm::RS384 => Some(&signature::RSA_PKCS1_2048_8192_SHA384),
            Algorithm::RS512 => Some(&signature::RSA_PKCS1_2048_8192_SHA512),
            Algorithm::PS256 => Some(&signature::RSA_PSS_2048_8192_SHA256),
            Algorithm::PS384 => Some(&signature::RSA_PSS_2048_8192_SHA384),
            Algorithm::PS512 => Some(&signature::RSA_PSS_2048_8192_SHA512),
            _ => None,
        };
        let algorithm: &dyn VerificationAlgorithm = match (self.0, rsa) {
            (_, Some(rsa)) => rsa,
            (Algorithm::ES256, _) => &signature::ECDSA_P256_SHA256_FIXED,
            (Algorithm::ES384, _) => &signature::ECDSA_P384_SHA384_FIXED,
            (Algorithm::EdDSA, _) => &signature::ED25519,
            // The HMAC algorithms would treat a public key as a shared secret.
            _ => return Err(Error::new()),
        };
        let verified = match (self.1.kind(), rsa) {
            (DecodingKeyKind::SecretOrDer(key), _) => {
                UnparsedPublicKey::new(algorithm, key).verify(message, signed)
            }
            (DecodingKeyKind::RsaModulusExponent { n, e }, Some(rsa)) => {
                // Some issuers pad the numbers with zeros, which ring rejects.
                let [n, e] =
                    [n, e].map(|it| &it[it.iter().take_while(|byte| **byte == 0).count()..]);
                RsaPublicKeyComponents { n, e }.verify(rsa, message, signed)
            }
            (DecodingKeyKind::RsaModulusExponent { .. }, None) => return Err(Error::new()),
        };
        verified.map_err(|_| Error::new())
    }
}
