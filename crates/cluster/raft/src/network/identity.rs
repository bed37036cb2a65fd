//! Proves that a server belongs to a cluster, without either side revealing the cluster id.
//!
//! The caller sends a random challenge. The server responds with its description of itself and an
//! HMAC-SHA-256 (RFC 2104) over the challenge and that description, keyed with the cluster id.
//!
//! **Invariant**: a proof is valid for one call, one server and one address. An attacker that
//! relays a challenge to the real server gets a proof for that server's own address, which is
//! useless elsewhere.

use std::io;

use rand::RngExt;
use ring::hmac;
use serde::{Deserialize, Serialize};

use crate::peer::ServerInfo;
use crate::types::ServerId;

/// Included in every signed message, to separate these proofs from anything else that may one day
/// be signed with the same key.
const CONTEXT: &str = "herald server identity 1";

/// The caller's nonce, which prevents replay of an earlier proof.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct Challenge([u8; 32]);

/// The response to a [`Challenge`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Proof([u8; 32]);

impl Challenge {
    pub(super) fn random() -> Self {
        Self(rand::rng().random())
    }

    /// Returns the bytes that a proof signs.
    fn message(self, id: ServerId, info: &ServerInfo) -> io::Result<Vec<u8>> {
        postcard::to_stdvec(&(CONTEXT, self, id, info)).map_err(io::Error::other)
    }

    /// Creates a proof that server `id` knows the cluster id `cluster` and describes itself as
    /// `info`.
    ///
    /// # Errors
    /// The message cannot be encoded.
    pub(super) fn sign(self, cluster: u128, id: ServerId, info: &ServerInfo) -> io::Result<Proof> {
        let tag = hmac::sign(&key(cluster), &self.message(id, info)?);
        let bytes = tag.as_ref().try_into().map_err(io::Error::other)?;
        Ok(Proof(bytes))
    }

    /// Returns whether `proof` shows that server `id` knows the cluster id `cluster` and describes
    /// itself as `info`.
    pub(super) fn verify(
        self,
        proof: &Proof,
        cluster: u128,
        id: ServerId,
        info: &ServerInfo,
    ) -> bool {
        let Ok(message) = self.message(id, info) else {
            return false;
        };
        hmac::verify(&key(cluster), &message, &proof.0).is_ok()
    }
}

fn key(cluster: u128) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, &cluster.to_be_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Peer;

    const CLUSTER: u128 = 77;

    #[test]
    fn proof_is_bound_to_challenge_cluster_server_and_info() {
        let challenge = Challenge::random();
        let id = ServerId(3);
        let peer = Peer { name: "s3".to_owned(), address: ([10, 0, 0, 3], 8300).into() };
        let info = ServerInfo { peer: peer.clone(), leaving: false };

        let proof = challenge.sign(CLUSTER, id, &info).unwrap();

        assert!(challenge.verify(&proof, CLUSTER, id, &info));
        assert!(!Challenge::random().verify(&proof, CLUSTER, id, &info));
        assert!(!challenge.verify(&proof, CLUSTER + 1, id, &info));
        assert!(!challenge.verify(&proof, CLUSTER, ServerId(4), &info));
        let renamed = Peer { name: "s4".to_owned(), ..peer.clone() };
        let moved = Peer { address: ([10, 0, 0, 4], 8300).into(), ..peer.clone() };
        for other in [
            ServerInfo { peer: renamed, leaving: false },
            ServerInfo { peer: moved, leaving: false },
            ServerInfo { peer, leaving: true },
        ] {
            assert!(!challenge.verify(&proof, CLUSTER, id, &other), "{other:?}");
        }
    }
}
