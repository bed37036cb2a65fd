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
        let tag = tag.as_ref().try_into().map_err(io::Error::other)?;
        Ok(Proof(tag))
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
        let message = self.message(id, info);
        message.is_ok_and(|message| hmac::verify(&key(cluster), &message, &proof.0).is_ok())
    }
}

fn key(cluster: u128) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, &cluster.to_be_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Peer;

    #[test]
    fn proof_is_bound_to_challenge_cluster_server_and_info() {
        let server_info = |name: &str, last, leaving| ServerInfo {
            peer: Peer { name: name.to_owned(), address: ([10, 0, 0, last], 8300).into() },
            leaving,
        };
        let (challenge, id, info) = (Challenge::random(), ServerId(3), server_info("s3", 3, false));
        // 77 is the cluster id.
        let proof = challenge.sign(77, id, &info).unwrap();
        assert!(challenge.verify(&proof, 77, id, &info));
        assert!(!Challenge::random().verify(&proof, 77, id, &info));
        assert!(!challenge.verify(&proof, 78, id, &info));
        assert!(!challenge.verify(&proof, 77, ServerId(4), &info));
        for other in
            [server_info("s4", 3, false), server_info("s3", 4, false), server_info("s3", 3, true)]
        {
            assert!(!challenge.verify(&proof, 77, id, &other), "{other:?}");
        }
    }
}
