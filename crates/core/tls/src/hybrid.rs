//! The key exchange `X25519MLKEM768`, which combines ring's X25519 with `RustCrypto`'s ML-KEM.
//!
//! A server of rustls prefers P-384 to any other group that ring has, whatever the order of its
//! list. P-384 takes milliseconds, which is too slow for the thousands of agents that connect when
//! a server dies. This group ranks higher still, and is several times faster.
//!
//! Source: draft-ietf-tls-ecdhe-mlkem. In both key shares and in the secret, ML-KEM comes first.

use ml_kem::ml_kem_768::{Ciphertext, DecapsulationKey, EncapsulationKey};
use ml_kem::{Decapsulate as _, Encapsulate as _, Generate as _, KeyExport as _, TryKeyInit as _};
use rustls::crypto::ring::kx_group::X25519;
use rustls::crypto::{ActiveKeyExchange, CompletedKeyExchange, SharedSecret, SupportedKxGroup};
use rustls::{Error, NamedGroup, PeerMisbehaved, ProtocolVersion};

const X25519_KEY_BYTES: usize = 32;
const INVALID_SHARE: Error = Error::PeerMisbehaved(PeerMisbehaved::InvalidKeyShare);

#[derive(Debug)]
pub(super) struct HybridGroup;

/// A client's keys, until the server has responded.
struct HybridExchange {
    kem_key: DecapsulationKey,
    x25519: Box<dyn ActiveKeyExchange>,
    share: Vec<u8>,
}

impl SupportedKxGroup for HybridGroup {
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, Error> {
        let kem_key = DecapsulationKey::generate_from_rng(&mut rand::rng());
        let x25519 = X25519.start()?;
        let share = [kem_key.encapsulation_key().to_bytes().as_slice(), x25519.pub_key()].concat();
        Ok(Box::new(HybridExchange { kem_key, x25519, share }))
    }

    fn start_and_complete(&self, client_share: &[u8]) -> Result<CompletedKeyExchange, Error> {
        let (kem_key, x25519_key) =
            client_share.split_last_chunk::<X25519_KEY_BYTES>().ok_or(INVALID_SHARE)?;
        // This checks the length, and the range of the coefficients (FIPS 203 §7.2).
        let kem_key = EncapsulationKey::new_from_slice(kem_key).map_err(|_| INVALID_SHARE)?;

        let (ciphertext, kem_secret) = kem_key.encapsulate_with_rng(&mut rand::rng());
        let x25519 = X25519.start_and_complete(x25519_key)?;
        Ok(CompletedKeyExchange {
            group: self.name(),
            pub_key: [ciphertext.as_slice(), &x25519.pub_key].concat(),
            secret: [kem_secret.as_slice(), x25519.secret.secret_bytes()].concat().into(),
        })
    }

    fn name(&self) -> NamedGroup {
        NamedGroup::X25519MLKEM768
    }

    fn usable_for_version(&self, version: ProtocolVersion) -> bool {
        version == ProtocolVersion::TLSv1_3
    }
}

impl ActiveKeyExchange for HybridExchange {
    fn complete(self: Box<Self>, server_share: &[u8]) -> Result<SharedSecret, Error> {
        let (ciphertext, x25519_key) =
            server_share.split_last_chunk::<X25519_KEY_BYTES>().ok_or(INVALID_SHARE)?;
        let ciphertext = Ciphertext::try_from(ciphertext).map_err(|_| INVALID_SHARE)?;

        let kem_secret = self.kem_key.decapsulate(&ciphertext);
        let x25519_secret = self.x25519.complete(x25519_key)?;
        Ok([kem_secret.as_slice(), x25519_secret.secret_bytes()].concat().into())
    }

    fn pub_key(&self) -> &[u8] {
        &self.share
    }

    fn group(&self) -> NamedGroup {
        HybridGroup.name()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLIENT_SHARE_BYTES: usize = 1_216;
    const SERVER_SHARE_BYTES: usize = 1_120;

    #[test]
    fn both_sides_get_the_same_secret() {
        let client = HybridGroup.start().unwrap();
        assert_eq!(client.pub_key().len(), CLIENT_SHARE_BYTES);

        let server = HybridGroup.start_and_complete(client.pub_key()).unwrap();
        assert_eq!(server.pub_key.len(), SERVER_SHARE_BYTES);

        let secret = client.complete(&server.pub_key).unwrap();
        assert_eq!(secret.secret_bytes(), server.secret.secret_bytes());
        assert_eq!(secret.secret_bytes().len(), 64);
    }

    #[test]
    fn invalid_shares_are_rejected() {
        for length in [0, X25519_KEY_BYTES, SERVER_SHARE_BYTES - 1, CLIENT_SHARE_BYTES + 1] {
            let share = vec![1; length];
            assert!(HybridGroup.start_and_complete(&share).is_err());
            assert!(HybridGroup.start().unwrap().complete(&share).is_err());
        }
        let out_of_range = [0xff; CLIENT_SHARE_BYTES];
        assert!(HybridGroup.start_and_complete(&out_of_range).is_err());
    }
}
